//! Finds nodes of one cluster whose settings do not fit together. Pure.

use std::collections::BTreeSet;

use clustermesh_api::v1::{
    EncryptionReport, MeshStatusResponse, NodeStatus, SendingReport, node_status,
};

use crate::Condition;
use crate::catalogue::mesh::{ENCRYPTION_MIXED, ROUTING_MIXED};

/// Released agents follow no shared settings, so their VMs are the usual cause.
const ON_VMS: &str = "VMs follow the chart's `node.config` or `enrolment.agent_settings`, unless /etc/clustermesh/vm.toml \
                      is edited or their agent is of 0.2.0 or earlier";

pub(super) fn find(status: &MeshStatusResponse) -> impl Iterator<Item = Condition> {
    [routing(status), encryption(status)].into_iter().flatten()
}

fn nodes(
    status: &MeshStatusResponse,
    is_meant: impl Fn(&SendingReport) -> bool,
) -> impl Iterator<Item = &NodeStatus> {
    status.nodes.iter().filter(move |node| {
        node.state() == node_status::State::Connected
            && node.sending.as_ref().is_some_and(&is_meant)
    })
}

/// A mixture fails only between two agents up to 0.2.0, which report no conditions. Even then only failed probes make it a fault.
fn routing(status: &MeshStatusResponse) -> Option<Condition> {
    let released = |routing: &'static str| {
        nodes(status, move |sending| sending.routing == routing)
            .filter(|node| node.conditions.is_none())
    };
    let direct = BTreeSet::from_iter(released("direct").map(|node| &node.node));
    let (tunnel, direct) = released("tunnel").find_map(|node| {
        let dead = node.reachability.iter().flat_map(|of| &of.dead);
        let own = dead.filter(|of| of.cluster == status.cluster);
        let silent = own.flat_map(|of| &of.nodes).find(|of| direct.contains(of));
        Some((&node.node, silent?))
    })?;
    let found = format!(
        "{tunnel} has `routing = \"tunnel\"`, and gets no answers from {direct}, which has \"direct\""
    );
    Some(ROUTING_MIXED.raise("nodes", found))
}

/// The sender decides, so the nodes that encrypt report nothing wrong.
fn encryption(status: &MeshStatusResponse) -> Option<Condition> {
    let all = nodes(status, |of| of.encryption == "all").next()?;
    let others = nodes(status, |_| true).count() - 1;
    // Behind a NAT, a VM encrypts in any mode. `clear` alone does not tell, since it counts the nodes of peers too.
    let leaves_some_out = |report: &EncryptionReport| {
        let paths = report
            .paths
            .iter()
            .filter(|path| path.cluster != status.cluster);
        let of_peers: usize = paths.map(|path| path.nodes as usize).sum();
        report.clear > 0 && (report.encrypted as usize) < of_peers + others
    };
    let mut clear = nodes(status, |of| of.encryption != "all")
        .filter(|node| node.encryption.as_ref().is_none_or(leaves_some_out));
    let first = clear.next()?;
    let found = format!(
        "{} has `mode = \"all\"`, but {} of the cluster's nodes lack it and send clear text, such as {}",
        all.node,
        clear.count() + 1,
        first.node
    );
    let remedy = format!("give all nodes the same `encryption.mode`. {ON_VMS}");
    Some(ENCRYPTION_MIXED.raise("nodes", found).with_remedy(remedy))
}

#[cfg(test)]
mod tests {
    use clustermesh_api::v1::{DeadNodes, PathReport};

    use super::*;

    fn cluster(nodes: [(&str, &str); 2]) -> MeshStatusResponse {
        let node = |(name, (routing, encryption)): (&str, (&str, &str))| NodeStatus {
            node: name.to_owned(),
            sending: Some(SendingReport {
                routing: routing.to_owned(),
                encryption: encryption.to_owned(),
                ..SendingReport::default()
            }),
            ..NodeStatus::default()
        };
        MeshStatusResponse {
            cluster: "east".to_owned(),
            nodes: ["w1", "db-1"].into_iter().zip(nodes).map(node).collect(),
            ..MeshStatusResponse::default()
        }
    }

    fn found(status: &MeshStatusResponse) -> String {
        find(status).map(|entry| entry.cause).collect()
    }

    #[test]
    fn mixed_routing_is_named_once_probes_fail_in_the_cluster() {
        for (routing, dead_in, dead, is_named) in [
            ("direct", "east", "w1", true),
            ("direct", "east", "switched-off", false),
            ("direct", "west", "w1", false),
            ("tunnel", "east", "w1", false),
            ("srv6", "east", "w1", false),
        ] {
            let mut status = cluster([(routing, "off"), ("tunnel", "off")]);
            assert_eq!(found(&status), "");
            let report = status.nodes[1].reachability.get_or_insert_default();
            report.dead.push(DeadNodes {
                cluster: dead_in.to_owned(),
                nodes: vec![dead.to_owned()],
                ..DeadNodes::default()
            });
            assert_eq!(found(&status).contains("db-1 has"), is_named, "{routing}");
            status.nodes[0].conditions = Some(Vec::new().into());
            assert_eq!(found(&status), "");
        }
    }

    #[test]
    fn a_node_that_sends_clear_text_is_named_if_others_encrypt_all() {
        for mode in ["off", "inter-cluster", "all"] {
            assert_eq!(found(&cluster([("tunnel", mode); 2])), "");
        }
        let mut status = cluster([("tunnel", "all"), ("tunnel", "inter-cluster")]);
        assert!(found(&status).ends_with("such as db-1"));
        // Two nodes of peers are encrypted to, and one is not. The third encrypted node is w1.
        for (encrypted, is_named) in [(3, false), (2, true)] {
            let of_peers = PathReport {
                nodes: 2,
                ..PathReport::default()
            };
            status.nodes[1].encryption = Some(EncryptionReport {
                encrypted,
                clear: 4 - encrypted,
                paths: vec![of_peers],
                ..EncryptionReport::default()
            });
            assert_eq!(found(&status).ends_with("such as db-1"), is_named);
        }
        status.nodes[1].set_state(node_status::State::Stale);
        assert_eq!(found(&status), "");
    }
}
