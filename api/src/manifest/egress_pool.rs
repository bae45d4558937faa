//! The kind `EgressIPPool`.

use ipnetwork::IpNetwork;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::check::{Checked, at_most, egress::is_unusable};
use super::descriptor::joined;
use super::{
    ApiKind, Crd, Definition, Descriptor, Fault, InKubernetes, KIND_EGRESS_IP_POOL, Listing,
    Object, Receivers, Scope,
};
use crate::limits::MAX_POLICY_TERMS;

/// Addresses for egress gateways.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("required" = ["cidrs"]))]
pub struct EgressIpPoolSpec {
    /// Ranges that nobody else uses.
    #[serde(default)]
    #[schemars(with = "Vec<String>", length(min = 1))]
    pub cidrs: Vec<IpNetwork>,
}

/// An EgressIPPool manifest, and the value of `clustermesh.io/egressippools/v1/<name>`.
pub type EgressIpPoolManifest = Object<EgressIpPoolSpec>;

impl Definition for EgressIpPoolManifest {
    const DESCRIPTOR: Descriptor = Descriptor {
        prefix: "clustermesh.io/egressippools/v1/",
        kinds: &[ApiKind {
            name: KIND_EGRESS_IP_POOL,
            plural: "egressippools",
            scope: Scope::Cluster,
            summary: "Addresses for egress gateways",
            kubernetes: InKubernetes::OwnCrd(Crd {
                description: "Egress IPs. Each gateway that names the pool gets its own address from it.",
                spec: EgressIpPoolSpec::json_schema,
                columns: &[("CIDRs", ".spec.cidrs")],
            }),
            ..ApiKind::BASE
        }],
        receivers: Receivers::Servers,
        listing: Some(Listing {
            summary: "Addresses of this cluster for egress gateways",
            columns: &["NAME", "CIDRS"],
        }),
    };
    type Stored = Self;

    fn faults(&self) -> Vec<(String, Fault)> {
        Vec::from_iter(check("spec.cidrs", &self.spec.cidrs).err())
    }

    fn cells(pool: &Self) -> Vec<String> {
        vec![pool.metadata.name.clone(), joined(&pool.spec.cidrs, ",")]
    }

    fn details(pool: &Self) -> impl Serialize {
        json!({"cidrs": pool.spec.cidrs})
    }
}

fn check(field: &str, ranges: &[IpNetwork]) -> Checked {
    if ranges.is_empty() {
        return Err((field.to_owned(), Fault::Empty));
    }
    at_most(field, ranges.len(), MAX_POLICY_TERMS)?;
    match ranges.iter().find(|range| is_unusable(range.network())) {
        Some(range) => Err((field.to_owned(), Fault::NoSource(range.network()))),
        None => Ok(()),
    }
}
