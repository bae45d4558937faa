//! A VM takes calls of servers, because after the loss of all nodes it knows nobody whom it could ask.
//!
//! A call carries nothing. The VM only notes its source, and verifies a server there as any other. So a stranger cannot make it dial a third host.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use clustermesh_client::referral::{TIMEOUT, VmAnswer};
use clustermesh_process::Listener;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::referral::{CLIENTS_MAX, listen};
use crate::contract::node::Node;

const CALLERS_MAX: usize = 32;
const LISTEN_PAUSE: Duration = Duration::from_secs(10);

/// The latest hosts that have called while the VM had no session. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Callers(Arc<Mutex<Vec<IpAddr>>>);

impl Callers {
    pub(super) fn take(&self) -> Vec<IpAddr> {
        std::mem::take(&mut *self.0.lock())
    }

    fn note(&self, caller: IpAddr) {
        let mut callers = self.0.lock();
        callers.retain(|known| *known != caller);
        callers.insert(0, caller);
        callers.truncate(CALLERS_MAX);
    }

    /// Answers on a VM whose servers call, which it may know from its last run. Returns only on a node.
    pub(super) async fn answer(self, node: Node, expects_calls: bool) {
        if node.config.machine.is_none() {
            return;
        }
        let mut record = node.signals.membership.subscribe();
        // `node` keeps the sender, so the wait cannot fail.
        drop(
            record
                .wait_for(|record| expects_calls || record.calls_vms)
                .await,
        );
        tokio::join!(
            self.answer_at(&node, Ipv4Addr::UNSPECIFIED.into()),
            self.answer_at(&node, Ipv6Addr::UNSPECIFIED.into())
        );
    }

    async fn answer_at(&self, node: &Node, address: IpAddr) {
        let socket = loop {
            match listen(address) {
                Ok(socket) => break socket,
                // The host may lack this family. The servers raise a condition if their calls fail.
                Err(error) => {
                    debug!(%error, %address, "cannot listen for calls of servers; retrying")
                }
            }
            sleep(LISTEN_PAUSE).await;
        };
        let answer = |mut stream: TcpStream, remote: SocketAddr| {
            let (has_session, caller) = (*node.signals.connected.borrow(), remote.ip());
            if !has_session {
                self.note(caller);
            }
            let cluster = node.config.cluster.clone();
            let text = VmAnswer {
                cluster,
                has_session,
                caller,
            }
            .to_string();
            async move { drop(timeout(TIMEOUT, stream.write_all(text.as_bytes())).await) }
        };
        Listener::queueing("calls of servers", socket, CLIENTS_MAX.into())
            .serve_until_dropped(answer)
            .await;
    }
}
