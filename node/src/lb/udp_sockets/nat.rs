//! The NAT rules of moved sockets, in the network namespace of the calling thread.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use clustermesh_nftables::End::{Destination, Source};
use clustermesh_nftables::Protocol::Udp;
use clustermesh_nftables::{Batch, Chain, Hook, Rule, Table, TableId};

use crate::netlink::{self, UdpFlows};

pub const TABLE: TableId = TableId::inet("clustermesh_udp");
/// Before kube-proxy's DNAT (-100).
const DNAT_PRIORITY: i32 = -110;
/// After the SNAT of egress policies (90), and before masquerading (100).
const SNAT_PRIORITY: i32 = 95;

/// The addresses of a connected socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flow {
    pub own: SocketAddr,
    pub peer: SocketAddr,
    /// The address that the application has named.
    pub service: SocketAddr,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    pub backend: SocketAddr,
    /// A host reaches pods from another address than backends with `hostNetwork`.
    pub source: IpAddr,
}

pub type Moves = BTreeMap<Flow, Target>;

/// Replaces the moves that are `held`. Without any, the table goes, and with it the need for conntrack.
pub fn write(held: Option<&Moves>, wanted: &Moves) -> anyhow::Result<()> {
    if wanted.is_empty() && held.is_some_and(Moves::is_empty) {
        return Ok(());
    }
    let exists = netlink::has_table(TABLE)?;
    if wanted.is_empty() {
        if !exists {
            return Ok(());
        }
        netlink::commit_blocking(&Batch::delete(TABLE))?;
    } else if !exists || held != Some(wanted) {
        netlink::commit_blocking(&Batch::replace(&table(wanted)))?;
    }
    // Also without a change: a packet that passed the old rules may have got its entry after the last check.
    let tracked = UdpFlows::open()?;
    let ended = held
        .into_iter()
        .flat_map(Moves::keys)
        .filter(|flow| !wanted.contains_key(flow));
    for flow in ended.chain(wanted.keys()) {
        let backend = wanted.get(flow).map_or(flow.peer, |target| target.backend);
        if tracked
            .after_nat(flow.own, flow.peer)?
            .is_some_and(|(_, to)| to != backend)
        {
            tracked.forget(flow.own, flow.peer)?;
        }
    }
    Ok(())
}

/// Finds the moves of an earlier run, so that a restart changes no busy socket's backend.
pub fn recover(flows: impl Iterator<Item = Flow>) -> anyhow::Result<Moves> {
    let mut found = Moves::new();
    if netlink::has_table(TABLE)? {
        let tracked = UdpFlows::open()?;
        for flow in flows {
            if let Some((from, backend)) = tracked.after_nat(flow.own, flow.peer)? {
                let source = from.ip();
                found.insert(flow, Target { backend, source });
            }
        }
    }
    Ok(found)
}

/// Each rule names one socket, because another pod may get the old backend's address.
fn table(moves: &Moves) -> Table {
    let (mut dnat, mut snat) = (Vec::new(), Vec::new());
    for (flow, target) in moves {
        let sent_to = |to: SocketAddr| {
            Rule::new()
                .ports(&[Udp], Source, &[flow.own.port()])
                .ports(&[Udp], Destination, &[to.port()])
                .address(Source, flow.own.ip())
                .address(Destination, to.ip())
        };
        dnat.push(sent_to(flow.peer).dnat(target.backend));
        if target.source != flow.own.ip() {
            snat.push(sent_to(target.backend).snat(target.source));
        }
    }
    Table {
        id: TABLE,
        sets: Vec::new(),
        chains: vec![
            Chain::nat("backends", Hook::Output, DNAT_PRIORITY).with(dnat),
            Chain::nat("sources", Hook::Postrouting, SNAT_PRIORITY).with(snat),
        ],
    }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::process::Command;
    use std::time::Duration;

    use super::*;
    use crate::netlink::test_support::{in_own_namespace, nft};

    fn bound(address: &str) -> UdpSocket {
        let socket = UdpSocket::bind((address, 0)).unwrap();
        socket
            .set_read_timeout(Some(Duration::from_secs(60)))
            .unwrap();
        socket
    }

    /// Echoes a datagram of three fragments. Returns the source that the server sees.
    fn exchange(client: &UdpSocket, server: &UdpSocket) -> IpAddr {
        let mut bytes = [7; 4_000];
        client.send(&bytes).unwrap();
        let (length, from) = server.recv_from(&mut bytes).unwrap();
        server.send_to(&bytes[..length], from).unwrap();
        assert_eq!(client.recv(&mut bytes).unwrap(), 4_000);
        from.ip()
    }

    #[test]
    fn one_socket_moves_twice_and_returns() {
        in_own_namespace(async {
            let script = "ip link set lo up mtu 1500 && ip address add fd00::2 dev lo nodad";
            assert!(
                Command::new("sh")
                    .args(["-c", script])
                    .status()
                    .unwrap()
                    .success()
            );
            for (first, second) in [("127.0.0.1", "127.0.0.2"), ("::1", "fd00::2")] {
                let [client, bystander, old] = [first; 3].map(bound);
                let peer = old.local_addr().unwrap();
                client.connect(peer).unwrap();
                bystander.connect(peer).unwrap();
                let flow = Flow {
                    own: client.local_addr().unwrap(),
                    peer,
                    service: peer,
                };
                let mut held = Moves::new();
                for new in [first, second].map(bound) {
                    let backend = new.local_addr().unwrap();
                    let source = backend.ip();
                    let wanted = Moves::from([(flow, Target { backend, source })]);
                    write(Some(&held), &wanted).unwrap();
                    assert_eq!(exchange(&client, &new), source);
                    exchange(&bystander, &old);
                    held = recover([flow].into_iter()).unwrap();
                    assert_eq!(held, wanted);
                    nft("flush ruleset");
                    write(Some(&held), &wanted).unwrap();
                    exchange(&client, &new);
                }
                write(Some(&held), &Moves::new()).unwrap();
                assert!(!netlink::has_table(TABLE).unwrap());
                exchange(&client, &old);
            }
        });
    }
}
