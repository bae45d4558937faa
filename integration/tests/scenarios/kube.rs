//! The controller and the chart, against simulated API servers.

mod api_server;
mod chart_servers;
pub(crate) mod generations;
mod git;
mod store_copy;
mod values;
