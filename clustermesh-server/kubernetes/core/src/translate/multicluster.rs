//! Services that the Multi-Cluster Services API exports, and services that serve its imports.

use std::collections::BTreeMap;

use clustermesh_api::manifest::{
    ClusterPreference, EXPORT_ANNOTATION, GLOBAL_ANNOTATION, HOSTNAME_ANNOTATION,
    IMPORT_ANNOTATION, Import, Manifest, SHARED_ANNOTATION,
};
use k8s_openapi::api::core::v1::{PodSpec, Service, ServicePort, ServiceSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::{Backends, LeftOut, checked};
use crate::multicluster::api::{
    CLUSTER_SET_IP, HEADLESS, ImportPort, ImportSpec, Properties, ServiceExport, ServiceImport,
    families,
};

/// Label of a service that somebody has exported: when, in seconds since 1970. All clusters read it in the service's
/// record.
pub const EXPORTED_LABEL: &str = "clustermesh.io/exported";
/// Label of a service that serves an import. It selects by it, too, and finds no pod.
pub(crate) const IMPORTED_LABEL: &str = "clustermesh.io/imported";
/// The ClusterIP of a headless Service.
const NO_ADDRESS: &str = "None";

/// The annotation of a Workload whose pod has a host name below a Service.
pub(super) fn hostname(pod: &PodSpec) -> Option<(String, String)> {
    let name = format!("{}.{}", pod.hostname.as_ref()?, pod.subdomain.as_ref()?);
    Some((HOSTNAME_ANNOTATION.to_owned(), name))
}

/// Translates an exported Service as a global one, so that Workloads back it. Its other annotations count as before.
///
/// # Errors
/// It cannot be exported.
pub fn exported(
    service: &Service,
    export: &ServiceExport,
    backends: &Backends,
) -> Result<Manifest, LeftOut> {
    let properties = Properties {
        spec: import_spec(service.spec.clone().unwrap_or_default()),
        export: export.spec.clone(),
    };
    let mut service = service.clone();
    let annotations = service.metadata.annotations.get_or_insert_default();
    annotations.insert(GLOBAL_ANNOTATION.to_owned(), "true".to_owned());
    let labels = service.metadata.labels.get_or_insert_default();
    let created = export.created_unix_s().to_string();
    labels.insert(EXPORTED_LABEL.to_owned(), created);
    let Manifest::Service(mut manifest) = super::service(&service, backends)? else {
        return Err(LeftOut::KubeProxy);
    };
    if manifest.spec.selector.is_empty() {
        return Err(LeftOut::NoSelector);
    }

    // The API servers of all clusters would refuse an import with a malformed label or annotation.
    let keys = export.spec.exported_annotations.keys();
    let keys = keys.map(|key| (key.to_ascii_lowercase(), String::new()));
    for (field, labels) in [
        ("exportedLabels", export.spec.exported_labels.clone()),
        ("exportedAnnotations", keys.collect()),
    ] {
        if !labels.is_empty() {
            let mut trial = manifest.clone();
            trial.metadata.labels = labels;
            checked(Manifest::Service(trial))
                .map_err(|error| LeftOut::Refused(format!("spec.{field}: {error}")))?;
        }
    }

    if manifest.spec.is_headless() {
        let families = &properties.spec.ip_families;
        manifest.spec.ip_families.clone_from(families);
    }
    let text = serde_json::to_string(&properties).unwrap_or_default();
    let annotations = &mut manifest.metadata.annotations;
    annotations.insert(EXPORT_ANNOTATION.to_owned(), text);
    checked(Manifest::Service(manifest))
}

/// Makes the ClusterIP of an [exported] Service lead only to its own cluster, as KEP-1645 wants. Its pods stay shared, and its
/// preferences of clusters remain for the import.
pub fn leave_local(manifest: &mut Manifest) {
    if let Manifest::Service(service) = manifest {
        let annotations = &mut service.metadata.annotations;
        annotations.insert(GLOBAL_ANNOTATION.to_owned(), "false".to_owned());
        service.spec.clusters = ClusterPreference::default();
    }
}

/// The import that the export of a Service alone leads to, without addresses.
pub(crate) fn import_spec(spec: ServiceSpec) -> ImportSpec {
    let is_headless = spec.cluster_ips.iter().flatten().any(|ip| ip == NO_ADDRESS);
    let kind = if is_headless {
        HEADLESS
    } else {
        CLUSTER_SET_IP
    };
    let ports = spec.ports.into_iter().flatten().map(|port| ImportPort {
        name: port.name.unwrap_or_default(),
        protocol: port.protocol.unwrap_or_else(|| "TCP".to_owned()),
        port: port.port,
        app_protocol: port.app_protocol,
    });
    ImportSpec {
        kind: kind.to_owned(),
        ports: ports.collect(),
        ips: Vec::new(),
        ip_families: families(&spec.ip_families.unwrap_or_default()),
        session_affinity: spec.session_affinity,
        session_affinity_config: spec.session_affinity_config,
        internal_traffic_policy: spec.internal_traffic_policy,
        traffic_distribution: spec.traffic_distribution,
    }
}

/// The service `name` that serves an import; `None` while that lacks addresses or ports.
///
/// `address` is the Service that holds its addresses. It takes affinity and weights from `local`, a global Service of its name.
#[must_use]
pub fn imported(
    name: &str,
    import: &ServiceImport,
    address: Option<&Service>,
    local: Option<&Service>,
) -> Option<Result<Manifest, LeftOut>> {
    let mut spec = import.spec.clone();
    let cluster_ips = if spec.kind == HEADLESS {
        // These are for proxies. The name of a headless Service has all ready pods.
        (spec.internal_traffic_policy, spec.traffic_distribution) = (None, None);
        vec![NO_ADDRESS.to_owned()]
    } else {
        // Whoever may edit an import must not claim other addresses with it.
        let mut assigned = address?.spec.as_ref()?.cluster_ips.clone()?;
        assigned.retain(|ip| spec.ips.contains(ip));
        assigned
    };
    if cluster_ips.is_empty() || spec.ports.is_empty() {
        return None;
    }
    let entry = |key: &str, value: &str| (key.to_owned(), value.to_owned());
    let annotations = local.and_then(|local| local.metadata.annotations.clone());
    let mut annotations = annotations.unwrap_or_default();
    annotations.extend([
        entry(GLOBAL_ANNOTATION, "true"),
        entry(SHARED_ANNOTATION, "false"),
    ]);
    let labels = BTreeMap::from([entry(IMPORTED_LABEL, "true")]);
    let ports: Vec<ServicePort> = spec.ports.iter().map(ImportPort::of_service).collect();
    let service = Service {
        metadata: ObjectMeta {
            name: Some(name.to_owned()),
            namespace: import.metadata.namespace.clone(),
            annotations: Some(annotations),
            labels: Some(labels.clone()),
            ..ObjectMeta::default()
        },
        spec: Some(ServiceSpec {
            selector: Some(labels),
            ports: Some(ports),
            cluster_ips: Some(cluster_ips),
            session_affinity: spec.session_affinity,
            session_affinity_config: spec.session_affinity_config,
            internal_traffic_policy: spec.internal_traffic_policy,
            traffic_distribution: spec.traffic_distribution,
            ..ServiceSpec::default()
        }),
        status: None,
    };
    let mut manifest = match super::service(&service, &Backends::default()) {
        Ok(Manifest::Service(manifest)) => manifest,
        other => return Some(other),
    };
    match import.metadata.annotations.as_ref().and_then(Import::read) {
        Some(mut backends) => {
            backends.service = import.metadata.name.clone()?;
            let annotations = &mut manifest.metadata.annotations;
            annotations.insert(IMPORT_ANNOTATION.to_owned(), backends.to_annotation());
        }
        // An earlier release has written the import. Under the import's own name, the service finds the backends all the same.
        None if import.metadata.name.as_deref() == Some(name) => {}
        None => return None,
    }
    Some(checked(Manifest::Service(manifest)))
}

/// Whether a stored service is as it is because of an export.
#[must_use]
pub fn is_by_export(manifest: &[u8]) -> bool {
    Manifest::from_json(manifest).is_ok_and(|manifest| {
        let labels = &manifest.metadata().labels;
        labels.contains_key(EXPORTED_LABEL) || labels.contains_key(IMPORTED_LABEL)
    })
}

#[cfg(test)]
mod tests {
    use clustermesh_api::manifest::{Affinity, ServiceManifest};
    use serde_json::{Value, from_value, json};

    use super::*;

    fn cart(annotations: Value) -> Service {
        from_value(json!({
            "metadata": {"name": "cart", "namespace": "shop", "annotations": annotations},
            "spec": {"clusterIPs": ["10.96.0.7"], "selector": {"app": "cart"}, "ports": [{"port": 80}]}
        }))
        .unwrap()
    }

    fn export(service: &Service, spec: Value) -> Result<Manifest, LeftOut> {
        let export =
            json!({"metadata": {"creationTimestamp": "1970-01-01T00:00:07Z"}, "spec": spec});
        exported(service, &from_value(export).unwrap(), &Backends::default())
    }

    fn service(translated: Result<Manifest, LeftOut>) -> ServiceManifest {
        match translated {
            Ok(Manifest::Service(service)) => service,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn an_export_makes_a_service_global_and_other_annotations_go_on_working() {
        let plain = crate::translate::service(&cart(json!(null)), &Backends::default());
        assert!(!is_by_export(&plain.unwrap().to_json()));

        let of_export = service(export(&cart(json!(null)), json!({})));
        assert!(of_export.service_annotations().shared);
        assert_eq!(of_export.metadata.labels[EXPORTED_LABEL], "7");
        assert!(is_by_export(&Manifest::Service(of_export).to_json()));

        let annotations =
            json!({"io.cilium/global-service": "false", "service.cilium.io/shared": "false"});
        let unshared = service(export(&cart(annotations), json!({}))).service_annotations();
        assert!(unshared.global && !unshared.shared);
    }

    #[test]
    fn malformed_labels_and_annotations_are_not_exported() {
        let cart = cart(json!(null));
        assert!(export(&cart, json!({"exportedAnnotations": {"a": "any text"}})).is_ok());
        for (field, value) in [
            ("exportedLabels", json!({"a": "any text"})),
            ("exportedAnnotations", json!({"a b": "c"})),
        ] {
            let error = export(&cart, json!({field: value})).unwrap_err();
            assert!(error.to_string().contains(field), "{error}");
        }
    }

    #[test]
    fn an_import_has_its_own_address_the_exported_properties_and_the_local_affinity() {
        let address: Service =
            from_value(json!({"spec": {"clusterIPs": ["10.96.0.9", "fd60::9"]}})).unwrap();
        let backends = json!({"service": "other", "clusters": {"west": {"http": "http"}}});
        let mut import: ServiceImport = from_value(json!({
            "metadata": {"name": "cart", "namespace": "shop", "annotations": {IMPORT_ANNOTATION: backends.to_string()}},
            "spec": {"type": "ClusterSetIP", "ips": ["10.96.0.9", "10.96.0.1"], "sessionAffinity": "ClientIP", "ports": [
                {"name": "http", "protocol": "TCP", "port": 80}, {"name": "x", "protocol": "SCTP", "port": 90}]}
        }))
        .unwrap();
        let local = cart(json!({"service.cilium.io/affinity": "local"}));
        let found = imported("clusterset-cart", &import, Some(&address), Some(&local));
        let found = service(found.unwrap());
        assert_eq!(json!(found.spec.cluster_ips), json!(["10.96.0.9"]));
        assert_eq!(found.spec.ports.len(), 1);
        assert!(!found.spec.session_affinity.is_none());
        let annotations = found.service_annotations();
        assert!(annotations.global && !annotations.shared);
        assert_eq!(annotations.affinity, Affinity::Local);
        assert_eq!(
            Import::read(&found.metadata.annotations).unwrap().service,
            "cart"
        );
        assert!(is_by_export(&Manifest::Service(found).to_json()));

        assert_eq!(imported("cart", &import, None, None), None);
        import.spec.kind = HEADLESS.to_owned();
        import.spec.traffic_distribution = Some("PreferClose".to_owned());
        let headless = service(imported("cart", &import, None, None).unwrap());
        assert!(headless.spec.is_headless() && headless.spec.traffic_distribution.is_none());
    }
}
