//! Network policies.

mod api_server;
mod audit;
mod dns;
mod enforcement;
mod fqdn;
mod http;
mod published;
mod runtime;
mod truth;
mod visibility;
