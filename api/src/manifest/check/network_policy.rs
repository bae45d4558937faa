//! The rules of a NetworkPolicy, which are Kubernetes' own.

use super::{Checked, Fault, at, at_most, check_label_key, check_labels};
use crate::{
    address::parse_prefix,
    limits::{MAX_LABELS_PER_OBJECT, MAX_POLICY_TERMS},
    manifest::{
        IpBlock, LabelOperator, LabelSelector, Metadata, NetworkPolicySpec, Object, PolicyPeer,
        PolicyPort, PolicyType, PortNumberOrName,
    },
};

/// Longest name of a port (RFC 6335, 5.1).
const MAX_PORT_NAME_BYTES: usize = 15;

/// Fields that Kubernetes fills in. They are accepted, so that objects read from there can be applied unchanged.
pub(super) fn is_filled_in(field: &str) -> bool {
    const BY_SERVER: [&str; 10] = [
        "status",
        "metadata.creationTimestamp",
        "metadata.deletionGracePeriodSeconds",
        "metadata.deletionTimestamp",
        "metadata.finalizers",
        "metadata.generation",
        "metadata.managedFields",
        "metadata.ownerReferences",
        "metadata.resourceVersion",
        "metadata.uid",
    ];
    BY_SERVER.contains(&field)
}

pub(in crate::manifest) fn check(policy: &Object<NetworkPolicySpec>) -> Checked {
    check_mode(&policy.metadata)?;
    let spec = &policy.spec;
    check_selector("spec.podSelector", &spec.pod_selector)?;
    for (direction, name, side) in [
        (PolicyType::Ingress, "ingress", "from"),
        (PolicyType::Egress, "egress", "to"),
    ] {
        for (index, (ports, peers)) in spec.rules(direction).enumerate() {
            let rule = format!("spec.{name}[{index}]");
            at_most(&format!("{rule}.ports"), ports.len(), MAX_POLICY_TERMS)?;
            at_most(&format!("{rule}.{side}"), peers.len(), MAX_POLICY_TERMS)?;
            for (index, port) in ports.iter().enumerate() {
                check_port(&format!("{rule}.ports[{index}]"), port)?;
            }
            for (index, peer) in peers.iter().enumerate() {
                check_peer(&format!("{rule}.{side}[{index}]"), peer)?;
            }
        }
    }
    at_most(
        "spec (rules)",
        spec.ingress.len() + spec.egress.len(),
        MAX_POLICY_TERMS,
    )
}

/// Checks the mode annotation, for policies of all kinds.
pub(super) fn check_mode(metadata: &Metadata) -> Checked {
    let checked = metadata.check_policy_mode();
    checked.map_err(at("metadata.annotations"))
}

pub(super) fn check_port(field: &str, port: &PolicyPort) -> Checked {
    let is_port = |number: i64| (1..=i64::from(u16::MAX)).contains(&number);
    let first = match &port.port {
        None if port.end_port.is_some() => {
            return Err((format!("{field}.endPort"), Fault::EndPort));
        }
        None => return Ok(()),
        Some(PortNumberOrName::Name(_)) if port.end_port.is_some() => {
            return Err((format!("{field}.endPort"), Fault::EndPort));
        }
        Some(PortNumberOrName::Name(name)) if is_port_name(name) => return Ok(()),
        Some(PortNumberOrName::Name(name)) => {
            return Err((format!("{field}.port"), Fault::PortName(name.clone())));
        }
        Some(PortNumberOrName::Number(number)) => *number,
    };
    if !is_port(first) {
        return Err((format!("{field}.port"), Fault::PortZero));
    }
    match port.end_port {
        Some(last) if !is_port(last.into()) || i64::from(last) < first => {
            Err((format!("{field}.endPort"), Fault::EndPort))
        }
        _ => Ok(()),
    }
}

fn is_port_name(name: &str) -> bool {
    name.len() <= MAX_PORT_NAME_BYTES
        && name.bytes().any(|byte| byte.is_ascii_lowercase())
        && name
            .split('-')
            .all(|part| !part.is_empty() && part.bytes().all(is_of_port_name))
}

const fn is_of_port_name(byte: u8) -> bool {
    byte.is_ascii_lowercase() || byte.is_ascii_digit()
}

pub(super) fn check_ip_block(field: &str, block: &IpBlock) -> Checked {
    let read = |field: String, text: &str| {
        parse_prefix(text).ok_or_else(|| (field, Fault::Range(text.to_owned())))
    };
    let whole = read(format!("{field}.cidr"), &block.cidr)?;
    at_most(
        &format!("{field}.except"),
        block.except.len(),
        MAX_POLICY_TERMS,
    )?;
    for (index, text) in block.except.iter().enumerate() {
        let place = format!("{field}.except[{index}]");
        let hole = read(place.clone(), text)?;
        let is_part = hole.is_ipv4() == whole.is_ipv4()
            && hole.prefix() > whole.prefix()
            && whole.contains(hole.ip());
        if !is_part {
            let fault = Fault::NotWithin(text.clone(), block.cidr.clone());
            return Err((place, fault));
        }
    }
    Ok(())
}

fn check_peer(field: &str, peer: &PolicyPeer) -> Checked {
    let has_selector = peer.pod_selector.is_some() || peer.namespace_selector.is_some();
    match &peer.ip_block {
        Some(_) if has_selector => return Err((format!("{field}.ipBlock"), Fault::Alone)),
        Some(block) => return check_ip_block(&format!("{field}.ipBlock"), block),
        None if !has_selector => return Err((field.to_owned(), Fault::Empty)),
        None => {}
    }
    for (name, selector) in [
        ("podSelector", &peer.pod_selector),
        ("namespaceSelector", &peer.namespace_selector),
    ] {
        if let Some(selector) = selector {
            check_selector(&format!("{field}.{name}"), selector)?;
        }
    }
    Ok(())
}

pub(in crate::manifest) fn check_selector(field: &str, selector: &LabelSelector) -> Checked {
    check_labels(&format!("{field}.matchLabels"), &selector.match_labels)?;
    let terms = &selector.match_expressions;
    let place = format!("{field}.matchExpressions");
    at_most(&place, terms.len(), MAX_LABELS_PER_OBJECT)?;
    for (index, term) in terms.iter().enumerate() {
        let place = format!("{place}[{index}]");
        if !check_label_key(&term.key) {
            return Err((format!("{place}.key"), Fault::Label(term.key.clone())));
        }
        at_most(
            &format!("{place}.values"),
            term.values.len(),
            MAX_POLICY_TERMS,
        )?;
        let wants_values = matches!(term.operator, LabelOperator::In | LabelOperator::NotIn);
        if wants_values == term.values.is_empty() {
            return Err((format!("{place}.values"), Fault::Values));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::manifest::{Manifest, PolicyType};

    const POLICY: &str = r#"{"apiVersion":"networking.k8s.io/v1","kind":"NetworkPolicy",
        "metadata":{"name":"db","namespace":"shop"},"spec":SPEC}"#;

    fn read(spec: &str) -> Result<Manifest, String> {
        let json = POLICY.replace("SPEC", spec);
        Manifest::from_json(json.as_bytes()).map_err(|error| error.to_string())
    }

    #[test]
    fn what_kubernetes_takes_is_taken_and_stored_without_loss() {
        for spec in [
            "{}",
            r#"{"podSelector":{}}"#,
            r#"{"podSelector":{"matchLabels":{"app":"db"}},"policyTypes":["Ingress"],
                "ingress":[{"from":[{"podSelector":{"matchLabels":{"app":"web"}}}],
                            "ports":[{"protocol":"TCP","port":5432}]}]}"#,
            r#"{"podSelector":{"matchExpressions":[{"key":"app","operator":"In","values":["a","b"]}]},
                "policyTypes":["Ingress","Egress"],"ingress":null,
                "egress":[{},{"to":[{"namespaceSelector":{}}],"ports":[{"port":1,"endPort":65535,"protocol":"UDP"}]}]}"#,
            r#"{"ingress":[{"from":[{"ipBlock":{"cidr":"10.0.0.0/8","except":["10.1.0.0/16"]}},
                {"ipBlock":{"cidr":"::/0","except":null}}],"ports":[{"port":"http"},{"port":"dns-2","protocol":"UDP"}]}],
                "egress":[{"to":[{"ipBlock":{"cidr":"192.0.2.7/24"}}],"ports":[{"port":"a1"}]}]}"#,
        ] {
            let read = read(spec).unwrap();
            assert_eq!(Manifest::from_json(&read.to_json()).unwrap(), read);
        }
        // As `kubectl get -o json` prints it.
        let json = POLICY.replace("SPEC", "{}").replace(
            r#""name":"db""#,
            r#""name":"db","uid":"1-2","creationTimestamp":"2026-01-01T00:00:00Z","managedFields":[{"a":1}]"#,
        );
        Manifest::from_json(json.as_bytes()).unwrap();
    }

    #[test]
    fn what_cannot_be_enforced_or_is_wrong_is_refused_by_its_field() {
        for (spec, field) in [
            (
                r#"{"ingress":[{"from":[{"ipBlock":{"cidr":"10.0.0.1"}}]}]}"#,
                "spec.ingress[0].from[0].ipBlock.cidr: ",
            ),
            (
                r#"{"ingress":[{"from":[{"ipBlock":{"cidr":"10.0.0.0/8","except":["10.1.0.0/16","11.0.0.0/16"]}}]}]}"#,
                "spec.ingress[0].from[0].ipBlock.except[1]: ",
            ),
            (
                r#"{"ingress":[{"from":[{"ipBlock":{"cidr":"10.0.0.0/8"},"podSelector":{}}]}]}"#,
                "spec.ingress[0].from[0].ipBlock: ",
            ),
            (
                r#"{"egress":[{},{"ports":[{"port":"a--b"}]}]}"#,
                "spec.egress[1].ports[0].port: ",
            ),
            (
                r#"{"egress":[{},{"ports":[{"port":"http","endPort":81}]}]}"#,
                "spec.egress[1].ports[0].endPort: ",
            ),
            (
                r#"{"ingress":[{"ports":[{"port":70000}]}]}"#,
                "spec.ingress[0].ports[0].port: ",
            ),
            (
                r#"{"ingress":[{"ports":[{"port":80,"endPort":79}]}]}"#,
                "spec.ingress[0].ports[0].endPort: ",
            ),
            (
                r#"{"ingress":[{"ports":[{"endPort":79}]}]}"#,
                "spec.ingress[0].ports[0].endPort: ",
            ),
            (
                r#"{"ingress":[{"from":[{}]}]}"#,
                "spec.ingress[0].from[0]: ",
            ),
            (
                r#"{"podSelector":{"matchExpressions":[{"key":"a","operator":"Exists","values":["b"]}]}}"#,
                "spec.podSelector.matchExpressions[0].values: ",
            ),
            (r#"{"ingres":[]}"#, "unknown field spec.ingres"),
        ] {
            let refusal = read(spec).unwrap_err();
            let expected = format!("NetworkPolicy shop/db: {field}");
            assert!(refusal.starts_with(&expected), "{refusal}");
        }
    }

    #[test]
    fn a_policy_is_on_trial_only_if_it_says_so() {
        let with = |mode: &str| {
            let annotated =
                format!(r#""name":"db","annotations":{{"clustermesh.io/policy-mode":"{mode}"}}"#);
            let json = POLICY
                .replace("SPEC", "{}")
                .replace(r#""name":"db""#, &annotated);
            Manifest::from_json(json.as_bytes()).map(|read| read.metadata().is_audited())
        };
        assert!(with("audit").unwrap());
        assert!(!with("enforce").unwrap());
        let refusal = with("Audit").unwrap_err().to_string();
        assert!(
            refusal.contains("expected \"audit\" or \"enforce\""),
            "{refusal}"
        );
        assert!(!read("{}").unwrap().metadata().is_audited());
    }

    #[test]
    fn directions_are_as_kubernetes_fills_them_in() {
        for (spec, ingress, egress) in [
            ("{}", true, false),
            (r#"{"egress":[{}]}"#, true, true),
            (r#"{"policyTypes":["Egress"]}"#, false, true),
        ] {
            let Manifest::NetworkPolicy(policy) = read(spec).unwrap() else {
                panic!("another kind");
            };
            let found = [PolicyType::Ingress, PolicyType::Egress].map(|d| policy.spec.is_for(d));
            assert_eq!(found, [ingress, egress], "{spec}");
        }
    }
    #[test]
    fn labels_say_what_names_of_ports_mean() {
        use crate::manifest::{PolicyProtocol, named_port, port_name_label};
        for protocol in [
            PolicyProtocol::Tcp,
            PolicyProtocol::Udp,
            PolicyProtocol::Sctp,
        ] {
            let (key, value) = port_name_label("dns", protocol, 53);
            assert_eq!(named_port(&key, &value), Some(("dns", protocol, 53)));
        }
        for (key, value) in [
            ("app", "53"),
            ("port.clustermesh.io/a", "0"),
            ("port.clustermesh.io/a", "53-X"),
            ("port.clustermesh.io/a", ""),
        ] {
            assert_eq!(named_port(key, value), None, "{key}={value}");
        }
    }
}
