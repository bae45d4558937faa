//! Chooses the program that a machine runs as its agent, and decides whether a new one stays.
//!
//! The installed program is never replaced. It starts the one that [`Programs`] names, so it may be years older than that one.
//! Therefore the stored form must keep its meaning, and a new field must bear being dropped.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A new agent must be a healthy member within this time.
pub const TRIAL_MAX: Duration = Duration::from_secs(90);
/// It must then stay one for so long.
pub const STEADY: Duration = Duration::from_secs(5);

/// Length and modification time of a file.
pub type Stamp = (u64, i64);

/// A machine's programs, each named by its SHA-256.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Programs {
    /// Of the installed program. All else is void once the owner has replaced that.
    pub stamp: Stamp,
    /// The installed program; empty until it is hashed.
    pub installed: String,
    /// The last download that has passed its trial.
    pub upgraded: Option<String>,
    /// A download that may still be rolled back.
    pub trial: Option<Trial>,
    /// The number of the rollout in which the last upgrade has failed, and the reason.
    pub failure: Option<(u64, String)>,
}

/// See [`Programs::trial`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trial {
    /// The program.
    pub sha256: String,
    /// The rollout that has asked for it.
    pub rollout: u64,
    /// The one process that may run it; `None` before its start.
    pub pid: Option<u32>,
}

impl Programs {
    /// The last program that is known to work.
    #[must_use]
    pub fn current(&self) -> &str {
        self.upgraded.as_deref().unwrap_or(&self.installed)
    }

    /// Returns the download that the process `pid` must run; `None`: the installed program.
    /// A trial ends at its second start, and when its watchdog is gone, as after a reboot.
    pub fn start(&mut self, pid: u32, is_watched: bool) -> Option<String> {
        match &mut self.trial {
            Some(trial) if is_watched && trial.pid.is_none_or(|first| first == pid) => {
                trial.pid = Some(pid);
                return Some(trial.sha256.clone());
            }
            Some(_) if is_watched => self.roll_back("the new agent has ended"),
            _ => self.roll_back("the trial was interrupted, as by a reboot"),
        }
        self.upgraded.clone()
    }

    /// Ends a trial in favour of the new program.
    pub fn pass(&mut self) {
        if let Some(trial) = self.trial.take() {
            (self.upgraded, self.failure) = (Some(trial.sha256), None);
        }
    }

    /// Ends a trial in favour of the previous program.
    pub fn roll_back(&mut self, reason: &str) {
        if let Some(trial) = self.trial.take() {
            self.failure = Some((trial.rollout, format!("rolled back: {reason}")));
        }
    }

    /// Whether the order of this rollout is still to be carried out.
    #[must_use]
    pub fn is_open_to(&self, rollout: u64) -> bool {
        let has_tried = |(failed, _): &(u64, String)| *failed == rollout;
        self.trial.is_none() && !self.failure.as_ref().is_some_and(has_tried)
    }
}

/// The watchdog's view of a trial.
#[derive(Debug, Default)]
pub struct Watch {
    healthy_since: Option<Duration>,
}

impl Watch {
    /// Takes one look, `elapsed` after the trial's begin. Returns the verdict once there is one; an error has the reason.
    pub fn look(
        &mut self,
        elapsed: Duration,
        has_ended: bool,
        is_healthy: bool,
    ) -> Option<Result<(), String>> {
        self.healthy_since = is_healthy.then(|| self.healthy_since.unwrap_or(elapsed));
        match self.healthy_since {
            _ if has_ended => Some(Err("the new agent has ended".to_owned())),
            Some(since) => (elapsed >= since + STEADY).then_some(Ok(())),
            None if elapsed < TRIAL_MAX => None,
            None => Some(Err(format!(
                "the new agent was no healthy member after {} s",
                TRIAL_MAX.as_secs()
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_program_that_has_not_passed_runs_in_one_watched_process_at_most(
            events in prop::collection::vec((0..6_u8, 1..3_u32, any::<bool>()), 0..40),
        ) {
            let mut programs = Programs::default();
            let (mut passed, mut runner) = (None, None);
            for (rollout, (event, pid, is_watched)) in (1_u64..).zip(events) {
                let trial = programs.trial.clone();
                match event {
                    0 | 1 if programs.is_open_to(rollout) => {
                        programs.trial = Some(Trial { sha256: rollout.to_string(), rollout, pid: None });
                        runner = None;
                    }
                    2 => {
                        programs.pass();
                        passed = trial.map(|trial| trial.sha256).or(passed);
                    }
                    _ if programs.start(pid, is_watched) == passed => {
                        prop_assert!(programs.trial.is_none());
                        prop_assert!(trial.is_none_or(|trial| !programs.is_open_to(trial.rollout)));
                    }
                    _ => prop_assert!(is_watched && *runner.get_or_insert(pid) == pid),
                }
            }
        }
    }

    #[test]
    fn only_an_agent_that_stays_healthy_passes() {
        let verdict = |is_healthy: fn(u64) -> bool| {
            let mut watch = Watch::default();
            (0..).find_map(|second| {
                let verdict = watch.look(Duration::from_secs(second), false, is_healthy(second))?;
                Some((second, verdict.is_ok()))
            })
        };
        assert_eq!(verdict(|second| second >= 3), Some((8, true)));
        assert_eq!(verdict(|_| false), Some((90, false)));
        assert_eq!(verdict(|second| second % 4 != 0), Some((92, false)));
        let ended = Watch::default().look(Duration::ZERO, true, true);
        assert!(ended.unwrap().is_err());
    }
}
