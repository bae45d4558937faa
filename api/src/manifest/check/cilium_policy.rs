//! The rules of Cilium's policies: Cilium's own, and one of ours. It refuses parts that we cannot enforce if ignoring
//! them would let too much pass.

use super::{
    Checked, Fault, at_most,
    network_policy::{check_ip_block, check_mode, check_port, check_selector},
};
use crate::{
    limits::MAX_POLICY_TERMS,
    manifest::{
        CiliumEntity, CiliumName, CiliumPolicyManifest, CiliumRule, CiliumService, CiliumSide,
        LabelSelector, PolicyPort, PolicyType, PortNumberOrName, UNNAMED_CLUSTER, cilium_label_key,
        cilium_policy::SPIFFE_ID_LABEL,
    },
};

/// Longest name in DNS (RFC 1035, 3.1), and a dot at its end.
const MAX_NAME_BYTES: usize = 254;

/// A name that no DNS query can contain.
const NAME: Fault = Fault::Cilium(
    "is no DNS name: write one of matchName and matchPattern, with letters, digits, '-', '_', '.', and other \
     letters in their form for DNS (xn--…); only a pattern may have '*'",
);

/// Refuses a part that is not enforced, because no other part of the rule would drop the traffic.
const NOT_ENFORCED: Fault = Fault::Cilium(
    "is not enforced yet, and only a rule that allows, with the default deny, can do without it: remove it",
);

const GATEWAYS: Fault = Fault::Cilium(
    "selects the gateways, which apply no rules for HTTP, Kafka or server names. Put those into a policy of the \
     backends, with the entity ingress",
);

pub(in crate::manifest) fn check(policy: &CiliumPolicyManifest) -> Checked {
    check_mode(&policy.metadata)?;
    if policy.rules().next().is_none() {
        return Err(("spec".to_owned(), Fault::Empty));
    }
    at_most("specs", policy.specs.len(), MAX_POLICY_TERMS)?;
    for (place, rule) in policy.rules() {
        let rule = &rule.lowered(UNNAMED_CLUSTER);
        if rule.selects_gateways() && !rule.proxied().is_empty() {
            return Err((format!("{place}.endpointSelector"), GATEWAYS));
        }
        if let Some(nodes) = &rule.node_selector {
            check_for_nodes(&place, policy, rule, nodes)?;
        }
        check_rule(&place, rule)?;
    }
    Ok(())
}

fn check_rule(place: &str, rule: &CiliumRule) -> Checked {
    let selector = format!("{place}.endpointSelector");
    match &rule.endpoint_selector {
        Some(pods) => check_pods(&selector, &pods.without_reserved())?,
        None if rule.node_selector.is_some() => {}
        None => return Err((selector, Fault::Empty)),
    }
    let sides = rule.sides();
    if sides.is_empty() {
        let fault = Fault::Cilium("has none of ingress, ingressDeny, egress and egressDeny");
        return Err((place.to_owned(), fault));
    }
    at_most(&format!("{place} (rules)"), sides.len(), MAX_POLICY_TERMS)?;
    for side in &sides {
        let place = format!("{place}.{}", side.place);
        check_peers(&place, side)?;
        check_ports(&place, side)?;
        check_icmps(&place, side)?;
        // In Cilium, only these conditions restrict a pod that no policy has closed.
        let mut ports = side.ports.iter();
        let restricts =
            !side.conditions.is_empty() || ports.any(|of| of.dropped_beside_rules().is_some());
        let can_do_without = !side.is_deny && (rule.is_default_deny(side.direction) || !restricts);
        // The field's path begins with the path of its rule.
        if let Some(field) = side.dropped().first().filter(|_| !can_do_without) {
            let field = field.strip_prefix(&side.place).unwrap_or(field);
            return Err((format!("{place}{field}"), NOT_ENFORCED));
        }
    }
    Ok(())
}

/// Checks the rules for nodes, where netfilter judges packets. It knows no names and no services.
fn check_for_nodes(
    place: &str,
    policy: &CiliumPolicyManifest,
    rule: &CiliumRule,
    nodes: &LabelSelector,
) -> Checked {
    let selector = format!("{place}.nodeSelector");
    if !policy.is_clusterwide() || rule.endpoint_selector.is_some() {
        let fault =
            Fault::Cilium("is only for a CiliumClusterwideNetworkPolicy without endpointSelector");
        return Err((selector, fault));
    }
    check_pods(&selector, nodes)?;
    for side in rule.sides() {
        let place = format!("{place}.{}", side.place);
        let entities = side.entities.unwrap_or_default();
        if side.names.is_some() || side.services.is_some() {
            let fault = Fault::Cilium(
                "a rule for nodes may name pods, nodes, ranges of addresses and entities",
            );
            return Err((place, fault));
        }
        if side.is_deny && side.endpoints.is_some() {
            // Netfilter learns the address of a new pod a little later than the pod has it.
            let fault = Fault::Cilium("a denial for nodes cannot name pods by their labels");
            return Err((place, fault));
        }
        let names_nodes = side.nodes.is_some()
            || entities.contains(&CiliumEntity::Host)
            || entities.contains(&CiliumEntity::RemoteNode)
            || side.names_api_server();
        if side.is_deny && side.direction == PolicyType::Egress && names_nodes {
            let fault = Fault::Cilium(
                "nodes can always send to each other and to the API server: deny it in ingressDeny of those that get it",
            );
            return Err((place, fault));
        }
        let ports = side.enforced_ports().unwrap_or_default();
        let is_name = |port: &PolicyPort| matches!(port.port, Some(PortNumberOrName::Name(_)));
        if ports.iter().any(is_name) {
            let fault = Fault::Cilium("ports of nodes have no names: write numbers");
            return Err((format!("{place}.toPorts"), fault));
        }
    }
    Ok(())
}

fn check_peers(place: &str, side: &CiliumSide<'_>) -> Checked {
    let word = match side.direction {
        PolicyType::Ingress => "from",
        PolicyType::Egress => "to",
    };
    let field = |name: &str| format!("{place}.{word}{name}");
    let endpoints = side.endpoints.unwrap_or_default();
    at_most(&field("Endpoints"), endpoints.len(), MAX_POLICY_TERMS)?;
    for (index, pods) in endpoints.iter().enumerate() {
        check_pods(&format!("{}[{index}]", field("Endpoints")), pods)?;
    }
    let nodes = side.nodes.unwrap_or_default();
    at_most(&field("Nodes"), nodes.len(), MAX_POLICY_TERMS)?;
    for (index, labels) in nodes.iter().enumerate() {
        check_pods(&format!("{}[{index}]", field("Nodes")), labels)?;
    }
    let entities = side.entities.unwrap_or_default();
    at_most(&field("Entities"), entities.len(), MAX_POLICY_TERMS)?;
    if side.is_deny
        && side.direction == PolicyType::Ingress
        && entities.contains(&CiliumEntity::Host)
    {
        let fault = Fault::Cilium(
            "the kubelet must reach its pods: remove \"host\", or use policies_for_node and allow rules",
        );
        return Err((field("Entities"), fault));
    }
    let (whole, sets) = (
        side.cidr.unwrap_or_default(),
        side.cidr_set.unwrap_or_default(),
    );
    at_most(&field("CIDR"), whole.len(), MAX_POLICY_TERMS)?;
    at_most(&field("CIDRSet"), sets.len(), MAX_POLICY_TERMS)?;
    for (index, block) in side.blocks().enumerate().take(whole.len()) {
        check_ip_block(&format!("{}[{index}]", field("CIDR")), &block)?;
    }
    let names = side.names.unwrap_or_default();
    at_most(&field("FQDNs"), names.len(), MAX_POLICY_TERMS)?;
    if side.is_deny && side.names.is_some() {
        return Err((field("FQDNs"), NOT_ENFORCED));
    }
    let services = side.services.unwrap_or_default();
    at_most(&field("Services"), services.len(), MAX_POLICY_TERMS)?;
    if side.is_deny && side.services.is_some() {
        // Addresses of backends may find no room, and a denial must not get lost.
        return Err((field("Services"), NOT_ENFORCED));
    }
    if let Some(index) = services.iter().position(|service| !is_service(service)) {
        let fault =
            Fault::Cilium("needs either k8sService with serviceName, or k8sServiceSelector");
        return Err((format!("{}[{index}]", field("Services")), fault));
    }
    for (index, service) in services.iter().enumerate() {
        if let Some(wanted) = &service.k8s_service_selector {
            let place = format!("{}[{index}].k8sServiceSelector.selector", field("Services"));
            check_pods(&place, &wanted.selector)?;
        }
    }
    if let Some(index) = names.iter().position(|name| !is_name(name)) {
        return Err((format!("{}[{index}]", field("FQDNs")), NAME));
    }
    for (index, set) in sets.iter().enumerate() {
        let place = format!("{}[{index}]", field("CIDRSet"));
        if !set.names_groups() {
            check_ip_block(&place, &set.block())?;
        } else if !set.cidr.is_empty() {
            let fault = Fault::Cilium("has both a range and a group: write two entries");
            return Err((place, fault));
        }
        if let Some(groups) = &set.cidr_group_selector {
            check_pods(&format!("{place}.cidrGroupSelector"), groups)?;
        }
    }
    Ok(())
}

fn is_service(service: &CiliumService) -> bool {
    match &service.k8s_service {
        Some(named) => !named.service_name.is_empty() && service.k8s_service_selector.is_none(),
        None => service.k8s_service_selector.is_some(),
    }
}

pub(in crate::manifest) fn is_name(name: &CiliumName) -> bool {
    let is_written = |text: &str, has_stars: bool| {
        let is_good = |byte: u8| {
            byte.is_ascii_alphanumeric() || b"-_.".contains(&byte) || (has_stars && byte == b'*')
        };
        !text.is_empty() && text.len() <= MAX_NAME_BYTES && text.bytes().all(is_good)
    };
    match (&*name.match_name, &*name.match_pattern) {
        (exact, "") => is_written(exact, false),
        ("", pattern) => is_written(pattern, true),
        _ => false,
    }
}

fn check_icmps(place: &str, side: &CiliumSide<'_>) -> Checked {
    let field = format!("{place}.icmps");
    let icmps = side.icmps.unwrap_or_default();
    if side.icmps.is_some() && !side.ports.is_empty() {
        return Err((field, Fault::Cilium("excludes toPorts: write two rules")));
    }
    let fields: Vec<_> = icmps.iter().flat_map(|icmps| &icmps.fields).collect();
    at_most(&field, fields.len(), MAX_POLICY_TERMS)?;
    if fields.iter().any(|kind| kind.numbers().is_none()) {
        let fault = Fault::Cilium("has a type that is neither 0 to 255 nor the name of one");
        return Err((field, fault));
    }
    Ok(())
}

fn check_ports(place: &str, side: &CiliumSide<'_>) -> Checked {
    let field = format!("{place}.toPorts");
    at_most(&field, side.ports.len(), MAX_POLICY_TERMS)?;
    for (index, rule) in side.ports.iter().enumerate() {
        let field = format!("{field}[{index}].ports");
        if rule.ports.is_empty() {
            return Err((field, Fault::Empty));
        }
        at_most(&field, rule.ports.len(), MAX_POLICY_TERMS)?;
        for (index, port) in rule.ports.iter().enumerate() {
            if port.protocol.portless().is_some() && !port.is_any() {
                let fault = Fault::Cilium("must be \"0\", because this protocol has no ports");
                return Err((format!("{field}[{index}].port"), fault));
            }
            for port in port.ports() {
                check_port(&format!("{field}[{index}]"), &port)?;
            }
        }
    }
    Ok(())
}

/// Checks a selector like those of Kubernetes, but keys may begin with the source of the label.
fn check_pods(place: &str, selector: &LabelSelector) -> Checked {
    if selector.has_key(SPIFFE_ID_LABEL) {
        let fault = Fault::Cilium(
            "clustermesh.io/spiffe-id needs one term in the matchExpressions of a peer, with the operator In and values such as \
             spiffe://CLUSTER/ns/NAMESPACE/sa/ACCOUNT",
        );
        return Err((place.to_owned(), fault));
    }
    let mut plain = selector.clone();
    plain.match_labels = selector
        .match_labels
        .iter()
        .map(|(key, value)| (cilium_label_key(key).to_owned(), value.clone()))
        .collect();
    for term in &mut plain.match_expressions {
        term.key = cilium_label_key(&term.key).to_owned();
    }
    check_selector(place, &plain)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::manifest::{CiliumPolicyManifest, Manifest};

    fn read(kind: &str, spec: &Value) -> Result<CiliumPolicyManifest, String> {
        let json = json!({
            "apiVersion": "cilium.io/v2", "kind": kind, "metadata": {"name": "db", "uid": "x"}, "spec": spec
        });
        match Manifest::from_json(json.to_string().as_bytes()) {
            Ok(Manifest::CiliumPolicy(policy)) => Ok(policy),
            Ok(_) => Err("another kind".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }

    #[test]
    fn what_people_have_is_taken_and_stored_without_loss() {
        for spec in [
            json!({"endpointSelector": {}, "ingress": [{}]}),
            json!({"endpointSelector": {"matchLabels": {"k8s:app": "db"}}, "description": "the database",
                "ingress": [{"fromEndpoints": [{"matchLabels": {"app": "web", "io.cilium.k8s.policy.cluster": "west"}}],
                    "toPorts": [{"ports": [{"port": "5432", "protocol": "TCP"}]}]}],
                "ingressDeny": [{"fromEntities": ["world", "remote-node"]}]}),
            json!({"endpointSelector": {"matchExpressions": [{"key": "any:app", "operator": "Exists"}]},
                "enableDefaultDeny": {"egress": false},
                "egressDeny": [{"toCIDR": ["192.0.2.7"], "toPorts": [{"ports": [{"port": "1", "endPort": 80}]}]}],
                "egress": [{"toCIDRSet": [{"cidr": "10.0.0.0/8", "except": ["10.96.0.0/12"]}]}]}),
            json!({"endpointSelector": {}, "ingressDeny": [{"fromNodes": [{"matchLabels": {"role": "edge"}}]}],
                "egress": [{"toNodes": [{}]}, {"toServices": [{"k8sServiceSelector":
                    {"selector": {"matchLabels": {"k8s:tier": "data"}}, "namespace": "shop"}}]}]}),
        ] {
            for kind in ["CiliumNetworkPolicy", "CiliumClusterwideNetworkPolicy"] {
                let policy = read(kind, &spec).unwrap();
                assert!(policy.dropped().is_empty(), "{spec}");
                let again = crate::records::json::decode::<CiliumPolicyManifest>(
                    &crate::records::json::encode(&policy),
                )
                .unwrap();
                assert_eq!(again, policy);
            }
        }
    }

    #[test]
    fn policies_for_nodes_say_what_netfilter_can_judge() {
        let kind = "CiliumClusterwideNetworkPolicy";
        let nodes = json!({"matchLabels": {"role": "edge"}});
        let ports = |port: &str| json!([{"ports": [{"port": port, "protocol": "TCP"}]}]);
        let good = json!({"nodeSelector": nodes, "ingress": [{"fromEntities": ["cluster"]},
            {"fromCIDR": ["198.51.100.0/24"], "toPorts": ports("22")}],
            "egress": [{"toEndpoints": [{"matchLabels": {"app": "web"}}]}], "egressDeny": [{"toPorts": ports("25")}]});
        let policy = read(kind, &good).unwrap();
        assert_eq!(
            crate::records::json::decode::<CiliumPolicyManifest>(&crate::records::json::encode(
                &policy
            ))
            .unwrap(),
            policy
        );
        assert!(read("CiliumNetworkPolicy", &good).is_err());
        for (spec, field) in [
            (
                json!({"nodeSelector": nodes, "endpointSelector": {}, "ingress": [{}]}),
                "spec.nodeSelector: ",
            ),
            (
                json!({"nodeSelector": nodes, "egress": [{"toFQDNs": [{"matchName": "example.org"}]}]}),
                "spec.egress[0]: ",
            ),
            (
                json!({"nodeSelector": nodes, "egressDeny": [{"toNodes": [{}]}]}),
                "spec.egressDeny[0]: ",
            ),
            (
                json!({"nodeSelector": nodes, "ingressDeny": [{"fromEndpoints": [{}]}]}),
                "spec.ingressDeny[0]: ",
            ),
            (
                json!({"nodeSelector": nodes, "ingress": [{"toPorts": ports("ssh")}]}),
                "spec.ingress[0].toPorts: ",
            ),
        ] {
            let refusal = read(kind, &spec).unwrap_err();
            assert!(refusal.contains(field), "{refusal}");
        }
    }

    #[test]
    fn a_group_has_ranges_and_a_policy_names_either() {
        let group = |version: &str, cidr: &str| {
            let json = json!({"apiVersion": version, "kind": "CiliumCIDRGroup", "metadata": {"name": "a"},
                "spec": {"externalCIDRs": [cidr]}});
            Manifest::from_json(json.to_string().as_bytes()).map_err(|error| error.to_string())
        };
        assert!(group("cilium.io/v2", "192.0.2.0/24").is_ok());
        assert!(group("cilium.io/v2alpha1", "2001:db8::1").is_ok());
        let refusal = group("cilium.io/v2", "192.0.2.0/40").unwrap_err();
        assert!(refusal.contains("spec.externalCIDRs[0]: "), "{refusal}");
        let spec =
            |set: Value| json!({"endpointSelector": {}, "ingressDeny": [{"fromCIDRSet": [set]}]});
        let named = read("CiliumNetworkPolicy", &spec(json!({"cidrGroupRef": "a"})));
        assert!(named.unwrap().dropped().is_empty());
        let both = spec(json!({"cidrGroupRef": "a", "cidr": "192.0.2.0/24"}));
        assert!(read("CiliumNetworkPolicy", &both).is_err());
    }

    #[test]
    fn fields_that_nothing_enforces_are_named() {
        let names = json!([{"k8sService": {"serviceName": "db"}}, {"k8sServiceSelector": {"selector": {}}}]);
        let dns = json!([{"ports": [{"port": "53", "protocol": "ANY"}], "rules": {"dns": [{"matchPattern": "*"}]}}]);
        let http = json!([{"ports": [{"port": "80"}], "rules": {"http": [{"method": "GET"}]}},
            {"ports": [{"port": "9042"}], "rules": {"l7proto": "cassandra"}},
            {"ports": [{"port": "443"}], "serverNames": ["*.a.org"]},
            {"ports": [{"port": "443", "protocol": "UDP"}], "serverNames": ["a.org"]},
            {"ports": [{"port": "443"}], "serverNames": ["a.org"], "rules": {"http": [{}]}}]);
        let spec = json!({"endpointSelector": {}, "egress": [
            {"toEndpoints": [{}], "toPorts": dns}, {"toServices": names, "toGroups": [{"aws": {}}]}, {"toPorts": http},
            {"toEntities": ["world", "ingress"]}, {"toEndpoints": [{}], "authentication": {"mode": "test-always-fail"}}
        ]});
        assert_eq!(
            read("CiliumNetworkPolicy", &spec).unwrap().dropped(),
            [
                "spec.egress[1].toGroups",
                "spec.egress[2].toPorts[1].rules",
                "spec.egress[2].toPorts[3].serverNames",
                "spec.egress[2].toPorts[4].rules",
                "spec.egress[4].authentication"
            ]
        );
    }

    #[test]
    fn what_would_let_too_much_pass_is_refused_by_its_name() {
        let required = json!({"mode": "required"});
        let tls = json!([{"ports": [{"port": "443"}], "serverNames": ["a.org"]}]);
        let gateways =
            json!({"matchExpressions": [{"key": "reserved:ingress", "operator": "Exists"}]});
        let for_gateways = |rule: Value| {
            let spec = json!({"endpointSelector": gateways, "ingress": [rule], "egress": [{"toEntities": ["cluster"]}]});
            read("CiliumClusterwideNetworkPolicy", &spec)
        };
        assert!(for_gateways(json!({"fromCIDR": ["192.0.2.0/24"]})).is_ok());
        let reads = json!([{"ports": [{"port": "80", "protocol": "TCP"}], "rules": {"http": [{"method": "GET"}]}}]);
        let refusal = for_gateways(json!({"toPorts": reads})).unwrap_err();
        assert!(refusal.contains("selects the gateways"), "{refusal}");
        for (spec, field) in [
            (
                json!({"nodeSelector": {}, "ingress": [{}]}),
                "spec.nodeSelector: ",
            ),
            (json!({"ingress": [{}]}), "spec.endpointSelector: "),
            (json!({"endpointSelector": {}}), "spec: "),
            (
                json!({"endpointSelector": {}, "ingressDeny": [{"authentication": required}]}),
                "spec.ingressDeny[0].authentication: ",
            ),
            (
                json!({"endpointSelector": {}, "ingress": [{"icmps": [{"fields": [{"type": "Ping"}]}]}]}),
                "spec.ingress[0].icmps: ",
            ),
            (
                json!({"endpointSelector": {}, "enableDefaultDeny": {"ingress": false}, "ingress": [{"toPorts": tls}]}),
                "spec.ingress[0].toPorts[0].serverNames: ",
            ),
            (
                json!({"endpointSelector": {}, "ingressDeny": [{"fromEntities": ["host"]}]}),
                "spec.ingressDeny[0].fromEntities: ",
            ),
            (
                json!({"endpointSelector": {}, "ingress": [{"fromRequires": [{}]}]}),
                "unknown field spec.ingress.0.fromRequires",
            ),
            (
                json!({"endpointSelector": {"matchLabels": {"container:app": "db"}}, "ingress": [{}]}),
                "spec.endpointSelector.matchLabels: ",
            ),
            (
                json!({"endpointSelector": {}, "egress": [{"toCIDR": ["10.0.0.0/40"]}]}),
                "spec.egress[0].toCIDR[0].cidr: ",
            ),
            (
                json!({"endpointSelector": {}, "egress": [{"toFQDNs": [{"matchName": "a.org"}, {"matchName": "*.a.org"}]}]}),
                "spec.egress[0].toFQDNs[1]: ",
            ),
            (
                json!({"endpointSelector": {}, "egress": [{"toFQDNs": [{"matchPattern": "*.münchen.example"}]}]}),
                "spec.egress[0].toFQDNs[0]: ",
            ),
            (
                json!({"endpointSelector": {}, "egressDeny": [{"toFQDNs": [{"matchName": "a.org"}]}]}),
                "spec.egressDeny[0].toFQDNs: ",
            ),
            (
                json!({"endpointSelector": {}, "egressDeny": [{"toServices": [{"k8sService": {"serviceName": "db"}}]}]}),
                "spec.egressDeny[0].toServices: ",
            ),
            (
                json!({"endpointSelector": {}, "ingress": [{"fromNodes": [{"matchLabels": {"a b": "c"}}]}]}),
                "spec.ingress[0].fromNodes[0].matchLabels: ",
            ),
            (
                json!({"endpointSelector": {}, "egress": [{"toServices": [{}]}]}),
                "spec.egress[0].toServices[0]: ",
            ),
            (
                json!({"endpointSelector": {}, "egress": [{"toPorts": [{"ports": [{"port": "7", "protocol": "VRRP"}]}]}]}),
                "spec.egress[0].toPorts[0].ports[0].port: ",
            ),
        ] {
            let refusal = read("CiliumNetworkPolicy", &spec).unwrap_err();
            let expected = format!("CiliumNetworkPolicy default/db: {field}");
            assert!(refusal.starts_with(&expected), "{refusal}");
        }
    }
}
