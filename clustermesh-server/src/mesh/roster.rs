//! This cluster in its mesh. `clustermesh_decisions::roster` decides, and `peering::effective` makes peers of the stored result.
//!
//! ```text
//! operator ─▶ service ─▶ join ──Redeem──▶ a founder's door
//!                └─────▶ store ◀─ follow ◀──Follow── each founder's service
//!                          card ─────────────Report──▶
//! ```
//!
//! Every replica answers calls. Only the leader follows founders, and nothing runs in a cluster that is in no mesh.

mod card;
mod door;
mod follow;
mod join;
mod service;
mod shared;

use std::sync::Arc;

use clustermesh_process::TaskGroup;
use clustermesh_rpc::v1::roster_server::RosterServer;
use tonic::service::RoutesBuilder;

pub use door::Door;
pub use shared::Parts;

use shared::Shared;

/// Adds the service and the task. Returns the entry port's part.
pub fn start(parts: Parts, routes: &mut RoutesBuilder, tasks: &mut TaskGroup) -> Door {
    let shared = Shared::new(parts);
    let service = RosterServer::new(service::RosterService(Arc::clone(&shared)));
    routes.add_service(service.max_decoding_message_size(shared::REQUEST_BYTES_MAX));
    tasks.spawn("roster", follow::run(Arc::clone(&shared)));
    Door::new(shared)
}
