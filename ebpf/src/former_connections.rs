//! An upgrade keeps open connections. Layout 5 has shorter entries for those of pods, and maps of their own for those of services
//! and of a fast gateway. Its first builds also have one for the gateways of connections.

use std::collections::{HashMap, HashSet};
use std::os::fd::AsFd as _;

use clustermesh_ebpf_abi::{
    Address, CONNECTION_ASKED, CONNECTION_ENDED, CONNECTION_FROM_POD, CONNECTION_HOMEWARDS,
    CONNECTION_KEPT, CONNECTION_OF_BACKEND, CONNECTION_OF_CLIENT, CONNECTION_OUTWARDS,
    CONNECTION_RESET, CONNECTION_STACKS, ConnectionKey, ConnectionValue, EGRESS_FROM_OUTSIDE,
    NODE_INDEX_LOCAL, NodeAddressValue, connection_idle_seconds, connection_way, way_gateway,
    way_group,
};

use crate::layout::{BEGUN, CONNECTIONS, KEPT, NODE_ADDRESSES};
use crate::pins::{self, Pins};
use crate::sys::bpf;
use crate::sys::plain::Plain;
use crate::{Error, Maps, Table};

/// End of the names of that layout's pins.
const FORMER: &str = "_v5";
/// Maps that are no more, in pins.
const WAYS: &str = "egress_flows";
const BALANCED: &str = "balanced";
const OUTWARDS: &str = "outwards";

/// A value of [`WAYS`]: index of the gateway, group, time of the last packet, zero.
type Flow = [u32; 4];
/// The value for a pod's connection: flags, time of the last packet, zeros, way.
type Short = [u32; 8];

/// The kind of an answer in [`BALANCED`] and [`OUTWARDS`], and the flags there.
const ANSWER: u8 = 1;
const ANSWERED: u32 = 1 << 0;
const FLAGS: [(u32, u32); 3] = [
    (1 << 1, CONNECTION_ENDED),
    (1 << 2, CONNECTION_STACKS),
    (1 << 3, CONNECTION_RESET),
];
const PROTOCOL_TCP: u8 = 6;

type Entry = (ConnectionKey, ConnectionValue);
/// Today's index of each node, by its former one.
type Indexes = HashMap<u32, u32>;

/// Copies what the former maps have and the connection table lacks. The programs that use them may still run. Returns the open
/// connections; `were_open` are those of the call before.
pub(crate) fn carry_over(
    pins: &Pins,
    maps: &Maps,
    were_open: &HashSet<ConnectionKey>,
) -> Result<HashSet<ConnectionKey>, Error> {
    let indexes = indexes(read(pins, NODE_ADDRESSES.name)?, maps)?;
    // Open connections first: they have left older entries in the other map.
    let mut all = of_pods(read(pins, KEPT.name)?, &indexes);
    all.extend(of_pods(read(pins, CONNECTIONS.name)?, &indexes));
    let services = [CONNECTION_OF_CLIENT, CONNECTION_OF_BACKEND];
    all.extend(translated(&read(pins, BALANCED)?, services));
    let gateways = [CONNECTION_OUTWARDS, CONNECTION_HOMEWARDS];
    all.extend(translated(&read(pins, OUTWARDS)?, gateways));
    let open = all.iter().filter(|entry| is_open(entry));
    let open: HashSet<ConnectionKey> = open.map(|(key, _)| *key).collect();
    let ended: Vec<ConnectionKey> = were_open.difference(&open).copied().collect();
    maps.kept_connections.delete(&ended)?;
    add(all, maps)?;
    maps.begun
        .upsert(&of_pods(read(pins, BEGUN.name)?, &indexes))?;
    add_ways(read(pins, WAYS)?, &indexes, maps)?;
    Ok(open)
}

fn is_open((_, value): &Entry) -> bool {
    value.flags & CONNECTION_KEPT != 0
}

/// Removes the former map of gateways, once no program uses it. The others go with their layout.
pub(crate) fn forget(pins: &Pins) -> Result<(), Error> {
    for path in pins.all_of(WAYS)? {
        pins::remove(&path)?;
    }
    Ok(())
}

/// The agent numbers the nodes anew when it fills the maps of a new layout. Their addresses show which one is which.
fn indexes(former: Vec<(Address, NodeAddressValue)>, maps: &Maps) -> Result<Indexes, Error> {
    let mut all = Indexes::from([NODE_INDEX_LOCAL, EGRESS_FROM_OUTSIDE].map(|same| (same, same)));
    for (address, before) in former {
        if let Some(now) = maps.node_addresses.get(&address)? {
            all.entry(before.node_index).or_insert(now.node_index);
        }
    }
    Ok(all)
}

/// The entries of the former map of that name, if its keys and values have these sizes.
fn read<K: Plain, V: Plain>(pins: &Pins, name: &'static str) -> Result<Vec<(K, V)>, Error> {
    let mut entries = Vec::new();
    let mut paths = pins.all_of(name)?;
    paths.retain(|path| path.to_string_lossy().ends_with(FORMER));
    for path in paths {
        let failed = |source| pins::failed("open the pinned map", &path, source);
        let fd = bpf::get_pinned(&path).map_err(failed)?;
        let info = bpf::map_info(fd.as_fd()).map_err(failed)?;
        let sizes = (info.key_size_bytes as usize, info.value_size_bytes as usize);
        if sizes == (size_of::<K>(), size_of::<V>()) {
            entries.extend(Table::new(fd, name, info.entries_max).entries()?);
        }
    }
    Ok(entries)
}

fn of_pods(former: Vec<(ConnectionKey, Short)>, indexes: &Indexes) -> Vec<Entry> {
    let longer = |(key, [flags, seen_seconds, .., way]): (ConnectionKey, Short)| {
        // If its gateway is gone, a connection takes that of new ones.
        let gateway = indexes.get(&way_gateway(way)).filter(|_| way != 0);
        let way = gateway.map_or(0, |gateway| connection_way(*gateway, way_group(way)));
        let value = ConnectionValue {
            seen_seconds,
            way,
            flags,
            ..ConnectionValue::default()
        };
        (key, value)
    };
    former.into_iter().map(longer).collect()
}

/// Gives entries the kinds and flags of today. Only those of answers said how the connection stood.
fn translated(former: &[Entry], [of_requests, of_answers]: [u8; 2]) -> Vec<Entry> {
    let renamed = |(key, value): &Entry| {
        let is_answer = key.kind == ANSWER;
        let kind = if is_answer { of_answers } else { of_requests };
        let key = ConnectionKey { kind, ..*key };
        let held = FLAGS.iter().filter(|(before, _)| value.flags & before != 0);
        let mut flags = held.fold(0, |all, (_, now)| all | now);
        if !is_answer || value.flags & ANSWERED == 0 {
            flags |= CONNECTION_ASKED;
        }
        let tag = key.tag();
        (
            key,
            ConnectionValue {
                tag,
                flags,
                ..*value
            },
        )
    };
    let mut entries: Vec<Entry> = former.iter().map(renamed).collect();
    let open: HashSet<ConnectionKey> = entries
        .iter()
        .filter(|(key, value)| key.protocol == PROTOCOL_TCP && value.flags == 0)
        .flat_map(|(key, value)| [*key, key.of_other_side(value)])
        .collect();
    for (_, value) in entries.iter_mut().filter(|(key, _)| open.contains(key)) {
        value.flags = CONNECTION_KEPT;
    }
    entries
}

/// Adds the entries that the table lacks; of two with one key the first. Open connections without room go among the others.
fn add(mut entries: Vec<Entry>, maps: &Maps) -> Result<(), Error> {
    if entries.is_empty() {
        return Ok(());
    }
    let mut known: HashSet<ConnectionKey> = maps.connections_where(|_| true)?.into_keys().collect();
    // The former maps keep what has ended until they need the room. All of it would push out what lives. The latest packet tells
    // the time well enough.
    let seen = entries.iter().map(|(_, value)| value.seen_seconds);
    let now_seconds = seen.max().unwrap_or(0);
    entries.retain(|(key, value)| {
        let idle_seconds = connection_idle_seconds(key.protocol, key.kind, value.flags);
        // Notes about the host's own connections have no time.
        let is_timeless = key.kind == CONNECTION_OF_CLIENT && value.flags & CONNECTION_STACKS != 0;
        (is_timeless || now_seconds - value.seen_seconds <= idle_seconds) && known.insert(*key)
    });
    // If there are still too many, the kernel drops those that were written first.
    entries.sort_by_key(|(_, value)| value.seen_seconds);
    let (mut open, mut others): (Vec<Entry>, Vec<Entry>) = entries.into_iter().partition(is_open);
    match maps.kept_connections.upsert(&open) {
        Err(Error::MapFull { .. }) => {
            for (_, value) in &mut open {
                value.flags &= !CONNECTION_KEPT;
            }
            others.append(&mut open);
        }
        result => result?,
    }
    maps.connections.upsert(&others)
}

fn add_ways(
    former: Vec<(ConnectionKey, Flow)>,
    indexes: &Indexes,
    maps: &Maps,
) -> Result<(), Error> {
    for (key, [gateway, group, seen_seconds, _]) in former {
        let Some(&gateway) = indexes.get(&gateway) else {
            continue;
        };
        let way = connection_way(gateway, group);
        let is_from_outside = gateway == EGRESS_FROM_OUTSIDE;
        let kept = maps.kept_connections.get(&key)?;
        let (table, known) = match kept {
            Some(_) => (&maps.kept_connections, kept),
            None => (&maps.connections, maps.connections.get(&key)?),
        };
        let value = match known {
            Some(known) if known.way != 0 => continue,
            // The host forgets such a client sooner than the entry says.
            Some(known) if is_from_outside => ConnectionValue {
                way,
                seen_seconds: known.seen_seconds.min(seen_seconds),
                ..known
            },
            Some(known) => ConnectionValue { way, ..known },
            None => ConnectionValue {
                flags: if is_from_outside {
                    0
                } else {
                    CONNECTION_FROM_POD
                },
                seen_seconds,
                way,
                ..ConnectionValue::default()
            },
        };
        table.upsert(&[(key, value)])?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clustermesh_ebpf_abi::v4_mapped;

    use super::*;

    #[test]
    fn connections_keep_the_ways_that_an_earlier_release_noted() {
        let key = |port: u8| ConnectionKey {
            source: v4_mapped([10, 1, 0, 4]),
            destination: v4_mapped([203, 0, 113, 9]),
            source_port_be: [1, port],
            destination_port_be: [0, 80],
            protocol: 6,
            kind: 0,
            reserved: [0; 2],
        };
        let flow = |gateway, seen_seconds| [gateway, 0x70, seen_seconds, 0];
        let former = vec![
            (key(1), flow(5, 100)),
            (key(2), flow(5, 100)),
            (key(3), flow(5, 100)),
            (key(4), flow(EGRESS_FROM_OUTSIDE, 100)),
        ];
        let maps = Maps::in_process();
        let value = |flags, way| ConnectionValue {
            flags,
            seen_seconds: 200,
            way,
            ..ConnectionValue::default()
        };
        let open = (key(1), value(CONNECTION_KEPT, 0));
        maps.kept_connections.upsert(&[open]).unwrap();
        let (chosen_since, asked) = (connection_way(7, 0x70), value(0, 0));
        maps.connections
            .upsert(&[(key(2), value(0, chosen_since)), (key(4), asked)])
            .unwrap();
        let indexes = [(5, 5), (EGRESS_FROM_OUTSIDE, EGRESS_FROM_OUTSIDE)].into();
        for _ in 0..2 {
            add_ways(former.clone(), &indexes, &maps).unwrap();
        }
        let kept = maps.kept_connections.get(&key(1)).unwrap().unwrap();
        assert_eq!((kept.flags, kept.seen_seconds), (CONNECTION_KEPT, 200));
        assert_eq!((way_gateway(kept.way), way_group(kept.way)), (5, 0x70));
        let ways = [2, 3, 4].map(|port| {
            let found = maps.connections.get(&key(port)).unwrap().unwrap();
            (found.flags, found.seen_seconds, way_gateway(found.way))
        });
        let expected = [
            (0, 200, 7),
            (CONNECTION_FROM_POD, 100, 5),
            (0, 100, EGRESS_FROM_OUTSIDE),
        ];
        assert_eq!(ways, expected);
        assert_eq!(maps.connections.len().unwrap(), 3);
    }
}
