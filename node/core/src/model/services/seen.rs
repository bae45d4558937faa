//! The backends of one service with all that the choice goes by, for whoever explains it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use clustermesh_ebpf_abi::FrontendKey;

use super::standby::standby_key;
use super::{Choice, Model};
use crate::kernel::tables::ip;
use crate::lb::select::Candidate as _;
use crate::records::{Condition, ServiceName};

/// A backend as this node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SeenBackend {
    /// Its address.
    pub address: IpAddr,
    /// Its port.
    pub port: u16,
    /// Id of its cluster.
    pub cluster_id: u16,
    /// Its condition.
    pub condition: Condition,
    /// It is ready, but its record has no port with the name and protocol of this one.
    pub lacks_port: bool,
    /// Its node does not answer this one.
    pub is_on_dead_node: bool,
    /// Another cluster is the service's active one.
    pub is_passive: bool,
    /// Its cluster is evacuated.
    pub is_evacuated: bool,
    /// The place of its cluster in the service's preference.
    pub rank: usize,
    /// It is in the zone of this node.
    pub is_in_own_zone: bool,
    /// Places that it has in the frontend's list; 0: it gets no new connections.
    pub places: usize,
    /// It takes the SYNs that the only backend in use refuses, or does not answer.
    pub is_standby: bool,
}

impl Model {
    /// All backends behind a frontend of a service, by address.
    pub fn seen_backends(
        &mut self,
        name: &ServiceName,
        frontend: &FrontendKey,
    ) -> Vec<SeenBackend> {
        let declaration = self
            .services
            .named(name)
            .and_then(|of| of.declaration.clone());
        let (Some(&id), Some(declaration)) = (self.services.by_name.get(name), declaration) else {
            return Vec::new();
        };
        let is_asked = |port: u16, protocol: u8| {
            port.to_be_bytes() == frontend.port_be && protocol == frontend.protocol
        };
        let mut ports = declaration.ports.iter();
        let Some(port) = ports.find(|port| is_asked(port.port, port.protocol)) else {
            return Vec::new();
        };
        let choices = self.candidates(id, &declaration, port, frontend);
        let list = self.wanted.backends_of(frontend);
        let standbys = self.wanted.backends_of(&standby_key(frontend));
        let origins = self
            .services
            .named(name)
            .into_iter()
            .flat_map(|service| &service.origins);
        let ready: BTreeSet<IpAddr> = origins
            .flat_map(|origin| origin.groups.iter())
            .flat_map(|group| &group.endpoints)
            .filter(|endpoint| endpoint.condition == Condition::Ready)
            .map(|endpoint| endpoint.address)
            .collect();
        let seen = |choice: &Choice| SeenBackend {
            address: ip(&choice.value.address),
            port: u16::from_be_bytes(choice.value.port_be),
            cluster_id: choice.value.cluster_id,
            condition: choice.condition,
            is_passive: self.is_passive(&declaration, choice.value.cluster_id),
            lacks_port: choice.condition == Condition::Unusable
                && !self.is_passive(&declaration, choice.value.cluster_id)
                && ready.contains(&ip(&choice.value.address)),
            is_on_dead_node: choice.on_dead_node,
            is_evacuated: choice.is_evacuated(),
            rank: choice.rank,
            is_in_own_zone: choice.in_own_zone,
            places: list
                .iter()
                .filter(|held| {
                    self.real_backend(ip(&held.address)) == ip(&choice.value.address)
                        && (held.port_be, held.cluster_id)
                            == (choice.value.port_be, choice.value.cluster_id)
                })
                .count(),
            is_standby: standbys.iter().any(|held| {
                self.real_backend(ip(&held.address)) == ip(&choice.value.address)
                    && held.port_be == choice.value.port_be
            }),
        };
        let mut backends: Vec<SeenBackend> = choices.iter().map(seen).collect();
        backends.sort_unstable_by_key(|backend| (backend.address, backend.port));
        backends.dedup();
        backends
    }
}
