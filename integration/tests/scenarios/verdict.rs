//! Whether a connection is allowed, without a clock: an answer proves that it is, a drop counter that it is not.

use std::path::PathBuf;

use anyhow::{Result, bail, ensure};
use clustermesh_ebpf::Maps;
use clustermesh_ebpf_abi::DropReason;
use clustermesh_integration::lab::Lab;
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::run;
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::scenario::until;
use serde_json::Value;
use tokio::process::Command;

/// The drop counters of some hosts. They are read from the pinned maps, so no agent has to run.
pub struct Drops(Vec<PathBuf>);

impl Drops {
    /// Those of all nodes that have an agent.
    pub fn of(lab: &Lab) -> Self {
        let nodes = lab.clusters().iter().map(Cluster::nodes);
        let with_agent = nodes.flat_map(|nodes| &nodes[..lab.config().agents_per_cluster]);
        Self(with_agent.map(Node::bpffs).collect())
    }

    /// Those of the host with this bpffs.
    pub fn at(bpffs: PathBuf) -> Self {
        Self(vec![bpffs])
    }

    /// Packets that policies have dropped so far.
    pub fn denied(&self) -> Result<u64> {
        let mut sum = 0;
        for bpffs in &self.0 {
            let counts = Maps::open_pinned(bpffs)?.drops()?.into_iter();
            let denied = counts.filter(|(reason, _)| *reason == DropReason::PolicyDenied);
            sum += denied.map(|(_, count)| count).sum::<u64>();
        }
        Ok(sum)
    }

    /// Waits until policies have dropped that many packets in all.
    pub async fn until_denied(&self, count: u64) -> Result<()> {
        until("a policy drops the packets", || async {
            Ok((self.denied()? >= count).then_some(()))
        })
        .await
    }

    /// Opens one connection with `client`, a traffic tool. An allowed one must lose no packet of its handshake.
    pub async fn check(&self, client: Command, to: &str, is_allowed: bool) -> Result<()> {
        let dropped = self.until_denied(self.denied()? + 1);
        tokio::select! {
            biased;
            report = connect(client, to) => {
                let report = report?;
                ensure!(is_allowed, "no policy has dropped the connection to {to}: {report}");
                ensure!(report["ok"] == 1, "{to} is not reached: {report}");
                Ok(())
            }
            dropped = dropped, if !is_allowed => dropped,
        }
    }

    /// As [`Self::check`], from a pod.
    pub async fn check_pod(&self, from: &Pod, to: &str, is_allowed: bool) -> Result<()> {
        match self.check(from.traffic_command(), to, is_allowed).await {
            Ok(()) => Ok(()),
            Err(error) => bail!("from {}: {error:#}", from.name()),
        }
    }
}

async fn connect(mut client: Command, to: &str) -> Result<Value> {
    client.args(["probe", "--patient", "--attempts", "1", "--to", to]);
    Ok(serde_json::from_slice(&run(&mut client).await?.stdout)?)
}
