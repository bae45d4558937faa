//! Judges established TCP connections, which failover cannot move: which ones to reset because their backend's node is dead,
//! and which ones remain on a cluster that their service no longer prefers.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::IpAddr;

use clustermesh_api::manifest::Failover;
use clustermesh_ebpf_abi::{FRONTEND_STANDBY, FrontendKey, NODE_INDEX_LOCAL};

use super::{Model, addresses};
use crate::health::reachability::{NodeName, Silence};
use crate::kernel::tables::ip;
use crate::records::{PROTOCOL_TCP, ServiceName};

/// The ports at which sidecars take the tunnels of others, whatever the service's port: Istio's HBONE, and Linkerd's inbound proxy.
const SIDECAR_PORTS: [u16; 2] = [15_008, 4_143];

/// How a connection came to its backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Via {
    /// The datapath chose it for this frontend.
    Frontend(FrontendKey),
    /// The proxy chose it, or the resolver of a VM in reduced mode. It counts for every service with this backend port.
    Balancer(u16),
    /// The client named the backend and this port. It counts only for headless services.
    Address(u16),
    /// A pod's sidecar may have chosen it. It counts as [`Self::Balancer`] when its node dies. Otherwise it counts as
    /// [`Self::Address`], because a sidecar follows none of our preferences.
    Sidecar(u16),
}

/// An established TCP connection of a client on this node.
#[derive(Clone, Copy, Debug)]
pub struct Connection {
    /// How it came to its backend.
    pub via: Via,
    /// The backend's real address.
    pub backend: IpAddr,
    /// Time since the backend has last sent new data on it, or acknowledged some; `None` if that is unknown.
    pub quiet_ms: Option<u32>,
}

/// Everything by which a connection is judged. Many connections share one.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct BackendUse {
    pub(super) service: ServiceName,
    via: Via,
    /// The backend's real address.
    pub backend: IpAddr,
}

impl Model {
    /// Finds the services of connections. Each result has the index of its connection, which may belong to none or several.
    /// `earlier` results still count: a dead pod may have left its service by the time that another one is ready.
    pub(super) fn all_backend_uses(
        &self,
        connections: &[Connection],
        earlier: &HashSet<BackendUse>,
    ) -> Vec<(usize, BackendUse)> {
        let mut uses = Vec::new();
        let mut add = |index, service: &ServiceName, via, backend| {
            let service = service.clone();
            uses.push((
                index,
                BackendUse {
                    service,
                    via,
                    backend,
                },
            ));
        };
        let mut by_backend = HashMap::<IpAddr, Vec<(usize, Via, u16)>>::new();
        for (index, &Connection { via, backend, .. }) in connections.iter().enumerate() {
            match via {
                Via::Frontend(key) => {
                    let owner = self.services.owners.get(&key);
                    if let Some(service) = owner.and_then(|id| self.services.list.get(id)) {
                        add(index, &service.name, via, backend);
                    }
                }
                Via::Balancer(port) | Via::Address(port) | Via::Sidecar(port) => {
                    by_backend
                        .entry(backend)
                        .or_default()
                        .push((index, via, port));
                }
            }
        }
        for used in earlier {
            let same_backend = by_backend.get(&used.backend).into_iter().flatten();
            for &(index, via, _) in same_backend.filter(|(_, via, _)| *via == used.via) {
                add(index, &used.service, via, used.backend);
            }
        }
        for (service, declared) in self.services.declarations() {
            for group in service
                .origins
                .iter()
                .flat_map(|origin| origin.groups.iter())
            {
                let serves = |port| {
                    declared.ports.is_empty()
                        || group.ports.iter().any(|served| served.port == port)
                };
                for backend in group.endpoints.iter().map(|endpoint| endpoint.address) {
                    for &(index, via, port) in by_backend.get(&backend).into_iter().flatten() {
                        let counts = match via {
                            Via::Sidecar(_) if self.is_on_dead_node(backend) => {
                                serves(port) || SIDECAR_PORTS.contains(&port)
                            }
                            Via::Balancer(_) => serves(port),
                            _ => serves(port) && declared.is_headless,
                        };
                        if counts {
                            add(index, &service.name, via, backend);
                        }
                    }
                }
            }
        }
        uses
    }

    /// Finds the services whose settings apply to connections, each with the index of its connection. `earlier` results still count.
    #[must_use]
    pub fn backend_uses(
        &self,
        connections: &[Connection],
        earlier: &HashSet<BackendUse>,
    ) -> Vec<(usize, BackendUse)> {
        let mut uses = self.all_backend_uses(connections, earlier);
        // A database often has a second, headless Service. Its default must not overrule the first one's setting.
        let is_explicit = |used: &BackendUse| {
            let declared = self.services.declaration(&used.service);
            declared.is_some_and(|declared| declared.failover.has_reset_setting())
        };
        let explicit = uses.iter().filter(|(_, used)| is_explicit(used));
        let explicit: HashSet<usize> = explicit.map(|(index, _)| *index).collect();
        uses.retain(|(index, used)| !explicit.contains(index) || is_explicit(used));
        uses
    }

    /// Shortens the silence of nodes from which a connection has heard since. A firewall may block only the probes.
    pub fn overrule_probes(&self, silence: &mut Silence, connections: &[Connection]) {
        for connection in connections {
            if let Some(quiet_ms) = connection.quiet_ms
                && let Some((cluster, node)) = self.backend_node(connection.backend)
                && let Some(seconds) = silence.get_mut(&NodeName::new(cluster, node))
            {
                *seconds = u64::from(quiet_ms / 1_000).min(*seconds);
            }
        }
    }

    /// Returns the uses whose connections are reset now. A service without a backend on a living node keeps its connections:
    /// their clients have nowhere to go, and the probes may be wrong. All `uses` were on dead nodes once; the wait ends if such a node is deleted.
    #[must_use]
    pub fn due_resets(&self, uses: &HashSet<BackendUse>, silence: &Silence) -> HashSet<BackendUse> {
        let has_waited = |used: &BackendUse| {
            let failover = self.services.declaration(&used.service)?.failover;
            let silent = match self.backend_node(used.backend) {
                Some((cluster, node)) => silence.get(&NodeName::new(cluster, node)).copied(),
                None => Some(u64::MAX),
            };
            Some(silent.unwrap_or(0) >= u64::from(failover.reset_delay_seconds()?))
        };
        let mut targets = HashMap::new();
        let mut due = HashSet::new();
        for used in uses {
            if (self.is_on_dead_node(used.backend) || self.has_no_node(used.backend))
                && has_waited(used) == Some(true)
            {
                let entry = targets.entry((&used.service, used.via));
                if !entry
                    .or_insert_with(|| self.living_clusters(&used.service, Some(used.via)))
                    .is_empty()
                {
                    due.insert(used.clone());
                }
            }
        }
        due
    }

    /// The backends on dead nodes whose connections outlast the default time, by a setting or for want of another backend.
    /// The proxy ends the waiting requests of all others by itself.
    ///
    /// The caller keeps `known`, the services of backends on dead nodes, because a dead pod may leave its service.
    #[must_use]
    pub fn spared_backends(&self, known: &mut HashSet<(ServiceName, IpAddr)>) -> BTreeSet<IpAddr> {
        known.retain(|(_, backend)| self.is_on_dead_node(*backend));
        if self.nodes.dead.is_empty() {
            return BTreeSet::new();
        }
        for (service, _) in self.services.declarations() {
            let origins = service.origins.iter();
            let backends = origins.flat_map(|origin| addresses(&origin.groups));
            let dead = backends.filter(|backend| self.is_on_dead_node(*backend));
            known.extend(dead.map(|backend| (service.name.clone(), backend)));
        }
        // A setting goes before the default, and then the shortest time applies.
        let (mut by_service, mut verdicts) = (HashMap::new(), HashMap::<_, (bool, bool)>::new());
        for (service, backend) in known.iter() {
            let of_service = by_service.entry(service);
            let verdict = *of_service.or_insert_with(|| self.ends_requests(service));
            let strongest = verdicts.entry(*backend).or_default();
            *strongest = verdict.max(*strongest);
        }
        verdicts.retain(|_, (_, ends)| !*ends);
        let translation = self.translated();
        let translated = |backend| translation.and_then(|known| known.find(backend));
        let spared = verdicts.into_keys();
        spared
            .flat_map(|backend| translated(backend).into_iter().chain([backend]))
            .collect()
    }

    /// Whether a service has a setting for resets, and whether its requests to dead nodes end by the default time.
    fn ends_requests(&self, service: &ServiceName) -> (bool, bool) {
        let Some(failover) = self.services.declaration(service).map(|of| of.failover) else {
            return (false, true);
        };
        let delay = failover.reset_delay_seconds();
        let ends = delay.is_some()
            && delay <= Failover::default().reset_delay_seconds()
            && !self.living_clusters(service, None).is_empty();
        (failover.has_reset_setting(), ends)
    }

    /// Returns each service with an order or an active cluster, and each cluster that has connections of it but gets no new ones.
    #[must_use]
    pub fn displaced(&self, uses: &HashSet<BackendUse>) -> BTreeSet<(ServiceName, Box<str>)> {
        let mut targets = HashMap::new();
        let mut displaced = BTreeSet::new();
        for used in uses {
            let declared = self.services.declaration(&used.service);
            // Replication may connect to a passive pod by its own name.
            let is_by_frontend = matches!(used.via, Via::Frontend(_));
            if declared.is_some_and(|declared| {
                !declared.clusters.order.is_empty()
                    || (is_by_frontend && declared.clusters.active.is_some())
            }) && let Some((cluster, _)) = self.backend_node(used.backend)
            {
                let entry = targets.entry((&used.service, used.via));
                let chosen =
                    entry.or_insert_with(|| self.living_clusters(&used.service, Some(used.via)));
                if !chosen.is_empty() && !chosen.contains(&Some(cluster)) {
                    displaced.insert((used.service.clone(), cluster.into()));
                }
            }
        }
        displaced
    }

    /// Returns the clusters with a backend on a living node to which the client would come if it connected again. `None`
    /// stands for backends on no known node.
    pub(super) fn living_clusters(
        &self,
        service: &ServiceName,
        via: Option<Via>,
    ) -> HashSet<Option<&str>> {
        let Some(service) = self.services.named(service) else {
            return HashSet::new();
        };
        let frontends = service.frontends.iter().filter(|key| {
            key.protocol == PROTOCOL_TCP
                && key.reserved & FRONTEND_STANDBY == 0
                && !matches!(via, Some(Via::Frontend(frontend)) if frontend != **key)
        });
        let listed = frontends
            .flat_map(|key| self.actual.backends_of(key))
            .map(|backend| self.real_backend(ip(&backend.address)));
        let named = service
            .declaration
            .iter()
            .flat_map(|declared| self.named_backends(&service.name, declared))
            .filter_map(|backend| backend.is_chosen.then_some(backend.address));
        listed
            .chain(named)
            .filter(|backend| !self.is_on_dead_node(*backend))
            .map(|backend| self.backend_node(backend).map(|(cluster, _)| cluster))
            .collect()
    }

    /// True if no known node has this address.
    #[must_use]
    pub fn has_no_node(&self, backend: IpAddr) -> bool {
        self.backend_node(backend).is_none()
    }

    /// Cluster and name of a backend's node.
    pub(super) fn backend_node(&self, backend: IpAddr) -> Option<(&str, &str)> {
        // The ipcache lacks this node's own pods.
        let own = || self.is_here(backend).then_some(NODE_INDEX_LOCAL);
        self.node_at(self.node_of(backend).or_else(own)?)
    }
}
