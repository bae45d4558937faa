//! Turns the objects of Kubernetes into the manifests that the store should hold, and finds what differs. Pure.

pub mod connectors;
mod custom;
mod exports;
mod fabric;
mod group;
mod installation;
mod kinds;
mod lacks;
mod load_balancers;
mod managers;
mod notes;
mod refused_edits;
mod selected;
mod service_events;
mod sweep;
mod validity;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use clustermesh_api::manifest::{
    KIND_EGRESS_GATEWAY_POLICY, KIND_LOAD_BALANCER_IP, KIND_NETWORK_POLICY, KIND_NODE,
    KIND_SERVICE, KIND_WORKLOAD, Manifest, WorkloadManifest,
};
use k8s_openapi::api::core::v1::{Namespace, Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube_core::DynamicObject;

use crate::labels::{Labels, Selected};
use crate::translate::endpoints::endpoints;
use crate::translate::{self, Backends, EgressGrant, LeftOut, Served, Slice};

pub use crate::key::{Key, Name};
pub use crate::seen::Seen;
pub use lacks::{Instead, Lack};
pub use notes::own_node_note;
pub use validity::Validity;

/// A kind of Kubernetes that is watched.
pub trait Watched: Sized {
    /// Its name in logs and metrics.
    const KIND: &'static str;

    /// The object is there as given.
    fn apply(self, objects: &mut Objects);
    /// The object of this name is gone.
    fn remove(name: &Name, objects: &mut Objects);
    /// Names of all that are known.
    fn names(objects: &Objects) -> Vec<Name>;
    /// Its metadata.
    fn meta(&self) -> &ObjectMeta;
}

/// One change on its way from a watch.
pub type Change = Box<dyn FnOnce(&mut Objects) + Send>;

/// Changes that the store needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Difference {
    /// To be deleted first: a new object may have the address of an old one.
    pub delete: Vec<Key>,
    /// Manifests to apply.
    pub apply: Vec<(Key, Bytes)>,
    /// Objects that the mesh cannot have although somebody wants it to, as far as that is new.
    pub left_out: Vec<(Key, Lack)>,
}

/// The objects of one cluster.
#[derive(Debug, Default)]
pub struct Objects {
    served: Served,
    /// No node runs the proxy that HTTP rules need. It is set before the first policy is seen.
    pub lacks_proxy: bool,
    /// Nodes have runtime security, set likewise.
    pub has_runtime: bool,
    /// The operator has named no exportable range, set likewise.
    pub exports_no_hosts: bool,
    /// Name of the cluster, set likewise.
    pub cluster: String,
    /// The field managers that have made the latest changes.
    pub managers: managers::Managers,
    nodes: BTreeSet<Name>,
    pods: BTreeMap<Name, WorkloadManifest>,
    /// The optional labels of those pods that have some.
    optional_labels: BTreeMap<Name, Vec<(String, String)>>,
    selected: Selected,
    /// Pods with their node's addresses, which are no Workloads.
    host_pods: BTreeSet<Name>,
    namespaces: BTreeMap<String, Labels>,
    /// Of the same namespaces.
    egress_grants: BTreeMap<String, EgressGrant>,
    /// Those whose Services are neither global nor exported.
    local_namespaces: BTreeSet<String>,
    /// Their annotations for L7 visibility.
    visibilities: BTreeMap<String, Option<String>>,
    services: BTreeMap<Name, Service>,
    policies: BTreeMap<Name, NetworkPolicy>,
    /// Custom resources, by the kinds that they have in Kubernetes.
    custom: BTreeMap<Key, DynamicObject>,
    /// Their manifests. HTTP rules have regular expressions, which each comparison of everything would compile while pods wait.
    translated: BTreeMap<Key, Result<Manifest, LeftOut>>,
    slices: BTreeMap<Name, Slice>,
    /// Names of a service's slices.
    slices_of: BTreeMap<Name, BTreeSet<String>>,
    /// Kinds that were listed as a whole. Until all were, nothing is known to be gone.
    listed: BTreeSet<&'static str>,
    /// Kinds that the API server did not show. Nothing waits for them.
    hidden: BTreeSet<&'static str>,
    changed: BTreeSet<Key>,
    /// `None`: the nodes have agents.
    connectors: Option<connectors::Connectors>,
    installation: Option<installation::Installation>,
    exports: exports::Exports,
    fabric: fabric::Fabric,
    group: group::Group,
    /// Our objects in the store; `None`: not known.
    stored: Option<BTreeMap<Key, Bytes>>,
    /// Workloads that the running sweep has not found in the store yet.
    unswept: BTreeSet<Key>,
    /// Objects that the mesh cannot have although somebody wants it to.
    left_out: BTreeMap<Key, Lack>,
    /// Notes for people on objects of which the mesh ignores a part.
    ignoring: BTreeMap<Key, String>,
    conditions: validity::Conditions,
    service_events: service_events::ServiceEvents,
}

/// Built-in kinds that must have been listed.
const KINDS: [&str; 6] = [
    Node::KIND,
    Pod::KIND,
    Namespace::KIND,
    Service::KIND,
    EndpointSlice::KIND,
    NetworkPolicy::KIND,
];

impl Objects {
    /// None are known yet.
    #[must_use]
    pub fn new(served: Served) -> Self {
        Self {
            served,
            ..Self::default()
        }
    }

    /// Takes what a watch has seen.
    pub fn see<K: Watched>(&mut self, seen: Seen<K>) {
        self.managers.see_built_in(&seen);
        match seen {
            Seen::All(list) => {
                let there: BTreeSet<Name> =
                    list.iter().map(|object| name_of(object.meta())).collect();
                self.keep_only::<K>(&there);
                for object in list {
                    object.apply(self);
                }
            }
            Seen::Changed(object) => object.apply(self),
            Seen::Gone(object) => K::remove(&name_of(object.meta()), self),
            Seen::Hidden => {
                self.hidden.insert(K::KIND);
            }
        }
    }

    /// Takes the names of a complete listing. Other objects of the kind are gone.
    pub fn keep_only<K: Watched>(&mut self, there: &BTreeSet<Name>) {
        for name in K::names(self) {
            if !there.contains(&name) {
                K::remove(&name, self);
            }
        }
        self.listed.insert(K::KIND);
        self.look_at_waiting();
    }

    /// Takes what the store holds of ours. Everything is compared again.
    pub fn set_stored(&mut self, stored: BTreeMap<Key, Bytes>) {
        self.unswept.clear();
        self.changed.extend(keys(KIND_WORKLOAD, &self.pods));
        self.compare_with(stored);
    }

    /// Pods are compared only as far as `stored` has them.
    fn compare_with(&mut self, stored: BTreeMap<Key, Bytes>) {
        self.review_installation(&stored);
        self.touch_imports();
        self.select_anew(&stored);
        self.changed.extend(stored.keys().cloned());
        self.changed.extend(keys(KIND_SERVICE, &self.services));
        self.changed
            .extend(keys(KIND_NETWORK_POLICY, &self.policies));
        self.touch_all_custom();
        self.fabric.has_changed = true;
        self.stored = Some(stored);
    }

    /// A write failed, perhaps in part: the store must be read again.
    pub fn forget_stored(&mut self) {
        self.stored = None;
    }

    /// Whether the store must be read before anything can be compared.
    #[must_use]
    pub fn needs_stored(&self) -> bool {
        self.stored.is_none()
    }

    /// True once every kind was listed as a whole, or is not shown.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        let custom = crate::custom::kinds().map(|kind| kind.plural);
        KINDS
            .into_iter()
            .chain(custom)
            .all(|kind| self.listed.contains(kind) || self.hidden.contains(kind))
    }

    /// The Nodes whose agents had no record when the store was last read. `None` while some pods or Services may be unknown.
    #[must_use]
    pub fn unregistered_nodes(&self) -> Option<BTreeSet<String>> {
        let stored = self.stored.as_ref()?;
        let is_known = [
            Node::KIND,
            Pod::KIND,
            Namespace::KIND,
            Service::KIND,
            EndpointSlice::KIND,
        ]
        .iter()
        .all(|kind| self.listed.contains(kind))
            && !self.awaits_imports();
        let unregistered = self.nodes.iter().filter(|name| {
            self.connectors.is_none() && !stored.contains_key(&Key::new(KIND_NODE, name))
        });
        is_known.then(|| unregistered.map(|(_, name)| name.clone()).collect())
    }

    /// Returns the differences since the last call. They count as written.
    pub fn take_difference(&mut self) -> Difference {
        let mut difference = Difference::default();
        if !self.is_complete() {
            return difference;
        }
        let Some(mut stored) = self.stored.take() else {
            return difference;
        };
        self.translate_fabric(&stored);
        self.touch_claims(&stored);
        let mut relabelled = self.select_changed();
        relabelled.retain(|pod| stored.contains_key(pod));
        for key in std::mem::take(&mut self.changed) {
            if self.fabric.delays(&key) {
                self.changed.insert(key);
                continue;
            }
            if self.lacks_namespace(&key)
                || self.group.delays(&key)
                || self.lacks_kind(&key, stored.get(&key))
                || self.fabric.lacks(&key, stored.get(&key))
                || self.lacks_pools(&key, stored.get(&key))
                || self.lacks_exports(&key, stored.get(&key))
            {
                continue;
            }
            if self.is_beyond_connectors(&key) {
                difference.delete.extend(stored.remove(&key).map(|_| key));
                continue;
            }
            self.conditions.review(&key);
            let known = self.left_out.remove(&key);
            let wanted = self.wanted_in_mode(&key, &stored);
            self.look_for_ignored(&key, matches!(wanted, Some(Ok(_))));
            // A refused export leaves an ordinary Service, which is no fault by itself.
            let may_be_refused = matches!(wanted, Some(Err(LeftOut::Refused(_))))
                || self.export_of(&key.name()).is_some();
            let before = stored.get(&key);
            let kept = self.with_stored_annotations(&key, before.filter(|_| may_be_refused));
            let (wanted, lack) = match (kept, wanted) {
                (Some((json, reason)), _) => {
                    let instead = Instead::EarlierAnnotations;
                    (Some(json), Some(Lack { reason, instead }))
                }
                // Agents announce their nodes themselves.
                (_, Some(Ok(_))) if key.kind == KIND_NODE => continue,
                (_, Some(Ok(json))) => (Some(json), None),
                (_, Some(Err(LeftOut::KubeProxy)) | None) => (None, None),
                (_, Some(Err(reason))) => {
                    let (json, instead) = self.instead(&key, before);
                    (json, Some(Lack { reason, instead }))
                }
            };
            if let Some(lack) = lack {
                if known.as_ref() != Some(&lack) {
                    difference.left_out.push((key.clone(), lack.clone()));
                }
                self.left_out.insert(key.clone(), lack);
            }
            // The server may refuse the new version, and would keep the one that has lost its grant.
            if key.kind == KIND_EGRESS_GATEWAY_POLICY
                && !self.is_granted(&key, stored.get(&key))
                && stored.remove(&key).is_some()
            {
                difference.delete.push(key.clone());
            }
            match wanted {
                Some(json) => {
                    if stored.get(&key) != Some(&json) {
                        stored.insert(key.clone(), json.clone());
                        difference.apply.push((key, json));
                    }
                }
                None => {
                    if stored.remove(&key).is_some() {
                        difference.delete.push(key);
                    }
                }
            }
        }
        // `NotIn` would admit a running pod that still lacks its label.
        difference
            .apply
            .sort_by_key(|(key, _)| !relabelled.contains(key));
        exports::order(&mut difference.apply);
        load_balancers::order(&mut difference.apply);
        installation::order(&mut difference.apply);
        self.stored = Some(stored);
        difference
    }

    fn visibility(&self, namespace: &str) -> Option<&str> {
        self.visibilities.get(namespace)?.as_deref()
    }

    /// Whether the namespace of a pod, a global Service or an egress policy is not known yet. The watches run apart, so the object may be known first.
    /// Until then the store keeps what it has of it. The object is looked at again with its namespace.
    fn lacks_namespace(&self, key: &Key) -> bool {
        let name = key.name();
        let needs_it = match key.kind {
            KIND_WORKLOAD => self.pods.contains_key(&name),
            KIND_SERVICE => self.asks_for_peers(&name),
            KIND_EGRESS_GATEWAY_POLICY => self.custom.contains_key(key),
            _ => false,
        };
        needs_it && !self.namespaces.contains_key(&key.namespace)
    }

    /// Objects that the mesh cannot have although somebody wants it to, and why.
    #[must_use]
    pub fn left_out(&self) -> &BTreeMap<Key, Lack> {
        &self.left_out
    }

    fn wanted(&self, key: &Key) -> Option<Result<Bytes, LeftOut>> {
        let name = key.name();
        if key.kind == KIND_SERVICE
            && let Some(manifest) = self.by_export(&name)
        {
            return Some(manifest.map(|manifest| manifest.to_json()));
        }
        if let Some(manifest) = self.installation_policy(key) {
            return Some(manifest.map(|manifest| manifest.to_json()));
        }
        let manifest = match key.kind {
            KIND_NODE => return self.nodes.contains(&name).then(|| Ok(Bytes::new())),
            KIND_WORKLOAD => {
                let labels = self.namespaces.get(&key.namespace)?;
                translate::in_namespace(
                    self.workload(&name)?,
                    labels,
                    self.visibility(&key.namespace),
                )
            }
            KIND_SERVICE if self.is_confined(&name) => {
                let service = translate::local_namespace::confined(self.services.get(&name)?);
                translate::service(&service, &self.backends(&name))
            }
            KIND_SERVICE => translate::service(self.services.get(&name)?, &self.backends(&name)),
            KIND_LOAD_BALANCER_IP => self.claim(&name)?,
            KIND_NETWORK_POLICY => translate::policy(self.policies.get(&name)?),
            KIND_EGRESS_GATEWAY_POLICY => {
                let grant = self.egress_grants.get(&key.namespace)?;
                grant.policy(self.custom.get(key)?)
            }
            _ => match self.translation(key) {
                Some(manifest) => manifest.clone(),
                None => self
                    .fabric
                    .output
                    .manifests
                    .get(key)?
                    .manifest
                    .clone()
                    .map_err(LeftOut::Refused),
            },
        };
        Some(manifest.map(|mut manifest| {
            translate::keep_local(&mut manifest, &self.cluster);
            if let Some(labels) = self.namespaces.get(&key.namespace) {
                translate::label_hosts(&mut manifest, labels);
            }
            self.group.apply(key, manifest).to_json()
        }))
    }

    fn backends(&self, service: &Name) -> Backends {
        let mut backends = Backends {
            is_for_kube_proxy: self.served == Served::Global,
            is_last_resort: self.served == Served::Every,
            exports_no_hosts: self.exports_no_hosts,
            ..Backends::default()
        };
        let names = self.slices_of.get(service).into_iter().flatten();
        let key = |name: &String| (service.0.clone(), name.clone());
        let slices = names.filter_map(|name| self.slices.get(&key(name)));
        // Service proxies ignore slices with the label of headless Services. The mesh has these Services for their DNS names.
        let spec = self.services.get(service).and_then(|of| of.spec.as_ref());
        let is_headless =
            spec.is_some_and(|spec| spec.cluster_ips.iter().flatten().any(|ip| ip == "None"));
        let slices = slices.filter(|slice| is_headless || !slice.is_headless);
        backends.endpoints = endpoints(slices.clone().map(|slice| &slice.given));
        // Pods that serve other ports than the first ones are in slices of their own.
        let with_pods = slices.clone().filter(|slice| !slice.pods.is_empty());
        let mut ports = with_pods.map(|slice| &slice.ports);
        let first = ports.next();
        backends.are_irregular |= ports.any(|ports| Some(ports) != first);
        for slice in slices {
            let is_host = |pod: &String| self.host_pods.contains(&(service.0.clone(), pod.clone()));
            backends.has_host_pods |= slice.pods.iter().any(is_host);
            backends.has_others |= slice.has_others;
            backends.are_irregular |= slice.has_others || backends.has_host_pods;
            backends.pods.extend(slice.pods.iter().cloned());
            for (name, number) in &slice.ports {
                backends.ports.entry(name.clone()).or_insert(*number);
            }
        }
        backends
    }

    fn touch(&mut self, kind: &'static str, name: &Name) {
        self.changed.insert(Key::new(kind, name));
    }
}

fn keys<T>(kind: &'static str, objects: &BTreeMap<Name, T>) -> impl Iterator<Item = Key> {
    objects.keys().map(move |name| Key::new(kind, name))
}

/// Namespace and name of an object.
pub fn name_of(meta: &ObjectMeta) -> Name {
    let text = |text: &Option<String>| text.clone().unwrap_or_default();
    (text(&meta.namespace), text(&meta.name))
}

#[cfg(test)]
mod tests;
