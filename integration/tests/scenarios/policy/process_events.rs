//! Process events as operators use them: context, flows, exports, learned policies, VMs and peers.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result, ensure};
use clustermesh_api::otlp::logs_service_server::{LogsService, LogsServiceServer};
use clustermesh_api::otlp::{ExportLogsServiceRequest, ExportLogsServiceResponse};
use clustermesh_api::runtime::QueryRequest;
use clustermesh_api::runtime::process_events_client::ProcessEventsClient;
use clustermesh_client::local;
use clustermesh_integration::lab::host::{command_in, run, sh};
use clustermesh_integration::lab::machine::{Machine, TOOLS};
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::runtime::{
    copy_of, events, forbidding, policy, runs, status_of,
};
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use futures_util::StreamExt as _;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tonic::{Request, Response, Status};

use super::runtime::{event, traced};
use super::traces::collector_port;
use super::visibility::flows;

pub(super) fn json_lines(text: &str) -> Result<Vec<Value>> {
    text.lines()
        .map(|line| serde_json::from_str(line).with_context(|| line.to_owned()))
        .collect()
}

/// Creates the cgroup and the bundle of a container `app`, as containerd does. Returns a line that moves a shell there.
pub(super) fn container(node: &Node, pod: &Pod) -> Result<String> {
    let id = "c0de".repeat(16);
    let cgroup = pod.cgroup().join(format!("cri-containerd-{id}.scope"));
    let bundle = node
        .folder()
        .join("containerd/io.containerd.runtime.v2.task/k8s.io")
        .join(id);
    std::fs::create_dir(&cgroup)?;
    std::fs::create_dir_all(&bundle)?;
    let annotations =
        json!({"io.kubernetes.cri.container-name": "app", "io.kubernetes.cri.image-name": "web:1"});
    std::fs::write(
        bundle.join("config.json"),
        json!({"annotations": annotations}).to_string(),
    )?;
    Ok(format!("echo $$ > {}/cgroup.procs", cgroup.display()))
}

#[tokio::test(flavor = "multi_thread")]
async fn strace_sees_the_same_execs_and_exits() -> Result<()> {
    let (lab, _runtime, web, _) = traced().await?;
    let (cluster, node) = (lab.cluster(0), lab.cluster(0).node(0));
    let traces = tempfile::tempdir()?;
    let script = "for i in $(seq 20); do (/usr/bin/expr $i % 2 | cat; exit $i) & done; wait; env nice /none; /usr/bin/true";
    let mut strace = web.command(Path::new("strace"));
    strace
        .args(["-ff", "-e", "trace=execve", "-o"])
        .arg(traces.path().join("of"));
    run(strace.args(["sh", "-c", script])).await?;
    let (mut witnessed, mut pids) = (BTreeSet::new(), BTreeSet::new());
    for file in std::fs::read_dir(&traces)? {
        let path = file?.path();
        let pid: u64 = path.extension().unwrap().to_str().unwrap().parse()?;
        pids.insert(pid);
        for line in std::fs::read_to_string(&path)?.lines() {
            if line.starts_with("execve(") && line.ends_with("= 0") {
                witnessed.insert((pid, line.split('"').nth(1).unwrap().to_owned()));
            } else if let Some(status) = line.strip_prefix("+++ exited with ") {
                witnessed.insert((pid, status.replace(" +++", "")));
            }
        }
    }
    assert!(witnessed.len() > 100, "{witnessed:?}");
    let of_strace = event(cluster, &["--binary", "/strace$"], "process_exec").await?;
    let all = until("the exit of strace", || async {
        let all = events(cluster, &["--last", "1000"]).await?;
        let is_last =
            |of: &Value| of["process_exit"]["process"]["pid"] == of_strace["process"]["pid"];
        Ok(all.iter().any(is_last).then_some(all))
    })
    .await?;
    let mut ours = Vec::from_iter(all.iter().filter_map(|response| {
        assert_eq!(response["node_name"], node.name());
        let (of, what) = match (response.get("process_exec"), &response["process_exit"]) {
            (Some(of), _) => (of, of["process"]["binary"].as_str()?.to_owned()),
            (None, of) => (of, of["status"].as_u64().unwrap_or(0).to_string()),
        };
        assert_eq!(of["process"]["pod"]["name"], "web");
        Some((
            of["process"]["pid"]
                .as_u64()
                .filter(|pid| pids.contains(pid))?,
            what,
        ))
    }));
    ours.sort();
    assert_eq!(ours, Vec::from_iter(witnessed));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn events_have_their_context_after_a_restart_and_a_learned_policy_allows_what_ran()
-> Result<()> {
    let (lab, runtime, _, db) = traced().await?;
    let (cluster, node) = (lab.cluster(0), lab.cluster(0).node(0));
    let pod = node.add_pod(NAMESPACE, "late").await?;
    let (outer, inner) = (
        copy_of(node, "sh", "outer").await?,
        copy_of(node, "sh", "inner").await?,
    );
    let (known, new) = (
        copy_of(node, "touch", "known").await?,
        copy_of(node, "touch", "new").await?,
    );
    let pipe = format!("{known}.pipe");
    let line = format!(
        "cd /usr/lib; mkfifo {pipe}; {}; exec {outer} -c '{inner} -c \"read x < {pipe}; ({known} {pipe}; :); :\"; :'",
        container(node, &pod)?
    );
    let _shells = Process::start(
        "shells",
        pod.command(Path::new("sh")).args(["-c", &line]),
        &node.folder().join("shells"),
    )?;
    event(cluster, &["--binary", "/inner$"], "process_exec").await?;
    runtime.stop(Signal::SIGKILL).await?;
    let _runtime = node.start_runtime().await?;

    let _page = Process::start(
        "ui",
        &mut cluster.cli(&["ui", "--no-token"])?,
        &lab.folder().join("ui.log"),
    )?;
    let tree = until("the page's process tree", || async {
        let mut curl = command_in(cluster.router_netns(), None, Path::new("curl"));
        let answer = run(curl.args([
            "-sS",
            "--noproxy",
            "*",
            "http://127.0.0.1:9968/api/processes?workload=shop%2Fweb",
        ]))
        .await?;
        let answer: Value = serde_json::from_slice(&answer.stdout)?;
        Ok(answer["processes"]
            .as_array()
            .filter(|rows| !rows.is_empty())
            .cloned())
    })
    .await?;
    let tree = Value::from_iter(
        tree.iter()
            .map(|row| json!([row["container"], row["depth"], row["binary"]])),
    );
    assert_eq!(tree, json!([["app", 0, outer], ["app", 1, inner]]));
    let table = cluster.run_cli(&["runtime", "tree", "shop/web"]).await?;
    assert!(
        table.trim_end().ends_with(&format!("    {inner}")),
        "{table}"
    );

    std::fs::write(&pipe, "\n")?;
    for kind in ["process_exec", "process_exit"] {
        let seen = event(
            cluster,
            &[
                "--binary",
                "/known$",
                "--ancestor",
                "/outer$",
                "--container",
                "^app$",
            ],
            kind,
        )
        .await?;
        // The parent is a subshell, which has no exec event.
        let ancestors = Value::from_iter(
            seen["ancestors"]
                .as_array()
                .unwrap()
                .iter()
                .map(|of| of["binary"].clone()),
        );
        assert_eq!(ancestors, json!([inner, outer]));
        assert_eq!(
            seen["parent"]["parent_exec_id"],
            seen["ancestors"][0]["exec_id"]
        );
        assert_eq!(seen["process"]["cwd"], "/usr/lib");
        let of = &seen["process"]["pod"];
        assert_eq!(
            [
                &of["name"],
                &of["workload"],
                &of["container"]["image"]["name"]
            ],
            ["late", "web", "web:1"]
        );
    }

    assert!(runs(&pod, &known).await? && runs(&db, &new).await?);
    let learn = ["runtime", "learn", "shop/web", "--enforce"];
    let (monitored, enforced) = (
        cluster.run_cli(&learn[..3]).await?,
        cluster.run_cli(&learn).await?,
    );
    println!("{table}{monitored}");
    cluster.apply(&enforced).await?;
    cluster.wait_converged().await?;
    assert!(runs(&pod, &known).await? && !runs(&pod, &new).await? && runs(&db, &new).await?);
    assert_eq!(
        cluster.run_cli(&learn).await?,
        enforced,
        "a killed binary is not learned"
    );
    cluster.apply(&monitored).await?;
    cluster.wait_converged().await?;
    assert!(runs(&pod, &new).await?);
    Ok(())
}

#[derive(Clone, Default)]
struct Collector(Arc<Mutex<String>>);

#[tonic::async_trait]
impl LogsService for Collector {
    async fn export(
        &self,
        request: Request<ExportLogsServiceRequest>,
    ) -> Result<Response<ExportLogsServiceResponse>, Status> {
        self.0
            .lock()
            .unwrap()
            .push_str(&format!("{:?}", request.get_ref()));
        Ok(Response::new(ExportLogsServiceResponse::default()))
    }
}

const ONLY_PORT_80: &str = "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {namespace: shop, name: db}
spec: {podSelector: {matchLabels: {app: db}}, ingress: [{ports: [{port: 80}]}]}
";

#[tokio::test(flavor = "multi_thread")]
async fn flows_name_their_client_and_exports_hide_secrets() -> Result<()> {
    let mut lab = Lab::build(LabConfig::one_cluster(2)?).await?;
    let [of_events, of_flows] = ["events.json", "flows.json"].map(|name| lab.folder().join(name));
    let settings = format!(
        "export_file = {of_flows:?}\n[runtime]\nenabled = true\nredact = ['--password=(\\S+)']\n\
         export_file = {of_events:?}\notlp = 'http://127.0.0.1:4317'\n"
    );
    for (index, more) in [settings.as_str(), ""].into_iter().enumerate() {
        lab.cluster_mut(0)
            .node_mut(index)
            .edit_config(|text| format!("{text}\n[hubble]\nenabled = true\n{more}"));
    }
    let collector = Collector::default();
    let server =
        tonic::transport::Server::builder().add_service(LogsServiceServer::new(collector.clone()));
    tokio::spawn(server.serve_with_incoming(collector_port(&lab).await));
    let _runtime = lab.cluster(0).node(0).start_runtime().await?;
    lab.start().await?;
    let (cluster, node) = (lab.cluster(0), lab.cluster(0).node(0));
    cluster
        .apply(
            &[
                &*workload("web", "web"),
                &*workload("db", "db"),
                ONLY_PORT_80,
            ]
            .concat(),
        )
        .await?;
    let (web, db) = (
        node.add_pod(NAMESPACE, "web").await?,
        cluster.node(1).add_pod(NAMESPACE, "db").await?,
    );
    cluster.wait_converged().await?;
    let dial = copy_of(node, "bash", "dial").await?;
    let mut clients = Vec::new();
    for (v6, port, seen_by) in [
        (false, "80", "a/n1"),
        (true, "80", "a/n1"),
        (false, "81", "a/n2"),
        (true, "81", "a/n2"),
    ] {
        let line = format!("exec 3<>/dev/tcp/{}/{port}", db.address(v6)?);
        let client = Process::start(
            "dial",
            web.command(Path::new(&dial)).args(["-c", &line]),
            &node.folder().join("dial.log"),
        )?;
        let expected = json!({"binary": dial, "pid": client.pid().as_raw()});
        clients.push(client);
        until(&format!("a flow of {seen_by} for {line}"), || async {
            let seen = flows(&lab, &["--port", port]).await?;
            Ok(seen
                .into_iter()
                .find(|of| of["client_process"] == expected && of["node_name"] == seen_by))
        })
        .await?;
    }
    let exported = |file: &Path| json_lines(&std::fs::read_to_string(file)?);
    until(
        "the client in a line of text and in an exported flow",
        || async {
            let drops = cluster
                .run_cli(&["flows", "--dropped", "--port", "81"])
                .await?;
            ensure!(
                drops.contains(&format!("client {dial}, pid {}", clients[3].pid())),
                "{drops}"
            );
            status_of(
                &web,
                &format!("bash -c 'exec 3<>/dev/tcp/{}/80'", db.address(false)?),
            )
            .await?;
            Ok(exported(&of_flows)?
                .into_iter()
                .find(|of| of["flow"]["client_process"]["binary"] == "/usr/bin/bash"))
        },
    )
    .await?;

    // The export continues with the events that came while the agent was down.
    lab.cluster_mut(0)
        .node_mut(0)
        .stop_agent(Signal::SIGTERM)
        .await?;
    status_of(&web, "sh -c '/usr/bin/true --password=sesame -v; :'").await?;
    lab.cluster_mut(0).node_mut(0).start_agent().await?;
    until("the event in both exports", || async {
        let (lines, logs) = (exported(&of_events)?, collector.0.lock().unwrap().clone());
        assert!(!format!("{lines:?}{logs}").contains("sesame"));
        let count = |field: &str, value: &str| {
            lines
                .iter()
                .filter(|of| of["process_exec"]["process"][field] == value)
                .count()
        };
        assert!(
            count("binary", &dial) <= clients.len(),
            "events are repeated"
        );
        ensure!(
            count("arguments", "--password=***** -v") == 1 && logs.contains("--password=***** -v")
        );
        let page = lab.cluster(0).node(0).metrics().await?;
        Ok(page
            .contains(r#"sent_process_events_total{outcome="taken"}"#)
            .then_some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn exports_resume_after_restarts_and_announce_what_is_gone() -> Result<()> {
    let (mut lab, runtime, web, _) = traced().await?;
    let directory = lab.folder().join("export");
    let file = directory.join("events.json");
    let settings =
        format!("runtime.export_file = {file:?}\nruntime.otlp = 'http://127.0.0.1:4317'\n");
    let node = lab.cluster_mut(0).node_mut(0);
    node.edit_config(|text| format!("{settings}{text}"));
    node.stop_agent(Signal::SIGTERM).await?;
    node.start_agent().await?;
    let flood = |name: &str| format!("for i in $(seq 200); do /usr/bin/true {name}-$i-; done");
    let failures = |lab: &Lab| {
        let log = std::fs::read_to_string(lab.cluster(0).node(0).folder().join("agent.log"));
        log.map(|log| {
            [
                "process events are not written",
                "does not take process events",
            ]
            .map(|text| log.contains(text))
        })
    };

    // Directory and collector are missing, so the agent has these events in hand when it is killed.
    status_of(&web, &flood("first")).await?;
    until("both exports fail", || async {
        Ok((failures(&lab)? == [true; 2]).then_some(()))
    })
    .await?;
    lab.cluster_mut(0)
        .node_mut(0)
        .stop_agent(Signal::SIGKILL)
        .await?;
    std::fs::create_dir(&directory)?;
    let collector = Collector::default();
    let server =
        tonic::transport::Server::builder().add_service(LogsServiceServer::new(collector.clone()));
    tokio::spawn(server.serve_with_incoming(collector_port(&lab).await));
    lab.cluster_mut(0).node_mut(0).start_agent().await?;
    let exported = || {
        anyhow::Ok([
            std::fs::read_to_string(&file)?,
            collector.0.lock().unwrap().clone(),
        ])
    };
    until("the queued events in both exports", || async {
        let has_all = |text: &String| {
            (1..=200).all(|number| text.matches(&format!("first-{number}-")).count() >= 2)
        };
        Ok(exported()?.iter().all(has_all).then_some(()))
    })
    .await?;
    let all = events(lab.cluster(0), &["--last", "1000"]).await?;
    until("each event once in the file", || async {
        let lines = json_lines(&exported()?[0])?;
        Ok(
            (lines.len() == all.len() && all.iter().all(|event| lines.contains(event)))
                .then_some(()),
        )
    })
    .await?;

    // These events end with the process, before the agent has asked for them.
    lab.cluster_mut(0)
        .node_mut(0)
        .stop_agent(Signal::SIGTERM)
        .await?;
    status_of(&web, &flood("second")).await?;
    let channel = local::connect(&lab.cluster(0).node(0).tetragon_socket())
        .await
        .unwrap();
    let query = QueryRequest {
        last: u64::MAX,
        ..QueryRequest::default()
    };
    let kept = ProcessEventsClient::new(channel)
        .query(query)
        .await?
        .into_inner();
    let gone = kept.count().await - all.len();
    assert!(gone >= 400, "{gone}");
    runtime.stop(Signal::SIGKILL).await?;
    let _runtime = lab.cluster(0).node(0).start_runtime().await?;
    lab.cluster_mut(0).node_mut(0).start_agent().await?;
    status_of(&web, "/usr/bin/true third").await?;
    until("the announcement in both exports", || async {
        let [lines, logs] = exported()?;
        ensure!(
            lines.contains("third") && logs.contains("third") && logs.contains("rate_limit_info")
        );
        let lines = json_lines(&lines)?;
        assert_eq!(
            lines[all.len()]["rate_limit_info"]["number_of_dropped_process_events"],
            gone.to_string()
        );
        let page = lab.cluster(0).node(0).metrics().await?;
        let lost = page
            .lines()
            .find_map(|line| line.split_once(r#"sent_process_events_total{outcome="lost"} "#));
        // Each export counts them.
        Ok((lost.context("no loss")?.1.parse::<usize>()? >= 2 * gone).then_some(()))
    })
    .await
}

/// The machine's `/sys/fs/cgroup` is a cgroup of this lab, so nothing else on the host is traced.
#[tokio::test(flavor = "multi_thread")]
async fn a_vm_reports_its_units_and_a_peer_gets_no_arguments() -> Result<()> {
    let mut lab = Lab::running(LabConfig {
        agents_per_cluster: 1,
        ..LabConfig::two_by_two()?
    })
    .await?;
    lab.cluster_mut(1).open_enrolment().await?;
    lab.cluster_mut(1)
        .set_agent_settings("[runtime]\nenabled = true\nshare = 'events'\n")
        .await?;
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    let machine = Machine::boot(b.node(1), "db-1").await?;
    let mut command = machine.command(&format!("{TOOLS}/clustermesh-runtime"));
    let runtime = Process::start(
        "the VM's runtime",
        &mut command,
        &lab.folder().join("vm-runtime.log"),
    )?;
    machine
        .paste(
            &b.run_cli(&[
                "vm", "token", "create", "-n", NAMESPACE, "--labels", "app=db",
            ])
            .await?,
        )
        .await?;
    machine
        .paste("cp /usr/bin/true /root/bad; mkdir -p /sys/fs/cgroup/system.slice/db.service")
        .await?;
    // The lab's machine is a chroot, which paths ignore.
    let bad = b.node(1).folder().canonicalize()?.join("machine/root/bad");
    b.apply(&policy("guard", "db", forbidding(&[bad.to_str().unwrap()])))
        .await?;
    let line = "echo $$ > /sys/fs/cgroup/system.slice/db.service/cgroup.procs; sh -c '/root/bad sesame; echo $?'; :";
    let killed = until("the policy kills", || async {
        Ok((machine.paste(line).await? == "137\n").then_some(()))
    });
    killed.await.with_context(|| runtime.log_tail())?;
    let query = ["events", "--policy", "guard", "--last", "1", "-o", "json"];
    let own = until("its event", || async {
        Ok(json_lines(&b.run_cli(&query).await?)?.pop())
    })
    .await?;
    let process = &own["process_kprobe"]["process"];
    let pod = &process["pod"];
    assert_eq!(
        [
            &own["cluster_name"],
            &pod["name"],
            &pod["workload"],
            &pod["container"]["name"],
            &process["arguments"]
        ],
        ["b", "db-1", "db", "db.service", "sesame"]
    );

    let (cli, pki) = (
        b.binaries().join("clustermesh"),
        b.authority()?.display().to_string(),
    );
    sh(
        cli.to_str().unwrap(),
        &[
            "dev-ca",
            "issue",
            "reader",
            "of-a",
            "--cluster",
            "b",
            "--dir",
            &pki,
        ],
    )
    .await?;
    let (file, endpoint) = (format!("{pki}/b.env"), b.endpoints().join(","));
    std::fs::write(
        &file,
        format!(
            "CLUSTERMESH_ENDPOINT={endpoint}\nCLUSTERMESH_CA=ca.crt\nCLUSTERMESH_CERT=of-a.crt\nCLUSTERMESH_KEY=of-a.key"
        ),
    )?;
    let shared = a
        .run_cli(&[&query[..], &["--also", &file]].concat())
        .await?;
    assert!(
        shared.contains("db.service") && shared.contains("ancestors"),
        "{shared}"
    );
    assert!(
        !shared.contains("sesame") && !shared.contains("\"args\""),
        "{shared}"
    );
    let refused = a
        .run_cli(&["events", "--also", &file, "--arguments", "^s"])
        .await
        .unwrap_err();
    assert!(
        format!("{refused:#}").contains("hides arguments"),
        "{refused:#}"
    );
    machine
        .paste("clustermesh-vm leave && test ! -e /sys/fs/bpf/clustermesh-runtime")
        .await?;
    Ok(())
}
