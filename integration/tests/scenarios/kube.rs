//! The controller and the chart, against simulated API servers.

mod api_server;
mod chart_servers;
mod git;
mod store_copy;
mod values;
