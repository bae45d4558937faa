//! Names the peers that may back a namespace's Services.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::check::{Checked, at};
use super::descriptor::joined;
use super::{
    ApiKind, Crd, Definition, Descriptor, Fault, InKubernetes, Listing, Object, Receivers,
};
use crate::names::{check_cluster_name, check_dns_subdomain};

/// `kind` of a ServiceImportPolicy.
pub const KIND_SERVICE_IMPORT_POLICY: &str = "ServiceImportPolicy";
/// The entry of `services` that stands for all of the namespace.
pub const ALL_SERVICES: &str = "*";

/// Once a namespace has a policy, a peer backs only the Services that a policy allows it.
// No field widens by its absence, so a field that an API server has pruned allows nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ServiceImportPolicySpec {
    /// Names of the peers. This cluster needs no entry.
    #[serde(default)]
    pub clusters: BTreeSet<String>,
    /// Also names all members of this cluster's group in the roster.
    #[serde(
        default,
        rename = "ownGroup",
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub own_group: bool,
    /// Names of the Services that they may back, or `*` for all.
    #[serde(default)]
    pub services: BTreeSet<String>,
}

/// A ServiceImportPolicy manifest, and the value of `clustermesh.io/serviceimportpolicies/v1/<namespace>/<name>`.
pub type ServiceImportPolicyManifest = Object<ServiceImportPolicySpec>;

impl Definition for ServiceImportPolicyManifest {
    const DESCRIPTOR: Descriptor = Descriptor {
        prefix: "clustermesh.io/serviceimportpolicies/v1/",
        kinds: &[ApiKind {
            name: KIND_SERVICE_IMPORT_POLICY,
            plural: "serviceimportpolicies",
            summary: "The peers that may back a namespace's Services",
            kubernetes: InKubernetes::OwnCrd(Crd {
                description: "Names the peers that may back the Services of its namespace.",
                spec: ServiceImportPolicySpec::json_schema,
                columns: &[
                    ("Clusters", ".spec.clusters"),
                    ("Services", ".spec.services"),
                ],
            }),
            ..ApiKind::BASE
        }],
        // A VM applies them to the records that it reads from peers while its servers are down.
        receivers: Receivers::AllNodes,
        listing: Some(Listing {
            summary: "The peers that may back each namespace's Services",
            columns: &["NAMESPACE", "NAME", "PEERS", "SERVICES"],
        }),
    };
    type Stored = Self;

    fn faults(&self) -> Vec<(String, Fault)> {
        Vec::from_iter(check(&self.spec).err())
    }

    fn cells(policy: &Self) -> Vec<String> {
        let mut peers = policy.spec.clusters.clone();
        peers.extend(policy.spec.own_group.then(|| "(own group)".to_owned()));
        vec![
            policy.metadata.namespace.clone(),
            policy.metadata.name.clone(),
            joined(&peers, ","),
            joined(&policy.spec.services, ","),
        ]
    }

    fn details(policy: &Self) -> impl Serialize {
        &policy.spec
    }
}

fn check(spec: &ServiceImportPolicySpec) -> Checked {
    for cluster in &spec.clusters {
        check_cluster_name(cluster).map_err(at("spec.clusters"))?;
    }
    for service in spec.services.iter().filter(|name| *name != ALL_SERVICES) {
        check_dns_subdomain(service).map_err(at("spec.services"))?;
    }
    if spec.services.is_empty() && (spec.own_group || !spec.clusters.is_empty()) {
        let remedy = "must name the Services that the clusters may back, or \"*\" for all";
        return Err(("spec.services".to_owned(), Fault::Check(remedy)));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::manifest::Manifest;

    #[test]
    fn a_slip_is_refused() {
        for (spec, is_taken) in [
            ("{}", true),
            (r#"{"clusters":null,"services":["*"]}"#, true),
            (r#"{"clusters":["west"],"services":["*","cart"]}"#, true),
            (r#"{"ownGroup":true,"services":["*"]}"#, true),
            (r#"{"ownGroup":true}"#, false),
            (r#"{"clusters":["west"]}"#, false),
            (r#"{"clusters":["west"],"services":null}"#, false),
            (r#"{"cluster":["west"],"services":["*"]}"#, false),
            (r#"{"clusters":["*"],"services":["*"]}"#, false),
            (r#"{"clusters":["west"],"services":["cart-*"]}"#, false),
        ] {
            let json = format!(
                r#"{{"apiVersion":"clustermesh.io/v1","kind":"ServiceImportPolicy","metadata":{{"name":"a"}},"spec":{spec}}}"#
            );
            let read = Manifest::from_json(json.as_bytes());
            assert_eq!(read.is_ok(), is_taken, "{spec}: {read:?}");
        }
    }
}
