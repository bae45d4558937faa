//! Load balancing beyond the backend lists: external traffic, outlier detection, and stale UDP sockets.

mod external;
mod feature;
mod metrics;
mod outliers;
mod udp_sockets;

pub use feature::LbFeature;
