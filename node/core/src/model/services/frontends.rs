//! Frontends of each service: who owns them, which backends they lead to, and where their lists stand.

use std::collections::BTreeMap;
use std::net::IpAddr;

use clustermesh_ebpf_abi::{
    BACKENDS_PER_LIST_MAX, BackendValue, FRONTEND_DRAINING, FRONTEND_HERE, FRONTEND_PODS_ONLY,
    FRONTEND_RETRIES, FrontendKey, FrontendValue, affinity_flags,
};

use super::nat64::{is_foreign, keep_one_family};
use super::shares::thin_out;
use super::{Choice, Model, Origin, Part, ServiceId};
use crate::kernel::tables::{Key, LIST_ID_NONE, address, frontend_key, ip};
use crate::lb::external::external_list;
use crate::lb::select::{self, Candidate, OnDeadNodes, Wish, spread_narrowed};
use crate::lb::subset::keep_subset;
use crate::model::policies::is_api_server;
use crate::model::sources::{OWN, Sources};
use crate::records::{
    BackendEndpoint, Condition, PROTOCOL_TCP, PROTOCOL_UDP, ServiceDeclaration, ServicePort,
};
use crate::refused::{Item, Reason};

impl Model {
    /// Computes the frontends of every service that a change touched.
    pub(in crate::model) fn settle_services(&mut self) {
        while !self.services.dirty.is_empty() {
            // A service that gives a frontend up may let another have it: that one is marked and settled next.
            for id in std::mem::take(&mut self.services.dirty) {
                self.settle(id);
            }
        }
    }

    fn settle(&mut self, id: ServiceId) {
        self.refused.withdraw(&Item::Service(id));
        let Some(service) = self.services.list.get_mut(&id) else {
            return;
        };
        service.dirty = false;
        let old = std::mem::take(&mut service.frontends);
        let declaration = service.declaration.take();
        for key in &old {
            self.services.watched.remove(key);
        }
        let mut kept = Vec::new();
        let mut on_dead_nodes = OnDeadNodes::None;
        for (declaration, key, port) in declaration.as_deref().into_iter().flat_map(frontends) {
            if *self.services.owners.get_or_insert_with(key, || id) != id {
                self.services.contested.entry(key).or_default().insert(id);
                self.refuse_frontend(id, key);
                continue;
            }
            let mut choices = self.candidates(id, declaration, port, &key);
            let is_here = |choice: &Choice| self.is_here(ip(&choice.value.address));
            let is_for_local_policy = key.reserved & FRONTEND_HERE != 0;
            if is_for_local_policy || (key.reserved == 0 && declaration.is_internal_traffic_local) {
                choices.retain(is_here);
            }
            let is_draining =
                is_for_local_policy && choices.iter().all(|of| of.condition != Condition::Ready);
            let (mut parts, found) = self.choose(choices.clone(), declaration);
            let watched = self.eject(&key, declaration, &mut choices, &mut parts);
            on_dead_nodes = on_dead_nodes.max(found);
            let chosen = parts.iter().flat_map(|part| &part.backends);
            let mut list: Vec<BackendValue> = chosen.map(|choice| choice.value).collect();
            self.absence.complete(&key, &mut list);
            list.retain(|backend| !self.is_passive(declaration, backend.cluster_id));
            list.retain(|backend| !self.has_ended(ip(&backend.address)));
            let is_dead = |backend: &BackendValue| {
                let port = u16::from_be_bytes(backend.port_be);
                self.is_given_up(ip(&backend.address), port, key.protocol)
            };
            let is_shared = self.services.is_shared(ip(&key.address));
            let is_for_pods = is_shared && declaration.is_for_pods_only;
            let are_all_dead = list.iter().all(is_dead);
            // The records may be outdated, and kube-proxy may know where the API server has moved.
            if is_for_pods || !are_all_dead {
                list.retain(|backend| !is_dead(backend));
            }
            self.leave_out_unenforced(&key, &mut list);
            list.sort_unstable();
            list.dedup();
            let is_translated = list.iter().any(|of| is_foreign(&key, of));
            let mut flags = declaration.affinity_seconds.map_or(0, affinity_flags);
            if key.protocol == PROTOCOL_TCP
                && declaration.affinity_seconds.is_none()
                && !are_all_dead
            {
                let standby = match &list[..] {
                    [only] => self.set_standby((id, &key), only, choices, declaration),
                    _ => None,
                };
                kept.extend(standby);
                if list.len() > 1 || standby.is_some() {
                    flags |= FRONTEND_RETRIES;
                }
            }
            let mut list = self.shared_out(list, &declaration.clusters, &parts);
            if is_translated {
                self.translate_list((id, &key), &mut list);
            }
            // kube-proxy would use this cluster's backends, although they may be passive.
            let is_left = list.is_empty() && is_shared && declaration.clusters.active.is_none();
            if is_draining {
                flags |= FRONTEND_DRAINING;
            }
            if is_for_pods {
                flags |= FRONTEND_PODS_ONLY;
            }
            if !is_left && self.set_frontend(id, key, list, flags) {
                kept.push(key);
                self.services
                    .watched
                    .extend(watched.map(|watched| (key, watched)));
            } else {
                self.services.owners.remove(&key);
                self.services.spares.remove(&key);
            }
        }
        for key in old {
            if !kept.contains(&key) {
                self.drop_frontend(id, &key);
                self.services.offer_room();
            }
        }
        if declaration
            .as_deref()
            .is_some_and(|declared| self.is_active_name_stranded(id, declared))
        {
            on_dead_nodes = OnDeadNodes::Used;
        }
        // The name of a headless service leads to its backends.
        let is_headless = |declaration: &ServiceDeclaration| declaration.is_headless;
        self.services_changed |= declaration.as_deref().is_some_and(is_headless);
        if let Some(service) = self.services.list.get_mut(&id) {
            let unlabelled = BTreeMap::new();
            let labels = declaration.as_ref().map_or(&unlabelled, |d| &d.labels);
            self.policies.has_changed |= is_api_server(&service.name)
                || self.policies.names_service(&service.name, labels)
                || declaration
                    .as_deref()
                    .is_some_and(|of| self.policies.names_cluster_ip(&service.name, of));
            self.announced.backends_changed(&service.name);
            service.frontends = kept;
            service.on_dead_nodes = on_dead_nodes;
            service.declaration = declaration;
        }
        self.services.forget_if_empty(id);
    }

    /// Applies the service's preferences of clusters, zones and nodes.
    pub(super) fn choose(
        &self,
        choices: Vec<Choice>,
        declaration: &ServiceDeclaration,
    ) -> (Vec<select::Part<Choice>>, OnDeadNodes) {
        let is_here = |choice: &Choice| self.is_here(ip(&choice.value.address));
        let is_moving = choices.iter().any(Candidate::is_partly_evacuated);
        let (mut parts, found) = spread_narrowed(choices, &Wish::of(declaration), |backends| {
            if declaration.own_node_first && backends.iter().any(is_here) {
                // Other clusters keep the share that their weight gives them.
                backends.retain(|of| is_here(of) || (of.weight.is_some() && !of.local));
            }
        });
        if is_moving {
            // Maglev needs the same list on all nodes.
            thin_out(
                &mut parts,
                if declaration.is_open() {
                    ""
                } else {
                    &self.settings.node
                },
            );
        }
        (parts, found)
    }

    /// Whether the service has another active cluster than the one with this id. A new store may not know both ids yet.
    pub(super) fn is_passive(&self, service: &ServiceDeclaration, cluster_id: u16) -> bool {
        service.clusters.active.as_deref().is_some_and(|active| {
            match self
                .sources
                .find(active)
                .and_then(|source| self.sources.cluster_id(source))
            {
                Some(active_id) => active_id != cluster_id,
                None => self.sources.name_of_id(cluster_id).is_some(),
            }
        })
    }

    /// All backends for one port and family, before the choice.
    pub(super) fn candidates(
        &mut self,
        id: ServiceId,
        declaration: &ServiceDeclaration,
        port: &ServicePort,
        key: &FrontendKey,
    ) -> Vec<Choice> {
        let Some(service) = self.services.list.get(&id) else {
            return Vec::new();
        };
        let (v4, tag) = (ip(&key.address).is_ipv4(), key.tag());
        let mut choices = Vec::new();
        let translates = self.translates(declaration, key);
        let (mut foreign, mut untranslated) = (None, None);
        for origin in &service.origins {
            let Some(choice_of) = self.choices_from(&service.name.namespace, origin, declaration)
            else {
                continue;
            };
            for group in origin.groups.iter() {
                let target = declaration.target(port, self.sources.name(origin.source), group);
                let number = target.map_or(port.target_port, |target| target.port);
                for endpoint in &group.endpoints {
                    let address = endpoint.address;
                    if (address.is_ipv4() != v4 && !translates) || self.has_ended(address) {
                        continue;
                    }
                    if address.is_ipv4() && !v4 && self.is_at_connector(address) {
                        if endpoint.condition == Condition::Ready {
                            untranslated = Some(origin.source);
                        }
                        continue;
                    }
                    let Some(mut choice) = choice_of(endpoint, number, port.protocol) else {
                        // A pod that has ended may stay in its slice for long.
                        if endpoint.condition == Condition::Ready {
                            foreign = Some((origin.source, address));
                        }
                        continue;
                    };
                    choice.value.frontend_tag = tag;
                    if target.is_none() {
                        // It still counts for the share of ready backends.
                        choice.condition = Condition::Unusable;
                    }
                    choices.push(choice);
                }
            }
        }
        if let Some((source, address)) = foreign {
            let detail = format!(
                "backend {address} gets no connections: no pod or node of cluster {} has that address",
                self.sources.name(source)
            );
            self.refuse_service(id, Reason::ForeignBackend, detail);
        }
        if let Some(source) = untranslated {
            let detail = format!(
                "its IPv6 frontend cannot reach the export of cluster {}, whose connectors have no NAT64; remove the annotation clustermesh.io/nat46x64, and use IPv4",
                self.sources.name(source)
            );
            self.refuse_service(id, Reason::ForeignBackend, detail);
        }
        if translates {
            keep_one_family(key, &mut choices);
        }
        self.mark_drilled(&mut choices);
        choices
    }

    /// Returns a function that makes candidates of a record's endpoints, by port and protocol; `None` if the record does
    /// not count. The function refuses addresses that were not accepted from the record's cluster.
    pub(super) fn choices_from(
        &self,
        namespace: &str,
        origin: &Origin,
        service: &ServiceDeclaration,
    ) -> Option<impl Fn(&BackendEndpoint, u16, u8) -> Option<Choice>> {
        let (source, local) = (origin.source, origin.source == OWN);
        let cluster_id = usable(&self.sources, origin).filter(|_| local || service.global)?;
        if !service.takes_backends_of(self.sources.name(source)) {
            return None;
        }
        let evacuated_percent = self.sources.evacuated_percent(source, namespace);
        let rank = self.rank_of(self.sources.name(source), &service.clusters);
        let is_passive = service.clusters.is_passive(self.sources.name(source));
        let weights = &service.clusters.weights;
        // A cluster without a weight is used only because others are missing.
        let weight = (!weights.is_empty()).then(|| {
            weights
                .get(self.sources.name(source))
                .map_or(1, |weight| 1.max(*weight))
        });
        Some(move |endpoint: &BackendEndpoint, port: u16, protocol: u8| {
            (local || self.accepted_from(source, endpoint.address)).then(|| Choice {
                value: BackendValue {
                    frontend_tag: 0,
                    address: address(endpoint.address),
                    port_be: port.to_be_bytes(),
                    cluster_id,
                },
                local,
                condition: if is_passive {
                    Condition::Unusable
                } else {
                    endpoint.condition
                },
                on_dead_node: self.is_given_up(endpoint.address, port, protocol),
                evacuated_percent,
                rank,
                in_own_zone: endpoint.zone.is_same(self.nodes.own_zone),
                weight,
            })
        })
    }

    /// Makes a frontend use this list; false if the maps have no room for it.
    pub(super) fn set_frontend(
        &mut self,
        id: ServiceId,
        key: FrontendKey,
        mut list: Vec<BackendValue>,
        flags: u16,
    ) -> bool {
        let most = usize::from(BACKENDS_PER_LIST_MAX);
        if list.len() > most {
            // Maglev needs the same list on all nodes.
            let declared = self
                .services
                .list
                .get(&id)
                .and_then(|of| of.declaration.as_deref());
            let is_open = declared.is_some_and(ServiceDeclaration::is_open);
            if is_open {
                let detail = format!("{} backends, {most} are used", list.len());
                self.refuse_service(id, Reason::TooManyBackends, detail);
            }
            keep_subset(
                &mut list,
                most,
                if is_open { "" } else { &self.settings.node },
            );
        }
        let before = self.wanted.list_of(&key).map(|(_, held)| held.len());
        let held_len = before.unwrap_or(0);
        if !self.make_room(
            id,
            &key,
            [before.is_none().into(), list.len().saturating_sub(held_len)],
        ) {
            if before.is_none() {
                return false;
            }
            // The old list may have pods that are gone.
            list.truncate(held_len);
        }
        let held = self.wanted.list_of(&key);
        let held_flags = self.wanted.frontends.get(&key).map(|value| value.flags);
        if held_flags == Some(flags) && held.is_some_and(|(_, held)| held == list) {
            return true;
        }
        let held = held.map(|(list_id, _)| list_id);
        self.services.account(id, before, Some(list.len()));
        if list.len() < held_len {
            self.services.offer_room();
        }
        self.services.has_new_udp_lists |= key.protocol == PROTOCOL_UDP;
        if let Some(old) = held {
            self.drop_list(old);
        }
        let list_id = match self.actual.list_of(&key) {
            Some((id, held)) if held == list && !self.wanted.lists.contains_key(&id) => id,
            _ if list.is_empty() => LIST_ID_NONE,
            _ => self.services.new_list(&self.wanted, &self.actual),
        };
        let value = FrontendValue {
            list_id,
            backend_count: u16::try_from(list.len()).unwrap_or(BACKENDS_PER_LIST_MAX),
            flags,
        };
        if !list.is_empty() {
            self.wanted.lists.insert(list_id, list.into());
            self.dirty.insert(Key::List(list_id));
        }
        self.wanted.frontends.insert(key, value);
        self.dirty.insert(Key::Frontend(key));
        true
    }

    /// Whether an address is this node's or one of its pods'.
    pub(super) fn is_here(&self, address: IpAddr) -> bool {
        let record = self
            .nodes
            .get(OWN, &self.settings.node)
            .map(|node| &node.record);
        self.settings.underlay.contains(&address)
            || record.is_some_and(|record| {
                record.underlay.contains(&address)
                    || record.pod_cidrs.iter().any(|cidr| cidr.contains(address))
                    || (!record.pod_networks.is_empty() && self.is_own_pod(address))
            })
    }

    fn drop_list(&mut self, list_id: u32) {
        if self.wanted.lists.remove(&list_id).is_some() {
            self.dirty.insert(Key::List(list_id));
        }
    }

    pub(super) fn drop_frontend(&mut self, id: ServiceId, key: &FrontendKey) {
        if let Some((list_id, list)) = self.wanted.list_of(key) {
            self.services.account(id, Some(list.len()), None);
            self.drop_list(list_id);
        }
        self.wanted.frontends.remove(key);
        self.dirty.insert(Key::Frontend(*key));
        self.absence.forget_frontend(key);
        self.services.spares.remove(key);
        if self.services.owners.get(key) == Some(&id) {
            self.services.owners.remove(key);
        }
        for next in self.services.contested.remove(key).into_iter().flatten() {
            self.services.mark(next);
        }
    }

    pub(super) fn refuse_service(&mut self, id: ServiceId, reason: Reason, detail: String) {
        self.refuse(Item::Service(id), reason, self.service_object(id), detail);
    }

    fn service_object(&self, id: ServiceId) -> String {
        self.services
            .list
            .get(&id)
            .map_or_else(String::new, |service| format!("service {}", service.name))
    }

    fn refuse_frontend(&mut self, id: ServiceId, key: FrontendKey) {
        let owner = self.services.owners.get(&key).copied().unwrap_or(id);
        let detail = format!(
            "{} has {} port {}",
            self.service_object(owner),
            ip(&key.address),
            u16::from_be_bytes(key.port_be)
        );
        self.refuse_service(id, Reason::FrontendConflict, detail);
    }
}

/// The cluster id of backends that count: ours; a peer's slices, or its service records where it has no slices.
pub(super) fn usable(sources: &Sources, origin: &Origin) -> Option<u16> {
    let cluster_id = sources.cluster_id(origin.source)?;
    let is_slice = matches!(origin.part, Part::Slice(_));
    (sources.has_slices(origin.source) == is_slice).then_some(cluster_id)
}

/// Every virtual address and port of a service, once for each list that its traffic policies need.
fn frontends(
    declaration: &ServiceDeclaration,
) -> impl Iterator<Item = (&ServiceDeclaration, FrontendKey, &ServicePort)> {
    let (is_open, external) = (declaration.is_open(), external_list(declaration));
    let lists = [
        Some(0),
        (is_open && external != 0).then_some(external),
        (is_open && declaration.is_external_traffic_local).then_some(external | FRONTEND_HERE),
    ];
    declaration.addresses.iter().flat_map(move |vip| {
        declaration.ports.iter().flat_map(move |port| {
            lists.into_iter().flatten().map(move |reserved| {
                let key = frontend_key(*vip, port.port, port.protocol);
                (declaration, FrontendKey { reserved, ..key }, port)
            })
        })
    })
}
