//! Runtime security: process events, and TracingPolicies in the kernel.

use std::path::Path;

use anyhow::Result;
use clustermesh_api::runtime::{DETAILS_ANNOTATION, command_digest};
use clustermesh_integration::lab::Lab;
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{command_in, run, run_unchecked, sh};
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::scenario::runtime::{
    copy_of, events, forbidding, policy, runs, status_of,
};
use clustermesh_integration::scenario::{NAMESPACE, one_cluster, until, workload};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

/// A node with runtime security, its process, and the pods `web` and `db`.
pub(super) async fn traced() -> Result<(Lab, Process, Pod, Pod)> {
    let mut lab = one_cluster(1).await?;
    lab.cluster_mut(0).node_mut(0).set_runtime(true).await?;
    let cluster = lab.cluster(0);
    let node = cluster.node(0);
    let runtime = node.start_runtime().await?;
    let workloads = [("web", "web"), ("db", "db"), ("late", "web")];
    cluster
        .apply(&workloads.map(|(name, app)| workload(name, app)).concat())
        .await?;
    let (web, db) = (
        node.add_pod(NAMESPACE, "web").await?,
        node.add_pod(NAMESPACE, "db").await?,
    );
    cluster.wait_converged().await?;
    Ok((lab, runtime, web, db))
}

pub(super) async fn enforce(cluster: &Cluster, spec: Value) -> Result<()> {
    cluster.apply(&policy("guard", "web", spec)).await?;
    cluster.wait_converged().await
}

/// Waits for an event that these flags choose and that has this member, and returns the member.
pub(super) async fn event(cluster: &Cluster, flags: &[&str], member: &str) -> Result<Value> {
    until(&format!("{member} with {flags:?}"), || async {
        let seen = events(cluster, flags).await?;
        Ok(seen
            .iter()
            .rev()
            .find_map(|event| event.get(member).cloned()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn each_hook_stops_its_binaries_and_events_stay_text() -> Result<()> {
    let (lab, _runtime, web, db) = traced().await?;
    let cluster = lab.cluster(0);
    let node = cluster.node(0);
    let (bad, good) = (
        copy_of(node, "touch", "bad").await?,
        copy_of(node, "touch", "good").await?,
    );
    let shell = copy_of(node, "sh", "shell").await?;
    let directory = Path::new(&bad).parent().unwrap().display().to_string();
    let script = format!("{directory}/script");
    // The last path is longer than an event keeps.
    let long = format!("{directory}/{}", vec!["d".repeat(200); 15].join("/"));
    let prepare = format!(
        "cd {directory} && ln -s bad link && printf '#!/bin/sh\\n{good} $1\\n' >script && chmod +x script \
         && mkdir -p {long} && cp bad {long}/"
    );
    sh("sh", &["-c", &prepare]).await?;

    enforce(cluster, forbidding(&[&bad, &script])).await?;
    for line in [
        bad.clone(),
        format!("{directory}/link"),
        format!("cd {directory}; ./script"),
    ] {
        assert!(!runs(&web, &line).await?, "{line}");
        assert!(runs(&db, &line).await?, "{line}");
    }
    assert!(runs(&web, &good).await?);
    let killed = event(cluster, &["--policy", "guard"], "process_kprobe").await?;
    assert_eq!(killed["action"], "KPROBE_ACTION_SIGKILL");

    // Only a node knows its kernel's functions. It refuses this policy, and keeps the others.
    let unknown = json!({"kprobes": [{"call": "vfs_no_such_call"}]});
    let file = format!("{directory}/secret");
    let of_file = json!({"kprobes": [{"call": "fd_install", "args": [{"index": 1, "type": "file"}], "selectors": [{
        "matchArgs": [{"index": 1, "operator": "Equal", "values": [file]}], "matchActions": [{"action": "Sigkill"}]}]}]});
    cluster.apply(&policy("unknown", "web", unknown)).await?;
    cluster.apply(&policy("file", "web", of_file)).await?;
    cluster.wait_converged().await?;
    until("the state of each policy", || async {
        let said = cluster.run_cli(&["status"]).await?;
        let has = |policy, state| {
            said.contains(&format!("{NAMESPACE}/{policy} on {}: {state}", node.name()))
        };
        Ok((has("guard", "exact") && has("unknown", "refused: vfs_no_such_call")).then_some(()))
    })
    .await?;
    assert!(!runs(&web, &bad).await?);
    assert_eq!(status_of(&db, &format!("touch {file}")).await?, Some(0));
    assert_eq!(status_of(&web, &format!("cat {file}")).await?, Some(137));
    let opened = event(cluster, &["--policy", "file"], "process_kprobe").await?;
    assert_eq!(opened["args"][0]["file_arg"]["path"], file);

    let kill = json!([{"action": "Sigkill"}]);
    let term = |index: u32, operator: &str, value: &str| json!({"index": index, "operator": operator, "values": [value]});
    let all_but_good = json!([
        term(1, "Prefix", &directory),
        term(1, "NotPostfix", "/good")
    ]);
    let spec = json!({"kprobes": [{"call": "security_bprm_creds_from_file", "args": [{"index": 1, "type": "file"}],
        "selectors": [{"matchArgs": all_but_good, "matchActions": kill}]}]});
    enforce(cluster, spec).await?;
    assert!(!runs(&web, &format!("{long}/bad")).await? && runs(&web, &good).await?);

    let spec = json!({"kprobes": [{"call": "sys_execve", "args": [{"index": 0, "type": "string"}], "selectors": [{
        "matchArgs": [term(0, "Equal", &good)], "matchBinaries": [{"operator": "In", "values": [shell]}],
        "matchActions": kill}]}]});
    enforce(cluster, spec).await?;
    let from_shell = format!("{shell} -c '{good} $0; exit $?'");
    assert!(!runs(&web, &from_shell).await? && runs(&web, &good).await?);

    let spec = json!({"options": [{"name": "policy-mode", "value": "monitor"}], "lsmhooks": [{
        "hook": "bprm_check_security", "args": [{"index": 0, "type": "linux_binprm"}],
        "selectors": [{"matchArgs": [term(0, "Equal", &bad)], "matchActions": kill}]}]});
    enforce(cluster, spec).await?;
    assert!(runs(&web, &bad).await?);
    let monitored = event(cluster, &["--policy", "guard"], "process_lsm").await?;
    assert_eq!(monitored["action"], "KPROBE_ACTION_SIGKILL");
    assert_eq!(monitored["monitored"], true);
    assert_eq!(monitored["args"][0]["linux_binprm_arg"]["path"], bad);

    let odd = copy_of(node, "true", "odd").await?;
    status_of(&db, &format!("{odd} \"$(printf '\\033[2J\\377')\"")).await?;
    let exec = event(cluster, &["--binary", "/odd$"], "process_exec").await?;
    assert_eq!(exec["process"]["arguments"], r"\x1b[2J\xff");
    assert_eq!(exec["process"]["pod"]["name"], "db");
    assert!(
        exec["parent"]["arguments"]
            .as_str()
            .unwrap()
            .contains("printf")
    );

    let shipped = include_str!("../../../../deploy/tracing-policies/privilege-escalation.yaml");
    cluster.apply(shipped).await?;
    cluster.wait_converged().await?;
    let gain = "setpriv --bounding-set -net_raw --inh-caps -all unshare --user true";
    assert_eq!(status_of(&db, gain).await?, Some(0));
    let flags = ["--policy", "privilege-escalation"];
    event(cluster, &flags, "process_tracepoint").await?;

    // Other clusters get an observer's certificate to read flows.
    let (cli, pki) = (
        node.binaries().join("clustermesh"),
        lab.folder().join("pki"),
    );
    let pki = pki.to_str().unwrap();
    let issue = [
        "dev-ca",
        "issue",
        "observer",
        "looker",
        "--cluster",
        "a",
        "--dir",
        pki,
    ];
    sh(cli.to_str().unwrap(), &issue).await?;
    let refused = as_observer(cluster, pki).await?;
    assert!(refused.contains("operator's certificate"), "{refused}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn status_names_pods_whose_containers_lie_outside_their_cgroups() -> Result<()> {
    let (lab, _runtime, web, db) = traced().await?;
    let cluster = lab.cluster(0);
    let strays =
        [&web, &db].map(|pod| format!("{}.slice:cri-containerd:c0de", pod.cgroup().display()));
    for (command, is_named) in [("mkdir", true), ("rmdir", false)] {
        sh(command, &[&strays[0], &strays[1]]).await?;
        until(&format!("`status` after {command}"), || async {
            let said = cluster.run_cli(&["status"]).await?;
            let named = ["web", "db"].map(|name| said.contains(&format!("{NAMESPACE}/{name}")));
            Ok(
                (named == [is_named; 2] && said.contains("cgroup driver") == is_named)
                    .then_some(()),
            )
        })
        .await?;
    }
    Ok(())
}

/// Creates the bundle and the cgroup of a container. Returns the beginning of a line that runs in it.
fn container(node: &Node, pod: &Pod, name: &str, digit: &str) -> Result<String> {
    let id = digit.repeat(64);
    let bundle = node
        .folder()
        .join("containerd/io.containerd.runtime.v2.task/k8s.io")
        .join(&id);
    std::fs::create_dir_all(&bundle)?;
    let annotations =
        json!({"io.kubernetes.cri.container-name": name, "io.kubernetes.cri.image-name": "web:1"});
    std::fs::write(
        bundle.join("config.json"),
        json!({"annotations": annotations}).to_string(),
    )?;
    let cgroup = pod.cgroup().join(id);
    std::fs::create_dir(&cgroup)?;
    Ok(format!("echo $$ >{}/cgroup.procs;", cgroup.display()))
}

/// Starts containers while the runtime runs and while it is down. Only `app` must not run `bad`. Returns the next runtime.
async fn start_new_containers(
    node: &Node,
    pod: &Pod,
    runtime: Process,
    bad: &str,
) -> Result<Process> {
    let start = |entry: &str| {
        tokio::process::Command::new("sh")
            .args(["-c", &format!("{entry} exec {bad} {bad}.ran")])
            .kill_on_drop(true)
            .spawn()
    };
    let known = container(node, pod, "new", "c")?;
    assert!(start(&known)?.wait().await?.success());
    runtime.stop(Signal::SIGKILL).await?;
    let mut side = start(&container(node, pod, "side", "d")?)?;
    let mut app = start(&container(node, pod, "app", "e")?)?;
    for pid in [side.id(), app.id()].into_iter().flatten() {
        let path = format!("/proc/{pid}/status");
        until("a stopped container", || async {
            Ok(std::fs::read_to_string(&path)?
                .contains("(stopped)")
                .then_some(()))
        })
        .await?;
    }
    assert!(start(&known)?.wait().await?.success());
    let runtime = node.start_runtime().await?;
    assert_eq!(side.wait().await?.code(), Some(0));
    assert_eq!(app.wait().await?.code(), None);
    Ok(runtime)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_selects_containers_and_its_failure_spares_the_chosen_pods() -> Result<()> {
    let (mut lab, runtime, web, _) = traced().await?;
    let (cluster, node) = (lab.cluster(0), lab.cluster(0).node(0));
    let bad = copy_of(node, "touch", "bad").await?;
    let (app, side) = (
        container(node, &web, "app", "a")?,
        container(node, &web, "side", "b")?,
    );
    for name in ["side", "app"] {
        let mut spec = forbidding(&[&bad]);
        spec["containerSelector"] = json!({"matchLabels": {"name": name}});
        enforce(cluster, spec).await?;
        assert_eq!(runs(&web, &format!("{app} {bad}")).await?, name != "app");
        assert_eq!(runs(&web, &format!("{side} {bad}")).await?, name != "side");
    }
    let series =
        r#"runtime_policy_events_total{policy="guard",namespace="shop",action="sigkill"} 2"#;
    until(series, || async {
        Ok(node.metrics().await?.contains(series).then_some(()))
    })
    .await?;
    let _runtime = start_new_containers(node, &web, runtime, &bad).await?;

    let refused = json!({"apiVersion": "cilium.io/v1alpha1", "kind": "TracingPolicy", "metadata": {"name": "gone"},
        "spec": {"kprobes": [{"call": "vfs_no_such_call", "selectors": [{"matchActions": [{"action": "Sigkill"}]}]}]}});
    cluster.apply(&refused.to_string()).await?;
    cluster
        .apply(&workload("dns", "dns").replace(NAMESPACE, "kube-system"))
        .await?;
    let probe = command_digest([&b"true"[..], b"probe"].into_iter());
    let details = json!({"owner": ["Deployment", "front"], "containers": {"app": {"imageId": "web@1", "probes": [probe]}}});
    let described = json!({"apiVersion": "clustermesh.io/v1", "kind": "Workload", "spec": {}, "metadata": {"namespace": NAMESPACE,
        "name": "web", "labels": {"app": "web"}, "annotations": {DETAILS_ANNOTATION: details.to_string()}}});
    cluster.apply(&described.to_string()).await?;
    cluster.wait_converged().await?;
    let _dns = node.add_pod("kube-system", "dns").await?;
    let mut late = node.prepare_pod(NAMESPACE, "late").await?;
    late.call_cni("ADD", json!({})).await?.unwrap_err();

    let node = lab.cluster_mut(0).node_mut(0);
    let settings = "runtime.failure_policy = 'ignore'\nruntime.export_stdout = true\nruntime.export_deny_list = '{\"health_check\":true}'";
    node.edit_config(|text| format!("{settings}\n{text}"));
    node.stop_agent(Signal::SIGTERM).await?;
    node.start_agent().await?;
    late.attach().await?;
    let log = node.folder().join("agent.log");
    let exported = until("an exec on standard output", || async {
        for argument in ["probe", "other", "probe", "last"] {
            sh(
                "sh",
                &["-c", &format!("{app} exec /usr/bin/true {argument}")],
            )
            .await?;
        }
        let text = std::fs::read_to_string(&log)?;
        let lines = text
            .lines()
            .filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let execs = Vec::from_iter(lines.map(|of| of["process_exec"]["process"].clone()));
        let find = |argument: &str| execs.iter().find(|of| of["arguments"] == argument);
        assert_eq!(find("probe"), None);
        Ok(find("other").and(find("last")).cloned())
    })
    .await?;
    let (pod, container) = (&exported["pod"], &exported["pod"]["container"]);
    assert_eq!(
        [
            &pod["workload_kind"],
            &pod["workload"],
            &container["image"]["id"]
        ],
        ["Deployment", "front", "web@1"]
    );
    assert!(
        container["pid"].is_u64() && container["start_time"].is_string(),
        "{container}"
    );
    Ok(())
}

/// Asks the node's port for events with the certificate `looker`, and returns the error.
async fn as_observer(cluster: &Cluster, pki: &str) -> Result<String> {
    let node = cluster.node(0);
    let mut curl = command_in(node.netns(), None, Path::new("sh"));
    let url = "https://127.0.0.1:4244/clustermesh.runtime.v1.ProcessEvents/Query";
    let line = format!(
        "printf '\\0\\0\\0\\0\\0' | curl -sSik --http2 --cert {pki}/looker.crt --key {pki}/looker.key \
         -H content-type:application/grpc --data-binary @- {url}"
    );
    let output = run(curl.args(["-c", &line])).await?;
    Ok(String::from_utf8_lossy(&output.stdout).replace("%20", " "))
}

#[tokio::test(flavor = "multi_thread")]
async fn enforcement_outlives_the_process_and_a_full_ring_until_it_is_turned_off() -> Result<()> {
    let (mut lab, runtime, web, db) = traced().await?;
    let cluster = lab.cluster(0);
    let node = cluster.node(0);
    let bad = copy_of(node, "touch", "bad").await?;
    enforce(cluster, forbidding(&[&bad])).await?;
    runtime.stop(Signal::SIGKILL).await?;
    // Exec and exit each carry the long arguments of process and parent: 11 KB in all, of 4 MiB.
    let flood = format!(
        "for i in $(seq 450); do /usr/bin/true {}; done",
        "x".repeat(2_700)
    );
    assert_eq!(status_of(&web, &flood).await?, Some(0));
    assert!(!runs(&web, &bad).await?);
    let quiet = copy_of(node, "true", "quiet").await?;
    status_of(&db, &format!("{quiet} {}", "x".repeat(2_700))).await?;

    let mut late = node.prepare_pod(NAMESPACE, "late").await?;
    let refused = late.call_cni("ADD", json!({})).await?.unwrap_err();
    assert!(
        refused["msg"].as_str().unwrap().contains("guard"),
        "{refused}"
    );
    assert!(
        cluster
            .run_cli(&["status"])
            .await?
            .contains("clustermesh-runtime is not running")
    );

    // One loop runs all through the restart, in which the programs are replaced.
    let (witness, stop) = (format!("{bad}.ran"), format!("{bad}.stop"));
    let mut attempts = web.command(Path::new("sh"));
    attempts.args([
        "-c",
        &format!("until [ -e {stop} ]; do {bad} {witness}; done 2>/dev/null"),
    ]);
    let restart = async {
        let runtime = node.start_runtime().await?;
        late.attach().await?;
        std::fs::write(&stop, "")?;
        anyhow::Ok(runtime)
    };
    let (_, _runtime) = tokio::try_join!(run_unchecked(&mut attempts), restart)?;
    assert!(!Path::new(&witness).exists());
    assert!(!runs(&late, &bad).await?);
    event(cluster, &["--binary", "^$"], "rate_limit_info").await?;
    // The noisy pod has left room for the other one.
    event(cluster, &["--binary", "/quiet$"], "process_exit").await?;
    let log = std::fs::read_to_string(node.folder().join("runtime.log"))?;
    assert!(!log.contains("flows will not name"), "{log}");
    until("the loss in the metrics", || async {
        let page = node.metrics().await?;
        let lost = page.lines().find(|line| line.contains("outcome=\"lost\""));
        Ok(lost.filter(|line| !line.ends_with(" 0")).map(drop))
    })
    .await?;

    // The agent restarts without its server, and still gives a new pod its policy.
    late.cni("DEL").await?;
    lab.cluster_mut(0).stop_server(Signal::SIGKILL).await?;
    lab.cluster_mut(0).node_mut(0).set_runtime(true).await?;
    late.attach().await?;
    assert!(!runs(&late, &bad).await? && !runs(&web, &bad).await?);

    lab.cluster_mut(0).restart_server().await?;
    lab.cluster_mut(0).node_mut(0).set_runtime(false).await?;
    assert!(!lab.cluster(0).node(0).runtime_pins().exists());
    until("the binary runs, and `status` says why", || async {
        let said = lab.cluster(0).run_cli(&["status"]).await?;
        Ok((said.contains("runtime.enabled is off") && runs(&web, &bad).await?).then_some(()))
    })
    .await
}
