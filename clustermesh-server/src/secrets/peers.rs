//! Follows the Secret of peers, whose certificates and keys stay in memory. Saves their renewals, and restores a deleted Secret.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use clustermesh_api::limits::MAX_PEERS;
use clustermesh_api::names::check_cluster_name;
use clustermesh_api::peer_secret::Peer;
use clustermesh_client::trust::read;
use clustermesh_kubernetes_secrets::calls::Said as _;
use clustermesh_kubernetes_secrets::reconciler::{
    RESYNC_INTERVAL, Reconciler, of_objects, of_value,
};
use clustermesh_kubernetes_secrets::stored::{
    self, LostSecret, PEER_NAMES, PEERS, origin, peer_names,
};
use clustermesh_process::PemSet;
use clustermesh_process::files::{PRIVATE, install};
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::tls::certified_key;
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client};
use tokio::sync::watch;
use tracing::warn;

use crate::config::{Config, Origin, PeerConfig, SecretsSection};
use crate::mesh::peering::client_config;

pub(super) struct Peers {
    client: Client,
    config: Config,
    cache: PathBuf,
    /// The Secret's entries when they were last read.
    stored: BTreeMap<String, Peer>,
    /// The last usable version of each, or else the damaged one. A peer that is not configured would lose its records and its traffic.
    usable: BTreeMap<String, (Peer, PeerConfig)>,
    /// Whether the cache and the CA's ConfigMap have `stored`.
    is_noted: bool,
    pems: PemSet,
    sender: watch::Sender<Vec<PeerConfig>>,
    unusable: Step,
}

/// The settings of an entry. The peers of the shared CA have one certificate in common.
fn settings(
    name: &str,
    peer: &Peer,
    earlier: Option<&PeerConfig>,
    cache: &Path,
    pems: &mut PemSet,
) -> PeerConfig {
    // The link asks only once for the certificate of the next key, and another replica may change the entry before that is saved.
    let certified = earlier.and_then(|earlier| read(earlier.next_cert.as_ref()?).ok());
    let certified = certified.unwrap_or_default();
    let (stem, owner) = match peer.shared_ca {
        true => ("shared".to_owned(), "shared CA"),
        false => (format!("peer-{name}"), name),
    };
    let mut put = |suffix: &str, text: &str| {
        let place = cache.with_file_name(format!("{stem}.{suffix}"));
        Some(pems.put(place, &format!("secret/{PEERS}/{owner}/{suffix}"), text))
    };
    let (cert, key) = (put("crt", &peer.certificate), put("key", &peer.key));
    // Another `next_key` makes the link reconnect with the new key, before the peer revokes the old one.
    let (next_key, next_cert) = match peer.pending_key() {
        Some(next) => (put("next.key", next), put("next.crt", &certified)),
        None if peer.next_key.is_some() => (key.clone(), cert.clone()),
        None => (None, None),
    };
    PeerConfig {
        name: name.to_owned(),
        endpoints: peer.endpoints.clone(),
        search_nodes: !peer.relay,
        ca: put("ca", &peer.ca),
        cert,
        key,
        next_key,
        next_cert,
        server_name: peer.expected_name(name),
        shared_ca: peer.shared_ca,
        allow_overlap: (peer.allow_overlap || peer.relay).then_some(peer.allow_overlap),
        relay: peer.relay,
        via: peer.meeting_points(),
        pod_cidrs: peer.pod_cidrs.clone(),
        accepted_pod_cidrs: peer.accepted_pod_cidrs.clone(),
        origin: Origin::Secret(origin(peer)),
        ..PeerConfig::default()
    }
}

/// `peer` with the certificates that its link has got since.
fn renewed(peer: &Peer, settings: &PeerConfig) -> Option<Peer> {
    // The link writes the CA first, so this order never pairs a new certificate with an old CA.
    let certificate = read(settings.cert.as_ref()?).ok()?;
    let ca = read(settings.ca.as_ref()?).ok()?;
    // A new key is used only once the Secret has it, because its first use revokes the old one.
    let next = peer.pending_key().and_then(|key| {
        let certificate = read(settings.next_cert.as_ref()?).ok()?;
        certified_key(&certificate, key).ok()?;
        Some((certificate, key))
    });
    let (certificate, key) = next.unwrap_or((certificate, &peer.key));
    (!peer.shared_ca && (ca != peer.ca || certificate != peer.certificate)).then(|| Peer {
        ca,
        certificate,
        key: key.to_owned(),
        renewed_from: Some(origin(peer)),
        ..peer.clone()
    })
}

impl Peers {
    /// Sends the cached peers.
    pub fn open(
        client: Client,
        config: &Config,
        section: &SecretsSection,
        sender: watch::Sender<Vec<PeerConfig>>,
    ) -> Result<Self> {
        let cache = section.peers_cache.clone();
        let cached = serde_json::from_str(&read(&cache)?);
        let cached = cached.with_context(|| cache.display().to_string())?;
        let mut peers = Self {
            client,
            config: config.clone(),
            cache,
            stored: BTreeMap::new(),
            usable: BTreeMap::new(),
            is_noted: false,
            pems: PemSet::default(),
            sender,
            unusable: Step::new(
                Purpose::Certificate,
                "cannot use an entry of the Secret of peers, so that peer stays as it was",
            ),
        };
        peers.take(cached);
        Ok(peers)
    }

    /// Never returns.
    pub async fn follow(mut self) {
        let secrets = Api::<Secret>::default_namespaced(self.client.clone());
        let changes = [
            of_objects(secrets, Some(PEERS)),
            of_value(self.pems.changes()),
        ];
        let mut reconciler = Reconciler::new(
            "cannot follow the Secret of peers",
            RESYNC_INTERVAL,
            changes,
        );
        loop {
            reconciler.round(self.reconcile()).await;
        }
    }

    /// Whether a peer of this name may be configured at all.
    fn check_name(&self, name: &str) -> Result<()> {
        let count = self.usable.len() + self.config.peers.len();
        ensure!(
            self.usable.contains_key(name) || count < MAX_PEERS,
            "the limit is {MAX_PEERS} peers"
        );
        ensure!(
            self.config.cluster.iter().all(|own| own.name != name),
            "it is this cluster's own name"
        );
        Ok(check_cluster_name(name)?)
    }

    fn check(&self, name: &str, peer: &Peer) -> Result<()> {
        ensure!(*peer != Peer::default(), "it is not the JSON of a peer");
        let settings = settings(name, peer, None, &self.cache, &mut PemSet::default());
        let checked = self.config.check_peer(&settings);
        checked.map_err(|(field, reason)| anyhow!("{field}: {reason}"))?;
        clustermesh_client::Client::new(&client_config(&self.config, &settings))?;
        Ok(())
    }

    /// An unchanged entry keeps its certificates, which its link may just have renewed.
    fn take(&mut self, stored: BTreeMap<String, Peer>) {
        self.usable.retain(|name, _| stored.contains_key(name));
        let mut fault = None;
        for (name, peer) in &stored {
            let earlier = self.usable.get(name);
            let (checked, is_taken) = match self.check_name(name).map(|()| self.check(name, peer)) {
                Ok(Ok(())) => (Ok(()), earlier.is_none_or(|(held, _)| held != peer)),
                // The peers of the shared CA have their certificate in common.
                Ok(damaged) => (damaged, earlier.is_none() && !peer.shared_ca),
                Err(error) => (Err(error), false),
            };
            if is_taken {
                let earlier = earlier.map(|(_, settings)| settings);
                let mut settings = settings(name, peer, earlier, &self.cache, &mut self.pems);
                // Its link cannot start, and is tried again only for other settings. A repaired certificate alone would be none.
                if checked.is_err() {
                    settings.origin = Origin::Secret(String::new());
                }
                self.usable.insert(name.clone(), (peer.clone(), settings));
            }
            if let Err(error) = checked {
                fault = Some(format!(
                    "{name}: {error:#}; connect or disconnect the two clusters"
                ));
            }
        }
        self.unusable.set(fault);
        let all = self.usable.values().map(|(_, settings)| settings.clone());
        self.sender.send_replace(all.collect());
        self.pems.prune();
        (self.stored, self.is_noted) = (stored, false);
    }

    async fn reconcile(&mut self) -> Result<()> {
        let client = &self.client.clone();
        let namespace = client.default_namespace();
        match stored::peers(client, namespace).await {
            Ok(peers) if peers == self.stored => {}
            Ok(peers) => {
                if peers.is_empty() {
                    check_disconnected(client).await?;
                }
                self.take(peers);
            }
            // A replica that was cut off may hold a peer that has been disconnected since.
            Err(error)
                if error
                    .downcast_ref::<LostSecret>()
                    .is_some_and(|lost| lost.published == peer_names(&self.stored)) =>
            {
                stored::store_peers(client, namespace, &self.stored).await?;
                warn!(
                    "Secret {namespace}/{PEERS} was deleted; restored it. To remove a peer, run `clustermesh disconnect`"
                );
            }
            Err(error) => return Err(error),
        }
        if !self.is_noted {
            install(&self.cache, &serde_json::to_vec(&self.stored)?, PRIVATE)?;
            let names = [(PEER_NAMES, peer_names(&self.stored))];
            stored::publish(client, namespace, "clustermesh-peers", &names).await?;
            self.is_noted = true;
        }
        for (name, (peer, settings)) in &self.usable {
            if let Some(renewed) = renewed(peer, settings) {
                stored::swap_peer(client, namespace, name, [peer, &renewed]).await?;
            }
        }
        Ok(())
    }
}

/// Without the CA's ConfigMap, a deleted Secret reads like that of a cluster without peers. `disconnect` leaves an empty one.
async fn check_disconnected(client: &Client) -> Result<()> {
    let (secrets, namespace) = (
        Api::<Secret>::default_namespaced(client.clone()),
        client.default_namespace(),
    );
    let is_disconnected = match secrets.get_opt(PEERS).await.said()? {
        Some(secret) => secret.data.unwrap_or_default().is_empty(),
        None => stored::published(client, namespace)
            .await?
            .get(PEER_NAMES)
            .is_some_and(String::is_empty),
    };
    ensure!(
        is_disconnected,
        "Secret {namespace}/{PEERS} was deleted; the server keeps its peers"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use clustermesh_ca::Authority;

    use super::*;

    #[test]
    fn the_next_keys_certificate_outlasts_another_replicas_renewal() {
        let next = Authority::create("next", SystemTime::now()).unwrap();
        let (cache, mut pems) = (Path::new("/run/peers.json"), PemSet::default());
        let mut peer = Peer {
            next_key: Some(next.key.clone()),
            ..Peer::default()
        };
        let first = settings("west", &peer, None, cache, &mut pems);
        assert!(renewed(&peer, &first).is_none());
        first
            .next_cert
            .as_ref()
            .unwrap()
            .write(&next.certificate)
            .unwrap();

        peer.ca = "rotated".to_owned();
        let second = settings("west", &peer, Some(&first), cache, &mut pems);
        let saved = renewed(&peer, &second).unwrap();
        assert_eq!(
            [saved.ca, saved.certificate, saved.key],
            [peer.ca, next.certificate, next.key]
        );
    }
}
