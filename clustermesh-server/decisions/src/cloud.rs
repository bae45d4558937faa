//! Pod CIDRs of nodes in a cloud. A CloudNode reserves one where the cloud can deliver it, and keeps it beyond the node's deletion.

use std::net::IpAddr;

use bytes::Bytes;
use clustermesh_api::manifest::{
    CloudNodeManifest, CloudNodeStatus, CloudPhase, KIND_CLOUD_NODE, ManifestKind, StoredCloudNode,
};
use clustermesh_rpc::v1::{Hello, ObjectOutcome};
use ipnetwork::IpNetwork;

use crate::address::covers;
use crate::allocate::{AllocateError, NodePodCidrs, release_pod_cidrs, reserve_pod_cidr};
use crate::draft::{Draft, store};
use crate::keys;
use crate::reader::Reader;
use crate::settings::ClusterSettings;

/// Why a node with cloud addresses gets no session.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CloudError {
    /// The cluster has an IPv6 range.
    #[error("cloud addresses are IPv4 only; remove the cluster's IPv6 pod CIDR")]
    Ipv6,
    /// The session does not come from the address that the node names.
    #[error(
        "its session comes from {0}. With cloud addresses, that must be the node's only IPv4 underlay address; let it reach the \
         server without NAT"
    )]
    Unproven(String),
    /// The CloudNode is of another machine.
    #[error(
        "its CloudNode is of the machine {0}, which has another address; check the Node's providerID"
    )]
    OtherMachine(String),
    /// No CloudNode has reserved a pod CIDR.
    #[error(
        "the controller has not found its machine in the cloud yet; see the events of the Node"
    )]
    NoPodCidr,
}

fn key(node: &str) -> Bytes {
    keys::bytes(&ManifestKind::CloudNode.key("", node))
}

/// Reads the node's CloudNode. The plan holds only while that stays as it is.
fn guarded(draft: &mut Draft<'_>, node: &str) -> Option<StoredCloudNode> {
    draft.guard(key(node));
    StoredCloudNode::decode(&draft.get(&key(node))?.value).ok()
}

/// Whether the node has a CloudNode, even one that does not decode. The plan holds only while that stays as it is.
pub(crate) fn exists(draft: &mut Draft<'_>, node: &str) -> bool {
    draft.guard(key(node));
    draft.get(&key(node)).is_some()
}

/// Stores a CloudNode with its pod CIDR.
pub(crate) fn apply(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    object: CloudNodeManifest,
) -> Result<ObjectOutcome, AllocateError> {
    let (name, spec) = (object.metadata.name.clone(), &object.spec);
    let is_kept = |cidr: &IpNetwork| {
        let mut ranges = settings.pod_cidrs.iter();
        spec.phase == CloudPhase::Releasing || ranges.any(|range| covers(*range, *cidr))
    };
    let held = guarded(draft, &name).map(|stored| stored.status.pod_cidr);
    let pod_cidr = match held.filter(is_kept) {
        Some(cidr) => cidr,
        None => reserve_pod_cidr(draft, settings, &name, spec)?,
    };
    let status = CloudNodeStatus { pod_cidr };
    let action = store(
        draft,
        key(&name),
        StoredCloudNode { object, status }.encode(),
    );
    Ok(ObjectOutcome {
        kind: KIND_CLOUD_NODE.to_owned(),
        name,
        action: action.into(),
        addresses: vec![pod_cidr.to_string()],
        ..ObjectOutcome::default()
    })
}

/// Deletes a CloudNode. Its pod CIDR becomes free unless the node still has a record. Returns false if there was none.
pub(crate) fn delete(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    node: &str,
) -> Result<bool, AllocateError> {
    let record = keys::node(&settings.name, node);
    draft.guard(record.clone());
    if draft.get(&record).is_none() {
        release_pod_cidrs(draft, node)?;
    }
    draft.guard(key(node));
    Ok(draft.delete(key(node)))
}

/// Checks the Hello of a node with cloud addresses. `granted` are the pod CIDRs that the draft gives it.
///
/// A kubelet writes its Node's providerID itself. The cloud checks source addresses, so only `seen` proves on which machine a
/// node runs.
pub(crate) fn check_hello(
    draft: &mut Draft<'_>,
    hello: &Hello,
    (underlay, seen): (&[IpAddr], Option<IpAddr>),
    (held, granted): (&[IpNetwork], NodePodCidrs),
) -> Result<(), CloudError> {
    if granted.v6.is_some() {
        return Err(CloudError::Ipv6);
    }
    let seen = seen.map(|seen| seen.to_canonical());
    let named = underlay.iter().copied().filter(IpAddr::is_ipv4);
    if seen.is_none() || !named.eq(seen) {
        let from = seen.map_or_else(|| "nowhere".to_owned(), |seen| seen.to_string());
        return Err(CloudError::Unproven(from));
    }
    let is_reserved = match guarded(draft, &hello.node) {
        Some(stored) if stored.object.spec.address() != seen => {
            return Err(CloudError::OtherMachine(stored.object.spec.provider_id));
        }
        Some(stored) => granted.v4 == Some(stored.status.pod_cidr),
        // Running pods must not wait for the cloud after the loss of the store.
        None => granted.v4.is_some_and(|cidr| held.contains(&cidr)),
    };
    is_reserved.ok_or(CloudError::NoPodCidr)
}

#[cfg(test)]
mod tests {
    use clustermesh_rpc::v1::ObjectRef;
    use serde_json::{Value, json};

    use crate::claims::plan_hello_from;
    use crate::manifests::{plan_apply, plan_delete};
    use crate::test_support::{Lab, commit, hello};

    const ADDRESS: &str = "192.0.2.1";

    fn lab() -> Lab {
        let mut lab = Lab::new();
        lab.settings.pod_cidrs.truncate(1);
        lab
    }

    /// Returns the pod CIDR, or the refusal.
    fn record(lab: &mut Lab, node: &str, subnets: &[&str], prefixes: &[&str]) -> String {
        let manifest: Value = json!({
            "apiVersion": "clustermesh.io/v1", "kind": "CloudNode", "metadata": {"name": node},
            "spec": {"subnets": subnets, "reserved": ["10.1.8.0"], "interfaces": [{"address": ADDRESS, "prefixes": prefixes}]},
        });
        match plan_apply(
            &lab.reader,
            &lab.settings,
            &[manifest.to_string().into()],
            0,
        ) {
            Ok(plan) => commit(&mut lab.reader, plan)[0].addresses[0].clone(),
            Err(errors) => errors[0].to_string(),
        }
    }

    /// As [`record`].
    fn connect(lab: &mut Lab, named: &str, seen: &str, held: &[&str]) -> String {
        let mut asks = hello("n1", named);
        asks.cloud_addresses = true;
        asks.pod_cidrs_held = held.iter().map(ToString::to_string).collect();
        match plan_hello_from(&lab.reader, &lab.settings, &asks, seen.parse().ok()) {
            Ok(plan) => commit(&mut lab.reader, plan).v4.unwrap().to_string(),
            Err(error) => error.to_string(),
        }
    }

    fn delete(lab: &mut Lab, kind: &str) {
        let object = ObjectRef {
            kind: kind.to_owned(),
            name: "n1".to_owned(),
            ..ObjectRef::default()
        };
        let plan = plan_delete(&lab.reader, &lab.settings, &[object], 0).unwrap();
        commit(&mut lab.reader, plan);
    }

    #[test]
    fn a_pod_cidr_lies_in_the_machines_subnet_or_where_the_cloud_delivers_already() {
        let mut lab = lab();
        let zone = ["10.1.8.0/22"];
        assert_eq!(record(&mut lab, "n1", &zone, &[]), "10.1.9.0/24");
        assert_eq!(
            record(&mut lab, "n2", &zone, &["10.1.11.16/28"]),
            "10.1.11.0/24"
        );
        assert_eq!(
            record(&mut lab, "n3", &zone, &["10.1.9.0/28"]),
            "10.1.10.0/24"
        );
        assert!(record(&mut lab, "n4", &zone, &[]).contains("no free /24"));
        assert!(record(&mut lab, "n4", &["10.2.0.0/16"], &[]).contains("no free /24"));
        lab.node("n5", "192.0.2.5");
        assert!(record(&mut lab, "n5", &zone, &[]).contains("outside the subnets"));
    }

    #[test]
    fn a_node_connects_only_from_its_machine_and_with_a_reserved_or_earlier_pod_cidr() {
        let mut lab = lab();
        assert!(connect(&mut lab, ADDRESS, ADDRESS, &[]).contains("has not found its machine"));
        assert_eq!(
            connect(&mut lab, ADDRESS, ADDRESS, &["10.1.7.0/24"]),
            "10.1.7.0/24"
        );
        assert_eq!(record(&mut lab, "n1", &[], &[]), "10.1.7.0/24");
        assert!(connect(&mut lab, ADDRESS, "192.0.2.9", &[]).contains("comes from 192.0.2.9"));
        assert!(connect(&mut lab, "192.0.2.9", "192.0.2.9", &[]).contains("another address"));
        assert_eq!(connect(&mut lab, ADDRESS, ADDRESS, &[]), "10.1.7.0/24");
    }

    #[test]
    fn a_cloud_node_that_does_not_decode_keeps_its_pod_cidr() {
        let (mut lab, only) = (lab(), ["10.1.3.0/24"]);
        record(&mut lab, "n1", &only, &[]);
        connect(&mut lab, ADDRESS, ADDRESS, &[]);
        lab.reader.put(super::key("n1"), "{}");
        delete(&mut lab, "Node");
        assert!(record(&mut lab, "n2", &only, &[]).contains("no free /24"));
        delete(&mut lab, "CloudNode");
        assert_eq!(record(&mut lab, "n2", &only, &[]), only[0]);
    }

    #[test]
    fn a_pod_cidr_is_free_only_when_the_node_and_its_cloud_node_are_gone() {
        for [first, second] in [["Node", "CloudNode"], ["CloudNode", "Node"]] {
            let mut lab = lab();
            let only = ["10.1.3.0/24"];
            record(&mut lab, "n1", &only, &[]);
            connect(&mut lab, ADDRESS, ADDRESS, &[]);
            delete(&mut lab, first);
            assert!(record(&mut lab, "n2", &only, &[]).contains("no free /24"));
            delete(&mut lab, second);
            assert_eq!(record(&mut lab, "n2", &only, &[]), only[0]);
        }
    }
}
