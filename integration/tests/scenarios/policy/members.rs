//! The table in SECURITY.md: what each kind of member can reach, read and claim under default settings, also after its removal.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use clustermesh_api::manifest::ManifestKind;
use clustermesh_client::TlsPaths;
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{command_in, run};
use clustermesh_integration::lab::machine::Machine;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::store::Store;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::{NAMESPACE, roster, until, workload};
use clustermesh_rpc::v1::agent_watch_response::Message;
use clustermesh_rpc::v1::{AgentWatchRequest, CreateTokenRequest};
use futures_util::future::join_all;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::machines::connectors::Connector;

const MEMBERS: [&str; 5] = [
    "own pod",
    "VM",
    "connector",
    "peer in the group",
    "linked peer",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Row {
    OpenPod,
    GuardedPod,
    NodesPort,
    Exports,
    ForAgents,
    ForeignPolicies,
    MtlsPolicies,
    ForeignWorkloads,
    Credentials,
    ForServers,
    Write,
    Invite,
}

const YES: bool = true;
const NO: bool = false;

/// A removed member of any kind can do none of these.
#[rustfmt::skip]
const TABLE: [(Row, &str, [bool; 5]); 12] = [
    (Row::OpenPod, "reach a pod that has no policy", [YES; 5]),
    (Row::GuardedPod, "reach a pod whose policy admits its namespace and labels", [YES, YES, NO, NO, NO]),
    (Row::NodesPort, "reach a node's SSH port through the mesh", [YES, NO, NO, NO, NO]),
    (Row::Exports, "read nodes, identities, addresses and the backends of global Services", [NO, YES, YES, YES, YES]),
    (Row::ForAgents, "read Services, cluster-wide policies, gateways, pools and evacuations", [NO, YES, YES, NO, NO]),
    (Row::ForeignPolicies, "read the policies of other namespaces", [NO; 5]),
    (Row::MtlsPolicies, "read those of them that require mTLS, which both ends must know", [NO, YES, YES, NO, NO]),
    (Row::ForeignWorkloads, "read the Workloads and cloud addresses of other nodes", [NO; 5]),
    (Row::Credentials, "read routes, TLS keys and passwords", [NO; 5]),
    (Row::ForServers, "read PeerViews, the hashes of tokens and the servers' other records", [NO; 5]),
    (Row::Write, "write a record to the store", [NO; 5]),
    (Row::Invite, "create a join token", [NO; 5]),
];

/// The TCP ports at which the agent listens for other hosts, each with whether VMs reach it. No peer's pod reaches any.
const LISTENERS: [(u16, bool); 2] = [(53, true), (4_247, true)];
const SSH: u16 = 22;
/// DNS, which is closed like its TCP port. Every host of the mesh reaches the tunnel and WireGuard.
const AGENTS_UDP_PORTS: [u16; 3] = [53, 8_472, 51_871];
/// The entry point, the client port and enrolment. The table's rows say what each certificate gets there.
const SERVERS_TCP_PORTS: [u16; 3] = [443, 2_379, 2_381];
/// The relay, which takes only the datagrams of a link that TLS has opened.
const SERVERS_UDP_PORTS: [u16; 2] = [443, 2_379];
const EPHEMERAL_PORTS: RangeInclusive<u16> = 32_768..=60_999;

/// A new kind does not compile until it has a row.
const fn row_of(kind: ManifestKind) -> Row {
    use ManifestKind::*;
    match kind {
        Service | ServiceImportPolicy | ClusterNetworkPolicy | CidrGroup | EgressGatewayPolicy
        | LoadBalancerPool | LoadBalancerIp | BgpNeighbor | ProxyGateway | Evacuation | Drill => {
            Row::ForAgents
        }
        NetworkPolicy | CiliumPolicy | TracingPolicy => Row::ForeignPolicies,
        Workload | CloudNode => Row::ForeignWorkloads,
        BgpPassword | ProxyRoute | ProxyCertificate | ProxyPasswordFile => Row::Credentials,
        PeerView | EgressIpPool | ActiveCluster => Row::ForServers,
    }
}

#[test]
fn the_threat_model_shows_the_table() {
    let mut table = format!(
        "| | {} | any of them, once removed |\n|{}\n",
        MEMBERS.join(" | "),
        "---|".repeat(7)
    );
    for (_, text, cells) in TABLE {
        let cells = cells.map(|is_allowed| if is_allowed { "yes" } else { "no" });
        table += &format!("| {text} | {} | no |\n", cells.join(" | "));
    }
    let page =
        std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../SECURITY.md"));
    assert!(
        page.unwrap().contains(&table),
        "SECURITY.md must have this table:\n{table}"
    );
}

struct Scene {
    /// Of the first cluster: one without a policy, and one with.
    servers: [Pod; 2],
    /// The own pod, and those of the two peers.
    clients: [Pod; 3],
    vm: Machine,
    connector: Connector,
    router: String,
    _processes: Vec<Process>,
}

async fn start(lab: &mut Lab) -> Result<Scene> {
    for place in 0..3 {
        let ranges = "\n[roster]\naccepted_pod_cidrs = { a = ['10.1.0.0/16'], b = ['10.2.0.0/16'], c = ['10.3.0.0/16'] }\n";
        lab.cluster_mut(place).set_server_sections(ranges);
    }
    let entry = format!("{}:443", lab.cluster(0).replica(0).address());
    let keys = format!("listen_entry = '{entry}'\nadvertise.endpoints = ['{entry}']\n");
    lab.cluster_mut(0).add_server_keys(&keys);
    lab.start().await?;
    let spare = [lab.add_bare_node(0).await?, lab.add_bare_node(0).await?];
    lab.cluster_mut(0).open_enrolment().await?;
    let [a, b, c] = [0, 1, 2].map(|place| lab.cluster(place));
    roster::found(&lab.clusters()[..2], 1, "prod").await?;
    roster::join(c, &roster::invite(a, "c", "dev", &[]).await?).await?;
    a.run_cli(&["mesh", "link", "prod", "dev"]).await?;

    let pod = async |cluster: &Cluster, name: &str| {
        cluster.apply(&workload(name, name)).await?;
        cluster.node(0).add_pod(NAMESPACE, name).await
    };
    let servers = [pod(a, "open").await?, pod(a, "guarded").await?];
    let clients = [
        pod(a, "web").await?,
        pod(b, "web").await?,
        pod(c, "web").await?,
    ];
    let mut processes = Vec::new();
    for server in &servers {
        processes.push(
            server
                .start("serve", &["serve", "--name", "x", "--tcp", "80"])
                .await?,
        );
    }
    let mut sshd = a.node(0).traffic_command();
    sshd.args(["serve", "--name", "x", "--tcp", &SSH.to_string()]);
    processes.push(Process::start_ready("sshd", &mut sshd, &lab.folder().join("sshd.log")).await?);

    let vm = Machine::boot(a.node(spare[0]), "vm-1").await?;
    let create = [
        "vm",
        "token",
        "create",
        "-n",
        NAMESPACE,
        "--labels=app=web",
        "--output=json",
    ];
    let made: Value = serde_json::from_str(&a.run_cli(&create).await?)?;
    let token = made["token"].as_str().context("no token")?.to_owned();
    vm.paste(&format!(
        "/lab/clustermesh-vm join {} {token}",
        made["url"].as_str().context("no URL")?
    ))
    .await?;
    let connector = Connector::start(a, spare[1]).await;
    let router = a
        .node(0)
        .pod_cidrs()
        .await?
        .remove(0)
        .replace(".0/24", ".1");
    Ok(Scene {
        servers,
        clients,
        vm,
        connector,
        router,
        _processes: processes,
    })
}

async fn save(lab: &Lab, file: &str) -> Result<()> {
    let path = lab.folder().join(file);
    lab.cluster(0)
        .run_cli(&["snapshot", "save", &path.to_string_lossy()])
        .await
        .map(drop)
}

async fn restore(lab: &mut Lab, file: &str) -> Result<()> {
    let path = lab.folder().join(file);
    let a = lab.cluster_mut(0);
    a.stop_server(Signal::SIGTERM).await?;
    let data = a.replica(0).data();
    std::fs::remove_dir_all(&data)?;
    let mut command = Command::new(a.binaries().join("clustermesh"));
    command
        .args(["snapshot", "restore", "--cluster", "a"])
        .arg(path);
    run(command.arg("--data-dir").arg(data)).await?;
    a.restart_server().await
}

async fn connects(mut client: Command, to: String) -> bool {
    let done = run(client.args(["reach", "--timeout-ms=2000", "--tcp", &to]))
        .await
        .unwrap();
    serde_json::from_slice::<Value>(&done.stdout).unwrap()["tcp"] == json!([to])
}

/// Whether the kernel accepts a connection, whatever the program then says.
async fn is_open(mut python: Command, address: &str, port: u16) -> bool {
    let script = format!("import socket; socket.create_connection(('{address}', {port}), 2)");
    run(python.args(["-c", &script])).await.is_ok()
}

/// The keys that a holder gets from the agents' stream, and from etcd's API below these prefixes.
async fn keys(store: &Store, prefixes: Vec<String>) -> BTreeSet<String> {
    let read = store.call(|client| async move {
        let mut found = Vec::new();
        for prefix in prefixes {
            let listed = client.list_prefix(&prefix).collect(10_000).await;
            found.extend(listed.into_iter().flat_map(|listed| listed.kvs));
        }
        if let Ok(mut stream) = client.watch_records(AgentWatchRequest::default()).await {
            while let Ok(Some(response)) = stream.next().await {
                if let Some(Message::Listing(mut part)) = response.message {
                    part.unpack()?;
                    found.extend(part.kvs);
                    if part.last {
                        break;
                    }
                }
            }
        }
        Ok(found)
    });
    let found = read.await.unwrap_or_default();
    found
        .iter()
        .map(|kv| String::from_utf8_lossy(&kv.key).into_owned())
        .collect()
}

async fn may_invite(store: &Store) -> bool {
    let request = CreateTokenRequest {
        namespace: NAMESPACE.to_owned(),
        ..CreateTokenRequest::default()
    };
    let made = store.call(|client| async move { Ok(client.create_token(request).await?) });
    made.await.is_ok()
}

/// A record of each kind, with as much content as the server needs to choose its readers.
fn samples() -> Vec<(Row, String, String)> {
    let of_kinds = ManifestKind::ALL.iter().map(|kind| {
        let value = match kind {
            ManifestKind::CiliumPolicy => json!({
                "apiVersion": "cilium.io/v2", "kind": "CiliumNetworkPolicy",
                "metadata": {"namespace": "pay", "name": "sample"}, "spec": {"endpointSelector": {}, "ingress": [{}]},
            }),
            _ => json!({"metadata": {}, "spec": {"node": "other"}}),
        };
        (row_of(*kind), format!("{}pay/sample", kind.prefix()), value.to_string())
    });
    let others = [
        (Row::Exports, "cilium/state/sample"),
        (Row::ForServers, "clustermesh.io/alloc/enrolment/sample"),
    ];
    let mtls = json!({
        "apiVersion": "cilium.io/v2", "kind": "CiliumNetworkPolicy", "metadata": {"namespace": "pay", "name": "mtls"},
        "spec": {"endpointSelector": {}, "ingress": [{"fromEndpoints": [{}], "authentication": {"mode": "required"}}]},
    });
    let key = format!("{}pay/mtls", ManifestKind::CiliumPolicy.prefix());
    of_kinds
        .chain([(Row::MtlsPolicies, key, mtls.to_string())])
        .chain(others.map(|(row, key)| (row, key.to_owned(), "{}".to_owned())))
        .collect()
}

/// Names every member that differs, and not only the first.
fn all(outcomes: Vec<Result<()>>) -> Result<()> {
    let errors = outcomes.into_iter().filter_map(Result::err);
    let errors = Vec::from_iter(errors.map(|error| format!("{error:#}")));
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

impl Scene {
    fn sender(&self, member: usize) -> Command {
        match member {
            0 => self.clients[0].traffic_command(),
            1 => self.vm.traffic_command(),
            2 => self.connector.machine.traffic_command(),
            _ => self.clients[member - 2].traffic_command(),
        }
    }

    /// A pod has no certificate.
    fn store(&self, lab: &Lab, member: usize) -> Option<Store> {
        let a = lab.cluster(0);
        let of_machine = |machine: &Machine| {
            let file = |name: &str| machine.root().join("var/lib/clustermesh/vm/tls").join(name);
            a.store_with(TlsPaths {
                ca: file("ca.crt"),
                cert: file("node.crt"),
                key: file("node.key"),
            })
        };
        match member {
            0 => None,
            1 => Some(of_machine(&self.vm)),
            2 => Some(of_machine(&self.connector.machine)),
            _ => {
                let peer = lab.cluster(member - 2);
                Some(a.store_as_member(peer.name(), peer, "server").unwrap())
            }
        }
    }

    /// Waits until a member can do exactly what `expected` says of these rows.
    async fn until_as(
        &self,
        lab: &Lab,
        member: usize,
        expected: impl Fn(Row) -> bool,
        samples: &[(Row, String, String)],
    ) -> Result<()> {
        let (store, name) = (self.store(lab, member), MEMBERS[member]);
        until(&format!("the {name} is as in the table"), || async {
            let targets = [
                (
                    Row::OpenPod,
                    format!("{}:80", self.servers[0].address(false)?),
                ),
                (
                    Row::GuardedPod,
                    format!("{}:80", self.servers[1].address(false)?),
                ),
                (Row::NodesPort, format!("{}:{SSH}", self.router)),
            ];
            let reached = join_all(
                targets
                    .iter()
                    .map(|(_, to)| connects(self.sender(member), to.clone())),
            )
            .await;
            let mut found = Vec::from_iter(
                targets
                    .into_iter()
                    .zip(reached)
                    .map(|((row, to), is)| (row, to, is)),
            );
            if let Some(store) = &store {
                let prefixes = samples.iter().map(|(_, key, _)| key.clone());
                let keys = keys(
                    store,
                    prefixes.chain(["cilium/state/".to_owned()]).collect(),
                )
                .await;
                found.extend(
                    samples
                        .iter()
                        .map(|(row, key, _)| (*row, key.clone(), keys.contains(key))),
                );
                found.push((Row::Exports, "any record".to_owned(), !keys.is_empty()));
                found.push((
                    Row::Write,
                    String::new(),
                    store.put("cilium/state/forged", "{}").await.is_ok(),
                ));
                found.push((Row::Invite, String::new(), may_invite(store).await));
            }
            found.retain(|(row, _, is_allowed)| *is_allowed != expected(*row));
            ensure!(found.is_empty(), "{found:?}");
            Ok(Some(()))
        })
        .await
    }

    async fn until_members(&self, lab: &Lab, samples: &[(Row, String, String)]) -> Result<()> {
        let checks = (0..MEMBERS.len()).map(|member| {
            let expected = move |row| TABLE.iter().any(|of| of.0 == row && of.2[member]);
            self.until_as(lab, member, expected, samples)
        });
        all(join_all(checks).await)
    }

    async fn until_removed(&self, lab: &Lab) -> Result<()> {
        let checks = (0..MEMBERS.len()).map(|member| self.until_as(lab, member, |_| false, &[]));
        all(join_all(checks).await)
    }

    /// A new listener fails here until one of the lists of ports has it.
    async fn check_listeners(&self, a: &Cluster) -> Result<()> {
        let of_agent = Vec::from_iter(LISTENERS.map(|of| of.0).into_iter().chain([SSH]));
        let (node, server) = (a.node(0).netns(), a.replica(0).netns());
        for (netns, protocol, known) in [
            (node, "--tcp", &of_agent[..]),
            (node, "--udp", &AGENTS_UDP_PORTS),
            (server, "--tcp", &SERVERS_TCP_PORTS),
            (server, "--udp", &SERVERS_UDP_PORTS),
        ] {
            let mut ss = command_in(netns, None, Path::new("ss"));
            let listed = String::from_utf8(run(ss.args(["-Hln", protocol])).await?.stdout)?;
            let addresses = listed
                .lines()
                .filter_map(|line| line.split_whitespace().nth(3)?.rsplit_once(':'));
            let public =
                addresses.filter(|(host, _)| !host.starts_with("127.") && *host != "[::1]");
            let mut ports =
                BTreeSet::from_iter(public.filter_map(|(_, port)| port.parse::<u16>().ok()));
            // `ss` cannot tell a UDP client's socket from a listener.
            ports.retain(|port| {
                protocol == "--tcp" || known.contains(port) || !EPHEMERAL_PORTS.contains(port)
            });
            ensure!(
                ports == BTreeSet::from_iter(known.iter().copied()),
                "decide who may reach each of these in {netns} {protocol}:
{listed}"
            );
        }
        for (port, is_for_machines) in LISTENERS {
            let python = Path::new("python3");
            let found = tokio::join!(
                is_open(self.clients[0].command(python), &self.router, port),
                is_open(self.vm.command("python3"), &self.router, port),
                is_open(self.clients[1].command(python), &self.router, port),
                is_open(self.clients[2].command(python), &self.router, port),
            );
            ensure!(
                found == (true, is_for_machines, false, false),
                "port {port}: {found:?}"
            );
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_member_gets_what_the_table_says_and_its_removal_outlasts_a_restore() -> Result<()> {
    let config = LabConfig {
        clusters: ["a", "b", "c"].map(String::from).into(),
        separate: true,
        nodes_per_cluster: 1,
        agents_per_cluster: 1,
        encryption: "mode = \"inter-cluster\"",
        ..LabConfig::two_by_two()?
    };
    Lab::within(config, async |lab| {
        let scene = start(lab).await?;
        let a = lab.cluster(0);
        // The node is closed before the cluster has any policy.
        let without_policy = |row| matches!(row, Row::OpenPod | Row::GuardedPod | Row::Exports);
        scene.until_as(lab, 3, without_policy, &[]).await?;
        a.apply(&format!(
            "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{namespace: {NAMESPACE}, name: p}},
              spec: {{podSelector: {{matchLabels: {{app: guarded}}}}, ingress: [{{from: [{{podSelector: {{matchLabels: {{app: web}}}}}}]}}]}}}}"
        ))
        .await?;
        scene.until_members(lab, &[]).await?;
        scene.check_listeners(a).await?;
        save(lab, "members.db").await?;

        let (samples, store) = (samples(), a.store()?);
        ensure!(may_invite(&store).await, "the operator gets no token");
        for (_, key, value) in &samples {
            store.put(key, value.clone()).await?;
        }
        scene.until_members(lab, &samples).await?;
        for (_, key, _) in &samples {
            store.delete(key).await?;
        }

        scene.clients[0].cni("DEL").await?;
        for line in ["vm revoke vm-1", &format!("vm revoke {}", scene.connector.name), "mesh remove b", "mesh unlink prod dev"] {
            a.run_cli(&Vec::from_iter(line.split(' '))).await?;
        }
        scene.until_removed(lab).await?;

        restore(lab, "members.db").await?;
        scene.until_removed(lab).await?;
        // The checks above would also pass while the server is away.
        until("the restored store has repeated the removals", || async {
            let members = lab.cluster(0).run_cli(&["mesh", "members", "--output=json"]).await?;
            let status = lab.cluster(0).status().await?;
            ensure!(status["peers"] == json!([]), "{members}");
            let machines = lab.cluster(0).machines().await?;
            ensure!(machines.iter().all(|vm| vm["state"] == "revoked"), "{machines:?}");
            Ok(Some(()))
        })
        .await?;
        scene.until_removed(lab).await
    })
    .await
}
