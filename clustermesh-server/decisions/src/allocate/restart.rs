//! Keeps the allocators away from numbers that the store has forgotten.
//!
//! A server cannot know whether its data is the newest: a rolled-back disk looks like any other. Kernels, also those of absent
//! agents and of peers, may still use what was allocated since. So every start takes the same precautions:
//!
//! * New numbers wait until the nodes have returned ([`Settling`]). Their ledgers name the lost numbers, which are then reserved.
//! * Perhaps no node that knows them returns. So the cursors of identities and VIPs also skip far ahead. The distance is random, because
//!   one backup may be restored twice.

use std::net::IpAddr;

use clustermesh_api::keys::{HEARTBEAT_KEY, SESSIONS_PREFIX};
use clustermesh_api::mutants::Fix;

use super::identity::number_range;
use super::pod_cidr::check_ranges;
use super::{AllocateError, Plan, keys, plan};
use crate::address::{FAMILIES, from_number, number};
use crate::contradictions;
use crate::downtime::beat;
use crate::members::member;
use crate::reader::Reader;
use crate::sessions::is_connected;
use crate::settings::ClusterSettings;

/// A store without nodes counts as that of a new cluster if none returns in this time.
const FIRST_RETURN_MS: u64 = 3_000;
/// Once nodes return, the others that run follow within this time: agents retry every second.
const OTHERS_RETURN_MS: u64 = 1_500;

/// One start of a server.
#[derive(Clone, Copy, Debug)]
pub struct Start {
    /// Time that agents have to return. With 0, an empty store is that of a cluster that never ran.
    pub settle_ms: u64,
    /// A random number.
    pub random: u64,
}

/// Plans the first write of a server.
///
/// # Errors
/// The settings contradict the stored records.
pub fn plan_start(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    start: Start,
    now_unix_ms: i64,
) -> Result<Plan<()>, AllocateError> {
    check_ranges(reader, settings)?;
    contradictions::check(reader, settings).map_err(Box::new)?;
    let text = |key: &[u8]| String::from_utf8(reader.get(key)?.value.to_vec()).ok();
    plan(reader, |draft| {
        if reader.get(HEARTBEAT_KEY.as_bytes()).is_some() {
            beat(draft, now_unix_ms);
        } else if start.settle_ms == 0 {
            return Ok(());
        }
        let (first, last) = number_range(settings)?;
        let cursor = text(keys::IDENTITY_CURSOR.as_bytes()).and_then(|text| text.parse().ok());
        let next = skip((first.into(), last.into()), cursor, start.random);
        draft.put(keys::IDENTITY_CURSOR, next.to_string());
        for family in FAMILIES {
            let key = keys::virtual_address_cursor(family);
            let cursor = text(&key[..]).and_then(|text| text.parse::<IpAddr>().ok());
            let range = settings
                .service_cidrs(family)
                .find_map(ClusterSettings::usable);
            let next = range.map(|range| skip(range, cursor.map(number), start.random));
            if let Some(address) = next.and_then(|next| from_number(family, next)) {
                draft.put(key, address.to_string());
            }
        }
        Ok(())
    })
}

/// Moves a cursor in a circle, by one to three quarters of its range.
fn skip((first, last): (u128, u128), cursor: Option<u128>, random: u64) -> u128 {
    let size = (last - first).saturating_add(1);
    let cursor = cursor.filter(|at| (first..=last).contains(at));
    let distance = size / 4 + u128::from(random) % size.div_ceil(2);
    first + cursor.map_or(0, |at| at - first).wrapping_add(distance) % size
}

/// The nodes that a starting server expects back. VMs do not count, because their ledgers do not.
#[must_use]
pub fn connected_nodes(reader: &dyn Reader) -> Vec<String> {
    let sessions = reader.list(SESSIONS_PREFIX.as_bytes()).into_iter();
    let nodes =
        sessions.map(|kv| String::from_utf8_lossy(&kv.key[SESSIONS_PREFIX.len()..]).into_owned());
    nodes
        .filter(|node| is_connected(reader, node) && member(reader, node).is_none())
        .collect()
}

/// Decides when a server that has started may give out new numbers.
#[derive(Clone, Debug, Default)]
pub struct Settling {
    settle_ms: u64,
    has_lost: bool,
    has_ledger: bool,
    returned_ms: Option<u64>,
}

impl Settling {
    /// It takes `settle_ms` at most.
    #[must_use]
    pub fn new(settle_ms: u64) -> Self {
        Self {
            settle_ms,
            ..Self::default()
        }
    }

    /// An agent holds changes that the store lacks.
    pub const fn note_loss(&mut self) {
        self.has_lost = true;
    }

    /// The numbers of such an agent's ledger are reserved.
    pub const fn note_ledger(&mut self) {
        self.has_ledger = true;
    }

    /// `now_ms` counts from the start. Of the `known` [`connected_nodes`], `absent` have not returned.
    pub fn is_over(&mut self, now_ms: u64, known: usize, absent: usize) -> bool {
        if (known > 0 || self.has_ledger) && absent <= known / 2 {
            self.returned_ms.get_or_insert(now_ms);
        }
        let end_ms = match self.returned_ms {
            // No agent has brought a ledger, so each must claim its own pod CIDR.
            _ if self.has_lost && !self.has_ledger => self.settle_ms,
            Some(returned_ms) => returned_ms + OTHERS_RETURN_MS,
            None if known == 0 => FIRST_RETURN_MS,
            None => self.settle_ms,
        };
        now_ms >= end_ms.min(self.settle_ms) || Fix::Settling.is_left_out()
    }
}

#[cfg(test)]
mod tests;
