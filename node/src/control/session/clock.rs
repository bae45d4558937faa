//! Compares this node's clock with the server's. Each heartbeat has the time, and the server answers only while its own differs.

use clustermesh_conditions::clock::{ahead_seconds, condition};
use clustermesh_process::clock::unix_ms;
use clustermesh_rpc::v1::Heartbeat;

use crate::contract::findings::Findings;

const CHECK: &str = "clock";

/// The comparison in one session. Its result stays until the next session has another.
pub struct ClockCheck<'a> {
    findings: &'a Findings,
    is_unanswered: bool,
}

impl<'a> ClockCheck<'a> {
    pub const fn new(findings: &'a Findings) -> Self {
        Self {
            findings,
            is_unanswered: false,
        }
    }

    pub fn heartbeat(&mut self) -> Heartbeat {
        if std::mem::replace(&mut self.is_unanswered, true) {
            self.findings.replace(CHECK, None);
        }
        Heartbeat {
            sent_unix_ms: unix_ms().cast_signed(),
            ..Heartbeat::default()
        }
    }

    pub fn answered(&mut self, beat: &Heartbeat) {
        if beat.answered_unix_ms != 0 {
            self.is_unanswered = false;
            let server_ahead = ahead_seconds(
                beat.answered_unix_ms,
                [beat.sent_unix_ms, unix_ms().cast_signed()],
            );
            self.findings.replace(CHECK, condition("", -server_ahead));
        }
    }
}
