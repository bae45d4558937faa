//! `authentication.mode: required`, and SPIFFE IDs as the peers of a rule.

use serde_json::{Value, json};

use super::{
    CiliumEgress, CiliumEntity, CiliumIngress, CiliumPortRule, CiliumRule, CiliumSide,
    cilium_label_key,
};
use crate::limits::MAX_POLICY_TERMS;
use crate::manifest::{LabelOperator, LabelRequirement, LabelSelector};
use crate::records::{CLUSTER_LABEL, NAMESPACE_LABEL, SERVICE_ACCOUNT_LABEL};

/// The key of a term whose values are SPIFFE IDs. It is in `matchExpressions`, because Cilium's CRD limits `matchLabels` to the
/// values of labels.
pub const SPIFFE_ID_LABEL: &str = "clustermesh.io/spiffe-id";
/// The account in the SPIFFE ID of a Workload that names none.
const DEFAULT_ACCOUNT: &str = "default";

pub(super) fn is_required(authentication: Option<&Value>) -> bool {
    authentication.is_some_and(|of| of["mode"] == "required")
}

fn has_pods(entity: &CiliumEntity) -> bool {
    use CiliumEntity::{All, Cluster, ClusterMesh};
    matches!(entity, All | Cluster | ClusterMesh)
}

impl CiliumSide<'_> {
    /// Whether mTLS can serve the rule. Only workloads have SVIDs, and the resolver forwards queries in clear text.
    pub(super) fn can_use_mtls(&self) -> bool {
        let names_addresses = self.cidr.is_some()
            || self.cidr_set.is_some()
            || self.names.is_some()
            || self.services.is_some()
            || self.nodes.is_some()
            || !self.entities.into_iter().flatten().all(has_pods);
        let mut rules = self.ports.iter().filter_map(|ports| ports.rules.as_ref());
        let is_for_dns = rules.any(|rules| !rules["dns"].is_null());
        !self.is_deny && self.icmps.is_none() && !names_addresses && !is_for_dns
    }
}

impl CiliumRule {
    /// The connections that must use mTLS, as a rule without conditions on requests.
    #[must_use]
    pub fn authenticated(&self) -> Option<Self> {
        let plain = |rules: &[CiliumPortRule]| {
            let plain = rules.iter().map(|rule| CiliumPortRule {
                ports: rule.ports.clone(),
                ..CiliumPortRule::default()
            });
            plain.collect()
        };
        let mut rule = Self::default();
        let ingress = self.ingress.iter();
        for of in ingress.filter(|of| is_required(of.authentication.as_ref())) {
            let to_ports = plain(&of.to_ports);
            rule.ingress.push(CiliumIngress {
                to_ports,
                ..of.clone()
            });
        }
        let egress = self.egress.iter();
        for of in egress.filter(|of| is_required(of.authentication.as_ref())) {
            let to_ports = plain(&of.to_ports);
            rule.egress.push(CiliumEgress {
                to_ports,
                ..of.clone()
            });
        }
        let is_enforced = rule.sides().iter().any(|side| side.requires_mtls);
        (is_enforced && self.endpoint_selector.is_some()).then_some(rule)
    }

    /// Returns the IDs whose trust domain has a dot. No cluster's name has one, so they select nobody.
    pub(super) fn ids_of_no_cluster(&self) -> Vec<String> {
        let sides = self.sides();
        let selectors = sides.iter().filter_map(|side| side.endpoints).flatten();
        let terms = selectors.flat_map(|of| &of.match_expressions);
        terms
            .filter(|term| cilium_label_key(&term.key) == SPIFFE_ID_LABEL)
            .flat_map(|term| &term.values)
            .filter(|id| {
                id.split('/')
                    .nth(2)
                    .is_some_and(|domain| domain.contains('.'))
            })
            .cloned()
            .collect()
    }

    /// Replaces SPIFFE IDs by the labels that they stand for. Only a certificate proves an ID, so a rule that allows one requires mTLS.
    pub(super) fn lower_spiffe_ids(&mut self) {
        let allowed = self.ingress.iter_mut();
        let allowed = allowed.map(|of| (&mut of.from_endpoints, &mut of.authentication));
        let egress = self.egress.iter_mut();
        let egress = egress.map(|of| (&mut of.to_endpoints, &mut of.authentication));
        for (endpoints, authentication) in allowed.chain(egress) {
            if lower(endpoints) {
                authentication.get_or_insert_with(|| json!({"mode": "required"}));
            }
        }
        let denied = self
            .ingress_deny
            .iter_mut()
            .map(|of| &mut of.from_endpoints);
        for endpoints in denied.chain(self.egress_deny.iter_mut().map(|of| &mut of.to_endpoints)) {
            lower(endpoints);
        }
    }
}

/// Returns whether there were any IDs.
fn lower(endpoints: &mut Option<Vec<LabelSelector>>) -> bool {
    let Some(selectors) = endpoints else {
        return false;
    };
    let mut has_ids = false;
    for selector in std::mem::take(selectors) {
        let by_labels = by_labels(&selector);
        has_ids |= by_labels.is_some();
        selectors.extend(by_labels.unwrap_or_else(|| vec![selector]));
    }
    has_ids
}

/// `None` for a selector without valid IDs. The check refuses one that keeps the key.
fn by_labels(selector: &LabelSelector) -> Option<Vec<LabelSelector>> {
    let mut terms = selector.match_expressions.iter();
    let at = terms.position(|term| cilium_label_key(&term.key) == SPIFFE_ID_LABEL)?;
    let mut rest = selector.clone();
    let ids = rest.match_expressions.remove(at);
    if ids.operator != LabelOperator::In || !(1..=MAX_POLICY_TERMS).contains(&ids.values.len()) {
        return None;
    }
    let is = |key: &str, value: Option<&str>| LabelRequirement {
        key: key.to_owned(),
        operator: value.map_or(LabelOperator::DoesNotExist, |_| LabelOperator::In),
        values: value.map(str::to_owned).into_iter().collect(),
    };
    let mut all = Vec::new();
    for id in &ids.values {
        let parts: Vec<&str> = id.strip_prefix("spiffe://")?.split('/').collect();
        let [domain, "ns", namespace, "sa", account] = parts[..] else {
            return None;
        };
        let unnamed = (account == DEFAULT_ACCOUNT).then_some(None);
        for account in [Some(account)].into_iter().chain(unnamed) {
            let mut one = rest.clone();
            one.match_expressions.extend([
                is(CLUSTER_LABEL, Some(domain)),
                is(NAMESPACE_LABEL, Some(namespace)),
                is(SERVICE_ACCOUNT_LABEL, account),
            ]);
            all.push(one);
        }
    }
    Some(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::Manifest;

    fn read(field: &str, rule: &Value) -> Result<Manifest, String> {
        let json = json!({"apiVersion": "cilium.io/v2", "kind": "CiliumNetworkPolicy", "metadata": {"name": "a"},
            "spec": {"endpointSelector": {}, field: [rule]}});
        Manifest::from_json(json.to_string().as_bytes()).map_err(|error| error.to_string())
    }

    fn named(operator: &str, id: &str) -> Value {
        let term = json!({"key": SPIFFE_ID_LABEL, "operator": operator, "values": [id]});
        json!({"fromEndpoints": [{"matchExpressions": [term]}]})
    }

    #[test]
    fn ids_and_modes_of_authentication_are_read() {
        let id = named("In", "spiffe://west/ns/shop/sa/web");
        read("ingress", &id).unwrap();
        read("ingressDeny", &id).unwrap();
        for mode in ["required", "disabled"] {
            let rule = json!({"fromEndpoints": [{}], "authentication": {"mode": mode}});
            read("ingress", &rule).unwrap();
        }
    }

    #[test]
    fn a_term_that_is_no_list_of_ids_is_refused() {
        for rule in [
            named("In", "web"),
            named("In", "spiffe://west/web"),
            named("NotIn", "spiffe://west/ns/shop/sa/web"),
            json!({"fromEndpoints": [{"matchLabels": {SPIFFE_ID_LABEL: "web"}}]}),
        ] {
            let refusal = read("ingress", &rule).unwrap_err();
            assert!(
                refusal.contains("spiffe://CLUSTER/ns/"),
                "{rule}: {refusal}"
            );
        }
    }

    #[test]
    fn an_id_of_no_cluster_is_accepted_and_named() {
        for field in ["ingress", "ingressDeny"] {
            for (id, is_named) in [
                ("spiffe://example.org/ns/shop/sa/web", true),
                ("spiffe://west/ns/shop/sa/web.v2", false),
            ] {
                let Ok(Manifest::CiliumPolicy(policy)) = read(field, &named("In", id)) else {
                    panic!("{id}");
                };
                assert_eq!(policy.invalid_rules().concat().contains(id), is_named);
            }
        }
    }

    #[test]
    fn parts_that_mtls_cannot_serve_are_named() {
        let ports = json!([{"ports": [{"port": "53", "protocol": "TCP"}, {"port": "53", "protocol": "UDP"}]}]);
        for (mut rule, mode, field) in [
            (json!({"toPorts": ports}), "required", "toPorts[0].ports[1]"),
            (
                json!({"fromCIDR": ["192.0.2.0/24"]}),
                "required",
                "authentication",
            ),
            (
                json!({"fromEntities": ["host"]}),
                "required",
                "authentication",
            ),
            (
                json!({"fromEndpoints": [{}]}),
                "test-always-fail",
                "authentication",
            ),
        ] {
            rule["authentication"] = json!({"mode": mode});
            let Ok(Manifest::CiliumPolicy(policy)) = read("ingress", &rule) else {
                panic!("{rule}");
            };
            assert_eq!(policy.dropped(), [format!("spec.ingress[0].{field}")]);
        }
    }
}
