//! A connector's UDP port. Each client's address and port is a flow, with a socket of its own towards one backend.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use socket2::Type;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;
use tracing::warn;

use super::proxy::{Proxy, Target};
use crate::base::ticks;

const DATAGRAM_BYTES_MAX: usize = 65_535;
/// Datagrams of one flow that wait; further ones are dropped.
const QUEUE: usize = 32;
/// The same for all flows of one port, so that it leaves room for the other ports.
const QUEUED_BYTES_OF_PORT_MAX: usize = 1 << 20;
/// Interval at which a flow checks that its backend still takes traffic.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// A flow ends after so many checks without a datagram, as in conntrack.
const IDLE_CHECKS_MAX: u32 = 30;

/// A datagram in a queue. Its bytes count against the limits of its port and of the connector until it is dropped.
struct Queued {
    bytes: Vec<u8>,
    _room: [OwnedSemaphorePermit; 2],
}

impl Queued {
    fn new(bytes: &[u8], limits: [&Arc<Semaphore>; 2]) -> Option<Self> {
        let size = u32::try_from(bytes.len()).ok()?;
        let [of_port, of_all] = limits.map(|of| Arc::clone(of).try_acquire_many_owned(size).ok());
        Some(Self {
            _room: [of_port?, of_all?],
            bytes: bytes.to_vec(),
        })
    }
}

pub fn listen(proxy: &Proxy) -> io::Result<UdpSocket> {
    UdpSocket::from_std(proxy.bind(Type::DGRAM)?.into())
}

pub async fn serve(proxy: Arc<Proxy>, socket: UdpSocket) {
    let (socket, mut tasks) = (Arc::new(socket), JoinSet::new());
    let mut flows: HashMap<SocketAddr, mpsc::Sender<Queued>> = HashMap::new();
    let of_port = Arc::new(Semaphore::new(QUEUED_BYTES_OF_PORT_MAX));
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
        let queued = Queued::new(&buffer, [&of_port, &proxy.limits.queued_bytes]);
        if queued.is_none_or(|queued| flow.try_send(queued).is_err()) {
            proxy.metrics.dropped_datagrams.inc();
        }
    }
}

fn connect(proxy: &Proxy, client: SocketAddr) -> io::Result<(Target, UdpSocket)> {
    let target = proxy.targets(client.ip()).into_iter().next();
    let target = target.ok_or_else(|| io::Error::other("the service has no ready backend"))?;
    let socket = target.socket(Type::DGRAM)?;
    socket.connect(&target.address.into())?;
    Ok((target, UdpSocket::from_std(socket.into())?))
}

/// Waits without a buffer, because one for each flow would add up to 1 GiB.
async fn receive(socket: &UdpSocket) -> io::Result<Vec<u8>> {
    loop {
        // An ICMP error does not make the socket readable.
        let ready = socket.ready(Interest::READABLE | Interest::ERROR).await?;
        if ready.is_error() {
            let error = socket.take_error()?;
            return Err(error.unwrap_or_else(|| io::Error::other("the socket has failed")));
        }
        let mut bytes = Vec::with_capacity(DATAGRAM_BYTES_MAX);
        match socket.try_recv_buf(&mut bytes) {
            Ok(_) => {
                // The flow keeps it while the port's send buffer is full.
                bytes.shrink_to_fit();
                return Ok(bytes);
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
}

async fn carry(
    proxy: &Proxy,
    outer: &UdpSocket,
    client: SocketAddr,
    mut queue: mpsc::Receiver<Queued>,
) -> io::Result<()> {
    let (target, inner) = proxy.counted(connect(proxy, client))?;
    let (mut checks, mut idle) = (ticks::every(CHECK_EVERY), 0);
    loop {
        tokio::select! {
            Some(datagram) = queue.recv() => {
                inner.send(&datagram.bytes).await?;
            }
            reply = receive(&inner) => {
                let reply = reply?;
                outer.send_to(&reply, client).await?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_reply_takes_only_its_own_size_and_a_refusal_is_an_error() {
        let flow = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let backend = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let (from, to) = (flow.local_addr().unwrap(), backend.local_addr().unwrap());
        flow.connect(to).await.unwrap();
        for size in [0, 100, 65_507] {
            backend.send_to(&vec![7; size], from).await.unwrap();
            let reply = receive(&flow).await.unwrap();
            assert_eq!((reply.len(), reply.capacity()), (size, size));
        }
        // The socket must no longer count as readable, so that only the error wakes it.
        flow.try_recv(&mut [0]).unwrap_err();
        // It keeps its port, and the kernel refuses all other senders.
        backend.connect(to).await.unwrap();
        flow.send(b"ping").await.unwrap();
        let error = receive(&flow).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }

    #[test]
    fn queued_bytes_stay_within_both_limits_and_are_free_again_afterwards() {
        let [one, other, all] = [100, 100, 150].map(|bytes| Arc::new(Semaphore::new(bytes)));
        let first = Queued::new(&[0; 80], [&one, &all]).unwrap();
        assert!(Queued::new(&[0; 21], [&one, &all]).is_none());
        assert!(Queued::new(&[0; 71], [&other, &all]).is_none());
        let second = Queued::new(&[0; 70], [&other, &all]).unwrap();
        drop((first, second));
        let free = [one, other, all].map(|of| of.available_permits());
        assert_eq!(free, [100, 100, 150]);
    }
}
