//! The contract between the agent and its features.
//!
//! A feature is a type with [`feature::Feature`] and [`lifecycle::Lifecycle`], in `feature.rs` of its directory. It gets the
//! [`node::Node`], and follows the records in a round of the [`reconciler`] or by [`inputs`].

pub mod feature;
pub mod findings;
pub mod inputs;
pub mod lifecycle;
pub mod node;
pub mod reconciler;
pub mod signals;
