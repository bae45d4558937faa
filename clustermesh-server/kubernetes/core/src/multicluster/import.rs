//! The ServiceImport of merged exports, and the Service that gives it addresses. Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;

use clustermesh_api::manifest::{IMPORT_ANNOTATION, Import, IpFamily};
use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube_core::Resource as _;

use super::api::{
    HEADLESS, ImportCluster, ImportPort, ImportStatus, MANAGED_BY_LABEL, MANAGER, SERVICE_LABEL,
    ServiceImport, address_name, import_of,
};
use super::conditions::{READY, condition, ready};
use super::merge::Merged;
use super::plan::Name;

/// Annotation of an import: the keys of its exported labels and annotations. It shows when an export drops one.
const KEYS_ANNOTATION: &str = "clustermesh.io/exported-keys";

/// The import as it should be. `address` is the Service that has the name [`address_name`], if there is one.
#[must_use]
pub fn wanted(
    (namespace, name): &Name,
    merged: &Merged,
    address: Option<&Service>,
) -> ServiceImport {
    let mut spec = merged.properties.spec.clone();
    let is_taken = address.is_some_and(|service| import_of(service) != Some(name.as_str()));
    let assigned = address.filter(|_| !is_taken);
    let assigned = assigned.and_then(|service| service.spec.as_ref()?.cluster_ips.as_ref());
    let has_address = spec.kind != HEADLESS;
    let assigned = assigned.into_iter().flatten().filter(|_| has_address);
    // An address of a family that no cluster exports would lead nowhere.
    let ips: Vec<IpAddr> = assigned
        .filter_map(|ip| ip.parse().ok())
        .filter(|ip| spec.ip_families.contains(&IpFamily::of(*ip)))
        .collect();
    spec.ips = ips.iter().map(ToString::to_string).collect();
    if has_address {
        spec.ip_families = ips.iter().copied().map(IpFamily::of).collect();
    }
    let is_ready = if is_taken {
        let taken = address_name(name);
        let message = format!("the import needs the name of the Service {taken}; rename that");
        condition(READY, false, "Pending", &message)
    } else if !has_address || !ips.is_empty() {
        ready("Ready", &spec.ports)
    } else if address.is_some() {
        let message = "this cluster has no ClusterIPs of the exported IP families";
        condition(READY, false, "IPFamilyNotSupported", message)
    } else {
        let message = format!("waiting for the Service {}", address_name(name));
        condition(READY, false, "Pending", &message)
    };

    let export = merged.properties.export.clone();
    let (mut labels, mut annotations) = (export.exported_labels, export.exported_annotations);
    let keys = |of: &BTreeMap<String, String>| of.keys().cloned().collect::<Vec<_>>().join(",");
    let keys = format!("{};{}", keys(&labels), keys(&annotations));
    let backends = Import {
        service: name.clone(),
        clusters: merged.clusters.clone(),
    };
    labels.insert(MANAGED_BY_LABEL.to_owned(), MANAGER.to_owned());
    annotations.insert(KEYS_ANNOTATION.to_owned(), keys);
    annotations.insert(IMPORT_ANNOTATION.to_owned(), backends.to_annotation());
    let clusters = merged.clusters.keys().cloned();
    ServiceImport {
        metadata: ObjectMeta {
            name: Some(name.clone()),
            namespace: Some(namespace.clone()),
            labels: Some(labels),
            annotations: Some(annotations),
            ..ObjectMeta::default()
        },
        spec,
        status: ImportStatus {
            clusters: clusters.map(|cluster| ImportCluster { cluster }).collect(),
            conditions: vec![is_ready],
            endpoint_slice_objects: Some("Present".to_owned()),
        },
    }
}

/// Whether an import has the wanted spec, labels and annotations. Other programs may have added theirs.
#[must_use]
pub fn is_equal(known: &ServiceImport, wanted: &ServiceImport) -> bool {
    type Map = Option<BTreeMap<String, String>>;
    let has = |known: &Map, wanted: &Map| {
        let mut wanted = wanted.iter().flatten();
        wanted.all(|(key, value)| known.as_ref().and_then(|all| all.get(key)) == Some(value))
    };
    known.spec == wanted.spec
        && has(&known.metadata.labels, &wanted.metadata.labels)
        && has(&known.metadata.annotations, &wanted.metadata.annotations)
}

/// A Service without pods, whose addresses Kubernetes chooses. It ends with the import.
///
/// Its ports are never updated: the mesh serves those of the import, and the controller may change no Service.
#[must_use]
pub fn address_service(import: &ServiceImport) -> Option<Service> {
    let owner = import.owner_ref(&())?;
    let ports = &import.spec.ports;
    if ports.is_empty() || import.spec.kind == HEADLESS {
        return None;
    }
    let labels = [(MANAGED_BY_LABEL, MANAGER), (SERVICE_LABEL, &*owner.name)];
    let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned()));
    Some(Service {
        metadata: ObjectMeta {
            name: Some(address_name(&owner.name)),
            namespace: import.metadata.namespace.clone(),
            labels: Some(labels.into()),
            owner_references: Some(vec![owner]),
            ..ObjectMeta::default()
        },
        spec: Some(ServiceSpec {
            ports: Some(ports.iter().map(ImportPort::of_service).collect()),
            ip_family_policy: Some("PreferDualStack".to_owned()),
            ..ServiceSpec::default()
        }),
        status: None,
    })
}
