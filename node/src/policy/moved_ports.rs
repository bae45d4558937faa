//! Frees the ports of moved connections in the datapath's filter, so that packets stop looking for their sessions.

use std::collections::BTreeMap;

use clustermesh_ebpf::abi::{
    CONNECTION_MOVED, ConnectionKey, ConnectionValue, MOVED_ANY_SLOT, MOVED_SLOT_SCANS, moved_slot,
};

/// Returns the slots to write after one scan. Those of `established` connections stay marked however idle these are.
pub(super) fn after_scan(
    marked: &[(u32, u32)],
    established: &[(ConnectionKey, ConnectionValue)],
) -> Vec<(u32, u32)> {
    let aged = marked
        .iter()
        .map(|(slot, scans)| (*slot, scans.saturating_sub(1)));
    let mut slots: BTreeMap<u32, u32> = aged.collect();
    let is_moved = |(key, _): &&(ConnectionKey, _)| key.kind == CONNECTION_MOVED;
    for (key, value) in established.iter().filter(is_moved) {
        let [own, translated] = [key.source_port_be, value.source_port_be]
            .map(|port| moved_slot(u16::from_ne_bytes(port)));
        slots.extend([own, translated, MOVED_ANY_SLOT].map(|slot| (slot, MOVED_SLOT_SCANS)));
    }
    slots.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_counted_down_unless_a_moved_connection_is_established() {
        let connection = |kind, port: u16| {
            let key = ConnectionKey {
                source: [0; 16],
                destination: [0; 16],
                source_port_be: port.to_be_bytes(),
                destination_port_be: [0, 80],
                protocol: 6,
                kind,
                reserved: [0; 2],
            };
            let value = ConnectionValue {
                source_port_be: 16_391_u16.to_be_bytes(),
                ..ConnectionValue::default()
            };
            (key, value)
        };
        let marked = [(1, 1), (2, 3), (MOVED_ANY_SLOT, 1)];
        let idle = after_scan(&marked, &[connection(0, 1)]);
        assert_eq!(idle, [(1, 0), (2, 2), (MOVED_ANY_SLOT, 0)]);
        let held = after_scan(&marked, &[connection(CONNECTION_MOVED, 1)]);
        assert_eq!(held, [(1, 4), (2, 2), (7, 4), (MOVED_ANY_SLOT, 4)]);
    }
}
