//! The rules of names: clusters, RFC 1123 labels and subdomains.

use crate::limits::{MAX_CLUSTER_NAME_BYTES, MAX_DNS_LABEL_BYTES, MAX_DNS_SUBDOMAIN_BYTES};

/// Labels that name the workload of a pod, the best first.
pub const NAME_LABELS: [&str; 3] = ["app.kubernetes.io/name", "app", "k8s-app"];

/// Socket in an agent's state folder, for pods that no server has told the agent of. A program beside the agent listens
/// there. The agent writes `NAMESPACE/NAME` and a newline, and reads the Workload's manifest, or nothing.
pub const PODS_SOCKET: &str = "pods.sock";
/// Annotation of a Workload with the UID of its pod, which tells it from other pods that had the same name.
pub const POD_UID_ANNOTATION: &str = "clustermesh.io/pod-uid";

/// Returns the SPIFFE ID of a trust domain.
#[must_use]
pub fn trust_domain_id(domain: &str) -> String {
    format!("spiffe://{domain}")
}

/// A name that breaks its rule.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// See [`check_cluster_name`].
    #[error(
        "cluster name {0:?} must be 1 to {MAX_CLUSTER_NAME_BYTES} lower-case letters, digits or '-', with a letter or digit at both ends"
    )]
    Cluster(String),
    /// The name that Cilium gives to a cluster without one.
    #[error("cluster name \"default\" is reserved for a cluster without an id; choose another")]
    ReservedCluster,
    /// RFC 1123 label.
    #[error(
        "name {0:?} must be 1 to {MAX_DNS_LABEL_BYTES} lower-case letters, digits or '-', with a letter or digit at both ends{offer}",
        offer = offer(.0, check_dns_label)
    )]
    DnsLabel(String),
    /// RFC 1123 subdomain.
    #[error(
        "name {0:?} must be lower-case letters, digits or '-', with a letter or digit at both ends, or several such parts joined by '.', in all at most {MAX_DNS_SUBDOMAIN_BYTES} characters{offer}",
        offer = offer(.0, check_dns_subdomain)
    )]
    DnsSubdomain(String),
}

/// Suggests a valid name if a small change makes one.
fn offer(name: &str, check: impl Fn(&str) -> Result<(), NameError>) -> String {
    let near = name.to_lowercase().replace(['_', ' '], "-");
    match check(&near) {
        Ok(()) => format!("; {near} would do"),
        Err(_) => String::new(),
    }
}

fn is_dns_label(name: &str, max_bytes: usize) -> bool {
    let alphanumeric = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let bytes = name.as_bytes();
    bytes.len() <= max_bytes
        && bytes.first().is_some_and(alphanumeric)
        && bytes.last().is_some_and(alphanumeric)
        && bytes.iter().all(|byte| alphanumeric(byte) || *byte == b'-')
}

/// Names in a node's certificate by which Hubble's clients recognise its agent. The first is the node's own. The second
/// is common to all agents of the cluster, because any of them lists the others. As in Cilium, `-` replaces dots.
#[must_use]
pub fn hubble_names(cluster: &str, node: &str) -> [String; 2] {
    let node = hubble_server_name(cluster, node);
    [node, hubble_server_name(cluster, "hubble-peer")]
}

/// The first of [`hubble_names`].
#[must_use]
pub fn hubble_server_name(cluster: &str, node: &str) -> String {
    let plain = |name: &str| name.replace('.', "-");
    format!("{}.{}.hubble-grpc.cilium.io", plain(node), plain(cluster))
}

/// A cluster's name: at most 32 characters, lower-case alphanumeric and `-`, alphanumeric at both ends.
///
/// # Errors
/// The name breaks the rule.
pub fn check_cluster_name(name: &str) -> Result<(), NameError> {
    if is_dns_label(name, MAX_CLUSTER_NAME_BYTES) {
        Ok(())
    } else {
        Err(NameError::Cluster(name.to_owned()))
    }
}

/// An RFC 1123 label (namespaces, services).
///
/// # Errors
/// The name breaks the rule.
pub fn check_dns_label(name: &str) -> Result<(), NameError> {
    if is_dns_label(name, MAX_DNS_LABEL_BYTES) {
        Ok(())
    } else {
        Err(NameError::DnsLabel(name.to_owned()))
    }
}

/// An RFC 1123 subdomain (nodes, workloads).
///
/// # Errors
/// The name breaks the rule.
pub fn check_dns_subdomain(name: &str) -> Result<(), NameError> {
    let labels = name
        .split('.')
        .all(|label| is_dns_label(label, MAX_DNS_LABEL_BYTES));
    if labels && name.len() <= MAX_DNS_SUBDOMAIN_BYTES {
        Ok(())
    } else {
        Err(NameError::DnsSubdomain(name.to_owned()))
    }
}

/// A hash of names that is the same in every process and release (FNV-1a).
pub fn hash<'a>(names: impl IntoIterator<Item = &'a str>) -> u32 {
    let names = names.into_iter();
    let bytes = names.flat_map(|name| name.bytes().chain([0]));
    bytes.fold(0x811c_9dc5, |hash, byte| {
        (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
    })
}
