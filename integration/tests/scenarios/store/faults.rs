//! Faults under load, with real processes. Acknowledged writes must not be lost, and no client may get anything twice
//! or out of order. All replicas must have the same data in the end, and everything must go on once the fault has
//! ended.
//!
//! Groups of three replicas run in namespaces, under clients and watchers that record every answer. Meanwhile replicas
//! are killed, stopped, cut off in one or both directions, restarted, upgraded from an older build and replaced. They
//! get full, failing and slow disks, and clocks that jump. A preloaded library moves the wall clock while a replica
//! runs. A time namespace shifts its monotonic clock between two starts.
//!
//! The oracle of the simulation compares the history with the final data of every replica. The history must be
//! linearizable, no acknowledged write may be lost, watches must be complete and in order, and HashKV must be equal.
//!
//! `make faults ONLY=leader_alone` runs one scenario.

mod clocks;
mod crashes;
mod disks;
mod history;
mod partitions;
mod procedures;
mod rolling;
mod support;
