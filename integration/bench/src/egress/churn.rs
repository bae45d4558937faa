//! A million new connections through a gateway while pods come and go. An outside router counts what arrives under another
//! address than a gateway's.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::Value;

use super::super::services::BACKEND_PORT;
use clustermesh_integration::compare::{Figure, Named, Target, alone};
use clustermesh_integration::lab::Lab;
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{command_in, run};
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::scenario::outside::{self, ADDRESSES, NETWORKS};
use clustermesh_integration::scenario::{NAMESPACE, workload};

const CONNECTIONS: u64 = 1_000_000;
const PODS: usize = 500;
/// A node has 251 addresses, and each rests for up to a minute after its pod has ended.
const POD_EVERY: Duration = Duration::from_millis(260);
/// Length of one run of the client, milliseconds.
const RUN_MILLIS: &str = "2000";
/// The client shares a processor with the pods that come and go.
const SERVER_CPU: &str = "1";
const CLIENT_CPU: &str = "0";

/// Returns the number of packets that left under a wrong address.
///
/// # Errors
/// When a connection fails, or a pod cannot be added or reaches nothing.
pub(super) async fn churn(lab: &Lab, client: &Pod, progress: &dyn Fn(&str)) -> Result<Figure> {
    let home = lab.cluster(0);
    watch(home).await?;
    let manifests: String = (0..PODS)
        .map(|number| workload(&format!("churn-{number}"), "billing"))
        .collect();
    home.apply(&manifests).await?;
    home.wait_converged().await?;
    let traffic = home.binaries().join("clustermesh-lab-traffic");
    let listen = format!("0.0.0.0:{BACKEND_PORT}");
    let mut serve = command_in(home.router_netns(), None, &traffic);
    serve.args(["spin-serve", "--listen", &listen, "--cpu", SERVER_CPU]);
    let log = lab.folder().join("churn.log");
    let server = Process::start_ready("the outside server", &mut serve, &log).await?;
    let are_gone = AtomicBool::new(false);
    let both = tokio::join!(connect(client, &are_gone, progress), async {
        let came = come_and_go(home).await;
        are_gone.store(true, Ordering::Relaxed);
        came
    });
    server.stop(Signal::SIGTERM).await?;
    let (made, came) = (both.0?, both.1);
    came?;
    let (all, wrong) = (seen(home, "every").await?, seen(home, "wrong").await?);
    ensure!(all >= made, "{made} connections, but {all} packets outside");
    progress(&format!(
        "egress: {made} connections, {wrong} packets under a wrong address"
    ));
    let named = Named {
        id: "egress-churn",
        row: "a million connections while 500 pods come and go: packets under a wrong address",
        unit: "packets",
    };
    let wrong = f64::from(u32::try_from(wrong)?);
    Ok(alone(named, &[wrong], Target::AtMost(0.0)))
}

/// Counts first packets for the outside networks at the router.
async fn watch(home: &Cluster) -> Result<()> {
    let gateways = [1, 2].map(|node| home.node(node).underlay_addresses().0);
    let gateways = gateways.join(", ");
    let first = format!("ip daddr {} tcp flags & (syn | ack) == syn", NETWORKS[0]);
    let rules = format!(
        "table ip watch {{ counter every {{ }}; counter wrong {{ }}; chain arriving {{ \
         type filter hook prerouting priority 0; {first} counter name every; \
         {first} ip saddr != {{ {gateways} }} counter name wrong; }}; }}"
    );
    run(command_in(home.router_netns(), None, Path::new("nft")).arg(rules)).await?;
    Ok(())
}

async fn seen(home: &Cluster, counter: &str) -> Result<u64> {
    let mut nft = command_in(home.router_netns(), None, Path::new("nft"));
    let output = run(nft.args(["-j", "list", "counter", "ip", "watch", counter])).await?;
    let found: Value = serde_json::from_slice(&output.stdout)?;
    let mut objects = found["nftables"].as_array().into_iter().flatten();
    let packets = objects.find_map(|object| object["counter"]["packets"].as_u64());
    packets.with_context(|| format!("nft has no counter {counter}"))
}

/// Opens connections one after another, at least until the pods `are_gone`. Returns how many.
async fn connect(client: &Pod, are_gone: &AtomicBool, progress: &dyn Fn(&str)) -> Result<u64> {
    let to = format!("{}:{BACKEND_PORT}", ADDRESSES[0]);
    let arguments = ["spin-connect", "--to", &to, "--cpu", CLIENT_CPU];
    let (mut made, mut told) = (0, 0);
    while made < CONNECTIONS || !are_gone.load(Ordering::Relaxed) {
        let report = client
            .traffic(&[&arguments[..], &["--millis", RUN_MILLIS]].concat())
            .await?;
        made += report["connections"].as_u64().context("no report")?;
        if made / 100_000 > told {
            told = made / 100_000;
            progress(&format!(
                "egress: {made} connections while pods come and go"
            ));
        }
    }
    Ok(made)
}

/// Adds pods that the policy selects, one after another. Each one speaks to the outside at once.
async fn come_and_go(home: &Cluster) -> Result<()> {
    let to = outside::server(false);
    let probe = ["probe", "--to", &to, "--attempts", "1"];
    let mut turns = tokio::time::interval(POD_EVERY);
    turns.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    for number in 0..PODS {
        turns.tick().await;
        let name = format!("churn-{number}");
        let pod = home.node(0).add_pod(NAMESPACE, &name).await?;
        pod.traffic(&probe).await?;
        pod.delete().await?;
    }
    Ok(())
}
