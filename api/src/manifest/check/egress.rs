//! The rules of an EgressGatewayPolicy.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::{Checked, Fault, at, at_most, network_policy::check_selector};
use crate::{
    identity_split::RESERVED_IDENTITY_MAX,
    limits::{MAX_EGRESS_CHECKS, MAX_EGRESS_GATEWAYS, MAX_POLICY_TERMS},
    manifest::{
        EgressGateway, EgressGatewayPolicySpec, IpFamily, KIND_CLUSTER_EGRESS_POLICY,
        LabelSelector, Object,
    },
    names::{check_cluster_name, check_dns_subdomain},
};

/// Limit of Linux (`IFNAMSIZ`, without the zero).
const DEVICE_NAME_BYTES_MAX: usize = 15;

pub(in crate::manifest) fn check(policy: &Object<EgressGatewayPolicySpec>) -> Checked {
    let spec = &policy.spec;
    let is_clusterwide = policy.kind == KIND_CLUSTER_EGRESS_POLICY;
    check_selector("spec.podSelector", &spec.pod_selector)?;
    if is_clusterwide && spec.pod_selector != LabelSelector::default() {
        return Err(("spec.podSelector".to_owned(), Fault::EgressPods));
    }
    if is_clusterwide == spec.selectors.is_empty() {
        return Err(("spec.selectors".to_owned(), Fault::EgressPods));
    }
    at_most("spec.selectors", spec.selectors.len(), MAX_POLICY_TERMS)?;
    for (index, pods) in spec.selectors.iter().enumerate() {
        let field = format!("spec.selectors[{index}]");
        check_selector(&format!("{field}.podSelector"), &pods.pod_selector)?;
        if let Some(namespaces) = &pods.namespace_selector {
            check_selector(&format!("{field}.namespaceSelector"), namespaces)?;
        }
        if let Some(nodes) = &pods.node_selector {
            check_selector(&format!("{field}.nodeSelector"), nodes)?;
        }
        let field = format!("{field}.identities");
        at_most(&field, pods.identities.len(), MAX_POLICY_TERMS)?;
        let mut identities = pods.identities.iter();
        if let Some(reserved) = identities.find(|id| **id <= RESERVED_IDENTITY_MAX) {
            return Err((field, Fault::EgressIdentity(*reserved)));
        }
    }
    for (field, ranges, is_needed) in [
        ("spec.destinationCIDRs", &spec.destination_cidrs, true),
        ("spec.excludedCIDRs", &spec.excluded_cidrs, false),
    ] {
        if is_needed && ranges.is_empty() {
            return Err((field.to_owned(), Fault::Empty));
        }
        at_most(field, ranges.len(), MAX_POLICY_TERMS)?;
    }
    if spec.gateways.is_empty() {
        return Err(("spec.gateways".to_owned(), Fault::Empty));
    }
    at_most("spec.gateways", spec.gateways.len(), MAX_EGRESS_GATEWAYS)?;
    let families: BTreeSet<IpFamily> = spec
        .destination_cidrs
        .iter()
        .map(|range| IpFamily::of(range.ip()))
        .collect();
    let is_shared = !spec.addresses.is_empty();
    if is_shared {
        check_sources("spec.addresses", &spec.addresses, &families)?;
    }
    let (mut nodes, mut addresses) = (BTreeSet::new(), BTreeSet::new());
    for (index, gateway) in spec.gateways.iter().enumerate() {
        let field = format!("spec.gateways[{index}]");
        check_gateway(&field, gateway, &families, is_clusterwide, is_shared)?;
        if let Some(node) = &gateway.node
            && !nodes.insert((&gateway.cluster, node))
        {
            return Err((format!("{field}.node"), Fault::Duplicate(node.clone())));
        }
        if let Some(again) = gateway.addresses.iter().find(|ip| !addresses.insert(**ip)) {
            let fault = Fault::Duplicate(again.to_string());
            return Err((format!("{field}.addresses"), fault));
        }
    }
    check_checks(spec)
}

/// Checked addresses must be among the destinations, so that gateways contact nobody else.
fn check_checks(spec: &EgressGatewayPolicySpec) -> Checked {
    at_most("spec.checks", spec.checks.len(), MAX_EGRESS_CHECKS)?;
    for check in &spec.checks {
        let has = |ranges: &[IpNetwork]| ranges.iter().any(|range| range.contains(check.ip()));
        let fault = if !has(&spec.destination_cidrs) || has(&spec.excluded_cidrs) {
            Fault::EgressCheck(check.ip())
        } else if check.port() == 0 {
            Fault::PortZero
        } else {
            continue;
        };
        return Err(("spec.checks".to_owned(), fault));
    }
    Ok(())
}

fn check_gateway(
    field: &str,
    gateway: &EgressGateway,
    families: &BTreeSet<IpFamily>,
    is_clusterwide: bool,
    is_shared: bool,
) -> Checked {
    if let Some(cluster) = &gateway.cluster {
        check_cluster_name(cluster).map_err(at(&format!("{field}.cluster")))?;
    }
    match (&gateway.node, &gateway.node_selector) {
        (Some(node), None) => check_dns_subdomain(node).map_err(at(&format!("{field}.node")))?,
        (None, Some(selector)) => check_selector(&format!("{field}.nodeSelector"), selector)?,
        _ => return Err((field.to_owned(), Fault::Gateway)),
    }
    if let Some(device) = &gateway.interface {
        let field = format!("{field}.interface");
        if !is_device(device) {
            return Err((field, Fault::Device(device.clone())));
        }
        if gateway.pool.is_some() || !gateway.addresses.is_empty() || is_shared {
            return Err((field, Fault::EgressPool));
        }
    }
    if let Some(pool) = &gateway.pool {
        let field = format!("{field}.pool");
        check_dns_subdomain(pool).map_err(at(&field))?;
        if !gateway.addresses.is_empty() || is_shared {
            return Err((field, Fault::EgressPool));
        }
    }
    let place = || format!("{field}.addresses");
    if gateway.addresses.is_empty() {
        return Ok(());
    }
    if is_shared {
        return Err((place(), Fault::EgressShared));
    }
    // Policies of the whole cluster may do this: as in Cilium, the first of the nodes by name has the addresses.
    if gateway.node.is_none() && !is_clusterwide {
        return Err((place(), Fault::GatewayAddresses));
    }
    check_sources(&place(), &gateway.addresses, families)
}

/// Whether Linux allows a network device of that name.
fn is_device(name: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_graphic() && !matches!(c, '/' | ':');
    (1..=DEVICE_NAME_BYTES_MAX).contains(&name.len())
        && name.chars().all(is_plain)
        && !matches!(name, "." | "..")
}

/// Requires one usable address for each family of the policy's destinations.
fn check_sources(field: &str, addresses: &[IpAddr], families: &BTreeSet<IpFamily>) -> Checked {
    let place = || field.to_owned();
    let mut found = BTreeSet::new();
    for address in addresses {
        if is_unusable(*address) {
            return Err((place(), Fault::NoSource(*address)));
        }
        if !found.insert(IpFamily::of(*address)) {
            let family = IpFamily::of(*address).name();
            return Err((place(), Fault::Duplicate(family.to_owned())));
        }
    }
    // Packets of a family without an address would leave with an unexpected source.
    match families.iter().find(|family| !found.contains(*family)) {
        Some(family) => Err((place(), Fault::NoAddressOf(family.name()))),
        None => Ok(()),
    }
}

pub(in crate::manifest) fn is_unusable(address: IpAddr) -> bool {
    address.is_loopback() || address.is_unspecified() || address.is_multicast()
}

#[cfg(test)]
mod tests {
    use crate::manifest::Manifest;

    fn read(spec: &str) -> Result<Manifest, String> {
        let json = r#"{"apiVersion":"clustermesh.io/v1","kind":"EgressGatewayPolicy",
            "metadata":{"name":"billing","namespace":"shop"},"spec":SPEC}"#;
        Manifest::from_json(json.replace("SPEC", spec).as_bytes())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn a_policy_is_stored_without_loss() {
        for spec in [
            r#"{"destinationCIDRs":["203.0.113.0/24"],"gateways":[{"node":"gw1"}]}"#,
            r#"{"podSelector":{"matchLabels":{"app":"billing"}},
                "destinationCIDRs":["203.0.113.0/24","2001:db8::/32"],"excludedCIDRs":["203.0.113.9/32"],
                "gateways":[{"node":"gw1","addresses":["198.51.100.7","2001:db8:1::7"]},
                            {"cluster":"b","nodeSelector":{"matchLabels":{"role":"egress"}}}]}"#,
            r#"{"destinationCIDRs":["203.0.113.0/24"],"checks":["203.0.113.9:443"],
                "gateways":[{"nodeSelector":{},"pool":"bank"}]}"#,
            r#"{"destinationCIDRs":["203.0.113.0/24"],"gateways":[{"nodeSelector":{},"interface":"eth1"}]}"#,
        ] {
            let read = read(spec).unwrap();
            assert_eq!(Manifest::from_json(&read.to_json()).unwrap(), read);
        }
    }

    #[test]
    fn what_is_wrong_is_refused_by_its_field() {
        let with = |gateway: &str| {
            format!(r#"{{"destinationCIDRs":["203.0.113.0/24"],"gateways":[{gateway}]}}"#)
        };
        for (spec, field) in [
            (
                r#"{"gateways":[{"node":"gw1"}]}"#.to_owned(),
                "spec.destinationCIDRs: ",
            ),
            (
                r#"{"destinationCIDRs":["203.0.113.0/33"]}"#.to_owned(),
                "spec.destinationCIDRs[0]: ",
            ),
            (
                r#"{"destinationCIDRs":["::/0"]}"#.to_owned(),
                "spec.gateways: ",
            ),
            (with("{}"), "spec.gateways[0]: "),
            (
                with(r#"{"node":"a","nodeSelector":{}}"#),
                "spec.gateways[0]: ",
            ),
            (
                with(r#"{"node":"a"},{"node":"a"}"#),
                "spec.gateways[1].node: ",
            ),
            (
                with(r#"{"node":"a","cluster":"B!"}"#),
                "spec.gateways[0].cluster: ",
            ),
            (
                with(r#"{"nodeSelector":{},"addresses":["198.51.100.7"]}"#),
                "spec.gateways[0].addresses: ",
            ),
            (
                with(r#"{"node":"a","addresses":["2001:db8::7"]}"#),
                "spec.gateways[0].addresses: ",
            ),
            (
                with(
                    r#"{"node":"a","addresses":["198.51.100.7"]},{"node":"b","addresses":["198.51.100.7"]}"#,
                ),
                "spec.gateways[1].addresses: ",
            ),
            (
                with(r#"{"node":"a","addresses":["127.0.0.1"]}"#),
                "spec.gateways[0].addresses: ",
            ),
            (
                with(r#"{"node":"a","pool":"bank","addresses":["198.51.100.7"]}"#),
                "spec.gateways[0].pool: ",
            ),
            (
                with(r#"{"node":"a","interface":"eth1/../x"}"#),
                "spec.gateways[0].interface: ",
            ),
            (
                with(r#"{"node":"a","interface":"eth1","pool":"bank"}"#),
                "spec.gateways[0].interface: ",
            ),
            (with(r#"{"node":"a"}],"selectors":[{}"#), "spec.selectors: "),
            (
                with(r#"{"node":"a"}],"checks":["198.51.100.7:443""#),
                "spec.checks: ",
            ),
            (
                with(r#"{"node":"a","addresses":["198.51.100.7"]}],"addresses":["198.51.100.8""#),
                "spec.gateways[0].addresses: ",
            ),
            (
                with(r#"{"node":"a"}],"addresses":["2001:db8::7""#),
                "spec.addresses: ",
            ),
            (
                with(r#"{"node":"a","address":"198.51.100.7"}"#),
                "unknown field spec.gateways",
            ),
        ] {
            let refusal = read(&spec).unwrap_err();
            let expected = format!("EgressGatewayPolicy shop/billing: {field}");
            assert!(refusal.starts_with(&expected), "{refusal}");
        }
    }

    #[test]
    fn a_policy_of_the_whole_cluster_selects_pods_by_nodes_and_identities() {
        let read = |pods: &str| {
            let json = r#"{"apiVersion":"clustermesh.io/v1","kind":"ClusterEgressGatewayPolicy",
                "metadata":{"name":"billing"},"spec":{"selectors":[PODS],
                "destinationCIDRs":["203.0.113.0/24"],"gateways":[{"node":"gw1"}]}}"#;
            Manifest::from_json(json.replace("PODS", pods).as_bytes())
                .map_err(|error| error.to_string())
        };
        let pods = r#"{"nodeSelector":{"matchLabels":{"rack":"7"}},"identities":[65537]}"#;
        let good = read(pods).unwrap();
        assert_eq!(Manifest::from_json(&good.to_json()).unwrap(), good);
        for (pods, field) in [
            (
                r#"{"identities":[65537,2]}"#,
                "spec.selectors[0].identities: 2 ",
            ),
            (
                r#"{"nodeSelector":{"matchLabels":{"a b":"c"}}}"#,
                "spec.selectors[0].nodeSelector.matchLabels: ",
            ),
        ] {
            let refusal = read(pods).unwrap_err();
            assert!(refusal.contains(field), "{refusal}");
        }
    }
}
