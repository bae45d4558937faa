//! Decides which of this cluster's records another cluster may see.
//!
//! The rule is a pure function of record and limits. `Range` and the watch's task apply it to what they have read,
//! outside the state's lock, so other callers pay nothing for it. The limits are a record too. A change reaches the
//! other cluster's watch at its place among the events, and the watch then ends as if history had been compacted. So a
//! listing and the events after it always follow the same limits.

use std::collections::BTreeMap;

use bytes::Bytes;
use clustermesh_api::keys::{Kind, RecordKey, STATE_PREFIX};
use clustermesh_api::manifest::PeerViewSpec;
use clustermesh_api::records::{
    ClusterService, EndpointSlice, Identity, IpIdentityPair, LOCAL_LABEL,
};

/// Whether a view shows a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Visibility {
    /// The peer gets it.
    Shown,
    /// The peer gets it [without names](anonymous), because replies find this pod only by its record.
    Anonymous,
    /// The peer never gets it.
    Hidden,
    /// The identity that decides is gone. The peer does not get the record, but may have it already.
    Unknown,
}

impl Visibility {
    fn of(is_shown: bool) -> Self {
        if is_shown { Self::Shown } else { Self::Hidden }
    }
}

/// Decides about one record. `identity` returns the stored record of one of this cluster's identities.
///
/// Only records that this cluster shares can be hidden. A peer always needs the other ones: configuration, canaries and
/// heartbeat. No view shows the workloads of a local namespace.
#[must_use]
pub fn visibility(
    view: &PeerViewSpec,
    key: &[u8],
    value: &[u8],
    identity: &dyn Fn(u32) -> Option<Bytes>,
) -> Visibility {
    if !key.starts_with(STATE_PREFIX.as_bytes()) {
        return Visibility::Shown;
    }
    let Ok(key) = RecordKey::parse(key) else {
        return Visibility::Hidden;
    };
    // Nodes are always shown, because a peer refuses all records of nodes that it does not know.
    let of_kind = |kind| {
        let kinds = view.kinds.as_ref();
        kind == Kind::Nodes || kinds.is_none_or(|kinds| kinds.contains(&kind))
    };
    if !key.kind().is_some_and(of_kind) {
        return Visibility::Hidden;
    }
    let of_namespace = |name: &str| {
        let namespaces = view.namespaces.as_ref();
        namespaces.is_none_or(|namespaces| namespaces.contains(name))
    };
    let is_selected = |labels: &BTreeMap<String, String>| {
        let mut wanted = view.selector.iter();
        wanted.all(|(key, value)| labels.get(key) == Some(value))
    };
    let is_local = |identity: &Identity| identity.k8s_label(LOCAL_LABEL) == Some("false");
    let is_in_view = |identity: &Identity| {
        let mut wanted = view.selector.iter();
        of_namespace(identity.namespace().unwrap_or_default())
            && wanted.all(|(key, value)| identity.k8s_label(key) == Some(value))
    };
    Visibility::of(match key {
        RecordKey::Node { .. } => true,
        RecordKey::Identity { .. } => Identity::decode(value)
            .is_ok_and(|identity| is_in_view(&identity) && !is_local(&identity)),
        RecordKey::Ip { .. } => match IpIdentityPair::decode(value) {
            // A machine's own address.
            Ok(pair) if pair.k8s_namespace.is_empty() => true,
            Ok(pair) if !of_namespace(&pair.k8s_namespace) => false,
            Ok(pair) => match identity(pair.id).as_deref().map(Identity::decode) {
                Some(Ok(identity)) if !is_in_view(&identity) => false,
                Some(Ok(identity)) if !is_local(&identity) => true,
                Some(Ok(_)) => match pair.extension {
                    Some(holder) if holder.outside_pod_cidr => return Visibility::Anonymous,
                    _ => false,
                },
                _ if view.selector.is_empty() => true,
                _ => return Visibility::Unknown,
            },
            Err(_) => false,
        },
        RecordKey::Service { namespace, .. } => {
            of_namespace(&namespace)
                && (view.selector.is_empty()
                    || ClusterService::decode(value)
                        .is_ok_and(|service| is_selected(&service.labels)))
        }
        RecordKey::EndpointSlice { namespace, .. } => {
            of_namespace(&namespace)
                && (view.selector.is_empty()
                    || EndpointSlice::decode(value).is_ok_and(|slice| is_selected(&slice.labels)))
        }
        _ => false,
    })
}

/// The record of an address, with nothing but the way there and the number that the pod's packets carry anyway.
#[must_use]
pub fn anonymous(value: &[u8]) -> Bytes {
    let without_names = |pair| IpIdentityPair {
        metadata: String::new(),
        k8s_namespace: String::new(),
        k8s_pod_name: String::new(),
        k8s_service_account: String::new(),
        named_ports: Vec::new(),
        ..pair
    };
    IpIdentityPair::decode(value).map_or_default(|pair| without_names(pair).encode())
}

#[cfg(test)]
mod tests {
    use super::*;

    const LABELS: &str = "k8s:io.kubernetes.pod.namespace=shop;k8s:tier=public;";
    const POD: &str = r#"{"IP":"10.1.1.4","Mask":null,"HostIP":"192.0.2.1","ID":65601,"Key":0,"Metadata":"","K8sNamespace":"shop","K8sPodName":"p"}"#;
    const MACHINE: &str =
        r#"{"IP":"10.1.1.1","Mask":null,"HostIP":"192.0.2.1","ID":1,"Key":0,"Metadata":""}"#;
    const SERVICE: &str = r#"{"cluster":"c1","namespace":"shop","name":"web","frontends":{},"backends":{},"labels":{"tier":"public"},"selector":{},"includeExternal":true,"shared":true,"clusterID":1}"#;

    fn limits(spec: &str) -> PeerViewSpec {
        serde_json::from_str(spec).unwrap()
    }

    /// Visibility of the pod's identity, the pod, the machine's own address, the service, and the machine.
    fn shown(spec: &str) -> [Visibility; 5] {
        let limits = limits(spec);
        let identity = |id| (id == 65_601).then(|| Bytes::from_static(LABELS.as_bytes()));
        [
            ("identities/v1/id/65601", LABELS),
            ("ip/v1/default/10.1.1.4", POD),
            ("ip/v1/default/10.1.1.1", MACHINE),
            ("services/v1/c1/shop/web", SERVICE),
            ("nodes/v1/c1/w1", "{}"),
        ]
        .map(|(key, value)| {
            let key = format!("{STATE_PREFIX}{key}");
            visibility(&limits, key.as_bytes(), value.as_bytes(), &identity)
        })
    }

    #[test]
    fn namespaces_labels_and_kinds_limit_what_has_them() {
        let all = [Visibility::Shown; 5];
        let [y, n] = [Visibility::Shown, Visibility::Hidden];
        for (spec, wanted) in [
            ("{}", all),
            (r#"{"namespaces":["pay","shop"]}"#, all),
            (r#"{"namespaces":["pay"]}"#, [n, n, y, n, y]),
            (r#"{"namespaces":[]}"#, [n, n, y, n, y]),
            (r#"{"selector":{"tier":"public"}}"#, all),
            (r#"{"selector":{"tier":"private"}}"#, [n, n, y, n, y]),
            (r#"{"kinds":["ip"]}"#, [n, y, y, n, y]),
            (r#"{"kinds":[]}"#, [n, n, n, n, y]),
        ] {
            assert_eq!(shown(spec), wanted, "{spec}");
        }
    }

    #[test]
    fn no_view_shows_a_pod_of_a_local_namespace() {
        let labels = format!("k8s:{LOCAL_LABEL}=false;{LABELS}");
        let identity = |_| Some(Bytes::from(labels.clone()));
        for spec in ["{}", r#"{"namespaces":["shop"]}"#] {
            for (key, value) in [
                ("identities/v1/id/65601", &*labels),
                ("ip/v1/default/10.1.1.4", POD),
            ] {
                let key = format!("{STATE_PREFIX}{key}");
                let judged = visibility(&limits(spec), key.as_bytes(), value.as_bytes(), &identity);
                assert_eq!(judged, Visibility::Hidden, "{key}");
            }
            let of_vpc = POD.replace(
                '}',
                r#","clustermesh.io":{"node":"n","outsidePodCidr":true}}"#,
            );
            let key = format!("{STATE_PREFIX}ip/v1/default/10.1.1.4");
            let judged = visibility(&limits(spec), key.as_bytes(), of_vpc.as_bytes(), &identity);
            assert_eq!(judged, Visibility::Anonymous);
            let sent = IpIdentityPair::decode(&anonymous(of_vpc.as_bytes())).unwrap();
            assert_eq!((&*sent.k8s_namespace, &*sent.k8s_pod_name), ("", ""));
            assert!(sent.host_ip.is_some() && sent.extension.unwrap().outside_pod_cidr);
        }
    }

    #[test]
    fn an_address_whose_identity_is_gone_may_have_been_shown() {
        let limits = limits(r#"{"selector":{"tier":"public"}}"#);
        let key = b"cilium/state/ip/v1/default/10.1.1.4";
        let judged = visibility(&limits, key, POD.as_bytes(), &|_| None);
        assert_eq!(judged, Visibility::Unknown);
    }

    #[test]
    fn what_is_no_record_is_hidden_and_what_is_not_shared_is_not_judged() {
        let limits = limits("{}");
        let judge = |key: &str| visibility(&limits, key.as_bytes(), b"x", &|_| None);
        assert_eq!(
            judge("cilium/state/identities/v1/locks/a"),
            Visibility::Hidden
        );
        assert_eq!(judge("cilium/.heartbeat"), Visibility::Shown);
        assert_eq!(judge("cilium/cluster-config/c1"), Visibility::Shown);
    }
}
