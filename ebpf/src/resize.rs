//! Changes the capacity of the maps that grow with the mesh.
//!
//! Only the agent writes their entries, so a copy is exact. The running programs keep the old maps until they are switched. An old
//! map stays pinned until its copy is whole, so the next start repeats a change that was cut off.

use std::fs;
use std::os::fd::OwnedFd;

use crate::layout::{
    BACKENDS, IPCACHE, MESH, NODE_ADDRESSES, NODE_IDENTITIES, NODE_SENT, NODES, SPECS, Spec,
};
use crate::maps::{capacity, open_checked};
use crate::pins::{self, Pins};
use crate::{ArrayTable, Error, Maps, Plain, Table};

/// Moves the pins of maps with another capacity, so that loading the programs creates new maps.
pub(crate) fn set_aside(pins: &Pins, scale: u32) -> Result<(), Error> {
    for spec in &SPECS {
        let (path, aside) = (pins.map(spec), pins.resized(spec));
        let Some(wanted) = spec.entries_at(scale).filter(|_| path.exists()) else {
            continue;
        };
        if aside.exists() {
            pins::remove(&path)?;
        } else if capacity(&open_checked(&path, spec)?, spec)? != wanted {
            fs::rename(&path, aside).map_err(|error| pins::failed("move the pin", &path, error))?;
        }
    }
    Ok(())
}

/// Fills the new maps from those.
pub(crate) fn copy_back(pins: &Pins, maps: &Maps) -> Result<(), Error> {
    take(pins, &NODES, |old, capacity| {
        maps.nodes
            .upsert(&ArrayTable::new(old, NODES.name, capacity).entries()?)
    })?;
    copy(pins, &NODE_ADDRESSES, &maps.node_addresses)?;
    copy(pins, &IPCACHE, &maps.ipcache)?;
    copy(pins, &NODE_IDENTITIES, &maps.node_identities)?;
    copy(pins, &MESH, &maps.mesh)?;
    copy(pins, &BACKENDS, &maps.backends)?;
    // These counters begin at zero.
    pins::remove(&pins.resized(&NODE_SENT))
}

fn copy<K: Plain, V: Plain>(pins: &Pins, spec: &Spec, new: &Table<K, V>) -> Result<(), Error> {
    take(pins, spec, |old, capacity| {
        new.upsert(&Table::new(old, spec.name, capacity).entries()?)
    })
}

fn take(
    pins: &Pins,
    spec: &Spec,
    copy: impl FnOnce(OwnedFd, u32) -> Result<(), Error>,
) -> Result<(), Error> {
    let path = pins.resized(spec);
    if path.exists() {
        let old = open_checked(&path, spec)?;
        let entries = capacity(&old, spec)?;
        copy(old, entries).map_err(|error| match error {
            Error::MapFull { map, capacity } => Error::ScaleTooSmall { map, capacity },
            other => other,
        })?;
    }
    pins::remove(&path)
}
