//! The kinds that every API server has.

use clustermesh_api::manifest::{
    KIND_EGRESS_GATEWAY_POLICY, KIND_NETWORK_POLICY, KIND_NODE, KIND_SERVICE, KIND_WORKLOAD,
};
use k8s_openapi::api::core::v1::{Namespace, Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::{Key, Name, Objects, Watched, name_of};
use crate::translate::endpoints::Given;
use crate::translate::{self, EgressGrant, Served};

/// A node that Kubernetes has deleted is deleted here too, so that another one can have its pods' addresses.
impl Watched for Node {
    const KIND: &'static str = "nodes";

    fn apply(self, objects: &mut Objects) {
        objects.nodes.insert(name_of(&self.metadata));
    }

    fn remove(name: &Name, objects: &mut Objects) {
        if objects.nodes.remove(name) {
            objects.touch(KIND_NODE, name);
        }
    }

    fn names(objects: &Objects) -> Vec<Name> {
        objects.nodes.iter().cloned().collect()
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }
}

impl Watched for Pod {
    const KIND: &'static str = "pods";

    fn apply(self, objects: &mut Objects) {
        let name = name_of(&self.metadata);
        let is_host = self
            .spec
            .as_ref()
            .is_some_and(|spec| spec.host_network == Some(true));
        if is_host && objects.host_pods.insert(name.clone()) {
            objects.touch_services_of(&name);
        }
        objects.fabric.see_pod(&name, Some(&self));
        let optional = self.metadata.labels.as_ref().map(crate::labels::optional);
        let details = objects
            .has_runtime
            .then(|| translate::details::annotation(&self))
            .flatten();
        let mut workload = translate::workload(self);
        if let Some(workload) = &mut workload {
            workload.metadata.annotations.extend(details);
        }
        objects.set_optional_labels(&name, optional.filter(|_| workload.is_some()));
        if workload.as_ref() != objects.pods.get(&name) {
            objects.touch(KIND_WORKLOAD, &name);
            match workload {
                Some(workload) => objects.pods.insert(name, workload),
                None => objects.pods.remove(&name),
            };
        }
    }

    fn remove(name: &Name, objects: &mut Objects) {
        objects.fabric.see_pod(name, None);
        objects.host_pods.remove(name);
        objects.optional_labels.remove(name);
        if objects.pods.remove(name).is_some() {
            objects.touch(KIND_WORKLOAD, name);
        }
    }

    fn names(objects: &Objects) -> Vec<Name> {
        objects
            .pods
            .keys()
            .chain(&objects.host_pods)
            .chain(objects.fabric.pods.keys())
            .cloned()
            .collect()
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }
}

impl Watched for Namespace {
    const KIND: &'static str = "namespaces";

    fn apply(self, objects: &mut Objects) {
        let (_, name) = name_of(&self.metadata);
        let is_local = translate::local_namespace::is_local(&self.metadata);
        match is_local {
            true => objects.local_namespaces.insert(name.clone()),
            false => objects.local_namespaces.remove(&name),
        };
        objects.set_scope(&name, translate::group_scope::Scope::of(&self.metadata));
        let grant = EgressGrant::of(&self.metadata);
        if objects.egress_grants.get(&name) != Some(&grant) {
            objects.egress_grants.insert(name.clone(), grant);
            objects.touch_egress_policies(&name);
        }
        let visibility = crate::translate::visibility::value(&self.metadata);
        if objects.visibility(&name) != visibility.as_deref() {
            objects.visibilities.insert(name.clone(), visibility);
            objects.touch_pods(&name);
        }
        let mut labels = self.metadata.labels.unwrap_or_default();
        translate::local_namespace::mark(&mut labels, is_local);
        if objects.namespaces.get(&name) != Some(&labels) {
            objects.namespaces.insert(name.clone(), labels);
            objects.touch_services_in(&name);
            objects.touch_claims_in(&name);
            objects.touch_pods(&name);
        }
    }

    fn remove(name: &Name, objects: &mut Objects) {
        objects.set_scope(&name.1, None);
        objects.egress_grants.remove(&name.1);
        objects.visibilities.remove(&name.1);
        objects.local_namespaces.remove(&name.1);
        if objects.namespaces.remove(&name.1).is_some() {
            objects.touch_pods(&name.1);
        }
    }

    fn names(objects: &Objects) -> Vec<Name> {
        let names = objects.namespaces.keys();
        names.map(|name| (String::new(), name.clone())).collect()
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }
}

impl Objects {
    fn touch_services_of(&mut self, pod: &Name) {
        let first = (pod.0.clone(), String::new());
        let services = self
            .slices
            .range(first..)
            .take_while(|((namespace, _), _)| *namespace == pod.0)
            .filter(|(_, slice)| slice.pods.contains(&pod.1))
            .map(|(_, slice)| Key::new(KIND_SERVICE, &(pod.0.clone(), slice.service.clone())));
        self.changed.extend(services);
    }

    fn touch_egress_policies(&mut self, namespace: &str) {
        let first = Key::new(
            KIND_EGRESS_GATEWAY_POLICY,
            &(namespace.to_owned(), String::new()),
        );
        let keys = self.custom.range(first..).map(|(key, _)| key);
        let keys = keys
            .take_while(|key| key.kind == KIND_EGRESS_GATEWAY_POLICY && key.namespace == namespace);
        self.changed.extend(keys.cloned());
    }

    fn touch_pods(&mut self, namespace: &str) {
        let first = (namespace.to_owned(), String::new());
        let keys = self
            .pods
            .range(first..)
            .take_while(|((of, _), _)| of == namespace)
            .map(|(name, _)| Key::new(KIND_WORKLOAD, name));
        self.changed.extend(keys);
    }
}

impl Watched for Service {
    const KIND: &'static str = "services";

    fn apply(mut self, objects: &mut Objects) {
        // As long as the rest, and of no use here.
        self.metadata.managed_fields = None;
        let name = name_of(&self.metadata);
        objects.touch_service(&name, &self);
        objects.services.insert(name, self);
    }

    fn remove(name: &Name, objects: &mut Objects) {
        if let Some(service) = objects.services.remove(name) {
            objects.touch_service(name, &service);
        }
    }

    fn names(objects: &Objects) -> Vec<Name> {
        objects.services.keys().cloned().collect()
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }
}

impl Watched for EndpointSlice {
    const KIND: &'static str = "endpointslices";

    fn apply(self, objects: &mut Objects) {
        let name = name_of(&self.metadata);
        let mut slice = translate::slice(&self);
        if objects.served == Served::Global
            && let Some(slice) = &mut slice
            && !slice.has_others
            && !translate::is_api_server(&name.0, &slice.service)
        {
            slice.given = Given::default();
        }
        if slice.as_ref() == objects.slices.get(&name) {
            return;
        }
        // It may have been another service's.
        Self::remove(&name, objects);
        if let Some(slice) = slice {
            let service = (name.0.clone(), slice.service.clone());
            objects.touch(KIND_SERVICE, &service);
            let names = objects.slices_of.entry(service).or_default();
            names.insert(name.1.clone());
            objects.slices.insert(name, slice);
        }
    }

    fn remove(name: &Name, objects: &mut Objects) {
        if let Some(slice) = objects.slices.remove(name) {
            let service = (name.0.clone(), slice.service);
            objects.touch(KIND_SERVICE, &service);
            if let Some(names) = objects.slices_of.get_mut(&service) {
                names.remove(&name.1);
                if names.is_empty() {
                    objects.slices_of.remove(&service);
                }
            }
        }
    }

    fn names(objects: &Objects) -> Vec<Name> {
        objects.slices.keys().cloned().collect()
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }
}

impl Watched for NetworkPolicy {
    const KIND: &'static str = "networkpolicies";

    fn apply(mut self, objects: &mut Objects) {
        self.metadata.managed_fields = None;
        let name = name_of(&self.metadata);
        objects.touch(KIND_NETWORK_POLICY, &name);
        objects.policies.insert(name, self);
    }

    fn remove(name: &Name, objects: &mut Objects) {
        if objects.policies.remove(name).is_some() {
            objects.touch(KIND_NETWORK_POLICY, name);
        }
    }

    fn names(objects: &Objects) -> Vec<Name> {
        objects.policies.keys().cloned().collect()
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }
}
