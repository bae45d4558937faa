//! Nodes tell other members where the servers are.
//!
//! Kubernetes can move a server to a node so new that no VM has heard of it. Nodes learn of that from Kubernetes, and VMs still
//! reach them through the mesh. A referral is only a hint: the member verifies the server at that address as any other.
//!
//! A node listens at its router addresses, so VMs need no further open port. A Kubernetes node also listens at its own addresses,
//! because a peer's new server has no way into the mesh yet. It sends one URL a line, and closes.

use std::io;
use std::net::{IpAddr, SocketAddr};

use clustermesh_client::referral;
use clustermesh_ebpf::abi::{PROBE_MARK, REFERRAL_PORT};
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::{LastFault, Listener};
use clustermesh_rpc::v1::Membership;
use futures_util::future::join_all;
use rand::seq::SliceRandom as _;
use socket2::SockRef;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::warn;

use crate::base::state::NodeFacts;
use crate::contract::node::Node;
use crate::kernel::host::ipam_of;
use crate::kernel::mesh_echo::leads_into_the_mesh;

const KUBERNETES_LABEL: &str = "clustermesh.io/kubernetes";
const NODES_PER_ROUND: usize = 4;
pub(super) const CLIENTS_MAX: u16 = 64;
const _: () = assert!(REFERRAL_PORT == referral::PORT);

/// Answers on the nodes of a cluster with enrolment or Kubernetes. Never returns.
pub(crate) async fn serve(node: Node) {
    let (mut record, mut facts) = (
        node.signals.membership.subscribe(),
        node.signals.facts.subscribe(),
    );
    let is_kubernetes = node.config.labels.contains_key(KUBERNETES_LABEL);
    let is_needed = |record: &Membership| {
        node.config.machine.is_none() && (is_kubernetes || !record.enrolment_url.is_empty())
    };
    // `node` keeps both senders, so no wait fails.
    drop(record.wait_for(is_needed).await);
    let routers_of = |facts: &Option<NodeFacts>| {
        let own = node
            .config
            .node_ips
            .iter()
            .copied()
            .filter(|_| is_kubernetes);
        Vec::from_iter(
            facts
                .iter()
                .flat_map(|facts| ipam_of(facts).routers())
                .chain(own),
        )
    };
    loop {
        let routers = routers_of(&facts.borrow());
        let listeners = async {
            join_all(
                routers
                    .iter()
                    .map(|router| serve_at(*router, record.clone())),
            )
            .await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = listeners => {}
            () = async { drop(facts.wait_for(|now| routers_of(now) != routers).await) } => {}
        }
    }
}

async fn serve_at(router: IpAddr, record: watch::Receiver<Membership>) {
    let socket = match listen(router) {
        Ok(socket) => socket,
        Err(error) => {
            let step = Step::new(
                Purpose::Listen,
                "cannot listen, so until its agent restarts this node tells no VM or peer of a moved server",
            );
            step.fail(format_args!("port {REFERRAL_PORT}: {error}"));
            // The fault lasts as long as the node has this address.
            return std::future::pending().await;
        }
    };
    let answer = move |mut stream: TcpStream, _| {
        let servers = record.borrow().servers.join("\n");
        async move { drop(timeout(referral::TIMEOUT, stream.write_all(servers.as_bytes())).await) }
    };
    Listener::queueing("referrals", socket, CLIENTS_MAX.into())
        .serve_until_dropped(answer)
        .await;
}

fn socket_for(address: IpAddr) -> io::Result<TcpSocket> {
    match address {
        IpAddr::V4(_) => TcpSocket::new_v4(),
        IpAddr::V6(_) => TcpSocket::new_v6(),
    }
}

pub(super) fn listen(router: IpAddr) -> io::Result<TcpListener> {
    let socket = socket_for(router)?;
    // The main loop may add the address later. This option serves both families.
    SockRef::from(&socket).set_freebind_v4(true)?;
    if router.is_ipv6() {
        SockRef::from(&socket).set_only_v6(true)?;
    }
    socket.set_reuseaddr(true)?;
    socket.bind(SocketAddr::new(router, REFERRAL_PORT))?;
    socket.listen(CLIENTS_MAX.into())
}

/// Returns the URLs that some of the cluster's living nodes name. `last` keeps a lasting failure from filling the log.
pub(super) async fn ask(node: &Node, last: &mut LastFault) -> Vec<String> {
    let mut routers = node
        .reconciler
        .read(|now| now.living_routers())
        .unwrap_or_default();
    routers.shuffle(&mut rand::rng());
    routers.truncate(NODES_PER_ROUND);
    routers.retain(|router| leads_into_the_mesh(*router, node.signals.own_pod_cidrs()));
    let asked = routers.iter().map(|router| read_from(*router));
    let answers = join_all(asked).await;
    let (mut urls, mut failure) = (Vec::new(), None);
    for (router, answer) in routers.iter().zip(answers) {
        match answer {
            Ok(named) => urls.extend(named),
            Err(error) => failure = Some((router, error)),
        }
    }
    if let Some((router, error)) = failure.filter(|_| urls.is_empty())
        && last.raise(&error)
    {
        warn!(%router, port = REFERRAL_PORT, %error, "cannot ask the nodes where the servers are; check their agents and host firewalls; retrying");
    }
    urls.sort_unstable();
    urls.dedup();
    urls
}

async fn read_from(router: IpAddr) -> io::Result<Vec<String>> {
    let socket = socket_for(router)?;
    SockRef::from(&socket).set_mark(PROBE_MARK)?;
    referral::ask_from(socket, router).await
}
