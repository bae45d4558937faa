//! `clustermesh connect`: gives each of two clusters the address of the other, its CA, and a certificate to read with.
//! `clustermesh disconnect` takes them away again.

mod entry_point;

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};
use clustermesh_api::names::check_cluster_name;
use clustermesh_api::peer_secret::Peer;
use clustermesh_api::reach::Via;
use clustermesh_kubernetes_core::peers::{Clash, Facts, accepted, clashes, earlier_names};
use ipnetwork::IpNetwork;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use kube::{Api, Client};
use serde_json::{Value, json};

use crate::access::Installation;
use crate::certificates::{Pair, connection_key, continues, is_revoked, issue_for_peer};
use crate::cluster::{self, PEERS, SERVER, Said as _, facts, unless_absent, write_peer};
use crate::connections::{ClusterConnection, declaration, values};
pub use clustermesh_kubernetes_core::peers::accepted::PodAddresses;
pub use entry_point::advertised;

/// How two clusters are connected.
#[derive(Clone, Copy, Debug)]
pub struct Options<'a> {
    /// A new peer has no accepted pod CIDR, so the servers decide what they map.
    pub allow_overlap: bool,
    /// `None`: real ones for a new connection, and no change for an existing one.
    pub pod_addresses: Option<PodAddresses>,
    /// Their entry points are not used.
    pub is_direct: bool,
    /// They meet at these common peers, separated by commas.
    pub via: Option<&'a str>,
    /// One of them has a roster, whose members' ids and ranges only its server knows.
    pub has_roster: bool,
}

/// Outcome of [`connect`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Connected {
    /// Names of the clusters.
    pub clusters: [String; 2],
    /// Whether anything had to be written.
    pub is_changed: bool,
    /// The URLs at which each cluster is dialled; none if it only dials out.
    pub endpoints: [Vec<String>; 2],
    /// Those are entry points.
    pub relay: bool,
    /// Their servers map the ids and pod CIDRs that are taken.
    pub allow_overlap: bool,
    /// For each cluster: how it sees the other's pods.
    pub pod_ranges: [PodRanges; 2],
    /// Neither is dialled at an address that outlives its nodes.
    pub lacks_stable_address: bool,
    /// For each cluster: it knows a peer with the other's name but another CA, which this connection replaces.
    pub replaces: [bool; 2],
}

/// A peer's IPv4 pod ranges. Both lists are empty if the connection leaves the choice to the server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodRanges {
    /// They keep their real addresses, unless the server finds them in use.
    pub accepted: Vec<IpNetwork>,
    /// The others.
    pub mapped: Vec<IpNetwork>,
}

/// A cluster that can be reached.
struct Side {
    client: Client,
    namespace: String,
    facts: Facts,
    ca: Pair,
    peers: BTreeMap<String, Peer>,
    /// Its accepted ranges of the other cluster.
    accepted: Option<Vec<IpNetwork>>,
    /// The clusters meet at an entry point, and `facts.endpoints` has only that.
    relay: bool,
    via: Option<String>,
}

/// Connects two clusters in both directions. Nothing is written before all is checked.
///
/// # Errors
/// A cluster cannot be reached, has no server yet, or clashes with the other or one of its peers.
pub async fn connect(
    a: &Installation,
    b: &Installation,
    options: Options<'_>,
    is_dry_run: bool,
) -> Result<Connected> {
    let is_stable = |cluster: &Installation| entry_point::is_stable(|key| cluster.setting(key));
    let lacks_stable_address =
        options.via.is_none() && (options.is_direct || !(is_stable(a) || is_stable(b)));
    let (a, b) = Side::open_both(a, b, options).await?;
    let allow_overlap = options.allow_overlap
        || options.pod_addresses == Some(PodAddresses::Mapped)
        || a.needs_aliases(&b, options.has_roster)
        || b.needs_aliases(&a, options.has_roster);
    let mut found = a.clashes(&b, allow_overlap);
    if found.is_empty() {
        found = b.clashes(&a, allow_overlap);
    }
    if !found.is_empty() {
        let line = |clash: &Clash| format!("\n  {clash}");
        let lines: Vec<_> = found.iter().map(line).collect();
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
    }
    Ok(Connected {
        pod_ranges: [
            a.pod_ranges(&b, allow_overlap),
            b.pod_ranges(&a, allow_overlap),
        ],
        replaces: [a.knows_namesake(&b), b.knows_namesake(&a)],
        clusters: [a.facts.name, b.facts.name],
        is_changed,
        endpoints: [a.facts.endpoints, b.facts.endpoints],
        relay: a.relay,
        lacks_stable_address,
        allow_overlap,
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
    options: Options<'_>,
) -> Result<[Declaration; 2]> {
    let allow_overlap = connect(a, b, options, true).await?.allow_overlap;
    let (a, b) = Side::open_both(a, b, options).await?;
    let declare = |side: &Side, other: &Side| {
        let name = &other.facts.name;
        let key = connection_key(&side.ca, |key| {
            let trial = issue_for_peer(&other.ca, Some(key), &side.facts.name);
            !trial.is_ok_and(|trial| is_revoked(&other.ca.certificate, &trial.certificate))
        })?;
        let key = key.with_context(|| {
            format!(
                "{name} has revoked all keys of {}; run `clustermesh ca rotate` in the latter",
                side.facts.name
            )
        })?;
        let peer = side.view_of(other, allow_overlap, Some(&key))?;
        anyhow::Ok(Declaration {
            cluster: side.facts.name.clone(),
            other: name.clone(),
            object: declaration(&side.namespace, name, &peer),
        })
    };
    Ok([declare(&a, &b)?, declare(&b, &a)?])
}

/// Checks that the server has started far enough to be connected: it has its CA, and its first replica has a node.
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

/// Refuses a change that the controller would undo.
///
/// # Errors
/// The Helm values of `cluster` list `peer`.
pub fn check_not_in_values(cluster: &Installation, peer: &str) -> Result<()> {
    ensure!(
        !values::lists(cluster.setting(values::KEY), peer),
        "{cluster} has {peer} in its Helm value `peers`; change or remove it there. Nothing was changed"
    );
    Ok(())
}

/// Empty before Kubernetes 1.33, or without the permission. The server still avoids the ClusterIPs that exist.
async fn service_cidrs(client: &Client) -> Vec<IpNetwork> {
    let listed = Api::<ServiceCIDR>::all(client.clone())
        .list(&ListParams::default())
        .await;
    let objects = listed.map(|list| list.items).unwrap_or_default();
    let texts = objects
        .into_iter()
        .filter_map(|object| object.spec?.cidrs)
        .flatten();
    texts.filter_map(|text| text.parse().ok()).collect()
}

impl Side {
    async fn open_both(
        a: &Installation,
        b: &Installation,
        options: Options<'_>,
    ) -> Result<(Self, Self)> {
        let (mut one, mut other) = (Self::open(a).await?, Self::open(b).await?);
        check_not_in_values(a, &other.facts.name)?;
        check_not_in_values(b, &one.facts.name)?;
        one.accept(a, &other, options).await;
        other.accept(b, &one, options).await;
        if options.is_direct {
            return Ok((one, other));
        }
        let found = if let Some(via) = options.via {
            one.meet_at(&via.into())?;
            other.meet_at(&via.into())?;
            [Vec::new(), Vec::new()]
        } else {
            [
                entry_point::endpoints(a).await?,
                entry_point::endpoints(b).await?,
            ]
        };
        if options.via.is_some() || !found.iter().all(Vec::is_empty) {
            entry_point::check_usable(a, &other.facts.name).await?;
            entry_point::check_usable(b, &one.facts.name).await?;
            [one.facts.endpoints, other.facts.endpoints] = found;
            (one.relay, other.relay) = (true, true);
        }
        Ok((one, other))
    }

    async fn accept(&mut self, cluster: &Installation, new: &Self, options: Options<'_>) {
        // We do not know the real pod range of a cluster with connectors, and its pods reach no peer's by address.
        let is_wanted = options.pod_addresses.is_some() || cluster.setting("connectors").is_none();
        let mut others = self.peers.clone();
        let mut known = others.remove(&new.facts.name);
        for earlier in earlier_names(&self.peers, &new.facts, &new.ca.certificate) {
            let renamed = others.remove(earlier);
            known = known.or(renamed);
        }
        // `--allow-overlap` accepts nothing for a new peer.
        if known.is_some() || (is_wanted && !options.allow_overlap) {
            let services = service_cidrs(&self.client).await;
            self.accepted = accepted::choose(
                &self.facts,
                &services,
                &others,
                &new.facts,
                known.as_ref(),
                options.pod_addresses,
            );
        }
    }

    /// Without `allow_overlap` nothing is mapped, so the peer's `pod_cidrs` are the accepted ones.
    fn accepted_pod_cidrs(&self, allow_overlap: bool) -> Option<Vec<IpNetwork>> {
        self.accepted.clone().filter(|_| allow_overlap)
    }

    fn pod_ranges(&self, other: &Self, allow_overlap: bool) -> PodRanges {
        let all = &other.facts.pod_cidrs;
        let real = match &self.accepted {
            _ if !allow_overlap => all,
            Some(real) => real,
            None => return PodRanges::default(),
        };
        let (accepted, mapped) = all
            .iter()
            .copied()
            .filter(IpNetwork::is_ipv4)
            .partition(|range| real.contains(range));
        PodRanges { accepted, mapped }
    }

    fn meet_at(&mut self, via: &Via) -> Result<()> {
        ensure!(!via.is_empty(), "--via names no cluster");
        via.check(|name| self.peers.get(name).is_some_and(Peer::has_entry_point))
            .with_context(|| format!("cluster {}", self.facts.name))?;
        self.via = Some(via.to_string());
        Ok(())
    }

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
        Ok(Self {
            client,
            namespace,
            facts,
            ca,
            peers,
            accepted: None,
            relay: false,
            via: None,
        })
    }

    /// Clusters that this one knows already must not clash with the new one either.
    fn clashes(&self, new: &Self, allow_overlap: bool) -> Vec<Clash> {
        let earlier = earlier_names(&self.peers, &new.facts, &new.ca.certificate);
        let mut others = self.peers.clone();
        others.retain(|name, _| !earlier.contains(&name));
        clashes(&self.facts, &others, &new.facts, allow_overlap, self.relay)
    }

    fn needs_aliases(&self, new: &Self, has_roster: bool) -> bool {
        let is_mapped = match self.peers.get(&new.facts.name) {
            Some(known) => known.allow_overlap,
            // Only the server knows the aliases of other peers, and the new one may have such an id.
            // It also knows more of our ranges, with which those of another network may collide.
            None => self.relay || has_roster || self.peers.values().any(|peer| peer.allow_overlap),
        };
        is_mapped || !self.clashes(new, false).is_empty()
    }

    fn knows_namesake(&self, other: &Self) -> bool {
        let known = self.peers.get(&other.facts.name);
        known.is_some_and(|peer| !peer.shared_ca && !continues(&peer.ca, &other.ca.certificate))
    }

    fn knows(&self, other: &Self, allow_overlap: bool) -> bool {
        self.peers.get(&other.facts.name).is_some_and(|peer| {
            peer.id == other.facts.id
                && peer.allow_overlap == allow_overlap
                && peer.accepted_pod_cidrs == self.accepted_pod_cidrs(allow_overlap)
                && peer.relay == self.relay
                && peer.via == self.via
                && peer.pod_cidrs == other.facts.pod_cidrs
                && peer.endpoints == other.facts.endpoints
                && peer.ca == other.ca.certificate
                && !is_revoked(&peer.ca, &peer.certificate)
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
            next_key: None,
            renewed_from: None,
            accepted_pod_cidrs: self.accepted_pod_cidrs(allow_overlap),
            declared: false,
            shared_ca: false,
            relay: self.relay,
            via: self.via.clone(),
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
}

/// Outcome of [`forget`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Forgotten {
    /// The cluster was a peer.
    pub was_connected: bool,
    /// A ClusterConnection was deleted, which a GitOps tool may apply again.
    pub was_declared: bool,
}

/// Makes `cluster` forget `peer`, which can then read nothing there.
///
/// # Errors
/// The API server does not answer or refuses.
pub async fn forget(cluster: &Installation, peer: &str) -> Result<Forgotten> {
    check_cluster_name(peer)?;
    let connections = cluster.api::<ClusterConnection>();
    let params = DeleteParams::default();
    let deleted = connections.delete(peer, &params);
    let deleted = cluster.call(
        "delete clusterconnections",
        peer,
        None,
        unless_absent(deleted),
    );
    let was_declared = deleted.await?.is_some();
    let secrets = cluster.api::<Secret>();
    let known = cluster.call("get secrets", PEERS, None, secrets.get_opt(PEERS));
    let known = known.await?.and_then(|secret| secret.data);
    let is_known = known.is_some_and(|peers| peers.contains_key(peer));
    if is_known {
        let (params, patch) = (
            PatchParams::default(),
            Patch::Merge(json!({"data": {peer: null}})),
        );
        let removed = secrets.patch(PEERS, &params, &patch);
        cluster.call("patch secrets", PEERS, None, removed).await?;
    }
    Ok(Forgotten {
        was_connected: is_known || was_declared,
        was_declared,
    })
}
