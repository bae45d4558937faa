//! The web UI's picture of a real mesh: healthy, with a peer cut off, and without a server.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{command_in, run};
use clustermesh_integration::lab::machine::{ENCRYPTED, Machine};
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::{NAMESPACE, until};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::world::{PORT, World};

const URL: &str = "http://127.0.0.1:9968/";
const DELAY_MS: u64 = 10;

async fn ask(cluster: &Cluster, question: &str) -> Result<Value> {
    let mut curl = command_in(cluster.router_netns(), None, Path::new("curl"));
    let output = run(curl.args(["-sS", &format!("{URL}api/{question}")])).await?;
    Ok(serde_json::from_slice(&output.stdout)?)
}

async fn until_answer(
    cluster: &Cluster,
    question: &str,
    is_right: impl Fn(&Value) -> bool,
) -> Result<()> {
    until(question, || async {
        let answer = ask(cluster, question).await?;
        ensure!(is_right(&answer), "{answer}");
        Ok(Some(()))
    })
    .await
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

async fn run_stages(uses_browser: bool) -> Result<()> {
    let look = async |cluster: &Cluster, stage: &str| -> Result<()> {
        if uses_browser {
            let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("ui/browser.py");
            let mut browser = command_in(cluster.router_netns(), None, &script);
            browser.args(["--url", URL, "--stage", stage]);
            if let Some(folder) = std::env::var_os("SCREENSHOTS") {
                browser
                    .arg("--screenshots")
                    .arg(Path::new(&folder).join(stage));
            }
            println!(
                "{}",
                String::from_utf8_lossy(&run(&mut browser).await?.stdout)
            );
        }
        Ok(())
    };
    let config = LabConfig {
        clusters: ["east", "west"].map(str::to_owned).into(),
        nodes_per_cluster: 3,
        encryption: "mode = \"all\"\nstrict = true",
        ..LabConfig::two_by_two()?
    };
    let mut lab = Lab::build(config).await?;
    let node = lab.cluster_mut(0).node_mut(0);
    node.edit_config(|text| format!("{text}\n[hubble]\nenabled = true\n"));
    lab.wan().set_delay(Duration::from_millis(DELAY_MS));
    lab.start().await?;
    lab.cluster_mut(0).open_enrolment().await?;
    lab.cluster_mut(0).set_agent_settings(ENCRYPTED).await?;
    let mut world = World::of(lab, "none", &[(0, 0), (1, 0), (1, 1)]).await;
    let east = world.lab.cluster(0);
    let vm = Machine::boot(east.node(2), "vm-1").await?;
    let token = [
        "vm", "token", "create", "-n", NAMESPACE, "--labels", "app=web",
    ];
    vm.paste(east.run_cli(&token).await?.trim()).await?;
    let backend = vm.serve(PORT)?;
    let log = world.lab.folder().join("ui.log");
    let page = Process::start(
        "clustermesh ui",
        &mut east.cli(&["ui", "--no-token"])?,
        &log,
    )?;

    until_answer(east, "mesh", |mesh| {
        let is_healthy = |place: &&Value| {
            let link = &place["link"];
            place["verdict"] == "ok"
                && link["paths"] == json!(["direct"])
                && link["encrypted"] == "all"
                && link["lossPercent"] == 0
        };
        let healthy = items(&mesh["places"])
            .filter(is_healthy)
            .filter_map(|place| place["id"].as_str());
        healthy.eq(["own east", "peer west", "vms vm-1"])
            && mesh["places"][1]["link"]["roundTripMs"].as_u64() >= Some(DELAY_MS)
    })
    .await?;
    // The probes are recorded, also the VM's, but only shown on request.
    let has_probes = |answer: &Value| {
        items(&answer["flows"]).any(|flow| flow["dropped"] == false && flow["to"]["port"].is_null())
    };
    until_answer(east, "flows?protocol=icmp", has_probes).await?;
    let flows = ask(east, "flows").await?;
    ensure!(flows["flows"].is_array() && !has_probes(&flows), "{flows}");
    look(east, "healthy").await?;

    world.lab.wan().cut();
    until_answer(east, "mesh", |mesh| {
        let west = &mesh["places"][1];
        let cut_off =
            items(&mesh["problems"]).position(|problem| problem["code"] == "peer-cut-off");
        west["verdict"] == "failing"
            && west["link"]["answered"] == 0
            && items(&west["problems"]).any(|index| *index == json!(cut_off))
    })
    .await?;
    look(east, "cut-off").await?;
    world.lab.wan().heal();

    world
        .lab
        .cluster_mut(0)
        .stop_server(Signal::SIGTERM)
        .await?;
    let east = world.lab.cluster(0);
    until_answer(east, "mesh", |mesh| {
        items(&mesh["places"]).all(|place| place["verdict"] != "ok")
    })
    .await?;
    look(east, "no-server").await?;
    page.stop(Signal::SIGTERM).await?;
    drop((backend, vm));
    world.remove().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_picture_measures_links_marks_a_cut_and_hides_probes() {
    Box::pin(run_stages(false)).await.unwrap();
}

/// `make ui` installs the browser and runs this.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn the_browser_draws_each_stage() {
    Box::pin(run_stages(true)).await.unwrap();
}
