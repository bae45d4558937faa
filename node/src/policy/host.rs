//! Keeps network policies for this node itself (`nodeSelector`) in a netfilter table of its own. It stays while no agent runs.
//!
//! Such a policy can lock people out of a node. So none is enforced unless the node's own configuration says so.

use std::collections::BTreeMap;
use std::time::Duration;

use clustermesh_nftables::{Batch, Table, TableId};
use clustermesh_node_core::policy::{Host, PolicyRef};
use clustermesh_process::{Drain, LastFault};
use futures_util::future::OptionFuture;
use ipnetwork::IpNetwork;
use tracing::{info, warn};

use crate::base::config::{Config, PolicyMode};
use crate::base::ticks;
use crate::contract::feature::Ports;
use crate::contract::inputs::{Input, Topic};
use crate::contract::node::Node;
use crate::contract::reconciler::Reconciler;
use crate::contract::signals::Signals;
use crate::netlink;

const TABLE: TableId = TableId::inet("clustermesh_host");
/// Devices by which pods speak to the host.
const POD_DEVICES: &str = "cm_*";
/// Interval of checks that the table still exists. Firewalls that reload their rules may remove it.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// Each change rewrites the whole table. Those that follow within this time are written together.
const REST_AFTER_CHANGE: Duration = Duration::from_millis(500);
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// Most policies that one line of the log names.
const NAMED_MAX: usize = 20;
/// Pods that the rules name by their labels, at most. The rest stays closed.
const PODS_MAX: usize = 16_384;

/// The wanted state.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Wanted {
    /// The records are not known, or may lack policies: rules of before stay.
    Unknown,
    /// No policy is for this node, or it enforces none.
    Nothing,
    Table(Table),
}

/// The wanted state, and what its rules need of the records beside policies.
struct Found {
    wanted: Wanted,
    /// Rules name pods, whose addresses may change without a policy.
    names_pods: bool,
    /// Number of such pods without room.
    left_out: usize,
}

impl From<Wanted> for Found {
    fn from(wanted: Wanted) -> Self {
        Self {
            wanted,
            names_pods: false,
            left_out: 0,
        }
    }
}

/// Follows the policies until the drain. `input` is `None` unless this node enforces them.
pub async fn run(node: Node, mut input: Option<Input>, ports: Ports, drain: Drain) {
    let Node {
        config,
        signals,
        reconciler,
        inputs,
        ..
    } = node;
    let mut compiled = inputs.subscribe(&[Topic::Policies]);
    let mut looks = ticks::every(LOOK_EVERY);
    let mut latest = Found::from(Wanted::Unknown);
    let mut has_left_out = false;
    let mut written = Wanted::Unknown;
    let mut last_fault = LastFault::default();
    let mut ignored = None;
    compiled.mark_changed();
    loop {
        tokio::select! {
            () = looks.tick() => {}
            Some(()) = OptionFuture::from(input.as_mut().map(Input::changed)), if last_fault.current().is_none() => {}
            () = drain.draining() => return,
        }
        let pass = input.as_mut().map(Input::begin);
        let has_changed = compiled.has_changed().unwrap_or(false);
        compiled.mark_unchanged();
        let is_compiled = has_changed || latest.names_pods || latest.wanted == Wanted::Unknown;
        if is_compiled {
            latest = wanted(&config, &signals, &reconciler, &ports);
        }
        if has_left_out != (latest.left_out > 0) {
            has_left_out = !has_left_out;
            if has_left_out {
                warn!(
                    left_out = latest.left_out,
                    "network policies for this node name more than {PODS_MAX} pods by their labels; they do not allow the rest; \
                     name the entity cluster instead"
                );
            }
        }
        if !config.host_firewall && (has_changed || ignored.is_none()) {
            name_ignored(&config, &reconciler, &mut ignored);
        }
        if let Err(error) = keep(&latest.wanted, &mut written).await {
            looks.next_as_every(RETRY_AFTER);
            if last_fault.raise(&error) {
                warn!(
                    fault = last_fault.current(),
                    "cannot write the rules of network policies for this node; those of before stay; retrying"
                );
            }
            continue;
        }
        if last_fault.clear() {
            info!("network policies for this node are in force again");
        }
        if let Some((input, pass)) = input.as_ref().zip(pass)
            && latest.wanted != Wanted::Unknown
        {
            input.finish(pass);
            if is_compiled {
                tokio::time::sleep(REST_AFTER_CHANGE).await;
            }
        }
    }
}

fn wanted(config: &Config, signals: &Signals, reconciler: &Reconciler, ports: &Ports) -> Found {
    if !config.host_firewall || config.policy_mode == PolicyMode::Audit {
        return Wanted::Nothing.into();
    }
    let facts = signals.facts.borrow().clone();
    let model = reconciler.model();
    let known = model
        .as_ref()
        .filter(|model| model.is_listed() && !model.is_distrusted());
    let (Some(facts), Some(model)) = (facts, known) else {
        return Wanted::Unknown.into();
    };
    let policies = model.policies();
    if policies.for_node(&config.cluster, &config.node).is_empty() {
        return Wanted::Nothing.into();
    }
    let identities = policies.pods_named_for_node(&config.cluster, &config.node);
    let names_pods = !identities.is_empty();
    let mut named_pods = BTreeMap::new();
    if names_pods {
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
    let mut server_ports = config.encryption.control_ports.clone();
    let endpoints = config.server.endpoints.iter();
    server_ports.extend(endpoints.filter_map(|url| port_of(url)));
    server_ports.sort_unstable();
    server_ports.dedup();
    let rules = policies.host_rules(&Host {
        table: TABLE,
        cluster: &config.cluster,
        node: &config.node,
        pod_devices: POD_DEVICES,
        pods: &pods,
        mesh: &model.mesh_prefixes(),
        named_pods: &named_pods,
        udp_ports: &ports.udp,
        tcp_ports: &ports.tcp,
        relay_port: config.relay.listen().map(|address| address.port()),
        server_ports: &server_ports,
        dns_port: ports.dns,
    });
    Found {
        wanted: rules.map_or(Wanted::Nothing, Wanted::Table),
        names_pods,
        left_out,
    }
}

/// The port of `https://HOST:PORT`.
fn port_of(url: &str) -> Option<u16> {
    let (_, port) = url.trim_end_matches('/').rsplit_once(':')?;
    port.parse().ok()
}

/// Logs the policies for this node that it does not enforce, whenever they are others. `None`: not known yet.
fn name_ignored(config: &Config, reconciler: &Reconciler, ignored: &mut Option<Vec<PolicyRef>>) {
    let model = reconciler.model();
    let known = model
        .as_ref()
        .filter(|model| model.is_listed() && !model.is_distrusted());
    let Some(model) = known else {
        return;
    };
    let found = model.policies().for_node(&config.cluster, &config.node);
    if ignored.as_ref() == Some(&found) {
        return;
    }
    if !found.is_empty() {
        let names = found.iter().take(NAMED_MAX).map(ToString::to_string);
        let names: Vec<String> = names.collect();
        warn!(
            count = found.len(),
            policies = names.join(", "),
            "network policies for this node itself are not enforced; `host_firewall = true` in its configuration enforces them"
        );
    }
    *ignored = Some(found);
}

/// Writes the table if it differs from what was written last, or is gone.
async fn keep(wanted: &Wanted, written: &mut Wanted) -> anyhow::Result<()> {
    let exists = netlink::has_table(TABLE)?;
    match wanted {
        Wanted::Unknown => return Ok(()),
        Wanted::Nothing if !exists => {}
        Wanted::Nothing => remove().await?,
        Wanted::Table(_) if exists && *written == *wanted => return Ok(()),
        Wanted::Table(rules) => netlink::commit(Batch::replace(rules)).await?,
    }
    written.clone_from(wanted);
    Ok(())
}

/// Removes the table, if it is there.
///
/// # Errors
/// The kernel refused it.
pub async fn remove() -> anyhow::Result<()> {
    Ok(netlink::delete_table(TABLE).await?)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::IpAddr;
    use std::sync::Arc;

    use clustermesh_node_core::policy::{
        CiliumRules, KnownNames, PolicyName, PolicyNode, PolicyRecords, Subject,
    };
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
            names: Arc::new(KnownNames::default().with_api_server([[192, 0, 2, 6].into()])),
            nodes: Arc::new([PolicyNode::new("east", "e9", &record, |_| true)]),
            ..PolicyRecords::default()
        };
        let pods = [("10.1.1.4", 300), ("10.1.1.5", 301), ("fd0c:1:1::4", 300)];
        let pods = pods.map(|(ip, identity)| (ip.parse::<IpAddr>().unwrap(), identity));
        records.host_rules(&Host {
            table: TABLE,
            cluster: "east",
            node: "e9",
            pod_devices: POD_DEVICES,
            pods: &["10.1.9.0/24".parse().unwrap()],
            mesh: &BTreeSet::new(),
            named_pods: &pods.into(),
            udp_ports: &[8_472],
            tcp_ports: &[2_379],
            relay_port: Some(443),
            server_ports: &[2_379],
            dns_port: 53,
        })
    }

    /// That table as `nft` lists it, without indentation.
    fn listed(rule: &str) -> String {
        let mut text = String::new();
        in_own_namespace(async {
            netlink::commit(Batch::replace(&rules(rule).unwrap()))
                .await
                .unwrap();
            text = ruleset().replace('\t', "");
        });
        text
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
            let mut written = Wanted::Unknown;
            let wanted = Wanted::Table(rules(rule).unwrap());
            for _ in 0..2 {
                keep(&wanted, &mut written).await.unwrap();
                assert_ruleset(include_str!("host/expected.nft"));
                // Somebody else removes it.
                nft("flush ruleset");
            }
            keep(&wanted, &mut written).await.unwrap();
            keep(&Wanted::Unknown, &mut written).await.unwrap();
            assert!(netlink::has_table(TABLE).unwrap());
            keep(&Wanted::Nothing, &mut written).await.unwrap();
            assert!(!netlink::has_table(TABLE).unwrap());
        });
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
        let rest = "ip daddr 10.1.1.5 accept\ncounter drop\n}\n}\n";
        assert_eq!(judged, [api_server, rest].concat(), "{text}");
        assert_eq!(port_of("https://192.0.2.1:12379/"), Some(12_379));
    }
}
