//! What users get: the package, its systemd units, the demo.

mod demo;
mod dist;
mod units;
