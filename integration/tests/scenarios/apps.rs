//! Unmodified applications across two clusters, while a node and then a whole cluster die.
//!
//! This builds the lab. `apps/run.py` deploys and judges the applications, so a change of them needs no build.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, bail, ensure};
use clustermesh_integration::judges::programs::tool;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::promise;
use clustermesh_integration::scenario::{NAMESPACE, behind_nat};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::Command;

const WORKS_AGAIN_MS_MAX: u64 = 15_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Network {
    Routed,
    EntryPoint,
    EqualCidrs,
}

#[tokio::test(flavor = "multi_thread")]
async fn applications_fail_over_between_routed_clusters() -> Result<()> {
    run(Network::Routed).await
}

#[tokio::test(flavor = "multi_thread")]
async fn applications_fail_over_through_an_entry_point() -> Result<()> {
    run(Network::EntryPoint).await
}

#[tokio::test(flavor = "multi_thread")]
async fn applications_fail_over_by_names_with_equal_cidrs() -> Result<()> {
    run(Network::EqualCidrs).await
}

async fn run(network: Network) -> Result<()> {
    let programs = tool("apps", "apps")?;
    let by_names = network == Network::EqualCidrs;
    // The clusters encrypt, as new installations do.
    let config = LabConfig {
        same_pod_range: by_names,
        ..behind_nat::config(2)?
    };
    Lab::within(config, async |lab| {
        match network {
            Network::EntryPoint => behind_nat::start(lab).await?,
            Network::Routed | Network::EqualCidrs => lab.start().await?,
        }
        // Debian's own Python has the client libraries.
        let mut script = Command::new("/usr/bin/python3")
            .args(["-B", "tests/scenarios/apps/run.py"])
            .arg(&programs)
            .arg(lab.folder())
            .arg(if by_names { "names" } else { "addresses" })
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let mut answers = script.stdin.take().context("no input")?;
        let mut orders = BufReader::new(script.stdout.take().context("no output")?).lines();
        let mut promises = Vec::new();
        while let Some(order) = orders.next_line().await? {
            let mut answer = Value::Null;
            match Vec::from_iter(order.split('\t'))[..] {
                ["cli", cluster] => answer = describe(&lab.cluster(cluster.parse()?).cli(&[])?),
                ["add-pod", cluster, node, name] => {
                    let node = lab.cluster(cluster.parse()?).node(node.parse()?);
                    let pod = node.add_pod(NAMESPACE, name).await?;
                    answer = describe(&pod.command(Path::new("env")));
                    answer["address"] = json!(pod.address(false)?);
                }
                ["power-off", cluster, node] => {
                    lab.cluster(cluster.parse()?)
                        .power_off_node(node.parse()?)
                        .await?
                }
                ["power-off", cluster] => lab.cluster_mut(cluster.parse()?).power_off().await?,
                ["promise", what, ms] => {
                    promises.push(promise::check(what, ms.parse()?, WORKS_AGAIN_MS_MAX))
                }
                _ => bail!("unknown order {order:?}"),
            }
            answers.write_all(format!("{answer}\n").as_bytes()).await?;
        }
        ensure!(
            script.wait().await?.success() && !promises.is_empty(),
            "run.py has failed"
        );
        promises.into_iter().collect::<Result<()>>()
    })
    .await
}

/// The script runs this command itself, with further arguments.
fn describe(command: &Command) -> Value {
    let command = command.as_std();
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let words = Vec::from_iter(words.map(|word| word.to_string_lossy()));
    json!({ "words": words })
}
