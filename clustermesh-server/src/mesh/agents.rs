//! The server's side of the agents' protocol: their stream and their sessions.

mod audience;
pub mod balance;
pub mod call_backs;
mod catalog;
pub mod dead;
pub mod elsewhere;
mod feed;
#[cfg(test)]
mod fixture;
pub mod ledgers;
pub mod listing;
mod listing_queue;
pub mod membership;
pub mod message;
mod node_view;
mod outgoing;
pub mod private_keys;
mod records;
mod redaction;
pub mod registry;
pub mod report;
pub mod session;
pub mod shared_settings;
pub mod stream;
pub mod traffic;
pub mod vm_encryption;
