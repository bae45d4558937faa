//! Workload identity: the SPIFFE ID that a node may request.
//!
//! A trust domain has the name of its cluster, or the one that our operator gives it. So no peer can claim another's.

pub mod rotation;

use std::collections::HashMap;

use clustermesh_api::limits::MAX_SVIDS_PER_MINUTE;
use clustermesh_api::names::{POD_UID_ANNOTATION, check_dns_subdomain, trust_domain_id};

use crate::members::{is_of_pod, member, stored_workload};
use crate::reader::Reader;

/// The account of a Workload that names none, as in Kubernetes.
const DEFAULT_ACCOUNT: &str = "default";
const MINUTE_MS: u64 = 60_000;

/// The Workload for which a node requests an SVID.
#[derive(Clone, Copy, Debug)]
pub struct Asked<'a> {
    /// Its namespace.
    pub namespace: &'a str,
    /// Its name.
    pub name: &'a str,
    /// Empty if the container runtime has named none.
    pub pod_uid: &'a str,
}

/// Why a node gets no SVID for a Workload. The text completes "Workload NAMESPACE/NAME".
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SvidRefused {
    /// Its record may still come.
    #[error("is not stored; the node retries")]
    Unknown,
    /// The record is that of an earlier or later pod with the same name.
    #[error("is another pod with the same name; the node retries")]
    OtherPod,
    /// Every node could claim it.
    #[error("names no node, so any node could claim it; set its spec.node")]
    Unbound,
    /// It belongs to another node.
    #[error("does not run on the node that asks")]
    OtherNode,
    /// A kubelet creates such pods itself, in any namespace.
    #[error("is a static pod, which has no service account; run it as a regular pod")]
    StaticPod,
}

impl SvidRefused {
    /// A short stable name, for metrics.
    #[must_use]
    pub const fn reason(self) -> &'static str {
        match self {
            Self::Unknown => "unknown-workload",
            Self::OtherPod => "other-pod",
            Self::Unbound => "unbound",
            Self::OtherNode => "other-node",
            Self::StaticPod => "static-pod",
        }
    }
}

/// Returns the SPIFFE ID of a Workload on `node`. The request only selects the record, which no node can write.
///
/// # Errors
/// The node gets no SVID for this Workload.
pub fn identify(
    reader: &dyn Reader,
    domain: &str,
    node: &str,
    asked: Asked<'_>,
) -> Result<String, SvidRefused> {
    let stored = stored_workload(reader, asked.namespace, asked.name);
    let workload = stored.ok_or(SvidRefused::Unknown)?.object;
    let (metadata, spec) = (&workload.metadata, &workload.spec);
    // A VM runs no pods, even if a pod names it as its node.
    let may_run = member(reader, node).is_none_or(|machine| {
        machine.namespace == metadata.namespace && metadata.name == node && !is_of_pod(&workload)
    });
    if spec.node.as_deref().ok_or(SvidRefused::Unbound)? != node || !may_run {
        return Err(SvidRefused::OtherNode);
    }
    let uid = metadata.annotations.get(POD_UID_ANNOTATION);
    let account = match &spec.service_account {
        Some(account) => account,
        None if uid.is_some() => return Err(SvidRefused::StaticPod),
        None => DEFAULT_ACCOUNT,
    };
    if !asked.pod_uid.is_empty() && uid.is_some_and(|uid| uid != asked.pod_uid) {
        return Err(SvidRefused::OtherPod);
    }
    let (domain, namespace) = (trust_domain_id(domain), &metadata.namespace);
    Ok(format!("{domain}/ns/{namespace}/sa/{account}"))
}

/// Returns the DNS name that an operator's template gives to an ID of [`identify`].
///
/// A template needs `{namespace}`, and each placeholder is one whole label. So no tenant gets the name of another.
#[must_use]
pub fn dns_name(template: &str, id: &str) -> Option<String> {
    let (namespace, account) = id
        .rsplit_once("/sa/")
        .and_then(|(start, account)| Some((start.rsplit('/').next()?, account)))?;
    let labels = template.split('.').map(|label| match label {
        "{namespace}" => Some(namespace),
        "{service_account}" => Some(account).filter(|name| !name.contains('.')),
        fixed => Some(fixed),
    });
    let name = labels.collect::<Option<Vec<_>>>()?.join(".");
    // With a placeholder at the end, a namespace `com` would own that domain.
    let is_bounded = template.contains("{namespace}") && !template.ends_with('}');
    (is_bounded && check_dns_subdomain(&name).is_ok()).then_some(name)
}

/// Counts the requests of each node in the current minute.
#[derive(Debug, Default)]
pub struct SigningRate {
    minute: u64,
    requests: HashMap<String, u32>,
}

impl SigningRate {
    /// Counts one request. Returns false if the node is beyond [`MAX_SVIDS_PER_MINUTE`].
    pub fn admit(&mut self, node: &str, now_ms: u64) -> bool {
        let minute = now_ms / MINUTE_MS;
        if std::mem::replace(&mut self.minute, minute) != minute {
            self.requests.clear();
        }
        let count = self.requests.entry(node.to_owned()).or_default();
        *count = count.saturating_add(1);
        *count <= MAX_SVIDS_PER_MINUTE
    }
}

#[cfg(test)]
mod tests;
