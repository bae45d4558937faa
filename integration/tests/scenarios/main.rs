//! Scenarios: real processes in network namespaces. Each module but `releases` and `verdict` is an area, which `make test-AREA` runs.
//!
//! They are one program, because compiling and linking one takes a fraction of the time that forty take.
//! `integration/nextest.toml` says which of them `make test` leaves to their area.
#![expect(clippy::unwrap_used, reason = "a test that cannot go on fails there")]

mod apps;
mod cache;
mod diagnosis;
mod egress;
mod encryption;
mod fabric;
mod kafka;
mod kube;
mod machines;
mod matrix;
mod network;
mod package;
mod policy;
mod releases;
mod store;
mod upgrade;
mod verdict;
