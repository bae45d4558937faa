//! Decides which addresses of other clusters' pods an agent can do without. Pure over [`State`].
//!
//! The pod CIDR of a pod's node leads packets to the pod, and tunnel packets carry their sender's identity. The agent
//! knows whether its node needs single addresses all the same, and then lists everything.

use clustermesh_api::etcd::rpc::RangeRequest;
use clustermesh_core::State;
use clustermesh_mesh::prefix_end;
use serde::Deserialize;

/// Prefix of the copies of other clusters' addresses.
const COPIED_ADDRESSES_PREFIX: &str = "cilium/cache/ip/v1/";

/// The part of an address record that says who has the address.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Held<'a> {
    #[serde(rename = "K8sPodName", borrow)]
    pod: &'a str,
    #[serde(rename = "clustermesh.io", borrow)]
    extension: Option<Holder<'a>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Holder<'a> {
    #[serde(borrow)]
    node: &'a str,
    #[serde(rename = "outsidePodCidr")]
    outside_pod_cidr: bool,
}

/// Whether the record is the address of another cluster's pod, in the pod CIDR of its node. Our servers mark all
/// others. They name the node in the record, which Cilium does not. A machine that is itself a workload has its own
/// name, and its address is in no pod CIDR.
#[must_use]
pub fn is_behind_its_node(key: &[u8], value: &[u8]) -> bool {
    if !key.starts_with(COPIED_ADDRESSES_PREFIX.as_bytes()) {
        return false;
    }
    // The agent judges what cannot be read.
    let held: Held<'_> = serde_json::from_slice(value).unwrap_or_default();
    held.extension.is_some_and(|holder| {
        !holder.node.is_empty() && holder.node != held.pod && !holder.outside_pod_cidr
    })
}

/// Whether a listing leaves out addresses for an agent that takes `most` of other clusters' pods; 0 = all.
#[must_use]
pub fn may_leave_out(state: &State, most: u32) -> bool {
    let request = RangeRequest {
        key: COPIED_ADDRESSES_PREFIX.into(),
        range_end: prefix_end(COPIED_ADDRESSES_PREFIX.as_bytes()),
        count_only: true,
        ..RangeRequest::default()
    };
    // The newest revision can be neither compacted nor in the future.
    let count = state.range_page(&request).map_or(0, |found| found.count);
    most > 0 && count > i64::from(most)
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use clustermesh_api::records::{IpExtension, IpIdentityPair};

    use super::*;
    use crate::mesh::agents::fixture::Changes;

    const KEY: &str = "cilium/cache/ip/v1/c2/10.2.0.4";

    fn record(pod: &str, node: Option<&str>) -> Vec<u8> {
        let host = IpAddr::from([192, 0, 2, 1]);
        let mut pair = IpIdentityPair::new(IpAddr::from([10, 2, 0, 4]), 131_500, Some(host));
        pod.clone_into(&mut pair.k8s_pod_name);
        pair.extension = node.map(|node| IpExtension {
            outside_pod_cidr: false,
            node: node.to_owned(),
        });
        pair.encode().to_vec()
    }

    #[test]
    fn only_pods_on_nodes_of_ours_are_left_out() {
        let is_left_out = |pod, node| is_behind_its_node(KEY.as_bytes(), &record(pod, node));
        assert!(is_left_out("cart-0", Some("w1")));
        assert!(!is_left_out("w1", Some("w1")), "a machine");
        assert!(!is_left_out("cart-0", None), "Cilium's");
        assert!(!is_left_out("cart-0", Some("")));
        let pod = record("cart-0", Some("w1"));
        let mut single = IpIdentityPair::decode(&pod).unwrap();
        single.extension.as_mut().unwrap().outside_pod_cidr = true;
        assert!(!is_behind_its_node(KEY.as_bytes(), &single.encode()));
        let own = b"cilium/state/ip/v1/default/10.1.0.4";
        assert!(!is_behind_its_node(own, &pod));
        assert!(!is_behind_its_node(KEY.as_bytes(), b"{"));
    }

    #[test]
    fn addresses_are_left_out_where_there_are_more_than_the_agent_takes() {
        let mut changes = Changes::new();
        for host in 4..7 {
            changes.put(&format!("cilium/cache/ip/v1/c2/10.2.0.{host}"), "{}");
        }
        changes.put("cilium/state/ip/v1/default/10.1.0.4", "{}");
        let leaves_out = [0, 2, 3].map(|most| may_leave_out(changes.state(), most));
        assert_eq!(leaves_out, [false, true, false]);
    }
}
