//! `sysdump`: what a bug report needs, in one archive without secrets.
//!
//! Every part is asked for by itself. The list of contents names those that did not answer; the others are there.

mod archive;

use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::Args;
use clustermesh_api::etcd::rpc::{Member, StatusResponse};
use clustermesh_api::hubble::Timestamp;
use clustermesh_api::hubble::observer::GetFlowsResponse;
use clustermesh_api::hubble_json;
use clustermesh_client::Client;
use clustermesh_kubernetes_admin::access::Pods;
use clustermesh_process::clock::unix_seconds;
use clustermesh_process::inspect::Request;
use clustermesh_process::redact;
use clustermesh_rpc::v1::MeshStatusResponse;
use serde_json::{Map, Value, json};
use tokio::time::{Instant, timeout};

use crate::connect::{Way, config, connect};
use crate::get::GetKind;
use crate::global::{GlobalArgs, Output, parse_duration};
use crate::troubleshoot::probe::{Target, page};
use crate::troubleshoot::{TroubleshootArgs, agent_status, checks, targets};
use crate::{flows, get, inspect, output, status};

/// Longest wait for one part.
const PART_TIMEOUT: Duration = Duration::from_secs(20);
/// Larger parts are left out.
const PART_BYTES_MAX: usize = 16 << 20;
/// All parts together, before they are packed.
const ALL_BYTES_MAX: usize = 64 << 20;
/// More of a server's metrics is not read.
const METRICS_BYTES_MAX: usize = 8 << 20;
/// Flows of this machine's agent.
const FLOWS_HERE: u64 = 1_000;
/// Flows that may be asked for.
const FLOWS_MAX: u64 = 10_000;
const CONTENTS: &str = "contents.txt";

#[derive(Debug, Args)]
pub struct SysdumpArgs {
    /// File to write; it must not exist [default: clustermesh-sysdump-TIME.tar.gz in this directory]
    pub file: Option<PathBuf>,
    /// Ask the agents of all nodes for this many of the latest flows [default: only this machine's, if there is one]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..=FLOWS_MAX))]
    pub flows: Option<u64>,
    /// Longest time for all of it: a number with ms, s or m; what is not there by then is left out
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = parse_duration)]
    pub timeout: Duration,
    /// Socket of the node agent; asked if it is there
    #[arg(
        long,
        value_name = "FILE",
        env = "CLUSTERMESH_AGENT_SOCKET",
        default_value = "/run/clustermesh/agent.sock"
    )]
    pub socket: PathBuf,
}

pub async fn run(global: &GlobalArgs, args: &SysdumpArgs) -> Result<()> {
    // Wrong flags are told before anything is asked.
    config(global)?;
    let now = unix_seconds(SystemTime::now());
    let time = Timestamp {
        seconds: now,
        nanos: 0,
    };
    let folder = format!(
        "clustermesh-sysdump-{}",
        time.to_string().replace(['-', ':'], "")
    );
    let default = || PathBuf::from(format!("{folder}.tar.gz"));
    let file = args.file.clone().unwrap_or_else(default);
    ensure!(
        !file.exists(),
        "{} exists: name another file",
        file.display()
    );
    let mut dump = Dump::new(args.timeout);
    collect(global, args, &mut dump).await;
    let contents = contents(&time.to_string(), &dump);
    dump.files.insert(0, contents);
    write(&file, &folder, now, &dump.files)
        .with_context(|| format!("cannot write {}", file.display()))?;
    let shown = file.display();
    match global.output {
        Output::Json => output::json(&json!({
            "file": shown.to_string(),
            "parts": dump.files.iter().map(|(name, _)| name).collect::<Vec<_>>(),
            "leftOut": dump.left_out,
        })),
        Output::Table => output::print(&format!(
            "{shown}: {} files, {} parts left out; {CONTENTS} lists them. It names your workloads and addresses: look into it \
             before you publish it.\n",
            dump.files.len(),
            dump.left_out.len()
        )),
    }
}

/// A new file that only its owner can read. One that could not be written whole is removed.
fn write(file: &Path, folder: &str, now: i64, files: &[(String, Vec<u8>)]) -> io::Result<()> {
    let output = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(file)?;
    let written = archive::write(output, folder, now, files);
    if written.is_err() {
        // The first error is the one to tell.
        let _ = std::fs::remove_file(file);
    }
    written
}

/// The parts that were collected so far.
#[derive(Debug)]
struct Dump {
    files: Vec<(String, Vec<u8>)>,
    /// Missing parts, each with the reason.
    left_out: Vec<String>,
    until: Instant,
}

impl Dump {
    fn new(limit: Duration) -> Self {
        Self {
            files: Vec::new(),
            left_out: Vec::new(),
            until: Instant::now() + limit,
        }
    }

    /// The answer, or `None` and a line in the list of contents.
    async fn ask<T>(&mut self, name: &str, asked: impl Future<Output = Result<T>>) -> Option<T> {
        let left = self.until.saturating_duration_since(Instant::now());
        let left = left.min(PART_TIMEOUT);
        let late = |_| Err(anyhow!("no answer within {} s", left.as_secs()));
        match timeout(left, asked).await.unwrap_or_else(late) {
            Ok(answer) => Some(answer),
            Err(error) => {
                self.leave_out(name, &format!("{error:#}"));
                None
            }
        }
    }

    async fn add_processes(
        &mut self,
        name: &str,
        asked: impl Future<Output = Result<inspect::Answers>>,
    ) {
        let answers = self.ask(name, asked).await.unwrap_or_default();
        if !answers.processes.is_empty() {
            self.add_json(name, json!(answers.processes));
        }
        for problem in answers.problems {
            self.leave_out(name, &problem);
        }
    }

    fn leave_out(&mut self, name: &str, reason: &str) {
        let line = redact::text(&format!("{name}: {reason}"));
        output::note(&format!("left out: {line}"));
        self.left_out.push(line);
    }

    fn add_json(&mut self, name: &str, mut value: Value) {
        redact::value(&mut value);
        // `{:#}` is JSON with indents.
        self.add(name, format!("{value:#}\n"));
    }

    fn add_text(&mut self, name: &str, text: &str) {
        self.add(name, redact::text(text));
    }

    fn add(&mut self, name: &str, text: String) {
        let held: usize = self.files.iter().map(|(_, bytes)| bytes.len()).sum();
        let max = PART_BYTES_MAX.min(ALL_BYTES_MAX.saturating_sub(held));
        if text.len() > max {
            let reason = format!("its {} bytes are more than the {max} left", text.len());
            self.leave_out(name, &reason);
            return;
        }
        output::note(&format!("{name}: {} KiB", text.len().div_ceil(1_024)));
        self.files.push((name.to_owned(), text.into_bytes()));
    }
}

fn contents(time: &str, dump: &Dump) -> (String, Vec<u8>) {
    let mut text = format!(
        "Made {time} by clustermesh {}.\n\nInside:\n",
        clustermesh_process::release::description()
    );
    for (name, bytes) in &dump.files {
        text += &format!("  {name}, {} bytes\n", bytes.len());
    }
    text += "\nLeft out:\n";
    for line in &dump.left_out {
        text += &format!("  {}\n", output::printable(line));
    }
    text += "  keys, tokens and the values of Secrets: never asked for\n";
    (CONTENTS.to_owned(), text.into_bytes())
}

async fn collect(global: &GlobalArgs, args: &SysdumpArgs, dump: &mut Dump) {
    let wanted = TroubleshootArgs {
        peer: None,
        connection: Default::default(),
        server_config: None,
        socket: args.socket.clone(),
    };
    let name = "troubleshoot.json";
    if let Some(checks) = dump.ask(name, checks(global, &wanted)).await {
        dump.add_json(name, json!(checks));
    }
    if let Some(way) = dump.ask("server", Way::of(global)).await {
        if let Some(client) = dump.ask("server", connect(global)).await {
            from_server(&client, dump).await;
            dump.add_processes(
                "config-servers.json",
                inspect::of_servers(global, "", &Request::default()),
            )
            .await;
        }
        from_pages(&way, dump).await;
    }
    let name = "agent.txt";
    match dump
        .ask(name, async { anyhow::Ok(agent_status(&args.socket).await) })
        .await
    {
        Some(Some(Ok(agent))) => dump.add_text(name, &format!("{agent:#?}\n")),
        Some(Some(Err(reason))) => dump.leave_out(name, &reason),
        Some(None) => dump.leave_out(name, "no node agent runs on this machine"),
        None => {}
    }
    from_flows(global, args, dump).await;
    let request = Request::default();
    dump.add_processes(
        "config-local.json",
        inspect::of_machine(&args.socket, None, &request),
    )
    .await;
    if let Some(access) = global.access.as_ref().and_then(|access| access.get()) {
        dump.add_processes(
            "config-controllers.json",
            inspect::of_pods(access.installation(), Pods::Controllers, None, &request),
        )
        .await;
    }
    dump.add_processes(
        "config-nodes.json",
        inspect::of_nodes(global, None, inspect::AGENT_PORT, None, &request),
    )
    .await;
}

/// The state of the store and the mesh, and records. Without a status the server answers nothing else either.
async fn from_server(client: &Client, dump: &mut Dump) {
    let name = "store.json";
    let asked = async { anyhow::Ok((client.store_status().await?, client.known_members().await?)) };
    if let Some((status, members)) = dump.ask(name, asked).await {
        dump.add_json(name, store(&status, &members));
    }
    let name = "status.json";
    let asked = async {
        client
            .known_mesh_status()
            .await
            .map_err(anyhow::Error::from)
    };
    let Some(status) = dump.ask(name, asked).await else {
        dump.leave_out("nodes, services and policies", "the server gives no status");
        return;
    };
    dump.add_json(name, status::to_json(&status));
    dump.add_json("versions.json", versions(&status));
    for kind in [GetKind::Nodes, GetKind::Services]
        .into_iter()
        .chain(GetKind::manifests())
    {
        let name = &format!("{}.json", kind.name());
        let asked = get::records(client, kind, &status.cluster);
        if let Some((mut records, missing)) = dump.ask(name, asked).await {
            clustermesh_history::hide_credentials(&mut records);
            dump.add_json(name, records);
            for missing in missing {
                dump.leave_out(name, &missing);
            }
        }
    }
}

/// The replica that answered, and all that it knows of. The others' addresses are not contacted.
fn store(status: &StatusResponse, members: &[Member]) -> Value {
    let member = |member: &Member| {
        json!({
            "id": format!("{:016x}", member.id),
            "name": member.name,
            "peerUrls": member.peer_ur_ls,
            "clientUrls": member.client_ur_ls,
            "learner": member.is_learner,
        })
    };
    json!({
        "answeredBy": status.header.as_ref().map(|header| format!("{:016x}", header.member_id)),
        "leader": format!("{:016x}", status.leader),
        "term": status.raft_term,
        "lastIndex": status.raft_index,
        "appliedIndex": status.raft_applied_index,
        "dataBytes": status.db_size_in_use,
        "diskBytes": status.db_size,
        "quotaBytes": status.db_size_quota,
        "etcdVersion": status.version,
        "errors": status.errors,
        "members": members.iter().map(member).collect::<Vec<_>>(),
    })
}

fn versions(status: &MeshStatusResponse) -> Value {
    let agents: Map<String, Value> = status
        .nodes
        .iter()
        .map(|node| (node.node.clone(), node.agent_version.clone().into()))
        .collect();
    json!({
        "command": env!("CARGO_PKG_VERSION"),
        "server": status.server_version,
        "agents": agents,
    })
}

/// Metrics of every configured server.
async fn from_pages(way: &Way, dump: &mut Dump) {
    for (index, target) in targets(way).iter().enumerate() {
        let name = format!("metrics-{}.txt", index + 1);
        if let Some(text) = dump.ask(&name, metrics(target)).await {
            dump.add_text(&name, &text);
        }
    }
}

async fn metrics(target: &Target) -> Result<String> {
    let url = &target.url;
    let answer = page(target, "/metrics", METRICS_BYTES_MAX).await;
    let answer = answer.map_err(|failure| anyhow!("{url}: {failure}"))?;
    let body = String::from_utf8_lossy(&answer.body);
    ensure!(answer.status == 200, "{url}: {}: {body}", answer.status);
    let cut = if answer.is_whole { "" } else { "\n# cut here" };
    Ok(format!("# {url}\n{body}{cut}\n"))
}

async fn from_flows(global: &GlobalArgs, args: &SysdumpArgs, dump: &mut Dump) {
    let name = "flows.jsonl";
    let socket = args.socket.with_file_name("hubble.sock");
    let found = if let Some(number) = args.flows {
        dump.ask(name, flows::latest(global, number)).await
    } else if socket.exists() {
        let here = dump.ask(name, flows::latest_here(&socket, FLOWS_HERE));
        here.await.map(|flows| (flows, Vec::new()))
    } else {
        let reason = "no agent on this machine keeps any; --flows NUMBER asks all nodes";
        dump.leave_out(name, reason);
        None
    };
    let Some((flows, silent)) = found else { return };
    let line = |flow: &GetFlowsResponse| format!("{}\n", hubble_json::response(flow));
    let lines: String = flows.iter().map(line).collect();
    dump.add_text(name, &lines);
    for reason in silent {
        dump.leave_out(name, &reason);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text_of(dump: &Dump) -> String {
        String::from_utf8(contents("now", dump).1).unwrap()
    }

    #[tokio::test]
    async fn what_does_not_answer_is_listed_and_holds_up_nothing() {
        let mut dump = Dump::new(Duration::from_millis(20));
        let silent = dump.ask("silent", std::future::pending::<Result<()>>());
        assert_eq!(silent.await, None);
        let failed = dump.ask("failed", async { Err::<(), _>(anyhow!("no rights")) });
        assert_eq!(failed.await, None);
        dump.add_text("good", "text");
        let text = text_of(&dump);
        for line in [
            "  good, 4 bytes\n",
            "  silent: no answer within 0 s\n",
            "  failed: no rights\n",
        ] {
            assert!(text.contains(line), "{text}");
        }
    }

    #[test]
    fn a_part_beyond_the_limit_is_left_out() {
        let mut dump = Dump::new(Duration::ZERO);
        dump.add("large", "x".repeat(PART_BYTES_MAX + 1));
        assert!(dump.files.is_empty() && dump.left_out.len() == 1);
    }

    #[test]
    fn secrets_are_taken_out_of_every_form() {
        let mut dump = Dump::new(Duration::ZERO);
        let key = "-----BEGIN PRIVATE KEY-----\nMHcgeheim\n-----END PRIVATE KEY-----";
        dump.add_json("a.json", json!({ "password": "geheim", "note": key }));
        dump.add_text("a.txt", key);
        dump.leave_out("b.txt", key);
        let contents = contents("now", &dump);
        dump.files.push(contents);
        for (name, bytes) in &dump.files {
            let text = String::from_utf8_lossy(bytes);
            assert!(!text.contains("geheim"), "{name}: {text}");
        }
    }

    #[tokio::test]
    async fn without_a_server_there_is_an_archive_that_says_so() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("dump.tar.gz");
        // Bound and never listened on: the connection is refused.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let endpoint = format!("http://{}", socket.local_addr().unwrap());
        let global = GlobalArgs::of(&["--endpoint", &endpoint]);
        let args = SysdumpArgs {
            file: Some(file.clone()),
            flows: None,
            timeout: Duration::from_secs(30),
            socket: folder.path().join("agent.sock"),
        };
        run(&global, &args).await.unwrap();
        let again = run(&global, &args).await.unwrap_err().to_string();
        assert!(again.contains("exists"), "{again}");
        let listed = std::process::Command::new("tar")
            .arg("-xzOf")
            .arg(&file)
            .output()
            .unwrap();
        let text = String::from_utf8(listed.stdout).unwrap();
        assert!(text.contains("server: cannot connect"), "{text}");
        assert!(text.contains("\"check\": \"TCP\""), "{text}");
    }
}
