//! The reference model: the API's text, sentence by sentence, without any of the compiler's code.

use super::*;

/// "An empty label selector matches all objects"; requirements are ANDed.
pub(super) fn selector_matches(
    selector: &LabelSelector,
    labels: &BTreeMap<String, String>,
) -> bool {
    for (key, value) in &selector.match_labels {
        if labels.get(key) != Some(value) {
            return false;
        }
    }
    for term in &selector.match_expressions {
        let holds = match (term.operator, labels.get(&term.key)) {
            (LabelOperator::In, Some(value)) => term.values.contains(value),
            (LabelOperator::In, None) => false,
            (LabelOperator::NotIn, Some(value)) => !term.values.contains(value),
            (LabelOperator::NotIn, None) => true,
            (LabelOperator::Exists, found) => found.is_some(),
            (LabelOperator::DoesNotExist, found) => found.is_none(),
        };
        if !holds {
            return false;
        }
    }
    true
}

#[derive(Clone, Debug)]
pub(super) struct ModelPod {
    pub(super) namespace: String,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) namespace_labels: BTreeMap<String, String>,
    /// By name: protocol and number.
    pub(super) ports: BTreeMap<String, (PolicyProtocol, u16)>,
}

/// The other end of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Other<'a> {
    pub(super) address: IpAddr,
    /// `None`: it is outside the mesh.
    pub(super) pod: Option<&'a ModelPod>,
}

/// "CIDR is a string representing the IPBlock"; "Except is a slice of CIDRs that should not be included within an
/// IPBlock".
pub(super) fn block_has(block: &IpBlock, address: IpAddr) -> bool {
    let has = |cidr: &String| {
        let (first, bits) = cidr.split_once('/').unwrap();
        let bits: u32 = bits.parse().unwrap();
        match (first.parse().unwrap(), address) {
            (IpAddr::V4(first), IpAddr::V4(address)) => {
                bits == 0 || (first.to_bits() ^ address.to_bits()) >> (32 - bits) == 0
            }
            (IpAddr::V6(first), IpAddr::V6(address)) => {
                bits == 0 || (first.to_bits() ^ address.to_bits()) >> (128 - bits) == 0
            }
            _ => false,
        }
    };
    has(&block.cidr) && !block.except.iter().any(has)
}

/// One of the peers of a rule.
fn peer_matches(peer: &PolicyPeer, policy_namespace: &str, other: Other<'_>) -> bool {
    // "If this field is set then neither of the other fields can be."
    if let Some(block) = &peer.ip_block {
        return block_has(block, other.address);
    }
    let Some(pod) = other.pod else { return false };
    match (&peer.namespace_selector, &peer.pod_selector) {
        // "the Pods matching PodSelector in the Namespaces selected by NamespaceSelector"
        (Some(namespaces), Some(pods)) => {
            selector_matches(namespaces, &pod.namespace_labels)
                && selector_matches(pods, &pod.labels)
        }
        // "all Pods in the Namespaces selected by NamespaceSelector"
        (Some(namespaces), None) => selector_matches(namespaces, &pod.namespace_labels),
        // "the Pods matching PodSelector in the policy's own Namespace"
        (None, Some(pods)) => {
            pod.namespace == policy_namespace && selector_matches(pods, &pod.labels)
        }
        (None, None) => false,
    }
}

/// "This can either be a numerical or named port on a pod." `asked`: the pod whose port it is.
pub(super) fn port_matches(
    wanted: &PolicyPort,
    protocol: u8,
    port: u16,
    asked: Option<&ModelPod>,
) -> bool {
    let same_protocol = match wanted.protocol {
        PolicyProtocol::Tcp => protocol == 6,
        PolicyProtocol::Udp => protocol == 17,
        PolicyProtocol::Sctp => protocol == 132,
    };
    same_protocol
        && match (&wanted.port, wanted.end_port) {
            // "If this field is not provided, this matches all port names and numbers."
            (None, _) => true,
            (Some(PortNumberOrName::Number(first)), None) => *first == i64::from(port),
            // "all ports from `port` to `endPort`"
            (Some(PortNumberOrName::Number(first)), Some(last)) => {
                (*first..=i64::from(last)).contains(&i64::from(port))
            }
            (Some(PortNumberOrName::Name(name)), _) => {
                asked.is_some_and(|pod| pod.ports.get(name) == Some(&(wanted.protocol, port)))
            }
        }
}

/// "traffic must match both ports and from", or to. "If this field is empty or missing, this rule matches all" of them.
fn rule_matches(
    (ports, peers): (&[PolicyPort], &[PolicyPeer]),
    policy_namespace: &str,
    own: &ModelPod,
    other: Other<'_>,
    attempt: &Attempt,
) -> bool {
    let port_is_meant = |asked| {
        let matches = |wanted| port_matches(wanted, attempt.protocol, attempt.port, asked);
        ports.is_empty() || ports.iter().any(matches)
    };
    if attempt.direction == PolicyType::Ingress {
        let peer_is_meant = |peer| peer_matches(peer, policy_namespace, other);
        return port_is_meant(Some(own)) && (peers.is_empty() || peers.iter().any(peer_is_meant));
    }
    // Beside a range of addresses a name means nothing: docs/guides/policy.md says so.
    let asked_by = |peer: &PolicyPeer| other.pod.filter(|_| peer.ip_block.is_none());
    // A block of /0 opens no node, and only the pods in this cluster's pod CIDRs. These records have none; `strict.rs` has some.
    let is_spared = |peer: &PolicyPeer| {
        attempt.other != clustermesh_ebpf_abi::IDENTITY_WORLD
            && peer
                .ip_block
                .as_ref()
                .is_some_and(|block| block.cidr.ends_with("/0"))
    };
    (peers.is_empty() && port_is_meant(other.pod))
        || peers.iter().any(|peer| {
            peer_matches(peer, policy_namespace, other)
                && port_is_meant(asked_by(peer))
                && !is_spared(peer)
        })
}

/// "a pod is isolated for ingress if there is any NetworkPolicy that both selects the pod and has "Ingress" in its
/// policyTypes". Then "the only allowed connections … are those allowed by the ingress list of some" of them.
pub(super) fn model_allows(
    policies: &[(String, NetworkPolicySpec)],
    own: &ModelPod,
    other: Other<'_>,
    attempt: &Attempt,
) -> bool {
    let (isolated, allowed) = model_judges(policies, own, other, attempt);
    !isolated || allowed
}

/// Whether the pod is isolated, and whether a rule allows the attempt.
pub(super) fn model_judges(
    policies: &[(String, NetworkPolicySpec)],
    own: &ModelPod,
    other: Other<'_>,
    attempt: &Attempt,
) -> (bool, bool) {
    let (mut isolated, mut allowed) = (false, false);
    for (namespace, spec) in policies {
        if *namespace != own.namespace || !selector_matches(&spec.pod_selector, &own.labels) {
            continue;
        }
        let types: Vec<PolicyType> = match (&spec.policy_types[..], &spec.egress[..]) {
            ([], []) => vec![PolicyType::Ingress],
            ([], _) => vec![PolicyType::Ingress, PolicyType::Egress],
            (types, _) => types.to_vec(),
        };
        if !types.contains(&attempt.direction) {
            continue;
        }
        isolated = true;
        let matches = |ports: &[PolicyPort], peers: &[PolicyPeer]| {
            rule_matches((ports, peers), namespace, own, other, attempt)
        };
        allowed |= match attempt.direction {
            PolicyType::Ingress => spec
                .ingress
                .iter()
                .any(|rule| matches(&rule.ports, &rule.from)),
            PolicyType::Egress => spec
                .egress
                .iter()
                .any(|rule| matches(&rule.ports, &rule.to)),
        };
    }
    (isolated, allowed)
}
