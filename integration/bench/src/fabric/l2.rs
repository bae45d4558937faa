//! The holder of an address loses its link. Agents and keepalived each get a lab of three nodes, and their default timers.

use std::net::SocketAddr;

use anyhow::Result;
use clustermesh_integration::compare::{Figure, Named, Target};
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::scenario::WAIT_SECONDS_MAX;
use clustermesh_integration::scenario::announce::{
    self, backend, failover, holder, pool, until_reached, web,
};
use clustermesh_integration::scenario::routers::unpacked;

use crate::paired::against;

pub const IDS: [&str; 1] = ["l2-failover"];

pub async fn run(rounds: usize, progress: &dyn Fn(&str)) -> Result<Vec<Figure>> {
    let (mut own, mut other) = (Vec::new(), Vec::new());
    for round in 1..=rounds {
        progress(&format!("L2: round {round} of {rounds}"));
        own.push(measure(true).await?);
        other.push(measure(false).await?);
    }
    let named = Named {
        id: IDS[0],
        row: "from the cut to the last connection that fails",
        unit: "ms",
    };
    Ok(vec![against(
        named,
        &own,
        "keepalived",
        &other,
        Target::RatioAtMost(0.33),
    )])
}

async fn measure(is_ours: bool) -> Result<f64> {
    let mut lab = announce::lab(3).await?;
    let to = SocketAddr::from(([172, 30, 1, 240], 80));
    let (mut backends, mut daemons) = (Vec::new(), Vec::new());
    if is_ours {
        lab.start().await?;
        let cluster = lab.cluster(0);
        for node in cluster.nodes() {
            backends.push(backend(cluster, node).await?);
        }
        // As with keepalived, each node serves by itself.
        let lan = pool("lan", &format!("addresses: [{}]", to.ip()));
        cluster
            .apply(&(lan + &web(", externalTrafficPolicy: Local")))
            .await?;
        cluster.wait_converged().await?;
    } else {
        for (node, priority) in lab.cluster(0).nodes().iter().zip([150, 100, 50]) {
            daemons.push(keepalived(node, to, priority).await?);
        }
    }
    let cluster = lab.cluster(0);
    until_reached(cluster, to, WAIT_SECONDS_MAX).await?;
    // The cut must not always follow a heartbeat, and the first election must be over.
    tokio::time::sleep(std::time::Duration::from_millis(rand::random_range(
        4_000..5_000,
    )))
    .await;
    let cut = cluster.set_line_of(holder(cluster, to).await?, false);
    let ms = u32::try_from(failover(&lab, cluster, to, cut).await?)?;
    let left = lab.remove().await;
    anyhow::ensure!(left.is_empty(), "clean-up: {}", left.join("; "));
    Ok(ms.into())
}

/// Starts it with a server behind it.
async fn keepalived(node: &Node, to: SocketAddr, priority: u8) -> Result<[Process; 2]> {
    let file = |end| node.folder().join("keepalived").with_extension(end);
    let config = format!(
        "vrrp_instance web {{\ninterface eth0\nvirtual_router_id 1\npriority {priority}\nvirtual_ipaddress {{\n{}\n}}\n}}\n",
        to.ip()
    );
    std::fs::write(file("conf"), config)?;
    let mut daemon = node.command(&unpacked("keepalived/usr/sbin/keepalived")?);
    daemon.args(["--dont-fork", "--log-console", "--no-syslog", "--vrrp"]);
    for (flag, end) in [
        ("--use-file", "conf"),
        ("--pid", "pid"),
        ("--vrrp_pid", "vrrp"),
    ] {
        daemon.arg(flag).arg(file(end));
    }
    let mut serve = node.traffic_command();
    serve.args([
        "serve",
        "--name",
        node.name(),
        "--tcp",
        &to.port().to_string(),
    ]);
    Ok([
        Process::start_ready("server", &mut serve, &file("served")).await?,
        Process::start("keepalived", &mut daemon, &file("log"))?,
    ])
}
