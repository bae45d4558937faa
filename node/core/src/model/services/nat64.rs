//! Backends whose family is not their frontend's.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use clustermesh_ebpf_abi::{BackendValue, FRONTEND_HERE, FrontendKey, is_alias};

use super::{Choice, Model, ServiceId};
use crate::connector::CONNECTOR_LABEL;
use crate::kernel::tables::{address, ip};
use crate::model::sources::{OWN, SourceId};
use crate::nat64::{BACKEND_ALIASES_MAX, Prefix, Translation};
use crate::records::{NodeRecord, ServiceDeclaration};
use crate::refused::Reason;
use crate::shared::Shared;

/// Whether a backend needs translation behind that frontend.
pub(super) fn is_foreign(frontend: &FrontendKey, backend: &BackendValue) -> bool {
    ip(&frontend.address).is_ipv4() != ip(&backend.address).is_ipv4()
}

/// Keeps one family for each cluster: the frontend's, unless the cluster's best backend has the other one. A dual-stack pod would
/// count twice otherwise.
pub(super) fn keep_one_family(frontend: &FrontendKey, choices: &mut Vec<Choice>) {
    let mut best = HashMap::new();
    for choice in &*choices {
        let rank = (choice.condition, is_foreign(frontend, &choice.value));
        let held = best.entry(choice.value.cluster_id).or_insert(rank);
        *held = rank.min(*held);
    }
    choices.retain(|of| {
        let best = best.get(&of.value.cluster_id);
        best.is_some_and(|(_, foreign)| *foreign == is_foreign(frontend, &of.value))
    });
}

impl Model {
    /// This node translates between the families, with that prefix. To be called before the first record.
    pub fn set_nat64(&mut self, prefix: Prefix) {
        self.translation = Some(Shared::new(Translation::new(prefix)));
    }

    /// The aliases of backends, if this node translates.
    #[must_use]
    pub fn translated(&self) -> Option<&Translation> {
        self.translation.as_deref()
    }

    /// The backend for which an address in a list stands.
    #[must_use]
    pub fn real_backend(&self, listed: IpAddr) -> IpAddr {
        self.translation
            .as_ref()
            .map_or(listed, |of| of.real(listed))
    }

    /// As [`Self::real_backend`], with its port.
    #[must_use]
    pub fn real_socket(&self, listed: SocketAddr) -> SocketAddr {
        SocketAddr::new(self.real_backend(listed.ip()), listed.port())
    }

    /// The inverse, in the list of that frontend.
    #[must_use]
    pub fn listed_socket(&self, frontend: &FrontendKey, real: SocketAddr) -> SocketAddr {
        let translation = self
            .translated()
            .filter(|_| ip(&frontend.address).is_ipv4() != real.is_ipv4());
        let other = translation.and_then(|of| of.find(real.ip()));
        other.map_or(real, |other| SocketAddr::new(other, real.port()))
    }

    /// Gives an IPv6-only node of another cluster an alias, so that an IPv4-only node can probe it.
    pub(in crate::model) fn alias_node(&mut self, source: SourceId, record: Option<&NodeRecord>) {
        let health = record.filter(|_| source != OWN).map(|of| &of.health[..]);
        if let (Some(translation), Some([only])) = (&mut self.translation, health)
            // A mutable access would copy all aliases.
            && translation.find(*only).is_none()
        {
            translation.translate(*only);
        }
    }

    /// The address at which this node probes one whose pods have only the family that its own lack.
    pub(in crate::model) fn translated_health(&self, record: &NodeRecord) -> Option<IpAddr> {
        let (translation, [only]) = (self.translation.as_ref()?, &record.health[..]) else {
            return None;
        };
        let own = &self.nodes.get(OWN, &self.settings.node)?.record.routers;
        let is_native = own.iter().any(|of| of.is_ipv4() == only.is_ipv4());
        translation.find(*only).filter(|_| !is_native)
    }

    /// The aliases that a backend list names or a node has.
    #[must_use]
    pub fn aliases_in_use(&self) -> HashSet<Ipv4Addr> {
        let lists = self.wanted.lists.values().chain(self.actual.lists.values());
        let nodes = self.remote_nodes().flat_map(|node| &node.record.health);
        let nodes = nodes.filter_map(|health| self.translation.as_ref()?.find(*health));
        let used = lists
            .flat_map(|list| list.iter())
            .map(|of| ip(&of.address))
            .chain(nodes);
        let used = used.filter_map(|address| match address {
            IpAddr::V4(v4) => is_alias(v4.to_bits()).then_some(v4),
            IpAddr::V6(_) => None,
        });
        used.collect()
    }

    /// This takes a pass over all nodes and lists, which a node without aliases is spared.
    pub(in crate::model) fn forget_unused_aliases(&mut self) {
        if !self.translated().is_some_and(Translation::has_aliases) {
            return;
        }
        let used = self.aliases_in_use();
        if let Some(translation) = &mut self.translation {
            translation.keep(&used);
        }
    }

    /// Whether a frontend may have backends of the other family. With `externalTrafficPolicy: Local` it may not, because the
    /// backend must see the client's own address.
    pub(super) fn translates(&self, service: &ServiceDeclaration, frontend: &FrontendKey) -> bool {
        self.translation.is_some() && service.translates && frontend.reserved & FRONTEND_HERE == 0
    }

    /// IPv4 clients reach no IPv6 host outside the mesh, and IPv6 clients no connector.
    pub(super) fn is_translatable(&self, backend: IpAddr) -> bool {
        if backend.is_ipv4() {
            return !self.is_at_connector(backend);
        }
        self.is_here(backend) || self.node_of(backend).is_some()
    }

    /// The receiving node translates for IPv6 clients, and a connector has no eBPF programs to do that.
    pub(super) fn is_at_connector(&self, backend: IpAddr) -> bool {
        self.node_of(backend)
            .and_then(|index| self.remote_node_at(index))
            .is_some_and(|node| node.record.labels.get(CONNECTOR_LABEL).is_some())
    }

    /// Gives all backends of a sorted list the frontend's family.
    pub(super) fn translate_list(
        &mut self,
        (id, frontend): (ServiceId, &FrontendKey),
        list: &mut Vec<BackendValue>,
    ) {
        let is_external = |backend: &BackendValue| {
            is_foreign(frontend, backend) && !self.is_translatable(ip(&backend.address))
        };
        if let Some(external) = list.extract_if(.., |of| is_external(of)).last() {
            let detail = format!(
                "its IPv4 frontend cannot reach {}, which is outside the mesh",
                ip(&external.address)
            );
            self.refuse_service(id, Reason::ForeignBackend, detail);
        }
        let count = list.len();
        list.retain_mut(|backend| {
            if !is_foreign(frontend, backend) {
                return true;
            }
            let translation = self.translation.as_mut();
            let other = translation.and_then(|of| of.translate(ip(&backend.address)));
            other
                .map(|other| backend.address = address(other))
                .is_some()
        });
        list.sort_unstable();
        if list.len() < count {
            let detail = format!("a node has aliases for {BACKEND_ALIASES_MAX} IPv6 backends");
            self.refuse_service(id, Reason::MapFull, detail);
            self.services.unplaced.insert(id);
        }
    }
}
