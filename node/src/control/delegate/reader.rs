//! Lists and watches the export of one peer.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clustermesh_api::etcd::mvcc::event::EventType;
use clustermesh_api::etcd::rpc::{RangeRequest, WatchCreateRequest};
use clustermesh_api::keys::{CLUSTER_CONFIG_PREFIX, Kind, STATE_PREFIX, SYNCED_PREFIX, prefix_end};
use clustermesh_client::{Client, ClientConfig, ListPager, TlsPaths, WatchStream};
use clustermesh_peering::access::PeerAccess;
use clustermesh_peering::{CopyQuota, Export, Position};
use clustermesh_process::Backoff;
use clustermesh_process::files::{PRIVATE, write_unsynced};
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use prost::bytes::Bytes;
use rand::seq::SliceRandom as _;
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep};

use crate::contract::node::Node;
use crate::control::cluster_nodes;

/// Pauses before each further listing. They also limit the work that a peer can cause.
const PAUSES: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(15));
/// The VMs of a cluster all want a listing at the same moment. Each member widens the time over which they spread by this.
const SPREAD_PER_MEMBER: Duration = Duration::from_millis(10);
/// The peer may have written an error's text.
const ERROR_BYTES_MAX: usize = 512;
const WATCH_RECORDS: i64 = 1;
const WATCH_CONFIG: i64 = 2;

pub(super) enum Update {
    /// With the URL of the server.
    Listed(Export, String),
    /// The events up to a position.
    Changed(Vec<(Bytes, Option<Bytes>)>, Position),
    Failed(String),
}

pub(super) struct Reader {
    node: Node,
    peer: String,
    access: PeerAccess,
    watch: Option<WatchStream>,
    pauses: Backoff,
    listed_at: Option<Instant>,
}

impl Reader {
    /// The stream never ends. After a failure, it begins again with a listing.
    pub(super) fn updates(
        node: &Node,
        peer: &str,
        access: &PeerAccess,
    ) -> BoxStream<'static, (String, Update)> {
        let reader = Self {
            node: node.clone(),
            peer: peer.to_owned(),
            access: access.clone(),
            watch: None,
            pauses: PAUSES,
            listed_at: None,
        };
        let updates = stream::unfold(reader, |mut reader| async move {
            let update = reader.next().await.unwrap_or_else(|error| {
                let mut text = format!("{error:#}");
                text.truncate(text.floor_char_boundary(ERROR_BYTES_MAX));
                Update::Failed(text)
            });
            Some(((reader.peer.clone(), update), reader))
        });
        updates.boxed()
    }

    async fn next(&mut self) -> Result<Update> {
        while let Some(mut watch) = self.watch.take() {
            let response = watch.next().await?.context("its server ended the watch")?;
            let has_events = !response.events.is_empty();
            if response.compact_revision != 0 || (has_events && response.watch_id == WATCH_CONFIG) {
                break;
            }
            let reason = &response.cancel_reason;
            ensure!(!response.canceled, "its server refused a watch: {reason}");
            self.watch = Some(watch);
            let store_id = response.header.map_or(0, |header| header.cluster_id);
            let (mut events, mut revision) = (Vec::new(), 0);
            for event in response.events {
                let is_put = event.r#type() == EventType::Put;
                if let Some(kv) = event.kv {
                    revision = kv.mod_revision;
                    events.push((kv.key, is_put.then_some(kv.value)));
                }
            }
            if has_events {
                return Ok(Update::Changed(events, Position { store_id, revision }));
            }
        }
        if let Some(before) = self.listed_at {
            self.pauses.reset_if_stable(before.elapsed());
            sleep(self.pauses.jittered_pause()).await;
        }
        let members = u32::try_from(cluster_nodes(&self.node)).unwrap_or(u32::MAX);
        let spread = (SPREAD_PER_MEMBER * members).mul_f64(rand::random());
        sleep(spread).await;
        let listed = self.list().await;
        self.listed_at = Some(Instant::now());
        listed
    }

    async fn list(&mut self) -> Result<Update> {
        let client = block_in_place(|| self.client())?;
        let quota = self.access.quota;
        let mut pager = client.list_prefix(&format!("{SYNCED_PREFIX}{}/", self.peer));
        let canaries = collect(&mut pager, quota).await?;
        // A new store lacks records that are still true.
        let is_complete = canaries.len() >= Kind::ALL.len();
        ensure!(is_complete, "its store is still collecting its records");
        let (store_id, revision) = (pager.store_id(), pager.revision());

        let config_key = Bytes::from(format!("{CLUSTER_CONFIG_PREFIX}{}", self.peer));
        let range = |key: Bytes, range_end| RangeRequest {
            key,
            range_end,
            revision,
            ..RangeRequest::default()
        };
        let config = client
            .range(range(config_key.clone(), Bytes::new()))
            .await?;
        let state_end = Bytes::from(prefix_end(STATE_PREFIX.as_bytes()));
        let mut pager = client.list(range(STATE_PREFIX.into(), state_end.clone()));
        let records = collect(&mut pager, quota).await?;
        ensure!(pager.store_id() == store_id, "its store was replaced");

        let watch = |watch_id, key: Bytes, range_end| WatchCreateRequest {
            key,
            range_end,
            start_revision: revision.saturating_add(1),
            watch_id,
            ..WatchCreateRequest::default()
        };
        let watches = [
            watch(WATCH_RECORDS, STATE_PREFIX.into(), state_end),
            watch(WATCH_CONFIG, config_key, Bytes::new()),
        ];
        self.watch = Some(client.watch(watches).await?);
        let export = Export {
            position: Position { store_id, revision },
            config: config.kvs.into_iter().next().map(|kv| kv.value),
            canaries,
            records,
        };
        Ok(Update::Listed(export, client.endpoint()))
    }

    /// Each client begins at another server, which spreads a fleet over the replicas.
    fn client(&self) -> Result<Client> {
        let (config, access) = (&self.node.config, &self.access);
        let mut endpoints = access.endpoints.clone();
        ensure!(!endpoints.is_empty(), "its servers only dial out");
        endpoints.shuffle(&mut rand::rng());
        let own = config.tls_files().context("this VM has no certificate")?;
        let dir = super::tls_dir(&config.state_dir);
        let files = TlsPaths {
            ca: dir.join(format!("{}.ca", self.peer)),
            cert: dir.join(format!("{}.crt", self.peer)),
            key: own.key,
        };
        let written = std::fs::read_to_string(&own.cert).and_then(|own_chain| {
            let end = "-----END CERTIFICATE-----";
            let leaf = own_chain.split_inclusive(end).next().unwrap_or_default();
            let chain = format!("{leaf}\n{}", access.chain);
            std::fs::create_dir_all(&dir)?;
            write_unsynced(&files.ca, access.ca.as_bytes(), PRIVATE)?;
            write_unsynced(&files.cert, chain.as_bytes(), PRIVATE)
        });
        written.with_context(|| format!("cannot write certificates to {}", dir.display()))?;
        Ok(Client::new_delegate(&ClientConfig {
            endpoints,
            tls: Some(files.into()),
            server_name: access.server_name.clone(),
        })?)
    }
}

async fn collect(pager: &mut ListPager, quota: CopyQuota) -> Result<Vec<(Bytes, Bytes)>> {
    let CopyQuota {
        records_max,
        bytes_max,
    } = quota;
    let (mut records, mut bytes) = (Vec::new(), 0);
    while let Some(page) = pager.next_page().await? {
        for kv in page {
            bytes += kv.key.len() + kv.value.len();
            records.push((kv.key, kv.value));
        }
        ensure!(
            records.len() <= records_max && bytes <= bytes_max,
            "it exports more than {records_max} records or {bytes_max} bytes"
        );
    }
    Ok(records)
}
