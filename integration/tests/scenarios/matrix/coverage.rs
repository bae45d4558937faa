//! Proves without a lab that each pair of features is either excluded, or meets in a connection that must work.

use std::collections::BTreeSet;

use clustermesh_api::exclusions::{Part, among};

use super::LABS;
use super::cells::Feature::{self, *};
use super::cells::{Cell, Failure, Family, Plan, Trait, VM};
use super::oracle::{Promise, promise, survivors};

/// The first settings change the programs that all packets pass. The other features count only for their own connections.
fn uses(plan: Plan, cell: Cell, promise: &Promise, feature: Feature) -> bool {
    let ends = [promise.sender, cell.server];
    match feature {
        NativeRouting | KubeProxyReplacement | Dsr | HostFirewall | Ipv6Only => plan.has(feature),
        WireGuard => promise.has_wireguard && promise.sender.place != cell.server.place,
        Chaining => ends
            .iter()
            .any(|end| end.is_pod() && plan.is_chained(end.place)),
        Overlap | Relay | Roster => plan.has(feature) && promise.crosses_clusters,
        RemoteCluster => promise.crosses_clusters,
        Nat64 => cell.family == Family::Translated,
        EgressGateway => promise.egress_gateway.is_some(),
        FqdnPolicy => cell.client.has(Trait::Named),
        HttpPolicy => promise.has_http_rules,
        Gateway => cell.has_gateway(),
        // A gateway must ignore the route of its backend.
        ServiceRoutes => {
            promise.is_rewritten
                || cell.has_gateway() && cell.server.is_pod() && cell.client.is_pod()
        }
        // No tunnel leads out of the mesh, but a strict client must get there. The same holds for a connector.
        Mtls => {
            let has_no_tunnel = promise.egress_gateway.is_some() || cell.has_connector();
            promise.has_mtls || promise.sender.has(Trait::Strict) && has_no_tunnel
        }
        Connector => cell.has_connector(),
        Vm => ends.contains(&VM),
        VmBehindNat => plan.has(feature) && ends.contains(&VM),
        Failover => cell.failure.is_some_and(|of| !of.is_steering()),
        Affinity | ActivePassive | Resets => plan.has(feature) && cell.failure.is_some(),
        Evacuation => plan.has_had(Failure::Evacuated, cell),
        Drill => plan.has_had(Failure::Drilled, cell),
    }
}

/// The parts without which a node cannot have the feature. Other exclusions leave something to test.
fn parts(feature: Feature) -> &'static [Part] {
    match feature {
        NativeRouting => &[Part::NativeRouting],
        Chaining => &[Part::Chaining],
        KubeProxyReplacement => &[Part::KubeProxyReplacement],
        Dsr => &[Part::Dsr, Part::KubeProxyReplacement],
        HostFirewall => &[Part::HostFirewall],
        Overlap => &[Part::Overlap],
        Nat64 => &[Part::Nat64],
        HttpPolicy => &[Part::L7Rules],
        ServiceRoutes => &[Part::ServiceRoutes],
        Mtls => &[Part::Mtls],
        _ => &[],
    }
}

fn pairs(features: &[Feature]) -> impl Iterator<Item = [Feature; 2]> {
    let all = features
        .iter()
        .flat_map(move |a| features.iter().map(move |b| [*a, *b]));
    all.filter(|[a, b]| a < b)
}

fn untested(labs: &[Plan]) -> BTreeSet<[Feature; 2]> {
    let mut left = BTreeSet::from_iter(pairs(&Feature::ALL));
    left.retain(|pair| among(|part| pair.iter().any(|of| parts(*of).contains(&part))).count() == 0);
    // connectors.md, "Limits": only Services cross, and only by IPv4. So no connection through a connector has one of these.
    left.retain(|pair| !matches!(pair, [Ipv6Only | Nat64 | EgressGateway, Connector]));
    for &plan in labs {
        let failing = plan.failures.iter().flat_map(|of| survivors(plan, *of));
        for cell in failing.chain(plan.swept()) {
            let promise = promise(plan, cell);
            if promise.works() {
                left.retain(|pair| !pair.iter().all(|of| uses(plan, cell, &promise, *of)));
            }
        }
    }
    left
}

#[test]
fn the_labs_cover_every_pair_that_is_not_excluded() {
    assert_eq!(untested(LABS), BTreeSet::new());
    assert!(untested(&LABS[..1]).contains(&[WireGuard, Mtls]));
}

#[test]
fn few_pairs_are_excluded_even_in_part() {
    let all_parts = |feature| match feature {
        WireGuard => &[Part::LocalEncryption][..],
        EgressGateway => &[Part::EgressGateway][..],
        FqdnPolicy => &[Part::DnsRules][..],
        Gateway => &[Part::Ingress][..],
        Vm => &[Part::Vm][..],
        _ => parts(feature),
    };
    let mut excluded = Vec::from_iter(pairs(&Feature::ALL));
    excluded.retain(|pair| {
        among(|part| pair.iter().any(|of| all_parts(*of).contains(&part))).count() > 0
    });
    // Only the setting is refused on a VM, which has no CNI plugin. The labs have VMs in chained clusters.
    excluded.retain(|pair| *pair != [Chaining, Vm]);
    assert!(excluded.len() <= 15, "{excluded:?}");
}
