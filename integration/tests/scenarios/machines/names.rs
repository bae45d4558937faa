//! Services by their names in the cluster's own domain, and VMs by theirs.

use anyhow::{Context as _, Result, ensure};
use clustermesh_integration::lab::machine::{Machine, START};
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::{NAMESPACE, until, workload};

use super::joining::line;

/// Waits until the machine's programs get this IPv4 address for a name.
pub(super) async fn until_resolves(machine: &Machine, name: &str, address: &str) -> Result<()> {
    until(&format!("{name} is {address}"), || async {
        let found = machine.paste(&format!("getent ahostsv4 {name}.")).await?;
        ensure!(found.split(' ').next() == Some(address), "{found}");
        Ok(Some(()))
    })
    .await
}

/// The machine's own DNS server. It has names in `cluster.local`, and one of them is also the cluster's.
pub(super) fn own_server(lab: &Lab, machine: &Machine, at: &str, log: &str) -> Result<Process> {
    let mut command = machine.traffic_command();
    command.args([
        "names",
        &format!("--listen={at}:53"),
        "--name=printer.cluster.local=192.0.2.1",
        "--name=old.other.svc.cluster.local=192.0.2.2",
        "--name=plain.shop.svc.cluster.local=192.0.2.3",
    ]);
    Process::start("names", &mut command, &lab.folder().join(log))
}

/// A Service that is not global.
pub(super) const PLAIN: &str = "apiVersion: clustermesh.io/v1\nkind: Service\nmetadata: {namespace: shop, name: plain}\n\
    spec: {selector: {app: web}, ports: [{port: 80}]}\n";
const CLUSTER_DNS: &str = "apiVersion: clustermesh.io/v1\nkind: Workload\n\
    metadata: {namespace: kube-system, name: coredns, labels: {app: dns}}\n---\n\
    apiVersion: clustermesh.io/v1\nkind: Service\nmetadata: {namespace: kube-system, name: kube-dns, labels: {k8s-app: kube-dns}}\n\
    spec: {selector: {app: dns}, ports: [{name: udp, port: 53, protocol: UDP}, {name: tcp, port: 53}]}\n---\n";

#[tokio::test(flavor = "multi_thread")]
async fn vms_resolve_the_clusters_domain_without_taking_it_and_have_names() -> Result<()> {
    let config = LabConfig {
        nodes_per_cluster: 3,
        agents_per_cluster: 1,
        ..LabConfig::two_by_two()?
    };
    Lab::within(config, async |lab| {
        lab.start().await?;
        lab.cluster_mut(0).open_enrolment().await?;
        let inner = lab.add_bare_node(0).await?;
        let (a, b) = (lab.cluster(0), lab.cluster(1));
        a.apply(&format!("{CLUSTER_DNS}{}{PLAIN}", workload("web", "web")))
            .await?;
        let web = a.node(0).add_pod(NAMESPACE, "web").await?;
        let serve = ["serve", "--name", "web", "--tcp", "80"];
        let _web_serves = web.start("serve", &serve).await?;
        let coredns = a.node(0).add_pod("kube-system", "coredns").await?;
        let headless = "--name=db-0.db.shop.svc.cluster.local=192.0.2.4";
        let listen = format!("--listen={}:53", coredns.address(false)?);
        let _coredns_serves = coredns
            .start("names", &["names", &listen, headless])
            .await?;
        let vip = a.service_address(NAMESPACE, "plain", false).await?;

        let (mut machines, mut servers) = (Vec::new(), Vec::new());
        let reduced = "setpriv --bounding-set -sys_admin";
        let in_cluster = "search default.svc.cluster.local\n";
        for (place, launcher, search, plain) in [
            (1, "env", "", vip.as_str()),
            (2, reduced, "", web.address(false)?),
            (inner, "env", in_cluster, "192.0.2.3"),
        ] {
            let machine = Machine::boot(a.node(place), &format!("db-{place}")).await?;
            let file = machine.root().join("etc/resolv.conf");
            std::fs::write(file, format!("{search}nameserver 127.0.0.2\n"))?;
            let log = format!("names-{place}.log");
            servers.push(own_server(lab, &machine, "127.0.0.2", &log)?);
            let join = format!("{launcher} sh -c \"{}\"", line(a, &[]).await.trim());
            let said = machine.paste(&join).await?;
            let name = format!("db-{place}.a.vm.clusterset.local");
            ensure!(said.contains(&name), "{said}");
            let keeps_domain = said.contains("stay with its own DNS servers");
            ensure!(keeps_domain == (place == inner), "{said}");
            until_resolves(&machine, "plain.shop.svc.cluster.local", plain).await?;
            until_resolves(&machine, "printer.cluster.local", "192.0.2.1").await?;
            until_resolves(&machine, "old.other.svc.cluster.local", "192.0.2.2").await?;
            if !keeps_domain {
                until_resolves(&machine, "db-0.db.shop.svc.cluster.local", "192.0.2.4").await?;
            }
            machines.push(machine);
        }

        // An earlier release has left neither the key nor the file. Its VM keeps the domain after the upgrade.
        let as_upgraded = "pid=$(cat /run/clustermesh-vm.pid); kill -KILL $pid
            while [ -e /proc/$pid/exe ]; do sleep 0.1; done
            sed -i /^cluster_domain/d /etc/clustermesh/vm.toml; rm -f /var/lib/clustermesh/vm/more-names.json";
        machines[2].paste(as_upgraded).await?;
        machines[2].paste(START).await?;

        let listed = a.machines().await?;
        let first = listed.iter().find(|vm| vm["name"] == "db-1");
        let first = first.and_then(|vm| vm["addresses"][0].as_str());
        let first = first.context("db-1 has no address")?;
        for machine in &machines {
            until_resolves(machine, "db-1.a.vm.clusterset.local", first).await?;
        }
        until_resolves(&machines[2], "plain.shop.svc.cluster.local", "192.0.2.3").await?;
        let _vm_serves = machines[0].serve(80)?;
        b.apply(&workload("client", "client")).await?;
        let remote = b.node(0).add_pod(NAMESPACE, "client").await?;
        for pod in [&web, &remote] {
            until("a pod reaches the VM by its name", || async {
                let to = "db-1.a.vm.clusterset.local:80";
                let report = pod
                    .traffic(&["probe", "--to", to, "--attempts", "1"])
                    .await?;
                ensure!(report["by_name"]["db-1"] == 1, "{report}");
                Ok(Some(()))
            })
            .await?;
        }

        let a = lab.cluster_mut(0);
        a.set_agent_settings("[dns]\ncluster_domain = \"corp.test\"\n")
            .await?;
        until_resolves(&machines[0], "plain.shop.svc.corp.test", &vip).await?;
        until_resolves(&machines[0], "plain.shop.svc.cluster.local", "192.0.2.3").await
    })
    .await
}
