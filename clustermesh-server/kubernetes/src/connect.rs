//! `clustermesh connect`: gives each of two clusters the address of the other, its CA, and a certificate to read with.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clustermesh_api::stand_in::StandIns;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::access::Installation;
use crate::certificates::{Pair, connection_key, issue_for_peer};
use crate::cluster::{self, PEERS, SERVER, Said as _, facts, write_peer};
use crate::connections::declaration;
use crate::peers::{Clash, Facts, Peer, clashes, clashes_of_peers, earlier_names};

/// Annotation that makes a rollout.
const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";
/// Annotation of the server's pods: the version of the Secret of peers when they were last told to restart.
const PEERS_VERSION: &str = "clustermesh.io/peers-version";
/// Time limit for the restart of the server's pods.
const RESTART_TIMEOUT: Duration = Duration::from_secs(180);
const LOOK_INTERVAL: Duration = Duration::from_millis(500);

/// Outcome of [`connect`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Connected {
    /// Names of the clusters.
    pub clusters: [String; 2],
    /// Whether anything had to be written.
    pub is_changed: bool,
}

/// A cluster that can be reached.
struct Side {
    client: Client,
    namespace: String,
    facts: Facts,
    ca: Pair,
    peers: BTreeMap<String, Peer>,
    /// The server has restarted since its peers were written. An earlier attempt may have ended before.
    is_restarted: bool,
}

/// Connects two clusters in both directions. Nothing is written before all is checked. With `allow_overlap` their pods may
/// have the same IPv4 range.
///
/// # Errors
/// A cluster cannot be reached, has no server yet, or clashes with the other or one of its peers.
pub async fn connect(
    a: &Installation,
    b: &Installation,
    allow_overlap: bool,
    is_dry_run: bool,
) -> Result<Connected> {
    let (a, b) = (Side::open(a).await?, Side::open(b).await?);
    let mut found = clashes(&a.facts, &b.facts);
    if allow_overlap {
        found.retain(|clash| !clash.is_solved_by_stand_ins());
        for (one, other) in [(&a.facts, &b.facts), (&b.facts, &a.facts)] {
            StandIns::new(one.pod_cidrs.iter().copied(), one.id, other.id)
                .with_context(|| format!("--allow-overlap is not possible for {}", one.name))?;
        }
    }
    found.extend(a.clashes_of_peers(&b, allow_overlap));
    found.extend(b.clashes_of_peers(&a, allow_overlap));
    if !found.is_empty() {
        let lines: Vec<_> = found.iter().map(|clash| format!("\n  {clash}")).collect();
        bail!(
            "the clusters cannot be connected; nothing was changed:{}",
            lines.concat()
        );
    }
    let is_changed = !(a.knows(&b, allow_overlap) && b.knows(&a, allow_overlap));
    if is_changed && !is_dry_run {
        // Each side can be done again: what is there already is replaced.
        a.learn(&b, allow_overlap).await?;
        b.learn(&a, allow_overlap).await?;
        tokio::try_join!(a.restart(), b.restart())?;
    }
    Ok(Connected {
        clusters: [a.facts.name, b.facts.name],
        is_changed,
    })
}

/// An object that connects a cluster when it is applied there.
#[derive(Clone, Debug, PartialEq)]
pub struct Declaration {
    /// The cluster to apply it in.
    pub cluster: String,
    /// The cluster that it then reads.
    pub other: String,
    /// `ClusterConnection`.
    pub object: Value,
}

/// Returns what [`connect`] would write, as an object for each of the two clusters. Changes neither.
///
/// # Errors
/// As [`connect`].
pub async fn declare(
    a: &Installation,
    b: &Installation,
    allow_overlap: bool,
) -> Result<[Declaration; 2]> {
    connect(a, b, allow_overlap, true).await?;
    let (a, b) = (Side::open(a).await?, Side::open(b).await?);
    let declare = |side: &Side, other: &Side| {
        let name = &other.facts.name;
        let key = connection_key(&side.ca)?;
        let peer = side.view_of(other, allow_overlap, Some(&key))?;
        anyhow::Ok(Declaration {
            cluster: side.facts.name.clone(),
            other: name.clone(),
            object: declaration(&side.namespace, name, &peer),
        })
    };
    Ok([declare(&a, &b)?, declare(&b, &a)?])
}

/// Checks that the server has started far enough to be connected: it has its CA, and all replicas have their nodes.
///
/// # Errors
/// [`NotReady`](crate::access::NotReady) if it has not, or the API server refuses.
pub async fn check_started(cluster: &Installation) -> Result<()> {
    let (client, namespace) = (cluster.client(), cluster.namespace());
    let sets: Api<StatefulSet> = Api::namespaced(client.clone(), namespace);
    let set = sets.get_opt(SERVER).await.said();
    let set =
        set.with_context(|| format!("{cluster}: cannot read StatefulSet {namespace}/{SERVER}"))?;
    let ready = set.and_then(|set| set.status?.ready_replicas);
    // A server that has run once may be down now. `connect` may be what repairs it.
    if ready.unwrap_or(0) > 0 || cluster::first_replicas(client, namespace).await?.is_some() {
        return Ok(());
    }
    Err(cluster.not_started().await.into())
}

impl Side {
    async fn open(target: &Installation) -> Result<Self> {
        Self::read(target)
            .await
            .with_context(|| format!("cluster of {target}"))
    }

    async fn read(target: &Installation) -> Result<Self> {
        let client = target.client().clone();
        let namespace = target.namespace().to_owned();
        let facts = facts(&client, &namespace).await?;
        let ca = cluster::authority(&client, &namespace).await?;
        let (Some(ca), false) = (ca, facts.endpoints.is_empty()) else {
            return Err(target.not_started().await.into());
        };
        let peers = cluster::peers(&client, &namespace).await?;
        let is_restarted = is_restarted(&client, &namespace).await?;
        Ok(Self {
            client,
            namespace,
            facts,
            ca,
            peers,
            is_restarted,
        })
    }

    /// Clusters that this one knows already must not clash with the new one either.
    fn clashes_of_peers(&self, new: &Self, allow_overlap: bool) -> Vec<Clash> {
        let earlier = earlier_names(&self.peers, &new.facts, &new.ca.certificate);
        let mut others = self.peers.clone();
        others.retain(|name, _| *name != new.facts.name && !earlier.contains(&name));
        clashes_of_peers(&self.facts, &others, &new.facts, allow_overlap)
    }

    fn knows(&self, other: &Self, allow_overlap: bool) -> bool {
        self.peers.get(&other.facts.name).is_some_and(|peer| {
            (self.is_restarted || peer.declared)
                && peer.id == other.facts.id
                && peer.allow_overlap == allow_overlap
                && peer.pod_cidrs == other.facts.pod_cidrs
                && peer.endpoints == other.facts.endpoints
                && peer.ca == other.ca.certificate
                && earlier_names(&self.peers, &other.facts, &peer.ca).is_empty()
        })
    }

    /// Returns how to read the other cluster, with a certificate by that cluster's CA for `key`, or for a new one. No CA
    /// has to trust another one.
    fn view_of(&self, other: &Self, allow_overlap: bool, key: Option<&str>) -> Result<Peer> {
        let Pair { certificate, key } = issue_for_peer(&other.ca, key, &self.facts.name)?;
        Ok(Peer {
            id: other.facts.id,
            pod_cidrs: other.facts.pod_cidrs.clone(),
            endpoints: other.facts.endpoints.clone(),
            ca: other.ca.certificate.clone(),
            certificate,
            key,
            declared: false,
            allow_overlap,
        })
    }

    async fn learn(&self, other: &Self, allow_overlap: bool) -> Result<()> {
        let peer = self.view_of(other, allow_overlap, None)?;
        let (client, namespace) = (&self.client, &self.namespace);
        write_peer(client, namespace, &other.facts.name, Some(&peer)).await?;
        for earlier in earlier_names(&self.peers, &other.facts, &other.ca.certificate) {
            write_peer(client, namespace, earlier, None).await?;
        }
        Ok(())
    }

    /// The server reads its peers when it starts. Traffic does not need it meanwhile. Returns when it runs again.
    async fn restart(&self) -> Result<()> {
        let api: Api<StatefulSet> = Api::namespaced(self.client.clone(), &self.namespace);
        // As `kubectl rollout restart` does it: of several replicas, one after the other.
        let now = Timestamp::now().to_string();
        let version = peers_version(&self.client, &self.namespace).await?;
        let annotations = json!({RESTARTED_AT: now, PEERS_VERSION: version});
        let patch = json!({"spec": {"template": {"metadata": {"annotations": annotations}}}});
        api.patch(SERVER, &PatchParams::default(), &Patch::Merge(patch))
            .await
            .said()
            .with_context(|| format!("cannot restart the server of {}", self.facts.name))?;
        let is_running = async {
            while !api.get(SERVER).await.is_ok_and(|set| is_rolled_out(&set)) {
                sleep(LOOK_INTERVAL).await;
            }
        };
        timeout(RESTART_TIMEOUT, is_running).await.with_context(|| {
            format!(
                "{} knows the other cluster now, but its server is not ready after {} s; look at `kubectl -n {} get pods`",
                self.facts.name,
                RESTART_TIMEOUT.as_secs(),
                self.namespace
            )
        })
    }
}

/// Changes whenever the Secret of peers does.
async fn peers_version(client: &Client, namespace: &str) -> Result<Option<String>> {
    let secret = Api::<Secret>::namespaced(client.clone(), namespace)
        .get_opt(PEERS)
        .await
        .said()
        .with_context(|| format!("cannot read Secret {namespace}/{PEERS}"))?;
    Ok(secret.and_then(|secret| secret.metadata.resource_version))
}

async fn is_restarted(client: &Client, namespace: &str) -> Result<bool> {
    let set = Api::<StatefulSet>::namespaced(client.clone(), namespace)
        .get(SERVER)
        .await
        .said()
        .with_context(|| format!("cannot read StatefulSet {namespace}/{SERVER}"))?;
    let template = set.spec.and_then(|spec| spec.template.metadata);
    let annotations = template.and_then(|metadata| metadata.annotations);
    let known = annotations.and_then(|mut annotations| annotations.remove(PEERS_VERSION));
    Ok(known == peers_version(client, namespace).await?)
}

fn is_rolled_out(set: &StatefulSet) -> bool {
    let (spec, status) = (set.spec.as_ref(), set.status.as_ref());
    let wanted = spec.and_then(|spec| spec.replicas).unwrap_or(1);
    status.is_some_and(|status| {
        status.observed_generation >= set.metadata.generation
            && status.updated_replicas == Some(wanted)
            && status.ready_replicas == Some(wanted)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_is_over_when_new_pods_are_ready() {
        let set = |generation: i64, updated: i32, ready: i32| {
            let set = json!({
                "metadata": {"generation": 3},
                "spec": {"replicas": 3, "selector": {}, "serviceName": "", "template": {}},
                "status": {"observedGeneration": generation, "replicas": 3,
                    "updatedReplicas": updated, "readyReplicas": ready}
            });
            is_rolled_out(&serde_json::from_value(set).unwrap())
        };
        assert!(set(3, 3, 3));
        assert!(!set(2, 3, 3) && !set(3, 2, 3) && !set(3, 3, 2));
    }
}
