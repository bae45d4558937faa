//! Pods that leave through an egress gateway, against the kernel's own VXLAN and masquerading on the same way. Also the time
//! without a gateway when it dies.

mod churn;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};

use super::Wanted;
use super::pair::{GBIT, Pair, Protocol, connection_rates, throughput};
use super::paired::{against, few};
use super::tunnel;
use clustermesh_integration::compare::{Figure, Named, Series, Target, alone};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{command_in, run, sh};
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::outside::{self, ADDRESSES, NETWORKS};
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use clustermesh_integration::traffic::dial::{Outcomes, now_ms};

/// Rows of this suite.
pub const IDS: [&str; 4] = ["egress-tcp", "egress-rate", "egress-killed", "egress-churn"];

/// Interval of new connections while a gateway dies. They give up after [`PATIENCE_MS`].
const DIAL_EVERY_MS: &str = "5";
const PATIENCE_MS: &str = "300";
/// Clients are watched before a death, and after.
const WATCHED_BEFORE: Duration = Duration::from_millis(500);
const WATCHED_AFTER: Duration = Duration::from_secs(3);

/// Measures the rows.
///
/// # Errors
/// When the lab cannot be built or a measurement fails.
pub async fn run_all(
    rounds: usize,
    wanted: &Wanted,
    progress: &dyn Fn(&str),
) -> Result<Vec<Figure>> {
    progress("egress: building the lab");
    // The first three have agents: pods, and two gateways. The kernel connects the others.
    let config = LabConfig {
        agents_per_cluster: 3,
        fast_egress: std::env::var_os("NETFILTER").is_none(),
        ..LabConfig::one_cluster(5)?
    };
    Lab::within(config, async |lab| {
        measure(lab, rounds, wanted, progress).await
    })
    .await
}

async fn measure(
    lab: &mut Lab,
    rounds: usize,
    wanted: &Wanted,
    progress: &dyn Fn(&str),
) -> Result<Vec<Figure>> {
    tunnel::start_alike(lab).await?;
    let home = lab.cluster(0);
    let host = outside::open(lab, home).await?;
    home.apply(&(workload("client", "billing") + &policy()))
        .await?;
    let pod = home.node(0).add_pod(NAMESPACE, "client").await?;
    home.wait_converged().await?;
    until_used(&pod, home, 1).await?;
    let mut figures = Vec::new();
    if wanted.has("egress-tcp") || wanted.has("egress-rate") {
        let ours = Pair::new("ours", pod.netns(), home.router_netns(), ADDRESSES[0]);
        let kernel = masqueraded(lab, &ours).await?;
        figures.extend(through(lab, &[ours, kernel], rounds, progress).await?);
    }
    if wanted.has("egress-killed") {
        let (mut gaps, rounds) = (Series::new(), few(rounds));
        for round in 0..rounds {
            progress(&format!("egress: death {} of {rounds}", round + 1));
            gaps.push(gap_ms(home, &pod).await?);
        }
        let named = Named {
            id: "egress-killed",
            row: "from the death of a gateway until all new connections succeed",
            unit: "ms",
        };
        figures.push(alone(named, &gaps, Target::AtMost(1_000.0)));
    }
    if wanted.has("egress-churn") {
        forget_closed(home).await?;
        figures.push(churn::churn(lab, &pod, progress).await?);
    }
    drop(pod);
    drop(host);
    Ok(figures)
}

fn policy() -> String {
    format!(
        "apiVersion: clustermesh.io/v1\nkind: EgressGatewayPolicy\nmetadata: {{name: bench, namespace: {NAMESPACE}}}\n\
         spec:\n  podSelector: {{matchLabels: {{app: billing}}}}\n  destinationCIDRs: [{}]\n  \
         gateways: [{{node: n2}}, {{node: n3}}]\n",
        NETWORKS[0]
    )
}

/// Waits until the pod arrives outside as this node.
async fn until_used(pod: &Pod, home: &Cluster, node: usize) -> Result<()> {
    let (address, _) = home.node(node).underlay_addresses();
    let to = outside::server(false);
    let probe = [
        "probe",
        "--to",
        &to,
        "--attempts",
        "3",
        "--timeout-ms",
        "300",
    ];
    let what = format!("the pod leaves by {}", home.node(node).name());
    until(&what, || async {
        let report = pod.traffic(&probe).await?;
        Ok((report["by_name"][&address] == 3).then_some(()))
    })
    .await
}

/// A client behind the fourth machine, whose packets the kernel takes through VXLAN to the fifth one and masquerades there.
async fn masqueraded(lab: &Lab, ours: &Pair) -> Result<Pair> {
    let pair = tunnel::bare_pair(lab, "vxlan").await?;
    let [from, gateway] = [3, 4].map(|node| lab.cluster(0).node(node).netns());
    let route = ["-n", from, "route", "add", NETWORKS[0], "via", "10.50.0.2"];
    sh("ip", &route).await?;
    let rules = "add table ip bench; add chain ip bench out { type nat hook postrouting priority 100; }; \
                 add rule ip bench out ip saddr 10.51.1.0/24 oifname eth0 masquerade fully-random";
    run(command_in(gateway, None, Path::new("nft")).arg(rules)).await?;
    Ok(Pair {
        server: ours.server.clone(),
        address: ours.address.clone(),
        ..pair
    })
}

/// Closed connections must not fill the tables of netfilter.
async fn forget_closed(home: &Cluster) -> Result<()> {
    for node in home.nodes() {
        let setting = "net.netfilter.nf_conntrack_tcp_timeout_close=1";
        run(command_in(node.netns(), None, Path::new("sysctl")).args(["-qw", setting])).await?;
    }
    Ok(())
}

/// Throughput and connections per second of both.
async fn through(
    lab: &Lab,
    pairs: &[Pair; 2],
    rounds: usize,
    progress: &dyn Fn(&str),
) -> Result<Vec<Figure>> {
    forget_closed(lab.cluster(0)).await?;
    let tcp = throughput(pairs, Protocol::Tcp, rounds, progress).await?;
    let tcp = tcp.rates(GBIT);
    let rates = connection_rates(pairs, rounds, progress).await?;
    let kernel = "kernel VXLAN and masquerading";
    let named = |id, row, unit| Named { id, row, unit };
    Ok(vec![
        against(
            named(
                "egress-tcp",
                "pod to an outside host through a gateway, TCP, one stream",
                "Gbit/s",
            ),
            &tcp[0],
            kernel,
            &tcp[1],
            Target::RatioAtLeast(1.1),
        ),
        against(
            named("egress-rate", "new connections there", "conn/s"),
            &rates[0],
            kernel,
            &rates[1],
            Target::RatioAtLeast(1.3),
        ),
    ])
}

/// Cuts the gateway in use off. Returns the time until a new connection no longer fails, and lets the gateway come back.
async fn gap_ms(home: &Cluster, pod: &Pod) -> Result<f64> {
    let to = outside::server(false);
    let dial = [
        "dial",
        "--to",
        &to,
        "--every-ms",
        DIAL_EVERY_MS,
        "--timeout-ms",
        PATIENCE_MS,
    ];
    let dial = pod.start("dial", &dial).await?;
    tokio::time::sleep(WATCHED_BEFORE).await;
    let event_ms = now_ms();
    home.set_line_of(1, false).await?;
    tokio::time::sleep(WATCHED_AFTER).await;
    let outcomes: Outcomes = serde_json::from_value(dial.finish().await?)?;
    home.set_line_of(1, true).await?;
    let last = outcomes.last_failure_ms(event_ms);
    let last = last.context("no connection failed, so the gateway was not in use")?;
    until_used(pod, home, 1).await?;
    Ok(f64::from(u32::try_from(last)?))
}
