//! The server's side of the agents' protocol: their stream and their sessions.

pub mod dead;
pub mod elsewhere;
#[cfg(test)]
mod fixture;
pub mod ledgers;
pub mod listing;
mod listing_queue;
pub mod message;
pub mod node_view;
pub mod places;
pub mod private_keys;
pub mod registry;
pub mod remote_pods;
pub mod report;
pub mod session;
pub mod stream;
pub mod traffic;
