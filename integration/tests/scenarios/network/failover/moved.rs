//! A SYN without an answer moves to another backend. Here the backends stay ready, and only ignore one client.

use clustermesh_integration::lab::LabConfig;
use clustermesh_integration::lab::host::run;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use nix::sys::signal::Signal;

use super::world::{Client, World, serve, service};
use super::{config, nft};

/// Waits for SIGUSR1, and then refuses the first SYN that has come from the given address.
const REFUSE_LATE: &str = "import os, signal, struct, sys
from socket import *
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
tap, client = socket(AF_PACKET, SOCK_DGRAM, htons(0x800)), inet_aton(sys.argv[1])
socket(AF_UNIX, SOCK_DGRAM).sendto(b'READY=1', os.environ['NOTIFY_SOCKET'])
syn = next(of for of in iter(lambda: tap.recv(100), b'') if of[12:16] == client and of[33] == 2)
signal.sigwait([signal.SIGUSR1])
source, port, sequence = struct.unpack('!HHI', syn[20:28])
rst = struct.pack('!HHIIBBH', port, source, 0, (sequence + 1) % 2**32, 0x50, 0x14, 0)
checksum = -(int.from_bytes(syn[12:20] + rst, 'big') + IPPROTO_TCP + 20) % 0xffff
socket(AF_INET, SOCK_RAW, IPPROTO_TCP).sendto(rst + struct.pack('!HH', checksum, 0), (sys.argv[1], 0))";

/// Makes a backend drop the packets that `matching` describes. Its agent's probes come from a router address, and pass.
pub async fn drop_at(world: &World, client: &Client, backend: &str, hook: &str, matching: &str) {
    let field = if hook == "input" { "saddr" } else { "daddr" };
    let mut rules = format!(
        "add table inet lab\nflush table inet lab\nadd chain inet lab {hook} {{ type filter hook {hook} priority 0; }}\n"
    );
    for (family, v6) in [("ip", false), ("ip6", true)] {
        let address = client.pod.address(v6).unwrap();
        rules += &format!("add rule inet lab {hook} {family} {field} {address} {matching} drop\n");
    }
    nft(world.server(backend).1.netns(), &rules).await;
}

async fn moves(world: &World) -> anyhow::Result<u64> {
    let page = world.lab.cluster(0).node(0).metrics().await?;
    let name = "clustermesh_node_moved_syns_total ";
    let value = page.lines().find_map(|line| line.strip_prefix(name));
    Ok(value.unwrap_or_default().parse()?)
}

/// Runs patient clients until 20 more SYNs have moved. Returns the backends that have answered.
async fn answering(world: &World, client: &Client) -> Vec<String> {
    let (before, patient) = (moves(world).await.unwrap(), client.patient().await);
    until("SYNs are moved", || async {
        Ok((moves(world).await? >= before + 20).then_some(()))
    })
    .await
    .unwrap();
    let outcomes = patient.none_fails_since(0).await;
    let mut names = Vec::from_iter(outcomes.into_iter().filter_map(|o| o.answer.ok()));
    names.sort();
    names.dedup();
    names
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unanswered_syn_reaches_another_backend_and_a_late_answer_breaks_nothing() {
    let config = LabConfig {
        underlay_v6: true,
        ..config()
    };
    let mut world = World::new(config, "none", &[(0, 0), (1, 1)]).await;
    let both = ["web-a1", "web-b2"];
    let client = world.client(0, &both).await;
    for (silent, other) in [(both[0], both[1]), (both[1], both[0])] {
        drop_at(&world, &client, silent, "input", "").await;
        drop_at(&world, &client, other, "input", "udp dport 9").await;
        assert_eq!(answering(&world, &client).await, [other]);
    }
    // The first backend retransmits its SYN-ACK just when the client's SYN moves to the second one.
    let every_third = "tcp flags & (syn | ack) == syn | ack numgen inc mod 3 == 0";
    for backend in both {
        drop_at(&world, &client, backend, "output", every_third).await;
    }
    assert_eq!(answering(&world, &client).await, both);

    // With session affinity, a lost SYN must not take the client from its backend.
    let a = world.lab.cluster(0);
    a.apply(&service("none", "  sessionAffinity: ClientIP\n"))
        .await
        .unwrap();
    a.wait_converged().await.unwrap();
    for backend in both {
        drop_at(&world, &client, backend, "output", "udp dport 9").await;
        drop_at(
            &world,
            &client,
            backend,
            "input",
            "tcp flags syn numgen inc mod 2 == 0",
        )
        .await;
    }
    let before = moves(&world).await.unwrap();
    for to in &client.services {
        let probe = [
            "probe",
            "--to",
            to,
            "--attempts",
            "2",
            "--timeout-ms",
            "50000",
        ];
        let seen = client.pod.traffic(&probe).await.unwrap();
        assert_eq!(seen["by_name"].as_object().unwrap().len(), 1, "{seen}");
    }
    assert_eq!(moves(&world).await.unwrap(), before);
    drop(client);
    world.remove().await;
}

/// The agent leaves a ClusterIP of Kubernetes to kube-proxy while it knows no backend. To a policy, that address is the world.
#[tokio::test(flavor = "multi_thread")]
async fn an_unanswered_syn_to_a_cluster_ip_reaches_the_first_backend_that_comes() {
    let world = World::new(config(), "none", &[]).await;
    let a = world.lab.cluster(0);
    let service = service("none", "  clusterIPs: [10.96.0.9]\n").replace("name: web", "name: late");
    let policy = format!(
        "---\napiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{namespace: {NAMESPACE}, name: client}}\nspec:\n  \
         podSelector: {{matchLabels: {{app: client}}}}\n  policyTypes: [Egress]\n  egress: [{{to: [{{podSelector: {{}}}}]}}]\n"
    );
    a.apply(&(service + &policy)).await.unwrap();
    a.wait_converged().await.unwrap();
    let client = a.node(0).add_pod(NAMESPACE, "client").await.unwrap();
    let probe =
        Vec::from_iter("probe --to 10.96.0.9:80 --attempts 1 --timeout-ms 50000".split(' '));
    let backend = async {
        until("the client waits for the ClusterIP", || async {
            let mut ss = client.command("ss".as_ref());
            let waiting = run(ss.args(["-Htn", "state", "syn-sent", "dst", "10.96.0.9"])).await?;
            Ok((!waiting.stdout.is_empty()).then_some(()))
        })
        .await
        .unwrap();
        let mut pod = a.node(1).prepare_pod(NAMESPACE, "web-a2").await.unwrap();
        let server = serve(&pod).await;
        pod.attach().await.unwrap();
        (server, pod)
    };
    let (seen, backend) = tokio::join!(client.traffic(&probe), backend);
    assert_eq!(seen.unwrap()["by_name"], serde_json::json!({"web-a2": 1}));
    drop((backend, client));
    world.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_is_hidden_that_comes_after_the_syn_has_moved_and_its_backend_has_left() {
    let config = LabConfig::one_cluster(2).unwrap();
    let mut world = World::new(config, "none", &[(0, 0), (0, 1)]).await;
    let (near, far) = ("web-a1", "web-a2");
    let nearest = service("none", "  trafficDistribution: PreferSameNode\n");
    world.lab.cluster(0).apply(&nearest).await.unwrap();
    let Client { pod, services, .. } = world.client(0, &[near]).await;
    let address = pod.address(false).unwrap();
    for backend in [near, far] {
        let rules = format!(
            "add table inet lab\nadd chain inet lab input {{ type filter hook input priority 0; }}\n\
             add rule inet lab input ip saddr {address} drop\n"
        );
        nft(world.server(backend).1.netns(), &rules).await;
    }
    let (server, backend) = world.server(near);
    let mut python = backend.command("python3".as_ref());
    python.args(["-c", REFUSE_LATE, address]);
    let log = server.log().with_file_name("refuse.log");
    let refuser = Process::start_ready("refuser", &mut python, &log).await;

    let before = moves(&world).await.unwrap();
    let to = format!("--to={}", services[0]);
    let probe = ["probe", &to, "--attempts=1", "--timeout-ms=50000"];
    let refuse = async {
        until("the SYN has moved", || async {
            Ok((moves(&world).await? > before).then_some(()))
        })
        .await
        .unwrap();
        let a = world.lab.cluster(0);
        a.apply(&workload(near, "other")).await.unwrap();
        a.wait_converged().await.unwrap();
        let ended = refuser.unwrap().stop(Signal::SIGUSR1).await.unwrap();
        assert!(ended.success(), "{ended}");
        nft(world.server(far).1.netns(), "delete table inet lab\n").await;
    };
    let (seen, ()) = tokio::join!(pod.traffic(&probe), refuse);
    let seen = seen.unwrap();
    assert_eq!(seen["by_name"], serde_json::json!({far: 1}), "{seen}");
    drop(pod);
    world.remove().await;
}
