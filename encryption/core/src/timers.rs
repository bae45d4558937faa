//! The protocol's times (the paper, 6.1) that code around boringtun depends on. boringtun does not export them.

use std::time::Duration;

/// Time after which an unanswered initiation is repeated.
pub const REKEY_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which a peer that answers no initiation is given up.
pub const REKEY_ATTEMPT_TIME: Duration = Duration::from_secs(90);
/// Age after which a session is no longer used.
pub const REJECT_AFTER_TIME: Duration = Duration::from_secs(180);
