//! Scans the sockets of programs on this node: the length of their queues, and connected sockets that lead to a
//! backend.
//!
//! One thread visits the namespaces of pods in turn. It leaves each at once and keeps nothing open there, so that a
//! namespace ends with its pod.

use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use clustermesh_ebpf::abi::PROBE_MARK;
use clustermesh_process::step::{Purpose, Step};
use nix::sched::{CloneFlags, setns};
use socket2::SockRef;
use tokio::net::TcpSocket;
use tokio::sync::oneshot;

use crate::netlink;
use crate::netlink::sock_diag::SocketTable;

static RETURN: Step = Step::new(
    Purpose::Task,
    "cannot leave a pod's namespace, so no sockets are inspected until the agent restarts",
);

/// Limit of visits that wait; further ones fail.
const VISITS_WAITING_MAX: usize = 4_096;

type Work = Box<dyn FnOnce(io::Result<SocketTable>) + Send>;

struct Visit {
    /// Path of the namespace; empty = the agent's own.
    namespace: PathBuf,
    work: Work,
}

/// Gives access to the sockets of all namespaces.
#[derive(Clone)]
pub struct Visitor {
    visits: SyncSender<Visit>,
}

impl Visitor {
    /// Starts the thread. It ends with the last clone of this value.
    ///
    /// # Errors
    /// The thread cannot be started, or there is no way back into the present namespace.
    pub fn start() -> io::Result<Self> {
        let home = File::open("/proc/thread-self/ns/net")?;
        let (visits, waiting) = sync_channel(VISITS_WAITING_MAX);
        std::thread::Builder::new()
            .name("sockets".to_owned())
            .spawn(move || serve(&home, &waiting))?;
        Ok(Self { visits })
    }

    /// Runs `work` with the sockets of the namespace at that path. An empty path is the agent's own.
    ///
    /// # Errors
    /// The namespace cannot be entered, the kernel does not show sockets, or `work` fails.
    pub async fn visit<T: Send + 'static>(
        &self,
        namespace: &str,
        work: impl FnOnce(&SocketTable) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (sender, receiver) = oneshot::channel();
        let work = move |table: io::Result<SocketTable>| {
            // The caller may no longer be waiting.
            let _ = sender.send(table.and_then(|table| work(&table)));
        };
        let visit = Visit {
            namespace: namespace.into(),
            work: Box::new(work),
        };
        self.visits
            .try_send(visit)
            .map_err(|_| io::Error::other("too many look-ups of sockets in pods are waiting"))?;
        receiver.await.map_err(io::Error::other)?
    }
}

fn serve(home: &File, waiting: &Receiver<Visit>) {
    while let Ok(Visit { namespace, work }) = waiting.recv() {
        if namespace.as_os_str().is_empty() {
            work(SocketTable::open());
            continue;
        }
        work(enter(&namespace).and_then(|()| SocketTable::open()));
        if let Err(cause) = setns(home, CloneFlags::CLONE_NEWNET) {
            RETURN.fail(cause);
            return;
        }
    }
}

fn enter(path: &Path) -> io::Result<()> {
    let namespace = netlink::open_namespace(path).map_err(|error| error.source)?;
    Ok(setns(namespace, CloneFlags::CLONE_NEWNET)?)
}

/// Opens a connection and resets it before the last packet of the handshake, so that the program never sees it. Some
/// servers count connections without a login and block the machine that they come from.
pub async fn half_open(address: SocketAddr) -> io::Result<()> {
    let socket = half_open_socket(address)?;
    // Without the mark, the probe works too, and only shows among the flows.
    let _ = SockRef::from(&socket).set_mark(PROBE_MARK);
    socket.connect(address).await.map(drop)
}

/// Returns a socket for such a connection to `address`, without the mark of probes.
pub(crate) fn half_open_socket(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    // The kernel delays the last packet, as it does for a program that answers soon. Closing the socket resets the
    // connection.
    SockRef::from(&socket).set_tcp_quickack(false)?;
    socket.set_zero_linger()?;
    Ok(socket)
}
