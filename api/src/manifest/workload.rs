//! The kind `Workload`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::check::{Checked, at};
use super::{
    AnnotationError, ApiKind, Definition, Descriptor, Fault, InKubernetes, KIND_WORKLOAD, Object,
    Receivers, Stored, VISIBILITY_ANNOTATION, Visibility,
};
use crate::{
    names::check_dns_subdomain,
    records::error::IdentityError,
    records::identity::{CLUSTER_LABEL, Identity, NAMESPACE_LABEL, SERVICE_ACCOUNT_LABEL},
};

/// `"false"`: the workload's sockets keep their VIPs for a sidecar, and its node balances the packets that leave the pod.
pub const SOCKET_LB_ANNOTATION: &str = "clustermesh.io/socket-lb";

/// A Workload manifest.
pub type WorkloadManifest = Object<WorkloadSpec>;
/// The value of `clustermesh.io/workloads/v1/<ns>/<name>`.
pub type StoredWorkload = Stored<WorkloadSpec, WorkloadStatus>;

/// A workload: labels (in its metadata) for an endpoint that appears under its namespace and name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct WorkloadSpec {
    /// Service account, part of the identity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_account: Option<String>,
    /// The node that it runs on. Other nodes do not learn of it. Left out: every node may attach it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// `false`: it takes no traffic, whatever the probes say. Left out or `true`: the probes decide.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready: Option<bool>,
    /// The workload is shutting down: it takes no new connections and keeps its open ones.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub terminating: bool,
}

/// Decisions of the server for a workload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkloadStatus {
    /// Security identity.
    pub identity: u32,
}

impl Definition for WorkloadManifest {
    const DESCRIPTOR: Descriptor = Descriptor {
        prefix: "clustermesh.io/workloads/v1/",
        kinds: &[ApiKind {
            name: KIND_WORKLOAD,
            plural: "workloads",
            summary: "A Workload",
            kubernetes: InKubernetes::BuiltIn,
            ..ApiKind::BASE
        }],
        receivers: Receivers::OwnNode,
        listing: None,
    };
    type Stored = StoredWorkload;

    fn faults(&self) -> Vec<(String, Fault)> {
        Vec::from_iter(check(self).err())
    }
}

impl WorkloadManifest {
    /// The labels of its identity in that cluster. Nodes learn of [`VISIBILITY_ANNOTATION`] by one of them.
    ///
    /// # Errors
    /// As [`Identity::of_workload`].
    pub fn identity(&self, cluster: &str) -> Result<Identity, IdentityError> {
        let mut labels = self.metadata.labels.clone();
        let visibility = self.visibility().unwrap_or_default();
        if visibility != Visibility::default() {
            labels.insert(VISIBILITY_ANNOTATION.to_owned(), visibility.to_string());
        }
        let account = self.spec.service_account.as_deref();
        Identity::of_workload(cluster, &self.metadata.namespace, account, &labels)
    }

    /// The value of [`SOCKET_LB_ANNOTATION`], if it has one.
    ///
    /// # Errors
    /// It is no truth value.
    pub fn socket_lb(&self) -> Result<Option<bool>, AnnotationError> {
        let value = self.metadata.annotations.get(SOCKET_LB_ANNOTATION);
        let parse = |value: &String| {
            value.parse().map_err(|_| AnnotationError::Value {
                name: SOCKET_LB_ANNOTATION.to_owned(),
                value: value.clone(),
                expected: "\"true\" or \"false\"",
            })
        };
        value.map(parse).transpose()
    }

    /// Whether [`SOCKET_LB_ANNOTATION`] turns socket load balancing off.
    #[must_use]
    pub fn has_sidecar(&self) -> bool {
        self.socket_lb() == Ok(Some(false))
    }

    fn visibility(&self) -> Result<Visibility, AnnotationError> {
        let value = self.metadata.annotations.get(VISIBILITY_ANNOTATION);
        Visibility::parse(value.map_or("", String::as_str))
    }
}

fn check(workload: &Object<WorkloadSpec>) -> Checked {
    let metadata = &workload.metadata;
    if let Some(account) = &workload.spec.service_account {
        check_dns_subdomain(account).map_err(at("spec.serviceAccount"))?;
    }
    if let Some(node) = &workload.spec.node {
        check_dns_subdomain(node).map_err(at("spec.node"))?;
    }
    for key in [CLUSTER_LABEL, NAMESPACE_LABEL, SERVICE_ACCOUNT_LABEL] {
        if metadata.labels.contains_key(key) {
            return Err((
                "metadata.labels".to_owned(),
                Fault::ReservedLabel(key.to_owned()),
            ));
        }
    }
    // Only the server knows the cluster's name. A name of maximum length shows whether the labels always fit.
    let cluster = "c".repeat(crate::limits::MAX_CLUSTER_NAME_BYTES);
    workload.visibility().map_err(at("metadata.annotations"))?;
    workload.socket_lb().map_err(at("metadata.annotations"))?;
    workload
        .identity(&cluster)
        .map(|_| ())
        .map_err(at("metadata.labels"))
}
