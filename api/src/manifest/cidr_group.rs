//! Cilium's `CiliumCIDRGroup`: ranges of addresses that policies name together.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::descriptor::label_texts;
use super::{
    ApiKind, CILIUM_API_VERSION, CiliumCidr, Definition, Descriptor, Fault, InKubernetes,
    LabelSelector, Listing, Object, Receivers, Scope, cilium_label_key,
};

/// Ranges of addresses outside the mesh.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CidrGroupSpec {
    /// The ranges.
    #[serde(
        default,
        rename = "externalCIDRs",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub external_cidrs: Vec<String>,
}

/// A `CiliumCIDRGroup`, and the value of `clustermesh.io/cidrgroups/v1/<name>`.
pub type CidrGroupManifest = Object<CidrGroupSpec>;

impl Definition for CidrGroupManifest {
    const DESCRIPTOR: Descriptor = Descriptor {
        prefix: "clustermesh.io/cidrgroups/v1/",
        kinds: &[ApiKind {
            name: "CiliumCIDRGroup",
            plural: "ciliumcidrgroups",
            short_names: &["ccg"],
            version: CILIUM_API_VERSION,
            other_versions: &["cilium.io/v2alpha1"],
            scope: Scope::Cluster,
            summary: "A CiliumCIDRGroup",
            kubernetes: InKubernetes::ForeignCrd,
            is_selected_by_labels: true,
            ..ApiKind::BASE
        }],
        receivers: Receivers::AllNodes,
        listing: Some(Listing {
            summary: "Address ranges that policies of this cluster name together",
            columns: &["NAME", "LABELS", "RANGES"],
        }),
    };
    type Stored = Self;

    fn faults(&self) -> Vec<(String, Fault)> {
        let is_range = |cidr: &str| {
            CiliumCidr::default()
                .within_group(cidr)
                .block()
                .ranges()
                .is_some()
        };
        let mut cidrs = self.spec.external_cidrs.iter().enumerate();
        let wrong = cidrs.find(|(_, cidr)| !is_range(cidr));
        Vec::from_iter(wrong.map(|(index, cidr)| {
            (
                format!("spec.externalCIDRs[{index}]"),
                Fault::Range(cidr.clone()),
            )
        }))
    }

    fn cells(group: &Self) -> Vec<String> {
        vec![
            group.metadata.name.clone(),
            label_texts(&group.metadata.labels).join(","),
            group.spec.external_cidrs.join(", "),
        ]
    }

    fn details(group: &Self) -> impl Serialize {
        json!({"labels": group.metadata.labels, "ranges": group.spec.external_cidrs})
    }
}

impl CiliumCidr {
    /// Whether it names groups in place of a range.
    #[must_use]
    pub const fn names_groups(&self) -> bool {
        self.cidr_group_ref.is_some() || self.cidr_group_selector.is_some()
    }

    /// Whether it means the group with this name and these labels.
    #[must_use]
    pub fn means_group(&self, name: &str, labels: &BTreeMap<String, String>) -> bool {
        let label = |key: &str| labels.get(cilium_label_key(key)).map(String::as_str);
        let is_selected = |selector: &LabelSelector| selector.matches(label);
        self.cidr_group_ref.as_deref() == Some(name)
            || self.cidr_group_selector.as_ref().is_some_and(is_selected)
    }

    /// The same exceptions from one range of a group.
    #[must_use]
    pub fn within_group(&self, cidr: &str) -> Self {
        Self {
            cidr: cidr.to_owned(),
            except: self.except.clone(),
            ..Self::default()
        }
    }
}
