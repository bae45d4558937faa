//! Packets for a service's address and port that are the host's stack's all the same.

use clustermesh_ebpf_abi::CONNECTION_STACKS;

use crate::conntrack::entry::{Value, write};
use crate::lb::host_snat::first_of_pods;
use crate::maps::CONFIG;
use crate::nat::NatScratch;
use crate::nat::session::nat_lookup;
use crate::packet::transport::{TCP_RST, TCP_SYN};

impl NatScratch {
    /// Whether the packet has got a backend, to which the host's stack is to send it. If that is a service's address, too, the two
    /// could lead to each other, and the packet would go round and round.
    #[inline(always)]
    pub(super) fn has_backend(&self) -> bool {
        CONFIG.get(0).is_some_and(|config| {
            first_of_pods(config, self.is_v6 == 0).equals(&self.packet.source)
        })
    }

    /// Whether the packet answers a connection that this node has begun. Netfilter gives those of pods any port, also one that
    /// is a service's. The first reply shows it, and is remembered for those that follow.
    #[inline(always)]
    pub(super) fn is_stacks(&mut self) -> bool {
        if !self.is_tcp() || self.begins() {
            return false;
        }
        if nat_lookup() != 0 {
            return self.to.flags & CONNECTION_STACKS != 0;
        }
        if self.tcp_flags & (TCP_SYN | TCP_RST) == 0 {
            return false;
        }
        self.to = Value {
            tag: self.packet.tag(),
            ports: 0,
            source: [0; 4],
            destination: [0; 4],
            ifindex: 0,
            seen_seconds: 0,
            by_kind: 0,
            flags: CONNECTION_STACKS,
        };
        // Without memory the next packet is taken for a client's.
        write(&self.packet, &self.to, 0);
        true
    }
}
