//! Keeps DNS working for pods while no agent runs here: a nftables table sends their queries to another resolver. That is the
//! [stand-by resolver](super::standby) where one runs, otherwise those of other nodes.
//!
//! The kernel checks whether somebody listens here, query by query. So it also helps after the agent was killed. Other nodes get
//! no queries of pods that may ask for certain names only, because they cannot tell which pod asks. For
//! [redirected](super::redirect) queries the datapath makes that check, and only the stand-by resolver gets them.
//!
//! The table also has the counters that reveal a [firewall](super::firewall).

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use clustermesh_conditions::catalogue::features::{DNS_BLOCKED, DNS_WITHOUT_FALLBACK};
use clustermesh_ebpf::abi::CONFIG_DNS_STANDBY;
use clustermesh_nftables::End::{Destination, Source};
use clustermesh_nftables::Protocol::{Tcp, Udp};
use clustermesh_nftables::{Chain, Hook, Ip, Rule, Set, Table, TableId};
use clustermesh_process::Drain;
use futures_util::future::join_all;
use tokio::task::JoinSet;
use tracing::warn;

use super::firewall::{self, Counts};
use super::forward::{RESOLV_CONF, answers, upstreams};
use super::router_addresses;
use super::standby::{Orders, REDIRECT_PROBE, STANDBY_FILE};
use crate::base::ticks;
use crate::contract::findings::Findings;
use crate::contract::inputs::Topic;
use crate::contract::node::Node;
use crate::dns::config::Dns;
use crate::kernel::host::HOST_DEVICE;
use crate::nat64::Nat64;
use crate::netlink::{Keeper, counted_packets};
use crate::policy::{Askers, PolicyFeature};

pub const TABLE: TableId = TableId::inet("clustermesh_names");
/// Number of other nodes that are asked whether they answer. All that do get a share of the queries.
const OTHERS_MAX: usize = 4;
/// Interval at which they are asked.
const PROBE_EVERY: Duration = Duration::from_secs(10);
/// The same for other nodes, while all of them answer.
const CONFIRM_EVERY: Duration = Duration::from_secs(30);
/// After this time, rules that the kernel has refused are tried again. Each attempt resets the counters.
const REFUSAL_LASTS: Duration = Duration::from_secs(120);
/// Zone of conntrack for queries that nobody here took. Programs repeat a query from the same port. In the usual
/// zone, the kernel would remember the first attempt and send the second one the same way.
const ZONE: u16 = 53;
/// Before conntrack (-200).
const BEFORE_CONNTRACK: i32 = -310;
/// Before the rules of other programs, such as kube-proxy's (-100).
const BEFORE_OTHERS: i32 = -110;
/// Asks for the start of authority of `clusterset.local`, which a resolver of the mesh knows by itself.
const QUERY: &[u8] = b"\0\0\x01\0\0\x01\0\0\0\0\0\0\x0aclusterset\x05local\0\0\x06\0\x01";

/// Keeps the table until the drain. It stays while no agent runs.
pub(super) async fn run(node: Node, findings: Findings, policy: Arc<PolicyFeature>, drain: Drain) {
    let mut compiled = node.inputs.subscribe(&[Topic::Policies]);
    let mut keeper = Keeper::optional(TABLE);
    let mut checks = ticks::after_changes(keeper.next_check());
    let mut probes = JoinSet::new();
    let (mut probe_from, mut confirm_from) = (Instant::now(), Instant::now());
    // Rules of an earlier run stay until it is known who answers.
    let mut others = None::<BTreeSet<SocketAddr>>;
    let mut fallback = Fallback::default();
    let mut counts = Counts::default();
    loop {
        tokio::select! {
            () = checks.tick() => {}
            () = tokio::time::sleep_until(probe_from.into()), if Instant::now() < probe_from => {}
            // A pod may have got limits.
            Ok(()) = compiled.changed() => {}
            Some(Ok((found, takes_redirected))) = probes.join_next() => {
                others = Some(found);
                fallback.takes_redirected = takes_redirected;
            }
            () = drain.draining() => return,
        }
        let Some(own) = node.signals.facts.borrow().as_ref().map(router_addresses) else {
            continue;
        };
        if probes.is_empty()
            && Instant::now() >= probe_from
            && let Some(routers) = next_routers(&node)
        {
            probe_from = Instant::now() + PROBE_EVERY;
            let packets = counted_packets(TABLE).await;
            let is_blocked = counts.are_dropped(packets.as_ref().ok());
            let cause = "a firewall of the host drops the DNS queries of pods";
            findings.set(&DNS_BLOCKED, is_blocked.then(|| cause.to_owned()));
            let dns = &node.config.section::<Dns>();
            let standby = own.iter().map(|ip| SocketAddr::new(*ip, dns.standby_port));
            // Only pods use other resolvers, and a VM seldom has any.
            let is_needed = node.config.machine.is_none() || !policy.askers().unlimited.is_empty();
            let of_nodes = routers.iter().filter(|_| is_needed);
            let mut of_nodes = Vec::from_iter(of_nodes.map(|ip| SocketAddr::new(*ip, dns.port)));
            let has_answered = |at: &SocketAddr| others.as_ref().is_some_and(|of| of.contains(at));
            let kept = if Instant::now() < confirm_from && of_nodes.iter().all(has_answered) {
                std::mem::take(&mut of_nodes)
            } else {
                confirm_from = Instant::now() + CONFIRM_EVERY;
                Vec::new()
            };
            let all = answering(standby.clone().chain(of_nodes).collect(), QUERY);
            let (redirecting, count) = (answering(standby.collect(), REDIRECT_PROBE), own.len());
            probes.spawn(async move {
                let (mut all, redirecting) = tokio::join!(all, redirecting);
                all.extend(kept);
                (all, redirecting.len() == count)
            });
        }
        let Some(others) = &others else { continue };
        let (table, stored) = fallback.plan(&node, policy.askers(), own, others);
        let kept = keeper.keep(table.as_ref().into()).await;
        if matches!(kept, Ok(true)) {
            counts.restart();
        }
        if let Err(error) = &kept
            && error.source.kind() == ErrorKind::NotFound
        {
            fallback.refusal = Some((Instant::now(), error.to_string()));
        }
        let mut outcome = kept.map_err(anyhow::Error::from).and(stored);
        if let Some((then, refusal)) = &fallback.refusal {
            outcome = outcome.and(Err(anyhow!("{refusal}")));
            if then.elapsed() >= REFUSAL_LASTS {
                fallback.refusal = None;
            }
        }
        keeper.note(&outcome);
        let failure = "cannot send DNS queries to another resolver; pods resolve no names while this agent restarts";
        findings.note(&DNS_WITHOUT_FALLBACK, &outcome, failure);
        checks.next_as_every(keeper.next_check());
    }
}

#[derive(Default)]
struct Fallback {
    /// The orders that were stored last.
    orders: Orders,
    /// Some pods would get no answers.
    leaves_some_out: bool,
    /// The stand-by resolver can take redirected queries. One without `CAP_NET_ADMIN` would send them to the wrong server.
    takes_redirected: bool,
    /// The error of a kernel that lacks a module, such as `nft_socket`. The table then has only the counters.
    refusal: Option<(Instant, String)>,
}

impl Fallback {
    /// Stores the stand-by resolver's orders. Returns the table, and the outcome of that write. `own`: this node's
    /// resolvers. `others`: those that answer.
    fn plan(
        &mut self,
        node: &Node,
        askers: Askers,
        own: Vec<IpAddr>,
        others: &BTreeSet<SocketAddr>,
    ) -> (Option<Table>, anyhow::Result<()>) {
        let dns = &node.config.section::<Dns>();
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
        let mut pods = askers.unlimited.clone();
        let limited: Vec<IpAddr> = askers.limited.keys().copied().collect();
        let orders = Orders {
            upstreams: upstreams(dns, Path::new(RESOLV_CONF), &own),
            addresses: own.clone(),
            port: dns.standby_port,
            dns64: Nat64::dns64(node),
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
        let has_standby = !standby.is_empty() && stored.is_ok();
        let mut resolvers = if has_standby {
            pods.extend(limited);
            standby
        } else {
            of_nodes
        };
        if self.refusal.is_some() {
            resolvers.clear();
        }
        let redirects = has_standby && self.takes_redirected;
        let switched = node.settings.set_flag(CONFIG_DNS_STANDBY, redirects);
        let table = rules(dns.port, &own, &pods, &resolvers);
        let stored = stored.map_err(anyhow::Error::from);
        (table, stored.and(switched.map_err(Into::into)))
    }
}

/// Returns the addresses of other nodes' resolvers; `None` until the nodes have been listed.
fn next_routers(node: &Node) -> Option<Vec<IpAddr>> {
    let model = node.reconciler.snapshot();
    let model = model.as_ref().filter(|model| model.is_listed())?;
    Some(model.next_routers(OTHERS_MAX))
}

/// Returns those resolvers that answer.
async fn answering(resolvers: Vec<SocketAddr>, query: &'static [u8]) -> BTreeSet<SocketAddr> {
    let asked = resolvers
        .into_iter()
        .map(|resolver| async move { answers(resolver, query).await.then_some(resolver) });
    join_all(asked).await.into_iter().flatten().collect()
}

/// Returns the table; `None` if no pod may ask others. `own`: this node's resolvers.
/// All `others` have the same port.
fn rules(
    port: u16,
    own: &[IpAddr],
    pods: &BTreeSet<IpAddr>,
    others: &BTreeSet<SocketAddr>,
) -> Option<Table> {
    let their_port = others.first().map_or(port, SocketAddr::port);
    let others: Vec<IpAddr> = others.iter().map(SocketAddr::ip).collect();
    let mut apart = Chain::filter("apart", Hook::Prerouting, BEFORE_CONNTRACK);
    let mut elsewhere = Chain::nat("elsewhere", Hook::Prerouting, BEFORE_OTHERS);
    let (mut sets, mut queries, mut has_others) = (Vec::new(), Vec::new(), false);
    for &router in own {
        let ip = Ip::of(router);
        let fits = |address: &IpAddr| Ip::of(*address) == ip;
        if !pods.iter().any(fits) {
            continue;
        }
        sets.push(Set::addresses("pods", ip, pods.iter().copied()));
        let query = |protocol| {
            let to_router = Rule::new().iif(HOST_DEVICE).address(Destination, router);
            to_router.ports(&[protocol], Destination, &[port])
        };
        queries.push(query(Udp).in_set(Source, ip, "pods"));
        if !others.iter().any(fits) {
            continue;
        }
        has_others = true;
        let taken = |protocol| query(protocol).has_socket().ret();
        apart = apart.with([taken(Udp), query(Udp).set_original_zone(ZONE)]);
        for protocol in [Udp, Tcp] {
            // The masquerade rules give queries to other nodes this node's address, so that the answers come back here.
            let of_pods = query(protocol).in_set(Source, ip, "pods");
            elsewhere = elsewhere.with([
                taken(protocol),
                of_pods.dnat_random(ip, &others, their_port),
            ]);
        }
    }
    let mut chains = if has_others {
        vec![apart, elsewhere]
    } else {
        Vec::new()
    };
    chains.extend(firewall::chains(&queries));
    (!sets.is_empty()).then_some(Table {
        id: TABLE,
        sets,
        chains,
    })
}

#[cfg(test)]
mod tests {
    use tokio::net::UdpSocket;

    use super::*;
    use crate::netlink::test_support::{assert_ruleset, in_own_namespace, ruleset};

    const EXPECTED: &str = r#"table inet clustermesh_names {
        set pods_ip { type ipv4_addr; elements = { 10.1.0.5 }; }
        set pods_ip6 { type ipv6_addr; elements = { fd0c:1::5 }; }
        chain apart {
            type filter hook prerouting priority -310
            iifname "cm_host" ip daddr 10.1.0.1 udp dport 53 socket transparent 0 return
            iifname "cm_host" ip daddr 10.1.0.1 udp dport 53 ct original zone set 53
            iifname "cm_host" ip6 daddr fd0c:1::1 udp dport 53 socket transparent 0 return
            iifname "cm_host" ip6 daddr fd0c:1::1 udp dport 53 ct original zone set 53
        }
        chain elsewhere {
            type nat hook prerouting priority -110
            iifname "cm_host" ip daddr 10.1.0.1 udp dport 53 socket transparent 0 return
            iifname "cm_host" ip daddr 10.1.0.1 udp dport 53 ip saddr @pods_ip \
                dnat ip to numgen random mod 2 map { 0 : 10.1.1.1, 1 : 10.1.2.1 } : 53
            iifname "cm_host" ip daddr 10.1.0.1 tcp dport 53 socket transparent 0 return
            iifname "cm_host" ip daddr 10.1.0.1 tcp dport 53 ip saddr @pods_ip \
                dnat ip to numgen random mod 2 map { 0 : 10.1.1.1, 1 : 10.1.2.1 } : 53
            iifname "cm_host" ip6 daddr fd0c:1::1 udp dport 53 socket transparent 0 return
            iifname "cm_host" ip6 daddr fd0c:1::1 udp dport 53 ip6 saddr @pods_ip6 \
                dnat ip6 to numgen random mod 1 map { 0 : fd0c:1:1::1 } : 53
            iifname "cm_host" ip6 daddr fd0c:1::1 tcp dport 53 socket transparent 0 return
            iifname "cm_host" ip6 daddr fd0c:1::1 tcp dport 53 ip6 saddr @pods_ip6 \
                dnat ip6 to numgen random mod 1 map { 0 : fd0c:1:1::1 } : 53
        }
        chain arrived {
            type filter hook input priority -1000
            iifname "cm_host" ip daddr 10.1.0.1 udp dport 53 ip saddr @pods_ip counter
            iifname "cm_host" ip6 daddr fd0c:1::1 udp dport 53 ip6 saddr @pods_ip6 counter
        }
        chain admitted {
            type filter hook input priority 1000
            iifname "cm_host" ip daddr 10.1.0.1 udp dport 53 ip saddr @pods_ip counter
            iifname "cm_host" ip6 daddr fd0c:1::1 udp dport 53 ip6 saddr @pods_ip6 counter
        }
    }"#;

    fn addresses<const N: usize>(texts: [&str; N]) -> BTreeSet<IpAddr> {
        texts.map(|text| text.parse().unwrap()).into()
    }

    #[test]
    fn the_kernel_takes_the_rules_and_they_are_there_only_while_somebody_would_answer() {
        in_own_namespace(async {
            let own: [IpAddr; 2] = ["10.1.0.1", "fd0c:1::1"].map(|text| text.parse().unwrap());
            let pods = addresses(["10.1.0.5", "fd0c:1::5"]);
            let others = addresses(["10.1.1.1", "10.1.2.1", "fd0c:1:1::1"]);
            let others = others.iter().map(|ip| SocketAddr::new(*ip, 53)).collect();
            let mut keeper = Keeper::new(TABLE);
            let table = rules(53, &own, &pods, &others);
            keeper.keep(table.as_ref().into()).await.unwrap();
            assert_ruleset(EXPECTED);
            assert_eq!(rules(53, &own, &BTreeSet::new(), &others), None);
            let alone = rules(53, &own, &pods, &BTreeSet::new());
            keeper.keep(alone.as_ref().into()).await.unwrap();
            assert!(!ruleset().contains("prerouting"));
            assert_eq!(counted_packets(TABLE).await.unwrap().len(), 2);
            keeper.keep(None.into()).await.unwrap();
            assert_eq!(ruleset(), "");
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
                message[3] |= outcome;
                socket.send_to(&message[..length], client).await
            });
        }
        let resolvers = [1, 2].map(|host| SocketAddr::from(([127, 0, 0, host], port)));
        assert_eq!(
            answering(resolvers.into(), QUERY).await,
            [resolvers[0]].into()
        );
    }
}
