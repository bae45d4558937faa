//! Addresses of local pods: which are given out, to whom, and which must rest.
//!
//! The address of a deleted pod is *stale* while records or conntrack entries may still name it. Then it rests, so that other
//! nodes and clusters learn of that.
//!
//! The caller stores [`Ipam`] durably before it uses what [`Ipam::allocate`] gave.

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

/// Place of the router address in a pod CIDR.
pub const OFFSET_ROUTER: u32 = 1;
/// Place of the health address in a pod CIDR.
pub const OFFSET_HEALTH: u32 = 2;
/// Place of the first pod; the one before is kept for later use.
pub const OFFSET_FIRST_POD: u32 = 4;
/// An address rests for so long while its range has others, milliseconds.
pub const REUSE_AFTER_MS: u64 = 60_000;
/// Shortest rest, milliseconds. Records reach other clusters within a fraction of it.
pub const REST_MIN_MS: u64 = 5_000;
/// Addresses of one range that are given out, however large it is.
pub const ADDRESSES_PER_RANGE_MAX: u32 = 1 << 16;

/// The CNI attachment that has an allocation.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Attachment {
    /// Container id.
    pub container_id: String,
    /// Interface name in the container.
    pub ifname: String,
}

/// Why an address could not be given out.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum IpamError {
    /// Every address of the range is in use, resting or stale.
    #[error(
        "pod CIDR {cidr} is exhausted: {used} addresses in use, {resting} released less than {} s ago, {stale} of deleted pods \
         that the server's records may still name",
        REST_MIN_MS / 1000
    )]
    Exhausted {
        /// The range.
        cidr: IpNetwork,
        /// Addresses given out.
        used: usize,
        /// Addresses that rest.
        resting: usize,
        /// Addresses that are stale.
        stale: usize,
    },
    /// The cloud delivers only a part of the range, and that has no free address.
    #[error("the cloud delivers no free address of pod CIDR {cidr} to this node: {cause}")]
    Undelivered {
        /// The range.
        cidr: IpNetwork,
        /// See [`Delivered::cause`].
        cause: String,
    },
    /// The node has no pod CIDR.
    #[error("this node has no pod CIDR yet: it gets one with its first session to the server")]
    NoRange,
}

/// The parts of the pod CIDR that a cloud delivers to this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivered {
    /// Only their addresses are given out.
    pub prefixes: Vec<IpNetwork>,
    /// Why there are no more.
    pub cause: String,
}

impl Delivered {
    fn has(&self, ip: IpAddr) -> bool {
        self.prefixes.iter().any(|prefix| prefix.contains(ip))
    }
}

/// Durable state of the allocator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ipam {
    /// IPv4 pod CIDR of this node.
    pub cidr_v4: Option<IpNetwork>,
    /// IPv6 pod CIDR of this node.
    pub cidr_v6: Option<IpNetwork>,
    /// Networks from which another allocator gives out single addresses, in place of the pod CIDRs.
    #[serde(skip)]
    pub pod_networks: Vec<IpNetwork>,
    /// `None` without cloud addresses.
    #[serde(skip)]
    pub delivered: Option<Delivered>,
    #[serde(with = "as_list")]
    allocations: BTreeMap<Attachment, Vec<IpAddr>>,
    /// Address → wall clock at which its rest began, milliseconds since 1970.
    released: BTreeMap<IpAddr, u64>,
    /// Stale address → namespace and name of the Workload that had it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    stale: BTreeMap<IpAddr, String>,
    next_v4: u32,
    next_v6: u32,
}

impl Ipam {
    /// Sets the ranges; allocations of earlier ranges stay until they are released.
    pub fn set_ranges(&mut self, v4: Option<IpNetwork>, v6: Option<IpNetwork>) {
        self.cidr_v4 = v4;
        self.cidr_v6 = v6;
    }

    /// The addresses of an attachment: those that it has, or new ones, one of each family.
    ///
    /// A stale address goes only to the `workload` that had it, so that pods can restart while the server is down.
    ///
    /// # Errors
    /// No range, or no free address in one; nothing is allocated then.
    pub fn allocate(
        &mut self,
        attachment: &Attachment,
        workload: &str,
        now_ms: u64,
    ) -> Result<Vec<IpAddr>, IpamError> {
        if let Some(held) = self.allocations.get(attachment) {
            return Ok(held.clone());
        }
        self.end_rests(now_ms);
        let picked = self
            .ranges()
            .map(|range| self.pick(range, workload, now_ms));
        let picked = picked.collect::<Result<Vec<_>, _>>()?;
        if picked.is_empty() {
            return Err(IpamError::NoRange);
        }
        let mut addresses = Vec::new();
        for (offset, ip) in picked {
            match ip {
                IpAddr::V4(_) => self.next_v4 = offset + 1,
                IpAddr::V6(_) => self.next_v6 = offset + 1,
            }
            self.released.remove(&ip);
            addresses.push(ip);
        }
        self.allocations
            .insert(attachment.clone(), addresses.clone());
        Ok(addresses)
    }

    /// Releases an attachment's addresses, and returns them. Their rest begins.
    pub fn release(&mut self, attachment: &Attachment, now_ms: u64) -> Vec<IpAddr> {
        let addresses = self.allocations.remove(attachment).unwrap_or_default();
        for ip in &addresses {
            self.released.insert(*ip, now_ms);
        }
        addresses
    }

    /// Notes that a pod of `workload` had these addresses. They may be from another allocator.
    pub fn mark_stale(&mut self, addresses: &[IpAddr], workload: &str) {
        self.stale
            .extend(addresses.iter().map(|ip| (*ip, workload.to_owned())));
    }

    /// The stale addresses.
    pub fn stale(&self) -> impl Iterator<Item = IpAddr> {
        self.stale.keys().copied()
    }

    /// Notes that a pod has these addresses again. Returns those that were stale.
    pub fn take_stale(&mut self, addresses: &[IpAddr]) -> HashSet<IpAddr> {
        let all = addresses.iter().copied();
        all.filter(|ip| self.stale.remove(ip).is_some()).collect()
    }

    /// Notes that nothing names these stale addresses any more. Their rest begins anew.
    pub fn mark_clean(&mut self, addresses: &[IpAddr], now_ms: u64) {
        self.end_rests(now_ms);
        let clean = self.take_stale(addresses);
        self.released
            .extend(clean.into_iter().map(|ip| (ip, now_ms)));
    }

    fn end_rests(&mut self, now_ms: u64) {
        self.released.retain(|_, at| {
            // The clock was set back: how long it has rested is not known, so it rests from now on.
            *at = (*at).min(now_ms);
            now_ms - *at < REUSE_AFTER_MS
        });
    }

    /// Checks addresses that another allocator has given to one pod.
    ///
    /// # Errors
    /// Says why the mesh cannot use one of them.
    pub fn check_foreign(&self, addresses: &[IpAddr]) -> Result<(), String> {
        if !self.pod_networks.is_empty() {
            return match addresses {
                [ip] if self.pod_networks.iter().any(|of| of.contains(*ip)) => Ok(()),
                [ip] => Err(format!("{ip} is outside the cluster's pod networks")),
                _ => Err("the pod has several addresses".to_owned()),
            };
        }
        for ip in addresses {
            let Some(range) = self.ranges().find(|range| range.contains(*ip)) else {
                return Err(format!("{ip} is outside this node's pod CIDRs"));
            };
            if (0..=OFFSET_ROUTER).any(|offset| nth(range, offset) == Some(*ip)) {
                return Err(format!("{ip} is reserved for the router of {range}"));
            }
            if addresses
                .iter()
                .filter(|other| range.contains(**other))
                .count()
                > 1
            {
                return Err(format!("the pod has several addresses in {range}"));
            }
        }
        Ok(())
    }

    /// All attachments with their addresses.
    pub fn allocations(&self) -> impl Iterator<Item = (&Attachment, &[IpAddr])> {
        self.allocations.iter().map(|(a, ips)| (a, ips.as_slice()))
    }

    /// Addresses of an attachment.
    #[must_use]
    pub fn addresses(&self, attachment: &Attachment) -> Option<&[IpAddr]> {
        self.allocations.get(attachment).map(Vec::as_slice)
    }

    /// The node's router addresses.
    #[must_use]
    pub fn routers(&self) -> Vec<IpAddr> {
        self.fixed(OFFSET_ROUTER)
    }

    /// The node's health addresses.
    #[must_use]
    pub fn health(&self) -> Vec<IpAddr> {
        self.fixed(OFFSET_HEALTH)
    }

    fn ranges(&self) -> impl Iterator<Item = IpNetwork> {
        self.cidr_v4.into_iter().chain(self.cidr_v6)
    }

    fn fixed(&self, offset: u32) -> Vec<IpAddr> {
        self.ranges().filter_map(|of| nth(of, offset)).collect()
    }

    /// The next free offset and address after the last allocation, so that reuse is as late as possible.
    /// If all rest, it is the one that has rested longest.
    fn pick(
        &self,
        range: IpNetwork,
        workload: &str,
        now_ms: u64,
    ) -> Result<(u32, IpAddr), IpamError> {
        let undelivered = |offset| {
            let delivered = self.delivered.as_ref()?;
            (!delivered.has(nth(range, offset)?)).then_some(delivered)
        };
        let refusal = |delivered: &Delivered| IpamError::Undelivered {
            cidr: range,
            cause: delivered.cause.clone(),
        };
        // Without these addresses, other nodes take this one for dead.
        if let Some(delivered) = undelivered(OFFSET_ROUTER).or(undelivered(OFFSET_HEALTH)) {
            return Err(refusal(delivered));
        }
        let in_use: HashSet<IpAddr> = self.allocations.values().flatten().copied().collect();
        let end = usable_end(range);
        let span = end.saturating_sub(OFFSET_FIRST_POD);
        let next = if range.is_ipv4() {
            self.next_v4
        } else {
            self.next_v6
        };
        let start = next.max(OFFSET_FIRST_POD) - OFFSET_FIRST_POD;
        let mut rested = Vec::new();
        for step in 0..span {
            let offset = OFFSET_FIRST_POD + start.wrapping_add(step) % span;
            let Some(ip) = nth(range, offset).filter(|ip| !in_use.contains(ip)) else {
                continue;
            };
            if undelivered(offset).is_some() {
                continue;
            }
            match (self.released.get(&ip), self.stale.get(&ip)) {
                (None, None) => return Ok((offset, ip)),
                // A stale address comes last, because the pod must wait for its conntrack flush.
                (at, last)
                    if last.is_none_or(|last| last == workload)
                        && at.is_none_or(|at| now_ms - at >= REST_MIN_MS) =>
                {
                    rested.push((last.is_some(), at.copied(), offset, ip));
                }
                _ => {}
            }
        }
        if let Some((_, _, offset, ip)) = rested.into_iter().min() {
            return Ok((offset, ip));
        }
        if let Some(delivered) = (OFFSET_FIRST_POD..end).find_map(undelivered) {
            return Err(refusal(delivered));
        }
        let resting = self
            .released
            .keys()
            .filter(|ip| !self.stale.contains_key(ip));
        let is_inside = |ip: &&IpAddr| range.contains(**ip);
        Err(IpamError::Exhausted {
            cidr: range,
            used: in_use.iter().filter(is_inside).count(),
            resting: resting.filter(is_inside).count(),
            stale: self.stale.keys().filter(is_inside).count(),
        })
    }
}

/// The first offset that is not given out: the IPv4 broadcast address, or the limit.
fn usable_end(range: IpNetwork) -> u32 {
    let (bits, reserved) = match range {
        IpNetwork::V4(v4) => (32 - u32::from(v4.prefix()), 1),
        IpNetwork::V6(v6) => (128 - u32::from(v6.prefix()), 0),
    };
    1u32.checked_shl(bits)
        .map_or(ADDRESSES_PER_RANGE_MAX, |size| {
            (size - reserved).min(ADDRESSES_PER_RANGE_MAX)
        })
}

fn nth(range: IpNetwork, offset: u32) -> Option<IpAddr> {
    match range {
        IpNetwork::V4(v4) => v4.nth(offset).map(IpAddr::V4),
        IpNetwork::V6(v6) => v6.nth(offset.into()).map(IpAddr::V6),
    }
}

/// JSON objects have textual keys only: the map is written as a list.
mod as_list {
    use super::{Attachment, BTreeMap, Deserialize, IpAddr, Serialize};

    #[derive(Serialize, Deserialize)]
    struct Entry {
        #[serde(flatten)]
        attachment: Attachment,
        addresses: Vec<IpAddr>,
    }

    pub(super) fn serialize<S: serde::Serializer>(
        map: &BTreeMap<Attachment, Vec<IpAddr>>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(map.iter().map(|(attachment, addresses)| Entry {
            attachment: attachment.clone(),
            addresses: addresses.clone(),
        }))
    }

    pub(super) fn deserialize<'de, D: serde::Deserializer<'de>>(
        deserializer: D,
    ) -> Result<BTreeMap<Attachment, Vec<IpAddr>>, D::Error> {
        let entries = Vec::<Entry>::deserialize(deserializer)?;
        Ok(entries
            .into_iter()
            .map(|entry| (entry.attachment, entry.addresses))
            .collect())
    }
}

#[cfg(test)]
mod tests;
