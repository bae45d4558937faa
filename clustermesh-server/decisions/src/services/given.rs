//! Slices of backends that a Service's manifest names one by one. They have no workloads, and nobody probes them.

use std::collections::BTreeMap;

use bytes::Bytes;
use clustermesh_api::keys::RecordKey;
use clustermesh_api::limits::ENDPOINTS_PER_SLICE;
use clustermesh_api::manifest::StoredService;
use clustermesh_api::records::{
    Endpoint, EndpointConditions, EndpointPort, EndpointSlice, SERVICE_NAME_LABEL,
};

use crate::address::{FAMILIES, Family};
use crate::keys;
use crate::settings::ClusterSettings;

/// Returns the slices by key. Only this cluster's nodes use them. Exported hosts have [slices of their own](super::hosts).
pub(super) fn slices(
    settings: &ClusterSettings,
    service: &StoredService,
) -> BTreeMap<Bytes, Bytes> {
    let metadata = &service.object.metadata;
    let exported = &service.status.exported_hosts;
    let mut slices = BTreeMap::new();
    for (place, group) in service.object.spec.endpoints.iter().enumerate() {
        let ports = group.ports.iter().map(|port| EndpointPort {
            name: Some(port.name.clone()),
            protocol: Some(port.protocol.name().to_owned()),
            port: Some(port.port.into()),
            app_protocol: None,
        });
        let ports: Vec<_> = ports.collect();
        for family in FAMILIES {
            let of_family = group.addresses.iter();
            let of_family = of_family.filter(|address| {
                Family::of(**address) == family
                    && exported.iter().all(|host| host.address != **address)
            });
            let endpoints: Vec<_> = of_family
                .map(|address| Endpoint {
                    addresses: vec![address.to_string()],
                    conditions: Some(EndpointConditions {
                        ready: Some(!group.terminating),
                        serving: Some(true),
                        terminating: Some(group.terminating),
                    }),
                    zone: group.zone.clone(),
                    ..Endpoint::default()
                })
                .collect();
            for (index, chunk) in endpoints.chunks(ENDPOINTS_PER_SLICE).enumerate() {
                // No service has a dot in its name, so no two services have a slice of one name.
                let name = format!(
                    "{}.given{place}-{}-{index}",
                    metadata.name,
                    family.name().to_lowercase()
                );
                let key = RecordKey::LocalEndpointSlice {
                    namespace: metadata.namespace.clone(),
                    name: name.clone(),
                };
                let label = (SERVICE_NAME_LABEL.to_owned(), metadata.name.clone());
                let slice = EndpointSlice {
                    cluster: settings.name.clone(),
                    cluster_id: settings.id,
                    namespace: metadata.namespace.clone(),
                    name,
                    labels: BTreeMap::from([label]),
                    annotations: BTreeMap::new(),
                    address_type: family.name().to_owned(),
                    endpoints: chunk.to_vec(),
                    ports: ports.clone(),
                };
                slices.insert(keys::bytes(&key), slice.encode());
            }
        }
    }
    slices
}

#[cfg(test)]
mod tests {
    use clustermesh_api::manifest::{Manifest, ServiceStatus, Stored};

    use super::*;
    use crate::test_support::Lab;

    #[test]
    fn backends_of_both_families_are_ready_under_the_ports_of_their_group() {
        let manifest = br#"{"apiVersion": "clustermesh.io/v1", "kind": "Service",
            "metadata": {"name": "kubernetes"},
            "spec": {"ports": [{"name": "https", "port": 443}], "endpoints": [
                {"addresses": ["192.0.2.1", "2001:db8::1"], "ports": [{"name": "https", "port": 6443}]}
            ]}}"#;
        let Ok(Manifest::Service(object)) = Manifest::from_json(manifest) else {
            panic!("the manifest is refused")
        };
        let status = ServiceStatus::default();
        let found = slices(&Lab::new().settings, &Stored { object, status });
        let found: Vec<_> = found
            .iter()
            .map(|(key, value)| (key, EndpointSlice::decode(value).unwrap()))
            .collect();
        let [(key, v4), (_, v6)] = found.as_slice() else {
            panic!("{found:?}")
        };
        assert_eq!(
            &key[..],
            b"clustermesh.io/endpointslices/v1/default/kubernetes.given0-ipv4-0"
        );
        assert_eq!(v4.service_name(), Some("kubernetes"));
        assert_eq!(v4.ports[0].port, Some(6443));
        assert!(v4.endpoints[0].is_ready());
        assert_eq!(v6.endpoints[0].addresses, ["2001:db8::1"]);
    }
}
