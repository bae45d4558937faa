//! `snapshot`: backups of a cluster's store, what is in them, and a new store made of one.

mod history;
mod save;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use clap::{Args, Subcommand};
use clustermesh_history::backup::{BYTES_MAX, restore as restore_history};
use clustermesh_raft::{BackupFile, BackupSummary, InitialMember, Restore};
use openraft_rt_tokio::TokioRuntime;
use serde_json::json;

use crate::{
    connect::connect,
    global::{GlobalArgs, Output, parse_replica_url},
    output,
};

#[derive(Debug, Args)]
pub struct SnapshotArgs {
    #[command(subcommand)]
    pub command: SnapshotCommand,
}

#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Back up all that the connected replica has applied; the file appears once it is complete and checked
    Save {
        /// File to write; an older one is replaced
        file: PathBuf,
        /// Add so much of the change history, operators' newest changes first; 0: none
        #[arg(long, value_name = "BYTES", default_value_t = 16 << 20, value_parser = clap::value_parser!(u64).range(..=BYTES_MAX))]
        history_bytes: u64,
    },
    /// Check a backup and show its contents
    Status {
        /// Backup
        file: PathBuf,
    },
    /// Make the data directory of one replica of a new group; run it for each replica, with the same file and the same
    /// --token
    Restore(RestoreArgs),
}

#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// Backup
    pub file: PathBuf,
    /// Data directory of the replica (`data_dir` of its server); empty, or not there
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Name of the replica (`replica.name` of its server)
    #[arg(long, default_value = "default")]
    pub name: String,
    /// Name of the cluster (`cluster.name` of its server); none for a plain store
    #[arg(
        long,
        value_name = "NAME",
        default_value = "",
        hide_default_value = true
    )]
    pub cluster: String,
    /// All replicas of the new group, NAME=https://HOST:PORT; none for this one alone
    #[arg(long, value_name = "NAME=URL", value_delimiter = ',')]
    pub initial_cluster: Vec<String>,
    /// Token from which the new group's ids are derived; use the one printed by the first restore for all replicas
    /// [default: random]
    #[arg(long, value_name = "TEXT")]
    pub token: Option<String>,
    /// Number added to the revision, so that no client has seen the new revisions
    #[arg(long, value_name = "NUMBER", default_value_t = clustermesh_raft::REVISION_BUMP)]
    pub bump_revision: i64,
}

pub async fn run(global: &GlobalArgs, args: &SnapshotArgs) -> Result<()> {
    match &args.command {
        SnapshotCommand::Save {
            file,
            history_bytes,
        } => {
            let client = connect(global).await?;
            let history = history::fetch(&client, *history_bytes).await;
            let saved = save::run(&client, file, &history).await?;
            match global.output {
                Output::Table => output::print(&format!(
                    "{}: {} bytes, SHA-256 {}\n",
                    file.display(),
                    saved.bytes,
                    hex::encode(saved.sha256)
                )),
                Output::Json => output::json(&json!({
                    "file": file,
                    "bytes": saved.bytes,
                    "sha256": hex::encode(saved.sha256),
                })),
            }
        }
        SnapshotCommand::Status { file } => status(file, global.output),
        SnapshotCommand::Restore(args) => restore(args, global.output).await,
    }
}

fn status(file: &Path, form: Output) -> Result<()> {
    let summary = BackupFile::open(file)?.summary()?;
    match form {
        Output::Table => output::print(&to_text(&summary)),
        Output::Json => output::json(&to_json(&summary)),
    }
}

fn to_text(summary: &BackupSummary) -> String {
    let members: Vec<String> = summary
        .members
        .iter()
        .map(|(id, node)| format!("{} ({id:016x})", node.name))
        .collect();
    let rows = [
        ("Cluster id", format!("{:016x}", summary.cluster_id)),
        ("Revision", summary.revision.to_string()),
        ("Compacted at", summary.compact_revision.to_string()),
        ("Keys", summary.keys.to_string()),
        ("Leases", summary.leases.to_string()),
        ("Users", summary.users.to_string()),
        ("Hash (HashKV)", format!("{:08x}", summary.hash_kv)),
        ("Data", format!("{} bytes", summary.state_bytes)),
        ("File", format!("{} bytes", summary.bytes)),
        ("SHA-256", hex::encode(summary.sha256)),
        ("Format", summary.format.to_string()),
        ("Feature level", summary.feature_level.to_string()),
        ("Replicas", members.join(", ")),
    ];
    rows.iter()
        .map(|(name, value)| format!("{name:<14} {}\n", output::printable(value)))
        .collect()
}

fn to_json(summary: &BackupSummary) -> serde_json::Value {
    let members: Vec<_> = summary
        .members
        .iter()
        .map(|(id, node)| {
            json!({
                "id": format!("{id:016x}"),
                "name": node.name,
                "peerUrl": node.replica_url,
            })
        })
        .collect();
    json!({
        "clusterID": format!("{:016x}", summary.cluster_id),
        "revision": summary.revision,
        "compactRevision": summary.compact_revision,
        "keys": summary.keys,
        "leases": summary.leases,
        "users": summary.users,
        "hashKV": summary.hash_kv,
        "dataBytes": summary.state_bytes,
        "bytes": summary.bytes,
        "sha256": hex::encode(summary.sha256),
        "format": summary.format,
        "featureLevel": summary.feature_level,
        "members": members,
    })
}

/// `NAME=https://HOST:PORT`, several separated by commas.
fn members(list: &[String]) -> Result<Vec<InitialMember>> {
    let parse = |entry: &String| {
        let (name, url) = entry
            .split_once('=')
            .filter(|(name, url)| !name.is_empty() && parse_replica_url(url).is_ok())
            .with_context(|| {
                format!("--initial-cluster: {entry:?} is not NAME=https://HOST:PORT")
            })?;
        Ok(InitialMember {
            name: name.to_owned(),
            replica_url: url.to_owned(),
        })
    };
    let members: Vec<InitialMember> = list.iter().map(parse).collect::<Result<_>>()?;
    if !matches!(members.len(), 0 | 1 | 3 | 5) {
        bail!(
            "--initial-cluster: {} replicas; a group begins with 1, 3 or 5",
            members.len()
        );
    }
    Ok(members)
}

async fn restore(args: &RestoreArgs, form: Output) -> Result<()> {
    let members = members(&args.initial_cluster)?;
    let wanted = Restore {
        data_dir: args.data_dir.clone(),
        cluster_name: args.cluster.clone(),
        name: args.name.clone(),
        token: args.token.clone(),
        revision_bump: args.bump_revision,
        members,
    };
    let backup = BackupFile::open(&args.file)?;
    let restored = backup.restore::<TokioRuntime>(&wanted).await?;
    if let Err(error) = restore_history(&args.file, &args.data_dir) {
        output::note(&format!(
            "the store is restored without its change history: {error}"
        ));
    }
    if !args.cluster.is_empty() {
        output::note(
            "warning: VMs and tokens that were revoked after this snapshot are valid again until a node, VM or roster's member from before returns. \
             If none will, repeat those revocations. In the only founder of a mesh, repeat each later `clustermesh mesh` command",
        );
    }
    match form {
        Output::Table => {
            let mut text = format!(
                "{}: replica {} ({:016x}) of the new group {:016x}, revision {}\n",
                args.data_dir.display(),
                args.name,
                restored.replica_id,
                restored.cluster_id,
                restored.revision
            );
            if wanted.members.len() > 1 && args.token.is_none() {
                text.push_str(&format!(
                    "On the machines of the other replicas, with the same file and list, each with its own --name:\n  --token {}\n\
                     Without this token they have ids of another group, and no group forms.\n",
                    restored.token
                ));
            }
            output::print(&text)
        }
        Output::Json => output::json(&json!({
            "dataDir": args.data_dir,
            "name": args.name,
            "replicaID": format!("{:016x}", restored.replica_id),
            "clusterID": format!("{:016x}", restored.cluster_id),
            "revision": restored.revision,
            "token": restored.token,
        })),
    }
}

#[cfg(test)]
mod tests;
