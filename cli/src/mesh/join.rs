//! `mesh init` and `mesh join`, which `install --join` shares.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::Args;
use clustermesh_api::roster::{MeshToken, Roster};
use clustermesh_client::{Client, ClientError};
use clustermesh_conditions::mesh::PeerPath;
use clustermesh_rpc::v1::node_status::State as NodeState;
use clustermesh_rpc::v1::peer_status::State;
use clustermesh_rpc::v1::{JoinMeshRequest, MeshStatusResponse, RosterStatus};
use serde::Serialize;
use tokio::time::sleep;
use tonic::Code;

use crate::connect::{Way, connect};
use crate::global::{GlobalArgs, Output, parse_duration};
use crate::{manifests, output};

/// Longest wait for the peers, unless a flag names another.
pub const PATIENCE: Duration = Duration::from_secs(120);
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// Each attempt to join calls the founder.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Least time between two lines of progress, and the time after which an unchanged one is repeated.
const PROGRESS_MIN: Duration = Duration::from_secs(2);
const PROGRESS_MAX: Duration = Duration::from_secs(15);
/// Peers that one line of progress names.
const NAMED_MAX: usize = 3;
const ENCRYPT: &str = "The relay between members carries only encrypted traffic: set the Helm value \
    encryption.interCluster=true, or the agents' encryption.mode";

#[derive(Debug, Args)]
pub struct InitArgs {
    /// Group of this cluster. Services merge within a group
    #[arg(long, value_name = "NAME")]
    group: String,
    /// Longest wait for the server and for its entry point's address: a number with ms, s or m
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_duration)]
    timeout: Duration,
}

#[derive(Debug, Args)]
pub struct JoinArgs {
    /// The token that `clustermesh mesh invite` has printed
    #[arg(required_unless_present = "file")]
    token: Option<String>,
    /// Read the token from this file; - is standard input
    #[arg(short, long, value_name = "FILE", conflicts_with = "token")]
    file: Option<PathBuf>,
    /// This cluster has peers already, and may be connected with further clusters
    #[arg(long)]
    allow_further_peers: bool,
    /// Do not wait for the peers
    #[arg(long)]
    no_wait: bool,
    /// Longest wait for the server, for the founder, and for the peers: a number with ms, s or m
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_duration)]
    timeout: Duration,
}

/// Outcome of a join. The JSON field names are an interface.
#[derive(Debug, Serialize)]
pub struct Joined {
    cluster: String,
    group: String,
    founder: bool,
    /// The members of its group, and of linked ones.
    peers: Vec<String>,
    /// Those that do not work yet, each with the reason. `None`: the command has not waited.
    pending: Option<BTreeMap<String, String>>,
}

impl Joined {
    fn of(status: &RosterStatus) -> Result<Self> {
        let (roster, own) = (Roster::from(status), &status.cluster);
        let entry = roster.member(own).with_context(|| {
            format!("{own} was removed from the mesh; it needs a token from `clustermesh mesh invite {own} --replace`")
        })?;
        let names = roster.members.keys();
        let peers = names.filter(|name| roster.relation(own, name).is_peer());
        Ok(Self {
            cluster: own.clone(),
            group: entry.group.clone(),
            founder: entry.is_founder,
            peers: peers.cloned().collect(),
            pending: None,
        })
    }

    /// One line for people.
    pub fn to_text(&self) -> String {
        let role = if self.founder { "founder" } else { "member" };
        let total = self.peers.len();
        let peers = match &self.pending {
            _ if total == 0 => "no other cluster is in that group or a linked one".to_owned(),
            None => "`clustermesh status` shows its peers".to_owned(),
            Some(pending) => format!("{} of {total} peers are ready", total - pending.len()),
        };
        format!(
            "{} is a {role} in group {}; {peers}\n",
            self.cluster, self.group
        )
    }

    fn print(&self, form: Output) -> Result<()> {
        match form {
            Output::Table => output::print(&self.to_text()),
            Output::Json => output::json(self),
        }
    }
}

/// Tells the user what a wait of at most `limit` is waiting for.
struct Progress {
    begun: Instant,
    limit: Duration,
    told: Option<(Instant, String)>,
}

impl Progress {
    fn new(limit: Duration) -> Self {
        Self {
            begun: Instant::now(),
            limit,
            told: None,
        }
    }

    fn is_over(&self) -> bool {
        self.begun.elapsed() >= self.limit
    }

    fn tell(&mut self, what: &str, reason: String) {
        let is_due = self.told.as_ref().is_none_or(|(at, last)| {
            at.elapsed() >= PROGRESS_MAX || (*last != reason && at.elapsed() >= PROGRESS_MIN)
        });
        if is_due {
            let seconds = self.begun.elapsed().as_secs();
            output::note(&format!("waiting for {what} ({seconds} s): {reason}"));
            self.told = Some((Instant::now(), reason));
        }
    }
}

/// Repeats a call that may pass later. The server takes a repeated `init` or `join` as the same one.
async fn retried<T, F>(what: &str, limit: Duration, call: impl Fn() -> F) -> Result<T>
where
    F: Future<Output = Result<T, ClientError>>,
{
    let mut progress = Progress::new(limit);
    loop {
        match call().await {
            Err(error) if error.is_transient() && error.code() != Some(Code::ResourceExhausted) => {
                if progress.is_over() {
                    return Err(error).context(format!("gave up after {} s", limit.as_secs()));
                }
                progress.tell(what, error.to_string());
            }
            outcome => return Ok(outcome?),
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Connects to a server that may still be starting.
async fn open(global: &GlobalArgs, limit: Duration) -> Result<Client> {
    Way::within(global, Some(limit)).await?;
    connect(global).await
}

pub(super) async fn init(global: &GlobalArgs, args: &InitArgs) -> Result<()> {
    let client = open(global, args.timeout).await?;
    if let Ok(status) = client.known_mesh_status().await
        && PeerPath::of(&status, "").encrypts == Some(false)
    {
        output::note(&format!(
            "warning: not all nodes of {} encrypt. {ENCRYPT}",
            status.cluster
        ));
    }
    let init = || client.init_mesh(args.group.clone());
    let status = retried("the entry point", args.timeout, init).await?;
    Joined::of(&status)?.print(global.output)
}

pub(super) async fn run(global: &GlobalArgs, args: &JoinArgs) -> Result<()> {
    let text = match &args.file {
        Some(path) => manifests::read_text(path)?.1,
        None => args.token.clone().unwrap_or_default(),
    };
    let (token, waits) = (text.parse::<MeshToken>()?, !args.no_wait);
    let joined = join(
        global,
        &token,
        args.allow_further_peers,
        waits,
        args.timeout,
    )
    .await?;
    joined.print(global.output)
}

/// Lets the server redeem the token. With `waits`, it then waits for the peers, and fails if none of them works.
pub async fn join(
    global: &GlobalArgs,
    token: &MeshToken,
    allow_further_peers: bool,
    waits: bool,
    limit: Duration,
) -> Result<Joined> {
    let client = open(global, limit).await?;
    let request = JoinMeshRequest {
        token: token.to_string(),
        allow_further_peers,
    };
    let founder = format!("the founder {}", token.founder);
    output::note(&format!(
        "joining by {founder} at {}",
        token.entry_points.join(" or ")
    ));
    let status = retried(&founder, limit, || client.join_mesh(request.clone())).await?;
    let mut joined = Joined::of(&status)?;
    if waits && !joined.peers.is_empty() {
        let pending = wait_for(&client, &joined.peers, limit).await?;
        let line = |(peer, reason): (&String, &String)| format!("\n  {peer}: {reason}");
        let lines: String = pending.iter().map(line).collect();
        // The outage of one member must not stop the pipelines that add others.
        ensure!(
            pending.len() < joined.peers.len(),
            "{} is a member, but none of its peers works. The same command waits again, and `clustermesh troubleshoot PEER` \
             names a remedy:{lines}",
            joined.cluster
        );
        if !pending.is_empty() {
            output::note(&format!(
                "warning: these peers do not work yet; `clustermesh troubleshoot PEER` names a remedy:{lines}"
            ));
        }
        joined.pending = Some(pending);
    }
    Ok(joined)
}

/// Returns the peers that do not work at the end, each with the reason.
async fn wait_for(
    client: &Client,
    peers: &[String],
    limit: Duration,
) -> Result<BTreeMap<String, String>> {
    let mut progress = Progress::new(limit);
    loop {
        match client.mesh_status().await {
            Ok(status) => {
                let reason = |peer: &String| Some((peer.clone(), obstacle(&status, peer)?));
                let pending: BTreeMap<String, String> = peers.iter().filter_map(reason).collect();
                if pending.is_empty() || progress.is_over() {
                    return Ok(pending);
                }
                let first = pending.iter().take(NAMED_MAX);
                let first = Vec::from_iter(first.map(|(peer, why)| format!("{peer}: {why}")));
                let what = format!("{} of {} peers", pending.len(), peers.len());
                progress.tell(&what, first.join("; "));
            }
            Err(error) if error.is_transient() && !progress.is_over() => {
                progress.tell("the server", error.to_string());
            }
            Err(error) => {
                return Err(anyhow!(error)
                    .context("this cluster is a member, and the same command waits again"));
            }
        }
        sleep(LOOK_INTERVAL).await;
    }
}

/// Says why records or packets of a peer do not pass yet; `None` if they do.
fn obstacle(status: &MeshStatusResponse, name: &str) -> Option<String> {
    let Some(peer) = status.peers.iter().find(|peer| peer.cluster == name) else {
        return Some("the server has not added it yet".to_owned());
    };
    match peer.state() {
        State::Synced => {}
        _ if !peer.last_error.is_empty() => return Some(peer.last_error.clone()),
        State::Syncing => return Some("copying its records".to_owned()),
        _ => return Some("connecting".to_owned()),
    }
    let mut nodes = status.nodes.iter();
    // A meeting point on a VM has no nodes.
    if peer.nodes == 0 || !nodes.any(|node| node.state() == NodeState::Connected) {
        return None;
    }
    let path = PeerPath::of(status, name);
    match (path.passing, path.is_faulty()) {
        (0, _) if peer.relay && path.encrypts == Some(false) => {
            Some(format!("our nodes do not encrypt to it. {ENCRYPT}"))
        }
        (0, _) if peer.relay && path.cut_off.is_empty() => {
            Some("its nodes have not answered our probes yet".to_owned())
        }
        (_, is_faulty) => is_faulty.then(|| path.finding()),
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_rpc::v1::{
        GroupLink, NodeStatus, PeerStatus, ReachabilityReport, RosterMember,
    };

    use super::*;

    #[test]
    fn a_newcomer_waits_for_its_group_and_linked_ones_but_not_for_a_founder_of_another() {
        let member = |(name, group): (&str, &str)| RosterMember {
            name: name.to_owned(),
            group: group.to_owned(),
            founder: name == "hub",
            removed: name == "gone",
            ..RosterMember::default()
        };
        let members = [
            ("ci", "tools"),
            ("east", "prod"),
            ("gone", "prod"),
            ("hub", "infra"),
            ("new", "prod"),
        ];
        let mut status = RosterStatus {
            cluster: "new".to_owned(),
            members: members.map(member).into(),
            links: vec![GroupLink {
                one: "tools".to_owned(),
                other: "prod".to_owned(),
            }],
            ..RosterStatus::default()
        };
        assert_eq!(Joined::of(&status).unwrap().peers, ["ci", "east"]);
        status.cluster = "gone".to_owned();
        let error = Joined::of(&status).unwrap_err().to_string();
        assert!(error.contains("--replace"), "{error}");
    }

    #[test]
    fn a_peer_is_ready_when_its_records_are_here_and_its_nodes_answer() {
        let mut status = MeshStatusResponse::default();
        let said = |status: &MeshStatusResponse| obstacle(status, "east").unwrap_or_default();
        assert!(said(&status).contains("not added"));
        status.peers.push(PeerStatus {
            cluster: "east".to_owned(),
            relay: true,
            nodes: 1,
            last_error: "no route".to_owned(),
            ..PeerStatus::default()
        });
        assert_eq!(said(&status), "no route");
        status.peers[0].set_state(State::Synced);
        assert_eq!(said(&status), "", "this cluster has no nodes");
        status.nodes.push(NodeStatus::default());
        assert!(said(&status).contains("probes"));
        status.nodes[0].reachability = Some(ReachabilityReport {
            answering: vec!["east".to_owned()],
            ..ReachabilityReport::default()
        });
        assert_eq!(said(&status), "");
    }
}
