//! Egress gateways: which pods reach which outside networks by way of which nodes.

use std::net::{IpAddr, SocketAddr};

use ipnetwork::IpNetwork;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::cilium_egress::CiliumEgressGatewayPolicy;
use super::descriptor::joined;
use super::{
    ApiKind, CILIUM_API_VERSION, Crd, Definition, Descriptor, Fault, InKubernetes,
    KIND_CILIUM_EGRESS_POLICY, KIND_CLUSTER_EGRESS_POLICY, KIND_EGRESS_GATEWAY_POLICY,
    LabelSelector, Listing, ManifestError, Object, Receivers, Scope, Stored, check,
};

/// The selected pods reach these destinations through a gateway, or not at all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct EgressGatewayPolicySpec {
    /// Pods that it is for, in all clusters; empty = all of the namespace.
    #[serde(default)]
    pub pod_selector: LabelSelector,
    /// Pods of a policy for the whole cluster: those that any of these selects.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub selectors: Vec<EgressPods>,
    /// Outside networks. Pods, services and nodes of the mesh are never included.
    #[serde(rename = "destinationCIDRs", default)]
    #[schemars(with = "Vec<String>", length(min = 1))]
    pub destination_cidrs: Vec<IpNetwork>,
    /// Parts of these networks that are excluded.
    #[serde(
        rename = "excludedCIDRs",
        default,
        skip_serializing_if = "Vec::is_empty"
    )]
    #[schemars(with = "Vec<String>")]
    pub excluded_cidrs: Vec<IpNetwork>,
    /// Gateways in order of preference. The first one that is alive is used.
    #[serde(default)]
    #[schemars(length(min = 1))]
    pub gateways: Vec<EgressGateway>,
    /// Addresses that the gateways share, one per family. One gateway at a time has them. Left out: each has its own.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpAddr>,
    /// Each node chooses its own gateway among them, instead of all using the first one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub spread: bool,
    /// TCP ports within the outside networks. A gateway that reaches none of them is used only where no other one is left.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub checks: Vec<SocketAddr>,
}

/// Pods of some namespaces.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct EgressPods {
    /// Their labels, or their namespace as `io.kubernetes.pod.namespace`.
    #[serde(default)]
    pub pod_selector: LabelSelector,
    /// Labels of their namespaces; left out: all namespaces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace_selector: Option<LabelSelector>,
    /// Labels of the nodes on which they run; left out: all nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_selector: Option<LabelSelector>,
    /// Their identities; empty = all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub identities: Vec<u32>,
}

/// One gateway by its name, or several by their labels.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct EgressGateway {
    /// Cluster of the nodes; left out: the one in which the policy stands.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// Name of the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Labels of the nodes; they are used in the order of their names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_selector: Option<LabelSelector>,
    /// Addresses of the node that outgoing packets get as their source, at most one per family. Left out: the address
    /// of the device by which they leave.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpAddr>,
    /// The EgressIPPool that gives each of the nodes its own address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// A network device of each of the nodes. Outgoing packets get its first address as their source, by whatever device they
    /// leave.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interface: Option<String>,
}

/// The server's choice of gateways for a policy. All nodes follow it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EgressGatewayPolicyStatus {
    /// The gateways that exist, in order of preference. Of gateways that share an address, only the one that has it.
    pub gateways: Vec<PlannedGateway>,
    /// Names of the nodes that may have the shared address next, in order, of the same cluster.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub next: Vec<String>,
}

/// A node that serves a policy.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PlannedGateway {
    /// Its cluster.
    pub cluster: String,
    /// Its name.
    pub node: String,
    /// See [`EgressGateway::addresses`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpAddr>,
    /// See [`EgressGateway::interface`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interface: Option<String>,
}

/// An EgressGatewayPolicy manifest.
pub type EgressGatewayPolicyManifest = Object<EgressGatewayPolicySpec>;
/// The value of `clustermesh.io/egressgatewaypolicies/v1/<ns>/<name>`.
pub type StoredEgressGatewayPolicy = Stored<EgressGatewayPolicySpec, EgressGatewayPolicyStatus>;

impl Object<EgressGatewayPolicySpec> {
    /// Its namespace; empty if it is for all.
    #[must_use]
    pub fn namespace(&self) -> &str {
        if self.kind == KIND_CLUSTER_EGRESS_POLICY {
            ""
        } else {
            &self.metadata.namespace
        }
    }
}

impl EgressGatewayPolicySpec {
    /// The pods that it selects, for people.
    #[must_use]
    pub fn pods_text(&self) -> String {
        if self.selectors.is_empty() {
            return self.pod_selector.to_string();
        }
        let texts = self.selectors.iter().map(|pods| {
            let mut text = pods.pod_selector.to_string();
            if !pods.identities.is_empty() {
                text += &format!(" with identity {}", joined(&pods.identities, " or "));
            }
            if let Some(namespaces) = &pods.namespace_selector {
                text += &format!(" in namespaces {namespaces}");
            }
            if let Some(nodes) = &pods.node_selector {
                text += &format!(" on nodes {nodes}");
            }
            text
        });
        joined(texts, "; ")
    }
}

impl Definition for EgressGatewayPolicyManifest {
    const DESCRIPTOR: Descriptor = Descriptor {
        prefix: "clustermesh.io/egressgatewaypolicies/v1/",
        kinds: &[
            ApiKind {
                name: KIND_EGRESS_GATEWAY_POLICY,
                plural: "egressgatewaypolicies",
                short_names: &["egp"],
                summary: "A policy for egress gateways",
                kubernetes: InKubernetes::OwnCrd(Crd {
                    description: "Pods of this namespace reach some outside networks through gateways, or not at all. Annotations of the \
                        Namespace grant the nodes (clustermesh.io/egress-gateways) and pools (clustermesh.io/egress-pools) that it \
                        may name. The controller refuses addresses, checks, cluster, interface and nodeSelector here.",
                    spec: namespaced_schema,
                    columns: &[("Destinations", ".spec.destinationCIDRs")],
                }),
                ..ApiKind::BASE
            },
            ApiKind {
                name: KIND_CLUSTER_EGRESS_POLICY,
                plural: "clusteregressgatewaypolicies",
                scope: Scope::Cluster,
                summary: "A policy for egress gateways of the whole cluster, or a CiliumEgressGatewayPolicy",
                kubernetes: InKubernetes::OwnCrd(Crd {
                    description: "Pods of any namespace reach some outside networks through gateways, or not at all.",
                    spec: clusterwide_schema,
                    columns: &[("Destinations", ".spec.destinationCIDRs")],
                }),
                ..ApiKind::BASE
            },
            ApiKind {
                name: KIND_CILIUM_EGRESS_POLICY,
                plural: "ciliumegressgatewaypolicies",
                short_names: &["cegp"],
                version: CILIUM_API_VERSION,
                scope: Scope::Cluster,
                kubernetes: InKubernetes::ForeignCrd,
                translated_to: Some(KIND_CLUSTER_EGRESS_POLICY),
                ..ApiKind::BASE
            },
        ],
        receivers: Receivers::AllNodes,
        listing: Some(Listing {
            summary: "Policies of this cluster for egress gateways",
            columns: &["NAMESPACE", "NAME", "PODS", "DESTINATIONS", "GATEWAYS"],
        }),
    };
    type Stored = StoredEgressGatewayPolicy;

    fn faults(&self) -> Vec<(String, Fault)> {
        Vec::from_iter(check::egress::check(self).err())
    }

    fn read(json: &[u8], kind: &ApiKind, object: String) -> Result<Self, ManifestError> {
        if kind.name != KIND_CILIUM_EGRESS_POLICY {
            return check::read_strictly(json, kind, object);
        }
        let policy: CiliumEgressGatewayPolicy = check::read_strictly(json, kind, object.clone())?;
        let invalid = |(field, fault)| ManifestError::Invalid {
            object,
            field,
            fault,
        };
        policy.translated().map_err(invalid)
    }

    fn cells(Stored { object, status }: &Self::Stored) -> Vec<String> {
        let name = |gateway: &PlannedGateway| format!("{}/{}", gateway.cluster, gateway.node);
        vec![
            object.namespace().to_owned(),
            object.metadata.name.clone(),
            object.spec.pods_text(),
            joined(&object.spec.destination_cidrs, ","),
            joined(status.gateways.iter().map(name), ","),
        ]
    }

    fn details(Stored { object, status }: &Self::Stored) -> impl Serialize {
        #[derive(Serialize)]
        struct Details<'a> {
            spec: &'a EgressGatewayPolicySpec,
            gateways: &'a [PlannedGateway],
        }
        Details {
            spec: &object.spec,
            gateways: &status.gateways,
        }
    }
}

/// The schema of a policy that does not have the field `foreign` of the other scope.
fn schema(generator: &mut SchemaGenerator, foreign: &str, required: &[&str]) -> Schema {
    let mut schema = EgressGatewayPolicySpec::json_schema(generator);
    if let Some(Value::Object(fields)) = schema.get_mut("properties") {
        fields.remove(foreign);
    }
    schema.insert("required".to_owned(), json!(required));
    schema
}

/// It keeps the operators' fields. The API server would drop them silently otherwise, which changes the meaning.
fn namespaced_schema(generator: &mut SchemaGenerator) -> Schema {
    let mut schema = schema(generator, "selectors", &["destinationCIDRs", "gateways"]);
    if let Some(gateway) = schema.pointer_mut("/properties/gateways/items") {
        gateway["required"] = json!(["node"]);
    }
    schema
}

fn clusterwide_schema(generator: &mut SchemaGenerator) -> Schema {
    schema(
        generator,
        "podSelector",
        &["destinationCIDRs", "gateways", "selectors"],
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_stays_as_it_is() {
        let json = r#"{"apiVersion":"clustermesh.io/v1","kind":"EgressGatewayPolicy","metadata":{"name":"billing","namespace":"shop"},"spec":{"podSelector":{"matchLabels":{"app":"billing"}},"destinationCIDRs":["203.0.113.0/24"],"gateways":[{"node":"gw1"}]},"status":{"gateways":[{"cluster":"a","node":"gw1"}]}}"#;
        let stored = StoredEgressGatewayPolicy::decode(json.as_bytes()).unwrap();
        assert_eq!(stored.encode(), json);
    }
}
