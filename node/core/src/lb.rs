//! Load balancing: backend selection, weights, outlier detection, and frontends for external traffic.

pub mod departures;
pub mod ejection;
pub mod external;
pub mod forwarding;
pub mod maglev;
pub mod nearest;
pub mod outliers;
pub mod routed;
pub mod select;
pub(crate) mod subset;
pub mod unanswered;
pub mod weights;
