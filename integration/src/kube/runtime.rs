//! A TracingPolicy of Kubernetes, and containers of containerd.

use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::Scene;
use super::cluster::KubeCluster;
use super::images::{TRAFFIC, pack_one};
use super::manifests::NAMESPACE;
use super::rows::{PRODUCT_NAMESPACE, clusters};
use crate::demo::Measured;
use crate::lab::host::run;
use crate::scenario::runtime::{forbidding, policy};
use crate::scenario::until;

const BINARY: &str = "/usr/local/bin/clustermesh-lab-traffic";
const TOOLS: &str = "localhost/clustermesh-lab-tools:1";

async fn cli(cluster: &KubeCluster, program: &Path, line: &str) -> Result<String> {
    let output = run(cluster.outside_command(program).args(line.split(' '))).await?;
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns once the nodes have this policy for the pods of `app`.
async fn enforce(
    cluster: &KubeCluster,
    program: &Path,
    name: &str,
    app: &str,
    spec: Value,
) -> Result<()> {
    let started =
        format!("rollout status daemonset/clustermesh-runtime --namespace={PRODUCT_NAMESPACE}");
    cluster.wait(&started).await?;
    cluster.apply(name, &policy(name, app, spec)).await?;
    until("the policy in the store", || async {
        let stored = cli(cluster, program, "get tracingpolicies").await?;
        Ok(stored.contains(name).then_some(()))
    })
    .await?;
    cli(cluster, program, "status --wait --revisions-only")
        .await
        .map(drop)
}

/// The binary is the first process of two new pods. The policy selects one of them.
pub async fn runtime(scene: &mut Scene) -> Result<Measured> {
    let program = scene.tools.binaries.join("clustermesh");
    let [a, _] = clusters(scene)?;
    enforce(
        a,
        &program,
        "no-traffic",
        "forbidden",
        forbidding(&[BINARY]),
    )
    .await?;
    let pods = ["forbidden", "allowed"].map(|app| {
        let pod = json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"namespace": NAMESPACE, "name": app, "labels": {"app": app}},
            "spec": {"restartPolicy": "Never", "containers": [{"name": app, "image": TRAFFIC, "args": ["--help"]}]}});
        pod.to_string()
    });
    a.apply("traced-pods", &pods.join("\n")).await?;
    for (name, expected) in [("forbidden", 137), ("allowed", 0)] {
        let code = exit_code(a, name).await?;
        ensure!(
            code == expected,
            "the container of {name} ended with {code}"
        );
    }
    let event: Value = serde_json::from_str(
        &cli(a, &program, "events --policy no-traffic --last 1 -o json").await?,
    )?;
    let (matched, process) = (
        &event["process_kprobe"],
        &event["process_kprobe"]["process"],
    );
    ensure!(
        matched["action"] == "KPROBE_ACTION_SIGKILL"
            && process["pod"]["name"] == "forbidden"
            && process["arguments"] == "--help",
        "{event}"
    );
    a.kubectl(&format!(
        "delete pod forbidden allowed --namespace={NAMESPACE}"
    ))
    .await?;
    Ok(Measured::statement(format!(
        "exit code 137 in the selected pod, 0 in the other; `events` names the parent {}",
        matched["parent"]["binary"]
    )))
}

/// The allowlist lacks the sandbox's binary, and runc reads `/etc/passwd` for each container and each probe.
/// One init container runs an unlisted binary, and `containerSelector` leaves it out.
pub async fn rollout(scene: &mut Scene) -> Result<Measured> {
    let program = scene.tools.binaries.join("clustermesh");
    let image = pack_one(
        &scene.tools,
        scene.lab.folder(),
        TOOLS,
        &["tail", "true", "uname"],
        "",
    )
    .await?;
    let [a, _] = clusters(scene)?;
    a.import_image(&image).await?;
    let hook = |call: &str, kind: &str, operator: &str, values: &[&str]| {
        json!({"call": call, "syscall": false, "args": [{"index": 0, "type": kind}], "selectors": [{
            "matchArgs": [{"index": 0, "operator": operator, "values": values}], "matchActions": [{"action": "Sigkill"}]}]})
    };
    let hooks = [
        hook(
            "security_bprm_check",
            "linux_binprm",
            "NotEqual",
            &["/usr/bin/tail", "/usr/bin/true"],
        ),
        hook("security_file_open", "file", "Equal", &["/etc/passwd"]),
    ];
    let others = json!({"key": "name", "operator": "NotIn", "values": ["spared"]});
    let spec = json!({"kprobes": hooks, "containerSelector": {"matchExpressions": [others]}});
    enforce(a, &program, "guarded", "guarded", spec).await?;
    a.apply("guarded-pods", &guarded()).await?;
    let object = format!("deployment/guarded --namespace={NAMESPACE}");
    a.wait(&format!("rollout status {object}")).await?;
    a.kubectl(&format!("rollout restart {object}")).await?;
    a.wait(&format!("rollout status {object}")).await?;
    // kubelet retries, so a rollout alone would hide a rare kill.
    let matches = || cli(a, &program, "events --policy guarded -o json");
    let early = matches().await?;
    ensure!(
        !early.contains("process_kprobe"),
        "the policy matched during the rollouts: {early}"
    );

    for (name, command) in [("unlisted", "uname"), ("reader", "tail /etc/passwd")] {
        let mut pod = guarded_pod(command);
        (pod["apiVersion"], pod["kind"]) = (json!("v1"), json!("Pod"));
        pod["metadata"]["name"] = json!(name);
        pod["spec"]["restartPolicy"] = json!("Never");
        a.apply(name, &pod.to_string()).await?;
        let code = exit_code(a, name).await?;
        ensure!(code == 137, "{command} ended with {code}");
    }
    until("the events of both kills", || async {
        let seen = matches().await?;
        Ok((seen.contains("unlisted") && seen.contains("reader")).then_some(()))
    })
    .await?;
    a.kubectl(&format!(
        "delete pod/unlisted pod/reader configmap/guarded {object}"
    ))
    .await?;
    Ok(Measured::statement(
        "two rollouts without a match; an unlisted binary and a reader of the file end with 137"
            .to_owned(),
    ))
}

fn guarded() -> String {
    let metadata = json!({"namespace": NAMESPACE, "name": "guarded"});
    let accounts = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata,
        "data": {"passwd": "root:x:0:0::/:\n"}});
    let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata, "spec": {
        "replicas": 2, "selector": {"matchLabels": {"app": "guarded"}}, "template": guarded_pod("tail -f /etc/hosts")}});
    format!("{accounts}\n{deployment}")
}

fn guarded_pod(command: &str) -> Value {
    let container = |name: &str, command: &str| {
        json!({"name": name, "image": TOOLS, "command": Vec::from_iter(command.split(' ')),
            "volumeMounts": [{"name": "accounts", "mountPath": "/etc/passwd", "subPath": "passwd"}]})
    };
    let mut app = container("app", command);
    for probe in ["startupProbe", "readinessProbe", "livenessProbe"] {
        app[probe] =
            json!({"exec": {"command": ["true"]}, "periodSeconds": 2, "timeoutSeconds": 30});
    }
    json!({"metadata": {"namespace": NAMESPACE, "labels": {"app": "guarded"}}, "spec": {
        "terminationGracePeriodSeconds": 1, "volumes": [{"name": "accounts", "configMap": {"name": "guarded"}}],
        "initContainers": [container("first", "true"), container("spared", "uname")], "containers": [app]}})
}

async fn exit_code(cluster: &KubeCluster, pod: &str) -> Result<i64> {
    until("the end of the container", || async {
        let pod = cluster.get(&format!("pod {pod}")).await?;
        Ok(pod["status"]["containerStatuses"][0]["state"]["terminated"]["exitCode"].as_i64())
    })
    .await
}
