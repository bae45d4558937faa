//! Today's agent starts on the files of a VM that joined with a release, and today's server on that release's record of it.
//!
//! `vm.tar.gz` has the VM's files, and `vm-cluster.tar.gz` those of its server and one node. A VM's certificate lasts a day, so
//! the clocks are set back to the recording.

use std::net::SocketAddr;
use std::time::UNIX_EPOCH;

use anyhow::{Context as _, Result};
use clustermesh_integration::lab::clock::WallClock;
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::sh;
use clustermesh_integration::lab::machine::{ENCRYPTED, Machine, START, TOOLS};
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::older;
use clustermesh_integration::scenario::encrypted::{PORT, serve};
use clustermesh_integration::scenario::{NAMESPACE, until_both_reach, workload};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::{pack, text};
use crate::releases::test_since;
use crate::upgrade::agents::earlier_lab;

const NAME: &str = "db-1";
const FILES: [&str; 2] = ["etc/clustermesh", "var/lib/clustermesh"];

fn config() -> Result<LabConfig> {
    Ok(LabConfig {
        agents_per_cluster: 1,
        encryption: "mode = \"all\"\nstrict = true",
        ..LabConfig::one_cluster(2)?
    })
}

fn now_seconds() -> Result<i64> {
    Ok(UNIX_EPOCH.elapsed()?.as_secs().try_into()?)
}

async fn admit_machines(cluster: &mut Cluster) -> Result<()> {
    cluster.open_enrolment().await?;
    cluster.set_agent_settings(ENCRYPTED).await
}

/// Waits until the VM and a new pod reach each other. Returns what an upgrade must keep of the VM.
async fn until_it_works(cluster: &Cluster, vm: &Machine) -> Result<Value> {
    let listed = cluster.machines().await?;
    let [listed] = &listed[..] else {
        anyhow::bail!("not one VM: {listed:?}");
    };
    let address = listed["addresses"][0].as_str().context("no address")?;
    let pod = cluster.node(0).add_pod(NAMESPACE, "web").await?;
    let servers = (serve(&pod, "serve").await?, vm.serve(PORT)?);
    until_both_reach(&pod, PORT, vm, SocketAddr::new(address.parse()?, PORT)).await?;
    drop(servers);
    pod.delete().await?;
    Ok(json!({
        "name": listed["name"],
        "addresses": listed["addresses"],
        "identity": cluster.identity_labelled("app=db").await?,
    }))
}

test_since!(V0_1_1, a_vm_returns_from_its_files);

async fn a_vm_returns_from_its_files(version: &str) -> Result<()> {
    let recorded = older::recorded(version);
    let expected: Value = serde_json::from_slice(&std::fs::read(recorded.join("vm.json"))?)?;
    Lab::within(config()?, async |lab| {
        let vm = Machine::boot(lab.cluster(0).node(1), NAME).await?;
        for (archive, root) in [
            ("vm.tar.gz", &*vm.root()),
            ("vm-cluster.tar.gz", lab.folder()),
        ] {
            sh(
                "tar",
                &["-xzf", text(&recorded.join(archive)), "-C", text(root)],
            )
            .await?;
        }
        let clock = WallClock::new(&vm.root().join("tmp"), "recorded").await?;
        clock.set_ahead_seconds(expected["time"].as_i64().context("no time")? - now_seconds()?)?;
        let a = lab.cluster_mut(0);
        clock.give_to(a.replica_mut(0));
        clock.give_to_node(a.node_mut(0));
        let mut start = format!("set -e; install {TOOLS}/clustermesh-vm /usr/local/bin\n");
        clock.give(|name, path| {
            let file = path.file_name().unwrap().display();
            start += &format!("export {name}=/tmp/{file}\n");
        });

        lab.start().await?;
        admit_machines(lab.cluster_mut(0)).await?;
        vm.paste(&(start + START)).await?;
        let kept = until_it_works(lab.cluster(0), &vm).await;
        assert_eq!(kept.with_context(|| vm.agent_log())?, expected["kept"]);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes the recordings of the last release"]
async fn record() -> Result<()> {
    let recorded = older::recorded(older::LAST);
    let (release, mut lab) = earlier_lab(config()?).await;
    let a = lab.cluster_mut(0);
    admit_machines(a).await?;
    a.apply(&workload("web", "web")).await?;
    // The VM mounts the lab's tools, which are only links in the release's directory.
    a.set_programs(&clustermesh_integration::lab::binaries_folder()?);
    let vm = Machine::boot(a.node(1), NAME).await?;
    a.set_programs(release.path());
    let device = "clustermesh-wireguard";
    std::fs::copy(
        release.path().join(device),
        vm.root().join("usr/local/bin").join(device),
    )?;
    let token = ["vm", "token", "create", "-n", NAMESPACE, "--labels=app=db"];
    vm.paste(a.run_cli(&token).await?.trim()).await?;
    let kept = until_it_works(a, &vm).await?;

    vm.kill().await?;
    a.stop_server(Signal::SIGTERM).await?;
    a.node_mut(0).stop_agent(Signal::SIGTERM).await?;
    // The lab's CLI keeps the real time, so these must be valid then, too.
    let (pki, long) = (a.authority()?, ["--force", "--days", "3600"]);
    let names = ["--san", a.replica(0).address(), "--san", "127.0.0.1"];
    a.issue(
        text(&pki),
        "server",
        a.replica(0).certificate(),
        &[&long[..], &names].concat(),
    )
    .await?;
    a.issue(text(&pki), "operator", "admin", &long).await?;
    let of_cluster = [
        a.server_data(),
        a.node(0).state_folder(),
        pki.join(a.name()),
        pki.join("ca.crt"),
        pki.join("ca.key"),
    ];
    pack(
        &recorded.join("vm-cluster.tar.gz"),
        lab.folder(),
        &of_cluster,
    )
    .await?;
    let files = FILES.map(|path| vm.root().join(path));
    pack(&recorded.join("vm.tar.gz"), &vm.root(), &files).await?;
    let expected = json!({"time": now_seconds()?, "kept": kept});
    std::fs::write(recorded.join("vm.json"), format!("{expected:#}\n"))?;
    drop(vm);
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}
