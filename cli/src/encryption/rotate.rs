//! `encryption rotate`: new keys for this machine, and with it for all others; and waiting for them.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use clustermesh_rpc::v1::agent_client::AgentClient;
use clustermesh_rpc::v1::{EncryptionStatusRequest, EncryptionStatusResponse, RotateKeysRequest};
use serde_json::json;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

use super::answer;
use crate::global::{GlobalArgs, Output, parse_duration};
use crate::output;

/// The agent is asked this often how far it is.
const LOOK_EVERY: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub struct RotateArgs {
    /// Wait until the new keys have taken the place of the old ones
    #[arg(long)]
    pub wait: bool,
    /// Longest wait: a number with ms, s or m
    #[arg(long, value_name = "DURATION", default_value = "15m", value_parser = parse_duration, requires = "wait")]
    pub timeout: Duration,
}

pub async fn run(
    global: &GlobalArgs,
    socket: &Path,
    agent: &mut AgentClient<Channel>,
    args: &RotateArgs,
) -> Result<()> {
    let begun = answer(socket, agent.rotate_keys(RotateKeysRequest {})).await?;
    let (epoch, waits) = (begun.epoch, begun.waits_for_server);
    if waits {
        output::note(
            "the keys change once this node's agent is connected to its server again; if the agent restarts before \
             that, run this command again",
        );
    }
    if args.wait {
        wait(socket, agent, epoch, args.timeout).await?;
    }
    match global.output {
        Output::Json => {
            output::json(&json!({ "epoch": epoch, "waits_for_server": waits, "done": args.wait }))
        }
        Output::Table if args.wait => output::print(&format!("keys are of epoch {epoch} now\n")),
        Output::Table => output::print(&format!(
            "changing keys to epoch {epoch}; `clustermesh encryption status` shows the progress\n"
        )),
    }
}

async fn wait(
    socket: &Path,
    agent: &mut AgentClient<Channel>,
    epoch: u32,
    limit: Duration,
) -> Result<()> {
    let until = Instant::now() + limit;
    let mut shown = String::new();
    loop {
        let asked = agent.encryption_status(EncryptionStatusRequest {});
        // An agent that is restarted goes on with the change.
        let (line, behind, has_begun) = match answer(socket, asked).await {
            Ok(status) => {
                let progress = progress(&status, epoch);
                if progress.is_done {
                    return Ok(());
                }
                (progress.line(), progress.behind, progress.has_begun)
            }
            Err(error) => (error.to_string(), Vec::new(), true),
        };
        if Instant::now() >= until {
            if !has_begun {
                bail!(
                    "the key rotation has not begun after {} s: the agent must be connected to its server; if the \
                     agent was restarted, run this command again",
                    limit.as_secs_f32(),
                );
            }
            let behind = match behind.as_slice() {
                [] => line,
                behind => format!("nodes still reached by the old keys: {}", behind.join(", ")),
            };
            bail!(
                "the old keys are not removed yet after {} s ({behind}). The change goes on; it waits at most ten \
                 minutes for a silent node",
                limit.as_secs_f32(),
            );
        }
        if shown != line {
            output::note(&line);
            shown = line;
        }
        sleep(LOOK_EVERY).await;
    }
}

/// How far a change of keys is.
#[derive(Debug, PartialEq, Eq)]
struct Progress {
    /// Other nodes that have a key.
    nodes: usize,
    /// Those of them that this one still speaks to by its old key.
    behind: Vec<String>,
    /// There is a device with the new keys.
    has_begun: bool,
    /// The old keys are gone.
    is_done: bool,
}

impl Progress {
    fn line(&self) -> String {
        format!(
            "{} of {} nodes reached by the new keys",
            self.nodes - self.behind.len(),
            self.nodes
        )
    }
}

fn progress(status: &EncryptionStatusResponse, epoch: u32) -> Progress {
    let is_new = |name: &str| {
        let mut devices = status.devices.iter();
        devices.any(|device| device.name == name && device.epoch >= epoch)
    };
    let with_key = || {
        status
            .peers
            .iter()
            .filter(|peer| !peer.public_key.is_empty())
    };
    Progress {
        nodes: with_key().count(),
        behind: with_key()
            .filter(|peer| !is_new(&peer.device))
            .map(|peer| output::printable(&format!("{}/{}", peer.cluster, peer.node)))
            .collect(),
        has_begun: status.devices.iter().any(|device| device.epoch >= epoch),
        is_done: !status.devices.is_empty()
            && status.devices.iter().all(|device| device.epoch >= epoch),
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_rpc::v1::{WireguardDevice, WireguardPeerStatus};

    use super::*;

    #[test]
    fn a_change_is_done_when_the_old_device_is_gone() {
        let device = |name: &str, epoch| WireguardDevice {
            name: name.to_owned(),
            epoch,
            ..Default::default()
        };
        let peer = |node: &str, device: &str, public_key: &str| WireguardPeerStatus {
            cluster: "b".to_owned(),
            node: node.to_owned(),
            device: device.to_owned(),
            public_key: public_key.to_owned(),
            ..Default::default()
        };
        let mut status = EncryptionStatusResponse {
            devices: vec![device("cm_wg0", 3), device("cm_wg1", 4)],
            peers: vec![
                peer("n1", "cm_wg1", "key"),
                peer("n2", "cm_wg0", "key"),
                peer("n3", "", ""),
            ],
            ..Default::default()
        };
        let expected = Progress {
            nodes: 2,
            behind: vec!["b/n2".to_owned()],
            has_begun: true,
            is_done: false,
        };
        assert_eq!(progress(&status, 4), expected);
        status.devices.remove(0);
        status.peers.remove(1);
        assert!(progress(&status, 4).is_done);
        let next = progress(&status, 5);
        assert!(!next.is_done && !next.has_begun);
        // Without a device nothing is encrypted, with whatever key.
        status.devices.clear();
        assert!(!progress(&status, 4).is_done);
    }
}
