//! Local endpoints from CNI ADD to DEL, across restarts, and their entries in the kernel maps.

mod del_queue;
mod machine;
mod pod;
pub mod readiness;
mod registry;
mod vanished;

pub use del_queue::{DelQueue, run as work_off_queue};
pub use machine::is_machine;
pub use pod::{Limits, PodPlan};
pub use registry::{AddRequest, EndpointError, Endpoints};
pub use vanished::Vanished;

#[cfg(test)]
mod tests;
