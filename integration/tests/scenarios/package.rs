//! The package, its systemd units and the demo.

mod demo;
mod dist;
mod units;
