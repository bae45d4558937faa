//! Tells conntrack who began a chained pod's connections. Otherwise its policies would take a server's next packet for a request.
//!
//! The programs have no entry of a connection from before the pod's adoption, or of one that has taken their fast path.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use clustermesh_ebpf::Maps;
use clustermesh_ebpf::abi::{
    CONNECTION_FROM_POD, CONNECTION_OF_POD, ConnectionKey, ConnectionValue, ENDPOINT_HOST,
    IDENTITY_WORLD,
};
use clustermesh_node_core::kernel::tables::{address, host_key};
use clustermesh_node_core::records::WorkloadName;
use nix::time::{ClockId, clock_gettime};
use tokio::sync::watch;
use tracing::warn;

use super::settings::{FastPathPause, SettingsMap};
use crate::base::state::StoredEndpoint;
use crate::base::threads;
use crate::netlink;
use crate::netlink::sock_diag::{SocketTable, TCP, TcpConnection, UDP};

/// Prepares the pods that are `is_affected` for their policies. Hold the result until those apply: meanwhile the programs note new
/// connections themselves.
pub fn prepare_for_policies(
    maps: &Maps,
    settings: &SettingsMap,
    pods: &watch::Receiver<Arc<Vec<StoredEndpoint>>>,
    is_affected: impl Fn(&StoredEndpoint) -> bool,
) -> Result<FastPathPause, clustermesh_ebpf::Error> {
    let pause = settings.pause_fast_path()?;
    // After the pause has begun: a pod that still lacks its new identity here has a pause of its own.
    let pods = pods.borrow().clone();
    let affected = Vec::from_iter(pods.iter().filter(|pod| pod.is_chained && is_affected(pod)));
    let addresses = HashSet::from_iter(
        affected
            .iter()
            .flat_map(|pod| pod.addresses.iter().copied()),
    );
    if !addresses.is_empty()
        && let Err(error) = threads::blocking(|| write_tracked(maps, &addresses))
    {
        warn!(
            "cannot list the host's conntrack entries; the pods' sockets tell who began their connections: {error:#}"
        );
    }
    for pod in affected {
        note(maps, &pod.workload(), &pod.netns);
    }
    Ok(pause)
}

/// The fast path leads through the host's conntrack. Unlike a pod's sockets, that knows UDP and sandboxes, and the pod cannot deceive it.
fn write_tracked(maps: &Maps, pods: &HashSet<IpAddr>) -> anyhow::Result<()> {
    let mut flows = Vec::new();
    netlink::each_flow_end(|protocol, ends, is_client| {
        if [TCP, UDP].contains(&protocol) && pods.contains(&ends[0].ip()) {
            flows.push((protocol, ends, is_client));
        }
    })?;
    write_flows(maps, flows.into_iter())
}

/// Notes the connections of one pod. A failure must not hold back its policies.
pub fn note(maps: &Maps, workload: &WorkloadName, netns: &str) {
    if let Err(error) = threads::blocking(|| write(maps, Path::new(netns))) {
        warn!(%workload, "cannot list the pod's connections; policies may drop their replies: {error:#}");
    }
}

fn write(maps: &Maps, netns: &Path) -> anyhow::Result<()> {
    let connections = SocketTable::open_in(&netlink::open_namespace(netns)?)?.tcp_connections()?;
    let flow = |of: &TcpConnection| (TCP, [of.own, of.other], !of.is_accepted);
    write_flows(maps, connections.iter().map(flow))
}

/// The identity by which policies judge the replies to a client. With 0, as for this node, the client's next packet decides.
fn identity_of(maps: &Maps, protocol: u8, client: IpAddr) -> Result<u32, clustermesh_ebpf::Error> {
    // A TCP client acknowledges what it gets, but the receiver of a UDP feed may never send again.
    let external = if protocol == UDP { IDENTITY_WORLD } else { 0 };
    Ok(match maps.endpoints.get(&address(client))? {
        Some(local) if local.flags & ENDPOINT_HOST != 0 => 0,
        Some(pod) => pod.identity,
        None => maps
            .ipcache
            .get(&host_key(client))?
            .map_or(external, |remote| remote.identity),
    })
}

/// Each flow has its protocol, the pod's end and the other one, and whether the pod began it.
fn write_flows(
    maps: &Maps,
    flows: impl Iterator<Item = (u8, [SocketAddr; 2], bool)>,
) -> anyhow::Result<()> {
    let seen_seconds = u32::try_from(clock_gettime(ClockId::CLOCK_MONOTONIC)?.tv_sec())?;
    let mut entries = Vec::new();
    for (protocol, [own, other], is_client) in flows {
        let key = ConnectionKey {
            source: address(own.ip()),
            destination: address(other.ip()),
            source_port_be: own.port().to_be_bytes(),
            destination_port_be: other.port().to_be_bytes(),
            protocol,
            kind: CONNECTION_OF_POD,
            reserved: [0; 2],
        };
        let seen = maps.begun.get(&key)?;
        // A SYN that the programs have seen counts more: the pod can make any of its sockets look accepted. Of UDP, they
        // may only have seen a datagram from the middle of the flow.
        let flags = match seen {
            Some(seen) if protocol == TCP => seen.flags,
            _ if is_client => CONNECTION_FROM_POD,
            _ => 0,
        };
        let mut value = ConnectionValue {
            flags,
            seen_seconds,
            ..ConnectionValue::default()
        };
        if flags & CONNECTION_FROM_POD == 0 {
            let known = seen.map(|seen| seen.client()).filter(|client| *client != 0);
            value.set_client(known.map_or_else(|| identity_of(maps, protocol, other.ip()), Ok)?);
        }
        entries.push((key, value));
    }
    Ok(maps.begun.upsert(&entries)?)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;
    use crate::fixture::Fixture;

    #[test]
    fn sockets_tell_who_began_a_connection_unless_the_programs_know() {
        let fixture = Fixture::new("");
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (server, from) = listener.accept().unwrap();
        let [near, far] = [from, server.local_addr().unwrap()].map(|end| end.port().to_be_bytes());
        let noted = || {
            write(&fixture.maps, Path::new("/proc/thread-self/ns/net")).unwrap();
            let entries = fixture.maps.begun.entries().unwrap();
            [(near, far), (far, near)].map(|ports| {
                let mut all = entries.iter().copied();
                all.find(|(key, _)| (key.source_port_be, key.destination_port_be) == ports)
                    .unwrap()
            })
        };
        let [(_, connecting), (key, accepted)] = noted();
        assert_eq!([connecting.flags, accepted.flags], [CONNECTION_FROM_POD, 0]);

        fixture.maps.begun.upsert(&[(key, connecting)]).unwrap();
        assert_eq!(noted()[1].1.flags, CONNECTION_FROM_POD);
    }
}
