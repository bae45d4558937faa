//! The controller and the chart, against API servers without nodes.

mod api_server;
mod chart;
pub(crate) mod chart_servers;
pub(crate) mod generations;
mod git;
mod store_copy;
mod values;
