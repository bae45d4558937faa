//! A host of an outside network. It tells clients the address from which they arrive.

use std::path::Path;

use anyhow::Result;

use crate::lab::Lab;
use crate::lab::capture::Capture;
use crate::lab::cluster::Cluster;
use crate::lab::host::{command_in, ip_batch, run};
use crate::lab::node::Node;
use crate::lab::pod::Pod;
use crate::lab::process::Process;
pub use crate::traffic::requests::ADDRESSES;

/// The outside networks, as policies write them: IPv4, IPv6.
pub const NETWORKS: [&str; 2] = ["203.0.113.0/24", "2001:db8:ffff::/48"];
/// Port of its server.
pub const PORT: u16 = 7_000;
/// Seconds after which Linux forgets an idle TCP connection.
const FORGOTTEN_SECONDS: u32 = 432_000;

/// Makes the host behind the cluster's router and starts its server, which answers with the client's address.
///
/// # Errors
/// When `ip` fails or the server does not get ready.
pub async fn open(lab: &Lab, cluster: &Cluster) -> Result<Process> {
    let router = cluster.router_netns();
    let addresses = ADDRESSES.map(|address| format!("address add {address} dev lo\n"));
    ip_batch(Some(router), &addresses.concat()).await?;
    let program = lab.config().binaries.join("clustermesh-lab-traffic");
    let mut command = command_in(router, None, Path::new(&program));
    let port = PORT.to_string();
    command.args(["serve", "--name", "{address}", "--tcp", &port]);
    let name = format!("outside host of {}", cluster.name());
    let log = lab.folder().join(format!("outside-{}.log", cluster.name()));
    Process::start_ready(&name, &mut command, &log).await
}

/// `ADDRESS:PORT` of its server.
#[must_use]
pub fn server(v6: bool) -> String {
    match ADDRESSES {
        [_, address] if v6 => format!("[{address}]:{PORT}"),
        [address, _] => format!("{address}:{PORT}"),
    }
}

/// Opens a connection from the pod, lets the gateway forget it, and closes it. Returns the packets that left the gateway under
/// the pod's own address.
///
/// # Errors
/// When a command fails.
pub async fn strays(
    lab: &Lab,
    cluster: &Cluster,
    gateway: &Node,
    pod: &Pod,
) -> Result<Vec<String>> {
    let filter = format!("tcp and src host {}", pod.address(false)?);
    let capture = Capture::open(lab, cluster, gateway, &filter).await?;
    for (seconds, line) in [
        (
            1,
            format!(
                "exec 3<>/dev/tcp/{}/{PORT}; sleep 3; exec 3>&-",
                ADDRESSES[0]
            ),
        ),
        (FORGOTTEN_SECONDS, "true".to_owned()),
    ] {
        let setting = format!("net.netfilter.nf_conntrack_tcp_timeout_established={seconds}");
        run(command_in(gateway.netns(), None, Path::new("sysctl")).args(["-qw", &setting])).await?;
        run(command_in(pod.netns(), None, Path::new("bash")).args(["-c", &line])).await?;
    }
    capture.close().await
}
