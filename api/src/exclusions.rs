//! The pairs of features that do not work together on one node. The configuration check, `status` and the docs read this table.

use std::fmt;

use Part::*;

/// A feature, as far as some exclusion names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "`Display` describes each")]
pub enum Part {
    Chaining,
    ChainingWithoutProxy,
    CloudAddresses,
    Encapsulation,
    NativeRouting,
    Srv6,
    LocalEncryption,
    Masquerading,
    KubeProxyReplacement,
    Dsr,
    HostFirewall,
    Nat64,
    Vm,
    L7Rules,
    DnsRules,
    Mtls,
    ServiceRoutes,
    Ingress,
    EgressGateway,
    Overlap,
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Chaining => "chaining",
            ChainingWithoutProxy => "chaining without Linux 5.14",
            CloudAddresses => "`cloud_addresses`",
            Encapsulation => "a tunnel or SRv6",
            NativeRouting => "`routing = \"direct\"`",
            Srv6 => "`routing = \"srv6\"`",
            LocalEncryption => "encryption within the cluster",
            Masquerading => "`masquerade = \"on\"` or `masquerade_except`",
            KubeProxyReplacement => "`kube_proxy_replacement`",
            Dsr => "direct server return",
            HostFirewall => "host policies",
            Nat64 => "`nat64.enabled`",
            Vm => "a VM (`[machine]`)",
            L7Rules => "L7 rules",
            DnsRules => "`rules.dns`",
            Mtls => "mTLS",
            ServiceRoutes => "routes between Services",
            Ingress => "a gateway without an identity pod",
            EgressGateway => "being an egress gateway",
            Overlap => "overlapping pod CIDRs",
        })
    }
}

/// Two features that do not work together.
#[derive(Clone, Copy, Debug)]
pub struct Exclusion {
    /// The first is a setting, so a node without it never has to look for the second.
    pub pair: [Part; 2],
    /// The agent does not start. Otherwise `status` warns.
    pub is_refused: bool,
    /// The reason or the effect, and the remedy.
    pub advice: &'static str,
}

impl fmt::Display for Exclusion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [first, second] = self.pair;
        write!(f, "{first} does not work with {second}. {}", self.advice)
    }
}

const fn refused(pair: [Part; 2], advice: &'static str) -> Exclusion {
    Exclusion {
        pair,
        is_refused: true,
        advice,
    }
}

const fn warned(pair: [Part; 2], advice: &'static str) -> Exclusion {
    Exclusion {
        pair,
        is_refused: false,
        advice,
    }
}

/// All of them.
pub const EXCLUSIONS: &[Exclusion] = &[
    refused(
        [CloudAddresses, Chaining],
        "The first plugin gives pods their addresses. Turn one of them off",
    ),
    refused(
        [CloudAddresses, Encapsulation],
        "The cloud routes the pods. Set `routing = \"direct\"`",
    ),
    refused(
        [CloudAddresses, Vm],
        "The cloud has no route to the pod CIDR of a VM. Turn it off there",
    ),
    refused(
        [CloudAddresses, Dsr],
        "The cloud drops its replies. Set `load_balancer.mode = \"snat\"` and `mode_annotation = false`",
    ),
    refused(
        [Chaining, LocalEncryption],
        "The first plugin forwards those packets. Set `encryption.mode = \"inter-cluster\"`",
    ),
    refused(
        [Chaining, NativeRouting],
        "The first plugin routes within the cluster. Remove `routing`",
    ),
    refused(
        [Chaining, Masquerading],
        "The first plugin masquerades. Remove those settings",
    ),
    refused(
        [Chaining, KubeProxyReplacement],
        "The first plugin relies on kube-proxy. Turn one of them off",
    ),
    warned(
        [Chaining, HostFirewall],
        "The first plugin forwards packets within the cluster, so they restrict nothing. Use that plugin's host policies",
    ),
    refused(
        [Chaining, Vm],
        "A VM has no CNI plugin. Turn chaining off there",
    ),
    refused(
        [Nat64, Chaining],
        "The first plugin delivers to pods. Turn one of them off",
    ),
    refused(
        [Nat64, Srv6],
        "Its paths do not translate. Turn NAT64 off, or choose another routing mode",
    ),
    refused(
        [Srv6, Chaining],
        "Set `routing = \"tunnel\"`, by which SRv6 nodes reach this one",
    ),
    refused(
        [Srv6, Vm],
        "Set `routing = \"tunnel\"`, by which SRv6 nodes reach this one",
    ),
    warned(
        [ChainingWithoutProxy, L7Rules],
        "Those ports are closed. Upgrade the kernel, or remove the L7 rules",
    ),
    warned(
        [ChainingWithoutProxy, Mtls],
        "Connections that need it are dropped. Label the pods `clustermesh.io/mtls=disabled`",
    ),
    warned(
        [ChainingWithoutProxy, ServiceRoutes],
        "Connections go to the Services' own backends. Use a gateway for those routes",
    ),
    warned(
        [Chaining, EgressGateway],
        "Connections without another gateway are dropped. Name a node that is not chained",
    ),
    warned(
        [Chaining, Ingress],
        "Policies take it for its node, so it reaches that node's pods despite them. Give it an identity pod",
    ),
    warned(
        [Chaining, DnsRules],
        "A DNS server on another node takes the client's node for the sender. Admit `remote-node` in its ingress policy, if it has one",
    ),
    warned(
        [Nat64, L7Rules],
        "Translated connections under such rules are dropped. Give both ends a common address family",
    ),
    warned(
        [Nat64, Mtls],
        "Translated connections that need it are dropped. Give both ends a common address family",
    ),
    warned(
        [Nat64, DnsRules],
        "Intercepted queries to a translated server are dropped. Use a server of the pod's address family",
    ),
    warned(
        [Nat64, HostFirewall],
        "The node's own processes can neither open nor accept translated connections. Run them in pods",
    ),
    warned(
        [Nat64, Overlap],
        "Pods of those clusters are not translated for each other. Give both a common address family",
    ),
];

/// Those whose features are both in use.
pub fn among(is_used: impl Fn(Part) -> bool) -> impl Iterator<Item = &'static Exclusion> {
    EXCLUSIONS
        .iter()
        .filter(move |of| of.pair.into_iter().all(&is_used))
}

/// The message for a pair; `None` if it works.
#[must_use]
pub fn message(pair: [Part; 2]) -> Option<String> {
    among(|part| pair.contains(&part))
        .next()
        .map(ToString::to_string)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `make reference` rewrites the table.
    #[test]
    fn the_reference_pages_list_all_exclusions() {
        let path = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../docs/reference/exclusions.md"
        );
        let page = std::fs::read_to_string(path).unwrap();
        let mut expected = page.split_inclusive("---|\n").next().unwrap().to_owned();
        for Exclusion {
            pair: [first, second],
            is_refused,
            advice,
        } in EXCLUSIONS
        {
            let result = if *is_refused { "refused" } else { "warning" };
            expected += &format!("| {first} | {second} | {result} | {advice} |\n");
        }
        if std::env::var_os("UPDATE").is_some() {
            return std::fs::write(path, expected).unwrap();
        }
        assert_eq!(page, expected);
    }
}
