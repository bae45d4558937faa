//! Tells the next gateways of the connections under shared addresses that this gateway has. The port is open only as long as
//! it has any.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use clustermesh_node_core::egress::may_have_next;
use clustermesh_process::permits::Permits;
use clustermesh_process::{Drain, Organisation, ServerTls};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use super::{ANSWER_WAIT, CONNECTIONS_MAX, Connection, TOLD_EVERY, changes, send};
use crate::base::tls_port::machine_key;
use crate::egress::EgressFeature;
use crate::egress::outwards::entries::all_translations;

/// Name of the port in the log.
const PLACE: &str = "the port for the next egress gateways";
/// Limits of conversations at once, in total and with one address.
const LISTENERS_MAX: usize = 20;
const LISTENERS_OF_ONE_ADDRESS_MAX: usize = 4;
/// All addresses that no node has count as one. So strangers leave room for the next gateways.
const STRANGERS: &str = "strangers";
/// Pauses after a port that is taken, and after a connection that could not be accepted.
const RETRY_AFTER: Duration = Duration::from_secs(10);
const ACCEPT_ERROR_PAUSE: Duration = Duration::from_millis(100);
/// Age at which the kernel's list is read again. Listeners share it, so that memory holds few of them.
const LIST_AGE: Duration = Duration::from_millis(500);
/// Reading it takes one part in so many of the time.
const READ_SHARE: u32 = 10;
/// The list is read again at this age at the latest, even if a hold-up of the process made the last reading slow.
const LIST_AGE_MAX: Duration = Duration::from_secs(5);

/// The connections of this gateway.
struct Source {
    egress: Arc<EgressFeature>,
    last: tokio::sync::Mutex<Last>,
}

/// The last list, for all listeners.
#[derive(Default)]
struct Last {
    /// Time of the next one; `None` = now.
    due: Option<Instant>,
    connections: Arc<BTreeSet<Connection>>,
}

/// Answers the next gateways until the drain.
pub async fn run(egress: Arc<EgressFeature>, drain: Drain) {
    let port = egress.config.copies_port;
    // Without certificates nobody knows who asks.
    let Some(paths) = egress.node.config.client().tls.filter(|_| port != 0) else {
        return;
    };
    let tls = match ServerTls::load(paths) {
        Ok(tls) => tls,
        Err(error) => {
            warn!(%error, "connections break with this egress gateway, because it cannot tell the next ones of them");
            return;
        }
    };
    let source = Arc::new(Source {
        egress,
        last: tokio::sync::Mutex::default(),
    });
    let mut told = false;
    loop {
        tokio::select! {
            () = source.until_shared(true) => {}
            () = drain.draining() => return,
        }
        let listened = tokio::select! {
            listened = listen(port, &tls, &source, &drain) => listened,
            () = source.until_shared(false) => Ok(()),
            () = drain.draining() => return,
        };
        let Err(error) = listened else {
            told = false;
            continue;
        };
        if !std::mem::replace(&mut told, true) {
            warn!(
                %error,
                port,
                "cannot listen for the next egress gateways, so connections would break with this one; retrying; \
                 `egress.copies_port` names another port"
            );
        }
        tokio::select! {
            () = sleep(RETRY_AFTER) => {}
            () = drain.draining() => return,
        }
    }
}

/// Accepts other gateways. Ends only if it cannot listen.
async fn listen(port: u16, tls: &ServerTls, source: &Arc<Source>, drain: &Drain) -> io::Result<()> {
    let listener = match TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).await {
        // The machine may not have IPv6.
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await?
        }
        bound => bound?,
    };
    let permits = Permits::new(LISTENERS_MAX, LISTENERS_OF_ONE_ADDRESS_MAX);
    loop {
        let (stream, remote) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                warn!(%error, "{PLACE} cannot accept a connection");
                sleep(ACCEPT_ERROR_PAUSE).await;
                continue;
            }
        };
        let holder = source.holder(remote.ip().to_canonical());
        let Ok(permit) = permits.take(Some(holder)) else {
            debug!(%remote, "{PLACE} has too many connections");
            continue;
        };
        let (tls, source, drain) = (tls.clone(), Arc::clone(source), drain.clone());
        tokio::spawn(async move {
            let ended = tokio::select! {
                ended = source.tell(stream, remote, &tls) => ended,
                () = drain.draining() => Ok(()),
            };
            if let Err(error) = ended {
                debug!(%remote, error = format!("{error:#}"), "the next egress gateway has left");
            }
            drop(permit);
        });
    }
}

impl Source {
    /// Returns whose permits a connection from this address takes.
    fn holder(&self, ip: IpAddr) -> String {
        let model = self.egress.node.reconciler.model();
        let is_node = model.as_ref().is_some_and(|model| model.is_underlay(ip));
        if is_node {
            ip.to_string()
        } else {
            STRANGERS.to_owned()
        }
    }

    /// Waits until this gateway has shared addresses, or has none any more.
    async fn until_shared(&self, wanted: bool) {
        while self.egress.shared().is_empty() == wanted {
            sleep(TOLD_EVERY).await;
        }
    }

    /// Tells another gateway of all connections that it may have to continue, as long as it may.
    async fn tell(
        &self,
        stream: TcpStream,
        remote: SocketAddr,
        tls: &ServerTls,
    ) -> anyhow::Result<()> {
        stream.set_nodelay(true)?;
        let handshake = timeout(ANSWER_WAIT, tls.accept(stream))
            .await
            .context("TLS handshake")?;
        let mut stream = handshake.inspect_err(|error| tls.refused(PLACE, &remote, error))?;
        let subject = stream.peer_subject().map_err(anyhow::Error::msg)?;
        ensure!(
            subject.organisation == Organisation::Node
                && subject.cluster == self.egress.node.config.cluster,
            "the certificate is not one of a node of this cluster"
        );
        let (node, key) = (subject.common_name, machine_key(&stream));
        let addresses = self.addresses_for(&node, key.as_deref());
        let mut told: Arc<BTreeSet<Connection>> = Arc::default();
        loop {
            let now = self.connections().await?;
            // A gateway that gives an address up forgets its connections. The next one must not.
            if addresses.is_empty()
                || addresses != self.addresses_for(&node, key.as_deref())
                || !addresses.is_subset(&self.egress.shared())
            {
                return Ok(());
            }
            for news in changes(&told, &now, &addresses) {
                timeout(ANSWER_WAIT, send(&mut stream, &news))
                    .await
                    .context("it does not read")??;
            }
            told = now;
            sleep(TOLD_EVERY).await;
        }
    }

    /// Returns the addresses of this gateway that a node may have next.
    fn addresses_for(&self, node: &str, machine_key: Option<&str>) -> BTreeSet<IpAddr> {
        let model = self.egress.node.reconciler.model();
        let Some(model) = model
            .as_ref()
            .filter(|model| model.is_member(node, machine_key))
        else {
            return BTreeSet::new();
        };
        let mut next = may_have_next(
            model.egress_policies(),
            &self.egress.node.config.cluster,
            node,
        );
        next.remove(self.egress.node.config.node.as_str())
            .unwrap_or_default()
    }

    /// Returns all connections under shared addresses.
    async fn connections(&self) -> anyhow::Result<Arc<BTreeSet<Connection>>> {
        let mut last = self.last.lock().await;
        let begun = Instant::now();
        if last.due.is_none_or(|due| begun >= due) {
            let shared = self.egress.shared();
            let maps = &self.egress.node.maps;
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
            self.egress.metrics.uncopied.set(uncopied);
            last.connections = Arc::new(connections);
            let age = (begun.elapsed() * READ_SHARE).clamp(LIST_AGE, LIST_AGE_MAX);
            last.due = Some(begun + age);
        }
        Ok(Arc::clone(&last.connections))
    }
}
