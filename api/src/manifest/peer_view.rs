//! Limits which records of this cluster another one may see.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

use super::check::{Checked, at, check_labels};
use super::descriptor::{joined, label_texts};
use super::{
    ApiKind, Crd, Definition, Descriptor, Fault, InKubernetes, KIND_PEER_VIEW, Listing, Object,
    Receivers, Scope,
};
use crate::{keys::Kind, names::check_dns_label};

/// The part of this cluster's shared records that another cluster may see. The manifest is named after that cluster. A
/// field that is left out limits nothing; an empty list lets nothing through.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
// YAML reads a list that lost its last entry as null, which must not lift the limit. The API server would drop a null that is not
// `nullable` from a new object, and `kubectl apply` turns it into the removal of the field.
#[schemars(extend("x-kubernetes-validations" = [stays("kinds", NONE), stays("namespaces", NONE), stays("selector", "{} for any labels")]))]
pub struct PeerViewSpec {
    /// Kinds of records. Machines are always visible, because without them the other cluster accepts no address.
    #[serde(
        default,
        deserialize_with = "not_null",
        skip_serializing_if = "Option::is_none"
    )]
    #[schemars(extend("nullable" = true))]
    pub kinds: Option<BTreeSet<Kind>>,
    /// Namespaces of identities, addresses, services and endpoints. Machines have none.
    #[serde(
        default,
        deserialize_with = "not_null",
        skip_serializing_if = "Option::is_none"
    )]
    #[schemars(extend("nullable" = true))]
    pub namespaces: Option<BTreeSet<String>>,
    /// Labels that a Workload or Service must have, all of them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("nullable" = true))]
    pub selector: BTreeMap<String, String>,
}

impl PeerViewSpec {
    /// Whether the peer sees the backends of a Service.
    #[must_use]
    pub fn shows_service(&self, namespace: &str, labels: &BTreeMap<String, String>) -> bool {
        let (kinds, namespaces) = (self.kinds.as_ref(), self.namespaces.as_ref());
        let mut wanted = self.selector.iter();
        kinds.is_none_or(|all| all.contains(&Kind::Services) || all.contains(&Kind::EndpointSlices))
            && namespaces.is_none_or(|all| all.contains(namespace))
            && wanted.all(|(key, value)| labels.get(key) == Some(value))
    }
}

const NONE: &str = "[] for none";

/// The rule of the CRD that no update removes a limit.
fn stays(field: &str, instead: &str) -> Value {
    json!({
        "rule": format!("has(self.{field}) || !has(oldSelf.{field})"),
        "message": format!("without {field} the peer would see all: write {instead}, or delete the PeerView and create it again"),
    })
}

/// YAML reads a list that lost its last entry as null. Refuse it, or it would suddenly limit nothing.
fn not_null<'de, D, T>(deserializer: D) -> Result<Option<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de>,
{
    T::deserialize(deserializer).map(Some)
}

/// A PeerView manifest, and the value of `clustermesh.io/peerviews/v1/<cluster>`.
pub type PeerViewManifest = Object<PeerViewSpec>;

impl Definition for PeerViewManifest {
    const DESCRIPTOR: Descriptor = Descriptor {
        prefix: "clustermesh.io/peerviews/v1/",
        kinds: &[ApiKind {
            name: KIND_PEER_VIEW,
            plural: "peerviews",
            scope: Scope::NamedCluster,
            summary: "Limits on what a peer may see",
            kubernetes: InKubernetes::OwnCrd(Crd {
                description: "Restricts which records of this cluster the peer of this name can read.",
                spec: PeerViewSpec::json_schema,
                columns: &[("Namespaces", ".spec.namespaces"), ("Kinds", ".spec.kinds")],
            }),
            ..ApiKind::BASE
        }],
        receivers: Receivers::Servers,
        listing: Some(Listing {
            summary: "Limits on what peers may see of this cluster",
            columns: &["NAMESPACES", "KINDS", "LABELS"],
        }),
    };
    type Stored = Self;

    fn faults(&self) -> Vec<(String, Fault)> {
        Vec::from_iter(check(&self.spec).err())
    }

    fn cells(view: &Self) -> Vec<String> {
        fn limited(names: Option<&BTreeSet<impl Display>>) -> String {
            match names {
                None => "all".to_owned(),
                Some(names) if names.is_empty() => "none".to_owned(),
                Some(names) => joined(names, ","),
            }
        }
        vec![
            limited(view.spec.namespaces.as_ref()),
            limited(view.spec.kinds.as_ref()),
            label_texts(&view.spec.selector).join(","),
        ]
    }

    fn details(view: &Self) -> impl Serialize {
        /// Fields without a limit are absent.
        #[derive(Serialize)]
        struct Details<'a> {
            #[serde(skip_serializing_if = "Option::is_none")]
            namespaces: Option<&'a BTreeSet<String>>,
            #[serde(skip_serializing_if = "Option::is_none")]
            kinds: Option<&'a BTreeSet<Kind>>,
            #[serde(skip_serializing_if = "Vec::is_empty")]
            selector: Vec<String>,
        }
        Details {
            namespaces: view.spec.namespaces.as_ref(),
            kinds: view.spec.kinds.as_ref(),
            selector: label_texts(&view.spec.selector),
        }
    }
}

fn check(spec: &PeerViewSpec) -> Checked {
    for namespace in spec.namespaces.iter().flatten() {
        check_dns_label(namespace).map_err(at("spec.namespaces"))?;
    }
    check_labels("spec.selector", &spec.selector)
}

#[cfg(test)]
mod tests {
    use crate::manifest::Manifest;

    #[test]
    fn a_list_is_left_out_or_there_and_never_null() {
        for (spec, is_taken) in [
            ("{}", true),
            (r#"{"namespaces":[]}"#, true),
            (r#"{"namespaces":["shop"],"kinds":["ip"]}"#, true),
            (r#"{"namespaces":null}"#, false),
            (r#"{"kinds":null}"#, false),
            (r#"{"kinds":["pods"]}"#, false),
            (r#"{"namespaces":["No such name"]}"#, false),
        ] {
            let json = format!(
                r#"{{"apiVersion":"clustermesh.io/v1","kind":"PeerView","metadata":{{"name":"west"}},"spec":{spec}}}"#
            );
            let read = Manifest::from_json(json.as_bytes());
            assert_eq!(read.is_ok(), is_taken, "{spec}: {read:?}");
        }
    }
}
