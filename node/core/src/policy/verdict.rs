//! Single connections, judged by the entries as the kernel's programs do it (`ebpf/programs/src/policy.rs`).

use std::net::IpAddr;

use clustermesh_api::manifest::PolicyType;
use clustermesh_ebpf_abi::{
    BLOCK_BASE_BITS, BlockKey, DIRECTION_DENIES, DIRECTION_MTLS, DIRECTION_OUTSIDE,
    DIRECTION_PROXIED, DNS_PORT, FlowRecord, HOOK_FROM_HOST, HOOK_FROM_POD, IDENTITY_ANY,
    IDENTITY_HOST, IDENTITY_WORLD, MTLS_PORT, POLICED_BLOCKS, POLICED_DENIES, POLICED_HOST,
    POLICED_MTLS, POLICED_PROXIED, POLICED_TO_HOST, POLICY_BASE_BITS, POLICY_PORT_BITS, PolicyKey,
    TrafficPath, VERDICT_AUDITED, VERDICT_FORWARDED, all_of_cluster,
};

use super::{Attempt, PolicyTables, direction_number, further_address_key, policed_bit};
use crate::kernel::tables;
use crate::records::PROTOCOL_TCP;

/// Lengths of prefixes. Fewer ranges are looked through one by one.
const LENGTHS: usize = 129;

/// The verdict of the entries on a new connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Passage {
    Dropped,
    Direct,
    /// As [`Self::Direct`], but a rule requires mTLS.
    Tunnelled,
    /// The proxy evaluates its requests.
    Proxied,
}

impl PolicyTables {
    /// Whether a new connection passes, be it through the proxy. `address` is the other side's.
    #[must_use]
    pub fn passes(&self, attempt: &Attempt, address: IpAddr) -> bool {
        self.passage(attempt, address) != Passage::Dropped
    }

    pub(super) fn passage(&self, attempt: &Attempt, address: IpAddr) -> Passage {
        let Some(policed) = self.policed.get(&attempt.own) else {
            return Passage::Direct;
        };
        let flags = policed.flags;
        // Gateways and audit mode know a receiver only by the ipcache.
        let is_unknown = attempt.direction == PolicyType::Egress && attempt.other == IDENTITY_WORLD;
        let node = self.blocks.get(&further_address_key(address));
        let attempt = &Attempt {
            other: node
                .filter(|_| is_unknown)
                .map_or(attempt.other, |of| of.other),
            ..*attempt
        };
        let is_open_to_host = match attempt.direction {
            PolicyType::Ingress => flags & POLICED_HOST == 0,
            // The entries do not say where the node's resolver listens, so its usual port counts.
            PolicyType::Egress => flags & POLICED_TO_HOST == 0 || attempt.port == DNS_PORT,
        };
        if flags & policed_bit(attempt.direction) == 0
            || (attempt.other == IDENTITY_HOST && is_open_to_host)
        {
            return Passage::Direct;
        }
        let range = (flags & POLICED_BLOCKS != 0)
            .then(|| self.range_of(attempt.own, address))
            .flatten();
        let is_in_range = |kind: u8| {
            let is_outside = attempt.other == IDENTITY_WORLD;
            range.is_some_and(|range| {
                self.has_entry(attempt, kind, range)
                    || (is_outside && self.has_entry(attempt, kind | DIRECTION_OUTSIDE, range))
            })
        };
        let is_named = |kind: u8| {
            self.has_entry(attempt, kind, attempt.other)
                || self.has_entry(attempt, kind, IDENTITY_ANY)
                || self.has_entry(attempt, kind, all_of_cluster(attempt.other))
                || is_in_range(kind)
        };
        let allows = |table: u8| {
            !(flags & POLICED_DENIES != 0 && is_named(table | DIRECTION_DENIES)) && is_named(table)
        };
        if allows(0) && flags & POLICED_MTLS != 0 && is_named(DIRECTION_MTLS) {
            Passage::Tunnelled
        } else if allows(0) {
            Passage::Direct
        } else if flags & POLICED_PROXIED != 0 && allows(DIRECTION_PROXIED) {
            Passage::Proxied
        } else {
            Passage::Dropped
        }
    }

    /// Whether it is a tunnel of mTLS, about which no rule is asked.
    fn is_tunnel(&self, attempt: &Attempt) -> bool {
        let policed = self.policed.get(&attempt.own);
        (attempt.protocol, attempt.port) == (PROTOCOL_TCP, MTLS_PORT)
            && policed.is_some_and(|of| of.flags & POLICED_MTLS != 0)
    }

    /// Whether an entry of this kind names the other side with the connection's protocol and port.
    fn has_entry(&self, attempt: &Attempt, kind: u8, other: u32) -> bool {
        let [high, low] = attempt.port.to_be_bytes();
        let asked = u32::from_be_bytes([0, attempt.protocol, high, low]);
        // A prefix may end within the protocol: then it stands for several.
        (POLICY_BASE_BITS..=POLICY_PORT_BITS).any(|prefix_len_bits| {
            let mask = u32::MAX << (POLICY_PORT_BITS - prefix_len_bits);
            let [_, protocol, high, low] = (asked & mask).to_be_bytes();
            self.entries.contains_key(&PolicyKey {
                prefix_len_bits,
                own: attempt.own,
                other,
                direction: direction_number(attempt.direction) | kind,
                protocol,
                port_be: [high, low],
            })
        })
    }

    /// How entries name the smallest range that has an address.
    fn range_of(&self, own: u32, address: IpAddr) -> Option<u32> {
        if self.blocks.len() < LENGTHS {
            return self.smallest_range(own, address);
        }
        self.around(&BlockKey {
            // One more than a single address has.
            prefix_len_bits: BLOCK_BASE_BITS + u128::BITS + 1,
            own,
            address: tables::address(address),
        })
    }

    /// Takes the proxy's mark off the record of a request, if a plain rule of these policies lifts their L7 rules.
    pub fn confirm_audit(&self, record: &mut FlowRecord, is_egress: bool) {
        let (direction, other) = if is_egress {
            (PolicyType::Egress, record.destination)
        } else {
            (PolicyType::Ingress, record.source)
        };
        let attempt = Attempt::of_record(record, direction);
        if record.verdict == VERDICT_AUDITED
            && self.policed.contains_key(&attempt.own)
            && matches!(
                self.passage(&attempt, tables::ip(&other)),
                Passage::Direct | Passage::Tunnelled
            )
        {
            record.verdict = VERDICT_FORWARDED;
        }
    }

    /// Marks the record of a packet that passed, and that these policies would have dropped. Without the beginning of
    /// the connection, nobody knows whom they would have judged.
    pub fn audit(&self, record: &mut FlowRecord, is_reply: Option<bool>) {
        if record.verdict != VERDICT_FORWARDED || is_reply != Some(false) || self.policed.is_empty()
        {
            return;
        }
        let is_sent_here = matches!(record.hook, HOOK_FROM_POD | HOOK_FROM_HOST);
        let comes_here = matches!(
            TrafficPath::ALL.get(usize::from(record.path_or_reason)),
            Some(TrafficPath::Local | TrafficPath::TunnelIn | TrafficPath::DirectIn)
        );
        for (is_enforced_here, direction, other) in [
            (is_sent_here, PolicyType::Egress, record.destination),
            (comes_here, PolicyType::Ingress, record.source),
        ] {
            let attempt = Attempt::of_record(record, direction);
            if is_enforced_here
                && !self.is_tunnel(&attempt)
                && !self.passes(&attempt, tables::ip(&other))
            {
                record.verdict = VERDICT_AUDITED;
                record.policy_direction = direction_number(direction);
                return;
            }
        }
    }
}

impl Attempt {
    /// A packet as its sender's policies see it (egress), or its receiver's (ingress).
    #[must_use]
    pub fn of_record(record: &FlowRecord, direction: PolicyType) -> Self {
        let (source, destination) = (record.source_identity, record.destination_identity);
        let (own, other, address) = match direction {
            PolicyType::Ingress => (destination, source, &record.destination),
            PolicyType::Egress => (source, destination, &record.source),
        };
        let attempt = Self {
            direction,
            own,
            other,
            protocol: record.protocol,
            // Policies take the type of an ICMP message for its port.
            port: match record.protocol {
                1 | 58 => record.flags_or_type.into(),
                _ => u16::from_be_bytes(record.destination_port_be),
            },
        };
        attempt.seen_at(tables::ip(address))
    }

    /// Flows show a translated ping as ICMPv6. The policies of its IPv4 side see ICMP of their own family.
    pub(super) const fn seen_at(self, own: IpAddr) -> Self {
        let (protocol, port) = match (own.is_ipv4(), self.protocol, self.port) {
            (true, 58, 128) => (1, 8),
            (true, 58, 129) => (1, 0),
            (_, protocol, port) => (protocol, port),
        };
        Self {
            protocol,
            port,
            ..self
        }
    }
}
