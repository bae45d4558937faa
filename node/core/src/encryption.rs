//! Decides about key rotation, relays, and the prefixes that strict mode guards.

pub mod census;
pub mod mesh_prefixes;
pub mod relay;
pub mod rotation;
