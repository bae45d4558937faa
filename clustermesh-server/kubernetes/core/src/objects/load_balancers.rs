//! Services of type LoadBalancer: their claims, and the server's answers.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use clustermesh_api::manifest::{
    IpFamily, KIND_LOAD_BALANCER_IP, KIND_LOAD_BALANCER_POOL, KIND_SERVICE, LoadBalancerIpSpec,
    Manifest, StoredLoadBalancerIp,
};

use super::{Key, Name, Objects};
use crate::custom;
use crate::load_balancer::Status;
use crate::note::Note;
use crate::translate::load_balancer::{Cluster, claim, has_type, may_claim};
use crate::translate::{LeftOut, OWNER, Served};

impl Objects {
    /// Marks the claims that depend on changed Services and pools.
    pub(super) fn touch_claims(&mut self, stored: &BTreeMap<Key, Bytes>) {
        let names: Vec<Name> = if self
            .changed
            .iter()
            .any(|key| key.kind == KIND_LOAD_BALANCER_POOL)
        {
            self.services.keys().cloned().collect()
        } else {
            Vec::new()
        };
        let changed = self
            .changed
            .iter()
            .filter(|key| key.kind == KIND_SERVICE)
            .map(Key::name);
        let claims = changed
            .chain(names)
            .map(|name| Key::new(KIND_LOAD_BALANCER_IP, &name));
        let claims: Vec<Key> = claims
            .filter(|key| {
                stored.contains_key(key) || self.services.get(&key.name()).is_some_and(may_claim)
            })
            .collect();
        self.changed.extend(claims);
    }

    /// Pools select Services by the labels of their namespace, too.
    pub(super) fn touch_claims_in(&mut self, namespace: &str) {
        let services = self.services.range((namespace.to_owned(), String::new())..);
        let within = services.take_while(|((of, _), _)| of == namespace);
        let typed = within.filter(|(_, service)| may_claim(service));
        self.changed
            .extend(typed.map(|(name, _)| Key::new(KIND_LOAD_BALANCER_IP, name)));
    }

    /// Whether a stored claim must stay as it is, because the API server has not shown the pools, the announcements or its namespace.
    pub(super) fn lacks_pools(&self, key: &Key, stored: Option<&Bytes>) -> bool {
        if key.kind != KIND_LOAD_BALANCER_IP {
            return false;
        }
        let Some(service) = self.services.get(&key.name()).filter(|of| may_claim(of)) else {
            return false;
        };
        let is_hidden = self.fabric.lacks_pools
            || custom::sources(KIND_LOAD_BALANCER_POOL)
                .all(|kind| !self.listed.contains(kind.plural));
        !self.namespaces.contains_key(&key.namespace)
            || (is_hidden && has_type(service))
            || self.fabric.lacks_announcements(stored)
    }

    pub(super) fn claim(&self, name: &Name) -> Option<Result<Manifest, LeftOut>> {
        let has_object = |kind| {
            let first = self.custom.range(Key::new(kind, &Name::default())..).next();
            first.is_some_and(|(key, _)| key.kind == kind)
        };
        let has_pools = self.fabric.has_pools() || has_object(KIND_LOAD_BALANCER_POOL);
        let classes = self.fabric.classes();
        let cluster = Cluster {
            is_default: has_pools && !self.fabric.args.require_load_balancer_class,
            classes: &classes,
            external: &self.fabric.output.external,
            has_kube_proxy: self.served != Served::Every,
        };
        let slices = self.slices_of.get(name).into_iter().flatten();
        let slices = slices.filter_map(|slice| self.slices.get(&(name.0.clone(), slice.clone())));
        claim(
            self.services.get(name)?,
            self.namespaces.get(&name.0)?.clone(),
            cluster,
            slices.map(|slice| &slice.hosts),
        )
    }

    /// Returns the statuses that Services must get, and notes for those that lack an address. `claims` are from the store.
    #[must_use]
    pub fn answers(&self, claims: &[StoredLoadBalancerIp]) -> (BTreeSet<Status>, Vec<Note>) {
        let (mut statuses, mut notes) = (BTreeSet::new(), Vec::new());
        for StoredLoadBalancerIp { object, status } in claims {
            let (metadata, spec) = (&object.metadata, &object.spec);
            let name = (metadata.namespace.clone(), metadata.name.clone());
            let Some(service) = self
                .services
                .get(&name)
                .filter(|_| metadata.owner.as_deref() == Some(OWNER))
            else {
                continue;
            };
            if let Some(problem) = &status.problem {
                notes.push(self.note(
                    &Key::new(KIND_SERVICE, &name),
                    "AllocationFailed",
                    problem.clone(),
                ));
            }
            // An address of another allocator stays beside ours.
            let of_family = |family: &IpFamily| {
                let published = spec
                    .published
                    .iter()
                    .filter(|ip| !status.revoked.contains(ip));
                let mut all = status.addresses.keys().chain(published);
                all.find(|ip| IpFamily::of(**ip) == *family).copied()
            };
            let addresses: BTreeSet<_> = spec.ip_families.iter().filter_map(of_family).collect();
            let is_ours = !status.addresses.is_empty() || !status.revoked.is_empty();
            if is_ours && addresses != spec.published.iter().copied().collect() {
                statuses.insert(Status {
                    namespace: name.0,
                    name: name.1,
                    version: service.metadata.resource_version.clone(),
                    addresses,
                });
            }
        }
        (statuses, notes)
    }
}

/// Sorts manifests so that pools come first, then claims that name their addresses. Otherwise a new claim could get one of those.
pub(super) fn order(manifests: &mut [(Key, Bytes)]) {
    let names_none = |spec: &LoadBalancerIpSpec| {
        u8::from(spec.published.is_empty()) * 2 + u8::from(spec.requested.is_empty())
    };
    manifests.sort_by_cached_key(|(key, json)| {
        match (key.kind == KIND_LOAD_BALANCER_IP).then(|| Manifest::from_json(json)) {
            Some(Ok(Manifest::LoadBalancerIp(claim))) => 1 + names_none(&claim.spec),
            _ => 0,
        }
    });
}

#[cfg(test)]
mod tests {
    use clustermesh_api::manifest::LoadBalancerIpStatus;
    use k8s_openapi::api::core::v1::Service;
    use k8s_openapi::api::discovery::v1::EndpointSlice;
    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::custom::named;
    use crate::objects::Seen;
    use crate::objects::tests::settled;

    fn service(name: &str, more: &Value, ingress: &Value) -> Seen<Service> {
        let mut spec =
            json!({"type": "LoadBalancer", "clusterIPs": ["10.96.0.9"], "ports": [{"port": 80}]});
        spec.as_object_mut()
            .unwrap()
            .extend(more.as_object().unwrap().clone());
        let metadata = json!({"name": name, "namespace": "shop"});
        let object = json!({"metadata": metadata, "spec": spec, "status": {"loadBalancer": {"ingress": ingress}}});
        Seen::Changed(from_value(object).unwrap())
    }

    fn with_pool(mut objects: Objects) -> Objects {
        let pool = json!({"metadata": {"name": "lan"}, "spec": {"addresses": ["192.0.2.0/28"]}});
        objects.see_custom(
            named(KIND_LOAD_BALANCER_POOL),
            Seen::Changed(from_value(pool).unwrap()),
        );
        objects
    }

    /// The claims that are applied next, in their order.
    fn claims(objects: &mut Objects) -> Vec<StoredLoadBalancerIp> {
        let applied = objects.take_difference().apply;
        let claims =
            applied
                .iter()
                .filter_map(|(_, json)| match Manifest::from_json(json).unwrap() {
                    Manifest::LoadBalancerIp(object) => Some(StoredLoadBalancerIp {
                        object,
                        status: LoadBalancerIpStatus::default(),
                    }),
                    _ => None,
                });
        claims.collect()
    }

    fn names(claims: &[StoredLoadBalancerIp]) -> Vec<&str> {
        claims
            .iter()
            .map(|claim| claim.object.metadata.name.as_str())
            .collect()
    }

    #[test]
    fn services_of_other_controllers_are_left_alone() {
        let mut objects = settled();
        objects.see(service("a-new", &json!({}), &json!([])));
        objects.see(service("b-old", &json!({}), &json!([{"ip": "192.0.2.1"}])));
        objects.see(service(
            "cloud",
            &json!({}),
            &json!([{"hostname": "lb.example"}]),
        ));
        objects.see(service(
            "other",
            &json!({"loadBalancerClass": "example.org/lb"}),
            &json!([]),
        ));
        objects.see(service(
            "ours",
            &json!({"loadBalancerClass": "clustermesh.io/load-balancer"}),
            &json!([]),
        ));
        assert_eq!(names(&claims(&mut objects)), ["ours"]);
        let mut objects = with_pool(objects);
        assert_eq!(names(&claims(&mut objects)), ["b-old", "a-new"]);
        objects.see(service("a-new", &json!({"type": "ClusterIP"}), &json!([])));
        let deleted = objects.take_difference().delete;
        assert_eq!(
            deleted,
            [Key::new(
                KIND_LOAD_BALANCER_IP,
                &("shop".to_owned(), "a-new".to_owned())
            )]
        );
    }

    #[test]
    fn the_flags_choose_the_classes() {
        let mut objects = with_pool(settled());
        objects.fabric.args.require_load_balancer_class = true;
        objects.fabric.args.load_balancer_classes = vec!["example.org/lb".to_owned()];
        objects.see(service("a", &json!({}), &json!([])));
        objects.see(service(
            "b",
            &json!({"loadBalancerClass": "example.org/lb"}),
            &json!([]),
        ));
        assert_eq!(names(&claims(&mut objects)), ["b"]);
    }

    #[test]
    fn a_service_cannot_label_itself_into_another_namespace() {
        let Seen::Changed(mut forged) = service("a", &json!({}), &json!([])) else {
            panic!("it is a change");
        };
        let keys = [
            "io.kubernetes.service.namespace",
            "io.cilium.k8s.namespace.labels.team",
            "io.cilium.k8s.namespace.labels.tier",
            "app",
        ];
        forged.metadata.labels = Some(keys.map(|key| (key.to_owned(), "x".to_owned())).into());
        let mut objects = with_pool(settled());
        objects.see(Seen::Changed(forged));
        let labels = claims(&mut objects).remove(0).object.spec.labels;
        assert_eq!(
            keys.map(|key| labels.get(key).map(String::as_str)),
            [Some("shop"), Some("a"), None, Some("x")]
        );
    }

    #[test]
    fn an_address_of_another_service_leaves_the_status() {
        let mut objects = with_pool(settled());
        objects.see(service("a", &json!({}), &json!([{"ip": "192.0.2.1"}])));
        let mut stored = claims(&mut objects);
        stored[0].status.revoked = vec![[192, 0, 2, 1].into()];
        assert!(
            objects
                .answers(&stored)
                .0
                .pop_first()
                .unwrap()
                .addresses
                .is_empty()
        );
    }

    #[test]
    fn source_ranges_are_enforced_with_and_without_kube_proxy() {
        for served in [Served::All, Served::Every] {
            let mut objects = with_pool(settled());
            objects.served = served;
            objects.see(service(
                "a",
                &json!({"loadBalancerSourceRanges": ["203.0.113.0/24"]}),
                &json!([]),
            ));
            assert_eq!(claims(&mut objects)[0].object.spec.blocked, None);
        }
    }

    #[test]
    fn a_service_that_kube_proxy_ignores_is_not_announced() {
        for name in ["service-proxy-name", "headless"] {
            let label = format!("service.kubernetes.io/{name}");
            let Seen::Changed(mut ignored) = service("a", &json!({}), &json!([])) else {
                panic!("it is a change");
            };
            ignored.metadata.labels = Some([(label.clone(), String::new())].into());
            let mut objects = with_pool(settled());
            objects.see(Seen::Changed(ignored));
            let blocked = claims(&mut objects).remove(0).object.spec.blocked;
            assert!(blocked.unwrap().contains(&label));
        }
    }

    #[test]
    fn a_local_service_names_the_nodes_of_its_ready_backends() {
        let mut objects = with_pool(settled());
        objects.see(service(
            "a",
            &json!({"externalTrafficPolicy": "Local"}),
            &json!([]),
        ));
        assert_eq!(
            claims(&mut objects)[0].object.spec.nodes,
            Some(BTreeSet::new())
        );
        let slice = json!({
            "metadata": {"name": "a-x", "namespace": "shop", "labels": {"kubernetes.io/service-name": "a"}},
            "addressType": "IPv4",
            "endpoints": [
                {"addresses": ["10.1.1.3"], "nodeName": "n1", "conditions": {"ready": false}},
                {"addresses": ["10.1.2.3"], "nodeName": "n2"},
            ],
        });
        objects.see(Seen::<EndpointSlice>::Changed(from_value(slice).unwrap()));
        assert_eq!(
            claims(&mut objects)[0].object.spec.nodes,
            Some(["n2".to_owned()].into())
        );
    }

    #[test]
    fn a_status_is_written_until_it_has_the_address_and_a_problem_is_an_event() {
        let mut objects = with_pool(settled());
        for (ingress, expected) in [(json!([]), 1), (json!([{"ip": "192.0.2.1"}]), 0)] {
            objects.see(service("a", &json!({}), &ingress));
            let mut stored = claims(&mut objects);
            stored[0].status.problem = Some("the pool is full".to_owned());
            let (statuses, notes) = objects.answers(&stored);
            assert!(
                statuses.is_empty() && notes[0].kind == "Service",
                "{notes:?}"
            );
            stored[0]
                .status
                .addresses
                .insert([192, 0, 2, 1].into(), "lan".to_owned());
            assert_eq!(objects.answers(&stored).0.len(), expected);
        }
    }
}
