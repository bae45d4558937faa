//! A VM's own cluster is dead, and the pods of its peer move to nodes that the VM has never heard of.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{command_in, run};
use clustermesh_integration::lab::machine::{Machine, START};
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use nix::sys::signal::Signal;

use super::moved_server::STOP;

/// Leaves files, but no process, device or eBPF program. `uninstall` alone would also delete the cached records.
const REBOOT: &str = "set -e; cp -a /var/lib/clustermesh/vm /tmp/disk
    /lab/clustermesh-node --config /etc/clustermesh/vm.toml uninstall
    cp -a /tmp/disk/. /var/lib/clustermesh/vm; rm -r /run/clustermesh";

fn service(app: &str) -> String {
    format!(
        "apiVersion: clustermesh.io/v1\nkind: Service\nmetadata: {{namespace: {NAMESPACE}, name: {app}, annotations: \
         {{service.cilium.io/global: \"true\"}}}}\nspec: {{selector: {{app: {app}}}, ports: [{{port: 80}}]}}\n---\n"
    )
}

/// Returns once the VM's disk has the terms for cluster b.
async fn join(a: &Cluster, place: usize, name: &str, app: &str) -> Result<Machine> {
    let labels = format!("app={app}");
    let token = [
        "vm", "token", "create", "-n", NAMESPACE, "--labels", &labels,
    ];
    let machine = Machine::boot(a.node(place), name).await?;
    machine.paste(a.run_cli(&token).await?.trim()).await?;
    until("the VM knows how to read from b", || async {
        let cached = "grep -qF peer-access/v1/b /var/lib/clustermesh/vm/records.log";
        machine.paste(cached).await.map(Some)
    })
    .await?;
    Ok(machine)
}

/// The one backend of `web`.
struct Web {
    pod: Pod,
    serves: Process,
}

impl Web {
    async fn start(b: &Cluster, place: usize, name: &str) -> Result<Self> {
        b.apply(&workload(name, "web")).await?;
        let pod = b.node(place).add_pod(NAMESPACE, name).await?;
        let serve = ["serve", "--name", name, "--tcp", "80"];
        let serves = pod.start("serve", &serve).await?;
        Ok(Self { pod, serves })
    }

    async fn move_to(self, b: &Cluster, place: usize, name: &str) -> Result<Self> {
        self.serves.stop(Signal::SIGKILL).await?;
        self.pod.delete().await?;
        Self::start(b, place, name).await
    }

    /// Each calls the other's Service, at the address that it has in the caller's cluster.
    async fn until_talks_with(&self, vm: &Machine, [web, db]: &[String; 2]) -> Result<()> {
        let name = self.pod.name();
        let talks = until("the VM and the pod reach each other", || async {
            let probe = |to| ["probe", "--to", to, "--attempts", "3"];
            let there = vm.traffic(&probe(web.as_str())).await?;
            ensure!(there["by_name"][name] == 3, "to {name}: {there}");
            let back = self.pod.traffic(&probe(db.as_str())).await?;
            ensure!(back["by_name"]["db-1"] == 3, "from {name}: {back}");
            Ok(Some(()))
        });
        talks.await.with_context(|| vm.agent_log())
    }
}

async fn until_doctor(vm: &Machine, words: &str, says_them: bool) -> Result<()> {
    let what = format!("doctor says {words:?}: {says_them}");
    let found = until(&what, || async {
        let said = vm.paste("clustermesh-vm doctor || true").await?;
        ensure!(
            said.contains("it runs") && said.contains(words) == says_them,
            "{said}"
        );
        Ok(Some(()))
    });
    found.await.with_context(|| vm.agent_log())
}

async fn metric(cluster: &Cluster, name: &str) -> Result<u64> {
    let mut curl = command_in(cluster.server_netns(), None, Path::new("curl"));
    let page = run(curl.args(["-s", "http://127.0.0.1:9962/metrics"])).await?;
    let prefix = format!("clustermesh_server_client_port_{name} ");
    let page = String::from_utf8(page.stdout)?;
    let value = page.lines().find_map(|line| line.strip_prefix(&prefix));
    Ok(value.context(prefix.clone())?.parse()?)
}

async fn follows_the_peer(lab: &mut Lab) -> Result<()> {
    const READS: &str = "this VM reads its records from https://";
    lab.start().await?;
    lab.cluster_mut(0).open_enrolment().await?;
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    for cluster in [a, b] {
        cluster.apply(&(service("web") + &service("db"))).await?;
    }
    let addresses = [
        a.service_address(NAMESPACE, "web", false).await? + ":80",
        b.service_address(NAMESPACE, "db", false).await? + ":80",
    ];
    let web = Web::start(b, 0, "web-0").await?;
    let (vm, revoked) = tokio::try_join!(join(a, 1, "db-1", "db"), join(a, 2, "old", "old"))?;
    let _vm_serves = vm.serve(80)?;
    revoked.paste(STOP).await?;
    a.run_cli(&["vm", "revoke", "old"]).await?;
    let successor = join(a, 3, "old", "old").await?;
    web.until_talks_with(&vm, &addresses).await?;
    b.wait_converged().await?;
    successor.paste(STOP).await?;
    ensure!(metric(b, "peer_vms").await? == 0);

    let a = lab.cluster_mut(0);
    a.stop_server(Signal::SIGKILL).await?;
    a.node_mut(0).stop_agent(Signal::SIGKILL).await?;
    revoked.paste(START).await?;
    lab.cluster_mut(1).node_mut(1).start_agent().await?;
    let b = lab.cluster(1);
    let web = web.move_to(b, 1, "web-1").await?;
    web.until_talks_with(&vm, &addresses).await?;
    until_doctor(&vm, READS, true).await?;
    until_doctor(&revoked, "cannot read them there", true).await?;
    ensure!(metric(b, "peer_vms").await? == 1 && metric(b, "peer_vms_refused_total").await? > 0);
    revoked.paste(STOP).await?;

    vm.paste(STOP).await?;
    lab.cluster_mut(1).node_mut(2).start_agent().await?;
    let b = lab.cluster(1);
    let web = web.move_to(b, 2, "web-2").await?;
    vm.paste(START).await?;
    web.until_talks_with(&vm, &addresses).await?;

    // Without any server, only the VM's disk has the new node.
    b.server()?.signal(Signal::SIGSTOP)?;
    for line in [STOP, REBOOT, START] {
        vm.paste(line).await?;
    }
    web.until_talks_with(&vm, &addresses).await?;
    b.server()?.signal(Signal::SIGCONT)?;
    until_doctor(&vm, READS, true).await?;

    // Home returns with a copy that names web-0, and cannot renew it yet.
    let mut probe = vm.traffic_command();
    probe.args(["probe", "--patient", "--to", &addresses[0]]);
    let probe = Process::start("probe", &mut probe, &lab.folder().join("probe.log"))?;
    b.server()?.signal(Signal::SIGSTOP)?;
    lab.cluster_mut(0).restart_server().await?;
    until_doctor(&vm, "peer b: this VM", false).await?;
    web.until_talks_with(&vm, &addresses).await?;
    lab.cluster(1).server()?.signal(Signal::SIGCONT)?;
    let b = lab.cluster(1);
    until("b is back", || async {
        Ok((b.node(0).agent_status().await?["server_connected"] == true).then_some(()))
    })
    .await?;
    let next = Web::start(b, 0, "web-3").await?;
    until("the VM learns of that pod from home", || async {
        let report = vm
            .traffic(&["probe", "--to", &addresses[0], "--attempts", "20"])
            .await?;
        ensure!(report["by_name"][next.pod.name()].is_u64(), "{report}");
        Ok((metric(b, "peer_vms").await? == 0).then_some(()))
    })
    .await?;
    let report = probe.finish().await?;
    ensure!(report["failed"] == 0 && report["ok"] != 0, "{report}");
    Ok(())
}

fn config() -> Result<LabConfig> {
    Ok(LabConfig {
        nodes_per_cluster: 4,
        agents_per_cluster: 1,
        ..LabConfig::two_by_two()?
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_follows_a_routed_peer() -> Result<()> {
    Lab::within(config()?, follows_the_peer).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_follows_an_encrypted_and_mapped_peer_through_its_entry_port() -> Result<()> {
    let config = LabConfig {
        encryption: "mode = \"inter-cluster\"",
        same_pod_range: true,
        ..config()?
    };
    Lab::within(config, async |lab| {
        for place in 0..2 {
            lab.cluster_mut(place).set_server_edit(|text| {
                let (own, peer) = text.split_once("[[peers]]\n").unwrap_or_default();
                let peer = peer.replace(":2379", ":2382");
                format!("listen_entry = '0.0.0.0:2382'\n{own}[[peers]]\nrelay = true\n{peer}")
            });
        }
        follows_the_peer(lab).await
    })
    .await
}
