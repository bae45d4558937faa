//! Keeps network policies for this node itself (`nodeSelector`) in a nftables table of its own. It stays while no agent runs.
//!
//! The same table closes the node to VMs and other clusters.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use clustermesh_conditions::catalogue::agent::KERNEL_WRITE_FAILS;
use clustermesh_conditions::catalogue::features::POLICY_ADDRESSES_LEFT_OUT;
use clustermesh_nftables::{Table, TableId};
use clustermesh_node_core::Snapshot;
use clustermesh_node_core::policy::{
    Awaited, Host, HostMode, HostSets, OwnTraffic, PolicyRecords, RemoteSet,
};
use clustermesh_process::Drain;
use clustermesh_process::step::{Purpose, Step};
use ipnetwork::IpNetwork;

use super::host_boot;
use crate::base::config::{Config, PolicyMode};
use crate::base::state::{HOST_RULES_FILE, MACHINE_RULES_FILE};
use crate::base::ticks;
use crate::contract::feature::Ports;
use crate::contract::findings::Findings;
use crate::contract::inputs::{Input, Topic};
use crate::contract::node::Node;
use crate::netlink::{Keeper, NetlinkError, Wanted};

pub const TABLE: TableId = TableId::inet("clustermesh_host");
pub const FORWARD_TABLE: TableId = TableId::inet("clustermesh_host_forward");
/// Devices by which pods speak to the host.
const POD_DEVICES: &str = "cm_*";
/// Shortest interval of checks. Rules that name pods are compiled again for each.
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// A change of the rules rewrites the whole table. Those that follow within this time are written together.
const REST_AFTER_CHANGE: Duration = Duration::from_millis(500);
/// The task rests this many times as long as a check took. Each check reads all Services, so a burst of changes must share one.
const REST_FACTOR: u32 = 10;
/// Pods that the rules name by their labels, at most. The rest stays closed.
const PODS_MAX: usize = 16_384;

/// The nodes whose policies a table enforces.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    OwnNode,
    /// They apply to the pods that this node masquerades.
    OtherNodes,
}

impl Scope {
    const fn table(self) -> TableId {
        match self {
            Self::OwnNode => TABLE,
            Self::OtherNodes => FORWARD_TABLE,
        }
    }
}

/// The result of a compilation.
#[derive(Default)]
struct Compiled {
    /// `None` if the node needs no rules, or enforces none.
    table: Option<Table>,
    /// The records and the own pod CIDRs from which its sets are made.
    basis: Option<(Snapshot, Vec<IpNetwork>)>,
    /// A policy selects this node. Otherwise the rules only guard the mesh's devices, which a boot removes too.
    is_selected: bool,
    /// Rules name pods, whose addresses may change without a policy.
    names_pods: bool,
    /// Those of other clusters among them, with the snapshot of this compilation.
    remote: Option<(RemoteSet, Snapshot)>,
    /// Number of such pods beyond the limit.
    left_out: usize,
    /// Set if the table depends on it.
    own_traffic: Option<OwnTraffic>,
}

impl Compiled {
    fn is_stale(&self, node: &Node) -> bool {
        let now = || {
            node.reconciler.read(|snapshot| {
                snapshot.own_traffic(POD_DEVICES, crate::lb::has_health_port(&node.config))
            })
        };
        self.names_pods || (self.own_traffic.is_some() && self.own_traffic != now())
    }
}

/// The table as it was last written.
#[derive(Default)]
struct Written {
    /// Without its sets. `None` after an error.
    rules: Option<Table>,
    /// With the snapshot from which they are.
    sets: Option<(HostSets, Snapshot)>,
}

impl Written {
    /// While the rules stay, it writes only the elements that have changed. Returns whether it has written something.
    async fn keep(
        &mut self,
        keeper: &mut Keeper,
        cluster: &str,
        wanted: &Compiled,
    ) -> Result<bool, NetlinkError> {
        let before = std::mem::take(self);
        let (Some(rules), Some((now, pods))) = (&wanted.table, &wanted.basis) else {
            return keeper.keep(Wanted::Absent).await;
        };
        let needs_health = wanted
            .own_traffic
            .as_ref()
            .is_some_and(|of| of.needs_health);
        let followed = before.sets.and_then(|(mut sets, seen)| {
            let mesh = now.mesh_prefixes_since(&seen)?;
            let health = needs_health.then(|| now.health_addresses_since(Some(&*seen)));
            let changes = sets.follow(now.policies(), pods, mesh, health)?;
            Some((sets, changes))
        });
        let has_new_sets = followed
            .as_ref()
            .is_some_and(|(_, changes)| changes.iter().any(|sets| !sets.is_empty()));
        let is_amended = match &followed {
            Some((_, [gone, come])) if before.rules.as_ref() == Some(rules) => {
                keeper.amend(gone, come).await
            }
            _ => false,
        };
        let sets = match followed {
            Some((sets, _)) => sets,
            None => {
                let health = needs_health.then(|| now.health_addresses_since(None));
                HostSets::new(
                    now.policies(),
                    cluster,
                    pods,
                    now.prefixes_of_nodes(),
                    health,
                )
            }
        };
        let outcome = if is_amended {
            keeper.keep(Wanted::Unknown).await
        } else {
            let table = Table {
                sets: sets.sets(),
                ..rules.clone()
            };
            keeper.keep(Wanted::Table(&table)).await
        };
        self.rules = outcome.is_ok().then(|| rules.clone());
        self.sets = Some((sets, now.clone()));
        outcome.map(|has_written| has_written || has_new_sets)
    }
}

/// Enforces the host policies of the last run, and a VM's policies beside the mesh, until the agent has complete records again.
///
/// # Errors
/// The file cannot be read, or the kernel refuses it.
pub fn restore_at_boot(state_dir: &Path) -> anyhow::Result<()> {
    let of_machine =
        host_boot::restore(&state_dir.join(MACHINE_RULES_FILE), super::addresses::TABLE);
    host_boot::restore(&state_dir.join(HOST_RULES_FILE), TABLE).and(of_machine)
}

/// Reconciles the table until the drain.
pub async fn run(
    node: Node,
    findings: Findings,
    scope: Scope,
    mut input: Input,
    ports: Ports,
    drain: Drain,
) {
    let mut policies = node.inputs.subscribe(&[Topic::Policies]);
    let mut checks = ticks::after_changes(CHECK_EVERY);
    let mut keeper = Keeper::new(scope.table());
    let mut repairs = ticks::after_changes(keeper.next_check());
    let mut latest: Option<Compiled> = None;
    let (mut written, cluster) = (Written::default(), &node.config.cluster);
    let (mut awaited, mut lacks_pods) = (Awaited::default(), false);
    let is_own = scope == Scope::OwnNode;
    let (check, failure) = match is_own {
        true => (
            "own pods",
            "cannot write the rules of this node's host policies",
        ),
        false => (
            "others' pods",
            "cannot write the rules of other nodes' host policies",
        ),
    };
    let logging = Step::new(
        Purpose::KernelFeature,
        "host policies have no flows and no audit mode",
    );
    let mut stored = host_boot::Stored::new(HOST_RULES_FILE);
    let restoring = Step::new(
        Purpose::KernelWrite,
        "the last run's host policies are not enforced",
    );
    if is_own && node.config.policy_mode != PolicyMode::Audit {
        restoring.note(&restore_at_boot(&node.config.state_dir));
    }
    policies.mark_changed();
    loop {
        tokio::select! {
            () = checks.tick() => {}
            () = repairs.tick(), if !keeper.has_fault() => {
                // The next pass reports an error.
                drop(keeper.keep(Wanted::Unknown).await);
                continue;
            }
            () = input.changed(), if !keeper.has_fault() => {}
            () = drain.draining() => return,
        }
        let (pass, began) = (input.begin(), Instant::now());
        let has_changed = policies.has_changed().unwrap_or(false);
        policies.mark_unchanged();
        let is_due = has_changed || latest.as_ref().is_none_or(|latest| latest.is_stale(&node));
        if is_due {
            latest = compile(&node, scope, &ports, HostMode::LogAndDrop);
            lacks_pods = is_own && !has_remote_pods(&node, &mut latest, &mut awaited);
        }
        let rest = (began.elapsed() * REST_FACTOR).min(REST_AFTER_CHANGE);
        let had_rules = written.rules.clone();
        let left_out = latest.as_ref().map_or(0, |latest| latest.left_out);
        let cause = (left_out > 0)
            .then(|| format!("host policies name more than {PODS_MAX} pods by their labels"));
        findings.replace(
            check,
            cause.map(|cause| POLICY_ADDRESSES_LEFT_OUT.raise("", cause)),
        );
        let mut outcome = match &latest {
            Some(latest) => written.keep(&mut keeper, cluster, latest).await,
            None => keeper.keep(Wanted::Unknown).await,
        };
        if outcome.is_err()
            && let Some(plain) = compile(&node, scope, &ports, HostMode::Drop)
        {
            outcome = written.keep(&mut keeper, cluster, &plain).await;
            if outcome.is_ok() {
                logging.fail("load the kernel modules nft_log and nft_limit");
                latest = Some(plain);
            }
        } else if is_due {
            logging.clear();
        }
        if is_own && let (Some(latest), Ok(has_written)) = (&latest, &outcome) {
            restoring.clear();
            let rules = written.rules.as_ref().filter(|_| latest.is_selected);
            stored.follow(&node.files, (rules, *has_written), |rules| Table {
                sets: written
                    .sets
                    .as_ref()
                    .map_or_default(|(sets, _)| sets.sets()),
                ..rules.clone()
            });
        }
        keeper.note(&outcome);
        findings.note(&KERNEL_WRITE_FAILS, &outcome, failure);
        checks.next_as_every(keeper.next_check().max(CHECK_EVERY));
        if outcome.is_ok() && !lacks_pods && (latest.is_some() || !is_own || has_nothing_new(&node))
        {
            input.finish(pass);
            let is_rewritten = had_rules.is_some() && had_rules != written.rules;
            tokio::time::sleep(if is_rewritten {
                REST_AFTER_CHANGE
            } else {
                rest
            })
            .await;
        }
    }
}

/// Asks for the remote pods that the rules name, and returns whether it has them. Rules that must wait for them are taken away.
fn has_remote_pods(node: &Node, latest: &mut Option<Compiled>, awaited: &mut Awaited) -> bool {
    let Some(compiled) = latest else { return true };
    let (need, model) = compiled.remote.take().unzip();
    let need = need.unwrap_or(RemoteSet::EMPTY);
    node.signals
        .remote_pods()
        .set("host policies", need.clone());
    let Some(model) = model else {
        *awaited = Awaited::default();
        return true;
    };
    let has_all = model.remote_pods().covers(&need);
    let waiting = awaited.waiting(
        &[(0, need)].into(),
        model.remote_pods(),
        &model.policies().subjects,
    );
    // Audit mode must end a lock-out from the servers.
    if !waiting.is_empty() && node.config.policy_mode != PolicyMode::Audit {
        *latest = None;
    }
    has_all
}

/// False while the records are not listed, or lack policies or nodes. Rules without those nodes would cut them off.
fn is_complete(model: &&Snapshot) -> bool {
    model.is_listed() && (!model.is_distrusted() || model.has_known_policies_and_nodes())
}

/// True if a store that may lack policies has none for this node. Keeping the present rules is then all that there is to do.
fn has_nothing_new(node: &Node) -> bool {
    let (cluster, name) = (&node.config.cluster, &node.config.node);
    let has_none = |model: &Snapshot| model.policies().for_node(cluster, name).is_empty();
    node.reconciler.read(has_none) == Some(true)
}

/// Returns `None` until the records are complete. The present rules then stay.
fn compile(node: &Node, scope: Scope, ports: &Ports, mode: HostMode) -> Option<Compiled> {
    let is_own = scope == Scope::OwnNode;
    let audits_all = is_own && node.config.policy_mode == PolicyMode::Audit;
    let snapshot = node.reconciler.snapshot();
    let Some(model) = snapshot.as_ref().filter(is_complete) else {
        // Audit mode must end a lock-out, also one from the servers.
        return audits_all.then(Compiled::default);
    };
    let in_mode = |policies: &PolicyRecords, mode| {
        compile_policies(node, scope, ports, model, policies, mode)
    };
    let enforced = if audits_all {
        Compiled::default()
    } else {
        in_mode(model.policies(), mode)?
    };
    let mut audited = model
        .audited_policies()
        .cilium
        .values()
        .flat_map(|rules| rules.iter());
    if mode == HostMode::Drop || !(audits_all || audited.any(|rule| rule.node_selector.is_some())) {
        return Some(enforced);
    }
    // These include the enforced policies, and have the same sets.
    let mut all = model.with_audited(|policies| in_mode(policies, HostMode::Audit))?;
    match (&mut all.table, enforced.table) {
        (Some(table), Some(enforced)) => table.chains.extend(enforced.chains),
        (table @ None, enforced) => *table = enforced,
        (Some(_), None) => {}
    }
    all.basis = all.basis.or(enforced.basis);
    Some(all)
}

fn compile_policies(
    node: &Node,
    scope: Scope,
    ports: &Ports,
    model: &Snapshot,
    policies: &PolicyRecords,
    mode: HostMode,
) -> Option<Compiled> {
    let (config, is_own) = (&node.config, scope == Scope::OwnNode);
    let facts = node.signals.facts.borrow().clone()?;
    // A connector is a pod of its cluster, and its ports are those of Services.
    let has_guests = policies.has_guests(&config.cluster, &config.node) && !model.is_connector();
    let is_selected = !policies.for_node(&config.cluster, &config.node).is_empty();
    let identities = if is_own && (is_selected || has_guests) {
        policies.pods_named_for_node(&config.cluster, &config.node)
    } else if !is_own && !policies.firewalled_addresses().is_empty() {
        policies.pods_named_for_other_nodes()
    } else {
        return Some(Compiled::default());
    };
    let names_pods = !identities.is_empty();
    let mut named_pods = BTreeMap::new();
    if !is_own {
        let pods = node.pods.borrow().clone();
        for pod in pods.iter().filter(|of| identities.contains(&of.identity)) {
            named_pods.extend(pod.addresses.iter().map(|ip| (*ip, pod.identity)));
        }
    } else if names_pods {
        named_pods = model.pods_with(&identities);
    }
    let left_out = named_pods.len().saturating_sub(PODS_MAX);
    for _ in 0..left_out {
        named_pods.pop_last();
    }
    let pods: Vec<IpNetwork> = [facts.pod_cidr_v4, facts.pod_cidr_v6]
        .into_iter()
        .flatten()
        .collect();
    let server_ports = server_ports(config);
    let own_traffic =
        is_own.then(|| model.own_traffic(POD_DEVICES, crate::lb::has_health_port(&node.config)));
    let mut passing = own_traffic.clone().unwrap_or_default();
    passing.add_referrals(&pods);
    if let Some(port) = ports.flows.filter(|_| is_own) {
        passing.add_flows(port);
    }
    if is_own && config.encryption.is_on() {
        passing.add_relays(&server_ports);
    }
    let translated = crate::nat64::ranges(config);
    let host = Host {
        table: scope.table(),
        cluster: &config.cluster,
        node: &config.node,
        pod_devices: POD_DEVICES,
        pods: &pods,
        named_pods: &named_pods,
        udp_ports: &ports.udp,
        tcp_ports: &ports.tcp,
        relay_port: config.relay.listen().map(|address| address.port()),
        server_ports: &server_ports,
        dns_port: ports.dns,
        own_traffic: &passing,
        translated: translated.as_slice().as_flattened(),
        is_firewall: !config.chaining.enabled && !model.is_connector(),
        is_guarded: has_guests,
        mode,
    };
    let table = match scope {
        Scope::OwnNode => policies.host_rules(&host),
        Scope::OtherNodes => policies.rules_for_own_pods(&host),
    };
    Some(Compiled {
        table,
        basis: Some((model.clone(), pods)),
        is_selected,
        names_pods,
        remote: is_own.then(|| (model.numbering().remote(identities), model.clone())),
        own_traffic,
        left_out,
    })
}

/// The TCP ports at which this host may reach its servers.
fn server_ports(config: &Config) -> Vec<u16> {
    let mut ports = config.encryption.control_ports.clone();
    ports.extend(
        config
            .server
            .endpoints
            .iter()
            .filter_map(|url| Some(clustermesh_api::Endpoint::of_client_url(url)?.port)),
    );
    ports.sort_unstable();
    ports.dedup();
    ports
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;
    use std::sync::Arc;

    use clustermesh_node_core::policy::{CiliumRules, FqdnCache, PolicyName, PolicyNode, Subject};
    use clustermesh_node_core::records::NodeRecord;

    use super::*;
    use crate::netlink::test_support::{assert_ruleset, in_own_namespace, nft, ruleset};

    /// The table of node `e9` for one rule.
    fn rules(rule: &str) -> Option<Table> {
        let record = NodeRecord {
            underlay: ["192.0.2.1", "2001:db8::1"]
                .map(|ip| ip.parse().unwrap())
                .into(),
            ..NodeRecord::default()
        };
        let name = PolicyName {
            namespace: "".into(),
            name: "host".into(),
        };
        let rule = serde_json::from_str(rule).unwrap();
        let of = |app: &str| Subject::new("shop", [("app".to_owned(), app.to_owned())]);
        let records = PolicyRecords {
            cilium: [(name, CiliumRules::from([rule]))].into(),
            subjects: [(300, of("web")), (301, of("db"))].into(),
            names: Arc::new(FqdnCache::default().with_api_server([[192, 0, 2, 6].into()])),
            nodes: [PolicyNode::new("east", "e9", &record, false, |_| true)].into(),
            ..PolicyRecords::default()
        };
        let pods = [("10.1.1.4", 300), ("10.1.1.5", 301), ("fd0c:1:1::4", 300)];
        let pods = pods.map(|(ip, identity)| (ip.parse::<IpAddr>().unwrap(), identity));
        let own_pods = ["10.1.9.0/24".parse().unwrap()];
        let rules = records.host_rules(&Host {
            table: TABLE,
            cluster: "east",
            node: "e9",
            pod_devices: POD_DEVICES,
            pods: &own_pods,
            named_pods: &pods.into(),
            udp_ports: &[8_472],
            tcp_ports: &[2_379],
            relay_port: Some(443),
            server_ports: &[2_379],
            dns_port: 53,
            own_traffic: &OwnTraffic::default(),
            translated: &[],
            is_firewall: true,
            is_guarded: false,
            mode: HostMode::Drop,
        })?;
        let sets = HostSets::new(&records, "east", &own_pods, [], None).sets();
        Some(Table { sets, ..rules })
    }

    async fn write(table: Option<Table>) {
        let wanted = table.as_ref().into();
        Keeper::new(TABLE).keep(wanted).await.unwrap();
    }

    /// That table as `nft` lists it, without indentation and without the chains for replies.
    fn listed(rule: &str) -> String {
        let mut text = String::new();
        in_own_namespace(async {
            write(rules(rule)).await;
            text = ruleset().replace('\t', "");
        });
        let parts = text.trim_end_matches("}\n").split("\nchain ");
        Vec::from_iter(parts.filter(|part| !part.contains("_replies"))).join("\nchain ")
    }

    #[test]
    fn the_kernel_takes_the_rules_and_they_go_with_the_policy() {
        let rule = r#"{"nodeSelector":{},"ingress":[{"fromEntities":["cluster"]},
            {"fromCIDRSet":[{"cidr":"198.51.100.0/24","except":["198.51.100.7/32"]}],
                "toPorts":[{"ports":[{"port":"22","protocol":"TCP"},{"port":"8000","endPort":8100,"protocol":"UDP"}]}]},
            {"fromEntities":["world"],"icmps":[{"fields":[{"type":8},{"family":"IPv6","type":128}]}]}],
            "ingressDeny":[{"fromNodes":[{"matchLabels":{"kubernetes.io/hostname":"e9"}}]}],
            "egress":[{"toEndpoints":[{"matchLabels":{"app":"web"}}],"toPorts":[{"ports":[{"port":"443"}]}]}],
            "egressDeny":[{"toCIDR":["203.0.113.0/24"]}]}"#;
        in_own_namespace(async move {
            // Earlier releases have left interval sets, which the kernel cannot redefine.
            nft("table inet clustermesh_host {
                set nodes_ip { type ipv4_addr; flags interval; elements = { 192.0.2.7 }; }
                set mesh_ip { type ipv4_addr; flags interval; }
                chain coming { ip saddr @nodes_ip ip saddr @mesh_ip accept; }
            }");
            write(rules(rule)).await;
            assert_ruleset(include_str!("host/expected.nft"));
            write(None).await;
            assert_eq!(ruleset(), "");
        });
    }

    #[test]
    fn a_rule_may_name_a_whole_protocol_and_the_mesh() {
        let rule = r#"{"nodeSelector":{},"ingress":[{"fromEntities":["cluster-mesh","health"],
            "toPorts":[{"ports":[{"port":"0","protocol":"VRRP"},{"port":"0","protocol":"UDP"}]}]}]}"#;
        let text = listed(rule);
        for protocol in [["vrrp", "112"], ["udp", "17"]] {
            for set in ["@pods", "@hosts"] {
                let is_rule = |line: &str| {
                    let mut ends = protocol.iter().map(|name| format!("l4proto {name} accept"));
                    line.contains(set) && ends.any(|end| line.ends_with(&end))
                };
                assert!(text.lines().any(is_rule), "{text}");
            }
        }
    }

    #[test]
    fn a_cidr_may_have_more_exceptions_than_a_rule_has_expressions() {
        let holes: Vec<String> = (0..200).map(|net| format!("172.16.{net}.0/25")).collect();
        let cidr = serde_json::json!({"cidr": "172.16.0.0/12", "except": holes});
        let rule = serde_json::json!({"nodeSelector": {}, "ingress": [{"fromCIDRSet": [cidr]}]});
        let all = format!("ip saddr != {{ {} }} accept", holes.join(", "));
        let text = listed(&rule.to_string());
        assert!(text.contains(&all), "{text}");
    }

    #[test]
    fn a_policy_for_other_nodes_or_without_rules_for_senders_closes_nothing() {
        let others = r#"{"nodeSelector":{"matchLabels":{"role":"edge"}},"ingress":[{}]}"#;
        assert_eq!(rules(others), None);
        let denial = r#"{"nodeSelector":{},"enableDefaultDeny":{"ingress":false},
            "ingressDeny":[{"fromCIDR":["198.51.100.0/24"]}]}"#;
        let text = listed(denial);
        assert!(!text.contains("counter drop"), "{text}");
        assert!(!text.contains("hook output"), "{text}");
    }

    #[test]
    fn what_a_node_needs_passes_before_any_rule_about_outgoing_traffic() {
        let rule = r#"{"nodeSelector":{},"egress":[{"toEndpoints":[{"matchLabels":{"app":"db"}}]}],"egressDeny":[{}]}"#;
        let text = listed(rule);
        assert!(!text.contains("hook input"), "{text}");
        let (always, judged) = text.split_once("ip6 daddr @nodes_ip6 accept\n").unwrap();
        for part in [
            "ct state established ct direction reply accept",
            "tcp dport 2379 accept",
            "ip daddr @nodes_ip accept",
            "oifname \"cm_*\" ip daddr 10.1.9.0/24 accept",
        ] {
            assert!(always.contains(part), "{text}");
        }
        assert!(!always.contains("drop"), "{text}");
        let api_server = "ct original ip daddr 192.0.2.6 accept\n";
        let rest = "ip daddr 10.1.1.5 accept\ncounter drop\n}\n";
        assert_eq!(judged, [api_server, rest].concat(), "{text}");
    }
}
