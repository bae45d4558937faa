//! Runtime security on against off. A cost is the processor time of the pod, which includes the eBPF programs, plus that of
//! `clustermesh-runtime`. Off means that no program is attached.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result, anyhow, ensure};
use clustermesh_api::runtime::process_events_client::ProcessEventsClient;
use clustermesh_api::runtime::{EncodedEvent, FindClientsRequest};
use clustermesh_api::tetragon::fine_guidance_sensors_client::FineGuidanceSensorsClient;
use clustermesh_api::tetragon::{GetEventsRequest, ListTracingPoliciesRequest};
use clustermesh_client::local;
use clustermesh_integration::compare::{Figure, Named, Series, Target, alone};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::scenario::runtime::{copy_of, forbidding, policy, runs, status_of};
use clustermesh_integration::scenario::{NAMESPACE, one_cluster, until, workload};
use nix::sys::signal::Signal;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::cpu;
use crate::paired::{against, require_optimised};

/// Execs of one measurement. Their records fit into the ring buffer.
const EXECS: u32 = 1_000;
const FILES: u32 = 25;
const RESTARTS: usize = 3;

struct Scene {
    /// No policy selects it.
    plain: Pod,
    /// These have 1 and 100 policies.
    one: Pod,
    hundred: Pod,
    forbidden: String,
    build: String,
}

/// A running `clustermesh-runtime`.
struct Runtime {
    process: Process,
    channel: Channel,
}

/// Measures all rows.
///
/// # Errors
/// When something cannot be measured; a missed target is no error.
pub async fn run_all(program: &Path, rounds: u16, execs: u32) -> Result<Vec<Figure>> {
    require_optimised(program)?;
    let mut lab = one_cluster(1).await?;
    let scene = Scene::new(lab.cluster(0)).await?;
    let (mut off, mut on) = (BTreeMap::<_, Series>::new(), BTreeMap::<_, Series>::new());
    for round in 1..=rounds {
        eprintln!("bench: round {round} of {rounds}");
        lab.cluster_mut(0).node_mut(0).set_runtime(false).await?;
        for (id, value) in scene.costs(None).await? {
            off.entry(id).or_default().push(value);
        }
        lab.cluster_mut(0).node_mut(0).set_runtime(true).await?;
        let node = lab.cluster(0).node(0);
        let runtime = Runtime::start(node, program).await?;
        for (id, value) in scene.traced(&runtime).await? {
            on.entry(id).or_default().push(value);
        }
        for (series, has_selector) in [(&mut on, true), (&mut off, false)] {
            let cost = scene.system_call(lab.cluster(0), has_selector).await?;
            series.entry("selector").or_default().push(cost);
        }
        runtime.process.stop(Signal::SIGTERM).await?;
    }
    let node = lab.cluster(0).node(0);
    let passed = scene.restarts(node, program).await?;
    eprintln!("bench: {execs} execs");
    let runtime = Runtime::start(node, program).await?;
    let before = cpu::resident_mib(runtime.process.pid())?;
    for _ in 0..execs.div_ceil(EXECS) {
        repeat(&scene.plain, None, EXECS, "/usr/bin/true $i").await?;
    }
    let grown = (cpu::resident_mib(runtime.process.pid())? - before) * 1.048_576;
    let memory = format!("growth of the resident memory over {execs} execs");
    let named = |id, row, unit| Named { id, row, unit };
    let compared = [
        (
            named("build", "compiling a small C file", "µs"),
            Target::RatioAtMost(1.015),
        ),
        (
            named("exec", "fork and exec of true", "µs"),
            Target::RatioAtMost(1.05),
        ),
        (
            named("exec-kernel", "the same, the pod's time alone", "µs"),
            Target::Report,
        ),
        (
            named("connect", "connections per processor second", "1/s"),
            Target::RatioAtLeast(0.95),
        ),
        (
            named("selector", "a system call beside a containerSelector", "ns"),
            Target::Report,
        ),
    ];
    let mut figures = Vec::from(
        compared.map(|(row, target)| against(row, &on[row.id], "off", &off[row.id], target)),
    );
    figures.extend([
        alone(
            named(
                "exec-runtime",
                "the runtime's time for a fork and exec",
                "µs",
            ),
            &on["exec-runtime"],
            Target::Report,
        ),
        against(
            named("policies", "fork and exec under 100 policies", "µs"),
            &on["100"],
            "one policy",
            &on["1"],
            Target::RatioAtMost(1.1),
        ),
        against(
            named("events", "events through gRPC per processor second", "1/s"),
            &on["events"],
            "the goal",
            &[1e5],
            Target::RatioAtLeast(1.0),
        ),
        alone(
            named("memory", &memory, "MB"),
            &[grown],
            Target::AtMost(32.0),
        ),
        alone(
            named(
                "restarts",
                "forbidden execs that ran during restarts",
                "execs",
            ),
            &[passed],
            Target::AtMost(0.0),
        ),
    ]);
    Ok(figures)
}

impl Runtime {
    /// Returns once the process traces the pods.
    async fn start(node: &Node, program: &Path) -> Result<Self> {
        let process = node.start_runtime_of(program).await?;
        let channel = local::connect(&node.tetragon_socket()).await;
        let channel = channel.map_err(|error| anyhow!(error))?;
        until("the runtime has its policies", || async {
            let mut client = FineGuidanceSensorsClient::new(channel.clone());
            let listed = client
                .list_tracing_policies(ListTracingPoliciesRequest {})
                .await?;
            Ok((listed.get_ref().policies.len() == 101).then_some(()))
        })
        .await?;
        Ok(Self { process, channel })
    }

    /// The events stay encoded. Decoding them in a debug build would take the pod's caches.
    async fn subscribe(&self) -> Result<Streaming<EncodedEvent>> {
        let mut client = FineGuidanceSensorsClient::new(self.channel.clone());
        Ok(client
            .get_events(GetEventsRequest::default())
            .await?
            .into_inner())
    }

    /// Processor time so far, µs. The call makes it read the records that wait for its next poll.
    async fn used(&self) -> Result<f64> {
        let mut client = ProcessEventsClient::new(self.channel.clone());
        client.find_clients(FindClientsRequest::default()).await?;
        Ok(cpu::time(self.process.pid())?.as_secs_f64() * 1e6)
    }
}

/// Processor time so far, µs: of the pod, and of both.
async fn used(pod: &Pod, runtime: Option<&Runtime>) -> Result<[f64; 2]> {
    let text = std::fs::read_to_string(pod.cgroup().join("cpu.stat"))?;
    let of_pod: f64 = text
        .lines()
        .find_map(|line| line.strip_prefix("usage_usec "))
        .context("cpu.stat")?
        .parse()?;
    let of_runtime = match runtime {
        Some(runtime) => runtime.used().await?,
        None => 0.0,
    };
    Ok([of_pod, of_pod + of_runtime])
}

/// Returns [`used`] for one run of the line.
async fn repeat(pod: &Pod, runtime: Option<&Runtime>, count: u32, line: &str) -> Result<[f64; 2]> {
    let before = used(pod, runtime).await?;
    let status = status_of(
        pod,
        &format!("set -e; for i in $(seq {count}); do {line}; done"),
    )
    .await?;
    ensure!(status == Some(0), "{line}: status {status:?}");
    let after = used(pod, runtime).await?;
    Ok([0, 1].map(|of| (after[of] - before[of]) / f64::from(count)))
}

impl Scene {
    async fn new(cluster: &Cluster) -> Result<Self> {
        let node = cluster.node(0);
        let forbidden = copy_of(node, "true", "forbidden").await?;
        let touch = copy_of(node, "touch", "forbidden-touch").await?;
        let mut manifests = ["plain", "one", "hundred"]
            .map(|name| workload(name, name))
            .concat();
        manifests += &policy("one", "one", forbidding(&[&forbidden, &touch]));
        for number in 0..100 {
            let spec = forbidding(&[&format!("{forbidden}-{number}"), &touch]);
            manifests += &format!(
                "---\n{}",
                policy(&format!("many-{number}"), "hundred", spec)
            );
        }
        cluster.apply(&manifests).await?;
        let source = node.folder().join("small.c");
        std::fs::write(
            &source,
            "#include <stdio.h>\n#include <stdlib.h>\nint f(char *s) { return printf(\"%d\", atoi(s)); }\n",
        )?;
        Ok(Self {
            plain: node.add_pod(NAMESPACE, "plain").await?,
            one: node.add_pod(NAMESPACE, "one").await?,
            hundred: node.add_pod(NAMESPACE, "hundred").await?,
            build: format!("cc -O2 -c {0} -o {0}.o", source.display()),
            forbidden,
        })
    }

    /// The rows that are measured on and off.
    async fn costs(&self, runtime: Option<&Runtime>) -> Result<Vec<(&'static str, f64)>> {
        for pod in [&self.one, &self.hundred] {
            let ran = runs(pod, &format!("{}-touch", self.forbidden)).await?;
            ensure!(
                ran == runtime.is_none(),
                "the policies of {} do not follow runtime.enabled",
                pod.name()
            );
        }
        let [_, build] = repeat(&self.plain, runtime, FILES, &self.build).await?;
        let [kernel, exec] = repeat(&self.plain, runtime, EXECS, "/usr/bin/true").await?;
        let to = format!("{}:80", self.one.address(false)?);
        let server = self
            .one
            .start("server", &["spin-serve", "--listen", &to, "--cpu", "0"])
            .await?;
        let [_, before] = used(&self.plain, runtime).await?;
        let report = self
            .plain
            .traffic(&[
                "spin-connect",
                "--to",
                &to,
                "--cpu",
                "1",
                "--millis",
                "1000",
            ])
            .await?;
        let [_, after] = used(&self.plain, runtime).await?;
        server.stop(Signal::SIGTERM).await?;
        let rate = report["connections"].as_f64().context("connections")? * 1e6 / (after - before);
        Ok(vec![
            ("build", build),
            ("exec", exec),
            ("exec-kernel", kernel),
            ("exec-runtime", exec - kernel),
            ("connect", rate),
        ])
    }

    /// All repeated rows, while a client reads every event.
    async fn traced(&self, runtime: &Runtime) -> Result<Vec<(&'static str, f64)>> {
        // Records pile up first, because no loop of execs is as fast as their reader.
        let mut events = runtime.subscribe().await?;
        runtime.process.signal(Signal::SIGSTOP)?;
        repeat(&self.plain, None, EXECS, "/usr/bin/true").await?;
        let before = cpu::time(runtime.process.pid())?;
        runtime.process.signal(Signal::SIGCONT)?;
        let mut received = Vec::new();
        for _ in 0..2 * EXECS {
            received.push(events.message().await?.context("the stream has ended")?);
        }
        let took = cpu::time(runtime.process.pid())?.saturating_sub(before);
        let loss = received
            .iter()
            .map(EncodedEvent::decoded)
            .find(|event| event.parts().is_none());
        ensure!(loss.is_none(), "events were lost: {loss:?}");
        let mut values = vec![("events", f64::from(2 * EXECS) / took.as_secs_f64())];
        tokio::spawn(async move { while let Ok(Some(_)) = events.message().await {} });
        values.extend(self.costs(Some(runtime)).await?);
        for (id, pod) in [("1", &self.one), ("100", &self.hundred)] {
            values.push((
                id,
                repeat(pod, Some(runtime), EXECS, "/usr/bin/true").await?[1],
            ));
        }
        Ok(values)
    }

    /// Returns the time of a trivial system call, ns. Another pod's `containerSelector` adds a program to each.
    async fn system_call(&self, cluster: &Cluster, has_selector: bool) -> Result<f64> {
        let mut spec = forbidding(&[&self.forbidden, &format!("{}-touch", self.forbidden)]);
        if has_selector {
            spec["containerSelector"] = serde_json::json!({"matchLabels": {"name": "app"}});
        }
        cluster.apply(&policy("one", "one", spec)).await?;
        cluster.wait_converged().await?;
        let million_calls = "dd if=/dev/zero of=/dev/null bs=1 count=500000 status=none";
        let [micros, _] = repeat(&self.plain, None, 2, million_calls).await?;
        Ok(micros / 1e3)
    }

    /// Returns how often the forbidden binary ran in a loop, while the process was started and killed.
    async fn restarts(&self, node: &Node, program: &Path) -> Result<f64> {
        let line = format!("while :; do {}; echo $?; done 2>/dev/null", self.forbidden);
        let log = node.folder().join("attempts.log");
        let attempts = Process::start(
            "attempts",
            self.one.command(Path::new("sh")).args(["-c", &line]),
            &log,
        )?;
        for _ in 0..RESTARTS {
            Runtime::start(node, program)
                .await?
                .process
                .stop(Signal::SIGKILL)
                .await?;
        }
        attempts.stop(Signal::SIGKILL).await?;
        let statuses = std::fs::read_to_string(log)?;
        ensure!(statuses.contains("137"), "no attempt was killed");
        // The next process must not begin with these records.
        let last = Runtime::start(node, program).await?;
        last.process.stop(Signal::SIGTERM).await?;
        Ok(statuses.lines().filter(|status| *status == "0").count() as f64)
    }
}
