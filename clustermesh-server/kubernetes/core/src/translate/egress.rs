//! Egress policies that the owners of a namespace write. Annotations of the Namespace say what these may name, because its owners
//! cannot change that object.

use std::collections::BTreeSet;

use clustermesh_api::manifest::{
    API_VERSION, EgressGateway, EgressGatewayPolicySpec, KIND_EGRESS_GATEWAY_POLICY, Manifest,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube_core::DynamicObject;
use serde_json::json;

use super::{LeftOut, metadata};

/// Names of nodes, with commas between them.
const NODES_ANNOTATION: &str = "clustermesh.io/egress-gateways";
/// Names of pools, in the same way.
const POOLS_ANNOTATION: &str = "clustermesh.io/egress-pools";
/// Destinations and exclusions of one policy. All namespaces share the nodes' room for these.
const RANGES_MAX: usize = 16;

/// The gateways and pools that policies of one namespace may use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EgressGrant {
    nodes: BTreeSet<String>,
    pools: BTreeSet<String>,
}

impl EgressGrant {
    /// Reads the annotations of a Namespace.
    #[must_use]
    pub fn of(namespace: &ObjectMeta) -> Self {
        let names = |key: &str| {
            let annotations = namespace.annotations.as_ref();
            let list = annotations.and_then(|all| all.get(key)).into_iter();
            let names = list.flat_map(|list| list.split(',')).map(str::trim);
            let names = names.filter(|name| !name.is_empty());
            names.map(str::to_owned).collect()
        };
        Self {
            nodes: names(NODES_ANNOTATION),
            pools: names(POOLS_ANNOTATION),
        }
    }

    /// Translates a policy of this namespace for the mesh.
    ///
    /// # Errors
    /// It is invalid, or names something that is not granted.
    pub fn policy(&self, object: &DynamicObject) -> Result<Manifest, LeftOut> {
        let manifest = json!({
            "apiVersion": API_VERSION, "kind": KIND_EGRESS_GATEWAY_POLICY,
            "metadata": metadata(&object.metadata), "spec": object.data["spec"],
        });
        self.read(manifest.to_string().as_bytes())
    }

    /// Reads a manifest of such a policy.
    ///
    /// # Errors
    /// As [`Self::policy`].
    pub fn read(&self, json: &[u8]) -> Result<Manifest, LeftOut> {
        let manifest = Manifest::from_json(json);
        let manifest = manifest.map_err(|error| LeftOut::Refused(error.to_string()))?;
        if let Manifest::EgressGatewayPolicy(policy) = &manifest {
            self.check(&policy.spec).map_err(LeftOut::Refused)?;
        }
        Ok(manifest)
    }

    fn check(&self, spec: &EgressGatewayPolicySpec) -> Result<(), String> {
        let for_operators = |field: &str| {
            format!(
                "only operators may write `{field}`; name each gateway by `node`, and its addresses by `pool`"
            )
        };
        if !spec.addresses.is_empty() {
            return Err(for_operators("addresses"));
        }
        // The gateway's host would connect to these, and other policies' checks would wait for them.
        if !spec.checks.is_empty() {
            return Err("only operators may write `checks`; leave them out".to_owned());
        }
        let ranges = spec.destination_cidrs.len() + spec.excluded_cidrs.len();
        if ranges > RANGES_MAX {
            return Err(format!(
                "it has {ranges} destinations and exclusions, and only operators may write more than {RANGES_MAX}; name wider ones"
            ));
        }
        for gateway in &spec.gateways {
            // Each field is named, so that a new one needs a decision here.
            let EgressGateway {
                cluster,
                node,
                node_selector,
                addresses,
                pool,
                interface,
            } = gateway;
            let others = [
                ("cluster", cluster.is_some()),
                ("nodeSelector", node_selector.is_some()),
                ("addresses", !addresses.is_empty()),
                ("interface", interface.is_some()),
            ];
            if let Some((field, _)) = others.into_iter().find(|(_, is_given)| *is_given) {
                return Err(for_operators(field));
            }
            for (what, name, granted, annotation) in [
                ("gateway", node, &self.nodes, NODES_ANNOTATION),
                ("pool", pool, &self.pools, POOLS_ANNOTATION),
            ] {
                if let Some(name) = name.as_ref().filter(|name| !granted.contains(*name)) {
                    return Err(format!(
                        "the namespace may not use the {what} {name}; an operator can add it to the Namespace's annotation {annotation}"
                    ));
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value};

    use super::*;

    #[test]
    fn owners_may_name_only_what_their_namespace_was_granted() {
        let annotations = json!({NODES_ANNOTATION: " gw1,gw2 ,", POOLS_ANNOTATION: "bank"});
        let grant = EgressGrant::of(&from_value(json!({"annotations": annotations})).unwrap());
        let translated = |grant: &EgressGrant, gateway: Value, shared: Value| {
            let object = json!({"metadata": {"namespace": "shop", "name": "billing"}, "spec": {
                "destinationCIDRs": ["203.0.113.0/24"], "gateways": [gateway], "addresses": shared}});
            grant.policy(&from_value(object).unwrap())
        };
        for gateway in [
            json!({"node": "gw1"}),
            json!({"node": "gw2", "pool": "bank"}),
        ] {
            let manifest = translated(&grant, gateway.clone(), json!([])).unwrap();
            assert_eq!(manifest.kind(), KIND_EGRESS_GATEWAY_POLICY);
            assert_eq!(manifest.namespace(), "shop");
            assert!(translated(&EgressGrant::default(), gateway, json!([])).is_err());
        }
        let address = json!(["198.51.100.7"]);
        for (gateway, shared, cause) in [
            (json!({"node": "gw3"}), json!([]), NODES_ANNOTATION),
            (
                json!({"node": "gw1", "pool": "tax"}),
                json!([]),
                POOLS_ANNOTATION,
            ),
            (
                json!({"node": "gw1", "cluster": "west"}),
                json!([]),
                "write `cluster`",
            ),
            (
                json!({"nodeSelector": {"matchLabels": {"a": "b"}}}),
                json!([]),
                "write `nodeSelector`",
            ),
            (
                json!({"node": "gw1", "interface": "eth1"}),
                json!([]),
                "write `interface`",
            ),
            (
                json!({"node": "gw1", "addresses": address}),
                json!([]),
                "write `addresses`",
            ),
            (json!({"node": "gw1"}), address.clone(), "write `addresses`"),
            (json!({}), json!([]), "node"),
        ] {
            let refusal = translated(&grant, gateway, shared).unwrap_err().to_string();
            assert!(refusal.contains(cause), "{refusal}");
        }
        let many: Vec<String> = (0..RANGES_MAX)
            .map(|last| format!("203.0.113.{last}/32"))
            .collect();
        for (field, value) in [
            ("checks", json!(["203.0.113.99:443"])),
            ("excludedCIDRs", json!(many)),
        ] {
            let spec = json!({"destinationCIDRs": ["203.0.113.0/24"], "gateways": [{"node": "gw1"}], field: value});
            let object =
                json!({"metadata": {"namespace": "shop", "name": "billing"}, "spec": spec});
            let refusal = grant.policy(&from_value(object).unwrap()).unwrap_err();
            assert!(refusal.to_string().contains("only operators"), "{refusal}");
        }
    }
}
