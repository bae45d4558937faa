//! Sends the connections under this gateway's shared addresses to the next gateways. The port is open only as long as it has any
//! such address.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use clustermesh_process::permits::Permits;
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::{Listener, Organisation, ServerTls};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::{CONNECTIONS_MAX, Connection, SEND_EVERY, STEP_TIMEOUT, changes, send};
use crate::Gateway;
use crate::conntrack::all_translations;

/// Name of the port in the log.
const PLACE: &str = "the port for the next egress gateways";
/// Limits of clients at once, in total and from one address.
const CLIENTS_MAX: usize = 20;
const CLIENTS_OF_ONE_ADDRESS_MAX: usize = 4;
/// All addresses that no node has count as one, so that they cannot crowd out the next gateways.
const NO_NODE: &str = "no node";
/// Pause after a port that is taken.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// Age at which the kernel's list is read again. Clients share it, so that memory holds few of them.
const LIST_AGE: Duration = Duration::from_millis(500);
/// Reading it takes one part in so many of the time.
const READ_SHARE: u32 = 10;
/// The list is read again at this age at the latest, even if a hold-up of the process made the last reading slow.
const LIST_AGE_MAX: Duration = Duration::from_secs(5);

struct Server {
    gateway: Arc<Gateway>,
    tls: ServerTls,
    last: tokio::sync::Mutex<Last>,
}

/// The last list, for all clients.
#[derive(Default)]
struct Last {
    /// Time of the next one; `None` = now.
    due: Option<Instant>,
    connections: Arc<BTreeSet<Connection>>,
}

/// Serves the next gateways. Does not end.
pub async fn run(gateway: Arc<Gateway>, tls: ServerTls) {
    let server = Arc::new(Server {
        gateway: Arc::clone(&gateway),
        tls,
        last: tokio::sync::Mutex::default(),
    });
    let port = gateway.config.sync_port;
    let step = Step::new(
        Purpose::Listen,
        "cannot listen for the next egress gateways (`egress.copies_port`), so connections would break with this one",
    );
    loop {
        gateway.wait_for(|duty| !duty.shared.is_empty()).await;
        match bind(port).await {
            Ok(socket) => {
                step.clear();
                tokio::select! {
                    () = server.serve(socket) => {}
                    () = gateway.wait_for(|duty| duty.shared.is_empty()) => {}
                }
            }
            Err(error) => {
                step.fail(format_args!("port {port}: {error}"));
                tokio::select! {
                    () = sleep(RETRY_AFTER) => {}
                    () = gateway.wait_for(|duty| duty.shared.is_empty()) => step.clear(),
                }
            }
        }
    }
}

async fn bind(port: u16) -> io::Result<TcpListener> {
    match TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).await {
        // The node may not have IPv6.
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await
        }
        bound => bound,
    }
}

impl Server {
    async fn serve(self: &Arc<Self>, socket: TcpListener) {
        let agent = Arc::clone(&self.gateway.agent);
        let permits = Permits::new(CLIENTS_MAX, CLIENTS_OF_ONE_ADDRESS_MAX);
        let listener = Listener::refusing(PLACE, socket, move |remote: &SocketAddr| {
            let ip = remote.ip().to_canonical();
            let holder = match agent.is_node(ip) {
                true => ip.to_string(),
                false => NO_NODE.to_owned(),
            };
            permits.take(Some(holder)).ok()
        });
        let connection = |stream, remote| {
            let server = Arc::clone(self);
            async move {
                if let Err(error) = server.sync(stream, remote).await {
                    debug!(%remote, error = format!("{error:#}"), "the next egress gateway has left");
                }
            }
        };
        listener.serve_until_dropped(connection).await;
    }

    /// Sends another gateway all connections that it may have to continue, as long as it may.
    async fn sync(&self, stream: TcpStream, remote: SocketAddr) -> anyhow::Result<()> {
        let Self { gateway, tls, .. } = self;
        stream.set_nodelay(true)?;
        let handshake = timeout(STEP_TIMEOUT, tls.accept(stream))
            .await
            .context("TLS handshake")?;
        let mut stream = handshake.inspect_err(|error| tls.refused(PLACE, &remote, error))?;
        let subject = stream.peer_subject().map_err(anyhow::Error::msg)?;
        ensure!(
            subject.organisation == Organisation::Node && subject.cluster == gateway.config.cluster,
            "the certificate is not one of a node of this cluster"
        );
        let node = subject.common_name;
        let addresses = gateway.agent.addresses_for(&node, &stream);
        let mut sent: Arc<BTreeSet<Connection>> = Arc::default();
        loop {
            let now = self.connections().await?;
            // A gateway that gives an address up forgets its connections. The next one must not.
            if addresses.is_empty()
                || addresses != gateway.agent.addresses_for(&node, &stream)
                || !addresses.is_subset(&gateway.shared())
            {
                return Ok(());
            }
            for update in changes(&sent, &now, &addresses) {
                timeout(STEP_TIMEOUT, send(&mut stream, &update))
                    .await
                    .context("it does not read")??;
            }
            sent = now;
            sleep(SEND_EVERY).await;
        }
    }

    /// Returns all connections under shared addresses.
    async fn connections(&self) -> anyhow::Result<Arc<BTreeSet<Connection>>> {
        let mut last = self.last.lock().await;
        let begun = Instant::now();
        if last.due.is_none_or(|due| begun >= due) {
            let shared = self.gateway.shared();
            let maps = &self.gateway.maps;
            let found = tokio::task::block_in_place(|| all_translations(maps))?;
            let (mut connections, mut uncopied) = (BTreeSet::new(), 0);
            let ours = found
                .iter()
                .filter(|found| shared.contains(&found.seen_as.ip()));
            for connection in ours.filter_map(Connection::of) {
                if connections.len() < CONNECTIONS_MAX {
                    connections.insert(connection);
                } else {
                    uncopied += 1;
                }
            }
            self.gateway.metrics.uncopied.set(uncopied);
            last.connections = Arc::new(connections);
            let age = (begun.elapsed() * READ_SHARE).clamp(LIST_AGE, LIST_AGE_MAX);
            last.due = Some(begun + age);
        }
        Ok(Arc::clone(&last.connections))
    }
}
