//! Reading and writing headers.

pub mod bytes;
pub mod checksum;
pub mod encap;
pub mod frame;
pub mod ip;
pub mod mss;
pub mod own_device;
pub mod parse;
pub mod split;
pub mod transport;
pub mod xdp;
