//! `egress status`: by which gateway pods reach outside networks, and under which address.

use anyhow::{Result, bail, ensure};
use clap::{Args, Subcommand};
use clustermesh_api::{
    Record, RecordKey, Tree,
    keys::EGRESS_POLICIES_PREFIX,
    manifest::{
        DEFAULT_NAMESPACE, EgressGateway, PlannedGateway, StoredEgressGatewayPolicy, StoredManifest,
    },
    records::{AddressType, Node, NodeEgress},
};
use clustermesh_client::Client;
use clustermesh_conditions::mesh::Silence;
use clustermesh_rpc::v1::MeshStatusResponse;
use serde::Serialize;

use crate::{
    connect::connect,
    global::{GlobalArgs, Output},
    output::{self, Table},
};

/// Most policies that are read.
const MAX_POLICIES: usize = 10_000;

#[derive(Debug, Args)]
pub struct EgressArgs {
    #[command(subcommand)]
    pub command: EgressCommand,
}

#[derive(Debug, Subcommand)]
pub enum EgressCommand {
    /// The gateways of each policy in order of preference, their addresses, and which one is used
    #[command(after_help = "\
Examples:
  clustermesh egress status
  clustermesh egress status shop/billing -o json")]
    Status {
        /// Only this policy: NAMESPACE/NAME, NAME in namespace default, or /NAME for one of the whole cluster
        #[arg(value_name = "[NAMESPACE/]NAME")]
        policy: Option<String>,
    },
}

/// State of a gateway for one policy. The JSON values are an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
enum State {
    /// Pods leave by it.
    Used,
    /// It takes over once those before it are dead.
    Standby,
    /// It is being drained: it keeps the connections that it has.
    Draining,
    /// It says that it cannot serve the policy.
    Unable,
    /// It answers nobody.
    Dead,
    /// It does not answer some nodes: their pods leave by the next one.
    DeadToSome,
    /// No node of the mesh has that name.
    Unknown,
}

impl State {
    const fn text(self) -> &'static str {
        match self {
            Self::Used => "used",
            Self::Standby => "standby",
            Self::Draining => "draining",
            Self::Unable => "unable",
            Self::Dead => "dead",
            Self::DeadToSome => "dead to some nodes, see `clustermesh status`",
            Self::Unknown => "no such node",
        }
    }
}

#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
struct GatewayRow {
    cluster: String,
    node: String,
    /// Source addresses of packets that leave. If the policy names none, the node's own are listed. Packets that leave
    /// by another device have that device's address instead.
    addresses: Vec<String>,
    state: State,
    /// Why it cannot serve the policy.
    #[serde(skip_serializing_if = "Option::is_none")]
    fault: Option<String>,
}

#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
struct PolicyRow {
    namespace: String,
    name: String,
    pods: String,
    #[serde(rename = "destinationCIDRs")]
    destinations: Vec<String>,
    gateways: Vec<GatewayRow>,
    /// False if no gateway can be used: then no packet leaves.
    is_open: bool,
}

pub async fn run(global: &GlobalArgs, args: &EgressArgs) -> Result<()> {
    let EgressCommand::Status { policy } = &args.command;
    let client = connect(global).await?;
    let mesh = client.mesh_status().await?;
    let prefix = match policy {
        None => EGRESS_POLICIES_PREFIX.to_owned(),
        Some(policy) => {
            let (namespace, name) = policy
                .split_once('/')
                .unwrap_or((DEFAULT_NAMESPACE, policy.as_str()));
            ensure!(!name.is_empty(), "{policy:?} is not NAMESPACE/NAME");
            let place = if namespace.is_empty() { "" } else { "/" };
            format!("{EGRESS_POLICIES_PREFIX}{namespace}{place}{name}")
        }
    };
    let found = client.list_prefix(&prefix).collect(MAX_POLICIES).await?;
    let mut rows = Vec::new();
    for kv in &found.kvs {
        let (_, Record::Manifest(StoredManifest::EgressGatewayPolicy(stored))) =
            Record::decode_pair(&kv.key, &kv.value)?
        else {
            continue;
        };
        // Another policy's name may begin with this one's.
        if policy.is_none() || kv.key == prefix.as_bytes() {
            let mut nodes = Vec::new();
            for gateway in &stored.status.gateways {
                nodes.push(node(&client, &mesh.cluster, gateway).await?);
            }
            rows.push(row(&stored, &nodes, &mesh));
        }
    }
    if let (Some(policy), true) = (policy, rows.is_empty()) {
        bail!(
            "cluster {} has no egress policy {policy}; `clustermesh egress status` lists those that there are",
            mesh.cluster
        );
    }
    match global.output {
        Output::Json => output::json(&rows),
        Output::Table if rows.is_empty() => {
            output::note("no egress policies are on record");
            Ok(())
        }
        Output::Table => output::print(&table(&rows)),
    }
}

/// `nodes`: the records of the planned gateways, in their order.
fn row(
    stored: &StoredEgressGatewayPolicy,
    nodes: &[Option<Node>],
    mesh: &MeshStatusResponse,
) -> PolicyRow {
    let (metadata, spec) = (&stored.object.metadata, &stored.object.spec);
    let namespace = stored.object.namespace();
    let policy = format!("{namespace}/{}", metadata.name);
    let planned = stored.status.gateways.iter().zip(nodes);
    let mut gateways: Vec<GatewayRow> = planned
        .map(|(gateway, node)| {
            let says = node.as_ref().and_then(says);
            let fault = says.and_then(|says| says.fault_of(&policy));
            GatewayRow {
                cluster: gateway.cluster.clone(),
                node: gateway.node.clone(),
                addresses: addresses(gateway, node.as_ref()),
                state: if fault.is_some() {
                    State::Unable
                } else if says.is_some_and(|says| says.drains) {
                    State::Draining
                } else {
                    State::Standby
                },
                fault: fault.map(str::to_owned),
            }
        })
        .collect();
    choose(&mut gateways, &Silence::of(mesh), spec.spread);
    for EgressGateway { cluster, node, .. } in &spec.gateways {
        let cluster = cluster.as_ref().unwrap_or(&mesh.cluster);
        if let Some(node) = node
            && !gateways
                .iter()
                .any(|g| g.cluster == *cluster && g.node == *node)
        {
            gateways.push(GatewayRow {
                cluster: cluster.clone(),
                node: node.clone(),
                addresses: Vec::new(),
                // If gateways share an address, the server plans only the one that holds it.
                state: if spec.addresses.is_empty() {
                    State::Unknown
                } else {
                    State::Standby
                },
                fault: None,
            });
        }
    }
    PolicyRow {
        namespace: namespace.to_owned(),
        name: metadata.name.clone(),
        pods: spec.pods_text(),
        destinations: spec
            .destination_cidrs
            .iter()
            .map(ToString::to_string)
            .collect(),
        is_open: gateways
            .iter()
            .any(|gateway| matches!(gateway.state, State::Used | State::DeadToSome)),
        gateways,
    }
}

/// Finds the gateway that new connections use, as each node does: the first of those that are best.
fn choose(gateways: &mut [GatewayRow], silence: &Silence, is_spread: bool) {
    for gateway in &mut *gateways {
        if silence.is_dead(&gateway.cluster, &gateway.node) {
            gateway.state = State::Dead;
        }
    }
    for wanted in [State::Standby, State::Draining, State::Unable] {
        let mut has_used = false;
        for gateway in &mut *gateways {
            if gateway.state != wanted || (has_used && !is_spread) {
                continue;
            }
            if silence
                .silent_to(&gateway.cluster, &gateway.node)
                .is_empty()
            {
                gateway.state = State::Used;
                has_used = true;
            } else {
                gateway.state = State::DeadToSome;
            }
        }
        if has_used {
            return;
        }
    }
}

/// The node's own report as a gateway.
fn says(node: &Node) -> Option<&NodeEgress> {
    node.extension.as_ref()?.egress.as_deref()
}

async fn node(client: &Client, own: &str, gateway: &PlannedGateway) -> Result<Option<Node>> {
    let key = RecordKey::Node {
        tree: if gateway.cluster == own {
            Tree::State
        } else {
            Tree::Cache
        },
        cluster: gateway.cluster.clone(),
        name: gateway.node.clone(),
    };
    let found = client.get(key.to_bytes()).await?;
    Ok(found.map(|kv| Node::decode(&kv.value)).transpose()?)
}

/// The addresses that the policy gives the gateway, or else the node's own on the underlay. Only the node knows those of its
/// devices.
fn addresses(gateway: &PlannedGateway, node: Option<&Node>) -> Vec<String> {
    if let Some(device) = &gateway.interface {
        return vec![format!("that of {device}")];
    }
    let given = gateway.addresses.iter().copied();
    let own = node
        .iter()
        .filter(|_| gateway.addresses.is_empty())
        .flat_map(|node| node.addresses_of(&AddressType::InternalIP));
    given.chain(own).map(|ip| ip.to_string()).collect()
}

fn table(rows: &[PolicyRow]) -> String {
    let mut table = Table::new(&[
        "NAMESPACE",
        "NAME",
        "PODS",
        "DESTINATIONS",
        "GATEWAY",
        "ADDRESSES",
        "STATE",
    ]);
    for policy in rows {
        let head = vec![
            policy.namespace.clone(),
            policy.name.clone(),
            policy.pods.clone(),
            policy.destinations.join(","),
        ];
        for gateway in &policy.gateways {
            let mut cells = head.clone();
            cells.push(format!("{}/{}", gateway.cluster, gateway.node));
            cells.push(gateway.addresses.join(","));
            let fault = gateway.fault.iter().map(|fault| format!(": {fault}"));
            cells.push(gateway.state.text().to_owned() + &fault.collect::<String>());
            table.row(cells);
        }
        if policy.gateways.is_empty() {
            let none = [
                String::new(),
                String::new(),
                "no node has the labels that the policy asks for".to_owned(),
            ];
            table.row([head, none.into()].concat());
        }
    }
    let mut text = table.render();
    let closed = rows.iter().filter(|policy| !policy.is_open);
    for policy in closed {
        let name = output::printable(&format!("{}/{}", policy.namespace, policy.name));
        text += &format!(
            "CLOSED: no gateway of {name} answers: its pods do not reach the destinations\n"
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use clustermesh_api::manifest::{EgressGatewayPolicyStatus, Metadata, Object};
    use clustermesh_api::records::NodeExtension;

    use super::*;
    use crate::fixtures::{observer, status};

    fn stored() -> StoredEgressGatewayPolicy {
        let spec = r#"{"podSelector":{"matchLabels":{"app":"billing"}},"destinationCIDRs":["203.0.113.0/24"],
            "gateways":[{"node":"n1"},{"node":"n2","addresses":["198.51.100.7"]},{"node":"n9"}]}"#;
        let gateway = |node: &str, addresses: &[&str]| PlannedGateway {
            cluster: "a".to_owned(),
            node: node.to_owned(),
            addresses: addresses.iter().map(|text| text.parse().unwrap()).collect(),
            interface: None,
        };
        StoredEgressGatewayPolicy {
            object: Object {
                api_version: String::new(),
                kind: String::new(),
                metadata: Metadata {
                    name: "billing".to_owned(),
                    namespace: "shop".to_owned(),
                    ..Metadata::default()
                },
                spec: serde_json::from_str(spec).unwrap(),
            },
            status: EgressGatewayPolicyStatus {
                gateways: vec![gateway("n1", &[]), gateway("n2", &["198.51.100.7"])],
                next: Vec::new(),
            },
        }
    }

    #[test]
    fn the_gateway_in_use_is_the_first_that_answers() {
        let states = |dead: &[&str]| -> (Vec<State>, bool) {
            let dead = [("a", dead, 4)];
            let dead = if dead[0].1.is_empty() {
                &[][..]
            } else {
                &dead[..]
            };
            let mesh = status(vec![observer("n3", dead), observer("n4", dead)]);
            let row = row(&stored(), &[None, None], &mesh);
            (
                row.gateways.iter().map(|gateway| gateway.state).collect(),
                row.is_open,
            )
        };
        use State::{Dead, Standby, Unknown, Used};
        assert_eq!(states(&[]), (vec![Used, Standby, Unknown], true));
        assert_eq!(states(&["n1"]), (vec![Dead, Used, Unknown], true));
        assert_eq!(states(&["n1", "n2"]), (vec![Dead, Dead, Unknown], false));
    }

    #[test]
    fn a_gateway_that_cannot_serve_or_is_drained_waits_for_the_others() {
        let node = |egress: NodeEgress| {
            Some(Node {
                extension: Some(NodeExtension {
                    egress: Some(Box::new(egress)),
                    ..NodeExtension::default()
                }),
                ..Node::default()
            })
        };
        let drains = || {
            node(NodeEgress {
                drains: true,
                ..NodeEgress::default()
            })
        };
        let unable = node(NodeEgress {
            policies: [("shop/billing".to_owned(), "no route".to_owned())].into(),
            ..NodeEgress::default()
        });
        let mesh = status(vec![observer("n3", &[])]);
        let found = row(&stored(), &[drains(), None], &mesh);
        let states = [State::Draining, State::Used];
        assert_eq!([found.gateways[0].state, found.gateways[1].state], states);
        let found = row(&stored(), &[unable, drains()], &mesh);
        let states = [State::Unable, State::Used];
        assert_eq!([found.gateways[0].state, found.gateways[1].state], states);
        assert!(table(&[found]).contains("unable: no route"));
    }

    #[test]
    fn a_policy_without_a_living_gateway_is_shown_below_the_table() {
        let mesh = status(vec![observer("n3", &[("a", &["n1", "n2"], 4)])]);
        let text = table(&[row(&stored(), &[None, None], &mesh)]);
        assert!(text.contains("a/n2     198.51.100.7  dead\n"), "{text}");
        assert!(
            text.contains("CLOSED: no gateway of shop/billing answers"),
            "{text}"
        );
    }
}
