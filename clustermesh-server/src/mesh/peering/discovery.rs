//! `clustermesh.v1.PeerDiscovery`: two clusters tell each other where their servers are.
//!
//! The answer comes from a server that we have chosen to dial, so it is stored. A request may come from any holder of the peer's
//! certificate, such as a restored copy. It is only a [`Hint`], for when no known address answers.

use std::sync::Arc;
use std::time::Duration;

use clustermesh_client::Client;
use clustermesh_decisions::Txn;
use clustermesh_decisions::peering::addresses::{PeerAddresses, key};
use clustermesh_process::tick::tick;
use clustermesh_rpc::v1::ServerAddresses;
use clustermesh_rpc::v1::peer_discovery_client::PeerDiscoveryClient;
use clustermesh_rpc::v1::peer_discovery_server::PeerDiscovery;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tonic::{Request, Response, Status};
use tracing::{debug, info};

use super::moved;
use super::status::PeerStatuses;
use super::timing::IDLE_INTERVAL;
use crate::auth::Caller;
use crate::config::{Config, url_of};
use crate::mesh::gossip::wire::Hint;
use crate::retried;
use crate::store::Store;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between two readings of a peer's nodes grows by this for each node.
const PAUSE_PER_NODE: Duration = Duration::from_millis(200);

/// The service.
#[derive(Clone, Debug)]
pub struct DiscoveryService {
    pub(super) store: Store,
    pub(super) statuses: PeerStatuses,
    pub(super) current: watch::Receiver<Arc<Config>>,
}

impl DiscoveryService {
    /// Limit of a message. Each replica keeps the last request of each peer.
    pub const MESSAGE_BYTES_MAX: usize = 8 << 10;

    /// Follows the addresses of `peer` over `client`, until this is dropped. A peer without `seeds` dials in.
    pub(super) async fn follow(
        &self,
        peer: &str,
        seeds: &[String],
        tries_nodes: bool,
        client: &Client,
    ) -> ! {
        let (mut dials_ephemeral, mut nodes_due) = (false, Instant::now());
        loop {
            if !seeds.is_empty() {
                // Cilium answers only the second call.
                let (answer, members) =
                    tokio::join!(self.ask(client, dials_ephemeral), client.known_members());
                let mut told = answer.clone().unwrap_or_default();
                let members = members
                    .inspect_err(|error| debug!(peer, %error, "cannot list the peer's replicas"));
                told.replicas = members
                    .into_iter()
                    .flatten()
                    .flat_map(|member| member.client_ur_ls)
                    .collect();
                let known = self.statuses.addresses.load(&self.store, peer, seeds);
                let (mut next, dialled) = (known.clone(), client.endpoint());
                next.learn(&dialled, &told);
                if tries_nodes && Instant::now() >= nodes_due {
                    let nodes = moved::nodes(&self.store, peer).concat();
                    nodes_due =
                        Instant::now() + PAUSE_PER_NODE * u32::try_from(nodes.len()).unwrap_or(0);
                    next.learn_nodes(&nodes.into_iter().collect());
                }
                dials_ephemeral =
                    answer.is_some() && next.is_ephemeral(&dialled, &told, tries_nodes);
                // The client refuses a list that could not be dialled.
                if next != known && client.set_endpoints(next.endpoints()).is_ok() {
                    self.save(peer, &known, &next).await;
                }
            }
            // `None`: that cluster does not dial.
            let ours = (!seeds.is_empty()).then_some(dials_ephemeral);
            let theirs = self
                .statuses
                .hint(peer)
                .and_then(|hint| Some(hint.addresses?.dials_ephemeral));
            let lacks = ours.into_iter().chain(theirs).min() == Some(true);
            self.statuses
                .update(peer, |status| status.lacks_stable_address = lacks);
            // This also limits the writes that a peer can cause.
            tick(IDLE_INTERVAL).await;
        }
    }

    async fn ask(&self, client: &Client, dials_ephemeral: bool) -> Option<ServerAddresses> {
        let own = ServerAddresses {
            dials_ephemeral,
            ..self.own_addresses()
        };
        let mut service = PeerDiscoveryClient::new(client.channel())
            .max_decoding_message_size(Self::MESSAGE_BYTES_MAX);
        let answer = timeout(ANSWER_TIMEOUT, service.exchange(own)).await.ok()?;
        answer.ok().map(Response::into_inner)
    }

    async fn save(&self, peer: &str, before: &PeerAddresses, after: &PeerAddresses) {
        let (mut txn, endpoints) = (Txn::new(), after.endpoints());
        txn.put(key(peer), after.encode());
        match self.store.txn_planned(txn.into_request()).await {
            Ok(_) if before.is_direct() == after.is_direct() && endpoints == before.endpoints() => {
            }
            Ok(_) => info!(peer, ?endpoints, "using these servers of the peer"),
            Err(status) => retried::failed(
                "cannot store the peer's addresses",
                format_args!("{peer}: {}", status.message()),
            ),
        }
    }

    fn own_addresses(&self) -> ServerAddresses {
        let advertise = self.current.borrow().advertise.clone();
        let members = self.store.members().into_iter();
        ServerAddresses {
            replicas: members.flat_map(|member| member.client_ur_ls).collect(),
            advertised: advertise
                .endpoints
                .iter()
                .map(|endpoint| url_of(endpoint))
                .collect(),
            ephemeral: advertise.ephemeral,
            dials_ephemeral: false,
        }
    }
}

#[tonic::async_trait]
impl PeerDiscovery for DiscoveryService {
    async fn exchange(
        &self,
        request: Request<ServerAddresses>,
    ) -> Result<Response<ServerAddresses>, Status> {
        let caller = Caller::of(&request)?;
        caller.check_known()?;
        let Some(peer) = caller.peer() else {
            return Err(Status::permission_denied("only peers exchange addresses"));
        };
        self.statuses.take_hint(Hint {
            peer: peer.to_owned(),
            source: caller
                .address()
                .map(|address| address.to_canonical().to_string())
                .unwrap_or_default(),
            addresses: Some(request.into_inner()),
        });
        Ok(Response::new(self.own_addresses()))
    }
}
