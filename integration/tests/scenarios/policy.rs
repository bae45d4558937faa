//! Network policies.

mod api_server;
mod audit;
mod enforcement;
mod truth;
