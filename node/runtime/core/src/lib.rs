//! Runtime security without its effects. Nothing here reads a clock, a file, a socket or a map.
//!
//! * [`btf`]: offsets of kernel structs, for the loader.
//! * [`cgroup`]: the names that container runtimes give to a pod's cgroup.
//! * [`policy`]: a TracingPolicy as far as this kernel can evaluate it.
//! * [`table`]: a pod's TracingPolicies as entries of the eBPF maps.
//! * [`record`] and [`events`]: bytes of the ring buffer as Tetragon's events.
//! * [`history`] and [`filter`]: the latest events, and a client's choice among them.
//! * [`clients`]: the processes behind TCP connections.
//! * [`local`]: the policies of `tetra tracingpolicy add`.

mod ancestry;
pub mod btf;
mod bytes;
pub mod cgroup;
pub mod clients;
pub mod events;
pub mod filter;
pub mod history;
pub mod local;
mod matches;
pub mod policy;
mod profile;
mod recent;
pub mod record;
pub mod selection;
pub mod table;
mod wire;
