//! The package, its systemd units, the manual and the demo.

mod demo;
mod dist;
mod manual;
mod scripts;
mod tutorial;
mod units;
mod version;
