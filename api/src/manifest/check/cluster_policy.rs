//! The rules of a ClusterNetworkPolicy. Parts that are not enforced are refused, because a missing denial lets too much pass.

use super::{
    Checked, Fault, at_most,
    cilium_policy::is_name,
    network_policy::{check_mode, check_port, check_selector},
};
use crate::{
    address::parse_prefix,
    limits::MAX_POLICY_TERMS,
    manifest::{
        ClusterNetworkPolicySpec, ClusterPolicyAction, ClusterPolicyPeer, ClusterPolicyProtocol,
        Object, PolicyType,
    },
};

/// Highest priority that the API has.
const PRIORITY_MAX: i32 = 1_000;

const ONE_PEER: Fault = Fault::ClusterPolicy(
    "must have exactly one field: namespaces or pods; an egress rule may also have networks, nodes or domainNames",
);

pub(in crate::manifest) fn check(policy: &Object<ClusterNetworkPolicySpec>) -> Checked {
    check_mode(&policy.metadata)?;
    let spec = &policy.spec;
    if !(0..=PRIORITY_MAX).contains(&spec.priority) {
        let fault = Fault::ClusterPolicy("must be 0 to 1000");
        return Err(("spec.priority".to_owned(), fault));
    }
    check_peer("spec.subject", &spec.subject, PolicyType::Ingress)?;
    let count = spec.ingress.len() + spec.egress.len();
    at_most("spec (rules)", count, MAX_POLICY_TERMS)?;
    for (direction, name, side) in [
        (PolicyType::Ingress, "ingress", "from"),
        (PolicyType::Egress, "egress", "to"),
    ] {
        for (index, rule) in spec.rules(direction).enumerate() {
            let place = format!("spec.{name}[{index}]");
            let peers = format!("{place}.{side}");
            if rule.peers.is_empty() {
                return Err((peers, Fault::Empty));
            }
            at_most(&peers, rule.peers.len(), MAX_POLICY_TERMS)?;
            for (index, peer) in rule.peers.iter().enumerate() {
                let place = format!("{peers}[{index}]");
                check_peer(&place, peer, direction)?;
                if !peer.domain_names.is_empty() && rule.action != ClusterPolicyAction::Accept {
                    let fault =
                        Fault::ClusterPolicy("only a rule with action Accept can have names");
                    return Err((format!("{place}.domainNames"), fault));
                }
            }
            let protocols = format!("{place}.protocols");
            at_most(&protocols, rule.protocols.len(), MAX_POLICY_TERMS)?;
            let has_names =
                |protocol: &ClusterPolicyProtocol| !protocol.destination_named_port.is_empty();
            if rule.peers.iter().any(|peer| peer.as_pods().is_none())
                && let Some(index) = rule.protocols.iter().position(has_names)
            {
                let fault = Fault::ClusterPolicy(
                    "only ports of pods have names: write a rule of its own for other receivers",
                );
                return Err((format!("{protocols}[{index}].destinationNamedPort"), fault));
            }
            for (index, protocol) in rule.protocols.iter().enumerate() {
                check_protocol(&format!("{protocols}[{index}]"), protocol)?;
            }
        }
    }
    Ok(())
}

fn check_peer(place: &str, peer: &ClusterPolicyPeer, direction: PolicyType) -> Checked {
    let of_pods = usize::from(peer.namespaces.is_some()) + usize::from(peer.pods.is_some());
    let of_others = usize::from(peer.nodes.is_some())
        + usize::from(!peer.networks.is_empty())
        + usize::from(!peer.domain_names.is_empty());
    if of_pods + of_others != 1 || (direction == PolicyType::Ingress && of_others > 0) {
        return Err((place.to_owned(), ONE_PEER));
    }
    if let Some(namespaces) = &peer.namespaces {
        check_selector(&format!("{place}.namespaces"), namespaces)?;
    }
    if let Some(pods) = &peer.pods {
        let place = format!("{place}.pods");
        check_selector(
            &format!("{place}.namespaceSelector"),
            &pods.namespace_selector,
        )?;
        check_selector(&format!("{place}.podSelector"), &pods.pod_selector)?;
    }
    if let Some(nodes) = &peer.nodes {
        check_selector(&format!("{place}.nodes"), nodes)?;
    }
    at_most(
        &format!("{place}.networks"),
        peer.networks.len(),
        MAX_POLICY_TERMS,
    )?;
    for (index, text) in peer.networks.iter().enumerate() {
        if parse_prefix(text).is_none() {
            let place = format!("{place}.networks[{index}]");
            return Err((place, Fault::Range(text.clone())));
        }
    }
    at_most(
        &format!("{place}.domainNames"),
        peer.domain_names.len(),
        MAX_POLICY_TERMS,
    )?;
    if let Some(index) = peer.names().position(|name| !is_name(&name)) {
        let fault = Fault::ClusterPolicy(
            "is no DNS name: write letters, digits, '-', '_' and '.', with \"*.\" only at the beginning",
        );
        return Err((format!("{place}.domainNames[{index}]"), fault));
    }
    Ok(())
}

fn check_protocol(place: &str, protocol: &ClusterPolicyProtocol) -> Checked {
    let fields = [
        protocol.tcp.is_some(),
        protocol.udp.is_some(),
        protocol.sctp.is_some(),
        !protocol.destination_named_port.is_empty(),
    ];
    if fields.into_iter().filter(|is_there| *is_there).count() != 1 {
        let fault = Fault::ClusterPolicy(
            "must have exactly one field: tcp, udp, sctp or destinationNamedPort",
        );
        return Err((place.to_owned(), fault));
    }
    let transports = [&protocol.tcp, &protocol.udp, &protocol.sctp];
    for port in transports
        .into_iter()
        .flatten()
        .filter_map(|transport| transport.destination_port.as_ref())
    {
        if port.number.is_some() == port.range.is_some() {
            let fault = Fault::ClusterPolicy("must have either number or range");
            return Err((format!("{place}.destinationPort"), fault));
        }
    }
    let mut ports = protocol.ports().into_iter();
    ports.try_for_each(|port| check_port(place, &port))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::manifest::{ClusterNetworkPolicyManifest, Manifest};

    fn read(spec: &Value) -> Result<ClusterNetworkPolicyManifest, String> {
        read_as("v1alpha2", spec)
    }

    fn read_as(version: &str, spec: &Value) -> Result<ClusterNetworkPolicyManifest, String> {
        let version = format!("policy.networking.k8s.io/{version}");
        let json = json!({
            "apiVersion": version, "kind": "ClusterNetworkPolicy",
            "metadata": {"name": "guard", "uid": "x"}, "spec": spec, "status": {"conditions": []}
        });
        match Manifest::from_json(json.to_string().as_bytes()) {
            Ok(Manifest::ClusterNetworkPolicy(policy)) => Ok(policy),
            Ok(_) => Err("another kind".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }

    fn with_rule(direction: &str, rule: &Value) -> Value {
        json!({"tier": "Admin", "priority": 10, "subject": {"namespaces": {}}, direction: [rule]})
    }

    #[test]
    fn what_kubernetes_takes_is_taken_and_stored_without_loss() {
        let pods = json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": "dns"}}});
        for spec in [
            json!({"tier": "Baseline", "priority": 0, "subject": {"pods": pods}}),
            with_rule(
                "ingress",
                &json!({"name": "probes", "action": "Pass", "from": [{"pods": pods}, {"namespaces": {}}],
                    "protocols": [{"tcp": {"destinationPort": {"number": 80}}}, {"udp": {}},
                        {"sctp": {"destinationPort": {"range": {"start": 1, "end": 9}}}}, {"destinationNamedPort": "web"}]}),
            ),
            with_rule(
                "egress",
                &json!({"action": "Accept", "to": [{"networks": ["10.0.0.0/8", "::/0"]}, {"nodes": {}},
                    {"nodes": {"matchLabels": {"a": "b"}}}, {"domainNames": ["*.example.org", "example.org"]}]}),
            ),
        ] {
            let policy = read(&spec).unwrap();
            let again = ClusterNetworkPolicyManifest::decode(&policy.encode()).unwrap();
            assert_eq!(again, policy);
            assert_eq!(serde_json::to_value(&policy.spec).unwrap(), spec);
            assert_eq!(read_as("v1beta1", &spec).unwrap().spec, policy.spec);
            assert!(read_as("v1", &spec).is_err());
        }
    }

    #[test]
    fn what_is_wrong_or_not_enforced_is_refused_by_its_field() {
        let all = json!([{"namespaces": {}}]);
        let rule = |peers: Value| json!({"action": "Deny", "to": peers});
        for (spec, field) in [
            (
                json!({"tier": "Admin", "priority": 1001, "subject": {"namespaces": {}}}),
                "spec.priority: ",
            ),
            (
                json!({"tier": "Admin", "priority": 1, "subject": {}}),
                "spec.subject: ",
            ),
            (
                json!({"tier": "Middle", "priority": 1, "subject": {"namespaces": {}}}),
                "spec.tier: ",
            ),
            (with_rule("egress", &rule(json!([]))), "spec.egress[0].to: "),
            (
                with_rule("egress", &rule(json!([{"namespaces": {}, "nodes": {}}]))),
                "spec.egress[0].to[0]: ",
            ),
            (
                with_rule(
                    "egress",
                    &rule(json!([{"nodes": {"matchLabels": {"a b": "c"}}}])),
                ),
                "spec.egress[0].to[0].nodes.matchLabels: ",
            ),
            (
                with_rule("egress", &rule(json!([{"networks": ["10.0.0.1"]}]))),
                "spec.egress[0].to[0].networks[0]: ",
            ),
            (
                with_rule("egress", &rule(json!([{"domainNames": ["a.org"]}]))),
                "spec.egress[0].to[0].domainNames: ",
            ),
            (
                with_rule(
                    "egress",
                    &json!({"action": "Deny", "to": [{"nodes": {}}], "protocols": [{"destinationNamedPort": "web"}]}),
                ),
                "spec.egress[0].protocols[0].destinationNamedPort: ",
            ),
            (
                with_rule(
                    "ingress",
                    &json!({"action": "Deny", "from": [{"networks": ["::/0"]}]}),
                ),
                "spec.ingress[0].from[0]: ",
            ),
            (
                with_rule(
                    "ingress",
                    &json!({"action": "Deny", "from": all, "protocols": [{"tcp": {"destinationPort": {}}}]}),
                ),
                "spec.ingress[0].protocols[0].destinationPort: ",
            ),
            (
                with_rule(
                    "ingress",
                    &json!({"action": "Deny", "from": all, "protocols": [{"tcp": {"destinationPort": {"number": 0}}}]}),
                ),
                "spec.ingress[0].protocols[0].port: ",
            ),
        ] {
            let refusal = read(&spec).unwrap_err();
            let expected = format!("ClusterNetworkPolicy guard: {field}");
            assert!(refusal.starts_with(&expected), "{refusal}");
        }
    }
}
