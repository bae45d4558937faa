//! The recorded state of a node's session.

use clustermesh_api::records::{Session, SessionState};

use crate::keys;
use crate::reader::Reader;

/// Whether the node is on record as having an open session.
#[must_use]
pub fn is_connected(reader: &dyn Reader, node: &str) -> bool {
    has_state(reader, node, SessionState::Connected)
}

/// Whether the node is on record as having lost its session. It may go on, but it hears of no change.
#[must_use]
pub fn is_stale(reader: &dyn Reader, node: &str) -> bool {
    has_state(reader, node, SessionState::Stale)
}

fn has_state(reader: &dyn Reader, node: &str, state: SessionState) -> bool {
    reader
        .get(&keys::session(node))
        .and_then(|kv| Session::decode(&kv.value).ok())
        .is_some_and(|session| session.state == state)
}
