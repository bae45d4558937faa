//! Local endpoints from CNI ADD to DEL, across restarts, and their entries in the kernel maps.

mod del_queue;
mod machine;
mod pod;
pub(crate) mod readiness;
mod registry;
mod vanished;

pub(crate) use del_queue::{DelQueue, run as work_off_queue};
pub(crate) use machine::is_machine;
pub(crate) use pod::{Limits, network_cookie};
pub(crate) use registry::{AddRequest, EndpointError, Endpoints, sidecar_faults};
pub(crate) use vanished::Vanished;

#[cfg(test)]
mod tests;
