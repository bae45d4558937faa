//! A connector's UDP port. Each client's address and port is a flow, with a socket of its own towards one backend.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use socket2::Type;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tracing::warn;

use super::proxy::{Proxy, Target};
use crate::base::ticks;

const DATAGRAM_BYTES_MAX: usize = 65_535;
/// Datagrams of one flow that wait; further ones are dropped.
const QUEUE: usize = 32;
/// Interval at which a flow checks that its backend still takes traffic.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// A flow ends after so many checks without a datagram, as in conntrack.
const IDLE_CHECKS_MAX: u32 = 30;

pub fn listen(proxy: &Proxy) -> io::Result<UdpSocket> {
    UdpSocket::from_std(proxy.bind(Type::DGRAM)?.into())
}

pub async fn serve(proxy: Arc<Proxy>, socket: UdpSocket) {
    let (socket, mut tasks) = (Arc::new(socket), JoinSet::new());
    let mut flows: HashMap<SocketAddr, mpsc::Sender<Vec<u8>>> = HashMap::new();
    let mut buffer = Vec::with_capacity(DATAGRAM_BYTES_MAX);
    loop {
        buffer.clear();
        let received = tokio::select! {
            biased;
            Some(Ok(client)) = tasks.join_next() => {
                flows.remove(&client);
                continue;
            }
            received = socket.recv_buf_from(&mut buffer) => received,
        };
        let client = match received {
            Ok((_, client)) => client,
            Err(error) => {
                warn!(service = %proxy.route.service, %error, "a UDP port failed; opening it again");
                return;
            }
        };
        let flow = match flows.entry(client) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let Some(permit) = proxy.permit() else {
                    continue;
                };
                let (sender, queue) = mpsc::channel(QUEUE);
                let (proxy, socket) = (Arc::clone(&proxy), Arc::clone(&socket));
                tasks.spawn(async move {
                    // The client's next datagram begins another flow.
                    drop(carry(&proxy, &socket, client, queue).await);
                    drop(permit);
                    client
                });
                new.insert(sender)
            }
        };
        drop(flow.try_send(buffer.clone()));
    }
}

fn connect(proxy: &Proxy, client: SocketAddr) -> io::Result<(Target, UdpSocket)> {
    let target = proxy.targets(client.ip()).into_iter().next();
    let target = target.ok_or_else(|| io::Error::other("the service has no ready backend"))?;
    let socket = target.socket(Type::DGRAM)?;
    socket.connect(&target.address.into())?;
    Ok((target, UdpSocket::from_std(socket.into())?))
}

async fn carry(
    proxy: &Proxy,
    outer: &UdpSocket,
    client: SocketAddr,
    mut queue: mpsc::Receiver<Vec<u8>>,
) -> io::Result<()> {
    let (target, inner) = proxy.counted(connect(proxy, client))?;
    let (mut checks, mut idle) = (ticks::every(CHECK_EVERY), 0);
    let mut buffer = Vec::with_capacity(DATAGRAM_BYTES_MAX);
    loop {
        buffer.clear();
        tokio::select! {
            Some(datagram) = queue.recv() => {
                inner.send(&datagram).await?;
            }
            received = inner.recv_buf(&mut buffer) => {
                received?;
                outer.send_to(&buffer, client).await?;
            }
            () = checks.tick() => {
                idle += 1;
                if idle > IDLE_CHECKS_MAX || !proxy.leads_to(&target) {
                    return Ok(());
                }
                continue;
            }
        }
        idle = 0;
    }
}
