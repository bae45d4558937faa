//! EndpointSlices of exported services, for controllers that balance by themselves.

use std::collections::BTreeMap;

use clustermesh_api::manifest::IpFamily;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube_core::Resource as _;

use super::api::{MANAGER, SERVICE_LABEL, ServiceImport};
use super::merge::Exported;

/// Label with the cluster whose pods a slice has.
pub const SOURCE_CLUSTER_LABEL: &str = "multicluster.kubernetes.io/source-cluster";
/// Label with the controller that keeps a slice.
pub const SLICE_MANAGER_LABEL: &str = "endpointslice.kubernetes.io/managed-by";
/// kube-proxy passes over slices with it.
const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";
/// As many as Kubernetes puts into one.
const PODS_PER_SLICE: usize = 100;

/// The pods that `cluster` has behind an import. They are deleted with the import.
///
/// `served` maps the import's ports that the cluster serves to their names there.
#[must_use]
pub fn slices(
    import: &ServiceImport,
    cluster: &str,
    exported: &Exported,
    served: &BTreeMap<String, String>,
) -> Vec<EndpointSlice> {
    let Some(owner) = import.owner_ref(&()) else {
        return Vec::new();
    };
    let ports = import.spec.ports.iter().filter_map(|port| {
        let name = served.get(&port.name)?;
        let target = exported.pod_ports.iter().find(|of| of.name == *name)?;
        Some(EndpointPort {
            name: Some(port.name.clone()),
            port: Some(target.port),
            protocol: Some(port.protocol.clone()),
            app_protocol: port.app_protocol.clone(),
        })
    });
    let ports: Vec<EndpointPort> = ports.collect();
    let mut slices = Vec::new();
    for family in [IpFamily::IPv4, IpFamily::IPv6] {
        let of_family = exported.pods.iter();
        let of_family = of_family.filter(|pod| IpFamily::of(pod.address) == family);
        let endpoints = of_family.map(|pod| Endpoint {
            addresses: vec![pod.address.to_string()],
            conditions: Some(EndpointConditions {
                ready: Some(true),
                serving: Some(true),
                terminating: Some(false),
            }),
            hostname: pod.hostname.clone(),
            zone: pod.zone.clone(),
            ..Endpoint::default()
        });
        let endpoints: Vec<Endpoint> = endpoints.collect();
        for (index, endpoints) in endpoints.chunks(PODS_PER_SLICE).enumerate() {
            // Neither services nor clusters have a dot in their names.
            let family_name = family.name().to_lowercase();
            let name = format!("{}.{cluster}.{family_name}-{index}", owner.name);
            let labels = [
                (SERVICE_LABEL, owner.name.as_str()),
                (SOURCE_CLUSTER_LABEL, cluster),
                (SLICE_MANAGER_LABEL, MANAGER),
                (HEADLESS_LABEL, ""),
            ];
            let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned()));
            slices.push(EndpointSlice {
                metadata: ObjectMeta {
                    name: Some(name),
                    namespace: import.metadata.namespace.clone(),
                    labels: Some(labels.into()),
                    owner_references: Some(vec![owner.clone()]),
                    ..ObjectMeta::default()
                },
                address_type: family.name().to_owned(),
                endpoints: endpoints.to_vec(),
                ports: Some(ports.clone()),
            });
        }
    }
    slices
}

/// Whether Kubernetes has a slice as it should be.
#[must_use]
pub fn is_equal(known: &EndpointSlice, wanted: &EndpointSlice) -> bool {
    known.endpoints == wanted.endpoints
        && known
            .ports
            .iter()
            .flatten()
            .eq(wanted.ports.iter().flatten())
        && known.metadata.owner_references == wanted.metadata.owner_references
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;
    use crate::multicluster::api::ImportPort;
    use crate::multicluster::merge::Pod;

    #[test]
    fn slices_name_service_and_cluster_and_have_a_bounded_size() {
        let import = ServiceImport {
            metadata: from_value(json!({"name": "cart", "namespace": "shop", "uid": "u"})).unwrap(),
            spec: from_value(
                json!({"ports": [{"name": "web", "port": 80}, {"name": "http", "port": 81}]}),
            )
            .unwrap(),
            ..ServiceImport::default()
        };
        let served = BTreeMap::from([("web".to_owned(), "http".to_owned())]);
        let pod = |address: String| Pod {
            address: address.parse().unwrap(),
            hostname: None,
            zone: Some("a".to_owned()),
        };
        let mut pods: Vec<Pod> = (1..=101).map(|n| pod(format!("10.2.0.{n}"))).collect();
        pods.push(pod("fd00::1".to_owned()));
        let exported = Exported {
            pods,
            pod_ports: vec![ImportPort {
                name: "http".to_owned(),
                protocol: "TCP".to_owned(),
                port: 8080,
                app_protocol: None,
            }],
            ..Exported::default()
        };
        let found = slices(&import, "west", &exported, &served);
        let sizes: Vec<_> = found
            .iter()
            .map(|slice| {
                let name = slice.metadata.name.clone().unwrap();
                (name, slice.address_type.as_str(), slice.endpoints.len())
            })
            .collect();
        let expected = [
            ("cart.west.ipv4-0", "IPv4", 100),
            ("cart.west.ipv4-1", "IPv4", 1),
            ("cart.west.ipv6-0", "IPv6", 1),
        ];
        assert_eq!(
            sizes,
            expected.map(|(name, family, pods)| (name.to_owned(), family, pods))
        );
        let [port] = found[0].ports.as_deref().unwrap() else {
            panic!("{:?}", found[0].ports)
        };
        assert_eq!((port.name.as_deref(), port.port), (Some("web"), Some(8080)));
        let labels = found[0].metadata.labels.as_ref().unwrap();
        assert_eq!(labels[SOURCE_CLUSTER_LABEL], "west");
        assert!(is_equal(&found[0], &found[0].clone()));
        assert!(!is_equal(&found[0], &found[1]));
        assert_eq!(
            slices(&ServiceImport::default(), "west", &exported, &served),
            []
        );
    }
}
