//! Masquerades pods' addresses where only the node's is known, with an nftables table of its own.
//!
//! Within the mesh the eBPF programs forward packets, and the host's stack does not see them. Two kinds of packets
//! pass this table:
//!
//! * Packets to outside networks, unless these have routes to pods.
//! * Packets after DNAT by the host, as kube-proxy does it. The reply must come back through this host. Otherwise the
//!   pod would get it from an address that it never contacted.

mod feature;
mod rules;

pub use feature::MasqueradeFeature;
