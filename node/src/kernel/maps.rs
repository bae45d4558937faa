//! Reads the maps of nodes, addresses and services, and writes the steps of a plan.

use clustermesh_ebpf::abi::NODE_PRESENT;
use clustermesh_ebpf::{Error, Maps, Plain, Table};
use clustermesh_node_core::kernel::plan::{Entries, Step};
use clustermesh_node_core::kernel::tables::Tables;
use clustermesh_node_core::lb::external::{is_of_pod, is_pod_behind};

/// Reads the present entries, without those of `hostPort` mappings, which do not come from records.
pub fn read_tables(maps: &Maps) -> Result<Tables, Error> {
    let nodes = maps.nodes.entries()?.into_iter();
    let frontends = maps.frontends.entries()?.into_iter();
    let mut backends = maps.backends.entries()?;
    backends.retain(|(_, backend)| !is_pod_behind(backend));
    Ok(Tables {
        nodes: nodes
            .filter(|(_, node)| node.flags & NODE_PRESENT != 0)
            .collect(),
        node_addresses: maps.node_addresses.entries()?.into_iter().collect(),
        ipcache: maps.ipcache.entries()?.into_iter().collect(),
        frontends: frontends.filter(|(key, _)| !is_of_pod(key)).collect(),
        ..Tables::of_backends(backends)
    })
}

/// Writes entries to a map, or removes them.
///
/// # Errors
/// The kernel refused it. It may have accepted a part.
pub fn write<K: Plain, V: Plain>(map: &Table<K, V>, entries: &Entries<K, V>) -> Result<(), Error> {
    match entries {
        Entries::Upsert(entries) => map.upsert(entries),
        Entries::Delete(keys) => map.delete(keys),
    }
}

/// Carries out one step.
pub fn take(maps: &Maps, step: &Step) -> Result<(), Error> {
    match step {
        Step::Nodes(Entries::Upsert(entries)) => maps.nodes.upsert(entries),
        Step::Nodes(Entries::Delete(keys)) => {
            maps.nodes.clear(keys)?;
            // The next node with this index starts at zero.
            maps.forget_sent(keys)
        }
        Step::NodeAddresses(entries) => write(&maps.node_addresses, entries),
        Step::Ipcache(entries) => {
            write(&maps.ipcache, entries)?;
            maps.raise_policy_version()
        }
        Step::Backends(entries) => write(&maps.backends, entries),
        Step::Frontends(entries) => write(&maps.frontends, entries),
    }
}
