//! `troubleshoot FROM TO` and `service status` with real agents, whose Hubble port is closed.

use anyhow::{Result, ensure};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{command_in, run_unchecked};
use clustermesh_integration::lab::machine::Machine;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use nix::sys::signal::Signal;
use serde_json::Value;

use super::world::{World, service};

/// Waits for a report that begins with `heading` and contains `word`, with the exit code that belongs to it.
pub(super) async fn until_report(
    cluster: &Cluster,
    line: &str,
    heading: &str,
    word: &str,
) -> Result<()> {
    let arguments = Vec::from_iter(["troubleshoot"].into_iter().chain(line.split(' ')));
    until(&format!("`{line}` is {heading}"), || async {
        let output = cluster.try_cli(&arguments).await?;
        let text = String::from_utf8_lossy(&output.stdout);
        println!("{line}\n{text}");
        ensure!(
            text.starts_with(heading) && text.contains(word),
            "{output:?}"
        );
        ensure!(
            output.status.code() == Some(i32::from(heading != "OK")),
            "{output:?}"
        );
        Ok(Some(()))
    })
    .await
}

fn isolation(direction: &str) -> String {
    format!(
        "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{namespace: shop, name: closed}}, \
         spec: {{podSelector: {{}}, policyTypes: [{direction}]}}}}"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn troubleshoot_names_the_step_at_which_a_call_to_a_peer_fails() -> Result<()> {
    let mut world = World::new(super::config(), "none", &[(1, 1)]).await;
    let (a, b) = (world.lab.cluster(0), world.lab.cluster(1));
    let client = a.node(0).add_pod(NAMESPACE, "client").await?;
    let headless = service("none", "  clusterIP: None\n").replace("name: web", "name: pods");
    for cluster in [a, b] {
        cluster.apply(&headless).await?;
    }
    let call = "shop/client web:80";
    for (line, heading, word) in [
        (call, "OK", "web.shop.svc.clusterset.local is"),
        ("shop/pods", "OK", "20 of 20"),
        ("shop/client pods", "OK", "20 of 20"),
        ("shop/web", "OK", "from shop/client"),
        ("shop/client shop/web-b2:8080", "OK", "20 of 20"),
        (
            "shop/client wbe.shop.svc.clusterset.local.:80",
            "FAILING at dns",
            "knows no name",
        ),
        ("shop/client web:81", "FAILING at service", "80/TCP"),
        ("shop/client shop/web-b2:9", "FAILING at backend", "refuses"),
        (
            "shop/client shop/web-b2:9 --protocol=udp",
            "FAILING at backend",
            "refuses",
        ),
        (
            "shop/web-b2 web:80",
            "UNKNOWN at client",
            "runs in cluster b",
        ),
    ] {
        until_report(a, line, heading, word).await?;
    }
    // Each fault comes earlier on the way than the one before it.
    b.apply(&isolation("Ingress")).await?;
    until_report(a, call, "FAILING at ingress-policy", "in cluster b drops").await?;
    b.set_line_of(1, false).await?;
    until_report(a, call, "FAILING at path", "node n2 of cluster b").await?;
    a.apply(&isolation("Egress")).await?;
    until_report(a, call, "FAILING at egress-policy", "shop/closed").await?;
    world
        .lab
        .cluster_mut(0)
        .node_mut(0)
        .stop_agent(Signal::SIGTERM)
        .await?;
    until_report(
        world.lab.cluster(0),
        call,
        "UNKNOWN at client",
        "not connected",
    )
    .await?;
    drop(client);
    world.remove().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_replica_leads_to_the_agent_and_a_reader_makes_no_pod_send() -> Result<()> {
    let config = LabConfig {
        replicas: 3,
        ..LabConfig::one_cluster(1)?
    };
    let world = World::new(config, "none", &[(0, 0)]).await;
    let a = world.lab.cluster(0);
    let client = a.node(0).add_pod(NAMESPACE, "client").await?;
    let pki = world.lab.folder().join("pki");
    a.issue(&pki.to_string_lossy(), "reader", "reader", &[])
        .await?;
    let as_reader = async |endpoint: &str, line: &str| -> Result<Value> {
        let mut command = command_in(a.router_netns(), None, &a.binaries().join("clustermesh"));
        command
            .current_dir(pki.join(a.name()))
            .args(line.split(' '));
        command.args([
            "--ca=../ca.crt",
            "--cert=reader.crt",
            "--key=reader.key",
            "-ojson",
            "--endpoint",
            endpoint,
        ]);
        Ok(serde_json::from_slice(
            &run_unchecked(&mut command).await?.stdout,
        )?)
    };
    for endpoint in a.endpoints() {
        until(
            "the agent tells its backends, and refuses to send",
            || async {
                let status = as_reader(&endpoint, "service status shop/web").await?;
                ensure!(
                    status["askedNodes"][0] == "n1"
                        && status["backends"][0]["sharePercent"] == 100.0,
                    "{status}"
                );
                for to in ["web", "shop/web"] {
                    let report =
                        as_reader(&endpoint, &format!("troubleshoot shop/client {to}")).await?;
                    ensure!(
                        report["verdict"] == "unknown"
                            && report["cause"].to_string().contains("only operators"),
                        "{report}"
                    );
                }
                Ok(Some(()))
            },
        )
        .await?;
    }
    let sent = "clustermesh_node_diagnoses_total{result=\"sent\"}";
    ensure!(!a.node(0).metrics().await?.contains(sent));
    until_report(a, "shop/client web", "OK", "20 of 20").await?;
    ensure!(a.node(0).metrics().await?.contains(sent));
    drop(client);
    world.remove().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn troubleshoot_uses_the_resolv_conf_of_a_vm_and_of_a_pod() -> Result<()> {
    let config = LabConfig {
        agents_per_cluster: 1,
        ..LabConfig::one_cluster(2)?
    };
    let mut lab = Lab::running(config).await?;
    lab.cluster_mut(0).open_enrolment().await?;
    let world = World::of(lab, "none", &[(0, 0)]).await;
    let a = world.lab.cluster(0);
    let machine = Machine::boot(a.node(1), "db-1").await?;
    let (file, foreign) = (
        machine.root().join("etc/resolv.conf"),
        "nameserver 127.0.0.2\n",
    );
    std::fs::write(&file, foreign)?;
    let join = a
        .run_cli(&[
            "vm", "token", "create", "-n", NAMESPACE, "--labels", "app=db",
        ])
        .await?;
    machine.paste(join.trim()).await?;
    let call = "db-1 web.shop.svc.clusterset.local:80";
    until_report(a, call, "OK", "machine db-1").await?;
    std::fs::write(&file, foreign)?;
    until_report(a, call, "FAILING at dns", "resolver 127.0.0.2").await?;

    // The pod's policy forgets DNS, and only the flow records show that.
    let resolver = a.node(1).underlay_addresses().0;
    std::fs::write(
        a.node(0).folder().join("shop-web-a1.resolv.conf"),
        format!("nameserver {resolver}\n"),
    )?;
    a.apply(&isolation("Egress")).await?;
    until_report(
        a,
        "shop/web-a1 web",
        "FAILING at egress-policy",
        "shop/closed drops DNS queries",
    )
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_responder_diagnoses_evacuates_and_drills_but_changes_nothing_else() -> Result<()> {
    let world = World::new(LabConfig::two_by_two()?, "none", &[(0, 0), (1, 0)]).await;
    let a = world.lab.cluster(0);
    let client = a.node(0).add_pod(NAMESPACE, "client").await?;
    let pki = world.lab.folder().join("pki");
    a.issue(&pki.to_string_lossy(), "responder", "rita", &[])
        .await?;
    std::fs::write(pki.join("a/pod.yaml"), workload("other", "other"))?;
    until_report(a, "shop/client web", "OK", "20 of 20").await?;
    for (line, refusal) in [
        ("troubleshoot shop/client web", ""),
        ("drill b --all --duration 2s", ""),
        ("evacuate b", ""),
        ("evacuate b --undo", ""),
        ("apply -f pod.yaml", "needs an operator"),
        ("delete service shop/web", "needs an operator"),
        ("mesh invite c --group prod", "denied"),
        ("snapshot save copy", "denied"),
        ("ca rotate", "denied"),
    ] {
        let mut command = command_in(a.router_netns(), None, &a.binaries().join("clustermesh"));
        let files = ["--ca=../ca.crt", "--cert=rita.crt", "--key=rita.key"];
        command
            .current_dir(pki.join(a.name()))
            .args(line.split(' '));
        command.args(files).args(["--endpoint", &a.endpoints()[0]]);
        let output = run_unchecked(&mut command).await?;
        let said = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success() == refusal.is_empty() && said.contains(refusal),
            "{line}: {output:?}"
        );
    }
    let history = a.run_cli(&["history", "evacuation"]).await?;
    ensure!(history.contains("rita at "), "{history}");
    drop(client);
    world.remove().await;
    Ok(())
}
