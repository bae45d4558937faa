//! The thread that owns the model. It does map calls, and never waits for the disk, the policy compiler or a reader.

use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use clustermesh_node_core::kernel::plan::Step;
use clustermesh_node_core::{Model, Observation};
use tracing::{error, warn};

use super::{REQUESTS_MAX, RETRY_AFTER, Reconciler, Request};
use crate::base::channels::send_if_new;
use crate::base::metrics::label;
use crate::contract::feature::{Round, Stage};
use crate::contract::inputs::Topic;
use crate::kernel::maps::{read_tables, take};

/// Limit of refused records that the log names for one round.
const REFUSALS_LOGGED_MAX: usize = 8;

impl Reconciler {
    pub(super) fn own(&self, mut model: Model, queue: &Receiver<Request>) {
        loop {
            let first = match queue.recv_timeout(if self.has_missed() {
                RETRY_AFTER
            } else {
                Duration::MAX
            }) {
                Err(RecvTimeoutError::Disconnected) => return,
                first => first.ok(),
            };
            let started = Instant::now();
            let mut requests =
                Vec::from_iter(first.into_iter().chain(queue.try_iter().take(REQUESTS_MAX)));
            // After a snapshot, the next part of a listing would copy most of the earlier ones.
            let mut is_due = model.is_listed();
            for observation in requests.iter_mut().flat_map(|of| of.observations.drain(..)) {
                is_due |= !matches!(
                    observation,
                    Observation::Record(_) | Observation::Refused(..)
                );
                model.observe(observation);
            }
            if requests.iter().any(|of| of.rereads_maps) {
                self.reread(&mut model);
            }
            if model.is_listed() {
                self.run_round(&mut model);
            } else if is_due {
                self.snapshot.send_replace(Some(model.snapshot()));
                send_if_new(&self.trusted, false);
            }
            self.metrics
                .round_seconds
                .observe(started.elapsed().as_secs_f64());
        }
    }

    /// Brings the kernel in step with the model, and publishes the consequences.
    fn run_round(&self, model: &mut Model) {
        let (started, mut changed) = (Instant::now(), Vec::new());
        let mut is_complete = self.run_stage(Stage::Prepare, model, &mut changed);
        let plan = model.plan();
        changed.extend(model.take_tracing_changed().then_some(Topic::Tracing));
        changed.extend(model.take_egress_changed().then_some(Topic::EgressRecords));
        is_complete &= self.run_stage(Stage::BeforeAddresses, model, &mut changed);
        is_complete &= self.write_plan(model, &plan);
        is_complete &= self.run_stage(Stage::AfterAddresses, model, &mut changed);
        self.has_missed.store(!is_complete, Ordering::Relaxed);
        if is_complete {
            model.finish();
        }
        if !plan.is_empty() {
            changed.push(Topic::Maps);
            self.metrics
                .apply_seconds
                .observe(started.elapsed().as_secs_f64());
        }
        self.publish(model, is_complete, changed);
    }

    /// Returns false if a feature asks for a retry. That does not hold up the others.
    fn run_stage(&self, stage: Stage, model: &mut Model, changed: &mut Vec<Topic>) -> bool {
        let (snapshot, mut observations, mut is_complete) = (model.snapshot(), Vec::new(), true);
        let mut round = Round {
            stage,
            snapshot: &snapshot,
            changed,
            observations: &mut observations,
        };
        for feature in self.features.all() {
            is_complete &= feature.reconcile(&mut round);
        }
        drop(snapshot);
        for observation in observations {
            model.observe(observation);
        }
        is_complete
    }

    /// The snapshot goes first. Otherwise a task could wake for a change, read the state before it, and report it as applied.
    fn publish(&self, model: &mut Model, is_complete: bool, mut changed: Vec<Topic>) {
        self.publish_refusals(model);
        self.metrics.set_map_usage(&model.map_usage());
        let is_synced = is_complete && model.has_policies_in_force();
        let is_trusted = is_synced && model.is_trusted();
        let snapshot = model.snapshot();
        let before = self.snapshot.send_replace(Some(snapshot.clone()));
        let was_trusted = *self.trusted.borrow();
        let topics = [
            (
                Topic::Records,
                before
                    .as_ref()
                    .is_none_or(|of| of.handled() != model.handled()),
            ),
            (Topic::Maps, is_trusted != was_trusted),
            (Topic::Nodes, model.take_nodes_changed()),
            (
                Topic::PodCidrs,
                model.take_pod_cidrs_changed()
                    || before
                        .as_ref()
                        .is_none_or(|of| of.is_settled() != model.is_settled()),
            ),
            (Topic::Mesh, model.take_mesh_changed()),
            (Topic::Services, model.take_services_changed()),
            (
                Topic::UdpBackends,
                is_complete && model.take_udp_lists_changed(),
            ),
            (Topic::Announced, model.take_announced_changed()),
            (Topic::Cloud, model.take_cloud_changed()),
            (Topic::Workloads, model.take_workloads_changed()),
            (Topic::Policies, model.take_policies_written()),
        ];
        changed.extend(
            topics
                .into_iter()
                .filter_map(|(topic, is)| is.then_some(topic)),
        );
        if !changed.is_empty() {
            tracing::debug!(?changed, is_complete, "finished a round");
        }
        send_if_new(&self.trusted, is_trusted);
        let refused = model.problem_counts();
        self.inputs
            .advance(model.applied().clone(), refused, changed);
        if is_synced {
            send_if_new(&self.synced, true);
            if !model.is_provisional() {
                send_if_new(&self.ready, true);
            }
        }
        for feature in self.features.all() {
            feature.published(&snapshot);
        }
    }

    fn publish_refusals(&self, model: &mut Model) {
        let mut refused = model.refused().take_newest();
        for refusal in &refused {
            self.metrics
                .refused_records
                .get_or_create(&label("reason", refusal.reason.name()))
                .inc();
        }
        if !refused.is_empty() {
            // Those become conditions, which the registry logs.
            let named = model.problems();
            refused.retain(|refusal| named.iter().all(|problem| problem.object != refusal.object));
        }
        for refusal in refused.iter().take(REFUSALS_LOGGED_MAX) {
            warn!(
                reason = refusal.reason.name(),
                object = refusal.object,
                detail = refusal.detail,
                "record refused"
            );
        }
        if refused.len() > REFUSALS_LOGGED_MAX {
            warn!(
                more = refused.len() - REFUSALS_LOGGED_MAX,
                "refused more records, which are not listed here"
            );
        }
    }

    /// Returns false if a step failed. That step, and later ones that are unsafe without it, are planned again.
    fn write_plan(&self, model: &mut Model, plan: &[Step]) -> bool {
        let mut missed: Vec<&Step> = Vec::new();
        for step in plan {
            if !missed.iter().all(|missed| step.may_follow_missed(missed)) {
                missed.push(step);
                continue;
            }
            tracing::debug!(
                map = step.extent().0,
                entries = step.extent().1,
                "writing to an eBPF map"
            );
            match take(&self.maps, step) {
                Ok(()) => model.commit(step),
                Err(cause) => {
                    let (map, entries) = step.extent();
                    error!(map, entries, error = %cause, "cannot write all entries of a eBPF map; retrying");
                    self.metrics
                        .map_failures
                        .get_or_create(&label("map", map))
                        .inc();
                    missed.push(step);
                }
            }
        }
        if missed.is_empty() {
            return true;
        }
        // The kernel may have accepted a part of a failed step, so its entries are read again.
        self.reread(model);
        false
    }

    fn reread(&self, model: &mut Model) {
        match read_tables(&self.maps) {
            Ok(actual) => model.replace_actual(actual),
            Err(cause) => {
                error!(error = %cause, "cannot read the eBPF maps; retrying");
                model.compare_all();
            }
        }
    }
}
