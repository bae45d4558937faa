//! Strict reading and the rules of manifests.

mod cilium_policy;
mod cluster_policy;
mod egress;
mod network_policy;
mod preference;
mod reach;
mod service;
mod service_checks;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, de::DeserializeOwned};

use super::{
    API_VERSION, AnnotationError, CIDR_GROUP_ALPHA_VERSION, CILIUM_API_VERSION,
    CLUSTER_POLICY_API_VERSION, CLUSTER_POLICY_BETA_VERSION, CidrGroupSpec,
    ClusterNetworkPolicySpec, DEFAULT_NAMESPACE, EgressGatewayPolicySpec, EgressIpPoolSpec,
    EvacuationSpec, KIND_CIDR_GROUP, KIND_CILIUM_CLUSTERWIDE_POLICY, KIND_CILIUM_EGRESS_POLICY,
    KIND_CILIUM_POLICY, KIND_CLUSTER_EGRESS_POLICY, KIND_CLUSTER_NETWORK_POLICY,
    KIND_EGRESS_GATEWAY_POLICY, KIND_EGRESS_IP_POOL, KIND_EVACUATION, KIND_NETWORK_POLICY,
    KIND_PEER_VIEW, KIND_SERVICE, KIND_WORKLOAD, Manifest, Metadata, NETWORK_POLICY_API_VERSION,
    NetworkPolicySpec, Object, PeerViewSpec, ServiceSpec, WorkloadSpec,
    cilium_egress::CiliumEgressGatewayPolicy,
};
use crate::{
    limits::{MAX_ANNOTATIONS_BYTES, MAX_LABELS_PER_OBJECT, MAX_MANIFEST_BYTES},
    names::{NameError, check_cluster_name, check_dns_label, check_dns_subdomain},
    records::{error::IdentityError, identity::NAMESPACE_LABELS_PREFIX},
};

/// Longest label value, as in Kubernetes.
const MAX_LABEL_VALUE_BYTES: usize = 63;

/// A manifest that is refused.
#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    /// Longer than [`MAX_MANIFEST_BYTES`].
    #[error("manifest of {0} bytes is longer than {MAX_MANIFEST_BYTES}")]
    TooLarge(usize),
    /// Not an object with `apiVersion`, `kind` and `metadata.name`.
    #[error("not a manifest: {0}")]
    NotAManifest(serde_json::Error),
    /// Another `apiVersion`.
    #[error("{object}: apiVersion {found:?} is not known, expected {expected:?}")]
    ApiVersion {
        /// Kind, namespace and name.
        object: String,
        /// The `apiVersion` in the manifest.
        found: String,
        /// The `apiVersion` of this kind.
        expected: &'static str,
    },
    /// Another `kind`.
    #[error(
        "{object}: kind {found:?} is not known, expected {KIND_SERVICE:?}, {KIND_WORKLOAD:?}, {KIND_PEER_VIEW:?}, {KIND_EVACUATION:?}, {KIND_EGRESS_GATEWAY_POLICY:?}, {KIND_CLUSTER_EGRESS_POLICY:?}, {KIND_CILIUM_EGRESS_POLICY:?}, {KIND_EGRESS_IP_POOL:?}, {KIND_CILIUM_POLICY:?}, {KIND_CILIUM_CLUSTERWIDE_POLICY:?}, {KIND_CIDR_GROUP:?}, {KIND_CLUSTER_NETWORK_POLICY:?} or {KIND_NETWORK_POLICY:?}"
    )]
    Kind {
        /// Kind, namespace and name.
        object: String,
        /// The `kind` in the manifest.
        found: String,
    },
    /// Fields of the wrong type, or missing ones.
    #[error("{object}: {field}: {reason}")]
    Shape {
        /// Kind, namespace and name.
        object: String,
        /// Path of the field, or of the object that lacks one.
        field: String,
        /// The parser's error, which says what it expected.
        reason: serde_json::Error,
    },
    /// Fields that the kind does not have.
    #[error("{object}: unknown field {field}")]
    UnknownField {
        /// Kind, namespace and name.
        object: String,
        /// Path of the field.
        field: String,
    },
    /// A broken rule.
    #[error("{object}: {field}: {fault}")]
    Invalid {
        /// Kind, namespace and name.
        object: String,
        /// Path of the field.
        field: String,
        /// The rule.
        fault: Fault,
    },
}

/// The rules that a field can break.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// A name.
    #[error(transparent)]
    Name(#[from] NameError),
    /// A reserved annotation.
    #[error(transparent)]
    Annotation(#[from] AnnotationError),
    /// The labels do not make an identity.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// More than is allowed.
    #[error("{count} given, at most {limit} are allowed")]
    TooMany {
        /// How many.
        count: usize,
        /// The limit.
        limit: usize,
    },
    /// An empty field that needs a value.
    #[error("must not be empty")]
    Empty,
    /// Port 0.
    #[error("must be 1 to 65535")]
    PortZero,
    /// The end of a range of ports.
    #[error("must be a port number that is not below `port`, which must be a number, too")]
    EndPort,
    /// The name of a port.
    #[error(
        "{0:?} is no name of a port: at most 15 lower-case letters, digits and single '-' within, one letter at least"
    )]
    PortName(String),
    /// A range of addresses.
    #[error("{0:?} is no range of addresses, such as 192.0.2.0/24 or 2001:db8::/32")]
    Range(String),
    /// An excluded range that is not part of the whole range.
    #[error("{0} is not a part of the range {1}")]
    NotWithin(String, String),
    /// A peer with both an address range and selectors.
    #[error("must stand alone: write selectors as a peer of their own")]
    Alone,
    /// A label term with values that its operator does not take, or without values that it needs.
    #[error("must be given for In and NotIn, and for no other operator")]
    Values,
    /// Part of a Cilium policy that can neither be enforced nor be left out.
    #[error("{0}")]
    Cilium(&'static str),
    /// A rule of a ClusterNetworkPolicy, or a part of it that is not enforced.
    #[error("{0}")]
    ClusterPolicy(&'static str),
    /// A rule of a service's checks.
    #[error("{0}")]
    Check(&'static str),
    /// Twice the same.
    #[error("{0} occurs twice")]
    Duplicate(String),
    /// A label key or value that Kubernetes would refuse.
    #[error(
        "label {0:?} must have a key of letters, digits, '-', '_', '.' with an optional DNS prefix and '/', and a value of at most 63 such characters"
    )]
    Label(String),
    /// Addresses on a service that must have none.
    #[error("a service with clusterIP None has no addresses, remove them")]
    Headless,
    /// An address at which no service can be reached.
    #[error("{0} cannot be the address of a service")]
    Unusable(IpAddr),
    /// An egress gateway that is not given by exactly one of name and labels.
    #[error("must have either a node's name (`node`) or labels of nodes (`nodeSelector`)")]
    Gateway,
    /// Addresses for a gateway that may be several nodes.
    #[error("need `node`: several nodes cannot have one address")]
    GatewayAddresses,
    /// Pods in the wrong field: policies of the whole cluster and of a namespace select them differently.
    #[error(
        "a policy of the whole cluster names its pods by `selectors`, one of a namespace by `podSelector`"
    )]
    EgressPods,
    /// An identity that no pod has.
    #[error(
        "{0} is a reserved identity, which no pod has; `clustermesh get identities` lists those of pods"
    )]
    EgressIdentity(u32),
    /// A network device.
    #[error("{0:?} is no name of a network device")]
    Device(String),
    /// Addresses of one gateway, although the policy's gateways share addresses.
    #[error("remove them, or those of the policy: its gateways share those")]
    EgressShared,
    /// A gateway with a pool or a network device, and with other addresses.
    #[error(
        "remove it, or the others of `addresses`, `pool` and `interface`: a gateway has its addresses from one of them"
    )]
    EgressPool,
    /// An address to check that is not among the destinations.
    #[error("{0} is not among the destinations")]
    EgressCheck(IpAddr),
    /// No address of a family that the policy has destinations in.
    #[error("must contain an {0} address, because the policy has {0} destinations")]
    NoAddressOf(&'static str),
    /// An address that packets to outside networks cannot have as their source.
    #[error("{0} cannot be the source of a packet to outside networks")]
    NoSource(IpAddr),
    /// A namespace on an object that belongs to the whole cluster.
    #[error("this kind belongs to the whole cluster, remove the namespace")]
    Namespace,
    /// A label key that the mesh sets itself.
    #[error("label {0:?} is set by the mesh, remove it")]
    ReservedLabel(String),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Head {
    #[serde(default)]
    api_version: String,
    #[serde(default)]
    kind: String,
    metadata: HeadMetadata,
}

#[derive(Deserialize)]
struct HeadMetadata {
    #[serde(default)]
    name: String,
    #[serde(default = "super::default_namespace")]
    namespace: String,
}

pub(super) fn read(json: &[u8]) -> Result<Manifest, ManifestError> {
    let head: Head = serde_json::from_slice(json).map_err(ManifestError::NotAManifest)?;
    let object = format!(
        "{} {}/{}",
        head.kind, head.metadata.namespace, head.metadata.name
    );
    let expected = match head.kind.as_str() {
        KIND_NETWORK_POLICY => NETWORK_POLICY_API_VERSION,
        KIND_CLUSTER_NETWORK_POLICY if head.api_version == CLUSTER_POLICY_BETA_VERSION => {
            CLUSTER_POLICY_BETA_VERSION
        }
        KIND_CLUSTER_NETWORK_POLICY => CLUSTER_POLICY_API_VERSION,
        KIND_CIDR_GROUP if head.api_version == CIDR_GROUP_ALPHA_VERSION => CIDR_GROUP_ALPHA_VERSION,
        KIND_CILIUM_POLICY
        | KIND_CILIUM_CLUSTERWIDE_POLICY
        | KIND_CILIUM_EGRESS_POLICY
        | KIND_CIDR_GROUP => CILIUM_API_VERSION,
        _ => API_VERSION,
    };
    if head.api_version != expected {
        return Err(ManifestError::ApiVersion {
            object,
            found: head.api_version,
            expected,
        });
    }
    match head.kind.as_str() {
        KIND_SERVICE => read_object::<ServiceSpec>(json, object).map(Manifest::Service),
        KIND_WORKLOAD => read_object::<WorkloadSpec>(json, object).map(Manifest::Workload),
        KIND_PEER_VIEW => read_object::<PeerViewSpec>(json, object).map(Manifest::PeerView),
        KIND_NETWORK_POLICY => {
            read_object::<NetworkPolicySpec>(json, object).map(Manifest::NetworkPolicy)
        }
        KIND_CIDR_GROUP => read_object::<CidrGroupSpec>(json, object).map(Manifest::CidrGroup),
        KIND_CLUSTER_NETWORK_POLICY => read_object::<ClusterNetworkPolicySpec>(json, object)
            .map(Manifest::ClusterNetworkPolicy),
        KIND_CILIUM_POLICY | KIND_CILIUM_CLUSTERWIDE_POLICY => {
            read_strictly(json, object).map(Manifest::CiliumPolicy)
        }
        KIND_EVACUATION => read_object::<EvacuationSpec>(json, object).map(Manifest::Evacuation),
        KIND_CILIUM_EGRESS_POLICY => {
            let policy: CiliumEgressGatewayPolicy = read_strictly(json, object.clone())?;
            let translated = policy.translated();
            let translated = translated.map_err(|(field, fault)| ManifestError::Invalid {
                object,
                field,
                fault,
            });
            translated.map(Manifest::EgressGatewayPolicy)
        }
        KIND_EGRESS_IP_POOL => {
            read_object::<EgressIpPoolSpec>(json, object).map(Manifest::EgressIpPool)
        }
        KIND_EGRESS_GATEWAY_POLICY | KIND_CLUSTER_EGRESS_POLICY => {
            read_object::<EgressGatewayPolicySpec>(json, object).map(Manifest::EgressGatewayPolicy)
        }
        _ => Err(ManifestError::Kind {
            object,
            found: head.kind,
        }),
    }
}

fn read_object<Spec: DeserializeOwned + Default>(
    json: &[u8],
    object: String,
) -> Result<Object<Spec>, ManifestError> {
    read_strictly(json, object)
}

/// Reads JSON. Unknown fields are errors.
fn read_strictly<T: DeserializeOwned>(json: &[u8], object: String) -> Result<T, ManifestError> {
    let mut unknown = None;
    let of_kubernetes = [
        KIND_NETWORK_POLICY,
        KIND_CLUSTER_NETWORK_POLICY,
        KIND_CIDR_GROUP,
        KIND_CILIUM_POLICY,
        KIND_CILIUM_CLUSTERWIDE_POLICY,
        KIND_CILIUM_EGRESS_POLICY,
    ]
    .iter()
    .any(|kind| object.starts_with(kind));
    let mut place = serde_path_to_error::Track::new();
    let mut reader = serde_json::Deserializer::from_slice(json);
    let reader = serde_path_to_error::Deserializer::new(&mut reader, &mut place);
    let read = serde_ignored::deserialize(reader, |path| {
        // The path has an extra `?` part for an optional field.
        let field = path.to_string().replace(".?", "");
        if !(of_kubernetes && network_policy::is_filled_in(&field)) {
            unknown.get_or_insert(field);
        }
    });
    match (read, unknown) {
        // The unknown field may be a misspelling of the missing one.
        (Err(reason), Some(field)) if reason.to_string().starts_with("missing field") => {
            let field = format!("{field}, and {}: {reason}", place.path());
            Err(ManifestError::UnknownField { object, field })
        }
        (Err(reason), _) => Err(ManifestError::Shape {
            object,
            field: place.path().to_string(),
            reason,
        }),
        (Ok(_), Some(field)) => Err(ManifestError::UnknownField { object, field }),
        (Ok(read), None) => Ok(read),
    }
}

pub(super) fn validate(manifest: &Manifest) -> Result<(), ManifestError> {
    faults(manifest).into_iter().next().map_or(Ok(()), Err)
}

/// All broken rules that can be checked independently, at most one per field.
pub(super) fn faults(manifest: &Manifest) -> Vec<ManifestError> {
    let metadata = manifest.metadata();
    let mut found: Vec<(String, Fault)> = check_metadata(metadata).err().into_iter().collect();
    match manifest {
        Manifest::Service(service) => found.extend(service::faults(service)),
        Manifest::Workload(workload) => found.extend(super::workload::check(workload).err()),
        Manifest::PeerView(view) => found.extend(check_peer_view(view).err()),
        Manifest::NetworkPolicy(policy) => found.extend(network_policy::check(policy).err()),
        Manifest::CiliumPolicy(policy) => found.extend(cilium_policy::check(policy).err()),
        Manifest::CidrGroup(group) => found.extend(cilium_policy::check_group(group).err()),
        Manifest::ClusterNetworkPolicy(policy) => {
            found.extend(cluster_policy::check(policy).err());
        }
        Manifest::Evacuation(order) => found.extend(check_names_cluster(&order.metadata).err()),
        Manifest::EgressGatewayPolicy(policy) => found.extend(egress::check(policy).err()),
        Manifest::EgressIpPool(pool) => found.extend(egress::check_pool(pool).err()),
    }
    let mut fields = BTreeSet::new();
    found.retain(|(field, _)| fields.insert(field.clone()));
    let object = format!(
        "{} {}/{}",
        manifest.kind(),
        metadata.namespace,
        metadata.name
    );
    let errors = found
        .into_iter()
        .map(|(field, fault)| ManifestError::Invalid {
            object: object.clone(),
            field,
            fault,
        });
    errors.collect()
}

pub(super) type Checked = Result<(), (String, Fault)>;

pub(super) fn at<E: Into<Fault>>(field: &str) -> impl FnOnce(E) -> (String, Fault) + '_ {
    move |error| (field.to_owned(), error.into())
}

fn at_most(field: &str, count: usize, limit: usize) -> Checked {
    if count <= limit {
        return Ok(());
    }
    Err((field.to_owned(), Fault::TooMany { count, limit }))
}

fn check_metadata(metadata: &Metadata) -> Checked {
    check_dns_subdomain(&metadata.name).map_err(at("metadata.name"))?;
    check_dns_label(&metadata.namespace).map_err(at("metadata.namespace"))?;
    check_labels("metadata.labels", &metadata.labels)?;
    if let Some(owner) = &metadata.owner {
        check_dns_label(owner).map_err(at("metadata.owner"))?;
    }
    let annotations = metadata.annotations.iter();
    let bytes = annotations
        .map(|(key, value)| key.len() + value.len())
        .sum();
    at_most("metadata.annotations (bytes)", bytes, MAX_ANNOTATIONS_BYTES)
}

fn is_label_word(text: &str) -> bool {
    let bytes = text.as_bytes();
    bytes.len() <= MAX_LABEL_VALUE_BYTES
        && bytes.first().is_some_and(u8::is_ascii_alphanumeric)
        && bytes.last().is_some_and(u8::is_ascii_alphanumeric)
        && bytes
            .iter()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(byte))
}

fn check_label_key(key: &str) -> bool {
    match key.split_once('/') {
        Some((prefix, name)) => check_dns_subdomain(prefix).is_ok() && is_label_word(name),
        None => is_label_word(key),
    }
}

fn check_labels(field: &str, labels: &BTreeMap<String, String>) -> Checked {
    at_most(field, labels.len(), MAX_LABELS_PER_OBJECT)?;
    for (key, value) in labels {
        // The prefix for labels of a namespace does not count towards the length.
        let key = key.strip_prefix(NAMESPACE_LABELS_PREFIX).unwrap_or(key);
        if !check_label_key(key) || !(value.is_empty() || is_label_word(value)) {
            return Err((field.to_owned(), Fault::Label(format!("{key}={value}"))));
        }
    }
    Ok(())
}

/// Checks objects that belong to the whole cluster and are named after a cluster.
fn check_names_cluster(metadata: &Metadata) -> Checked {
    check_cluster_name(&metadata.name).map_err(at("metadata.name"))?;
    if metadata.namespace != DEFAULT_NAMESPACE {
        return Err(("metadata.namespace".to_owned(), Fault::Namespace));
    }
    Ok(())
}

fn check_peer_view(view: &Object<PeerViewSpec>) -> Checked {
    check_names_cluster(&view.metadata)?;
    for namespace in view.spec.namespaces.iter().flatten() {
        check_dns_label(namespace).map_err(at("spec.namespaces"))?;
    }
    check_labels("spec.selector", &view.spec.selector)
}
