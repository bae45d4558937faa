//! The conditions and metrics of Services.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use clustermesh_conditions::{Condition, causes};
use clustermesh_decisions::services::{denials, name_active_clusters, survey};
use clustermesh_rpc::v1::{Denial, MeshStatusResponse};
use parking_lot::Mutex;

use super::{PAUSE_FACTOR, PAUSE_MAX};
use crate::mesh::reader::LiveReader;
use crate::metrics::HealthMetrics;
use crate::store::Store;

/// A pass over the Services that is quicker is repeated for each request.
const CHEAP_PASS: Duration = Duration::from_millis(50);
const SERIES_MAX: usize = 20_000;

type Series = BTreeSet<[(&'static str, String); 3]>;

#[derive(Debug)]
pub(in crate::mesh) struct Services {
    metrics: HealthMetrics,
    last_pass: Mutex<Pass>,
    /// By peer.
    pub(in crate::mesh) peer_denials: Mutex<BTreeMap<String, Arc<[Denial]>>>,
}

#[derive(Debug, Default)]
struct Pass {
    conditions: Vec<Condition>,
    series: Series,
    revision: i64,
    next_due: Option<Instant>,
}

impl Services {
    pub(super) fn new(metrics: HealthMetrics) -> Self {
        Self {
            metrics,
            last_pass: Mutex::default(),
            peer_denials: Mutex::default(),
        }
    }

    /// Adds the conditions of Services, and removes the nodes' findings that they explain.
    pub(super) fn add_to(
        &self,
        found: &mut Vec<Condition>,
        store: &Store,
        status: &MeshStatusResponse,
    ) {
        let (reader, own) = (LiveReader(store), status.cluster.as_str());
        let (mut pass, begun) = (self.last_pass.lock(), Instant::now());
        if status.revision != pass.revision && pass.next_due.is_none_or(|due| begun >= due) {
            let peers = Vec::from_iter(status.peers.iter().map(|peer| peer.cluster.as_str()));
            let surveyed = survey(&reader, own, &peers);
            let series = self.set_gauges(surveyed.usable_backends, &pass.series);
            let pause = begun.elapsed().saturating_sub(CHEAP_PASS) * PAUSE_FACTOR;
            *pass = Pass {
                conditions: surveyed.conditions,
                series,
                revision: status.revision,
                next_due: Some(Instant::now() + pause.min(PAUSE_MAX)),
            };
        }
        found.extend_from_slice(&pass.conditions);
        let mut here = Vec::new();
        for node in &status.nodes {
            let told = node.policies.iter().flat_map(|report| &report.denials);
            here.extend(told.filter(|denial| {
                !denial.services.is_empty()
                    && denials::is_enforced_by(&reader, own, &node.node, denial)
            }));
        }
        let here = here.into_iter().map(|denial| (own, denial));
        let answers = self.peer_denials.lock().clone();
        let there = answers
            .iter()
            .flat_map(|(peer, told)| told.iter().map(move |denial| (peer.as_str(), denial)));
        found.extend(denials::conditions(&reader, own, here.chain(there)));
        causes::remove_explained(found);
        name_active_clusters(&reader, found);
    }

    fn set_gauges(&self, counts: Vec<([String; 3], usize)>, before: &Series) -> Series {
        let number = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        let omitted = counts.len().saturating_sub(SERIES_MAX);
        self.metrics.service_series_omitted.set(number(omitted));
        let (gauges, mut series) = (&self.metrics.service_usable_backends, Series::new());
        for ([namespace, name, cluster], count) in counts.into_iter().take(SERIES_MAX) {
            // Prometheus gives `namespace`, `service` and often `cluster` to the scraped pod.
            let labels = [
                ("service_namespace", namespace),
                ("service_name", name),
                ("backend_cluster", cluster),
            ];
            gauges.get_or_create(&labels).set(number(count));
            series.insert(labels);
        }
        for gone in before.difference(&series) {
            gauges.remove(gone);
        }
        series
    }
}
