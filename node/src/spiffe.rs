//! The SPIFFE Workload API: pods and VMs get X.509 and JWT SVIDs, and the bundles of all connected clusters.
//!
//! The feature is on while the cluster publishes a root, so the server's `[spiffe]` table is the only switch.

mod api;
mod attest;
mod config;
mod feature;
mod jwt;
mod metrics;
mod sds;
mod socket;
mod svids;
mod sys;

pub(crate) use attest::holder;
pub use feature::SpiffeFeature;
pub use socket::directory;
