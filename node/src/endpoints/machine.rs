//! The machine itself as an endpoint. Outside Kubernetes the host is the workload, and its router addresses are the
//! workload's.

use clustermesh_ebpf::abi::IDENTITY_REMOTE_NODE;
use clustermesh_node_core::endpoints::ipam::{Attachment, Ipam};

use crate::base::config::MachineWorkload;
use crate::base::state::{Sidecar, StoredEndpoint};
use crate::kernel::host::{HOST_DEVICE, HostPair};

/// Stands in place of a container's id. No runtime uses such a short one.
const CONTAINER_ID: &str = "machine";

/// Returns whether the endpoint is the machine itself.
pub fn is_machine(endpoint: &StoredEndpoint) -> bool {
    endpoint.attachment.container_id == CONTAINER_ID
}

/// Builds the endpoint, once the machine has addresses. Until its Workload is known, it has the identity of remote
/// nodes. `before` is the endpoint of an earlier run.
pub(super) fn endpoint(
    workload: &MachineWorkload,
    ipam: &Ipam,
    pair: HostPair,
    before: Option<&StoredEndpoint>,
) -> StoredEndpoint {
    let same = before.filter(|before| {
        (&before.namespace, &before.name) == (&workload.namespace, &workload.name)
    });
    StoredEndpoint {
        attachment: Attachment {
            container_id: CONTAINER_ID.to_owned(),
            ifname: HOST_DEVICE.to_owned(),
        },
        namespace: workload.namespace.clone(),
        name: workload.name.clone(),
        pod_uid: String::new(),
        netns: String::new(),
        addresses: ipam.routers(),
        identity: same.map_or(IDENTITY_REMOTE_NODE, |before| before.identity),
        host_interface: HOST_DEVICE.to_owned(),
        ifindex: pair.host_ifindex,
        host_mac: pair.host_mac,
        pod_mac: pair.host_mac,
        mtu: 0,
        network: String::new(),
        is_chained: false,
        is_limited: false,
        host_ports: Vec::new(),
        sidecar: Sidecar::default(),
    }
}
