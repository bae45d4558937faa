//! Random entries of policies: the kernel's programs decide as the agent reads the same entries. That these say what the
//! policies mean is tested where they are compiled.

use std::net::IpAddr;

use clustermesh_api::manifest::PolicyType;
use clustermesh_ebpf_abi::{
    BLOCK_BASE_BITS, BlockKey, BlockValue, CONFIG_POLICY, DIRECTION_DENIES, DIRECTION_EGRESS,
    DIRECTION_INGRESS, DIRECTION_OUTSIDE, EndpointValue, IDENTITY_ANY, IDENTITY_WORLD,
    InterfaceValue, NodeConfig, OTHER_IS_BLOCK, POLICED_BLOCKS, POLICED_DENIES, POLICED_EGRESS,
    POLICED_INGRESS, POLICY_BASE_BITS, POLICY_PORT_BITS, POLICY_PROTOCOL_BITS, PolicedValue,
    PolicyKey, PolicyValue, all_of_cluster,
};
use clustermesh_node_core::policy::{Attempt, PolicyTables};

use crate::support::bpf::{Datapath, addr};
use crate::support::packet::{TCP, UDP, ethernet, packet, udp};

use super::fixture::*;
use super::policy::{comes_in, goes_out, passes, segment};

/// Sets of entries that are tried.
const ROUNDS: u32 = 150;
/// Ranges that entries name, as the maps have them.
const RANGES: [(&str, u32); 6] = [
    ("::", 0),
    ("10.0.0.0", 104),
    ("10.2.0.0", 112),
    ("10.2.0.8", 126),
    ("203.0.113.0", 120),
    ("198.51.100.1", 128),
];
/// Addresses and identities of the other side.
const OTHERS: [(&str, u32); 4] = [
    ("10.2.0.9", REMOTE),
    ("10.2.0.12", REMOTE),
    ("203.0.113.9", IDENTITY_WORLD),
    ("198.51.100.1", IDENTITY_WORLD),
];

/// The same numbers in every run (xorshift).
struct Random(u64);

impl Random {
    fn below(&mut self, end: u32) -> u32 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 32) as u32 % end
    }

    fn of<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len() as u32) as usize]
    }
}

fn entry(random: &mut Random, own: u32) -> PolicyKey {
    let prefix_len_bits = random.of(&[
        POLICY_BASE_BITS,
        // One entry for several protocols.
        POLICY_PROTOCOL_BITS - 3,
        POLICY_PROTOCOL_BITS,
        POLICY_PORT_BITS - 1,
        POLICY_PORT_BITS,
        POLICY_PORT_BITS,
    ]);
    let others = [
        REMOTE,
        all_of_cluster(REMOTE),
        IDENTITY_WORLD,
        IDENTITY_ANY,
        OTHER_IS_BLOCK,
    ];
    let mut other = random.of(&others);
    if other == OTHER_IS_BLOCK {
        other |= 1 + random.below(RANGES.len() as u32);
    }
    let direction = random.of(&[DIRECTION_INGRESS, DIRECTION_EGRESS]);
    let kind = random.of(&[0, 0, DIRECTION_DENIES, DIRECTION_OUTSIDE]);
    let port = random.of(&[52_u16, 54, 80])
        & if prefix_len_bits < POLICY_PORT_BITS {
            !1
        } else {
            !0
        };
    let has_protocol = prefix_len_bits > POLICY_BASE_BITS;
    let has_port = prefix_len_bits > POLICY_PROTOCOL_BITS;
    PolicyKey {
        prefix_len_bits,
        own,
        other,
        direction: direction | kind,
        protocol: if has_protocol {
            let free_bits = POLICY_PROTOCOL_BITS.saturating_sub(prefix_len_bits);
            random.of(&[TCP, UDP]) & (u8::MAX << free_bits)
        } else {
            0
        },
        port_be: if has_port { port.to_be_bytes() } else { [0; 2] },
    }
}

fn tables(random: &mut Random, own: u32) -> PolicyTables {
    let mut tables = PolicyTables::default();
    let mut flags = random.of(&[
        POLICED_INGRESS,
        POLICED_EGRESS,
        POLICED_INGRESS | POLICED_EGRESS,
    ]);
    for number in 1..=RANGES.len() as u32 {
        let (prefix, bits) = RANGES[number as usize - 1];
        if random.below(2) == 0 {
            flags |= POLICED_BLOCKS;
            let key = BlockKey {
                prefix_len_bits: BLOCK_BASE_BITS + bits,
                own,
                address: addr(prefix),
            };
            let other = OTHER_IS_BLOCK | number;
            tables.blocks.insert(key, BlockValue { other });
        }
    }
    for _ in 0..random.below(9) {
        let key = entry(random, own);
        if key.direction & DIRECTION_DENIES != 0 {
            flags |= POLICED_DENIES;
        }
        tables.entries.insert(key, PolicyValue::ALLOW);
    }
    tables.policed.insert(own, PolicedValue { flags });
    tables
}

/// Gives the node's pod another identity, which these entries are about.
fn put(datapath: &Datapath, own: u32, tables: &PolicyTables) {
    let pod = EndpointValue {
        ifindex: LOOPBACK,
        identity: own,
        pod_mac: POD_MAC,
        host_mac: END_MAC,
        flags: 0,
    };
    datapath.set_endpoint(addr(V4), &pod);
    let interface = InterfaceValue {
        address_v4: addr(V4),
        address_v6: addr(V6),
        identity: own,
        flags: 0,
    };
    datapath.set_interface(LOOPBACK, &interface);
    for (key, value) in &tables.blocks {
        let bits = key.prefix_len_bits - BLOCK_BASE_BITS;
        datapath.set_block(own, (key.address, bits), value.other);
    }
    tables.entries.keys().for_each(|key| datapath.allow(key));
    datapath.set_policed(own, tables.policed[&own].flags);
}

#[test]
fn the_kernel_decides_as_the_agent_reads_the_entries() {
    let datapath = datapath();
    datapath.set_config(&NodeConfig {
        flags: CONFIG_POLICY,
        ..config()
    });
    let mut random = Random(0x9e37_79b9_7f4a_7c15);
    // Every packet begins a connection of its own.
    let mut client_port = 10_000;
    let mut passed = [0, 0];
    for round in 0..ROUNDS {
        let own = POD + 100 + round;
        let tables = tables(&mut random, own);
        put(&datapath, own, &tables);
        for (address, other) in OTHERS {
            for (protocol, port) in [(TCP, 53), (TCP, 54), (TCP, 80), (UDP, 53), (UDP, 80)] {
                for direction in [PolicyType::Ingress, PolicyType::Egress] {
                    client_port += 1;
                    let (from, to) = match direction {
                        PolicyType::Ingress => (address, V4),
                        PolicyType::Egress => (V4, address),
                    };
                    let inner = match protocol {
                        TCP => segment((from, client_port), (to, port), SYN),
                        _ => packet(from, to, UDP, &udp(client_port, port, b"question")),
                    };
                    let found = match (direction, other) {
                        (PolicyType::Egress, _) => goes_out(&datapath, &inner),
                        (PolicyType::Ingress, REMOTE) => comes_in(&datapath, &inner),
                        (PolicyType::Ingress, _) => {
                            passes(&datapath, "from_host", &ethernet(&inner))
                        }
                    };
                    let attempt = Attempt {
                        direction,
                        own,
                        other,
                        protocol,
                        port,
                    };
                    let address: IpAddr = address.parse().unwrap();
                    let expected = tables.passes(&attempt, address);
                    assert_eq!(
                        found, expected,
                        "round {round}: {attempt:?} {address} {tables:?}"
                    );
                    passed[usize::from(found)] += 1;
                }
            }
        }
    }
    assert!(passed.iter().all(|count| *count > 500), "{passed:?}");
}
