//! Decides what a client's certificate gets: a record, a successor, or a way back after it has lapsed.
//!
//! Everything here comes from a certificate that a server has verified. Holders say nothing about themselves.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use clustermesh_ca::{Authority, Certificate, Profile, Request, Subject};
use clustermesh_decisions::enrolment::is_removed;
use clustermesh_decisions::trust::{
    Kind, Seen, is_member, keys_of, orders, revocation_key, user_of, with_seen,
};
use clustermesh_process::identity::{is_machine, user_id};
use clustermesh_process::{CertificateSubject, Organisation};
use tonic::Status;
use tracing::info;

use super::{Trust, now_seconds};

/// The life of a peer's certificate once the peer has shown that it renews.
const PEER_LIFE_SECONDS: i64 = 90 * 86_400;
/// Certificates that wait for the store. A dropped one is recorded at its next use.
const UNRECORDED_MAX: usize = 10_000;

/// The holder that a certificate names.
#[derive(PartialEq, Eq)]
struct Named {
    kind: Kind,
    name: String,
    /// It is a server's own certificate, here or in another cluster of the same CA. Only that server may renew it.
    is_of_server: bool,
}

impl Trust {
    fn named(&self, certificate: &Certificate) -> Option<Named> {
        let der = certificate.der.as_slice().into();
        let subject = CertificateSubject::from_certificate(&der).ok()?;
        let is_own = self.config().cluster.as_ref()?.name == subject.cluster;
        let (kind, name) = match (subject.organisation, is_own) {
            (Organisation::Server, true) => (Kind::Server, subject.common_name),
            (Organisation::Peer | Organisation::Server, _) => (Kind::Peer, subject.cluster),
            (Organisation::Node, true) => (Kind::Node, subject.common_name),
            (Organisation::Operator | Organisation::Reader, true) => {
                // Several users may have one name.
                let name = user_id(&der).unwrap_or(subject.common_name);
                (Kind::User, format!("{name}/{:.6}", certificate.key_id))
            }
            _ => return None,
        };
        let is_of_server = subject.organisation == Organisation::Server;
        Some(Named {
            kind,
            name,
            is_of_server,
        })
    }

    /// There, nodes and users must keep proving who they are by a token.
    #[must_use]
    pub fn is_on_kubernetes(&self) -> bool {
        self.files.are_of_secret
            || self
                .config()
                .enrolment
                .iter()
                .any(|section| section.kubernetes.is_some())
    }

    /// The CA that signs now.
    ///
    /// # Errors
    /// This server lacks its key.
    pub fn signer(&self) -> Result<Arc<Authority>, Status> {
        self.files.view().signer.clone().ok_or_else(|| {
            Status::failed_precondition(
                "this server lacks the CA's key; set enrolment.ca_cert and enrolment.ca_key on each replica (docs/operations/certificates.md)",
            )
        })
    }

    pub(super) fn seen(&self, certificate: &Certificate) -> Seen {
        let view = self.files.view();
        let issuer = view.bundle.issuer_of(certificate);
        Seen {
            certificate: certificate.pem(),
            key_id: certificate.key_id.clone(),
            serial: certificate.serial.clone(),
            issuer: issuer.map(|ca| ca.key_id.clone()).unwrap_or_default(),
            not_after: certificate.not_after,
            is_ours: view
                .signer
                .as_ref()
                .zip(issuer)
                .is_some_and(|(signer, ca)| signer.is_or_succeeds(ca)),
            ..Seen::default()
        }
    }

    /// Records a certificate that was verified or issued just now. With `follows`, its holder has asked for the trust bundle.
    pub fn observe(&self, certificate: &Certificate, follows: bool) {
        let named = self
            .lapsed_tls
            .as_ref()
            .and_then(|_| self.named(certificate));
        let Some(Named {
            kind,
            name,
            is_of_server,
        }) = named
        else {
            return;
        };
        if kind == Kind::Server || (kind == Kind::User && self.is_on_kubernetes()) {
            return;
        }
        let seen = self.seen(certificate);
        self.record(
            kind,
            name,
            Seen {
                follows,
                is_ours: seen.is_ours && !is_of_server,
                ..seen
            },
        );
    }

    /// Notes that a key is still in use. Its connection may be older than its latest certificate.
    pub(super) fn observe_key(&self, certificate: &Certificate) {
        let Some(named) = self.named(certificate) else {
            return;
        };
        match self.on_record(&named, certificate) {
            Some(known) if known.is_replaced => self.record(named.kind, named.name, known),
            _ => {}
        }
    }

    pub(super) fn record(&self, kind: Kind, name: String, mut seen: Seen) {
        let known = self.read(|reader| keys_of(reader, kind, &name));
        let mut queue = self.unrecorded.lock();
        let queued = queue
            .iter_mut()
            .find(|queued| (queued.0, &queued.1, &queued.2.key_id) == (kind, &name, &seen.key_id));
        if let Some((_, _, queued)) = queued {
            seen.follows |= queued.follows;
            *queued = seen;
        } else if queue.len() >= UNRECORDED_MAX {
            self.controllers.count_failure("ca-records");
        } else if with_seen(known.clone(), &seen) != known {
            queue.push_back((kind, name, seen));
        }
    }

    fn on_record(&self, named: &Named, certificate: &Certificate) -> Option<Seen> {
        let names = match named.kind {
            Kind::Server => self.roster().replicas,
            _ => [named.name.clone()].into(),
        };
        let mut keys = names
            .iter()
            .flat_map(|name| self.read(|reader| keys_of(reader, named.kind, name)));
        keys.find(|known| known.key_id == certificate.key_id)
    }

    /// Whether this user of Kubernetes is revoked.
    #[must_use]
    pub fn refuses_user(&self, name: &str) -> bool {
        self.read(|reader| clustermesh_decisions::removals::is_refused(reader, name))
    }

    /// Refuses a certificate from before its revocation, which no list names if no server had seen it.
    ///
    /// # Errors
    /// The reason, with its remedy.
    pub fn check_not_revoked(&self, certificate: &Certificate) -> Result<(), String> {
        let Some(Named { kind, name, .. }) = self.named(certificate) else {
            return Ok(());
        };
        let (name, remedy) = match kind {
            Kind::Peer => (name.as_str(), "connect the clusters again"),
            Kind::User => (user_of(&name), "ask an operator for a new one"),
            Kind::Node => (
                name.as_str(),
                "issue a new one with `clustermesh dev-ca issue node`",
            ),
            Kind::Server => return Ok(()),
        };
        if kind == Kind::User && self.refuses_user(name) {
            return Err(format!("user {name} is revoked"));
        }
        match self
            .read(orders)
            .revoked_before
            .get(&revocation_key(kind, name))
        {
            Some(second) if certificate.issue_time() < *second => Err(format!(
                "the certificate of {} {name} is revoked; {remedy}",
                kind.as_str()
            )),
            _ => Ok(()),
        }
    }

    /// The longest life of a successor. `None`: successors end when this certificate does.
    fn life_max(&self, named: &Named, certificate: &Certificate) -> Option<i64> {
        match named.kind {
            Kind::Peer => {
                let config = self.config();
                let mut peers = config.peers.iter();
                peers
                    .any(|peer| peer.name == named.name && !peer.shared_ca)
                    .then_some(PEER_LIFE_SECONDS)
            }
            // Enrolment extends these, by its own rules.
            Kind::Node
                if self.is_on_kubernetes() || is_machine(&certificate.der.as_slice().into()) =>
            {
                None
            }
            Kind::Node => self
                .read(|reader| is_member(reader, &named.name))
                .then_some(i64::MAX),
            Kind::Server | Kind::User => None,
        }
    }

    /// Returns the certificate on record for the key of `shown`, if its holder may catch up. `shown` itself is **not verified**.
    #[must_use]
    pub fn readmit(&self, shown: &Certificate) -> Option<Certificate> {
        let (claimed, view) = (self.named(shown)?, self.files.view());
        let keys = self.read(|reader| keys_of(reader, claimed.kind, &claimed.name));
        let known = if keys.is_empty() && claimed.kind == Kind::Peer {
            // The store was lost during the partition. Then a trusted CA's signature must do.
            self.seen(shown)
        } else {
            keys.into_iter()
                .find(|known| known.key_id == shown.key_id)?
        };
        let held = Certificate::from_pem(&known.certificate).ok()?;
        let named = self.named(&held)?;
        // The files decide, because the store may be restored, or written by somebody who was an operator once.
        let signer = view.signer.as_ref()?;
        let trusted = view
            .bundle
            .authorities
            .iter()
            .filter(|ca| signer.is_or_succeeds(ca));
        let is_ours = trusted
            .chain(&view.bundle.former)
            .any(|ca| held.is_signed_by(ca));
        let belongs = match named.kind {
            Kind::Node => self
                .read(|reader| is_member(reader, &named.name) || is_removed(reader, &named.name)),
            Kind::Peer => {
                self.life_max(&named, &held).is_some() || !self.config().only_listed_peers
            }
            Kind::Server | Kind::User => true,
        };
        let may_return = is_ours
            && belongs
            && named == claimed
            && held.key_id == shown.key_id
            && !known.is_replaced
            && !named.is_of_server
            && !view.revoked.contains(&held.serial)
            && (now_seconds() < held.not_after || self.life_max(&named, &held).is_some());
        may_return.then_some(held)
    }

    /// Returns the chain that the holder of `held` should use; empty: its present one. With `is_lapsed`, it comes from [`Self::readmit`].
    pub(super) fn successor(&self, held: &Certificate, is_lapsed: bool) -> Result<String, Status> {
        let (view, seen) = (self.files.view(), self.seen(held));
        let (Some(signer), Some(named)) = (&view.signer, self.named(held)) else {
            return Ok(String::new());
        };
        if named.is_of_server || !(is_lapsed || seen.is_ours) || view.revoked.contains(&held.serial)
        {
            return Ok(String::new());
        }
        let life_max = self.life_max(&named, held);
        let valid = match life_max.and_then(|life_max| held.extension(now_seconds(), life_max)) {
            Some(valid) => valid,
            None if seen.issuer != signer.certificate().key_id => held.not_before..held.not_after,
            // Another replica of the peer has renewed it.
            None if is_lapsed && held.not_before <= now_seconds() => {
                return Ok(signer.chain(held.pem()));
            }
            None => return Ok(String::new()),
        };
        let chain = signer.renew(held, valid);
        let chain = chain.map_err(|error| Status::failed_precondition(error.to_string()))?;
        self.enrolment.issued.inc();
        info!(
            kind = named.kind.as_str(),
            name = named.name,
            is_lapsed,
            "certificate renewed"
        );
        Ok(chain)
    }

    /// The name of the peer that holds `certificate`, if this server renews its certificates.
    pub(super) fn renewing_peer(&self, certificate: &Certificate) -> Option<String> {
        let named = self.named(certificate)?;
        let renews = named.kind == Kind::Peer
            && !named.is_of_server
            && self.seen(certificate).is_ours
            && self.life_max(&named, certificate).is_some();
        renews.then_some(named.name)
    }

    /// Returns the chain for a further key of `peer`.
    pub(super) fn certify_peer(&self, peer: &str, key: &Request) -> Result<String, Status> {
        let name = format!("remote-{peer}");
        let subject = Subject::new(Profile::Peer, peer, &name);
        let life = Duration::from_secs(PEER_LIFE_SECONDS.unsigned_abs());
        let chain = self.signer()?.sign(key, subject, SystemTime::now(), life);
        let chain = chain.map_err(|error| Status::failed_precondition(error.to_string()))?;
        self.enrolment.issued.inc();
        info!(peer, "certificate issued for a peer's next key");
        Ok(chain)
    }

    /// Counts the removals of CAs since the server's start.
    #[must_use]
    pub fn removals(&self) -> u64 {
        self.files.view().removals
    }

    /// Returns when a removed CA or a revocation leaves the new connection of `certificate` without trust. A connection
    /// stays if its key has a certificate of a trusted CA by then, so that a rotation interrupts no relayed traffic.
    /// `removals` are those that the certificate was verified after.
    pub async fn distrusted(&self, certificate: &Certificate, mut removals: u64) {
        let mut views = self.files.views.subscribe();
        loop {
            let view = Arc::clone(&views.borrow_and_update());
            if std::mem::replace(&mut removals, view.removals) != view.removals
                && view.bundle.issuer_of(certificate).is_none()
            {
                let known = self
                    .named(certificate)
                    .and_then(|named| self.on_record(&named, certificate));
                if !known.is_some_and(|known| view.bundle.trusts(&known.issuer)) {
                    return;
                }
            }
            if views.changed().await.is_err() || self.check_not_revoked(certificate).is_err() {
                return;
            }
        }
    }
}
