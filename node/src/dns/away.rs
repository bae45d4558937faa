//! Keeps names working for pods while no agent runs here: a netfilter table sends their queries to another resolver. That is the
//! [stand-by resolver](super::standby) where one runs, otherwise those of other nodes.
//!
//! The kernel looks whether somebody listens here, query by query. So it also helps after the agent was killed. Other nodes get
//! no queries of pods that may ask for certain names only, because they cannot tell which pod asks.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use clustermesh_process::Drain;
use futures_util::future::join_all;
use tokio::task::JoinSet;
use tracing::{info, warn};

use super::forward::{RESOLV_CONF, forward, upstreams};
use super::router_addresses;
use super::standby::{Askers, Orders};
use crate::context::Node;
use crate::host::HOST_DEVICE;
use crate::netlink;
use crate::state_files::STANDBY_FILE;
use crate::ticks;

/// Name of the table, of family `inet`.
const TABLE: &str = "clustermesh_names";
/// Number of other nodes that are asked whether they answer. All that do get a share of the queries.
const OTHERS_MAX: usize = 4;
/// Interval at which they are asked.
const ASK_EVERY: Duration = Duration::from_secs(10);
/// Interval of checks that the table still exists. Firewalls that reload their rules may remove it.
const LOOK_EVERY: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// Zone of connection tracking for queries that nobody here took. Programs repeat a query from the same port. In the usual
/// zone, the kernel would remember the first attempt and send the second one the same way.
const ZONE: u16 = 53;
/// Before connection tracking (-200).
const BEFORE_TRACKING: i32 = -310;
/// Before the rules of other programs, such as kube-proxy's (-100).
const BEFORE_OTHERS: i32 = -110;
/// Asks for the start of authority of `clusterset.local`, which a resolver of the mesh knows by itself.
const QUERY: &[u8] = b"\0\0\x01\0\0\x01\0\0\0\0\0\0\x0aclusterset\x05local\0\0\x06\0\x01";
/// Offset of the byte whose lower half says how the query went, and that half.
const OUTCOME: (usize, u8) = (3, 0x0f);

/// Keeps the table until the drain. It stays while no agent runs.
pub(super) async fn run(node: Node, drain: Drain) {
    let mut compiled = node.reconciler.policies.watch();
    let mut looks = ticks::every(LOOK_EVERY);
    let mut asking = JoinSet::new();
    let mut ask_from = Instant::now();
    // Rules of an earlier run stay until it is known who answers.
    let mut others = None;
    let mut kept = Kept::default();
    let mut last_fault = String::new();
    loop {
        tokio::select! {
            () = looks.tick() => {}
            // A pod may have got limits.
            Ok(()) = compiled.changed() => {}
            Some(Ok(found)) = asking.join_next() => others = Some(found),
            () = drain.draining() => return,
        }
        let Some(own) = node.signals.facts.borrow().as_ref().map(router_addresses) else {
            continue;
        };
        if asking.is_empty()
            && Instant::now() >= ask_from
            && let Some(routers) = next_routers(&node)
        {
            ask_from = Instant::now() + ASK_EVERY;
            let dns = &node.config.dns;
            let standby = own.iter().map(|ip| SocketAddr::new(*ip, dns.standby_port));
            let of_nodes = routers.iter().map(|ip| SocketAddr::new(*ip, dns.port));
            asking.spawn(answering(standby.chain(of_nodes).collect()));
        }
        let Some(others) = &others else { continue };
        let followed = kept.follow(&node, own, others).await;
        let fault = followed.err().map(|error| format!("{error:#}"));
        let fault = fault.unwrap_or_default();
        if !fault.is_empty() {
            looks.next_as_every(RETRY_AFTER);
        }
        if fault != last_fault {
            if fault.is_empty() {
                info!("pods can resolve names again while no agent runs here");
            } else {
                warn!(
                    fault,
                    "cannot send DNS queries to another resolver; pods resolve no names while this agent restarts; retrying"
                );
            }
            last_fault = fault;
        }
    }
}

/// The last orders for the stand-by resolver, and the last rules for the kernel.
#[derive(Default)]
struct Kept {
    orders: Orders,
    rules: Option<String>,
    /// Some pods would get no answers.
    leaves_some_out: bool,
}

impl Kept {
    /// `own`: this node's resolvers. `others`: those that answer.
    async fn follow(
        &mut self,
        node: &Node,
        own: Vec<IpAddr>,
        others: &BTreeSet<SocketAddr>,
    ) -> anyhow::Result<()> {
        let dns = &node.config.dns;
        let askers = node.reconciler.policies.askers();
        let (standby, of_nodes): (BTreeSet<SocketAddr>, _) =
            others.iter().partition(|at| own.contains(&at.ip()));
        let leaves_some_out = standby.is_empty() && !askers.limited.is_empty();
        if leaves_some_out && !self.leaves_some_out {
            warn!(
                "pods whose policies limit names (rules.dns) resolve none while this agent restarts; run `clustermesh-node \
                 resolver` beside it, or set node.standbyResolver in the chart"
            );
        }
        self.leaves_some_out = leaves_some_out;
        let (mut pods, limited) = (
            askers.unlimited.clone(),
            askers.limited.keys().copied().collect::<Vec<_>>(),
        );
        let of_agent: Vec<SocketAddr> = own
            .iter()
            .map(|ip| SocketAddr::new(*ip, dns.port))
            .collect();
        let orders = Orders {
            upstreams: upstreams(dns, Path::new(RESOLV_CONF), &of_agent),
            addresses: own.clone(),
            port: dns.standby_port,
            // Without a stand-by resolver, the file need not follow the pods.
            pods: if standby.is_empty() {
                Askers::default()
            } else {
                askers
            },
        };
        let mut stored = Ok(());
        if orders != self.orders {
            stored = tokio::task::block_in_place(|| node.files.write(STANDBY_FILE, &orders));
            if stored.is_ok() {
                self.orders = orders;
            }
        }
        // With outdated orders, as on a full disk, it would not know the pods' limits.
        let resolvers = if standby.is_empty() || stored.is_err() {
            of_nodes
        } else {
            pods.extend(limited);
            standby
        };
        keep(rules(dns.port, &own, &pods, &resolvers), &mut self.rules).await?;
        Ok(stored?)
    }
}

/// Returns the addresses of other nodes' resolvers; `None` until the nodes have been listed.
fn next_routers(node: &Node) -> Option<Vec<IpAddr>> {
    let model = node.reconciler.model();
    let model = model.as_ref().filter(|model| model.is_listed())?;
    Some(model.next_routers(OTHERS_MAX))
}

/// Returns those resolvers that answer.
async fn answering(resolvers: Vec<SocketAddr>) -> BTreeSet<SocketAddr> {
    let asked = resolvers.into_iter().map(|resolver| async move {
        let answer = forward(&[resolver], QUERY, true).await;
        let (place, mask) = OUTCOME;
        let outcome = answer.ok()?.get(place)? & mask;
        (outcome == 0).then_some(resolver)
    });
    join_all(asked).await.into_iter().flatten().collect()
}

/// Returns the table as input of `nft`; `None` if there is nobody to ask, or no pod that may. `own`: this node's resolvers.
/// All `others` have the same port.
fn rules(
    port: u16,
    own: &[IpAddr],
    pods: &BTreeSet<IpAddr>,
    others: &BTreeSet<SocketAddr>,
) -> Option<String> {
    let their_port = others.first()?.port();
    let others: Vec<IpAddr> = others.iter().map(SocketAddr::ip).collect();
    let (mut sets, mut apart, mut elsewhere) = (String::new(), String::new(), String::new());
    for router in own {
        let (family, kind) = match router {
            IpAddr::V4(_) => ("ip", "ipv4_addr"),
            IpAddr::V6(_) => ("ip6", "ipv6_addr"),
        };
        let of_family = |ip: &&IpAddr| ip.is_ipv4() == router.is_ipv4();
        let pods: Vec<String> = pods
            .iter()
            .filter(of_family)
            .map(IpAddr::to_string)
            .collect();
        let others = others.iter().filter(of_family).enumerate();
        let others: Vec<String> = others
            .map(|(place, ip)| format!("{place} : {ip}"))
            .collect();
        if pods.is_empty() || others.is_empty() {
            continue;
        }
        sets += &format!(
            "set pods_{family} {{ type {kind}; elements = {{ {} }}; }}\n",
            pods.join(", ")
        );
        let query = format!("iifname \"{HOST_DEVICE}\" {family} daddr {router}");
        // True if somebody listens.
        let taken = "socket transparent 0 return";
        apart += &format!(
            "{query} udp dport {port} {taken}\n{query} udp dport {port} ct original zone set {ZONE}\n"
        );
        let (count, others) = (others.len(), others.join(", "));
        for protocol in ["udp", "tcp"] {
            elsewhere += &format!(
                "{query} {protocol} dport {port} {taken}\n\
                 {query} {protocol} dport {port} {family} saddr @pods_{family} \
                 dnat {family} to numgen random mod {count} map {{ {others} }} : {their_port}\n"
            );
        }
    }
    if sets.is_empty() {
        return None;
    }
    // The masquerade rules give queries to other nodes this node's address, so that the answers come back here.
    Some(format!(
        "add table inet {TABLE}\ndelete table inet {TABLE}\ntable inet {TABLE} {{\n{sets}\
         chain apart {{\ntype filter hook prerouting priority {BEFORE_TRACKING};\n{apart}}}\n\
         chain elsewhere {{\ntype nat hook prerouting priority {BEFORE_OTHERS};\n{elsewhere}}}\n}}\n"
    ))
}

/// Writes the table if it differs from what was written last, or is gone. `None`: there is to be none.
async fn keep(wanted: Option<String>, written: &mut Option<String>) -> anyhow::Result<()> {
    match &wanted {
        None => remove().await?,
        Some(_) if wanted == *written && netlink::has_table(TABLE)? => return Ok(()),
        Some(rules) => netlink::nft(rules).await?,
    }
    *written = wanted;
    Ok(())
}

/// Removes the table, if it is there.
///
/// # Errors
/// The kernel or `nft` refused it.
pub async fn remove() -> anyhow::Result<()> {
    if netlink::has_table(TABLE)? {
        netlink::nft(&format!("delete table inet {TABLE}\n")).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::net::UdpSocket;
    use tokio::process::Command;

    use super::*;
    use crate::netlink::test_support::in_own_namespace;

    fn addresses<const N: usize>(texts: [&str; N]) -> BTreeSet<IpAddr> {
        texts.map(|text| text.parse().unwrap()).into()
    }

    #[test]
    fn the_kernel_takes_the_rules_and_they_are_there_only_while_somebody_would_answer() {
        in_own_namespace(async {
            let listed = async || {
                let listed = Command::new("nft").args(["list", "ruleset"]).output();
                String::from_utf8(listed.await.unwrap().stdout).unwrap()
            };
            let own: [IpAddr; 2] = ["10.1.0.1", "fd0c:1::1"].map(|text| text.parse().unwrap());
            let pods = addresses(["10.1.0.5", "fd0c:1::5"]);
            let others = addresses(["10.1.1.1", "10.1.2.1", "fd0c:1:1::1"]);
            let others = others.iter().map(|ip| SocketAddr::new(*ip, 53)).collect();
            let mut written = None;
            for _ in 0..2 {
                let wanted = rules(53, &own, &pods, &others);
                keep(wanted, &mut written).await.unwrap();
                let text = listed().await;
                for part in [
                    "10.1.0.5",
                    "1 : 10.1.2.1",
                    "0 : fd0c:1:1::1",
                    "original zone set 53",
                ] {
                    assert!(text.contains(part), "{text}");
                }
                // Somebody else removes it.
                netlink::nft("flush ruleset\n").await.unwrap();
            }
            keep(rules(53, &own, &pods, &others), &mut written)
                .await
                .unwrap();
            for (pods, others) in [(&pods, &BTreeSet::new()), (&BTreeSet::new(), &others)] {
                assert_eq!(rules(53, &own, pods, others), None);
            }
            keep(None, &mut written).await.unwrap();
            assert!(!netlink::has_table(TABLE).unwrap());
        });
    }

    #[tokio::test]
    async fn only_resolvers_that_know_the_names_of_the_mesh_count() {
        let first = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let port = first.local_addr().unwrap().port();
        let second = UdpSocket::bind(("127.0.0.2", port)).await.unwrap();
        // The second one has not reached its server yet.
        for (socket, outcome) in [(first, 0), (second, 2)] {
            tokio::spawn(async move {
                let mut message = [0; 512];
                let (length, client) = socket.recv_from(&mut message).await.unwrap();
                message[2] |= 0x80;
                message[OUTCOME.0] |= outcome;
                socket.send_to(&message[..length], client).await
            });
        }
        let resolvers = [1, 2].map(|host| SocketAddr::from(([127, 0, 0, host], port)));
        assert_eq!(answering(resolvers.into()).await, [resolvers[0]].into());
    }
}
