//! Keeps the allocators away from numbers that the store has forgotten.
//!
//! A server cannot know whether its data is the newest: a rolled-back disk looks like any other. Kernels, also those of absent
//! agents and of peers, may still use what was allocated since. So every start takes the same precautions:
//!
//! * Identities and VIPs are allocated in sequence, and their cursors skip far ahead. The distance is random, because one backup
//!   may be restored twice.
//! * Pod CIDRs are too few for that. New nodes wait until the others have had time to claim theirs.

use std::net::IpAddr;

use bytes::Bytes;
use clustermesh_api::address::parse_cidr;
use clustermesh_api::keys::HEARTBEAT_KEY;
use clustermesh_api::records::Timestamp;
use clustermesh_api::v1::Hello;
use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use super::identity::number_range;
use super::pod_cidr::check_ranges;
use super::{AllocateError, NodePodCidrs, Plan, keys, plan, read_json, write_json};
use crate::address::{FAMILIES, canonical, from_number, number};
use crate::reader::Reader;
use crate::settings::ClusterSettings;

/// An empty store counts as that of a new cluster if no node returns with a pod CIDR in this time. Agents retry every second.
pub const FIRST_RETURN_MS: u64 = 3_000;

/// One start of a server.
#[derive(Clone, Copy, Debug)]
pub struct Start {
    /// Time that agents have to return. With 0, an empty store is that of a cluster that never ran.
    pub settle_ms: u64,
    /// A random number.
    pub random: u64,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Settling {
    since_unix_ms: i64,
    settle_ms: u64,
    /// The cluster is known to have run before.
    has_run: bool,
}

/// The value of the heartbeat. Readers tell histories apart by it, so it has milliseconds.
#[must_use]
pub fn heartbeat_at(now_unix_ms: i64) -> Bytes {
    let Timestamp(text) = Timestamp::from_unix_ms(now_unix_ms);
    let (seconds, ms) = (text.trim_end_matches('Z'), now_unix_ms.rem_euclid(1000));
    format!("{seconds}.{ms:03}Z").into()
}

/// Plans the first write of a server.
///
/// # Errors
/// The pod ranges of the settings leave out a block in which pods run.
pub fn plan_start(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    start: Start,
    now_unix_ms: i64,
) -> Result<Plan<()>, AllocateError> {
    check_ranges(reader, settings)?;
    let text = |key: &[u8]| String::from_utf8(reader.get(key)?.value.to_vec()).ok();
    plan(reader, |draft| {
        if reader.get(HEARTBEAT_KEY.as_bytes()).is_some() {
            draft.put(HEARTBEAT_KEY, heartbeat_at(now_unix_ms));
        } else if start.settle_ms == 0 {
            return Ok(());
        }
        let settling = Settling {
            since_unix_ms: now_unix_ms,
            settle_ms: start.settle_ms,
            has_run: !reader.list(keys::POD_CIDRS.as_bytes()).is_empty(),
        };
        draft.put(keys::SETTLING, write_json(&settling));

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

/// Checks the plan for a node's `Hello`. While the store settles, a node gets only blocks that it has or names.
///
/// # Errors
/// [`AllocateError::Settling`], or damaged bookkeeping.
pub fn check_settled(
    reader: &dyn Reader,
    hello: &Hello,
    mut planned: Plan<NodePodCidrs>,
    now_unix_ms: i64,
) -> Result<Plan<NodePodCidrs>, AllocateError> {
    let is_new = |cidr: &IpNetwork| reader.get(&keys::pod_cidr(*cidr)).is_none();
    let new: Vec<IpNetwork> = planned.result.iter().filter(is_new).collect();
    let Some(kv) = reader
        .get(keys::SETTLING.as_bytes())
        .filter(|_| !new.is_empty())
    else {
        return Ok(planned);
    };
    let mut settling: Settling = read_json(&kv.key, &kv.value)?;
    let is_held = |cidr: &IpNetwork| {
        let mut held = hello.pod_cidrs_held.iter();
        held.any(|text| parse_cidr(text).is_ok_and(|held| canonical(held) == *cidr))
    };
    if new.iter().all(is_held) {
        if !std::mem::replace(&mut settling.has_run, true) {
            planned.txn.guard_seen(keys::SETTLING, Some(&kv));
            planned.txn.put(keys::SETTLING, write_json(&settling));
        }
        return Ok(planned);
    }
    let wait_ms = if settling.has_run {
        settling.settle_ms
    } else {
        settling.settle_ms.min(FIRST_RETURN_MS)
    };
    // A clock that was set far back must not keep nodes out.
    match wait_ms.saturating_sub(now_unix_ms.abs_diff(settling.since_unix_ms)) {
        0 => Ok(planned),
        left_ms => Err(AllocateError::Settling {
            node: hello.node.clone(),
            left_ms,
        }),
    }
}

#[cfg(test)]
mod tests;
