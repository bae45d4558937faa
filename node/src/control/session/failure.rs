//! Names the reason why a session has ended, by the type of its error.

use clustermesh_client::ClientError;
use clustermesh_conditions::catalogue::agent::{SESSION_LOST, SESSION_MISMATCH, SESSION_REFUSED};
use clustermesh_conditions::catalogue::doctor::JOIN_AGAIN;
use clustermesh_conditions::{Condition, handshake};
use clustermesh_rpc::v1::Refused;
use clustermesh_rpc::v1::refused::Reason;
use tonic::Code;

/// The server has answered, and there is no session all the same.
#[derive(Debug, thiserror::Error)]
pub enum Rejection {
    #[error("the server refuses this node ({:?}): {}", .0.reason(), .0.message)]
    ByServer(Refused),
    #[error("{0:#}")]
    ByAgent(anyhow::Error),
}

pub fn condition(error: &anyhow::Error, is_machine: bool) -> Condition {
    let cause = format!("{error:#}");
    let code = error.downcast_ref().and_then(ClientError::code);
    let is_conflict = match error.downcast_ref() {
        Some(Rejection::ByAgent(_)) => return SESSION_MISMATCH.raise("", cause),
        Some(Rejection::ByServer(refused)) => refused.reason() == Reason::Conflict,
        None if matches!(code, Some(Code::PermissionDenied | Code::Unauthenticated)) => false,
        None => {
            let failure = error.downcast_ref().map(ClientError::failure);
            let remedy = failure
                .and_then(handshake::diagnose)
                .map_or(SESSION_LOST.remedy, |diagnosis| diagnosis.remedy);
            return SESSION_LOST.raise("", cause).with_remedy(remedy);
        }
    };
    let refused = SESSION_REFUSED.raise("", cause);
    match (is_machine, is_conflict) {
        (false, _) => refused,
        (true, true) => refused.with_remedy(format!(
            "if this machine is a copy of another one, {JOIN_AGAIN}. The other one stays a member"
        )),
        (true, false) => refused.with_remedy(format!(
            "do what the server's message says, or {JOIN_AGAIN}"
        )),
    }
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn the_type_of_an_error_decides_and_not_its_words() {
        let refused = Refused {
            reason: Reason::Conflict.into(),
            ..Refused::default()
        };
        let copy = condition(&Rejection::ByServer(refused).into(), true);
        assert!(SESSION_REFUSED.matches(&copy) && copy.remedy.contains("copy of another"));
        assert!(SESSION_LOST.matches(&condition(&anyhow!(copy.cause), true)));
        let other = condition(
            &Rejection::ByAgent(anyhow!("another cluster")).into(),
            false,
        );
        assert_eq!(other, SESSION_MISMATCH.raise("", "another cluster"));
    }
}
