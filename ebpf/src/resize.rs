//! Changes the capacity of maps.
//!
//! The running programs keep the old maps until they are switched. An old map stays pinned until its copy is whole, so the next
//! start repeats a change that was cut off. A copy is exact if only the agent writes the map. The LRU maps are copied again after
//! the switch, because the programs write those.

use std::fs;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;

use clustermesh_ebpf_abi::{ConnectionKey, ConnectionValue};

use crate::layout::{
    AFFINITIES, BACKENDS, BEGUN, CONNECTIONS, FRONTENDS, IPCACHE, MESH, NODE_ADDRESSES,
    NODE_IDENTITIES, NODES, ROUTED, SPECS, Spec,
};
use crate::maps::{capacity, open_checked};
use crate::pins::{self, Pins};
use crate::sys::bpf;
use crate::{ArrayTable, Error, Maps, Options, Plain, Table, VmSizes, sizes};

const COPIED_TWICE: [Spec; 3] = [CONNECTIONS, BEGUN, AFFINITIES];

/// Moves the pins of maps with another capacity, so that loading the programs creates new maps. Returns each map's capacity.
pub(crate) fn set_aside(pins: &Pins, options: &Options) -> Result<Vec<(Spec, u32)>, Error> {
    let mut capacities = Vec::new();
    for spec in &SPECS {
        let (path, aside) = (pins.map(spec), pins.resized(spec));
        let (pinned, earlier) = (capacity_at(&path, spec)?, capacity_at(&aside, spec)?);
        let wanted = sizes::wanted(spec, options, pinned.max(earlier));
        match (pinned, earlier) {
            (None, _) => {}
            // It may have entries that the earlier one lacks.
            (Some(pinned), _) if pinned == wanted => {}
            (Some(_), Some(_)) => pins::remove(&path)?,
            (Some(_), None) => move_pin(&path, &aside)?,
        }
        capacities.push((*spec, wanted));
    }
    Ok(capacities)
}

fn capacity_at(path: &Path, spec: &Spec) -> Result<Option<u32>, Error> {
    let found = path
        .exists()
        .then(|| capacity(&open_checked(path, spec)?, spec));
    found.transpose()
}

fn move_pin(from: &Path, to: &Path) -> Result<(), Error> {
    fs::rename(from, to).map_err(|error| pins::failed("move the pin", from, error))
}

impl VmSizes {
    /// Saves the present connections in maps of these sizes, for the next start. A burst may fill the small maps before that.
    ///
    /// # Errors
    /// [`Error::BpffsNotMounted`], [`Error::Map`], [`Error::Pin`].
    pub fn prepare(self, bpffs: &Path, maps: &Maps) -> Result<(), Error> {
        let pins = Pins::below(bpffs)?;
        enlarge(
            &pins,
            &CONNECTIONS,
            &maps.connections,
            self.entries(&CONNECTIONS),
        )?;
        enlarge(&pins, &BEGUN, &maps.begun, self.entries(&BEGUN))
    }
}

/// Copies a map of connections to a larger one, which the next start adopts. The programs go on with the present one until then.
fn enlarge(
    pins: &Pins,
    spec: &Spec,
    present: &Table<ConnectionKey, ConnectionValue>,
    capacity: u32,
) -> Result<(), Error> {
    let (aside, path) = (pins.resized(spec), pins.place(spec, capacity));
    if capacity <= present.capacity() || aside.exists() {
        return Ok(());
    }
    // First, because the kernel takes a while to allocate a large map.
    let entries = present.entries()?;
    let failed = |error| pins::failed("create a larger map at", &path, error);
    let map = spec.create(capacity).map_err(failed)?;
    Table::new(map.try_clone().map_err(failed)?, spec.name, capacity).upsert(&entries)?;
    move_pin(&pins.map(spec), &aside)?;
    bpf::pin(map.as_fd(), &path).map_err(failed)
}

/// Fills the new maps from those that were set aside.
pub(crate) fn copy_back(pins: &Pins, maps: &Maps) -> Result<(), Error> {
    read(pins, &NODES, |old, capacity| {
        maps.nodes
            .upsert(&ArrayTable::new(old, NODES.name, capacity).entries()?)
    })?;
    copy(pins, &NODE_ADDRESSES, &maps.node_addresses)?;
    copy(pins, &IPCACHE, &maps.ipcache)?;
    copy(pins, &NODE_IDENTITIES, &maps.node_identities)?;
    copy(pins, &MESH, &maps.mesh)?;
    copy(pins, &BACKENDS, &maps.backends)?;
    copy(pins, &FRONTENDS, &maps.frontends)?;
    copy(pins, &ROUTED, &maps.routed)?;
    copy_connections(pins, maps)?;
    // The others begin empty: counters, rings, and maps that were not in use.
    let mut done = SPECS.iter().filter(|spec| !COPIED_TWICE.contains(spec));
    done.try_for_each(|spec| pins::remove(&pins.resized(spec)))
}

/// Adds the entries that the earlier programs have made until their switch.
pub(crate) fn finish(pins: &Pins, maps: &Maps) -> Result<(), Error> {
    copy_connections(pins, maps)?;
    let capacities = [
        maps.connections.capacity(),
        maps.begun.capacity(),
        maps.affinities.capacity(),
    ];
    for (spec, own) in COPIED_TWICE.iter().zip(capacities) {
        let aside = pins.resized(spec);
        // After `prepare`, that pin is the map in use, and the next start needs it.
        if capacity_at(&aside, spec)? != Some(own) {
            pins::remove(&aside)?;
        }
    }
    Ok(())
}

fn copy_connections(pins: &Pins, maps: &Maps) -> Result<(), Error> {
    let is_newer =
        |old: &ConnectionValue, new: &ConnectionValue| old.seen_seconds > new.seen_seconds;
    merge(pins, &CONNECTIONS, &maps.connections, is_newer)?;
    merge(pins, &BEGUN, &maps.begun, is_newer)?;
    merge(pins, &AFFINITIES, &maps.affinities, |_, _| false)
}

fn copy<K: Plain, V: Plain>(pins: &Pins, spec: &Spec, new: &Table<K, V>) -> Result<(), Error> {
    read(pins, spec, |old, capacity| {
        new.upsert(&Table::new(old, spec.name, capacity).entries()?)
    })
}

/// Copies the entries that the new map lacks, and those that replace its own.
fn merge<K: Plain, V: Plain>(
    pins: &Pins,
    spec: &Spec,
    new: &Table<K, V>,
    replaces: impl Fn(&V, &V) -> bool,
) -> Result<(), Error> {
    read(pins, spec, |old, capacity| {
        let mut entries = Table::<K, V>::new(old, spec.name, capacity).entries()?;
        entries.retain(|(key, old)| !matches!(new.get(key), Ok(Some(own)) if !replaces(old, &own)));
        new.upsert(&entries)
    })
}

fn read(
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
    Ok(())
}
