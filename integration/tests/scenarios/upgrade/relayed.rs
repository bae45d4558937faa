//! A release has connected two clusters behind NAT by an entry point, and one of them has a VM. All are upgraded under traffic.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use clustermesh_integration::lab::host::run;
use clustermesh_integration::lab::machine::Machine;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig, binaries_folder};
use clustermesh_integration::promise;
use clustermesh_integration::scenario::encrypted::{
    PORT, Streams, longest_echo_ms, pods, server_of, until_first_reaches_all,
};
use clustermesh_integration::scenario::roster::{entry_point, found, until_peers};
use clustermesh_integration::scenario::{NAMESPACE, behind_nat, until, until_both_reach};
use nix::sys::signal::Signal;
use tokio::process::Command;

use super::agents::{earlier_config, upgrade_server};
use super::services::upgrade_vm;
use crate::machines::upgrade::{offer, upgrade};

const DEVICE: &str = "clustermesh-wireguard";
/// A server's restart, and TCP's next retransmission after it.
const PAUSE_MS_MAX: u64 = 5_000;

#[tokio::test(flavor = "multi_thread")]
async fn no_connection_to_a_relayed_peer_or_a_vm_breaks() -> Result<()> {
    let today = binaries_folder()?;
    let (earlier, config) = earlier_config(LabConfig {
        own_authorities: true,
        ..behind_nat::config(1)?
    })
    .await;
    Lab::within(config, async |lab| {
        let entry = entry_point(lab.cluster(0));
        let keys = format!("listen_entry = '0.0.0.0:{}'\n", entry.port());
        lab.cluster_mut(0).add_server_keys(&keys);
        behind_nat::start(lab).await?;
        let (pods, _servers) = pods(lab).await?;

        let spare = lab.add_bare_node(0).await?;
        let a = lab.cluster_mut(0);
        a.open_enrolment().await?;
        // The VM mounts today's programs for its upgrade, and begins with the release's.
        a.set_programs(&today);
        let vm = Machine::boot(a.node(spare), "db-1").await?;
        a.set_programs(earlier.path());
        let device = vm.root().join("usr/local/bin").join(DEVICE);
        std::fs::copy(earlier.path().join(DEVICE), device)?;
        let token = ["vm", "token", "create", "-n", NAMESPACE, "--labels=app=db"];
        vm.paste(a.run_cli(&token).await?.trim()).await?;
        let _db = vm.serve(PORT)?;
        let address = a.machines().await?[0]["addresses"][0].clone();
        let db = SocketAddr::new(address.as_str().context("no address")?.parse()?, PORT);
        let until_all_talk = async || {
            until_first_reaches_all(&pods).await?;
            until_both_reach(&pods[0], PORT, &vm, db).await
        };
        until_all_talk().await?;

        let mut streams: Vec<(&str, Process)> = Vec::new();
        for (what, to) in [
            ("the relayed peer", server_of(&pods[1], false)?),
            ("the VM", db.to_string()),
        ] {
            let stream = ["stream", "--to", &to, "--every-ms=50"];
            streams.push((what, pods[0].start(&to, &stream).await?));
        }
        for place in [1, 0] {
            let cluster = lab.cluster_mut(place);
            upgrade_server(cluster, &today).await;
            until_all_talk().await?;
            cluster.set_programs(&today);
            cluster.node_mut(0).stop_agent(Signal::SIGTERM).await?;
            cluster.node_mut(0).start_agent().await?;
            until_all_talk().await?;
        }
        upgrade_vm(&vm).await?;
        until_all_talk().await?;
        for (what, stream) in streams {
            let seen = stream.finish().await?;
            ensure!(seen["broken"] == false, "{what}: {seen}");
            promise::check(
                &format!("longest pause to {what}"),
                longest_echo_ms(&seen),
                PAUSE_MS_MAX,
            )?;
        }

        let streams = Streams::begin(&pods).await?;
        adopt_roster(lab).await?;
        streams.finish_without_outage().await?;
        roll_out_agent(lab).await?;
        until_both_reach(&pods[0], PORT, &vm, db).await?;
        join_group(lab, &pods[0]).await?;
        use_active_cluster(lab, &pods[0]).await
    })
    .await
}

async fn roll_out_agent(lab: &Lab) -> Result<()> {
    let a = lab.cluster(0);
    let stripped = lab.folder().join("stripped");
    let today = binaries_folder()?.join("clustermesh-vm");
    run(Command::new("strip").arg("-o").args([&stripped, &today])).await?;
    offer(a, &std::fs::read(stripped)?)?;
    let until_state = async |state: &str| {
        until(&format!("the VM's agent is {state}"), || async {
            let listed = a.machines().await?;
            ensure!(listed[0]["upgrade"] == state, "{listed:?}");
            Ok(Some(()))
        })
        .await
    };
    until_state("outdated").await?;
    upgrade(a, &["db-1"], true).await?;
    until_state("current").await
}

/// The release has made this cluster's CA and its enrolment settings.
async fn join_group(lab: &mut Lab, client: &Pod) -> Result<()> {
    let spare = lab.add_bare_node(0).await?;
    lab.cluster_mut(0).set_programs(&binaries_folder()?);
    let a = lab.cluster(0);
    let member = Machine::boot(a.node(spare), "worker-1").await?;
    let token = ["vm", "token", "create", "-n", NAMESPACE, "--group=workers"];
    member.paste(a.run_cli(&token).await?.trim()).await?;
    let listed = a.machines().await?;
    let found = listed.iter().find(|vm| vm["group"] == "workers");
    let address = found.and_then(|vm| vm["addresses"][0].as_str());
    let address = address.with_context(|| format!("{listed:?}"))?.parse()?;
    let _server = member.serve(PORT)?;
    until_both_reach(client, PORT, &member, SocketAddr::new(address, PORT)).await
}

async fn adopt_roster(lab: &Lab) -> Result<()> {
    let (founder, entry) = (lab.cluster(0), entry_point(lab.cluster(0)));
    let (address, port, server) = (entry.ip(), entry.port(), founder.replica(0).address());
    let rule =
        format!("add rule inet edge entry ip daddr {address} tcp dport {port} dnat ip to {server}");
    behind_nat::nft(founder, &rule).await?;
    founder.edit_server_config(|text| format!("advertise.endpoints = ['{entry}']\n{text}"))?;
    found(lab.clusters(), 1, "prod").await?;
    until_peers(lab.cluster(1), &["a"]).await
}

/// The release has stored this Service, and allocated its VIP.
async fn use_active_cluster(lab: &Lab, client: &Pod) -> Result<()> {
    let service = serde_json::json!({
        "apiVersion": "clustermesh.io/v1", "kind": "Service",
        "metadata": {"namespace": NAMESPACE, "name": "web", "annotations": {"service.cilium.io/global": "true"}},
        "spec": {
            "selector": {"app": "web"},
            "ports": [{"name": "http", "port": 80, "targetPort": PORT}],
            "clusters": {"active": "a", "passive": ["b"]},
        },
    });
    for cluster in lab.clusters() {
        cluster.apply(&service.to_string()).await?;
    }
    let a = lab.cluster(0);
    let to = format!("{}:80", a.service_address(NAMESPACE, "web", false).await?);
    let until_only = async |backend: &str| {
        until(&format!("only {backend} answers"), || async {
            let seen = client
                .traffic(&["probe", "--to", &to, "--attempts=20"])
                .await?;
            ensure!(seen["by_name"][backend] == 20, "{seen}");
            Ok(Some(()))
        })
        .await
    };
    until_only("a-n1").await?;
    let name = format!("{NAMESPACE}/web");
    a.run_cli(&["service", "activate", &name, "b"]).await?;
    until_only("b-n1").await
}
