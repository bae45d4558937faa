//! The agent as a client of `clustermesh-runtime`.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clustermesh_api::hubble::flow::Flow;
use clustermesh_api::runtime::process_events_client::ProcessEventsClient;
use clustermesh_api::runtime::{API_SOCKET, FindClientsRequest, Packet};
use clustermesh_client::local;
use tokio::sync::Mutex;
use tokio::time::timeout;
use tonic::Status;
use tonic::transport::Channel;

use super::config::Runtime;
use crate::base::config::Config;

/// Time for which flows wait for their processes.
const ANSWER_WAIT: Duration = Duration::from_secs(1);
/// Time after a failure in which flows do without them.
const SILENT_PAUSE: Duration = Duration::from_secs(5);

pub struct RuntimeClient {
    socket: PathBuf,
    lookups: Mutex<Lookups>,
}

#[derive(Default)]
struct Lookups {
    /// It reconnects by itself.
    client: Option<ProcessEventsClient<Channel>>,
    failed: Option<Instant>,
}

impl RuntimeClient {
    /// Returns `None` while runtime security is off.
    pub fn of(config: &Config) -> Option<Self> {
        config.section::<Runtime>().enabled.then(|| Self {
            socket: config.run_dir.join(API_SOCKET),
            lookups: Mutex::default(),
        })
    }

    /// Each stream gets a connection of its own, so that a slow reader stalls no other.
    pub(super) async fn connect(&self) -> Result<ProcessEventsClient<Channel>, Status> {
        let client = local::connect(&self.socket)
            .await
            .map(ProcessEventsClient::new);
        client.map_err(|_| {
            Status::unavailable("clustermesh-runtime does not answer on this node; see its log")
        })
    }

    /// Gives flows the processes that have opened their connections.
    pub async fn add_clients(&self, flows: Vec<&mut Flow>) {
        let (packets, mut flows): (Vec<_>, Vec<_>) = flows
            .into_iter()
            .filter_map(|flow| Some((Packet::of(flow)?, flow)))
            .unzip();
        let mut lookups = self.lookups.lock().await;
        if packets.is_empty() || lookups.failed.is_some_and(|at| at.elapsed() < SILENT_PAUSE) {
            return;
        }
        let ask = async {
            let client = match &mut lookups.client {
                Some(client) => client,
                none => none.insert(self.connect().await?),
            };
            client.find_clients(FindClientsRequest { packets }).await
        };
        let answer = timeout(ANSWER_WAIT, ask).await;
        match answer {
            Ok(Ok(found)) => found.into_inner().fill(&mut flows),
            _ => lookups.failed = Some(Instant::now()),
        }
    }
}
