//! Finds the flow records of a check's own packets.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use clustermesh_node_core::diagnosis::Dropped;
use clustermesh_rpc::v1::Flow;
use parking_lot::Mutex;
use tokio::net::{TcpSocket, UdpSocket};
use tokio_stream::StreamExt as _;

use crate::base::channels::ClientStream;
use crate::kernel::sockets::half_open_socket;

/// Limit of different drops in one answer.
const DROPS_MAX: usize = 16;
/// Time for the last record to pass the ring.
const RECORD_DELAY: Duration = Duration::from_millis(50);

/// Opens a check's sockets. Their ports tell its packets from those of the pod's programs. Clones share them.
#[derive(Clone, Default)]
pub(super) struct OwnPorts(Arc<Mutex<BTreeSet<u32>>>);

fn any_source(to: SocketAddr) -> SocketAddr {
    match to {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    }
}

impl OwnPorts {
    pub fn tcp(&self, to: SocketAddr) -> io::Result<TcpSocket> {
        let socket = half_open_socket(to)?;
        socket.bind(any_source(to))?;
        self.0.lock().insert(socket.local_addr()?.port().into());
        Ok(socket)
    }

    pub async fn udp(&self, to: SocketAddr) -> io::Result<UdpSocket> {
        let socket = UdpSocket::bind(any_source(to)).await?;
        self.0.lock().insert(socket.local_addr()?.port().into());
        socket.connect(to).await?;
        Ok(socket)
    }

    fn own_drop(&self, flow: Flow, pod: &[IpAddr]) -> Option<Dropped> {
        let (source, destination): (IpAddr, IpAddr) =
            (flow.source.parse().ok()?, flow.destination.parse().ok()?);
        let is_own =
            |address: IpAddr, port: u32| pod.contains(&address) && self.0.lock().contains(&port);
        let remote = match is_own(source, flow.source_port) {
            true => destination,
            false => is_own(destination, flow.destination_port).then_some(source)?,
        };
        Some(Dropped {
            remote,
            reason: flow.verdict.strip_prefix("dropped:")?.to_owned(),
            policies: flow.policies,
        })
    }
}

/// Returns the result of `work`, and the drops meanwhile of packets from or to its sockets.
pub(super) async fn during<T>(
    work: impl Future<Output = T>,
    flows: Option<ClientStream<Flow>>,
    pod: &[IpAddr],
    ports: &OwnPorts,
) -> (T, Vec<Dropped>) {
    let mut drops = Vec::new();
    let Some(mut flows) = flows else {
        return (work.await, drops);
    };
    let mut work = Box::pin(async {
        let outcome = work.await;
        tokio::time::sleep(RECORD_DELAY).await;
        outcome
    });
    loop {
        tokio::select! {
            outcome = &mut work => return (outcome, drops),
            Some(Ok(flow)) = flows.next(), if drops.len() < DROPS_MAX => {
                let new = ports.own_drop(flow, pod).filter(|dropped| !drops.contains(dropped));
                drops.extend(new);
            }
        }
    }
}
