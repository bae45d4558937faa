//! Connects the files with the store: passes orders on, records holders, and takes a rotation's next step.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use clustermesh_ca::{Authority, CaError, Certificate, Pair};
use clustermesh_client::trust::read;
use clustermesh_decisions::allocate::Plan;
use clustermesh_decisions::enrolment::revoke_tokens_and_approvals;
use clustermesh_decisions::store_copy::awaits_nodes;
use clustermesh_decisions::trust::{
    Kind, Rotation, Seen, Skip, Stage, holders, keys_of, orders, plan_forget, plan_orders,
    plan_seen,
};
use clustermesh_decisions::{Draft, Reader, roster};
use clustermesh_process::tick::tick;
use tokio::time::{Instant, sleep};
use tonic::Status;
use tracing::info;

use super::{Trust, now_seconds, read_signing_key, replica_name};
use crate::mesh::planner::Planner;
use crate::mesh::reader::LiveReader;

const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// Longest wait for the first record of a replica that has just started.
const FIRST_RECORD_TIMEOUT: Duration = Duration::from_secs(5);
const FORGET_INTERVAL: Duration = Duration::from_secs(600);
/// Records in one transaction.
const BATCH: usize = 100;

pub(super) async fn commit(
    planner: &Planner,
    plan: impl Fn(&dyn Reader, i64) -> Plan<()> + Send + 'static,
) -> Result<(), Status> {
    let plan = move |reader: &dyn Reader, now_ms| Ok::<_, !>(plan(reader, now_ms));
    planner.commit(plan).await?;
    Ok(())
}

pub(super) fn rotation(old: &Authority, new: &Authority, skip: Skip) -> Result<Rotation, CaError> {
    let entries = old.introduce(new)?.pem();
    Ok(Rotation {
        old: old.certificate().key_id.clone(),
        new: new.certificate().key_id.clone(),
        sealed_key: old.seal(new, &entries)?,
        entries,
        stage: Stage::Members,
        started_ms: clustermesh_raft::wall_clock(),
        skip,
    })
}

/// Starts `wanted`. A rotation that is running only takes its `skip`.
pub(super) async fn begin(planner: &Planner, wanted: Rotation) -> Result<(), Status> {
    commit(planner, move |reader, _| {
        plan_orders(reader, |orders| {
            let running = orders.rotation.get_or_insert_with(|| wanted.clone());
            running.skip = running.skip.max(wanted.skip);
        })
    })
    .await
}

impl Trust {
    /// Never returns.
    pub(super) async fn keep_records(self: Arc<Self>, planner: Planner) {
        let mut forgotten = Instant::now();
        loop {
            let stored = self.read(orders);
            let before = self.files.progress.lock().orders.replace(stored.clone());
            // Open connections check their certificates again, also those that no revocation list names.
            self.files.views.send_if_modified(|_| {
                before.is_some_and(|before| before.revoked_before != stored.revoked_before)
            });
            if self.store.check_leader().is_ok()
                && let Err(error) = self.write_records(&planner, &mut forgotten).await
            {
                self.controllers.count_failure("ca-records");
                crate::retried::failed("cannot record certificates", error);
            }
            tick(LOOK_INTERVAL).await;
        }
    }

    async fn write_records(&self, planner: &Planner, forgotten: &mut Instant) -> Result<()> {
        let applied = self.files.progress.lock().applied;
        let own = Certificate::from_pem(&read(&self.config().tls.cert)?)?;
        let name = replica_name(self.store.member_id());
        let keys = self.read(|reader| keys_of(reader, Kind::Server, &name));
        let own = Seen {
            applied,
            follows: keys
                .iter()
                .any(|known| known.key_id == own.key_id && known.follows)
                || self.files.are_replaceable(),
            ..self.seen(&own)
        };
        self.record(Kind::Server, name, own);
        self.flush(planner).await?;
        let next = self.next_rotation();
        *self.next_fault.lock() = next
            .as_ref()
            .err()
            .map(|error| format!("enrolment.next_ca_cert: {error:#}"));
        if self.store.leading_term().is_none() {
            return Ok(());
        }
        let unlisted = Vec::from_iter(self.read(orders).unlisted);
        if !unlisted.is_empty() {
            let crls = self.revocation_lists(&unlisted)?;
            commit(planner, move |reader, _| {
                plan_orders(reader, |orders| {
                    orders.crls += &crls;
                    orders.unlisted.retain(|serial| !unlisted.contains(serial));
                })
            })
            .await?;
        }
        self.advance(planner).await?;
        if let Ok(Some(next)) = next {
            begin(planner, next).await?;
        }
        if forgotten.elapsed() >= FORGET_INTERVAL {
            *forgotten = Instant::now();
            let roster = self.roster();
            commit(planner, move |reader, now_ms| {
                plan_forget(reader, &roster, now_ms, BATCH)
            })
            .await?;
        }
        Ok(())
    }

    /// Writes one batch of the certificates that wait.
    pub(super) async fn flush(&self, planner: &Planner) -> Result<(), Status> {
        let batch = Vec::from_iter(self.unrecorded.lock().iter().take(BATCH).cloned());
        if !batch.is_empty() {
            let planned = batch.clone();
            commit(planner, move |reader, _| plan_seen(reader, &planned)).await?;
            self.unrecorded
                .lock()
                .retain(|queued| !batch.contains(queued));
        }
        Ok(())
    }

    async fn advance(&self, planner: &Planner) -> Result<(), Status> {
        let (before, now_ms) = (self.read(orders), clustermesh_raft::wall_clock());
        // A rotation waits only for the nodes that the store knows.
        let lacks_nodes =
            before.rotation.is_some() && awaits_nodes(&LiveReader(&self.store), now_ms);
        if !before.is_pending() || lacks_nodes {
            return Ok(());
        }
        let (mut after, signer) = (before.clone(), self.signer()?);
        // A restored snapshot may have a rotation between two CAs that are both gone.
        let own = &signer.certificate().key_id;
        after
            .rotation
            .take_if(|rotation| ![&rotation.old, &rotation.new].contains(&own));
        after.advance(
            &holders(&LiveReader(&self.store), &self.roster(), now_ms),
            now_ms,
        );
        if after == before {
            return Ok(());
        }
        let ends_forced = after.rotation.is_none()
            && before
                .rotation
                .as_ref()
                .is_some_and(|rotation| rotation.skip == Skip::Everybody);
        if after.rotation != before.rotation {
            let next = after.rotation.as_ref().map(|rotation| rotation.stage);
            info!(?next, "the CA's rotation has finished a stage");
        }
        commit(planner, move |reader, _| {
            let mut draft = Draft::new(reader);
            if orders(reader) == before {
                // Until now, the holder of a leaked key could create them.
                if ends_forced {
                    revoke_tokens_and_approvals(&mut draft);
                    // A roster that cannot be read admits nobody.
                    let ended = roster::plan(reader, |membership| {
                        membership.revoke_all();
                        Ok(())
                    });
                    if let Ok(ended) = ended {
                        draft.absorb(ended.txn);
                    }
                }
                draft.absorb(plan_orders(reader, |orders| orders.clone_from(&after)).txn);
            }
            Plan {
                txn: draft.into_txn(),
                result: (),
            }
        })
        .await
    }

    /// Waits until [`Self::check_replicas`] passes, or returns its refusal.
    pub(super) async fn until_replicas_can_rotate(&self) -> Result<()> {
        let begun = Instant::now();
        while self.check_replicas().is_err() && begun.elapsed() < FIRST_RECORD_TIMEOUT {
            sleep(LOOK_INTERVAL).await;
        }
        self.check_replicas()
    }

    /// Refuses a rotation that some replica could not carry out.
    fn check_replicas(&self) -> Result<()> {
        for member in self.store.members() {
            let keys = self.read(|reader| keys_of(reader, Kind::Server, &replica_name(member.id)));
            anyhow::ensure!(
                keys.iter().any(|seen| seen.follows),
                "replica {} cannot rotate; it needs this release, enrolment.ca_key, and write access to the directory of its \
                 certificates (ReadWritePaths in its unit)",
                member.name
            );
        }
        Ok(())
    }

    /// Refuses a rotation that would remove the only CA by which this cluster verifies a peer's servers.
    pub(super) fn check_ca_is_not_a_peers(&self, signer: &Authority) -> Result<()> {
        let (config, view) = (self.config(), self.files.view());
        let has_only_ours = view
            .bundle
            .authorities
            .iter()
            .all(|ca| signer.is_or_succeeds(ca));
        for peer in config.peers.iter().filter(|_| has_only_ours) {
            anyhow::ensure!(
                config.peer_tls(peer).ca.file() != Some(&config.tls.ca),
                "peer {} has the same CA; first give its [[peers]] entry a copy of tls.ca as `ca`, and a `cert` of its own, in both clusters",
                peer.name
            );
        }
        Ok(())
    }

    /// The CA that another tool provides, such as cert-manager.
    pub(super) fn provided_ca(&self) -> Result<Option<Authority>> {
        let config = self.config();
        let section = config.enrolment.as_ref();
        let paths = section.and_then(|section| {
            section
                .next_ca_cert
                .as_ref()
                .zip(section.next_ca_key.as_ref())
        });
        let Some((certificate, key)) = paths.filter(|(certificate, _)| certificate.exists()) else {
            return Ok(None);
        };
        let key = read_signing_key(key).map_err(anyhow::Error::msg)?;
        Ok(Some(Authority::load(&Pair {
            certificate: read(certificate)?,
            key,
        })?))
    }

    fn next_rotation(&self) -> Result<Option<Rotation>> {
        let (Some(next), None) = (self.provided_ca()?, self.read(orders).rotation) else {
            return Ok(None);
        };
        let (signer, offered) = (self.signer()?, next.certificate());
        let own = signer.certificate();
        let is_extension = offered.key_id == own.key_id && offered.not_after > own.not_after;
        // This replica's copy may be older than the one that the cluster has rotated to.
        if (signer.is_or_succeeds(offered) && !is_extension)
            || self.read(orders).barred.contains(&offered.key_id)
        {
            return Ok(None);
        }
        let is_valid = (offered.not_before..offered.not_after).contains(&now_seconds());
        anyhow::ensure!(is_valid, "{} is not valid now", offered.subject);
        let config = self.config();
        let of_peers = config
            .peers
            .iter()
            .filter(|peer| peer.shared_ca)
            .filter_map(|peer| peer.ca.clone());
        for path in of_peers.chain(
            config
                .spiffe
                .iter()
                .map(|section| (&section.ca_cert).into()),
        ) {
            let is_shared = clustermesh_ca::Bundle::parse(&read(&path)?)?.trusts(&offered.key_id);
            anyhow::ensure!(
                !is_shared,
                "this CA is also in {path}; give the cluster one of its own"
            );
        }
        self.check_ca_is_not_a_peers(&signer)?;
        self.check_replicas()?;
        // Nobody is there to decide about those who are off.
        let view = self.files.view();
        if let Some(oldest) = view.bundle.next_forgotten().filter(|_| !is_extension) {
            let absent =
                self.peers_with_only(|seen| seen.issuer == oldest.key_id && !view.locks_out(seen));
            anyhow::ensure!(
                absent.is_empty(),
                "another rotation would lock out the absent peer {}; it begins once that is back, revoked or disconnected",
                absent.join(", ")
            );
        }
        Ok(Some(rotation(&signer, &next, Skip::Absent)?))
    }
}
