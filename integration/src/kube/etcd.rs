//! etcd as kubeadm runs it on control-plane nodes. The product must start beside it.

use anyhow::Result;

use super::{Tools, family};
use crate::judges::programs;
use crate::lab::host::command_in;
use crate::lab::node::Node;
use crate::lab::process::Process;

/// Starts etcd on a node, with the ports that it has there.
///
/// # Errors
/// When the program is missing.
pub fn start(tools: &Tools, node: &Node) -> Result<Process> {
    let (name, address) = (node.name(), family::node(node));
    let clients = format!("http://{}", family::with_port(&address, 2379));
    let peers = format!("http://{}", family::with_port(&address, 2380));
    let program = tools.prebuilt("etcd").map_or_else(programs::etcd, Ok)?;
    let mut etcd = command_in(node.netns(), None, &program);
    etcd.args(["--name", name, "--log-level", "warn"])
        .arg("--listen-client-urls")
        .arg(format!("http://127.0.0.1:2379,{clients}"))
        .args(["--advertise-client-urls", &clients])
        .args(["--listen-peer-urls", &peers])
        .args(["--initial-advertise-peer-urls", &peers])
        .args(["--initial-cluster", &format!("{name}={peers}")])
        .args(["--listen-metrics-urls", "http://127.0.0.1:2381"])
        .arg("--data-dir")
        .arg(node.folder().join("etcd"));
    Process::start("etcd", &mut etcd, &node.folder().join("etcd.log"))
}
