//! A peer that begins or ends to publish endpoint slices. Agents always have its backends, in one way or the other.

use std::collections::BTreeMap;

use clustermesh_api::etcd::mvcc::event::EventType;
use clustermesh_api::etcd::rpc::PutRequest;
use clustermesh_api::records::{
    ClusterConfig, ClusterService, Endpoint, EndpointSlice, EndpointSlicesExportMode,
    SERVICE_NAME_LABEL,
};
use clustermesh_client::{AgentWatch, Client};
use clustermesh_rpc::v1::agent_watch_response::Message;
use clustermesh_rpc::v1::peer_status::State;

use super::{until_gone, until_state, until_there, with_a_node};
use crate::support::{Cluster, Pki, soon};

const CONFIG: &str = "cilium/cluster-config/c1";
const SERVICE: &str = "services/v1/c1/shop/cart";
const SLICE: &str = "endpointslices/v1/c1/shop/cart-1";
const BACKEND: &str = "10.1.1.4";

/// An agent of the reading cluster.
struct Agent {
    client: Client,
    watch: Option<AgentWatch>,
    records: BTreeMap<Vec<u8>, Vec<u8>>,
    store_id: u64,
    revision: i64,
    is_listing: bool,
    /// Complete listings so far.
    listings: u32,
}

impl Agent {
    fn new(client: Client) -> Self {
        Self {
            client,
            watch: None,
            records: BTreeMap::new(),
            store_id: 0,
            revision: 0,
            is_listing: true,
            listings: 0,
        }
    }

    fn mode(&self) -> Option<EndpointSlicesExportMode> {
        let config = ClusterConfig::decode(self.records.get(CONFIG.as_bytes())?).unwrap();
        Some(config.capabilities.endpoint_slices_export_mode)
    }

    /// Decides as `clustermesh-node` does where the backends are read.
    fn has_backends(&self) -> bool {
        let record = match self.mode() {
            Some(EndpointSlicesExportMode::ServicesOnly) => SERVICE,
            Some(_) => SLICE,
            None => return false,
        };
        let key = format!("cilium/cache/{record}");
        self.records.contains_key(key.as_bytes())
    }

    fn take(&mut self, message: Message) {
        match message {
            Message::Start(start) => {
                self.store_id = start.store_id;
                if start.full_listing {
                    // The kernel keeps what it has until the listing is complete.
                    self.records.clear();
                    self.is_listing = true;
                }
            }
            Message::Listing(mut listing) => {
                listing.unpack().unwrap();
                let records = listing.kvs.into_iter();
                self.records
                    .extend(records.map(|kv| (kv.key.into(), kv.value.into())));
                if listing.last {
                    self.is_listing = false;
                    self.listings += 1;
                    self.revision = listing.revision;
                }
            }
            Message::Events(events) => {
                for event in events.events {
                    let is_put = event.r#type() == EventType::Put;
                    let kv = event.kv.unwrap();
                    if is_put {
                        self.records.insert(kv.key.into(), kv.value.into());
                    } else {
                        self.records.remove(&kv.key[..]);
                    }
                }
                self.revision = events.revision;
            }
            Message::Progress(progress) => self.revision = progress.revision,
            Message::Watermarks(_) => {}
        }
    }

    /// Follows the records until the peer's configuration has this mode. The backends may be missing at no time.
    async fn follow_to(&mut self, mode: &EndpointSlicesExportMode) {
        while self.is_listing || self.mode().as_ref() != Some(mode) {
            let mut watch = match self.watch.take() {
                Some(watch) => watch,
                None => {
                    let revision = if self.is_listing { 0 } else { self.revision };
                    let opened = self.client.agent_watch(self.store_id, revision);
                    soon("the agents' stream", opened).await.unwrap()
                }
            };
            // After an error, the next stream goes on.
            if let Ok(Some(response)) = soon("a message", watch.next()).await {
                self.take(response.message.unwrap());
                self.watch = Some(watch);
            }
            assert!(
                self.is_listing || self.has_backends(),
                "no backends at revision {} in mode {:?}",
                self.revision,
                self.mode()
            );
        }
    }
}

async fn write(client: &Client, key: &str, value: impl Into<bytes::Bytes>) {
    let request = PutRequest {
        key: key.to_owned().into(),
        value: value.into(),
        ..PutRequest::default()
    };
    client.put(request).await.unwrap();
}

/// Writes what a cluster publishes about a service with one backend.
async fn publish(at_a: &Client) {
    let service = ClusterService {
        cluster: "c1".to_owned(),
        namespace: "shop".to_owned(),
        name: "cart".to_owned(),
        backends: BTreeMap::from([(BACKEND.to_owned(), BTreeMap::new())]),
        include_external: true,
        shared: true,
        cluster_id: 1,
        ..ClusterService::default()
    };
    let slice = EndpointSlice {
        cluster: "c1".to_owned(),
        cluster_id: 1,
        namespace: "shop".to_owned(),
        name: "cart-1".to_owned(),
        labels: BTreeMap::from([(SERVICE_NAME_LABEL.to_owned(), "cart".to_owned())]),
        address_type: "IPv4".to_owned(),
        endpoints: vec![Endpoint {
            addresses: vec![BACKEND.to_owned()],
            ..Endpoint::default()
        }],
        ..EndpointSlice::default()
    };
    write(at_a, &format!("cilium/state/{SERVICE}"), service.encode()).await;
    write(at_a, &format!("cilium/state/{SLICE}"), slice.encode()).await;
}

async fn set_mode(at_a: &Client, mode: &EndpointSlicesExportMode) {
    let held = at_a.get(CONFIG).await.unwrap().unwrap();
    let mut config = ClusterConfig::decode(&held.value).unwrap();
    config.capabilities.endpoint_slices_export_mode = mode.clone();
    write(at_a, CONFIG, config.encode()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn agents_always_have_the_backends_of_a_peer_that_changes_how_it_publishes_them() {
    use EndpointSlicesExportMode::{EndpointSlicesOnly, ServicesAndEndpointSlices, ServicesOnly};
    let pki = Pki::new();
    let (a, at_a) = with_a_node(&pki).await;
    publish(&at_a).await;
    let b = Cluster::start(&pki, 2, &[&a]).await;
    let at_b = b.operator(&pki);
    until_state(&at_b, State::Synced).await;
    until_there(&at_b, &format!("cilium/cache/{SLICE}")).await;

    let mut agent = Agent::new(b.node(&pki, "n1"));
    // This one is away during each change.
    let mut late = Agent::new(b.node(&pki, "n2"));
    for agent in [&mut agent, &mut late] {
        agent.follow_to(&ServicesAndEndpointSlices).await;
        let service = format!("cilium/cache/{SERVICE}");
        assert!(
            !agent.records.contains_key(service.as_bytes()),
            "slices say the same"
        );
    }
    for mode in [
        ServicesOnly,
        ServicesAndEndpointSlices,
        ServicesOnly,
        EndpointSlicesOnly,
        ServicesOnly,
        EndpointSlicesOnly,
        ServicesAndEndpointSlices,
    ] {
        late.watch = None;
        set_mode(&at_a, &mode).await;
        agent.follow_to(&mode).await;
        late.follow_to(&mode).await;
        // The copy loses what the peer no longer publishes.
        match mode {
            ServicesOnly => until_gone(&at_b, &format!("cilium/cache/{SLICE}")).await,
            EndpointSlicesOnly => until_gone(&at_b, &format!("cilium/cache/{SERVICE}")).await,
            _ => {}
        }
    }
    // One listing at the beginning, and one for each time that the peer had stopped publishing slices.
    assert_eq!((agent.listings, late.listings), (4, 4));
}
