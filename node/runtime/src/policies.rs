//! Fits the policies of the feed to this kernel, and describes their state.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use clustermesh_api::manifest::TracingPolicyManifest;
use clustermesh_api::runtime::Pod;
use clustermesh_api::tetragon::{TracingPolicyMode, TracingPolicyState, TracingPolicyStatus};
use clustermesh_process::{Backoff, memory};
use clustermesh_runtime_core::policy::{Kernel, Policy};
use tracing::{info, warn};

use crate::datapath::KERNEL_BTF;
use crate::probes::Probes;

/// Limits of the states that a node reports to the server.
const REPORTED_MAX: usize = 64;
const STATE_BYTES_MAX: usize = 512;
/// Between attempts to attach a policy's programs. Each attempt runs the verifier while no events are read.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));

/// A policy of the feed, with the reason why some pod lacks it.
pub struct Loaded<'a> {
    pub manifest: &'a TracingPolicyManifest,
    pub policy: Option<Arc<Policy>>,
    pub error: String,
}

/// The outcome for each manifest. The kernel's BTF is large, so it is read only when a manifest is new.
#[derive(Default)]
pub struct Fitted(Vec<Entry>);

struct Entry {
    manifest: TracingPolicyManifest,
    fit: Result<Arc<Policy>, String>,
    failure: Option<Failure>,
}

/// The last attempt to attach has failed. The cause may pass: a lack of memory, or another tool's programs on the function.
struct Failure {
    error: String,
    backoff: Backoff,
    retry_at: Instant,
}

impl Fitted {
    /// Returns these policies. Those that select a pod have their programs attached.
    pub fn load<'a>(
        &mut self,
        manifests: &[&'a TracingPolicyManifest],
        pods: &[(&String, &Pod)],
        probes: &mut Probes,
    ) -> Result<Vec<Loaded<'a>>> {
        self.0.retain(|known| manifests.contains(&&known.manifest));
        let new = Vec::from_iter(
            manifests
                .iter()
                .copied()
                .filter(|of| self.0.iter().all(|known| known.manifest != **of)),
        );
        if !new.is_empty() {
            self.fit(&new, probes.is_full)?;
            memory::give_back();
        }
        let now = Instant::now();
        let loaded = manifests.iter().filter_map(|&manifest| {
            let entry = self
                .0
                .iter_mut()
                .find(|known| known.manifest == *manifest)?;
            let mut loaded = Loaded {
                manifest,
                policy: None,
                error: String::new(),
            };
            let is_needed = pods.iter().any(|(_, pod)| loaded.selects(pod));
            match entry.outcome(is_needed, now, |policy| attach(policy, probes)) {
                Ok(policy) => loaded.policy = Some(policy),
                Err(error) => loaded.error = error,
            }
            Some(loaded)
        });
        Ok(loaded.collect())
    }

    /// Returns whether [`Self::load`] would try again to attach a policy.
    pub fn is_due(&self, now: Instant) -> bool {
        let mut failures = self.0.iter().filter_map(|entry| entry.failure.as_ref());
        failures.any(|failure| now >= failure.retry_at)
    }

    fn fit(&mut self, manifests: &[&TracingPolicyManifest], is_full: bool) -> Result<()> {
        let btf = std::fs::read(KERNEL_BTF)?;
        let kernel = Kernel::new(&btf, is_full)?;
        self.0.extend(manifests.iter().map(|&manifest| Entry {
            manifest: manifest.clone(),
            fit: Policy::read(manifest, &kernel).map(Arc::new),
            failure: None,
        }));
        Ok(())
    }
}

impl Entry {
    fn outcome(
        &mut self,
        is_needed: bool,
        now: Instant,
        attach: impl FnOnce(&Policy) -> Result<(), String>,
    ) -> Result<Arc<Policy>, String> {
        let policy = self.fit.clone()?;
        if !is_needed {
            self.failure = None;
            return Ok(policy);
        }
        if let Some(failure) = self.failure.as_ref().filter(|of| now < of.retry_at) {
            return Err(failure.error.clone());
        }
        let (namespace, name) = (&policy.namespace, &policy.name);
        let before = self.failure.take();
        let Err(error) = attach(&policy) else {
            if before.is_some() {
                info!(
                    namespace,
                    name, "the programs of a TracingPolicy are attached now"
                );
            }
            return Ok(policy);
        };
        let mut backoff = before.map_or(RETRY, |failure| failure.backoff);
        let pause = backoff.pause();
        warn!(
            namespace,
            name,
            error,
            ?pause,
            "a TracingPolicy is not in force; retrying"
        );
        let error = format!("{error}; the node keeps trying");
        self.failure = Some(Failure {
            error: error.clone(),
            backoff,
            retry_at: now + pause,
        });
        Err(error)
    }
}

fn attach(policy: &Policy, probes: &mut Probes) -> Result<(), String> {
    policy.points().try_for_each(|(point, hook)| {
        probes
            .attach(point)
            .map_err(|error| format!("{hook}: the kernel refuses the eBPF program: {error:#}"))
    })
}

/// Returns the states for `clustermesh status`.
pub fn states(policies: &[Loaded<'_>]) -> BTreeMap<String, String> {
    let mut policies = Vec::from_iter(policies);
    policies.sort_by_key(|of| {
        (
            of.error.is_empty(),
            of.policy.as_ref().map(|of| of.notes.is_empty()),
        )
    });
    let states = policies.into_iter().take(REPORTED_MAX).map(|loaded| {
        let namespace = loaded.manifest.limited_to().map(|name| format!("{name}/"));
        let mut state = loaded.state();
        if state.len() > STATE_BYTES_MAX {
            state.replace_range(state.floor_char_boundary(STATE_BYTES_MAX).., "...");
        }
        (
            namespace.unwrap_or_default() + &loaded.manifest.metadata.name,
            state,
        )
    });
    states.collect()
}

impl Loaded<'_> {
    pub fn state(&self) -> String {
        match self.policy.as_ref().filter(|_| self.error.is_empty()) {
            None => format!("refused: {}", self.error),
            Some(policy) if policy.notes.is_empty() => "exact".to_owned(),
            Some(policy) => format!(
                "approximate: {}",
                Vec::from_iter(policy.notes.clone()).join("; ")
            ),
        }
    }

    pub fn selects(&self, pod: &Pod) -> bool {
        self.manifest.selects(&pod.namespace, &pod.labels)
    }
}

pub fn blame<'a, 'b: 'a>(
    policies: impl IntoIterator<Item = &'a mut Loaded<'b>>,
    pod: &Pod,
    fault: &str,
) {
    for policy in policies.into_iter().filter(|of| of.error.is_empty()) {
        policy.error = format!("pod {}/{}: {fault}", pod.namespace, pod.name);
    }
}

pub fn status((id, loaded): (u64, Loaded<'_>)) -> TracingPolicyStatus {
    let (state, mode) = match &loaded.policy {
        None => (
            TracingPolicyState::TpStateLoadError,
            TracingPolicyMode::TpModeUnknown,
        ),
        Some(policy) => (
            match loaded.error.is_empty() {
                true => TracingPolicyState::TpStateEnabled,
                false => TracingPolicyState::TpStateError,
            },
            match (policy.can_enforce(), policy.is_monitored) {
                (false, _) => TracingPolicyMode::TpModeMonitorOnly,
                (true, true) => TracingPolicyMode::TpModeMonitor,
                (true, false) => TracingPolicyMode::TpModeEnforce,
            },
        ),
    };
    TracingPolicyStatus {
        id,
        name: loaded.manifest.metadata.name.clone(),
        namespace: loaded.manifest.limited_to().unwrap_or_default().to_owned(),
        info: loaded.state(),
        sensors: loaded
            .policy
            .iter()
            .flat_map(|of| &of.hooks)
            .map(|hook| hook.name.clone())
            .collect(),
        enabled: loaded.policy.is_some(),
        error: loaded.error,
        state: state.into(),
        mode: mode.into(),
        stats: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_attachment_is_retried_with_growing_pauses() {
        let manifest = r#"{"apiVersion": "cilium.io/v1alpha1", "kind": "TracingPolicy", "metadata": {"name": "a"}, "spec": {}}"#;
        let mut fitted = Fitted(vec![Entry {
            manifest: serde_json::from_str(manifest).unwrap(),
            fit: Ok(Arc::default()),
            failure: None,
        }]);
        let (start, mut attempts) = (Instant::now(), Vec::new());
        for second in 0..1_200 {
            let now = start + Duration::from_secs(second);
            let is_due = fitted.is_due(now);
            let outcome = fitted.0[0].outcome(true, now, |_| {
                attempts.push(second);
                (second > 1_000).ok_or("busy".to_owned())
            });
            assert_eq!(outcome.is_ok(), second >= 1_111, "{second}");
            assert_eq!(
                is_due,
                (1..=1_111).contains(&second) && attempts.contains(&second)
            );
        }
        assert_eq!(
            attempts[..13],
            [0, 1, 3, 7, 15, 31, 63, 127, 255, 511, 811, 1_111, 1_112]
        );

        let error = fitted.0[0].outcome(true, start, |_| Err("busy".to_owned()));
        assert_eq!(error.unwrap_err(), "busy; the node keeps trying");
        fitted.0[0]
            .outcome(false, start, |_| unreachable!())
            .unwrap();
        assert!(!fitted.is_due(start + Duration::from_secs(1_000)));
    }
}
