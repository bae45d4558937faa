//! Causes in `b` reach the operator of `a`. The client is on a/n1, and the only backend on b/n2.

use std::path::Path;

use anyhow::{Result, ensure};
use clustermesh_integration::lab::LabConfig;
use clustermesh_integration::lab::host::{command_in, run};
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::scenario::until;
use nix::sys::signal::Signal;

use super::world::{Client, World, service};

async fn start() -> Result<(World, Client)> {
    let mut world = World::new(LabConfig::two_by_two()?, "none", &[(1, 1)]).await;
    let client = world.client(0, &["web-b2"]).await;
    Ok((world, client))
}

/// Waits until one line of a command's output in that cluster has all these words. Returns the output.
async fn until_said(
    world: &World,
    cluster: usize,
    command: &str,
    words: &[&str],
) -> Result<String> {
    let arguments = Vec::from_iter(command.split(' '));
    until(&format!("`{command}` says {words:?}"), || async {
        let text = world.lab.cluster(cluster).run_cli(&arguments).await?;
        ensure!(
            text.lines()
                .any(|line| words.iter().all(|word| line.contains(word))),
            "{text}"
        );
        Ok(Some(text))
    })
    .await
}

async fn until_green(world: &World) -> Result<()> {
    until("the status is green", || async {
        let text = world.lab.cluster(0).run_cli(&["status"]).await?;
        ensure!(text.starts_with("OK"), "{text}");
        Ok(Some(()))
    })
    .await
}

fn policy(app: &str, rules: &str) -> String {
    format!(
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{namespace: shop, name: lockdown}}\n\
         spec: {{podSelector: {{matchLabels: {{app: {app}}}}}, {rules}}}\n"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn denied_and_unanswered_calls_show_without_flows() -> Result<()> {
    let (world, client) = start().await?;
    let (a, b) = (world.lab.cluster(0), world.lab.cluster(1));
    let udp_port =
        "      name: http\n    - {name: dns, port: 53, targetPort: 5353, protocol: UDP}\n";
    for cluster in [a, b] {
        cluster.apply(&service("none", udp_port)).await?;
    }
    b.apply(&policy("web", "policyTypes: [Ingress]")).await?;
    let said = until_said(
        &world,
        0,
        "status",
        &[
            "calls-denied",
            "shop/web",
            "in b",
            "namespace shop of a",
            "8080/TCP",
        ],
    )
    .await?;
    ensure!(
        !said.contains("lockdown") && !said.starts_with("OK"),
        "{said}"
    );
    until_said(
        &world,
        1,
        "status",
        &["namespace shop of a", "shop/lockdown"],
    )
    .await?;
    let datagram = format!(
        "echo >/dev/udp/{}",
        client.services[0].replace(":80", "/53")
    );
    run(client
        .pod
        .command(Path::new("bash"))
        .args(["-c", &datagram]))
    .await?;
    until_said(&world, 0, "status", &["calls-denied", "5353/UDP"]).await?;
    b.apply(&policy("web", "ingress: [{}]")).await?;
    until_green(&world).await?;

    a.apply(&policy("client", "policyTypes: [Egress]")).await?;
    until_said(&world, 0, "status", &["in a", "at egress: shop/lockdown"]).await?;
    a.apply(&policy("client", "policyTypes: [Egress], egress: [{}]"))
        .await?;
    until_green(&world).await?;

    // The pod's firewall admits all probes.
    let nft = || command_in(world.pods[0].netns(), None, Path::new("nft"));
    let rules = format!(
        "table ip closed {{ chain input {{ type filter hook input priority 0; ip saddr {} drop; }}; }}",
        client.pod.address(false)?
    );
    run(nft().arg(rules)).await?;
    until_said(
        &world,
        0,
        "status",
        &["calls-unanswered", "shop/web", "in b"],
    )
    .await?;
    run(nft().arg("delete table ip closed")).await?;
    until_green(&world).await?;
    drop(client);
    world.remove().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peers_backend_explains_itself_in_status_flows_metrics_and_history() -> Result<()> {
    let (mut world, client) = start().await?;
    let node = world.lab.cluster_mut(0).node_mut(0);
    node.edit_config(|text| format!("{text}\n[hubble]\nenabled = true\n"));
    node.stop_agent(Signal::SIGTERM).await?;
    node.start_agent().await?;
    let (a, b) = (world.lab.cluster(0), world.lab.cluster(1));
    let has_usable = async |count: u32| -> Result<bool> {
        let mut curl = command_in(a.server_netns(), None, Path::new("curl"));
        let page = run(curl.args(["-sS", "http://127.0.0.1:9962/metrics"]))
            .await?
            .stdout;
        Ok(String::from_utf8(page)?.contains(&format!(
            "service_name=\"web\",backend_cluster=\"b\"}} {count}\n"
        )))
    };

    b.apply(&service("none", "").replace("8080", "8081"))
        .await?;
    until_said(
        &world,
        0,
        "status",
        &["In b", "8081/TCP: connection refused"],
    )
    .await?;
    ensure!(has_usable(0).await?);
    until_said(
        &world,
        0,
        "flows --dropped --from shop/client",
        &[&client.services[0], "no-backend"],
    )
    .await?;
    let listen =
        "import socket, signal; held = socket.create_server(('127.0.0.1', 8081)); signal.pause()";
    let mut python = world.pods[0].command(Path::new("python3"));
    let listener = Process::start(
        "listener",
        python.args(["-c", listen]),
        &world.lab.folder().join("listener.log"),
    )?;
    until_said(
        &world,
        0,
        "service status shop/web",
        &["cluster b says", "only on localhost"],
    )
    .await?;

    b.apply(&service("none", "      name: api\n")).await?;
    until_said(
        &world,
        0,
        "history service/shop/web",
        &["ports changed in b"],
    )
    .await?;
    until_said(
        &world,
        0,
        "service status shop/web",
        &["serves only \"api\""],
    )
    .await?;
    b.apply(&service("none", "")).await?;
    until_green(&world).await?;
    ensure!(has_usable(1).await?);
    world.server("web-b2").0.signal(Signal::SIGSTOP)?;
    until_said(
        &world,
        0,
        "status",
        &["service-unusable", "In b", "it hangs"],
    )
    .await?;
    world.server("web-b2").0.signal(Signal::SIGCONT)?;
    until_green(&world).await?;
    b.apply("apiVersion: clustermesh.io/v1\nkind: Evacuation\nmetadata: {name: b}\n")
        .await?;
    until_said(&world, 0, "history", &["evacuated/cluster/b", "raised"]).await?;

    // Without b's server, a's copy keeps calling the backend ready.
    world
        .lab
        .cluster_mut(1)
        .stop_server(Signal::SIGTERM)
        .await?;
    world.server("web-b2").0.signal(Signal::SIGKILL)?;
    let said = until_said(
        &world,
        0,
        "status",
        &["service-refuses", "shop/web", "8080"],
    )
    .await?;
    ensure!(!said.contains("service-stranded"), "{said}");
    drop((client, listener));
    world.remove().await;
    Ok(())
}
