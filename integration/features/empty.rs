//! Cargo demands one target of every package.

fn main() {}
