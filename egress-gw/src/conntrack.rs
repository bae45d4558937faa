//! The entries that this gateway's connections have in the conntrack table of the eBPF programs.

use std::net::{IpAddr, SocketAddr};

use clustermesh_ebpf::abi::{
    Address, BALANCED_PORT_FIRST, CONNECTION_ENDED, CONNECTION_HOMEWARDS, CONNECTION_KEPT,
    CONNECTION_OUTWARDS, CONNECTION_STACKS, ConnectionKey, ConnectionValue, OUTWARDS_PORT_END,
    connection_idle_seconds,
};
use clustermesh_ebpf::{Error, Maps};
use clustermesh_netlink::{self as netlink, Translation};
use clustermesh_node_core::kernel::tables;
use clustermesh_node_core::records::{PROTOCOL_TCP, PROTOCOL_UDP};
use nix::time::{ClockId, clock_gettime};
use tracing::warn;

/// Seconds since the machine started, as the programs count them.
pub fn seconds() -> u32 {
    let now = clock_gettime(ClockId::CLOCK_MONOTONIC);
    now.map_or(0, |now| u32::try_from(now.tv_sec()).unwrap_or(u32::MAX))
}

/// Returns the connections for which this node does SNAT: netfilter's, and those of the table.
pub fn all_translations(maps: &Maps) -> anyhow::Result<Vec<Translation>> {
    let mut all = netlink::translations()?;
    all.extend(translations(maps)?);
    Ok(all)
}

/// Returns the connections of the table, also those that have just ended.
pub fn translations(maps: &Maps) -> Result<Vec<Translation>, Error> {
    let now = seconds();
    // The entry of the replies has the state of a connection.
    let entries = maps.connections_where(|key| key.kind == CONNECTION_HOMEWARDS)?;
    let entries = entries.iter().filter(|(key, value)| lives(key, value, now));
    Ok(entries.map(|(key, value)| read(key, value)).collect())
}

/// Whether the eBPF programs still use an entry.
pub fn lives(key: &ConnectionKey, value: &ConnectionValue, now: u32) -> bool {
    let idle_seconds = connection_idle_seconds(key.protocol, key.kind, value.flags);
    value.flags & CONNECTION_STACKS == 0 && now.saturating_sub(value.seen_seconds) <= idle_seconds
}

/// Reads either entry of a connection.
pub fn read(key: &ConnectionKey, value: &ConnectionValue) -> Translation {
    let end = |address: &Address, port_be| {
        SocketAddr::new(tables::ip(address), u16::from_be_bytes(port_be))
    };
    let sender = end(&key.source, key.source_port_be);
    let receiver = end(&key.destination, key.destination_port_be);
    let (from, to, seen_as) = if key.kind == CONNECTION_OUTWARDS {
        (sender, receiver, end(&value.source, value.source_port_be))
    } else {
        let pod = end(&value.destination, value.destination_port_be);
        (pod, sender, receiver)
    };
    Translation {
        is_over: false,
        is_closing: value.flags & CONNECTION_ENDED != 0,
        protocol: key.protocol,
        from,
        to,
        seen_as,
        bytes: 0,
    }
}

/// Returns the keys of a connection's entries: for what the pod sends, and for the replies.
pub fn keys(found: &Translation) -> [ConnectionKey; 2] {
    let key = |from: SocketAddr, to: SocketAddr, kind| ConnectionKey {
        source: tables::address(from.ip()),
        destination: tables::address(to.ip()),
        source_port_be: from.port().to_be_bytes(),
        destination_port_be: to.port().to_be_bytes(),
        protocol: found.protocol,
        kind,
        reserved: [0; 2],
    };
    [
        key(found.from, found.to, CONNECTION_OUTWARDS),
        key(found.to, found.seen_as, CONNECTION_HOMEWARDS),
    ]
}

/// Deletes the connections under addresses that `is_lost` names.
pub fn forget(maps: &Maps, is_lost: impl Fn(IpAddr) -> bool) -> Result<(), Error> {
    let kinds = [CONNECTION_OUTWARDS, CONNECTION_HOMEWARDS];
    for table in [&maps.kept_connections, &maps.connections] {
        let mut entries = table.entries()?;
        entries.retain(|(key, value)| {
            kinds.contains(&key.kind) && is_lost(read(key, value).seen_as.ip())
        });
        let keys: Vec<ConnectionKey> = entries.into_iter().map(|(key, _)| key).collect();
        table.delete(&keys)?;
    }
    Ok(())
}

/// Keeps the eBPF programs from connections whose SNAT netfilter does: from their ports, and from their datagrams, of which each could
/// be the first. Such connections are older than the gateway, or come from another one.
pub fn leave_to_netfilter(maps: &Maps, connections: &[Translation]) -> Result<(), Error> {
    let now = seconds();
    let (mut kept, mut others, mut collision) = (Vec::new(), Vec::new(), None);
    for found in connections {
        let [request, reply] = keys(found);
        let has_port = (BALANCED_PORT_FIRST..OUTWARDS_PORT_END).contains(&found.seen_as.port());
        let (table, flags, noted) = match found.protocol {
            PROTOCOL_TCP => (
                &mut kept,
                CONNECTION_KEPT,
                [has_port.then_some(reply), None],
            ),
            PROTOCOL_UDP => (&mut others, 0, [has_port.then_some(reply), Some(request)]),
            _ => continue,
        };
        for key in noted.into_iter().flatten() {
            if maps
                .connection(&key)?
                .is_some_and(|held| lives(&key, &held, now))
            {
                collision = collision.or((key == reply && !found.is_closing).then_some(found));
                continue;
            }
            let value = ConnectionValue {
                tag: key.tag(),
                seen_seconds: now,
                flags: flags | CONNECTION_STACKS,
                ..ConnectionValue::default()
            };
            table.push((key, value));
        }
    }
    if let Some(Translation { seen_as, to, .. }) = collision {
        warn!(
            %seen_as,
            %to,
            "a netfilter rule has chosen a source port that eBPF SNAT uses for the same receiver, which breaks a connection. \
             Give the egress policy an address of its own, or set fast = false in [egress]"
        );
    }
    maps.connections.upsert(&others)?;
    // While that table is full, the programs begin no connections for now.
    maps.kept_connections.upsert(&kept).or_else(|_| {
        for (_, value) in &mut kept {
            value.flags &= !CONNECTION_KEPT;
        }
        maps.connections.upsert(&kept)
    })
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::test_support::maps;

    pub fn connection(protocol: u8, port: u16, seen_as: &str) -> Translation {
        Translation {
            is_over: false,
            is_closing: false,
            protocol,
            from: SocketAddr::from(([10, 1, 2, 4], port)),
            to: "203.0.113.9:443".parse().unwrap(),
            seen_as: seen_as.parse().unwrap(),
            bytes: 0,
        }
    }

    /// Both entries of a connection, as the programs write them.
    pub fn entries(
        found: &Translation,
        flags: u32,
        seen_seconds: u32,
    ) -> [(ConnectionKey, ConnectionValue); 2] {
        let [request, reply] = keys(found);
        let value = |other: ConnectionKey| ConnectionValue {
            source: other.destination,
            destination: other.source,
            source_port_be: other.destination_port_be,
            destination_port_be: other.source_port_be,
            seen_seconds,
            by_kind: 100,
            flags,
            ..ConnectionValue::default()
        };
        [(request, value(reply)), (reply, value(request))]
    }

    #[test]
    fn connections_end_with_their_address() {
        let maps = &maps();
        let first = connection(PROTOCOL_TCP, 4_000, "192.0.2.1:20000");
        let second = connection(PROTOCOL_UDP, 4_000, "192.0.2.2:20000");
        let kept = entries(&first, CONNECTION_KEPT, seconds());
        assert_eq!(kept.map(|(key, value)| read(&key, &value)), [first; 2]);
        maps.kept_connections.upsert(&kept).unwrap();
        maps.connections
            .upsert(&entries(&second, 0, seconds()))
            .unwrap();
        assert_eq!(translations(maps).unwrap().len(), 2);
        forget(maps, |ip| ip == first.seen_as.ip()).unwrap();
        assert_eq!(translations(maps).unwrap(), [second]);
        assert!(maps.kept_connections.is_empty().unwrap());
    }

    #[test]
    fn netfilter_keeps_its_ports_and_datagrams_and_gets_none_of_the_programs() {
        let maps = &maps();
        let all = [
            connection(PROTOCOL_TCP, 4_000, "192.0.2.1:20000"),
            connection(PROTOCOL_TCP, 4_001, "192.0.2.1:40000"),
            connection(PROTOCOL_UDP, 4_002, "192.0.2.1:40000"),
            connection(PROTOCOL_UDP, 4_003, "192.0.2.1:40001"),
        ];
        let programs = connection(PROTOCOL_UDP, 4_003, "192.0.2.1:20001");
        maps.connections
            .upsert(&entries(&programs, 0, seconds()))
            .unwrap();
        leave_to_netfilter(maps, &all).unwrap();
        let is_netfilters = |key: ConnectionKey| {
            let held = maps.connection(&key).unwrap();
            held.is_some_and(|held| held.flags & CONNECTION_STACKS != 0)
        };
        let noted = all.map(|found| keys(&found).map(is_netfilters));
        assert_eq!(
            noted,
            [[false, true], [false; 2], [true, false], [false; 2]]
        );
        assert_eq!(translations(maps).unwrap(), [programs]);
    }
}
