//! `log-level`, `config` and `history` on real processes: who may ask, and that no secret comes back.

use anyhow::{Result, ensure};
use clustermesh_integration::lab::host::sh;
use clustermesh_integration::scenario::{one_cluster, until};
use clustermesh_rpc::v1::{HistoryRequest, InspectionRequest};
use nix::sys::signal::Signal;
use serde_json::Value;

const PASSWORD: &str = "apiVersion: clustermesh.io/v1\nkind: BGPPassword\nmetadata: {name: tor}\nspec: {password: hunter2}\n";
const ROUTE: &str = "{apiVersion: clustermesh.io/v1, kind: ProxyRoute, metadata: {name: r, annotations: {hook: hunter2}}, spec: \
    {parents: [{gateway: {name: g}}], rules: [{status: 403, requestHeaders: {set: {x-door: hunter2}}}]}}";

#[tokio::test(flavor = "multi_thread")]
async fn running_daemons_change_their_log_filter_and_show_their_configuration() -> Result<()> {
    let mut lab = one_cluster(1).await?;
    let cluster = lab.cluster_mut(0);
    cluster.edit_server_config(|text| {
        format!("https_proxy = \"http://user:hunter2@127.0.0.1:9\"\n{text}")
    })?;
    cluster.stop_server(Signal::SIGTERM).await?;
    cluster.restart_server().await?;
    let node = cluster.node_mut(0);
    node.stop_agent(Signal::SIGTERM).await?;
    node.edit_config(|text| format!("{text}\n[hubble]\nenabled = true\n"));
    node.start_agent().await?;
    let (cluster, node) = (lab.cluster(0), lab.cluster(0).node(0));
    let _proxy = node.start_proxy().await?;
    let socket = format!("--socket={}", node.socket().display());
    cluster.wait_converged().await?;
    let remote = format!("--node={}", node.name());
    for (target, log) in [
        ("--server", cluster.server()?.log()),
        (socket.as_str(), node.agent()?.log()),
        (remote.as_str(), node.agent()?.log()),
    ] {
        // Both calls are HTTP/2, whose library logs each frame.
        let logs_frames = async || {
            let before = std::fs::read(log)?.len();
            node.agent_status().await?;
            cluster.run_cli(&["status"]).await?;
            anyhow::Ok(String::from_utf8_lossy(&std::fs::read(log)?[before..]).contains("DEBUG"))
        };
        ensure!(!logs_frames().await?);
        for end in [&["--reset"][..], &["h2=debug", "--for", "1s"]] {
            cluster
                .run_cli(&["log-level", "h2=debug", "--for", "10m", target])
                .await?;
            ensure!(logs_frames().await?);
            cluster
                .run_cli(&[&["log-level"][..], end, &[target]].concat())
                .await?;
            until("the configured filter", || async {
                Ok((!logs_frames().await?).then_some(()))
            })
            .await?;
        }
        ensure!(
            !cluster
                .try_cli(&["log-level", "debug", "--for", "2d", target])
                .await?
                .status
                .success()
        );
    }

    let shown: Value =
        serde_json::from_str(&cluster.run_cli(&["config", &socket, "-o", "json"]).await?)?;
    let [agent, proxy] = [0, 1].map(|index| &shown["processes"][index]["configuration"]);
    ensure!(
        agent["node"] == node.name()
            && agent["hubble"]["port"] == 4244
            && proxy["drain-seconds"] == "90",
        "{shown}"
    );
    let one = cluster
        .run_cli(&["log-level", &remote, "--process=proxy"])
        .await?;
    ensure!(one.contains("proxy") && !one.contains("agent"), "{one}");
    let pki = lab.folder().join("pki").display().to_string();
    cluster.issue(&pki, "reader", "reader", &[]).await?;
    let [cert, key] = ["crt", "key"].map(|end| format!("{pki}/a/reader.{end}"));
    let refused = cluster
        .try_cli(&["config", &remote, "--cert", &cert, "--key", &key])
        .await?;
    ensure!(
        String::from_utf8_lossy(&refused.stderr).contains("only operators"),
        "{refused:?}"
    );
    for target in ["--server", socket.as_str()] {
        cluster.run_cli(&["log-level", "debug", target]).await?;
    }
    cluster.apply(ROUTE).await?;
    cluster.apply(PASSWORD).await?;
    for (process, line) in [
        (cluster.server()?, "Mesh/Apply"),
        (node.agent()?, "finished a round"),
    ] {
        let log = until(line, || async {
            Ok(Some(std::fs::read_to_string(process.log())?).filter(|log| log.contains(line)))
        })
        .await?;
        ensure!(!log.contains("hunter2"));
    }
    let dump = lab.folder().join("dump.tar.gz").display().to_string();
    cluster.run_cli(&["sysdump", &dump, &socket]).await?;
    let text = sh("tar", &["-xzOf", &dump]).await?;
    for part in [
        "[left out]@127.0.0.1:9",
        "x-door",
        "\"quota_bytes\"",
        "\"tunnel_port\"",
        "\"drain-seconds\"",
    ] {
        ensure!(text.contains(part), "the dump lacks {part}");
    }
    ensure!(!text.contains("hunter2"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_role_gets_only_its_own_and_no_secret_is_recorded() -> Result<()> {
    let lab = one_cluster(0).await?;
    let cluster = lab.cluster(0);
    cluster.apply(PASSWORD).await?;
    cluster.apply(ROUTE).await?;
    for (role, entries) in [
        ("operator", Some(1)),
        ("reader", Some(0)),
        ("node", None),
        ("peer", None),
        ("observer", None),
    ] {
        cluster
            .issue(&lab.folder().join("pki").to_string_lossy(), role, role, &[])
            .await?;
        let store = cluster.store_as(role)?;
        let asked = store.call(|client| async move {
            let request = HistoryRequest {
                kind: "BGPPassword".into(),
                ..HistoryRequest::default()
            };
            Ok((
                client.history(request).await,
                client.inspect(InspectionRequest::default()).await,
            ))
        });
        let (history, inspection) = asked.await?;
        let history = history
            .map(|of| of.entries.len())
            .map_err(|error| error.is_denied());
        ensure!(history == entries.ok_or(true), "{role}: {history:?}");
        ensure!(
            inspection.err().map(|error| error.is_denied()) == (role != "operator").then_some(true),
            "{role}"
        );
    }
    let files = cluster.server_data().join("history").display().to_string();
    sh("grep", &["-rq", "BGPPassword", &files]).await?;
    ensure!(sh("grep", &["-rq", "hunter2", &files]).await.is_err());
    Ok(())
}
