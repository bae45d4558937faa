//! Backend selection for single packets. It works on the tuple that [`NatScratch::read`] has read, and touches no packet.

use core::sync::atomic::{Ordering, compiler_fence};

use clustermesh_ebpf_abi::{
    BALANCED_PORT_FIRST, FRONTEND_HERE, FrontendKey, IDENTITY_REMOTE_NODE, NodeConfig, OUTSIDE_DSR,
    OUTSIDE_FOREIGN, OUTSIDE_LOCAL, OUTSIDE_RESTRICTED, affinity_seconds, frontend_tag,
};

use crate::conntrack::{self, seconds};
use crate::lb::affinity::{KEPT, REPLACED, UNKNOWN, lb_recall, lb_remember};
use crate::lb::dsr::select::{dsr_is_external, dsr_named};
use crate::lb::host_snat::first_of_pods;
use crate::lb::maglev::maglev_place;
use crate::lb::moved::direct::{direct_begin, direct_slot};
use crate::lb::source_ranges::lb_admits;
use crate::lookup::{endpoint, ipcache_in, is_node, is_own_host};
use crate::maps::{BACKENDS, CONFIG, FRONTENDS, OUTSIDE};
use crate::nat::NatScratch;
use crate::nat::session::{PORT_TRIES_MAX, nat_lookup};
use crate::nat64;
use crate::packet::parse::Words;

/// Attempts to read a list that user space replaces and deletes meanwhile.
const LIST_LOOKUPS_MAX: u32 = 2;
/// Ports from the first one on.
const PORTS: u32 = (1 << 16) - BALANCED_PORT_FIRST as u32;

/// An `OutsideValue`, read by words.
#[repr(C)]
struct ExternalFrontend {
    frontend_tag: u32,
    service: [u32; 5],
    source: [u32; 4],
    flags: u32,
}

/// Result of [`NatScratch::select`].
pub enum Selection {
    /// The packet is for no service.
    NoService,
    /// Its new addresses and ports are in [`NatScratch::to`].
    Backend,
    /// As [`Self::Backend`], for a first SYN that another backend may take if this one refuses.
    FirstSyn,
    /// It retransmits the SYN of the session in [`NatScratch::to`].
    Retransmission,
    /// The service has no backend, or no source port is free.
    NoBackend,
    /// It begins a connection while the conntrack table is full.
    TableFull,
    /// Its sender is outside the service's source ranges.
    Excluded,
}

impl NatScratch {
    /// Whether a packet whose service was found is to be balanced. If a service at an address of the host has no backend, the host's
    /// stack refuses the connection.
    #[inline(always)]
    pub fn is_balanced(&mut self) -> bool {
        !self.has_backend()
            && !self.is_stacks()
            && (self.frontend_flags & OUTSIDE_FOREIGN != 0 || self.list().1 != 0 || self.is_open())
    }

    /// Whether the packet is of a known TCP connection. That outlives the service's last backend, which may still be draining.
    #[inline(always)]
    fn is_open(&mut self) -> bool {
        self.is_tcp() && !self.begins() && nat_lookup() != 0
    }

    /// Finds the backend of the packet's connection, or chooses one, and updates conntrack. Replies leave by `came_in_on`.
    #[inline(always)]
    pub fn select(&mut self, config: &NodeConfig, came_in_on: u32) -> Selection {
        if !self.find_service(came_in_on == config.host_ifindex) {
            return Selection::NoService;
        }
        let now = seconds();
        if self.begins() && conntrack::is_full(now) {
            return Selection::TableFull;
        }
        let is_known = nat_lookup() != 0;
        if !is_known || !self.is_settled(config, came_in_on, now) {
            if self.frontend_flags & OUTSIDE_RESTRICTED != 0 && lb_admits() == 0 {
                return Selection::Excluded;
            }
            if is_known {
                if self.is_retransmission() {
                    return Selection::Retransmission;
                }
                self.forget_earlier(now);
            }
            if !self.settle(config, came_in_on, now) {
                return Selection::NoBackend;
            }
            if self.can_retry() {
                return Selection::FirstSyn;
            }
            if self.may_move_directly() {
                direct_begin();
            }
        }
        Selection::Backend
    }

    /// Finds the service that the packet is for. This node's own pods get backends of all nodes. Other nodes' pods come by
    /// `cm_host` too, and are external clients.
    #[inline(always)]
    pub(super) fn find_service(&mut self, is_inside: bool) -> bool {
        let [a, b, c, d] = self.packet.destination.0;
        let protocol = self.packet.protocol & 0xff;
        self.frontend = [a, b, c, d, (self.packet.ports >> 16) | (protocol << 16)];
        self.find_external(is_inside && endpoint(&self.packet.source).is_some())
    }

    /// Finds the service behind the node port or external address in `frontend`.
    #[inline(always)]
    pub(super) fn find_external(&mut self, is_inside: bool) -> bool {
        let Some(found) = OUTSIDE.get_ptr(as_frontend(&self.frontend)) else {
            return false;
        };
        let found = found.cast::<ExternalFrontend>();
        // SAFETY: same size and layout. The entry may be used anew meanwhile, which the tag shows.
        let tag = unsafe {
            self.service = (*found).service;
            self.own = (*found).source;
            self.frontend_flags = (*found).flags;
            compiler_fence(Ordering::Acquire);
            (&raw const (*found).frontend_tag).read_volatile()
        };
        if is_inside {
            self.frontend_flags &= !(OUTSIDE_LOCAL | OUTSIDE_DSR);
        }
        if self.frontend_flags & OUTSIDE_LOCAL != 0 {
            // The last byte of the key.
            self.service[4] |= u32::from(FRONTEND_HERE) << 24;
        }
        tag == frontend_tag(self.frontend)
    }

    /// Number and length of the service's list; zeros = it has no backend.
    #[inline(always)]
    pub(super) fn list(&mut self) -> (u32, u32) {
        match FRONTENDS.get_ptr(as_frontend(&self.service)) {
            // SAFETY: plain numbers. Backends have a tag, which shows whether the list is the service's.
            Some(value) => unsafe {
                self.affinity_seconds = affinity_seconds((*value).flags);
                self.list_flags = (*value).flags.into();
                ((*value).list_id, u32::from((*value).backend_count))
            },
            None => (0, 0),
        }
    }

    /// Whether a connection that is remembered goes on with its backend. A new one chooses anew. So does UDP when the backends
    /// have changed: most clients get the same one again.
    #[inline(always)]
    fn is_settled(&mut self, config: &NodeConfig, came_in_on: u32, now: u32) -> bool {
        if self.begins() {
            return false;
        }
        if self.is_unchanged(now) {
            return true;
        }
        let goes_on = (self.is_tcp() || self.to.list_id() == self.list().0)
            && self.note_request(now, self.end());
        if goes_on {
            self.follow_device(config.host_ifindex, came_in_on);
        }
        goes_on
    }

    /// Chooses a backend for a connection, and a port under which it knows the client. False: there is none.
    #[inline(always)]
    fn settle(&mut self, config: &NodeConfig, ifindex: u32, now: u32) -> bool {
        let found = if self.is_dispatched() {
            dsr_named()
        } else {
            lb_choose()
        };
        found != 0 && self.open(config, ifindex, now)
    }

    /// Opens a session to the backend in `to`. False: no port is free.
    #[inline(always)]
    pub(super) fn open(&mut self, config: &NodeConfig, ifindex: u32, now: u32) -> bool {
        self.choose_source(config, ifindex);
        if !(0..PORT_TRIES_MAX).any(|attempt| lb_port(attempt, ifindex, now) != 0) {
            return false;
        }
        self.to.ifindex = 0;
        if self.is_tcp() {
            self.to.by_kind = self.syn_number();
        }
        // Without memory the next packet finds the same backend and port.
        self.note_first(now);
        true
    }

    /// Decides whose address the backend sees.
    #[inline(always)]
    fn choose_source(&mut self, config: &NodeConfig, ifindex: u32) {
        let backend = Words(self.to.destination);
        let is_in_mesh = endpoint(&backend).is_some()
            || ipcache_in(&mut self.address, &backend).is_some()
            || nat64::is_translated(&backend);
        self.keeps_client = 0;
        if !is_in_mesh && lb_host_sees_client(ifindex) == 0 {
            self.to.source = first_of_pods(config, self.is_v6 == 0).0;
        } else if !is_in_mesh
            || self.is_dispatched()
            || (self.frontend_flags & OUTSIDE_LOCAL != 0 && self.replies_come_by())
            || (self.frontend_flags & OUTSIDE_DSR != 0
                && self.has_local_pod()
                && dsr_is_external() != 0)
        {
            self.keeps_client = 1;
            self.to.source = self.packet.source.0;
        } else {
            self.to.source = self.own;
        }
    }

    /// Whether a local pod's replies to the packet's sender get reverse NAT. Those to pods go back directly. For other nodes' own
    /// addresses, see [`super::is_reply_to_node`].
    #[inline(always)]
    fn replies_come_by(&mut self) -> bool {
        let source = &self.packet.source;
        endpoint(source).is_none()
            && ipcache_in(&mut self.address, source)
                .is_none_or(|known| known.identity == IDENTITY_REMOTE_NODE && is_node(source))
    }

    #[inline(always)]
    fn choose(&mut self) -> bool {
        for _ in 0..LIST_LOOKUPS_MAX {
            let (list_id, count) = self.list();
            if count == 0 {
                return false;
            }
            self.to.set_list_id(list_id);
            self.backend.list_id = list_id;
            let found = if self.affinity_seconds == 0 {
                UNKNOWN
            } else {
                lb_recall(count)
            };
            if found == REPLACED {
                continue;
            }
            if found != KEPT {
                self.backend.slot =
                    direct_slot(maglev_place(list_id, count, self.draw(found)), count);
                if !self.read_backend() {
                    continue;
                }
            }
            if self.affinity_seconds != 0 {
                lb_remember();
            }
            return true;
        }
        false
    }

    /// Reads the backend's address and port; false if the list is not there any more.
    #[inline(always)]
    pub(super) fn read_backend(&mut self) -> bool {
        let Some(value) = BACKENDS.get_ptr(&self.backend) else {
            return false;
        };
        // SAFETY: the entry may be used anew meanwhile, which the tag shows: it is written first and read last.
        unsafe {
            self.to.destination = Words::from_value(&(*value).address).0;
            self.to.ports = u32::from(u16::from_ne_bytes((*value).port_be)) << 16;
            compiler_fence(Ordering::Acquire);
            (&raw const (*value).frontend_tag).read_volatile() == frontend_tag(self.service)
        }
    }
}

/// Puts a backend into [`NatScratch::to`]; 0 = there is none.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn lb_choose() -> u32 {
    NatScratch::here().map_or(0, |scratch| scratch.choose().into())
}

/// Not 0: a backend that is no pod is this host, and its replies to the client will pass `to_network`.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn lb_host_sees_client(came_in_on: u32) -> u32 {
    let (Some(scratch), Some(config)) = (NatScratch::here(), CONFIG.get(0)) else {
        return 0;
    };
    let sees_client = scratch.frontend_flags & OUTSIDE_LOCAL != 0
        && came_in_on != config.host_ifindex
        && !scratch.is_dispatched()
        // `cm_host` has `accept_local`, so the stack would believe this forgery.
        && !is_own_host(config, &scratch.packet.source)
        && scratch.replies_come_by();
    sees_client.into()
}

/// One attempt to take a source port; 0 = it is taken. As a stage, the verifier walks it once for all attempts.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn lb_port(attempt: u32, ifindex: u32, now: u32) -> u32 {
    NatScratch::here().map_or(0, |scratch| {
        scratch.try_port(attempt, ifindex, now, PORTS).into()
    })
}

#[inline(always)]
fn as_frontend(words: &[u32; 5]) -> &FrontendKey {
    // SAFETY: same size and alignment, any bytes are valid.
    unsafe { &*core::ptr::from_ref(words).cast() }
}
