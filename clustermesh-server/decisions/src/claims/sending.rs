//! A node's routing and encryption settings in its record.
//!
//! Other nodes act on them at once, for example by refusing clear text. So a change is published when the node reports it in
//! force, and not with its `Hello`.

use clustermesh_api::encryption::EncryptionSettings;
use clustermesh_api::names::check_cluster_name;
use clustermesh_api::records::{Node, NodeSending};
use clustermesh_rpc::v1::{Hello, ReportApplied, SendingReport};

use crate::allocate::Plan;
use crate::draft::Draft;
use crate::keys;
use crate::reader::Reader;

/// No mesh has more clusters.
const CLUSTERS_MAX: usize = 512;

fn bounded(report: &SendingReport) -> NodeSending {
    let named = report.clusters.iter().take(CLUSTERS_MAX);
    let valid = named.filter(|(cluster, _)| check_cluster_name(cluster).is_ok());
    NodeSending {
        direct_routing: report.routing == "direct",
        encryption: EncryptionSettings {
            mode: report.encryption.clone().into(),
            clusters: valid
                .map(|(cluster, is_on)| (cluster.as_str().into(), *is_on))
                .collect(),
            strict: report.strict,
        },
    }
}

fn stored(reader: &dyn Reader, cluster: &str, node: &str) -> Option<Node> {
    Node::decode(&reader.get(&keys::node(cluster, node))?.value).ok()
}

/// The settings for the record that a `Hello` writes.
pub(super) fn at_hello(reader: &dyn Reader, cluster: &str, hello: &Hello) -> Option<NodeSending> {
    let published =
        stored(reader, cluster, &hello.node).and_then(|record| record.extension?.sending);
    published.or_else(|| hello.sending.as_ref().map(bounded))
}

/// The settings of a report; `None` while the kernel may still have those of the agent's last run.
#[must_use]
pub fn sending_in_force(report: &ReportApplied) -> Option<NodeSending> {
    let sending = report.sending.as_ref()?;
    (!report.sources.is_empty()).then(|| bounded(sending))
}

/// Plans to publish a node's settings. A node that was removed meanwhile gets no record again.
#[must_use]
pub fn plan_sending(
    reader: &dyn Reader,
    cluster: &str,
    node: &str,
    sending: &NodeSending,
) -> Plan<()> {
    let mut draft = Draft::new(reader);
    if let Some(mut record) = stored(reader, cluster, node)
        && let Some(extension) = &mut record.extension
        && extension.sending.as_ref() != Some(sending)
    {
        extension.sending = Some(sending.clone());
        draft.guard(keys::node(cluster, node));
        draft.put(keys::node(cluster, node), record.encode());
    }
    Plan {
        txn: draft.into_txn(),
        result: (),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::claims::plan_hello;
    use crate::reader::MapReader;
    use crate::settings::example;
    use crate::test_support::{commit, hello};

    #[test]
    fn a_change_is_published_only_once_it_is_in_force() {
        let (mut store, mut hello) = (MapReader::new(), hello("n1", "192.0.2.1"));
        let is_direct = |store: &MapReader| {
            Some(
                stored(store, "c1", "n1")?
                    .extension?
                    .sending?
                    .direct_routing,
            )
        };
        for routing in ["tunnel", "direct"] {
            hello.sending.get_or_insert_default().routing = routing.to_owned();
            let plan = plan_hello(&store, &example(), &hello).unwrap();
            commit(&mut store, plan);
            assert_eq!(is_direct(&store), Some(false));
        }
        let mut report = ReportApplied {
            sending: hello.sending,
            ..ReportApplied::default()
        };
        assert_eq!(sending_in_force(&report), None);
        report.sources.push(Default::default());
        let plan = plan_sending(&store, "c1", "n1", &sending_in_force(&report).unwrap());
        commit(&mut store, plan);
        assert_eq!(is_direct(&store), Some(true));
    }
}
