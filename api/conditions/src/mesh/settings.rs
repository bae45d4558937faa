//! Finds nodes of one cluster whose settings do not fit together. Pure.

use clustermesh_rpc::v1::{
    EncryptionReport, MeshStatusResponse, NodeStatus, SendingReport, node_status,
};

use crate::Condition;
use crate::catalogue::mesh::ENCRYPTION_MIXED;

/// An edited VM is the usual cause.
const ON_VMS: &str = "VMs follow the chart's `node.config` or `enrolment.agent_settings`, unless /etc/clustermesh/vm.toml \
                      is edited";

fn nodes(
    status: &MeshStatusResponse,
    is_meant: impl Fn(&SendingReport) -> bool,
) -> impl Iterator<Item = &NodeStatus> {
    status.nodes.iter().filter(move |node| {
        node.state() == node_status::State::Connected
            && node.sending.as_ref().is_some_and(&is_meant)
    })
}

/// The sender decides, so the nodes that encrypt report nothing wrong.
pub(super) fn encryption(status: &MeshStatusResponse) -> Option<Condition> {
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
    use clustermesh_rpc::v1::PathReport;

    use super::*;

    fn cluster(nodes: [&str; 2]) -> MeshStatusResponse {
        let node = |(name, encryption): (&str, &str)| NodeStatus {
            node: name.to_owned(),
            sending: Some(SendingReport {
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
        encryption(status).map_or_else(String::new, |entry| entry.cause)
    }

    #[test]
    fn a_node_that_sends_clear_text_is_named_if_others_encrypt_all() {
        for mode in ["off", "inter-cluster", "all"] {
            assert_eq!(found(&cluster([mode; 2])), "");
        }
        let mut status = cluster(["all", "inter-cluster"]);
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
