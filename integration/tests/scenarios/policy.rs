//! Network policies.

mod audit;
mod enforcement;
mod truth;
