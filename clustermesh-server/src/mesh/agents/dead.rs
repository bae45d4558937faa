//! Nodes that most others get no answer from, by what agents report.

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_rpc::v1::ReachabilityReport;

/// Cluster and name of a node.
pub type NodeName = (String, String);

/// The report of each connected agent; `None` if it probes nobody.
pub(crate) type Reports = BTreeMap<String, Option<ReachabilityReport>>;

/// In a large mesh, only so many nodes probe one that they do not use.
const WITNESSES: usize = 2;

/// The reports by which a node counts as dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evidence {
    /// Those of most nodes. All of them probe the egress gateways.
    Majority,
    /// Also those of its witnesses, for an own node without a session. That does not show that it has given its addresses up.
    Witnesses,
}

/// Nodes that are dead to more than half of the connected nodes of the cluster `own`, themselves left out. `told` is what each of
/// these reports. Those that report nothing ask nobody, and do not count.
pub(super) fn dead_to_most(own: &str, told: &Reports, evidence: Evidence) -> BTreeSet<NodeName> {
    let mut silent_to: BTreeMap<(&str, &str), usize> = BTreeMap::new();
    let mut observers = 0;
    for (observer, report) in told {
        let Some(report) = report else {
            continue;
        };
        observers += 1;
        let names = report.dead.iter().flat_map(|of| {
            let nodes = of.nodes.iter();
            nodes.map(move |node| (of.cluster.as_str(), node.as_str()))
        });
        // An observer that names a node twice counts once.
        for name in names.collect::<BTreeSet<_>>() {
            if name != (own, observer.as_str()) {
                *silent_to.entry(name).or_default() += 1;
            }
        }
    }
    let is_dead = |(cluster, node): &(&str, &str), count: usize| {
        let asks = *cluster == own && told.get(*node).is_some_and(Option::is_some);
        let is_gone = *cluster == own && !told.contains_key(*node);
        2 * count > observers - usize::from(asks)
            || (evidence == Evidence::Witnesses && is_gone && count >= WITNESSES)
    };
    silent_to
        .into_iter()
        .filter(|(name, count)| is_dead(name, *count))
        .map(|((cluster, node), _)| (cluster.to_owned(), node.to_owned()))
        .collect()
}

/// The machines of the cluster `own` that answer no probe; `None` if nobody probes, so that only sessions tell.
///
/// Nodes decide where there are any, because VMs often cannot reach each other. While all nodes lack a session, the fault is probably
/// the servers', so nobody counts as silent.
pub(crate) fn silent_vms(
    own: &str,
    told: Reports,
    is_vm: impl Fn(&str) -> bool,
    has_nodes: impl FnOnce() -> bool,
) -> Option<BTreeSet<String>> {
    let (vms, nodes): (Reports, Reports) = told.into_iter().partition(|(name, _)| is_vm(name));
    let probes = |told: &Reports| told.values().any(Option::is_some);
    let dead = if probes(&nodes) {
        dead_to_most(own, &nodes, Evidence::Majority)
    } else if nodes.is_empty() && has_nodes() {
        BTreeSet::new()
    } else {
        probes(&vms).then(|| dead_to_most(own, &vms, Evidence::Witnesses))?
    };
    let of_own = dead.into_iter().filter(|(cluster, _)| cluster == own);
    Some(of_own.map(|(_, node)| node).collect())
}

#[cfg(test)]
mod tests {
    use clustermesh_rpc::v1::DeadNodes;

    use super::*;

    #[test]
    fn a_node_is_dead_if_most_others_say_so() {
        let says = |nodes: &[&str]| {
            let dead = DeadNodes {
                cluster: "a".to_owned(),
                nodes: nodes.iter().map(|node| (*node).to_owned()).collect(),
                ..DeadNodes::default()
            };
            Some(ReachabilityReport {
                dead: vec![dead],
                ..ReachabilityReport::default()
            })
        };
        let dead = |reports: [&[&str]; 3]| -> Vec<String> {
            let names = ["n1", "n2", "n3", "n4"].map(str::to_owned);
            // The last one asks nobody.
            let reports = reports.map(says).into_iter().chain([None]);
            let told = names.into_iter().zip(reports).collect();
            let found = dead_to_most("a", &told, Evidence::Majority);
            found.into_iter().map(|(_, node)| node).collect()
        };
        assert!(dead([&[], &[], &[]]).is_empty());
        assert!(dead([&["n3"], &[], &[]]).is_empty());
        assert!(dead([&["n3", "n3"], &[], &[]]).is_empty());
        assert_eq!(dead([&["n3"], &["n3"], &[]]), ["n3"]);
        // n3 is cut off, and still has a session.
        assert_eq!(dead([&["n3"], &["n3"], &["n1", "n2"]]), ["n3"]);
        assert!(dead([&["n9"], &[], &[]]).is_empty());
        assert_eq!(dead([&["n9"], &["n9"], &[]]), ["n9"]);
        assert_eq!(dead([&["n4"], &["n4"], &[]]), ["n4"]);

        let report = |number: u8| says(if number < 2 { &["n7", "gone"] } else { &[] });
        let told = (0..9)
            .map(|number| (format!("n{number}"), report(number)))
            .collect();
        assert!(dead_to_most("a", &told, Evidence::Majority).is_empty());
        assert_eq!(
            dead_to_most("a", &told, Evidence::Witnesses),
            [("a".to_owned(), "gone".to_owned())].into()
        );

        let is_silent = |reports: &[(&str, &[&str])], has_nodes: bool| {
            let told = reports
                .iter()
                .map(|(name, dead)| ((*name).to_owned(), says(dead)));
            let found = silent_vms(
                "a",
                told.collect(),
                |name| name.starts_with("vm"),
                || has_nodes,
            );
            found.is_none_or(|names| names.contains("vm0"))
        };
        assert!(is_silent(
            &[("n1", &["vm0"]), ("vm1", &[]), ("vm2", &[])],
            true
        ));
        assert!(!is_silent(
            &[("n1", &[]), ("vm1", &["vm0"]), ("vm2", &["vm0"])],
            true
        ));
        assert!(!is_silent(&[("vm1", &["vm0"])], true) && !is_silent(&[], true));
        assert!(is_silent(&[("vm1", &["vm0"])], false) && is_silent(&[], false));
        assert!(!is_silent(&[("vm1", &[])], false));
    }
}
