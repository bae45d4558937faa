//! Lets the simulation of restores take protections out of the product, to show that it would find their absence.
//!
//! Optimised builds have no such switch.

use std::cell::Cell;

/// A protection against a store that has lost changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fix {
    /// The server reserves what the agents' ledgers name.
    Ledgers,
    /// New numbers wait until agents have returned.
    Settling,
    /// An old map entry goes when its policy or its number's meaning changes.
    Revision,
    /// The server tells histories apart by their heartbeats.
    Heartbeats,
}

thread_local! {
    static LEFT_OUT: Cell<&'static [Fix]> = const { Cell::new(&[]) };
}

impl Fix {
    /// Makes this thread run without `fixes`.
    pub fn leave_out(fixes: &'static [Self]) {
        LEFT_OUT.set(fixes);
    }

    /// Whether this thread runs without it.
    #[must_use]
    pub fn is_left_out(self) -> bool {
        cfg!(debug_assertions) && LEFT_OUT.get().contains(&self)
    }
}
