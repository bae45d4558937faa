//! The backends of a service, and why new connections go there or not.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::Serialize;

use crate::steps::protocol_name;
use crate::view::View;
use crate::world::outside;
use crate::{Explanation, Fault, Kind, Name, Side, Target, Way, finish};
use clustermesh_ebpf_abi::FRONTEND_RETRIES;
use clustermesh_node_core::kernel::tables;
use clustermesh_node_core::model::SeenBackend;
use clustermesh_node_core::records::{Affinity, Condition, ServiceDeclaration, ServiceName};

/// See [`tier`].
type Tier = (usize, bool);

/// A backend of the service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct BackendAnswer {
    /// The backend.
    pub side: Side,
    /// Its port.
    pub port: u16,
    /// New connections go there.
    pub used: bool,
    /// Its share of them, percent.
    pub share_percent: usize,
    /// It takes the SYNs that the only backend in use refuses, or does not answer.
    pub standby: bool,
    /// It is ready, but does not serve this port.
    #[serde(skip)]
    pub lacks_port: bool,
    /// It is terminating or hangs, and is only a last resort.
    #[serde(skip)]
    pub is_draining: bool,
    /// Why, or why not.
    pub text: String,
}

/// The service behind a VIP and port.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceAnswer {
    /// `NAMESPACE/NAME`.
    pub name: String,
    /// The VIP.
    pub address: IpAddr,
    /// The service's port; `None`: it has no such one.
    pub port: Option<u16>,
    /// Its backends; those that are used go first.
    pub backends: Vec<BackendAnswer>,
    /// A SYN of this sender that a backend refuses, or does not answer, moves to another one.
    pub moves_syns: bool,
    /// Why nobody answers; empty if somebody does.
    pub text: String,
}

impl View<'_> {
    /// Follows a connection to a service. Without a port its first one is meant.
    pub(super) fn follow_to_service(
        &mut self,
        sources: &[Side],
        (service, declaration): (&ServiceName, &ServiceDeclaration),
        target: &Target,
    ) -> Result<Explanation, Fault> {
        let (name, port) = (service.to_string(), target.port);
        let mut addresses = match target.name {
            Name::Address(named) => vec![named],
            _ => declaration.addresses.clone(),
        };
        addresses.sort_unstable();
        if addresses.is_empty() {
            return Err(Fault::Headless(name));
        }
        let pairs = sources
            .iter()
            .flat_map(|from| addresses.iter().map(move |address| (from, *address)));
        let mut pairs = pairs.filter(|(from, to)| from.address.is_ipv4() == to.is_ipv4());
        let Some((from, address)) = pairs.next() else {
            let sender = sources.first().map_or_else(String::new, Side::to_string);
            return Err(Fault::Family(sender, name));
        };
        let mut answer = ServiceAnswer {
            name,
            address,
            port: None,
            backends: Vec::new(),
            moves_syns: false,
            text: String::new(),
        };
        let mut ports = declaration.ports.iter();
        let asked = ports
            .find(|of| of.protocol == self.protocol && port.is_none_or(|wanted| wanted == of.port));
        let Some(asked) = asked else {
            answer.text = no_port(declaration, self.protocol, port);
            return Ok(finish(self.worlds, from, Some(answer), Vec::new()));
        };
        answer.port = Some(asked.port);
        let frontend = tables::frontend_key(address, asked.port, asked.protocol);
        let has_frontend = self.model.wanted().list_of(&frontend).is_some();
        let list = self.model.wanted().frontends.get(&frontend);
        let is_node = from.kind == Kind::Machine && from.name.is_empty();
        answer.moves_syns = !is_node && list.is_some_and(|of| of.flags & FRONTEND_RETRIES != 0);
        let seen = self.model.seen_backends(service, &frontend);
        let places: usize = seen.iter().map(|backend| backend.places).sum();
        answer.text = match (has_frontend, places) {
            (false, _) => "another service of the cluster has this address and port".to_owned(),
            (true, 0) => "no backend takes connections, so they are refused".to_owned(),
            (true, _) => String::new(),
        };
        let is_own = |backend: &SeenBackend| backend.cluster_id == self.world.cluster_id;
        let used = seen.iter().filter(|backend| backend.places > 0);
        let used = used.map(|backend| tier(declaration, backend, is_own(backend)));
        let used: BTreeSet<Tier> = used.collect();
        let backends = seen.iter().map(|backend| BackendAnswer {
            side: self.side_at(backend),
            port: backend.port,
            used: backend.places > 0,
            share_percent: (100 * backend.places + places / 2)
                .checked_div(places)
                .unwrap_or(0),
            standby: backend.is_standby && answer.moves_syns,
            lacks_port: backend.lacks_port,
            is_draining: backend.condition == Condition::Draining,
            text: reason(declaration, backend, is_own(backend), &used),
        });
        let backends = backends.collect();
        answer.backends = backends;
        answer.backends.sort_by_key(|backend| !backend.used);
        let used = answer.backends.iter().filter(|backend| backend.used);
        let ways: Vec<Way> = used
            .map(|backend| self.way(from, &backend.side, Some(backend.port)))
            .collect();
        Ok(finish(self.worlds, from, Some(answer), ways))
    }

    fn side_at(&self, backend: &SeenBackend) -> Side {
        let worlds = std::iter::once(self.world).chain(self.worlds);
        let mut sides = worlds.filter_map(|world| world.at(backend.address));
        sides.next().unwrap_or_else(|| Side {
            cluster: self.world.cluster_of(backend.cluster_id).to_owned(),
            ..outside(backend.address)
        })
    }
}

fn no_port(declaration: &ServiceDeclaration, protocol: u8, port: Option<u16>) -> String {
    let ports = declaration.ports.iter();
    let ports: Vec<String> = ports
        .map(|port| format!("{}/{}", port.port, protocol_name(port.protocol)))
        .collect();
    let protocol = protocol_name(protocol);
    let asked = port.map_or_else(
        || format!("{protocol} port"),
        |port| format!("port {port}/{protocol}"),
    );
    format!("it has no {asked}; its ports are {}", ports.join(", "))
}

/// Why a backend gets new connections or not, in the order in which [`clustermesh_node_core::lb::select::select`] leaves them out.
fn reason(
    declaration: &ServiceDeclaration,
    backend: &SeenBackend,
    is_own: bool,
    used: &BTreeSet<Tier>,
) -> String {
    let is_used = backend.places > 0;
    let text = match backend.condition {
        _ if backend.is_passive => {
            "its cluster is passive; `clustermesh service activate` changes that"
        }
        _ if backend.lacks_port => "it is ready, but serves no port of this name and protocol",
        Condition::Unusable => "it is not ready",
        _ if backend.is_on_dead_node && is_used && declaration.clusters.active.is_some() => {
            "its node does not answer; it stays in use because its cluster is the active one"
        }
        Condition::Ready if is_used && declaration.clusters.active.is_some() => {
            "ready, in the active cluster"
        }
        _ if backend.is_on_dead_node && is_used => {
            "its node does not answer; it stays in use because no backend is on a node that answers"
        }
        _ if backend.is_on_dead_node => "its node does not answer",
        _ if backend.is_evacuated && is_used => {
            "its cluster is evacuated, but no other has a ready backend"
        }
        _ if backend.is_evacuated => "its cluster is evacuated",
        Condition::Draining if is_used => "it is terminating, but no other is ready",
        Condition::Draining => "it is terminating, and others are ready",
        Condition::Ready => return preference(declaration, backend, is_own, used),
    };
    text.to_owned()
}

/// How much a service prefers the cluster of a backend: less is better.
fn tier(declaration: &ServiceDeclaration, backend: &SeenBackend, is_own: bool) -> Tier {
    let is_second = match declaration.affinity {
        Affinity::None => false,
        Affinity::Local => !is_own,
        Affinity::Remote => is_own,
    };
    (backend.rank, is_second)
}

/// Explains by the service's preference for clusters and zones why a backend is used or not, if nothing else decides.
/// `used` are the tiers of used backends.
fn preference(
    declaration: &ServiceDeclaration,
    backend: &SeenBackend,
    is_own: bool,
    used: &BTreeSet<Tier>,
) -> String {
    let clusters = &declaration.clusters;
    let tier = tier(declaration, backend, is_own);
    let text = match (backend.places > 0, declaration.affinity) {
        (false, _) if declaration.is_internal_traffic_local => {
            "the service gives clients backends of their own node only"
        }
        (false, _) if used.contains(&tier) => "backends in the zone of the sender's node go first",
        _ if !declaration.global => "ready; the service is of this cluster only",
        (true, _) if used.first().is_some_and(|first| *first < tier) => {
            "ready; it helps out while too few of the preferred backends are ready"
        }
        (true, _) if !clusters.weights.is_empty() => "ready; shared out by the service's weights",
        (true, _) if clusters.nearest && !is_own => {
            "ready; the sender's node uses only the nearest of these clusters"
        }
        (true, _) if !clusters.order.is_empty() => "ready, in the first cluster of its order",
        (false, _) if clusters.names_clusters() => "the service prefers other clusters",
        (true, Affinity::Local) if is_own => "ready; affinity local prefers this cluster",
        (true, Affinity::Remote) if !is_own => "ready; affinity remote prefers other clusters",
        (true, _) => "ready",
        (false, Affinity::Local) => "affinity local: backends of this cluster go first",
        (false, Affinity::Remote) => "affinity remote: backends of other clusters go first",
        (false, Affinity::None) => "others go first",
    };
    text.to_owned()
}
