//! `config` and `log-level`: ask running daemons. Servers answer on their client port, all others on Unix sockets.
//! From afar those are reached through the agent's Hubble port, or else by a command in their pod.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::Args;
use clustermesh_client::Client;
use clustermesh_kubernetes_admin::access::{Installation, Pods};
use clustermesh_node_core::endpoints::locations::DEFAULT_STATE_DIR;
use clustermesh_process::inspect::{self, Report, Request};
use clustermesh_process::logging::check_levels;
use clustermesh_rpc::v1::InspectionRequest;
use clustermesh_rpc::v1::inspection_client::InspectionClient;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::agent::DEFAULT_SOCKET;
use crate::authorship;
use crate::connect::{Way, connect, explain};
use crate::flows;
use crate::global::{GlobalArgs, Output, parse_life};
use crate::output::{self, Table};

const REPLICA_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer than an agent waits for one silent daemon.
const NODE_TIMEOUT: Duration = Duration::from_secs(12);
/// Nodes that are asked if none is named.
const NODES_MAX: u16 = 20;
pub const AGENT_PORT: u16 = 4_244;
const CONTROLLER_SOCKET: &str = "/run/clustermesh-controller/controller.inspect";

#[derive(Debug, Args)]
pub struct TargetArgs {
    /// The replica with this name; without a name, all. This is the default, except on a node
    #[arg(long, value_name = "NAME", num_args = 0..=1, default_missing_value = "", group = "target")]
    server: Option<String>,
    /// The daemons of this node or VM
    #[arg(long, value_name = "NAME", group = "target")]
    node: Option<String>,
    /// Port on which its agent listens: `hubble.port` in its configuration
    #[arg(long, value_name = "PORT", default_value_t = AGENT_PORT)]
    agent_port: u16,
    /// With a kubeconfig: the controllers. It needs the permission to exec into their pods
    #[arg(long, group = "target")]
    controller: bool,
    /// Of a node's daemons, only this one
    #[arg(long, conflicts_with_all = ["server", "controller"], value_parser = ["agent", "bgp", "forwarder", "proxy", "resolver", "runtime", "wireguard"])]
    process: Option<String>,
    /// The daemons of this machine, by the socket of their agent [default: /run/clustermesh/agent.sock]
    #[arg(long, value_name = "FILE", env = "CLUSTERMESH_AGENT_SOCKET")]
    socket: Option<PathBuf>,
}

impl TargetArgs {
    /// The agent's socket, if the daemons of this machine are meant.
    fn local_socket(&self, global: &GlobalArgs) -> Option<&Path> {
        let default = Path::new(DEFAULT_SOCKET);
        let is_node = global.access.is_some() && default.parent().is_some_and(Path::exists);
        let is_remote = self.server.is_some()
            || self.node.is_some()
            || self.controller
            || global.names_cluster();
        let is_local = is_node || self.socket.is_some() || self.process.is_some();
        (is_local && !is_remote).then(|| self.socket.as_deref().unwrap_or(default))
    }
}

#[derive(Debug, Args)]
pub struct LogLevelArgs {
    /// LEVEL or MODULE=LEVEL, with commas between several; it is added to the configured filter [default: show the filter]
    #[arg(value_parser = |text: &str| check_levels(text).map(|()| text.to_owned()))]
    filter: Option<String>,
    /// The configured filter returns after this time: a number with s, m or h, at most 24h
    #[arg(long = "for", value_name = "DURATION", default_value = "10m", value_parser = parse_life, requires = "filter")]
    duration: Duration,
    /// Return to the configured filter now
    #[arg(long, conflicts_with = "filter")]
    reset: bool,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Process {
    /// Its replica, node or pod.
    host: String,
    #[serde(flatten)]
    report: Report,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Answers {
    pub processes: Vec<Process>,
    /// One for each process that has refused or is silent.
    pub problems: Vec<String>,
}

impl Answers {
    fn show(&self, global: &GlobalArgs, text: &str) -> Result<()> {
        match global.output {
            Output::Json => output::json(self)?,
            Output::Table if self.processes.is_empty() => {}
            Output::Table => output::print(text)?,
        }
        ensure!(self.problems.is_empty(), "{}", self.problems.join("\n"));
        Ok(())
    }
}

pub async fn config(global: &GlobalArgs, args: &TargetArgs) -> Result<()> {
    let answers = ask(global, args, &Request::default()).await?;
    let mut text = String::new();
    for Process { host, report } in &answers.processes {
        let heading = format!("# {} {} on {host}", report.process, report.version);
        text += &format!(
            "{}\n{:#}\n",
            output::printable(&heading),
            report.configuration
        );
    }
    answers.show(global, &text)
}

pub async fn log_level(global: &GlobalArgs, args: &LogLevelArgs) -> Result<()> {
    let request = Request {
        log_filter: args.reset.then(String::new).or(args.filter.clone()),
        seconds: args.duration.as_secs().try_into().unwrap_or(u32::MAX),
    };
    let answers = ask(global, &args.target, &request).await?;
    let hosts = BTreeSet::from_iter(answers.processes.iter().map(|of| of.host.as_str()));
    // Root on a node has no certificate of a person.
    if request.log_filter.is_some()
        && !hosts.is_empty()
        && args.target.local_socket(global).is_none()
    {
        let fields = json!({"filter": request.log_filter, "seconds": request.seconds});
        authorship::record(
            global,
            &Vec::from_iter(hosts).join(", "),
            "log level changed",
            fields,
        )
        .await;
    }
    let mut table = Table::new(&["HOST", "PROCESS", "ENDS IN", "FILTER"]);
    for Process { host, report } in &answers.processes {
        let left = report
            .log_filter_seconds_left
            .map(|left| format!("{left}s"));
        table.row(vec![
            host.clone(),
            report.process.clone(),
            left.unwrap_or_default(),
            report.log_filter.clone(),
        ]);
    }
    answers.show(global, &table.render())
}

async fn ask(global: &GlobalArgs, args: &TargetArgs, request: &Request) -> Result<Answers> {
    let process = args.process.as_deref();
    if args.node.is_some() {
        return of_nodes(
            global,
            args.node.as_deref(),
            args.agent_port,
            process,
            request,
        )
        .await;
    }
    if args.controller {
        // The current context may be of another cluster than the certificate.
        ensure!(
            global.access.is_some(),
            "--controller needs a kubeconfig; name its cluster with --context"
        );
        let cluster = Installation::find(&global.target()).await?;
        return of_pods(&cluster, Pods::Controllers, None, request).await;
    }
    if let Some(socket) = args.local_socket(global) {
        return of_machine(socket, process, request).await;
    }
    ensure!(process.is_none(), "--process needs --node");
    of_servers(global, args.server.as_deref().unwrap_or_default(), request).await
}

/// Asks the replica with this name, or all if it is empty.
pub async fn of_servers(global: &GlobalArgs, name: &str, request: &Request) -> Result<Answers> {
    let client = connect(global).await?;
    let connected = client
        .store_status()
        .await?
        .header
        .map(|header| header.member_id);
    let mut members = client.known_members().await?;
    members.retain(|member| name.is_empty() || member.name == name);
    members.sort_by(|one, other| one.name.cmp(&other.name));
    ensure!(
        !members.is_empty(),
        "no replica is named {name}; `clustermesh member list` shows all"
    );
    let mut answers = Answers::default();
    for member in members {
        let asking = async {
            let mut way = Way::of(global).await?;
            way.config.endpoints.clone_from(&member.client_ur_ls);
            let replica = if connected == Some(member.id) {
                client.clone()
            } else {
                way.connect().await?
            };
            let Request {
                log_filter,
                seconds,
            } = request.clone();
            let request = InspectionRequest {
                log_filter,
                seconds,
            };
            let answer = replica.inspect(request).await?;
            anyhow::Ok(serde_json::from_slice::<Report>(&answer.report_json)?)
        };
        let answer = timeout(REPLICA_TIMEOUT, asking).await;
        match answer.unwrap_or_else(|_| Err(anyhow!("it does not answer"))) {
            Ok(report) => answers.processes.push(Process {
                host: member.name,
                report,
            }),
            Err(error) => answers.problems.push(format!(
                "replica {}: {}",
                member.name,
                explain(global, &error)
            )),
        }
    }
    Ok(answers)
}

/// Asks the daemons whose run directory has `socket`. They also answer while the agent is down.
pub async fn of_machine(
    socket: &Path,
    process: Option<&str>,
    request: &Request,
) -> Result<Answers> {
    let socket = std::path::absolute(socket)?;
    let run_dir = socket.parent().unwrap_or(&socket);
    let agent = inspect::ask(&run_dir.join("agent.inspect"), &Request::default()).await;
    let settings = agent.unwrap_or_default().configuration;
    let mut directories = BTreeSet::from([run_dir.to_owned()]);
    directories.extend(
        std::fs::read_dir(run_dir)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path()),
    );
    for (configured, default) in [
        (&settings["state_dir"], DEFAULT_STATE_DIR),
        (&settings["encryption"]["socket_dir"], "/var/run/wireguard"),
    ] {
        let default = (socket == Path::new(DEFAULT_SOCKET)).then_some(default);
        directories.extend(configured.as_str().or(default).map(PathBuf::from));
    }
    let (host, mut answers) = (
        settings["node"].as_str().unwrap_or("localhost"),
        Answers::default(),
    );
    for path in BTreeSet::from_iter(directories.iter().flat_map(|of| inspect::sockets(of))) {
        let name = path.file_stem().unwrap_or_default().to_string_lossy();
        if !name.starts_with(process.unwrap_or_default()) {
            continue;
        }
        match inspect::ask(&path, request).await {
            Ok(report) => answers.processes.push(Process {
                host: host.to_owned(),
                report,
            }),
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {}
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                bail!("only root may ask the daemons of this machine: use sudo")
            }
            Err(error) => answers.problems.push(format!("{name}: {error}")),
        }
    }
    ensure!(
        !answers.processes.is_empty() || !answers.problems.is_empty(),
        "no {} answers in {}; check that it runs and is of this release, and that you are root",
        process.unwrap_or("daemon"),
        run_dir.display()
    );
    Ok(answers)
}

/// Asks the daemons of this node, or of the first few.
pub async fn of_nodes(
    global: &GlobalArgs,
    node: Option<&str>,
    port: u16,
    process: Option<&str>,
    request: &Request,
) -> Result<Answers> {
    let mut answers = Answers::default();
    let mut asking = JoinSet::new();
    match async { flows::nodes(global, &connect(global).await?, port).await }.await {
        Ok(mut nodes) => {
            nodes.retain(|(name, _)| node.is_none_or(|wanted| wanted == name));
            if nodes.is_empty() {
                answers.problems.push(
                    "no such node is on record; `clustermesh get nodes` lists all".to_owned(),
                );
            }
            for (name, agent) in nodes.into_iter().take(NODES_MAX.into()) {
                let asked = of_agent(
                    agent,
                    process.unwrap_or_default().to_owned(),
                    request.clone(),
                );
                asking.spawn(async move { (name, asked.await) });
            }
        }
        Err(error) => answers.problems.push(explain(global, &error)),
    }
    for (host, reports) in BTreeMap::from_iter(asking.join_all().await) {
        let failed = |error| [("agent".to_owned(), Err(format!("{error:#}")))].into();
        for (name, report) in reports.unwrap_or_else(failed) {
            match report {
                Ok(report) => answers.processes.push(Process {
                    host: host.clone(),
                    report,
                }),
                Err(reason) => answers.problems.push(format!("{name} on {host}: {reason}")),
            }
        }
    }
    if !answers.processes.is_empty() || global.access.is_none() {
        return Ok(answers);
    }
    // This way needs neither the port nor a server.
    let pods = node.map_or(Pods::Agents(NODES_MAX.into()), Pods::Agent);
    let in_pods = async {
        of_pods(
            &Installation::find(&global.target()).await?,
            pods,
            process,
            request,
        )
        .await
    };
    in_pods.await.context(answers.problems.join("\n"))
}

async fn of_agent(
    agent: Client,
    process: String,
    Request {
        log_filter,
        seconds,
    }: Request,
) -> Result<BTreeMap<String, Result<Report, String>>> {
    let mut request = tonic::Request::new(InspectionRequest {
        log_filter,
        seconds,
    });
    request
        .metadata_mut()
        .insert("clustermesh-process", process.parse()?);
    let mut client = InspectionClient::new(agent.channel());
    let answer = timeout(NODE_TIMEOUT, client.inspect(request)).await;
    let answer = answer.unwrap_or_else(|_| Err(tonic::Status::unavailable("no answer"))).map_err(|status| match status.code() {
        tonic::Code::PermissionDenied => anyhow!("{}", status.message()),
        _ => anyhow!("{}; its port needs hubble.enabled. Otherwise run this command as root on the node, without --node; on a VM, with clustermesh-vm", status.message()),
    })?;
    let reports: BTreeMap<_, _> = serde_json::from_slice(&answer.get_ref().report_json)?;
    ensure!(!reports.is_empty(), "no such daemon runs beside it");
    Ok(reports)
}

/// Runs this command in the pods.
pub async fn of_pods(
    cluster: &Installation,
    pods: Pods<'_>,
    process: Option<&str>,
    request: &Request,
) -> Result<Answers> {
    let socket = if matches!(pods, Pods::Controllers) {
        CONTROLLER_SOCKET
    } else {
        DEFAULT_SOCKET
    };
    let duration = format!("{}s", request.seconds);
    let mut command = vec![
        "clustermesh",
        "log-level",
        "--output=json",
        "--socket",
        socket,
    ];
    command.extend(process.into_iter().flat_map(|name| ["--process", name]));
    match request.log_filter.as_deref() {
        Some("") => command.push("--reset"),
        Some(filter) => command.extend([filter, "--for", &duration]),
        None => {}
    }
    let mut answers = Answers::default();
    for (host, printed) in cluster.outputs_of(pods, &command).await? {
        match printed.and_then(|json| Ok(serde_json::from_slice::<Answers>(&json)?)) {
            Ok(found) => answers
                .processes
                .extend(found.processes.into_iter().map(|of| Process {
                    host: host.clone(),
                    ..of
                })),
            Err(error) => answers.problems.push(format!("{host}: {error:#}")),
        }
    }
    Ok(answers)
}
