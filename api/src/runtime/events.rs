//! Reads and changes the members that Tetragon's events have in common.

use std::fmt;

use crate::tetragon::get_events_response::Event;
use crate::tetragon::{EventType, GetEventsResponse, KprobeAction, KprobeArgument, Process};

/// The members of an event about a process.
#[derive(Clone, Copy, Debug)]
pub struct Parts<'a> {
    /// The event's type.
    pub kind: EventType,
    /// The process that acted.
    pub process: &'a Process,
    /// Its parent at that time.
    pub parent: &'a Process,
    /// From the grandparent upwards.
    pub ancestors: &'a [Process],
    /// `None` for exec and exit.
    pub matched: Option<Match<'a>>,
}

/// A match of a TracingPolicy.
#[derive(Clone, Copy, Debug)]
pub struct Match<'a> {
    /// The policy's name.
    pub policy: &'a str,
    /// The function or tracepoint.
    pub hook: &'a str,
    /// The hook's arguments.
    pub args: &'a [KprobeArgument],
    /// The action of the selector.
    pub action: KprobeAction,
    /// Monitor mode has suppressed that action.
    pub is_monitored: bool,
}

/// Evaluates `$body` for each event that has a process. The messages share names of fields, but no type.
macro_rules! with_process {
    ($event:expr, $of:ident => $body:expr) => {
        match $event {
            Event::ProcessExec($of) => Some($body),
            Event::ProcessExit($of) => Some($body),
            Event::ProcessKprobe($of) => Some($body),
            Event::ProcessTracepoint($of) => Some($body),
            Event::ProcessLsm($of) => Some($body),
            Event::ProcessThrottle(_) | Event::RateLimitInfo(_) => None,
        }
    };
}

impl Event {
    /// Returns the arguments of the hook, its data and its return value, if it is a match of a policy.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut KprobeArgument> {
        let (args, others) = match self {
            Self::ProcessKprobe(of) => (
                Some(&mut of.args),
                Some(of.data.iter_mut().chain(&mut of.r#return)),
            ),
            event => (event.args_mut(), None),
        };
        args.into_iter()
            .flatten()
            .chain(others.into_iter().flatten())
    }

    const fn args_mut(&mut self) -> Option<&mut Vec<KprobeArgument>> {
        match self {
            Self::ProcessKprobe(of) => Some(&mut of.args),
            Self::ProcessTracepoint(of) => Some(&mut of.args),
            Self::ProcessLsm(of) => Some(&mut of.args),
            _ => None,
        }
    }

    /// Removes the arguments of all processes, and those of the hook.
    pub fn hide_arguments(&mut self) {
        self.args_mut().into_iter().for_each(Vec::clear);
        if let Self::ProcessKprobe(of) = self {
            of.r#return = None;
            of.data.clear();
        }
        let processes = with_process!(self, of => of.process.iter_mut().chain(&mut of.parent).chain(&mut of.ancestors));
        for process in processes.into_iter().flatten() {
            process.arguments.clear();
        }
    }
}

impl GetEventsResponse {
    /// Returns `None` for an announcement of losses.
    #[must_use]
    pub fn parts(&self) -> Option<Parts<'_>> {
        macro_rules! matched {
            ($of:ident.$hook:ident) => {
                Some(Match {
                    policy: &$of.policy_name,
                    hook: &$of.$hook,
                    args: &$of.args,
                    action: $of.action(),
                    is_monitored: $of.monitored,
                })
            };
        }
        let event = self.event.as_ref()?;
        let (kind, matched) = match event {
            Event::ProcessExec(_) => (EventType::ProcessExec, None),
            Event::ProcessExit(_) => (EventType::ProcessExit, None),
            Event::ProcessKprobe(of) => (EventType::ProcessKprobe, matched!(of.function_name)),
            Event::ProcessTracepoint(of) => (EventType::ProcessTracepoint, matched!(of.event)),
            Event::ProcessLsm(of) => (EventType::ProcessLsm, matched!(of.function_name)),
            Event::ProcessThrottle(_) | Event::RateLimitInfo(_) => return None,
        };
        with_process!(event, of => Parts {
            kind,
            process: of.process.as_ref()?,
            parent: of.parent.as_ref()?,
            ancestors: &of.ancestors,
            matched,
        })
    }
}

impl Process {
    /// Returns the name of its container or systemd unit; empty if that is unknown.
    #[must_use]
    pub fn container_name(&self) -> &str {
        let container = self.pod.as_ref().and_then(|pod| pod.container.as_ref());
        container.map_or("", |container| &container.name)
    }
}

impl fmt::Display for crate::tetragon::RateLimitInfo {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            to,
            "{} events were lost",
            self.number_of_dropped_process_events
        )
    }
}

#[cfg(test)]
mod tests {
    use super::{Event, KprobeArgument};
    use crate::tetragon::ProcessKprobe;

    #[test]
    fn redaction_reaches_arguments_data_and_the_return_value() {
        let one = KprobeArgument::default;
        let mut event = Event::ProcessKprobe(ProcessKprobe {
            args: vec![one()],
            data: vec![one()],
            r#return: Some(one()),
            ..ProcessKprobe::default()
        });
        assert_eq!(event.values_mut().count(), 3);
    }
}
