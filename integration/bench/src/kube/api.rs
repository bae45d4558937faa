//! An API server of Kubernetes on our store, and on etcd. `curl` is its client, which takes little from the measured
//! processes.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

use super::Options;
use crate::paired::against;
use clustermesh_integration::compare::{Figure, Named, Series, Target};
use clustermesh_integration::judges::programs::{ETCD_VERSION, Programs};
use clustermesh_integration::kube::Tools;
use clustermesh_integration::kube::control_plane::{
    ControlPlane, STORE, TOKEN, start_api_server, start_store,
};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::command_in;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};

/// Rows of this part.
pub(super) const IDS: [&str; 3] = ["api-create", "api-list", "api-watch"];

/// Clients that create objects at the same time, each over a connection of its own.
const WRITERS: u32 = 16;
/// Text in each object, bytes.
const TEXT_BYTES: u16 = 500;
/// Lists of one round, one after the other.
const LISTS: u16 = 3;
/// Longest time for a client to create its objects.
pub(super) const CREATE_MAX: Duration = Duration::from_secs(1_800);
/// Longest wait for any other answer, or for the next event.
pub(super) const ANSWER_MAX: Duration = Duration::from_secs(120);
/// Address of etcd for its replicas.
const PEERS: &str = "http://127.0.0.1:3390";
/// The API server has no cache of the measured objects, which would answer in place of the store. It keeps old revisions,
/// from which the watch begins.
const ARGUMENTS: [&str; 2] = [
    "--watch-cache-sizes=configmaps#0",
    "--etcd-compaction-interval=0",
];
/// Beginning of an event.
const ADDED: &[u8] = br#"{"type":"ADDED""#;

/// Measures the rows.
///
/// # Errors
/// When a program is missing, does not start or refuses a call.
pub(super) async fn run_all(options: &Options, progress: &dyn Fn(&str)) -> Result<Vec<Figure>> {
    let tools = options.tools()?;
    let etcd = Programs::find(&tools.binaries)?.etcd();
    Lab::within(LabConfig::one_cluster(0)?, async |lab| {
        measure(lab, &tools, &etcd, options, progress).await
    })
    .await
}

async fn measure(
    lab: &Lab,
    tools: &Tools,
    etcd: &Path,
    options: &Options,
    progress: &dyn Fn(&str),
) -> Result<Vec<Figure>> {
    let rounds = options.rounds;
    let [mut ours, mut reference] = [(); 2].map(|()| [(); IDS.len()].map(|()| Series::new()));
    for round in 0..rounds {
        for turn in 0..2 {
            let is_ours = (round + turn) % 2 == 0;
            let (name, series) = if is_ours {
                ("our store", &mut ours)
            } else {
                ("etcd", &mut reference)
            };
            let what = format!("API server on {name}, round {} of {rounds}", round + 1);
            progress(&what);
            let folder = lab.folder().join(format!("api-{round}-{turn}"));
            let api = Api {
                cluster: lab.cluster(0),
                folder: &folder,
                objects: options.objects / WRITERS * WRITERS,
            };
            let etcd = (!is_ours).then_some(etcd);
            let rates = api.measure(tools, etcd).await.context(what)?;
            for (series, rate) in series.iter_mut().zip(rates) {
                series.push(rate);
            }
            std::fs::remove_dir_all(&folder)?;
        }
    }
    let rows = [
        "objects that an API server creates for 16 clients",
        "objects that it lists",
        "objects that it sends to a new watch",
    ];
    let name = format!("etcd {ETCD_VERSION}");
    let rows = IDS.into_iter().zip(rows).zip(ours.iter().zip(&reference));
    let figures = rows.map(|((id, row), (ours, reference))| {
        let unit = "objects/s";
        let named = Named { id, row, unit };
        against(named, ours, &name, reference, Target::RatioAtLeast(1.0))
    });
    Ok(figures.collect())
}

/// An API server and its clients, all on the machine of the cluster's server.
pub(super) struct Api<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) folder: &'a Path,
    /// Objects that are created.
    pub(super) objects: u32,
}

impl Api<'_> {
    /// Starts an API server with an empty store, etcd's if there is one. Returns the rates of all rows.
    async fn measure(&self, tools: &Tools, etcd: Option<&Path>) -> Result<[f64; IDS.len()]> {
        ControlPlane::prepare(tools, self.cluster, self.folder).await?;
        let store = match etcd {
            Some(program) => self.start_etcd(program).await?,
            None => start_store(tools, self.cluster, self.folder).await?,
        };
        let server = start_api_server(tools, self.cluster, self.folder, &ARGUMENTS).await?;
        let rates = self.rates().await;
        for process in [server, store] {
            process.stop(Signal::SIGKILL).await?;
        }
        rates
    }

    async fn start_etcd(&self, program: &Path) -> Result<Process> {
        let clients = format!("http://{STORE}");
        let mut etcd = command_in(self.cluster.server_netns(), None, program);
        etcd.args(["--name", "etcd", "--log-level", "warn"])
            .args(["--listen-client-urls", &clients])
            .args(["--advertise-client-urls", &clients])
            .args(["--listen-peer-urls", PEERS])
            .args(["--initial-advertise-peer-urls", PEERS])
            .args(["--initial-cluster", &format!("etcd={PEERS}")])
            .arg("--data-dir")
            .arg(self.folder.join("store"));
        Process::start_ready("etcd", &mut etcd, &self.folder.join("store.log")).await
    }

    async fn rates(&self) -> Result<[f64; IDS.len()]> {
        self.create_namespace().await?;
        let empty = finished(self.curl().arg(self.objects_url("?limit=1")), ANSWER_MAX).await?;
        let empty: Value = serde_json::from_str(&empty)?;
        let revision = empty["metadata"]["resourceVersion"].as_str();
        let created = self.create().await?;
        let listed = self.list().await?;
        let watched = self.watch(revision.context("no revision")?).await?;
        Ok([created, listed, watched])
    }

    pub(super) async fn create_namespace(&self) -> Result<()> {
        let namespace =
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "bench"}});
        let url = self.url("/api/v1/namespaces");
        self.post("namespace", &namespace, &url).await
    }

    pub(super) fn url(&self, path: &str) -> String {
        format!("https://{}:6443{path}", self.cluster.replica(0).address())
    }

    fn objects_url(&self, query: &str) -> String {
        self.url(&format!("/api/v1/namespaces/bench/configmaps{query}"))
    }

    pub(super) fn curl(&self) -> Command {
        let mut curl = command_in(self.cluster.server_netns(), None, Path::new("curl"));
        curl.args(["--silent", "--show-error", "--fail", "--fail-early"])
            // The API server indents what it sends to a `curl`.
            .args(["--user-agent", "clustermesh-bench"])
            .args(["--header", &format!("Authorization: Bearer {TOKEN}")])
            .arg("--cacert")
            .arg(self.folder.join("pki/ca.crt"));
        curl
    }

    /// Creates an object at each URL that `url` stands for.
    pub(super) async fn post(&self, name: &str, object: &Value, url: &str) -> Result<()> {
        let body = self.folder.join(name).with_extension("json");
        std::fs::write(&body, object.to_string())?;
        let mut curl = self.curl();
        curl.args(["--output", "/dev/null"])
            .args(["--header", "Content-Type: application/json"])
            .args(["--data-binary", &format!("@{}", body.display())])
            .arg(url);
        finished(&mut curl, CREATE_MAX).await.map(drop)
    }

    async fn create(&self) -> Result<f64> {
        let begun = Instant::now();
        // One `curl` sends the same object again and again: a URL with a range stands for many.
        let url = self.objects_url(&format!("?fieldManager=w[1-{}]", self.objects / WRITERS));
        let writers = (0..WRITERS).map(|writer| {
            let (name, url) = (format!("writer-{writer}"), &url);
            async move {
                let object = json!({
                    "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"generateName": format!("{name}-")},
                    "data": {"text": "x".repeat(TEXT_BYTES.into())},
                });
                self.post(&name, &object, url).await
            }
        });
        try_join_all(writers).await?;
        Ok(f64::from(self.objects) / begun.elapsed().as_secs_f64())
    }

    async fn list(&self) -> Result<f64> {
        let mut seconds = 0.0;
        for _ in 0..LISTS {
            let mut curl = self.curl();
            curl.args(["--output", "/dev/null"])
                .args(["--write-out", "%{time_total} %{size_download}"])
                // The format that Kubernetes' own clients ask for.
                .args(["--header", "Accept: application/vnd.kubernetes.protobuf"])
                .arg(self.objects_url(""));
            let said = finished(&mut curl, ANSWER_MAX).await?;
            let (time, bytes) = said.split_once(' ').context("curl told no time")?;
            let least = f64::from(self.objects) * f64::from(TEXT_BYTES);
            let bytes: f64 = bytes.trim().parse()?;
            ensure!(bytes >= least, "a list of {bytes} bytes lacks objects");
            seconds += time.parse::<f64>()?;
        }
        Ok(f64::from(self.objects) * f64::from(LISTS) / seconds)
    }

    /// Watches from `revision`, before which there was no object, until all have come.
    async fn watch(&self, revision: &str) -> Result<f64> {
        let url = self.objects_url(&format!("?watch=1&resourceVersion={revision}"));
        let begun = Instant::now();
        let mut command = self.curl();
        command.arg("--no-buffer").arg(url);
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        let mut curl = command.spawn()?;
        let mut events = BufReader::new(curl.stdout.take().context("curl has no output")?);
        let mut event = Vec::new();
        for number in 0..self.objects {
            event.clear();
            let read = timeout(ANSWER_MAX, events.read_until(b'\n', &mut event)).await;
            read.with_context(|| format!("only {number} events came"))??;
            let shown = || String::from_utf8_lossy(&event);
            ensure!(event.starts_with(ADDED), "event {number}: {}", shown());
        }
        Ok(f64::from(self.objects) / begun.elapsed().as_secs_f64())
    }
}

/// Runs `curl` to its end and returns what it printed.
pub(super) async fn finished(curl: &mut Command, most: Duration) -> Result<String> {
    let output = timeout(most, curl.stdin(Stdio::null()).output()).await;
    let output = output.with_context(|| format!("no answer within {most:?}"))??;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{error}");
    Ok(String::from_utf8(output.stdout)?)
}
