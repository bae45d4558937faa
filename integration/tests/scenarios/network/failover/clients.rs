//! Failover for each kind of client: a pod, a VM, and a host outside the mesh.

use std::net::SocketAddr;
use std::path::Path;

use clustermesh_integration::lab::host::run;
use clustermesh_integration::lab::machine::Machine;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::{NAMESPACE, announce, until};
use serde_json::{Value, json};
use tokio::process::Command;

use super::nft;
use super::world::{PORT, World, service};

const NODE_PORT: u16 = 30_080;
/// Sends data with its SYN (34 is `TCP_FASTOPEN_NO_COOKIE`), and prints the sockets that are readable after a retransmission.
const FAST_OPEN: &str = "import select, socket, sys
s = socket.socket()
s.setblocking(False)
s.setsockopt(socket.IPPROTO_TCP, 34, 1)
s.sendto(b'hello', socket.MSG_FASTOPEN, (sys.argv[1], 80))
print(select.select([s], [], [], 1.5)[0])";
/// The backends of the first and the second node.
pub const BOTH: [&str; 2] = ["web-a1", "web-a2"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Pod,
    Vm,
    Outside,
}

/// One cluster that replaces kube-proxy. The pod is on its first node, and the router uses the NodePort there.
pub struct Clients {
    pub world: World,
    pod: Pod,
    machine: Machine,
    /// Each kind of client with each family, and the address to which it connects.
    pub all: Vec<(Kind, SocketAddr)>,
}

impl Clients {
    pub async fn new() -> Self {
        let config = LabConfig {
            agents_per_cluster: 2,
            ..LabConfig::one_cluster(3).unwrap()
        };
        let mut lab = Lab::build(config).await.unwrap();
        let node = lab.cluster_mut(0).node_mut(0);
        node.edit_config(|text| {
            format!("kube_proxy_replacement = true\n{text}\n[hubble]\nenabled = true\n")
        });
        lab.start().await.unwrap();
        lab.cluster_mut(0).open_enrolment().await.unwrap();
        let world = World::of(lab, "none", &[(0, 0), (0, 1)]).await;
        let a = world.lab.cluster(0);
        let pod = a.node(0).add_pod(NAMESPACE, "client").await.unwrap();
        let machine = Machine::boot(a.node(2), "vm").await.unwrap();
        let token = [
            "vm", "token", "create", "-n", NAMESPACE, "--labels", "app=vm",
        ];
        let line = a.run_cli(&token).await.unwrap();
        machine.paste(line.trim()).await.unwrap();
        let mut all = Vec::new();
        let (v4, v6) = a.node(0).underlay_addresses();
        for (is_v6, node) in [(false, v4), (true, v6)] {
            let vip = a.service_address(NAMESPACE, "web", is_v6).await.unwrap();
            let vip = SocketAddr::new(vip.parse().unwrap(), 80);
            let node_port = SocketAddr::new(node.parse().unwrap(), NODE_PORT);
            all.extend([
                (Kind::Pod, vip),
                (Kind::Vm, vip),
                (Kind::Outside, node_port),
            ]);
        }
        let clients = Self {
            world,
            pod,
            machine,
            all,
        };
        clients.declare("").await;
        for client in &clients.all {
            until("both backends answer", || async {
                let seen = clients.probe(*client, 20, 900).await?;
                anyhow::ensure!(
                    BOTH.iter().all(|name| seen["by_name"][name].is_u64()),
                    "{client:?}: {seen}"
                );
                Ok(Some(()))
            })
            .await
            .unwrap();
        }
        clients
    }

    /// Applies the service. `more` is added below its `spec`.
    pub async fn declare(&self, more: &str) {
        let a = self.world.lab.cluster(0);
        let more = format!("      nodePort: {NODE_PORT}\n{more}");
        a.apply(&service("none", &more)).await.unwrap();
        a.wait_converged().await.unwrap();
    }

    /// A traffic tool of a client.
    pub fn tool(&self, (kind, to): (Kind, SocketAddr), tool: &str) -> Command {
        let mut command = match kind {
            Kind::Pod => self.pod.traffic_command(),
            Kind::Vm => self.machine.traffic_command(),
            Kind::Outside => return announce::client(self.world.lab.cluster(0), tool, to),
        };
        command.args([tool, "--to", &to.to_string()]);
        command
    }

    async fn probe(
        &self,
        client: (Kind, SocketAddr),
        attempts: u32,
        timeout_ms: u32,
    ) -> anyhow::Result<Value> {
        let mut probe = self.tool(client, "probe");
        probe.args([
            "--every-ms=1".to_owned(),
            format!("--attempts={attempts}"),
            format!("--timeout-ms={timeout_ms}"),
        ]);
        Ok(serde_json::from_slice(&run(&mut probe).await?.stdout)?)
    }

    /// Checks that the report of each client has this value in this field. The timeout only ends a hang.
    async fn expect(&self, attempts: u32, field: &str, value: Value) {
        let probes = self
            .all
            .iter()
            .map(|client| self.probe(*client, attempts, 50_000));
        for (client, seen) in self
            .all
            .iter()
            .zip(futures_util::future::join_all(probes).await)
        {
            let seen = seen.unwrap();
            println!("{client:?}: {seen}");
            assert_eq!(seen[field], value, "{client:?}: {seen}");
        }
    }

    /// Gives the clients' SYNs to a backend a verdict. The probes of nodes pass, so the backend stays in use.
    async fn treat(&self, backend: &str, verdict: &str) {
        let mut rules = "add table inet lab\nflush table inet lab\n\
                         add chain inet lab input { type filter hook input priority 0; }\n"
            .to_owned();
        for node in &self.world.lab.cluster(0).nodes()[..2] {
            for cidr in node.pod_cidrs().await.unwrap() {
                let router = match cidr.split_once('/').unwrap().0 {
                    first if first.contains(':') => format!("ip6 saddr {first}1"),
                    first => format!("ip saddr {}1", first.strip_suffix('0').unwrap()),
                };
                rules += &format!("add rule inet lab input {router} accept\n");
            }
        }
        rules += &format!("add rule inet lab input tcp dport {PORT} {verdict}\n");
        nft(self.world.server(backend).1.netns(), &rules).await;
    }

    pub async fn remove(self) {
        drop((self.pod, self.machine));
        self.world.remove().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_or_unanswered_syn_moves_for_pods_vms_and_external_clients() {
    const REFUSE: &str = "reject with tcp reset";
    let clients = Clients::new().await;
    let [near, far] = BOTH;
    clients.treat(far, "drop").await;
    clients.expect(6, "by_name", json!({near: 6})).await;
    clients.treat(far, REFUSE).await;
    clients.expect(20, "by_name", json!({near: 20})).await;
    clients.treat(near, REFUSE).await;
    clients
        .expect(20, "errors", json!({"connection refused": 20}))
        .await;

    // The first node now has only its own backend in use. The VM has found out by itself that both refuse.
    let mut clients = clients;
    clients.all.retain(|(kind, _)| *kind != Kind::Vm);
    clients
        .declare("  trafficDistribution: PreferSameNode\n")
        .await;
    clients.treat(far, "accept").await;
    clients.expect(20, "by_name", json!({far: 20})).await;
    let a = clients.world.lab.cluster(0);
    let explained = a
        .run_cli(&["explain", "shop/client", "shop/web:80"])
        .await
        .unwrap();
    assert!(
        explained.contains("moves to another backend") && explained.contains("standby"),
        "{explained}"
    );
    until("flows show a move", || async {
        clients.probe(clients.all[0], 1, 50_000).await?;
        let flows = a
            .run_cli(&["flows", "--node=n1", "--from=shop/client", "--last=100"])
            .await?;
        Ok(flows.contains("moved from a backend").then_some(()))
    })
    .await
    .unwrap();

    // The standby would answer within this time if the SYN moved.
    clients.treat(near, "drop").await;
    let mut fast_open = clients.pod.command(Path::new("python3"));
    fast_open.args(["-c", FAST_OPEN, &clients.all[0].1.ip().to_string()]);
    assert_eq!(run(&mut fast_open).await.unwrap().stdout, b"[]\n");
    clients.treat(near, REFUSE).await;

    // A move gets no client past a policy.
    let closed = format!(
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: near, namespace: {NAMESPACE}}}\n\
         spec: {{podSelector: {{matchLabels: {{app: client}}}}, policyTypes: [Egress], egress: [{{to: [{{podSelector: {{matchLabels: {{app: web}}}}}}]}}]}}\n---\n\
         apiVersion: clustermesh.io/v1\nkind: Workload\n\
         metadata: {{namespace: {NAMESPACE}, name: {far}, labels: {{app: web, closed: \"yes\"}}}}\n---\n\
         apiVersion: cilium.io/v2\nkind: CiliumNetworkPolicy\nmetadata: {{name: far, namespace: {NAMESPACE}}}\n\
         spec: {{endpointSelector: {{matchLabels: {{app: client}}}}, egressDeny: [{{toEndpoints: [{{matchLabels: {{closed: \"yes\"}}}}]}}]}}\n"
    );
    a.apply(&closed).await.unwrap();
    a.wait_converged().await.unwrap();
    until("the policy drops the moved SYN", || async {
        let before = a.node(0).drops("policy-denied").await?;
        let seen = clients.probe(clients.all[0], 1, 300).await?;
        let after = a.node(0).drops("policy-denied").await?;
        Ok((seen["ok"] == 0 && after > before).then_some(()))
    })
    .await
    .unwrap();
    clients.remove().await;
}
