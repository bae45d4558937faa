//! Configures the node's proxy (`clustermesh-proxy`), and turns its events into flows and metrics.
//!
//! Features give it entries through a [`Source`]. The first source is this feature's own: the HTTP rules of policies.

mod config;
mod feature;
mod health;
mod liveness;
mod requests;
mod rules;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use clustermesh_process::feed::{Entries, Feed};
use clustermesh_proxy_core::feed::{
    BATCHES_KEY, DIRECTORY_NAME, Event, Exchange, Item, LOCK_NAME, TELEMETRY_KEY, Telemetry,
};
use tokio::sync::watch;

use crate::base::metrics::{Counters, metrics};
use crate::contract::findings::Findings;
use crate::contract::node::Node;
use crate::endpoints::Endpoints;
use crate::endpoints::readiness::Prober;
use crate::lb::LbFeature;
use crate::policy::PolicyFeature;

metrics! {
    /// Metrics of the node's proxy.
    pub struct ProxyMetrics in "clustermesh_node_proxy" {
        /// HTTP requests, by verdict and class of the status
        requests: Counters,
        /// Kafka requests, by verdict
        kafka_requests: Counters,
        /// Limits that were hit, malformed requests, failed backends and TLS handshakes, retries and lost events, by reason
        faults: Counters,
    }
}

const RUNNING_POLLED_EVERY: Duration = Duration::from_millis(200);

type Subscribers<T> = RwLock<Vec<Box<dyn Fn(&T) + Send + Sync>>>;

/// The agent's side of the proxy.
pub struct ProxyFeature {
    node: Node,
    endpoints: Arc<Endpoints>,
    prober: Arc<Prober>,
    metrics: ProxyMetrics,
    findings: Findings,
    sources: Arc<Sources>,
    rules: Source,
    health: Source,
    lb: Arc<LbFeature>,
    policy: Arc<PolicyFeature>,
    subscribers: Subscribers<Event>,
    request_subscribers: Subscribers<Exchange>,
    /// Why the proxy cannot enforce rules, in its own words.
    fault: Mutex<Option<String>>,
    /// Why its connections do not fail over, likewise.
    without_failover: watch::Sender<Option<String>>,
    /// It runs, and does not answer.
    hangs: watch::Sender<bool>,
}

#[derive(Default)]
struct Sources {
    feed: Feed<Item>,
    /// It belongs to no source, because it alone does not make the node need a proxy.
    telemetry: Option<Item>,
    /// `None` until that source has published.
    entries: watch::Sender<BTreeMap<&'static str, Option<Entries<Item>>>>,
    /// Keeps an older union of the entries from replacing a newer one.
    turn: tokio::sync::Mutex<()>,
}

/// One feature's share of the proxy's configuration.
#[derive(Clone)]
pub struct Source {
    name: &'static str,
    sources: Arc<Sources>,
}

impl Source {
    fn new(sources: &Arc<Sources>, name: &'static str) -> Self {
        sources
            .entries
            .send_modify(|all| drop(all.insert(name, None)));
        Self {
            name,
            sources: Arc::clone(sources),
        }
    }

    /// Replaces this source's entries, and waits until the proxy has applied them. Returns false if no proxy is connected.
    ///
    /// It also waits until every source has published once, or a restarted agent would delete the entries of the others.
    pub async fn publish(&self, entries: Entries<Item>) -> bool {
        let Sources {
            feed,
            telemetry,
            entries: all,
            turn,
        } = &*self.sources;
        all.send_modify(|all| drop(all.insert(self.name, Some(entries))));
        let mut complete = all.subscribe();
        // The sender lives in `self`.
        let _ = complete
            .wait_for(|all| all.values().all(Option::is_some))
            .await
            .map(drop);
        let _turn = turn.lock().await;
        let batches = Item::Telemetry(Telemetry::default());
        let mut union = Entries::from([(BATCHES_KEY.to_owned(), batches.into())]);
        if let Some(item) = telemetry {
            union.insert(TELEMETRY_KEY.to_owned(), item.clone().into());
        }
        for (name, entries) in &*all.borrow() {
            let entries = entries.iter().flatten();
            union.extend(entries.map(|(key, entry)| (format!("{name}/{key}"), entry.clone())));
        }
        feed.publish(union).await
    }

    /// Like [`Self::publish`], but it also waits for a proxy that runs and has not connected. That one serves older entries.
    pub async fn publish_to_running(&self, entries: Entries<Item>, run_dir: &Path) {
        let lock = run_dir.join(DIRECTORY_NAME).join(LOCK_NAME);
        let is_running = || File::open(&lock).is_ok_and(|lock| lock.try_lock_shared().is_err());
        while !self.publish(entries.clone()).await && is_running() {
            tokio::time::sleep(RUNNING_POLLED_EVERY).await;
        }
    }
}

impl ProxyFeature {
    /// Adds a source, while features are opened. Its keys get the prefix `name/`.
    #[must_use]
    pub fn source(&self, name: &'static str) -> Source {
        Source::new(&self.sources, name)
    }

    /// Whether a proxy is connected, has applied entries, and accepts connections.
    #[must_use]
    pub fn serving(&self) -> watch::Receiver<bool> {
        self.sources.feed.serving()
    }

    /// Calls `subscriber` with each event of the proxy. It must not block. For HTTP requests, use [`Self::on_request`].
    pub fn on_event(&self, subscriber: impl Fn(&Event) + Send + Sync + 'static) {
        let mut subscribers = self
            .subscribers
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        subscribers.push(Box::new(subscriber));
    }

    /// Calls `subscriber` with each HTTP request, whether it comes alone or in a batch. It must not block.
    pub fn on_request(&self, subscriber: impl Fn(&Exchange) + Send + Sync + 'static) {
        let subscribers = self.request_subscribers.write();
        let mut subscribers = subscribers.unwrap_or_else(PoisonError::into_inner);
        subscribers.push(Box::new(subscriber));
    }
}
