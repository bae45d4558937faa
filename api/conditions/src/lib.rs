//! The one model of health. A *condition* is something that an operator should know: a fault, or the risk of one.
//!
//! ```text
//! features ─▶ agent's Registry ─ session ─▶ server: merge, add the mesh's own ─▶ Registry ─▶ status, troubleshoot, UI
//!                 │                                                                 │
//!                 ▼ log, gauge, doctor                                              ▼ log, gauge, history
//! ```
//!
//! The [`catalogue`] declares each [`Kind`]. Code that finds a fault calls [`Kind::raise`]. It always returns everything that holds
//! now, so a condition clears when it is no longer returned, and nobody can forget to clear one.

pub mod catalogue;
pub mod causes;
pub mod clock;
mod collected;
pub mod handshake;
mod kind;
pub mod list;
pub mod mesh;
pub mod node_state;
mod object_gauges;
pub mod pairs;
mod registry;
pub mod servers;
mod verdict;

pub use clustermesh_rpc::v1::condition::Severity;
pub use clustermesh_rpc::v1::{Condition, Conditions};
pub use collected::Collected;
pub use kind::{Kind, Wait};
pub use object_gauges::{ObjectGauges, ObjectSeries};
pub use registry::{Gauges, Now, Registry};
pub use verdict::Verdict;
