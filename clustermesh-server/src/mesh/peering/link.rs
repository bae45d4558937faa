//! The task of one peer: connect, copy, and again after a pause when something broke.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_client::{Client, ClientConfig, ClientError, Route};
use clustermesh_decisions::peering::PeerCopyState;
use clustermesh_decisions::peering::addresses::PeerAddresses;
use clustermesh_process::Backoff;
use clustermesh_process::tick::tick;
use clustermesh_rpc::v1::peer_status::State;
use tokio::time::Instant;
use tracing::{debug, info, warn};

use super::Shared;
use super::discovery::DiscoveryService;
use super::error::LinkError;
use super::imports::{self, PolicyChanges};
use super::moved::{self, Search};
use super::sync::{CopySession, Limits};
use crate::config::PeerConfig;
use crate::metrics::ClusterLabels;

/// First pause after a failure.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
/// Longest pause; a healed link is used again within this.
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// After a connection that lasted shorter, the pauses go on growing: the peer may end each one at once.
const STEADY_AFTER: Duration = Duration::from_secs(1);
/// A follower looks this often whether it leads now.
const FOLLOWER_PAUSE: Duration = Duration::from_millis(500);

/// The same error is told again after this.
const SAME_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Limits how often errors are logged: another one at once, the same one from time to time.
#[derive(Debug, Default)]
struct Warnings {
    last: Option<(String, Instant)>,
    unsaid: u64,
}

impl Warnings {
    /// Whether to tell `error`, and how many were left out since the last one that was told.
    fn admit(&mut self, error: &str, now: Instant) -> Option<u64> {
        let known = self.last.as_ref().is_some_and(|(last, at)| {
            last == error && now.duration_since(*at) < SAME_WARNING_INTERVAL
        });
        if known {
            self.unsaid += 1;
            return None;
        }
        self.last = Some((error.to_owned(), now));
        Some(std::mem::take(&mut self.unsaid))
    }
}

/// The copy of one peer.
#[derive(Debug)]
pub(super) struct Link {
    shared: Arc<Shared>,
    name: String,
    client: ClientConfig,
    /// A reverse tunnel, meeting point or proxy.
    route: Option<Arc<dyn Route>>,
    /// The configured endpoints; empty if the peer is reached through a tunnel.
    seeds: Vec<String>,
    search: Search,
    /// Kept over reconnections; lost with leadership.
    copy: Option<PeerCopyState>,
    /// The term that `copy` is of.
    term: u64,
    limits: Limits,
}

impl Link {
    pub(super) fn new(
        shared: Arc<Shared>,
        peer: &PeerConfig,
        client: ClientConfig,
        route: Option<Arc<dyn Route>>,
    ) -> Result<Self, ClientError> {
        // Made anew for each connection; here only to find mistakes at start.
        Client::new(&client)?;
        Ok(Self {
            route,
            shared,
            name: peer.name.clone(),
            seeds: if peer.endpoints.is_empty() {
                Vec::new()
            } else {
                client.endpoints.clone()
            },
            search: Search::new(peer.search_nodes),
            client,
            copy: None,
            term: 0,
            limits: Limits::default(),
        })
    }

    /// Until it is dropped.
    pub(super) async fn run(mut self, discovery: DiscoveryService) {
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        let mut warnings = Warnings::default();
        let mut policies = PolicyChanges::from_now(self.shared.store.clone());
        loop {
            let known = self.load_addresses();
            let Some(term) = self.shared.store.leading_term() else {
                self.copy = None;
                self.shared.statuses.not_leading(&self.name);
                tick(FOLLOWER_PAUSE).await;
                continue;
            };
            if std::mem::replace(&mut self.term, term) != term {
                // Another replica may have copied on meanwhile.
                self.copy = None;
            }
            let mut synced = false;
            let begun = Instant::now();
            // A new policy interrupts the connection at any point, or a peer could delay it by answering slowly.
            let ended = tokio::select! {
                ended = self.connection(&discovery, known, &mut synced) => Some(ended),
                () = policies.next() => None,
            };
            let Some(Err(error)) = ended else {
                self.copy = None;
                continue;
            };
            if synced && begun.elapsed() >= STEADY_AFTER {
                backoff.reset();
            }
            if synced && begun.elapsed() >= SAME_WARNING_INTERVAL {
                warnings = Warnings::default();
            }
            if let (LinkError::Store(_), Some(copy)) = (&error, &mut self.copy) {
                copy.changes_lost();
            }
            // A replica that takes connections may still not serve: the next one has its turn.
            if !self.client.endpoints.is_empty() {
                self.client.endpoints.rotate_left(1);
            }
            let state = match error {
                LinkError::Refused(_) => State::Refused,
                _ => State::Unreachable,
            };
            let text = error.to_string();
            if matches!(error, LinkError::Reconfigured | LinkError::Outdated) {
                info!(
                    peer = self.name,
                    reason = text,
                    "reconnecting to check all of the peer's records again"
                );
            } else if let Some(unsaid) = warnings.admit(&text, Instant::now()) {
                warn!(
                    peer = self.name,
                    error = text,
                    unsaid,
                    "no connection to the peer; keeping the records copied so far; reconnecting"
                );
            } else {
                debug!(
                    peer = self.name,
                    error = text,
                    "still no connection to the peer; reconnecting"
                );
            }
            self.shared
                .statuses
                .ended(&self.name, state, error.failure(), text);
            let labels = ClusterLabels {
                cluster: self.name.clone(),
            };
            self.shared.metrics.reconnects.get_or_create(&labels).inc();
            self.shared.metrics.synced.get_or_create(&labels).set(0);
            let pause = backoff.jittered_pause();
            if tokio::time::timeout(pause, policies.next()).await.is_ok() {
                self.copy = None;
            }
        }
    }

    /// Returns `None` for a peer that is not dialled.
    fn load_addresses(&mut self) -> Option<PeerAddresses> {
        if self.seeds.is_empty() {
            return None;
        }
        let statuses = &self.shared.statuses;
        let known = statuses
            .addresses
            .load(&self.shared.store, &self.name, &self.seeds);
        if statuses.addresses.refresh(&self.name, &mut self.client) {
            statuses.set_endpoints(&self.name, known.endpoints());
        }
        Some(known)
    }

    async fn connection(
        &mut self,
        discovery: &DiscoveryService,
        known: Option<PeerAddresses>,
        synced: &mut bool,
    ) -> Result<!, LinkError> {
        imports::enforce(&self.shared, &self.name).await?;
        let (store, statuses) = (&self.shared.store, &self.shared.statuses);
        let candidates = async {
            match &known {
                Some(known) => {
                    self.search
                        .candidates(store, statuses, &self.name, known)
                        .await
                }
                None => BTreeSet::new(),
            }
        };
        let client = moved::connect(&self.client, self.route.clone(), candidates).await?;
        self.shared.statuses.connected(&self.name, client.clone());
        let mut sync = CopySession::begin(
            &self.shared,
            self.term,
            &self.name,
            client.clone(),
            &mut self.copy,
            &mut self.limits,
        )
        .await?;
        let followed = discovery.follow(&self.name, &self.seeds, self.search.tries_nodes, &client);
        tokio::select! {
            ended = sync.run(synced) => ended,
            never = followed => never,
            never = super::dates::follow(&self.shared, &self.name, &client) => never,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_told_when_it_changes_and_then_once_a_minute() {
        let (mut warnings, start) = (Warnings::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(warnings.admit("down", at(0)), Some(0));
        assert_eq!(warnings.admit("down", at(1)), None);
        assert_eq!(warnings.admit("down", at(59)), None);
        assert_eq!(warnings.admit("refused", at(59)), Some(2));
        assert_eq!(warnings.admit("refused", at(118)), None);
        assert_eq!(warnings.admit("refused", at(119)), Some(1));
    }
}
