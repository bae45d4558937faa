//! Causes ordinary faults. Every view must name each one, and drop it after the repair. Real calls are the control.
//!
//! The client is on a/n1, the only backend on b/n2, and the operator asks in `a`.

use std::path::Path;

use anyhow::{Result, ensure};
use clustermesh_integration::lab::LabConfig;
use clustermesh_integration::lab::host::{command_in, run};
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::scenario::until;
use nix::sys::signal::Signal;
use serde_json::Value;

use super::world::{Client, World, service};

#[derive(Clone, Copy, Debug)]
enum Cause {
    /// Replaces text in b's manifest of the Service.
    Edit(&'static str, &'static str),
    /// Drops UDP at these nodes, by cluster and node.
    Firewall(&'static [(usize, usize)]),
    BackendEnds,
    PeerServerStops,
    AgentStops,
    Evacuation,
}

/// A cause, whether calls fail, the condition's code, and words of its cause or remedy.
type Row = (Cause, bool, &'static str, &'static str);

struct Scene {
    world: World,
    client: Client,
}

impl Scene {
    async fn set(&mut self, cause: Cause, is_broken: bool) -> Result<()> {
        let lab = &mut self.world.lab;
        match (cause, is_broken) {
            (Cause::Edit(from, to), _) => {
                let manifest = service("none", "").replace(from, if is_broken { to } else { from });
                lab.cluster(1).apply(&manifest).await?;
            }
            (Cause::Firewall(nodes), _) => {
                for (cluster, node) in nodes {
                    let cluster = lab.cluster(*cluster);
                    let (address, _) = cluster.node(*node).underlay_addresses();
                    let rules = match is_broken {
                        true => format!(
                            "table ip closed{node} {{ chain forward {{ type filter hook forward priority 0; \
                             ip daddr {address} ip protocol udp drop; }}; }}"
                        ),
                        false => format!("delete table ip closed{node}"),
                    };
                    run(command_in(cluster.router_netns(), None, Path::new("nft")).arg(rules))
                        .await?;
                }
            }
            (Cause::BackendEnds, true) => self.world.server("web-b2").0.signal(Signal::SIGKILL)?,
            (Cause::BackendEnds, false) => self.world.start_server("web-b2").await,
            (Cause::PeerServerStops, true) => {
                lab.cluster_mut(1).stop_server(Signal::SIGTERM).await?
            }
            (Cause::PeerServerStops, false) => lab.cluster_mut(1).restart_server().await?,
            (Cause::AgentStops, true) => {
                lab.cluster_mut(0)
                    .node_mut(1)
                    .stop_agent(Signal::SIGTERM)
                    .await?
            }
            (Cause::AgentStops, false) => lab.cluster_mut(0).node_mut(1).start_agent().await?,
            (Cause::Evacuation, true) => _ = lab.cluster(0).run_cli(&["evacuate", "a"]).await?,
            (Cause::Evacuation, false) => {
                _ = lab.cluster(0).run_cli(&["evacuate", "a", "--undo"]).await?
            }
        }
        Ok(())
    }

    /// Checks that all views show the row's condition, or that all are green.
    async fn check(&self, (_, fails, code, words): Row, is_broken: bool) -> Result<()> {
        let a = self.world.lab.cluster(0);
        let is_down = fails && is_broken;
        let status = a.run_cli(&["status"]).await?;
        ensure!(
            status.contains(code) == is_broken && status.starts_with("OK") != is_broken,
            "{status}"
        );
        ensure!(!is_broken || status.contains(words), "{status}");
        ensure!(!is_down || status.starts_with("FAILING"), "{status}");

        let metrics = page(a.server_netns(), "9962/metrics").await?;
        let series = format!("clustermesh_server_conditions{{code=\"{code}\"");
        let is_counted = metrics
            .lines()
            .any(|line| line.starts_with(&series) && !line.ends_with(" 0"));
        ensure!(is_counted == is_broken, "the gauge of {code}");

        let history = a.run_cli(&["history", "condition"]).await?;
        let last = history.lines().rfind(|line| line.contains(code));
        let action = if is_broken { "raised" } else { "cleared" };
        ensure!(last.is_some_and(|line| line.contains(action)), "{history}");

        let ui: Value = serde_json::from_str(&page(a.router_netns(), "9968/api/mesh").await?)?;
        let problems = ui["problems"].to_string();
        ensure!(problems.contains(code) == is_broken, "{problems}");

        let asked = a.try_cli(&["troubleshoot", "-o", "json"]).await?;
        let (passes, report) = (asked.status.success(), String::from_utf8(asked.stdout)?);
        ensure!(report.contains(code) == is_broken, "{report}");
        ensure!(passes != status.starts_with("FAILING"), "{report}");

        let probe = ["probe", "--attempts", "1", "--to", &self.client.services[0]];
        let calls = self.client.pod.traffic(&probe).await?;
        ensure!((calls["ok"] == 0) == is_down, "{calls}");
        Ok(())
    }
}

async fn page(netns: &str, port_and_path: &str) -> Result<String> {
    let mut curl = command_in(netns, None, Path::new("curl"));
    let url = format!("http://127.0.0.1:{port_and_path}");
    Ok(String::from_utf8(
        run(curl.args(["-sS", "--fail", &url])).await?.stdout,
    )?)
}

async fn try_each(rows: &[Row]) -> Result<()> {
    let config = LabConfig {
        encryption: "mode = \"inter-cluster\"",
        ..LabConfig::two_by_two()?
    };
    let mut world = World::new(config, "none", &[(1, 1)]).await;
    let client = world.client(0, &["web-b2"]).await;
    let log = world.lab.folder().join("ui.log");
    let ui = Process::start(
        "clustermesh ui",
        &mut world.lab.cluster(0).cli(&["ui"])?,
        &log,
    )?;
    let mut scene = Scene { world, client };
    for row in rows {
        for is_broken in [true, false] {
            scene.set(row.0, is_broken).await?;
            let what = format!("all views agree on {row:?}, broken: {is_broken}");
            until(&what, || async {
                scene.check(*row, is_broken).await.map(Some)
            })
            .await?;
        }
    }
    ui.stop(Signal::SIGTERM).await?;
    drop(scene.client);
    scene.world.remove().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_view_names_a_fault_of_the_mesh() -> Result<()> {
    try_each(&[
        (
            Cause::Edit("8080", "8081"),
            true,
            "service-unusable",
            "In b: no backend is ready at port 8081",
        ),
        (Cause::Firewall(&[(1, 1)]), true, "peer-nodes-dead", "51871"),
        (
            Cause::PeerServerStops,
            false,
            "peer-disconnected",
            "is the peer's server running",
        ),
        (Cause::Evacuation, false, "evacuated", "--undo"),
    ])
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_view_names_further_faults() -> Result<()> {
    try_each(&[
        (
            Cause::Edit("- port", "- name: api\n      port"),
            true,
            "service-unusable",
            "is named \"api\" there",
        ),
        (
            Cause::Edit("- port", "- protocol: UDP\n      port"),
            true,
            "service-unusable",
            "UDP",
        ),
        (
            Cause::Edit("\"true\"", "\"false\""),
            true,
            "service-unusable",
            "In b: not shared",
        ),
        (
            Cause::Edit("app: web", "app: wbe"),
            true,
            "service-unusable",
            "In a, b: no running pod matches",
        ),
        (
            Cause::BackendEnds,
            true,
            "service-unusable",
            "In b: no backend is ready",
        ),
        (
            Cause::Firewall(&[(0, 0)]),
            true,
            "peer-cut-off",
            "1 of 2 nodes of a",
        ),
        (
            Cause::Firewall(&[(1, 0), (1, 1)]),
            true,
            "peer-cut-off",
            "2 of 2 nodes of a",
        ),
        (Cause::AgentStops, false, "agent-disconnected", "n2"),
    ])
    .await
}
