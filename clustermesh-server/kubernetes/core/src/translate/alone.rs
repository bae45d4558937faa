//! Services where there is no kube-proxy: the mesh has all that have an address, and everything that they ask for.

use std::collections::BTreeMap;

use clustermesh_api::manifest::{Manifest, ServiceAnnotations, ServiceEndpoints};
use k8s_openapi::api::core::v1::{Service, ServiceSpec};

use super::{Backends, LeftOut, checked, has_cluster_ip, manifest, options, selects_workloads};

/// Translates a service for the mesh. If its pods are Workloads, the mesh finds them itself. Otherwise the service
/// names its backends one by one.
pub(super) fn service(
    service: &Service,
    spec: ServiceSpec,
    annotations: BTreeMap<String, String>,
    backends: &Backends,
) -> Result<Manifest, LeftOut> {
    let is_global = ServiceAnnotations::read(&annotations).global;
    if !is_global && !has_cluster_ip(&spec) {
        return Err(LeftOut::KubeProxy);
    }
    let are_workloads = is_global || selects_workloads(&spec, backends);
    let external_traffic_policy = options::traffic_policy(spec.external_traffic_policy.as_deref());
    let health_port = spec
        .health_check_node_port
        .and_then(|port| u16::try_from(port).ok());
    let mut manifest = manifest(service, spec, annotations, backends, true)?;
    let into = &mut manifest.spec;
    into.external_traffic_policy = external_traffic_policy;
    into.health_check_node_port = health_port.filter(|port| *port > 0);
    options::restrict(service, into)?;
    if is_global {
        options::select_pods(service, into, backends)?;
    } else if !are_workloads {
        into.selector.clear();
        into.endpoints.clone_from(&backends.endpoints);
        // A manifest needs a selector or a group. With an empty one, connections are refused.
        if into.endpoints.is_empty() {
            into.endpoints.push(ServiceEndpoints::default());
        }
    }
    checked(Manifest::Service(manifest))
}

#[cfg(test)]
mod tests {
    use clustermesh_api::manifest::{SessionAffinity, TrafficPolicy};
    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::translate::{self, endpoints, slice};

    /// A service whose only slice has these endpoints.
    fn translated(
        spec: Value,
        endpoints: Value,
        are_irregular: bool,
    ) -> clustermesh_api::manifest::ServiceSpec {
        let object = json!({
            "metadata": {"name": "kubernetes-x", "namespace": "default",
                "labels": {"kubernetes.io/service-name": "kubernetes"}},
            "addressType": "IPv4", "ports": [{"name": "https", "port": 6443, "protocol": "TCP"}], "endpoints": endpoints
        });
        let slice = slice(&from_value(object).unwrap()).unwrap();
        let backends = Backends {
            ports: slice.ports.clone(),
            are_irregular,
            is_last_resort: true,
            endpoints: endpoints::endpoints([&slice.given].into_iter()),
            ..Backends::default()
        };
        let object =
            json!({"metadata": {"name": "kubernetes", "namespace": "default"}, "spec": spec});
        match translate::service(&from_value(object).unwrap(), &backends) {
            Ok(Manifest::Service(service)) => service.spec,
            other => panic!("{other:?}"),
        }
    }

    fn ports() -> Value {
        json!([{"name": "https", "port": 443, "targetPort": 6443, "nodePort": 30443}])
    }

    #[test]
    fn the_api_servers_own_service_gets_its_backends_one_by_one() {
        let spec = json!({"clusterIPs": ["10.96.0.1"], "ports": ports()});
        let endpoints = json!([
            {"addresses": ["192.0.2.1"], "conditions": {"ready": true}},
            {"addresses": ["192.0.2.2"], "conditions": {"ready": false}}
        ]);
        let spec = translated(spec, endpoints, true);
        assert!(spec.selector.is_empty());
        let [group] = spec.endpoints.as_slice() else {
            panic!("{:?}", spec.endpoints)
        };
        assert_eq!(
            group.addresses,
            ["192.0.2.1".parse::<std::net::IpAddr>().unwrap()]
        );
        assert_eq!(group.ports[0].port, 6443);
    }

    #[test]
    fn what_a_service_asks_for_is_there_and_its_workloads_are_selected() {
        let spec = json!({
            "clusterIPs": ["10.96.0.7"], "ports": ports(), "selector": {"app": "cart"},
            "sessionAffinity": "ClientIP", "externalTrafficPolicy": "Local", "healthCheckNodePort": 32000
        });
        let endpoints =
            json!([{"addresses": ["10.1.0.3"], "targetRef": {"kind": "Pod", "name": "cart-0"}}]);
        let found = translated(spec.clone(), endpoints.clone(), false);
        assert!(found.endpoints.is_empty() && found.selector.len() == 1);
        assert_eq!(found.session_affinity, SessionAffinity::ClientIp);
        assert_eq!(found.external_traffic_policy, TrafficPolicy::Local);
        assert_eq!(found.internal_traffic_policy, TrafficPolicy::Cluster);
        assert_eq!(found.health_check_node_port, Some(32_000));
        assert_eq!(found.ports[0].node_port, Some(30_443));
        // Pods in their node's network are no Workloads.
        let found = translated(spec.clone(), endpoints, true);
        assert!(found.selector.is_empty() && found.endpoints.len() == 1);
        // Without any, connections are refused.
        assert_eq!(translated(spec, json!([]), true).selector.len(), 1);
    }
}
