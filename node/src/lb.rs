//! Load balancing beyond the backend lists: external traffic, outlier detection, and stale UDP sockets.

pub mod external;
pub mod outliers;
pub mod udp_sockets;
