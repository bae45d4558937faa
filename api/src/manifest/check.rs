//! Strict reading and the rules of manifests.

pub(super) mod cilium_http;
pub(super) mod cilium_kafka;
pub(super) mod cilium_policy;
pub(super) mod cluster_policy;
pub(super) mod egress;
pub(super) mod network_policy;
mod preference;
mod reach;
pub(super) mod routing;
pub(super) mod service;
mod service_checks;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, de::DeserializeOwned};

use super::{
    API_VERSION, AnnotationError, ApiKind, DEFAULT_NAMESPACE, Manifest, ManifestKind, Metadata,
    Scope, descriptor::joined,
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
        "{object}: kind {found:?} is not known, expected one of {}",
        joined(ManifestKind::api_kinds().map(|(_, kind)| kind.name), ", ")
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
    /// A regular expression in a policy or a route.
    #[error("{0}")]
    Http(String),
    /// A rule of a ClusterNetworkPolicy, or a part of it that is not enforced.
    #[error("{0}")]
    ClusterPolicy(&'static str),
    /// A rule of a service's checks, of a gateway, of a route, of a drill or of a BGP neighbor.
    #[error("{0}")]
    Check(&'static str),
    /// A part of a TracingPolicy that is not enforced.
    #[error("{0}")]
    Tracing(String),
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

fn object_name(kind: &str, scope: Scope, namespace: &str, name: &str) -> String {
    if scope == Scope::Cluster && namespace == DEFAULT_NAMESPACE {
        return format!("{kind} {name}");
    }
    format!("{kind} {namespace}/{name}")
}

pub(super) fn read(json: &[u8]) -> Result<Manifest, ManifestError> {
    let head: Head = serde_json::from_slice(json).map_err(ManifestError::NotAManifest)?;
    let found = ManifestKind::find(&head.kind);
    let kind = found.map_or(&ApiKind::BASE, |(_, kind)| kind);
    let object = object_name(
        &head.kind,
        kind.scope,
        &head.metadata.namespace,
        &head.metadata.name,
    );
    if !kind.has_version(&head.api_version) {
        return Err(ManifestError::ApiVersion {
            object,
            found: head.api_version,
            expected: kind.version,
        });
    }
    match found {
        Some((of_type, kind)) => of_type.read(json, kind, object),
        None => Err(ManifestError::Kind {
            object,
            found: head.kind,
        }),
    }
}

/// Reads JSON. Unknown fields are errors.
pub(super) fn read_strictly<T: DeserializeOwned>(
    json: &[u8],
    kind: &ApiKind,
    object: String,
) -> Result<T, ManifestError> {
    let mut unknown = None;
    let of_kubernetes = kind.version != API_VERSION;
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
    match check_scope(manifest.api_kind().scope, metadata) {
        Ok(()) => found.extend(manifest.own_faults()),
        Err(fault) => found.push(fault),
    }
    let mut fields = BTreeSet::new();
    found.retain(|(field, _)| fields.insert(field.clone()));
    let object = object_name(
        manifest.kind(),
        manifest.api_kind().scope,
        &metadata.namespace,
        &metadata.name,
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

pub(super) fn at_most(field: &str, count: usize, limit: usize) -> Checked {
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

pub(super) fn check_labels(field: &str, labels: &BTreeMap<String, String>) -> Checked {
    at_most(field, labels.len(), MAX_LABELS_PER_OBJECT)?;
    for (key, value) in labels {
        // The prefix for labels of a namespace does not count towards the length.
        let key = key.trim_prefix(NAMESPACE_LABELS_PREFIX);
        if !check_label_key(key) || !(value.is_empty() || is_label_word(value)) {
            return Err((field.to_owned(), Fault::Label(format!("{key}={value}"))));
        }
    }
    Ok(())
}

fn check_scope(scope: Scope, metadata: &Metadata) -> Checked {
    if scope == Scope::NamedCluster {
        check_cluster_name(&metadata.name).map_err(at("metadata.name"))?;
    }
    if scope != Scope::Namespace && metadata.namespace != DEFAULT_NAMESPACE {
        return Err(("metadata.namespace".to_owned(), Fault::Namespace));
    }
    Ok(())
}
