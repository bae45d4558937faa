//! Every program on single packets: what is dropped and why, what is passed, and what comes out.
//!
//! Frames with less than an IP header are sent for real, see `odd_frames`: the kernel refuses them here.

mod answer;
mod bad;
mod balance;
mod clear;
mod connections;
mod egress;
mod fast_path;
mod fixture;
mod flow;
mod forward;
mod hosts;
mod icmp;
mod identities;
mod moved;
mod mtls;
mod nat64;
mod pass;
mod policy;
mod proxy;
mod random_policies;
mod revoked;
mod sidecar;
mod srv6;
mod stand_in;
