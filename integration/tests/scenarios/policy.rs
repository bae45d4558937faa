//! Network policies.

mod api_server;
mod audit;
pub mod defaults;
mod dns;
mod enforcement;
pub mod feeds;
mod fqdn;
mod host_exemptions;
mod http;
mod identities;
mod members;
mod node_addresses;
mod process_events;
mod published;
mod runtime;
mod tetra;
mod traces;
mod transparent_mtls;
mod truth;
mod visibility;
