//! Established connections to a node that dies.

use std::net::SocketAddr;
use std::process::Stdio;
use std::time::Duration;

use clustermesh_integration::lab::LabConfig;
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::sh;
use clustermesh_integration::promise;
use clustermesh_integration::scenario::{NAMESPACE, WAIT, until};
use clustermesh_integration::traffic::dial::now_ms;
use nix::sys::signal::Signal;
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use super::clients::{BOTH, Clients, Kind};
use super::world::{BEFORE, NODE_MS_MAX, PORT, World, service};

/// With default settings, applications work again within this time.
pub const DEFAULT_MS_MAX: u64 = 15_000;
/// Their connections outlast a pause of this length.
pub const PAUSE: Duration = Duration::from_secs(5);

/// A connection that only waits for the server. Its tool prints the server's name, and later how the connection ended.
pub struct Idle {
    pub tool: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Idle {
    pub async fn to(command: impl Fn() -> Command, backend: &str) -> Self {
        until("a connection reaches that backend", || async {
            let mut tool = command();
            let mut tool = tool.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
            let mut lines = BufReader::new(tool.stdout.take().unwrap()).lines();
            let name = lines.next_line().await?;
            Ok((name.as_deref() == Some(backend)).then_some(Self { tool, lines }))
        })
        .await
        .unwrap()
    }

    pub async fn until_reset(&mut self, client: &(Kind, SocketAddr)) {
        let end = tokio::time::timeout(WAIT, self.lines.next_line()).await;
        let end = end.unwrap_or_else(|_| panic!("{client:?} still waits"));
        let end = end.unwrap().unwrap();
        assert!(
            ["connection aborted", "connection reset"].contains(&&*end),
            "{client:?}: {end}"
        );
    }
}

/// Cuts the power of a cluster's second node. The `lost` connections must outlast a pause and then end, and the `kept` ones must stay.
pub async fn only_these_end(cluster: &Cluster, lost: &mut [Idle], kept: &mut [Idle]) {
    let event_ms = now_ms();
    cluster.power_off_node(1).await.unwrap();
    let ends = lost.iter_mut().enumerate().map(|(index, idle)| async move {
        let end = tokio::time::timeout(WAIT, idle.lines.next_line()).await;
        let took_ms = now_ms() - event_ms;
        assert!(
            end.is_ok() && Duration::from_millis(took_ms) > PAUSE,
            "connection {index}: {end:?} after {took_ms} ms"
        );
        promise::check("connections are reset by default", took_ms, DEFAULT_MS_MAX).unwrap();
    });
    futures_util::future::join_all(ends).await;
    for idle in kept {
        assert_eq!(idle.tool.try_wait().unwrap(), None);
    }
}

/// Connects each client to the second node, and cuts its power. Returns the milliseconds until the first and the last reset.
async fn lose_node(clients: &Clients, direct: &[(Kind, SocketAddr)]) -> (u64, u64) {
    let (mut kept, mut lost) = (Vec::new(), Vec::new());
    for client in &clients.all {
        kept.push(Idle::to(|| clients.tool(*client, "idle"), BOTH[0]).await);
    }
    for client in clients.all.iter().chain(direct) {
        lost.push((
            client,
            Idle::to(|| clients.tool(*client, "idle"), BOTH[1]).await,
        ));
    }
    let event_ms = now_ms();
    let cut_ms = clients.world.power_off_node(0, 1, event_ms).await;
    let resets = lost.iter_mut().map(|(client, idle)| async move {
        idle.until_reset(client).await;
        now_ms() - event_ms
    });
    let times = futures_util::future::join_all(resets).await;
    for idle in &mut kept {
        assert_eq!(idle.tool.try_wait().unwrap(), None);
    }
    (
        *times.iter().min().unwrap(),
        times.iter().max().unwrap() - cut_ms,
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_to_a_dead_node_are_reset_if_their_service_asks() {
    let clients = Clients::new().await;
    clients
        .declare("  failover: {resetConnections: true}\n")
        .await;
    let (_, last_ms) = lose_node(&clients, &[]).await;
    promise::check("connections to a dead node are reset", last_ms, NODE_MS_MAX).unwrap();
    clients.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn by_default_idle_connections_outlast_a_pause_and_are_then_reset() {
    let clients = Clients::new().await;
    let cluster = clients.world.lab.cluster(0);
    let headless = service("none", "  clusterIP: None\n").replace("name: web", "name: members");
    cluster.apply(&headless).await.unwrap();
    cluster.wait_converged().await.unwrap();
    let backend = clients.world.server(BOTH[1]).1.address(false).unwrap();
    let backend = SocketAddr::new(backend.parse().unwrap(), PORT);
    let (first_ms, last_ms) =
        lose_node(&clients, &[(Kind::Pod, backend), (Kind::Vm, backend)]).await;
    assert!(
        Duration::from_millis(first_ms) > PAUSE,
        "reset after {first_ms} ms"
    );
    promise::check("connections are reset by default", last_ms, DEFAULT_MS_MAX).unwrap();
    clients.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_of_the_agent_does_not_delay_a_reset() -> anyhow::Result<()> {
    let mut world = World::new(LabConfig::one_cluster(2)?, "none", &[(0, 0), (0, 1)]).await;
    let a = world.lab.cluster(0);
    let pod = a.node(0).add_pod(NAMESPACE, "client").await?;
    let vip = a.service_address(NAMESPACE, "web", false).await?;
    let client = (Kind::Pod, SocketAddr::new(vip.parse()?, 80));
    let tool = || {
        let mut command = pod.traffic_command();
        command.args(["idle", "--to", &client.1.to_string()]);
        command
    };
    let mut idle = Idle::to(tool, BOTH[1]).await;
    let event_ms = now_ms();
    let cut_ms = world.power_off_node(0, 1, event_ms).await;
    tokio::time::sleep(PAUSE).await;
    let node = world.lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGKILL).await?;
    tokio::time::sleep(PAUSE / 2).await;
    let restart_ms = now_ms();
    node.start_agent().await?;
    idle.until_reset(&client).await;
    let (waited_ms, took_ms) = (now_ms() - restart_ms, now_ms() - event_ms - cut_ms);
    assert!(waited_ms < 10_000, "the new agent took {waited_ms} ms");
    promise::check("connections are reset by default", took_ms, DEFAULT_MS_MAX)?;
    drop(pod);
    world.remove().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn retransmissions_of_a_node_that_receives_nothing_do_not_delay_a_reset() -> anyhow::Result<()>
{
    let world = World::new(LabConfig::one_cluster(2)?, "none", &[(0, 0), (0, 1)]).await;
    let a = world.lab.cluster(0);
    let pod = a.node(0).add_pod(NAMESPACE, "client").await?;
    let vip = a.service_address(NAMESPACE, "web", false).await?;
    let client = (Kind::Pod, SocketAddr::new(vip.parse()?, 80));
    let tool = || {
        let mut command = pod.traffic_command();
        command.args(["idle", "--to", &client.1.to_string()]);
        command
    };
    let mut idle = Idle::to(tool, BOTH[1]).await;
    // Each request acknowledges the last echo, so the backend is left with one to retransmit.
    let backend = format!("{}:{PORT}", world.server(BOTH[1]).1.address(false)?);
    let stream = pod.start("stream", &["stream", "--to", &backend]).await?;
    tokio::time::sleep(BEFORE).await;
    let event_ms = now_ms();
    let cut = format!(
        "-n {} qdisc add dev {} root pfifo limit 0",
        a.router_netns(),
        a.node(1).name()
    );
    sh("tc", &Vec::from_iter(cut.split(' '))).await?;
    idle.until_reset(&client).await;
    promise::check(
        "connections are reset by default",
        now_ms() - event_ms,
        DEFAULT_MS_MAX,
    )?;
    drop((stream, pod));
    world.remove().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn status_warns_while_a_connection_remains_on_the_standby_cluster() -> anyhow::Result<()> {
    let config = LabConfig {
        nodes_per_cluster: 1,
        agents_per_cluster: 1,
        ..LabConfig::two_by_two()?
    };
    let world = World::new(config, "none", &[(0, 0), (1, 0)]).await;
    let a = world.lab.cluster(0);
    a.apply(&service("none", "  clusters: {order: [a, b]}\n"))
        .await?;
    let pod = a.node(0).add_pod(NAMESPACE, "client").await?;
    let vip = format!("{}:80", a.service_address(NAMESPACE, "web", false).await?);
    let idle = || {
        let mut command = pod.traffic_command();
        command.args(["idle", "--to", &vip]);
        command
    };
    a.run_cli(&["evacuate", "a"]).await?;
    let on_standby = Idle::to(idle, "web-b1").await;
    a.run_cli(&["evacuate", "a", "--undo"]).await?;
    let on_first = Idle::to(idle, "web-a1").await;
    let until_status = |text: &'static str, is_there: bool| {
        until("both commands follow the connections", move || async move {
            for command in [&["status"][..], &["service", "status", "shop/web"]] {
                let printed = a.run_cli(command).await?;
                anyhow::ensure!(printed.contains(text) == is_there, "{printed}");
            }
            Ok(Some(()))
        })
    };
    until_status(
        "n1: service shop/web (connections-displaced): it still has connections to cluster b",
        true,
    )
    .await?;
    // A warning holds no rollout up.
    a.wait_converged().await?;
    drop(on_standby);
    until_status("still has connections", false).await?;
    drop((on_first, pod));
    world.remove().await;
    Ok(())
}
