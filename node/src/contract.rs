//! The contract between the agent and its features.

pub mod node;
pub mod reconciler;
pub mod signals;
