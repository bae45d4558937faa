//! `toFQDNs` and `rules.dns` for pods that ask the cluster's DNS Service or a node-local cache.

use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use anyhow::{Context as _, Result};
use clustermesh_ebpf::Maps;
use clustermesh_ebpf_abi::CONFIG_DNS_STANDBY;
use clustermesh_integration::lab::host::{ip_batch, run, run_unchecked};
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig, RoutingMode};
use clustermesh_integration::scenario::{NAMESPACE, outside, until, workload};
use clustermesh_integration::traffic::lookup::Found;
use nix::sys::signal::Signal;

use crate::verdict::Drops;

const SOCKETS: [&str; 3] = ["connected", "unconnected", "tcp"];
const SERVFAIL: u8 = 2;
const NXDOMAIN: u8 = 3;
const CACHE: &str = "169.254.20.10";
/// The cache has this address too, which only kube-proxy would serve.
const CLUSTER_IP: &str = "172.20.0.10";
/// Names `n0.example.org` and so on. Each has addresses of its own, because a node learns them for all its pods.
const NAMES: u8 = 24;

/// The server admits pods by their labels, so it would refuse queries that come as the node's.
const MANIFESTS: &str = "\
apiVersion: clustermesh.io/v1
kind: Workload
metadata: {namespace: kube-system, name: coredns, labels: {k8s-app: kube-dns}}
---
apiVersion: clustermesh.io/v1
kind: Service
metadata: {namespace: kube-system, name: kube-dns}
spec:
  selector: {k8s-app: kube-dns}
  ports: [{name: dns, port: 53, protocol: UDP}, {name: dns-tcp, port: 53}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {namespace: kube-system, name: coredns}
spec:
  podSelector: {}
  ingress:
  - from:
    - namespaceSelector: {}
      podSelector: {matchExpressions: [{key: app, operator: In, values: [some, any, free]}]}
---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {namespace: shop, name: names}
specs:
- endpointSelector: {matchExpressions: [{key: app, operator: In, values: [some, unwelcome]}]}
  egress:
  - toEndpoints: [{matchLabels: {io.kubernetes.pod.namespace: kube-system, k8s-app: kube-dns}}]
    toPorts: [{ports: [{port: '53', protocol: ANY}], rules: {dns: [{matchPattern: 'n*.example.org'}]}}]
  - toEntities: [host]
    toPorts: [{ports: [{port: '53', protocol: ANY}], rules: {dns: [{matchPattern: '*.example.org'}]}}]
  - toFQDNs: [{matchPattern: '*.example.org'}]
- endpointSelector: {matchLabels: {app: any}}
  egress:
  - toEndpoints: [{matchLabels: {io.kubernetes.pod.namespace: kube-system, k8s-app: kube-dns}}]
    toPorts: [{ports: [{port: '53', protocol: ANY}], rules: {dns: [{matchPattern: '*'}]}}]
  - toFQDNs: [{matchPattern: '*.example.org'}]
";

/// Node 1 has the DNS server's pod.
struct Scene {
    lab: Lab,
    /// Addresses of the DNS Service: IPv4, IPv6.
    service: Vec<SocketAddr>,
    processes: Vec<Process>,
    _server: Pod,
}

fn name(number: u8) -> String {
    format!("n{number}.example.org")
}

fn addresses(number: u8) -> [IpAddr; 2] {
    let host = 100 + number;
    [
        format!("203.0.113.{host}"),
        format!("2001:db8:ffff::{host}"),
    ]
    .map(|ip| ip.parse().unwrap())
}

fn port_53(address: &str) -> SocketAddr {
    SocketAddr::new(address.parse().unwrap(), 53)
}

/// Arguments of a server that knows all names, and `other.example.org`.
fn server(listen: &str) -> Vec<String> {
    let mut arguments = vec!["names".to_owned(), format!("--listen={listen}")];
    arguments.push("--name=other.example.org=203.0.113.9".to_owned());
    for number in 0..NAMES {
        arguments.extend(addresses(number).map(|ip| format!("--name={}={ip}", name(number))));
    }
    arguments
}

async fn scene(routing_mode: RoutingMode) -> Result<Scene> {
    let config = LabConfig {
        routing_mode,
        ..LabConfig::one_cluster(2)?
    };
    let lab = Lab::running(config).await?;
    let cluster = lab.cluster(0);
    if matches!(routing_mode, RoutingMode::Direct) {
        cluster.route_to_pods().await?;
    }
    let mut processes = vec![outside::open(&lab, cluster).await?];
    let mut lines = String::new();
    for address in (0..NAMES).flat_map(addresses) {
        writeln!(lines, "address add {address} dev lo")?;
    }
    ip_batch(Some(cluster.router_netns()), &lines).await?;
    cluster.apply(MANIFESTS).await?;
    let pod = cluster.node(1).add_pod("kube-system", "coredns").await?;
    let arguments = server("[::]:53");
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    processes.push(pod.start("dns", &arguments).await?);
    let mut service = Vec::new();
    for v6 in [false, true] {
        let address = cluster
            .service_address("kube-system", "kube-dns", v6)
            .await?;
        service.push(port_53(&address));
    }
    Ok(Scene {
        lab,
        service,
        processes,
        _server: pod,
    })
}

impl Scene {
    fn node(&self, index: usize) -> &Node {
        self.lab.cluster(0).node(index)
    }

    /// Adds a pod, and waits until the DNS Service has its backend.
    async fn pod(&self, app: &str, node: usize) -> Result<Pod> {
        let (cluster, name) = (self.lab.cluster(0), format!("{app}-{node}"));
        cluster.apply(&workload(&name, app)).await?;
        let pod = self.node(node).add_pod(NAMESPACE, &name).await?;
        cluster.wait_converged().await?;
        for server in self.service.iter().filter(|_| app != "unwelcome") {
            let ask = || async {
                lookup(&pod, &[*server], "n.example.org", "tcp")
                    .await
                    .map(Some)
            };
            until("the DNS Service answers", ask).await?;
        }
        Ok(pod)
    }

    /// The name's addresses are closed until the pod has asked for them, and open from the first packet after that.
    async fn assert_learns(&self, pod: &Pod, server: SocketAddr, number: u8, by: &str) {
        let (drops, what) = (
            Drops::of(&self.lab),
            format!("{} by {by} at {server}", name(number)),
        );
        let targets = addresses(number).map(|ip| SocketAddr::new(ip, outside::PORT).to_string());
        drops
            .check_pod(pod, &targets[0], false)
            .await
            .with_context(|| what.clone())
            .unwrap();
        let found = lookup(pod, &[server], &name(number), by)
            .await
            .with_context(|| what.clone())
            .unwrap();
        assert_eq!(found[0].addresses, addresses(number).into(), "{what}");
        for target in &targets {
            drops
                .check_pod(pod, target, true)
                .await
                .with_context(|| what.clone())
                .unwrap();
        }
    }

    async fn assert_dropped(&self, pod: &Pod, server: SocketAddr) {
        let drops = Drops::of(&self.lab);
        for by in ["connected", "tcp"] {
            let (count, servers) = (drops.denied().unwrap() + 1, [server]);
            tokio::select! {
                found = lookup(pod, &servers, "n0.example.org", by) => panic!("{server} by {by}: {found:?}"),
                dropped = drops.until_denied(count) => dropped.unwrap(),
            }
        }
    }

    /// Starts a cache on node 0 as NodeLocal DNSCache does: on a dummy device, and without conntrack.
    async fn start_cache(&mut self) -> Result<()> {
        let node = self.lab.cluster(0).node(0);
        ip_batch(Some(node.netns()), "link add nodelocaldns type bridge\n").await?;
        for address in [CACHE, CLUSTER_IP] {
            let line = format!("address add {address}/32 dev nodelocaldns\n");
            ip_batch(Some(node.netns()), &line).await?;
            let rules = format!(
                "table ip cache {{
                    chain coming {{ type filter hook prerouting priority raw; ip daddr {address} th dport 53 notrack; }}
                    chain going {{
                        type filter hook output priority raw; ip daddr {address} th dport 53 notrack
                        ip saddr {address} th sport 53 notrack
                    }}
                }}"
            );
            run(node.command(Path::new("nft")).arg(rules)).await?;
            let mut command = node.traffic_command();
            command.args(server(&format!("{address}:53")));
            let log = node.folder().join(format!("cache-{address}.log"));
            self.processes
                .push(Process::start_ready("cache", &mut command, &log).await?);
        }
        Ok(())
    }

    async fn remove(self) {
        for process in self.processes {
            process.stop(Signal::SIGTERM).await.unwrap();
        }
        assert_eq!(self.lab.remove().await, Vec::<String>::new());
    }
}

pub(super) async fn lookup(
    pod: &Pod,
    servers: &[SocketAddr],
    name: &str,
    by: &str,
) -> Result<Vec<Found>> {
    let servers: Vec<String> = servers.iter().map(|at| format!("--to={at}")).collect();
    let mut arguments = vec!["lookup", "--name", name, "--by", by];
    arguments.extend(servers.iter().map(String::as_str));
    Ok(serde_json::from_value(pod.traffic(&arguments).await?)?)
}

async fn assert_hidden(pod: &Pod, server: SocketAddr, by: &str) {
    let found = lookup(pod, &[server], "other.example.org", by)
        .await
        .unwrap();
    assert_eq!(
        found[0].codes,
        [(0, NXDOMAIN), (1, NXDOMAIN)].into(),
        "{server} by {by}"
    );
}

/// Asks glibc, with the search list that a kubelet writes. The pod may ask for none of those names.
async fn resolves(scene: &Scene, pod: &Pod, name: &str) -> bool {
    let path = scene.lab.folder().join("kubelet.resolv.conf");
    let search = "search shop.svc.cluster.local svc.cluster.local cluster.local";
    let text = format!(
        "nameserver {}\n{search}\noptions ndots:5\n",
        scene.service[0].ip()
    );
    std::fs::write(&path, text).unwrap();
    let script = "mount --bind \"$0\" /etc/resolv.conf && getent ahosts \"$1\"";
    let mut command = pod.command(Path::new("unshare"));
    command
        .args(["--mount", "sh", "-c", script])
        .arg(path)
        .arg(name);
    run_unchecked(&mut command).await.unwrap().status.success()
}

async fn redirected(node: &Node) -> String {
    let metrics = node.metrics().await.unwrap();
    let lines = metrics.lines().filter(|line| line.contains("dns_queries"));
    lines.filter(|line| line.contains("redirected")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn names_in_policies_work_while_pods_ask_the_dns_service_or_a_cache() {
    let mut scene = scene(RoutingMode::Tunnel).await.unwrap();
    scene.start_cache().await.unwrap();
    let service = scene.service.clone();
    let (far, near) = (
        scene.pod("some", 0).await.unwrap(),
        scene.pod("some", 1).await.unwrap(),
    );
    for pod in [&far, &near] {
        let mut numbers = 0..NAMES;
        for server in &service {
            for by in SOCKETS {
                scene
                    .assert_learns(pod, *server, numbers.next().unwrap(), by)
                    .await;
                assert_hidden(pod, *server, by).await;
            }
        }
    }
    assert!(resolves(&scene, &far, &name(6)).await);
    assert!(!resolves(&scene, &far, "other.example.org").await);

    let caches = [CACHE, CLUSTER_IP].map(port_53);
    let mut numbers = 10..NAMES;
    for cache in caches {
        for by in SOCKETS {
            scene
                .assert_learns(&far, cache, numbers.next().unwrap(), by)
                .await;
        }
    }
    // One socket asks two servers, and each has its own list.
    let both = [service[0], caches[0]];
    let found = lookup(&far, &both, "other.example.org", "unconnected")
        .await
        .unwrap();
    assert_eq!([found[0].addresses.len(), found[1].addresses.len()], [0, 1]);

    // The sender's policy and the server's both still hold.
    let any = scene.pod("any", 0).await.unwrap();
    scene.assert_dropped(&any, caches[0]).await;
    let unwelcome = async |node| {
        let pod = scene.pod("unwelcome", node).await.unwrap();
        lookup(&pod, &service[..1], &name(0), "connected")
            .await
            .unwrap()
    };
    let found: [Vec<Found>; 2] = tokio::join!(unwelcome(0), unwelcome(1)).into();
    for found in found {
        assert_eq!(found[0].codes, [(0, SERVFAIL), (1, SERVFAIL)].into());
    }

    // The resolver does not see the queries of other pods, so they open nothing.
    let before = redirected(scene.node(0)).await;
    let free = scene.pod("free", 0).await.unwrap();
    let found = lookup(&free, &service[..1], &name(20), "connected")
        .await
        .unwrap();
    assert_eq!(found[0].addresses, addresses(20).into());
    assert!(!before.is_empty() && redirected(scene.node(0)).await == before);
    scene.assert_learns(&any, service[0], 20, "connected").await;
    scene.remove().await;
}

/// With direct routing, where only the tunnel can carry the pod's identity.
#[tokio::test(flavor = "multi_thread")]
async fn redirected_queries_are_answered_while_the_agent_is_down() {
    let mut scene = scene(RoutingMode::Direct).await.unwrap();
    let service = scene.service.clone();
    let (some, any) = (
        scene.pod("some", 0).await.unwrap(),
        scene.pod("any", 0).await.unwrap(),
    );
    scene.assert_learns(&some, service[0], 0, "connected").await;

    // Without a stand-by resolver, a pod that may ask for every name reaches the server itself. The other one does not.
    let node = scene.lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGKILL).await.unwrap();
    for by in SOCKETS {
        let found = lookup(&any, &service[..1], &name(1), by).await.unwrap();
        assert_eq!(found[0].addresses, addresses(1).into());
    }
    let refused = lookup(&some, &service[..1], "other.example.org", "tcp").await;
    assert!(format!("{:#}", refused.unwrap_err()).contains("refused"));

    let mut command = node.command(&node.binaries().join("clustermesh-node"));
    command
        .args(["resolver", "--state-dir"])
        .arg(node.state_folder());
    let standby = Process::start("standby", &mut command, &node.folder().join("standby.log"));
    scene.processes.push(standby.unwrap());
    node.start_agent().await.unwrap();
    let bpffs = node.bpffs();
    until("the agent finds the stand-by resolver", || async {
        let flags = Maps::open_pinned(&bpffs)?
            .config()?
            .map_or(0, |of| of.flags);
        Ok((flags & CONFIG_DNS_STANDBY != 0).then_some(()))
    })
    .await
    .unwrap();
    node.stop_agent(Signal::SIGKILL).await.unwrap();
    for server in &service {
        for by in SOCKETS {
            for number in [0, 2] {
                let found = lookup(&some, &[*server], &name(number), by).await.unwrap();
                assert_eq!(
                    found[0].addresses,
                    addresses(number).into(),
                    "{server} by {by}"
                );
            }
            assert_hidden(&some, *server, by).await;
        }
    }

    // The agent checks names before it has reached its server.
    let cluster = scene.lab.cluster_mut(0);
    cluster.stop_server(Signal::SIGKILL).await.unwrap();
    cluster.node_mut(0).start_agent().await.unwrap();
    until("the agent answers", || async {
        assert_hidden(&some, service[0], "connected").await;
        let found = lookup(&some, &service[..1], &name(0), "connected").await?;
        assert_eq!(found[0].addresses, addresses(0).into());
        Ok((!redirected(scene.node(0)).await.is_empty()).then_some(()))
    })
    .await
    .unwrap();

    // It allows the addresses that the stand-by resolver has passed on.
    scene.lab.cluster_mut(0).restart_server().await.unwrap();
    let target = SocketAddr::new(addresses(2)[0], outside::PORT).to_string();
    until("the address is open", || async {
        let report = some
            .traffic(&["probe", "--attempts", "1", "--to", &target])
            .await?;
        Ok((report["ok"] == 1).then_some(()))
    })
    .await
    .unwrap();
    scene.remove().await;
}
