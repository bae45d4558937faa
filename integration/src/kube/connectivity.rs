//! `clustermesh connectivity test` passes on healthy clusters, fails under sabotage, and cleans up.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::process::Command;

use super::cluster::KubeCluster;
use super::install::cli;
use super::manifests::NAMESPACE;
use super::rows::{PRODUCT_NAMESPACE, clusters, seconds};
use super::{Scene, family};
use crate::demo::Measured;
use crate::lab::host::{command_in, patience, run};
use crate::lab::process::Process;
use crate::scenario::{until, until_after};

const OF_TESTS: &str = "namespaces --selector=clustermesh.io/connectivity-test";
/// Only pods of this namespace get a cluster DNS.
const WITH_DNS: &str = "with-dns";
/// Only ends a hang of the command, or of its pods' deletion.
const SECONDS_MAX: u64 = 600;
/// For runs in which checks are to fail.
const IMPATIENT: &str = "--check-timeout=15s";

fn command(scene: &Scene, flags: &str) -> Result<Command> {
    let [a, b] = clusters(scene)?;
    let mut command = cli(&scene.tools, a);
    command
        .args(["connectivity", "test", "--to-kubeconfig"])
        .arg(b.kubeconfig())
        .args(flags.split_whitespace());
    Ok(command)
}

/// Runs the command, and checks that its exit code agrees with its report.
async fn report(scene: &Scene, flags: &str) -> Result<Value> {
    let mut command = command(scene, flags)?;
    let running = command.arg("--output=json").kill_on_drop(true).output();
    let output = tokio::time::timeout(patience(SECONDS_MAX), running).await??;
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    let report: Value = serde_json::from_slice(&output.stdout).context(said)?;
    let is_good = report["failed"] == 0 && report["errors"] == json!([]);
    ensure!(
        output.status.success() == is_good && report["passed"] == is_good,
        "{}: {report}",
        output.status
    );
    Ok(report)
}

/// Checks that exactly the `expected` checks have this result. `mtu:a>b` names one with the clusters of its ends.
fn expect(report: &Value, result: &str, expected: &str) -> Result<()> {
    let checks = report["checks"].as_array().context("no checks")?.iter();
    let found: BTreeSet<String> = checks
        .filter(|check| check["result"] == result)
        .map(|check| {
            let first = |field: &str| {
                check[field]
                    .as_str()
                    .and_then(|text| text.split('/').next())
                    .unwrap_or_default()
            };
            format!("{}:{}>{}", first("name"), first("from"), first("to"))
        })
        .collect();
    let expected: BTreeSet<String> = expected.split_whitespace().map(str::to_owned).collect();
    ensure!(
        found == expected && report["errors"] == json!([]),
        "{result}: {found:?}, not {expected:?}: {report}"
    );
    Ok(())
}

async fn until_clean(scene: &Scene) -> Result<()> {
    for cluster in &scene.clusters {
        until_after(SECONDS_MAX, "the test's namespaces are gone", || async {
            let left = cluster
                .kubectl(&format!("get {OF_TESTS} --output=name"))
                .await?;
            Ok(left.is_empty().then_some(()))
        })
        .await?;
    }
    Ok(())
}

pub async fn passes(scene: &Scene) -> Result<Measured> {
    let begun = Instant::now();
    let junit = scene.lab.folder().join("connectivity.xml");
    let mut flags = format!("--junit-file={}", junit.display());
    let mut skipped =
        "encryption:a>a encryption:a>b encryption:b>a encryption:b>b dns:b>svc".to_owned();
    if scene.tools.tests.is_some() {
        // A has a CoreDNS then, which knows only ServiceImports in that domain.
        flags += " --skip=dns-clusterset";
    } else {
        skipped += " dns:a>svc dns-clusterset:a>svc dns-clusterset:b>svc";
    }
    let report = report(scene, &flags).await?;
    let measured = seconds(
        begun,
        &format!(
            "s for {} checks; {} skipped, for DNS and encryption",
            report["ok"], report["skipped"]
        ),
    );
    expect(&report, "failed", "")?;
    expect(&report, "skipped", &skipped)?;
    let xml = std::fs::read_to_string(junit)?;
    ensure!(report["ok"] == xml.matches("<system-out>").count(), "{xml}");
    until_clean(scene).await?;
    Ok(measured)
}

/// Leaves the clusters broken.
pub async fn faults(scene: &Scene) -> Result<Measured> {
    let ([a, b], begun) = (clusters(scene)?, Instant::now());
    ensure!(
        scene.tools.tests.is_none(),
        "this row needs kubelets without clusterDNS; omit CONFORMANCE=1"
    );
    // Without their path probes, agents do not repair a black hole.
    let encrypted = "path_probe_seconds = 0\nencryption.mode = \"all\"\n";
    let secret = format!(
        "create secret docker-registry pull --namespace={PRODUCT_NAMESPACE} --docker-server=localhost:1 --docker-username=u --docker-password=p"
    );
    a.kubectl(&secret).await?;
    let (settings_a, settings_b) = (settings(a).await?, settings(b).await?);
    tokio::try_join!(
        configure(a, encrypted, &settings_a),
        configure(b, encrypted, &settings_b)
    )?;
    b.kubectl("taint nodes --all dedicated=lab:NoSchedule")
        .await?;
    cleans_up(scene).await?;

    let with_dns = format!("--test-namespace={WITH_DNS}");
    let (dns_a, _dns_b) = (start_dns(scene, 0).await?, start_dns(scene, 1).await?);
    let healthy = report(scene, &with_dns).await?;
    expect(&healthy, "failed", "")?;
    expect(&healthy, "skipped", "")?;

    dns_a.stop(Signal::SIGKILL).await?;
    // Otherwise a would cut b off, which now turns encryption off.
    let exempting = format!("{encrypted}encryption.clusters.b = \"off\"\n");
    configure(a, &exempting, &settings_a).await?;
    configure(
        b,
        "path_probe_seconds = 0\npolicy_mode = \"audit\"\n",
        &settings_b,
    )
    .await?;
    run(cli(&scene.tools, a).args(["evacuate", "b"])).await?;
    until_clean(scene).await?;
    expect(
        &report(scene, &format!("{with_dns} {IMPATIENT}")).await?,
        "failed",
        "dns:a>svc dns-clusterset:a>svc global-service:a>svc policy-deny:a>b policy-deny:b>b",
    )?;

    drop_tunnel_in_b(scene, 1000).await?;
    let paths = format!("--test=pod-same-node,pod-cross-node,pod-cross-cluster,mtu {IMPATIENT}");
    let through_b = "mtu:a>b mtu:b>a mtu:b>b";
    expect(&report(scene, &paths).await?, "failed", through_b)?;

    drop_tunnel_in_b(scene, 0).await?;
    let others = format!("--test=service,policy-allow {IMPATIENT}");
    let (paths, others) = tokio::try_join!(report(scene, &paths), report(scene, &others))?;
    expect(
        &paths,
        "failed",
        "pod-cross-node:b>b pod-cross-cluster:a>b pod-cross-cluster:b>a",
    )?;
    expect(&paths, "skipped", through_b)?;
    expect(
        &others,
        "ok",
        "service:a>svc policy-deny:a>a policy-allow:a>a",
    )?;
    until_clean(scene).await?;
    Ok(seconds(
        begun,
        "s; only the sabotaged checks failed, and no namespace is left",
    ))
}

/// Runs that end early remove their own namespaces, and no other.
async fn cleans_up(scene: &Scene) -> Result<()> {
    let [a, _] = clusters(scene)?;
    for signal in [Signal::SIGINT, Signal::SIGTERM] {
        let name = signal.as_str().to_lowercase();
        let log = a.folder().join(format!("connectivity-{name}.log"));
        let test = Process::start(
            &name,
            &mut command(scene, &format!("--test-namespace={name}"))?,
            &log,
        )?;
        let get = format!(
            "get secret/pull pod/server --namespace={name} --output=jsonpath={{..imagePullSecrets[0].name}}"
        );
        let secret = until("the test has a pod", || async {
            Ok(a.kubectl(&get).await.ok())
        })
        .await;
        ensure!(
            secret.with_context(|| test.log_tail())? == "pull",
            "the pod lacks the agents' pull secret"
        );
        let status = test.stop(signal).await?;
        let said = std::fs::read_to_string(&log)?;
        ensure!(
            status.code() == Some(1) && said.contains("interrupted"),
            "{status}: {said}"
        );
    }
    until_clean(scene).await?;
    for (flags, words) in [
        (
            format!("--test-namespace={NAMESPACE}").as_str(),
            "must name a new one",
        ),
        ("--image=localhost:1/absent:1", "cannot pull"),
        ("--node-selector=absent", "matches absent"),
    ] {
        let errors = report(scene, flags).await?["errors"].to_string();
        ensure!(errors.contains(words), "{flags}: {errors}");
    }
    let foreign = a.get(&format!("namespace {NAMESPACE}")).await?;
    ensure!(foreign["status"]["phase"] == "Active", "{foreign}");
    until_clean(scene).await
}

async fn settings(cluster: &KubeCluster) -> Result<String> {
    let get = format!(
        r"get configmap clustermesh-config --namespace={PRODUCT_NAMESPACE} --output=jsonpath={{.data.node\.toml}}"
    );
    cluster.kubectl(&get).await
}

/// Replaces all agents at once by ones with further settings, and with a pull secret. Helm has installed only one of the clusters.
async fn configure(cluster: &KubeCluster, further: &str, settings: &str) -> Result<()> {
    let settings = settings.replacen(
        "encryption.mode = \"off\"",
        "",
        further.matches("encryption.mode").count(),
    );
    let template = json!({"metadata": {"annotations": {"clustermesh.io/settings": further}}, "spec": {"imagePullSecrets": [{"name": "pull"}]}});
    let agents = json!({"spec": {"template": template, "updateStrategy": {"rollingUpdate": {"maxUnavailable": "100%"}}}});
    let config = json!({"data": {"node.toml": format!("{further}{settings}")}});
    let file = cluster.folder().join("patch.json");
    for (object, patch) in [
        ("configmap/clustermesh-config", config),
        ("daemonset/clustermesh-node", agents),
    ] {
        std::fs::write(&file, patch.to_string())?;
        cluster
            .kubectl(&format!(
                "patch {object} --namespace={PRODUCT_NAMESPACE} --patch-file={}",
                file.display()
            ))
            .await?;
    }
    cluster
        .wait(&format!(
            "rollout status daemonset/clustermesh-node --namespace={PRODUCT_NAMESPACE}"
        ))
        .await
}

/// Starts CoreDNS on a node. The lab's kubelets give pods their node's `resolv.conf`, so that gets what a kubelet would write.
async fn start_dns(scene: &Scene, place: usize) -> Result<Process> {
    let (cluster, node) = (&scene.clusters[place], scene.lab.cluster(place).node(0));
    let address = family::node(node);
    for root in cluster.roots()? {
        let file = root.join("etc/resolv.conf");
        // It may be a link, which would lead to this machine's own file.
        std::fs::remove_file(&file)?;
        std::fs::write(
            file,
            format!("search {WITH_DNS}.svc.cluster.local\nnameserver {address}\n"),
        )?;
    }
    // This CoreDNS is no pod. Through kube-proxy it would ask from the node's underlay address, which the resolvers do not serve.
    let get = format!(
        "get endpointslice clustermesh-dns --namespace={PRODUCT_NAMESPACE} --output=jsonpath={{.endpoints[*].addresses[0]}}"
    );
    let resolver = cluster.kubectl(&get).await?;
    let (kubeconfig, context) = (cluster.kubeconfig().display(), cluster.name());
    let corefile = cluster.folder().join("Corefile.connectivity");
    let zones = format!(
        "cluster.local {{
  bind {address}
  kubernetes {{
    kubeconfig {kubeconfig} {context}
  }}
}}
clusterset.local {{
  bind {address}
  forward . {resolver}
}}
"
    );
    std::fs::write(&corefile, zones)?;
    let mut conda = Command::new(scene.tools.scripts.join("../../deploy/conda.sh"));
    let programs = run(conda.arg("coredns=1.8.4"))
        .await
        .context("this row needs micromamba")?;
    let program = Path::new(String::from_utf8(programs.stdout)?.trim()).join("coredns");
    let mut coredns = command_in(node.netns(), None, &program);
    Process::start(
        "coredns",
        coredns.arg("-conf").arg(corefile),
        &cluster.folder().join("coredns.log"),
    )
}

/// Lets the switch of B drop tunnel packets over a size.
async fn drop_tunnel_in_b(scene: &Scene, bytes: u32) -> Result<()> {
    let rules = format!(
        "add table bridge sabotage; add chain bridge sabotage tunnel {{ type filter hook prerouting priority 0; }}; \
         add rule bridge sabotage tunnel udp dport 8472 meta length > {bytes} drop"
    );
    let mut nft = command_in(scene.lab.cluster(1).router_netns(), None, Path::new("nft"));
    run(nft.arg(rules)).await.map(drop)
}
