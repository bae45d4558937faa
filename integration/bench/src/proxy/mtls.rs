//! A new connection through a pooled tunnel, beside one with a TLS handshake of its own between two HAProxies.
//!
//! Both ways cross the same two nodes, verify both certificates, and count the processor time of both ends.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use clustermesh_integration::compare::{Figure, Series, Target};
use clustermesh_integration::lab::host::run as output_of;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::gateway::Certificate;
use clustermesh_integration::scenario::mtls::{add_pod, issue_svids};
use clustermesh_integration::scenario::until;

use super::load::{Counts, ROUND_SECONDS};
use super::scene::{HTTP1_PORT, Processor, TLS_PORT, start_proxy};
use super::{Programs, Run, cpu, named};
use crate::paired::against;

pub(super) const ID: &str = "mtls-connection";

/// The part of the configuration that both HAProxies have.
const COMMON: &str = "global
    nbthread 1
    maxconn 4096
defaults
    mode tcp
    timeout connect 5s
    timeout client 60s
    timeout server 60s
listen relay
";
const VERIFY: &str = "ssl crt ./relay.pem ca-file ./relay.pem verify required force-tlsv13";

/// One way from a client to nginx.
struct Way<'a> {
    name: &'a str,
    client: &'a Pod,
    to: &'a Pod,
    relays: &'a [Process; 2],
}

pub(super) async fn measure(run: &Run<'_>, programs: &Programs) -> Result<Figure> {
    let config = LabConfig {
        agents_per_cluster: 0,
        ..LabConfig::one_cluster(2)?
    };
    (run.progress)("building a cluster with mTLS");
    Lab::within(config, async |lab| measure_in(lab, run, programs).await).await
}

async fn measure_in(lab: &mut Lab, run: &Run<'_>, programs: &Programs) -> Result<Figure> {
    lab.start().await?;
    issue_svids(lab.cluster_mut(0), "").await?;
    for index in 0..2 {
        let node = lab.cluster_mut(0).node_mut(index);
        node.edit_config(|text| format!("{text}\n[hubble]\nenabled = true\n"));
        node.start_agent_of(&programs.agent).await?;
    }
    let (cluster, folder) = (lab.cluster(0), lab.folder());
    let proxies = [
        start_proxy(cluster.node(0), &programs.proxy).await?,
        start_proxy(cluster.node(1), &programs.proxy).await?,
    ];
    let web = add_pod(cluster, 0, "web", "web", "strict").await?;
    let api = add_pod(cluster, 1, "api", "api", "permissive").await?;
    let plain = add_pod(cluster, 0, "plain", "plain", "").await?;
    let near = add_pod(cluster, 0, "near", "plain", "").await?;
    let far = add_pod(cluster, 1, "far", "plain", "").await?;
    cluster.wait_converged().await?;

    let start = |pod: &Pod, processor: Processor, program: &Path, flags: &[&str], text: &str| {
        let file = folder.join(format!("{}.conf", pod.name()));
        std::fs::write(&file, text)?;
        let mut command = processor.pin(pod.command(Path::new("taskset")));
        command.arg(std::path::absolute(program)?).args(flags);
        command.arg(&file).current_dir(folder);
        Process::start(pod.name(), &mut command, &file.with_extension("log"))
    };
    let (flags, text) = (["-p", ".", "-c"], include_str!("nginx.conf"));
    let _nginx = start(&api, Processor::Load, &programs.nginx, &flags, text)?;
    let Certificate { chain, key, .. } = Certificate::new("relay")?;
    std::fs::write(folder.join("relay.pem"), chain + &key)?;
    let haproxy = |pod: &Pod, bind: String, server: String| {
        let text = format!("{COMMON}    bind :{bind}\n    server next {server}\n");
        start(
            pod,
            Processor::Proxy,
            &programs.haproxy,
            &["-db", "-f"],
            &text,
        )
    };
    let (of_far, of_api) = (far.address(false)?, api.address(false)?);
    let haproxies = [
        haproxy(
            &near,
            HTTP1_PORT.to_string(),
            format!("{of_far}:{TLS_PORT} {VERIFY} no-ssl-reuse"),
        )?,
        haproxy(
            &far,
            format!("{TLS_PORT} {VERIFY} no-tls-tickets"),
            format!("{of_api}:{HTTP1_PORT}"),
        )?,
    ];
    let ways = [
        ("ours", &web, &api, &proxies),
        ("HAProxy, with a handshake each", &plain, &near, &haproxies),
    ];
    let ways = ways.map(|(name, client, to, relays)| Way {
        name,
        client,
        to,
        relays,
    });
    for way in &ways {
        let ready = until(way.name, || async { way.micros(1).await.map(Some) }).await;
        ready.map_err(|error| error.context(way.relays[0].log_tail()))?;
    }
    let mut series = [Series::default(), Series::default()];
    for round in 0..run.rounds {
        for place in [round % 2, 1 - round % 2] {
            let (way, number) = (&ways[place], round + 1);
            (run.progress)(&format!(
                "mTLS: round {number} of {}, {}",
                run.rounds, way.name
            ));
            series[place].push(way.micros(ROUND_SECONDS).await?);
        }
    }
    let row = "both proxies' processor time for a new connection with mTLS";
    Ok(against(
        named(ID, row, "µs"),
        &series[0],
        ways[1].name,
        &series[1],
        Target::RatioAtMost(0.25),
    ))
}

impl Way<'_> {
    /// The relays' processor time for a connection with one request.
    async fn micros(&self, seconds: u64) -> Result<f64> {
        let used =
            || -> Result<Duration> { self.relays.iter().map(|of| cpu::time(of.pid())).sum() };
        let mut command = Processor::Load.pin(self.client.command(Path::new("taskset")));
        command.args([
            "wrk",
            "-t1",
            "-c16",
            "--timeout=10",
            "-H",
            "Connection: close",
        ]);
        command.arg(format!("--duration={seconds}"));
        command.arg(format!("http://{}:{HTTP1_PORT}/", self.to.address(false)?));
        let before = used()?;
        let output = output_of(&mut command).await?;
        let report = String::from_utf8_lossy(&output.stdout);
        let counts = Counts::read(&report)?;
        let logs = || self.relays.each_ref().map(Process::log_tail).join("\n");
        ensure!(counts.failed == 0.0, "{}: {report}\n{}", self.name, logs());
        Ok((used()? - before).as_secs_f64() * 1e6 / counts.answered)
    }
}
