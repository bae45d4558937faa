//! Pod CIDRs of nodes: one block of each family from the cluster's ranges.

use clustermesh_api::ledger::Owner;
use clustermesh_api::manifest::CloudNodeSpec;
use clustermesh_api::records::Node;
use ipnetwork::IpNetwork;

use super::{
    AllocateError, Plan, join, keys, machine_block, plan, preemption, read_json, reserved,
    write_json,
};
use crate::address::{
    FAMILIES, Family, bounds, canonical, covers, family_bits, from_number, overlaps,
};
use crate::block_index::{Block, block_of};
use crate::draft::Draft;
use crate::members::member;
use crate::reader::Reader;
use crate::sessions::is_stale;
use crate::settings::ClusterSettings;

/// Pod CIDRs of one node, at most one of each family.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodePodCidrs {
    /// IPv4 block.
    pub v4: Option<IpNetwork>,
    /// IPv6 block.
    pub v6: Option<IpNetwork>,
}

impl NodePodCidrs {
    /// Block of one family.
    #[must_use]
    pub fn of(&self, family: Family) -> Option<IpNetwork> {
        match family {
            Family::IPv4 => self.v4,
            Family::IPv6 => self.v6,
        }
    }

    /// All blocks, IPv4 first.
    pub fn iter(&self) -> impl Iterator<Item = IpNetwork> {
        [self.v4, self.v6].into_iter().flatten()
    }

    fn slot(&mut self, family: Family) -> &mut Option<IpNetwork> {
        match family {
            Family::IPv4 => &mut self.v4,
            Family::IPv6 => &mut self.v6,
        }
    }
}

/// The node of a block's record; `None` for other records.
pub(crate) fn block_holder(key: &str, value: &str) -> Option<String> {
    key.strip_prefix(keys::POD_CIDRS)?;
    Some(serde_json::from_str::<Block>(value).ok()?.node)
}

/// All blocks given out, with their nodes.
fn blocks(reader: &dyn Reader) -> Result<Vec<(IpNetwork, String)>, AllocateError> {
    reader
        .list(keys::POD_CIDRS.as_bytes())
        .into_iter()
        .map(|kv| {
            let text = String::from_utf8_lossy(&kv.key[keys::POD_CIDRS.len()..]).into_owned();
            let cidr = text
                .parse::<IpNetwork>()
                .map_err(|error| AllocateError::Damaged {
                    key: String::from_utf8_lossy(&kv.key).into_owned(),
                    reason: error.to_string(),
                })?;
            Ok((cidr, read_json::<Block>(&kv.key, &kv.value)?.node))
        })
        .collect()
}

/// The blocks of one node, including those that the reader has only planned.
fn held_by(reader: &dyn Reader, node: &str) -> Result<Vec<IpNetwork>, AllocateError> {
    let mut candidates = reader.blocks().held_by(node);
    reader.uncommitted(keys::POD_CIDRS.as_bytes(), &mut |key, _| {
        candidates.extend(block_of(key));
    });
    let mut held = Vec::new();
    for cidr in candidates {
        if let Some(kv) = reader.get(&keys::pod_cidr(cidr))
            && read_json::<Block>(&kv.key, &kv.value)?.node == node
        {
            held.push(cidr);
        }
    }
    Ok(held)
}

/// Refuses ranges under which a node with running pods would get another block. A dual-stack cluster may drop a family.
pub(super) fn check_ranges(
    reader: &dyn Reader,
    settings: &ClusterSettings,
) -> Result<(), AllocateError> {
    // An operator needs a running server to repair a damaged record.
    let blocks = blocks(reader).unwrap_or_default();
    let is_kept = |cidr: IpNetwork| settings.pod_cidrs(Family::of(cidr.ip())).next().is_some();
    let keeps_a_family = blocks.iter().any(|(cidr, _)| is_kept(*cidr));
    for (cidr, node) in blocks {
        let ranges = || settings.pod_cidrs(Family::of(cidr.ip()));
        if (is_kept(cidr) || !keeps_a_family)
            && !ranges().any(|range| covers(range, cidr))
            && !is_stale(reader, &node)
            && reader
                .addresses_of(&node)
                .iter()
                .any(|ip| cidr.contains(*ip))
        {
            let cidrs = join(settings.pod_cidrs.iter().copied());
            return Err(AllocateError::PodCidrOutsideRanges { node, cidr, cidrs });
        }
    }
    Ok(())
}

/// The node-sized blocks that are in use, and all that the ranges hold, in the family that holds fewer. Machines share such blocks.
#[must_use]
pub fn pod_cidr_usage(reader: &dyn Reader, settings: &ClusterSettings) -> (usize, u64) {
    let index = reader.blocks();
    let families = FAMILIES.map(|family| {
        let bits = settings
            .pod_cidrs(family)
            .map(|range| settings.node_mask(family) - range.prefix());
        let limit = bits
            .map(|bits| 2_u64.saturating_pow(bits.into()))
            .fold(0, u64::saturating_add);
        let host_bits = family_bits(family).saturating_sub(settings.node_mask(family));
        let number = |address: u128| address.checked_shr(host_bits.into()).unwrap_or(0);
        let (mut used, mut above) = (0_u128, None);
        for (first, last) in index.taken(family) {
            let is_counted = above.replace(number(first)) == Some(number(last));
            used = used.saturating_add(number(last) - number(first) + u128::from(!is_counted));
        }
        (usize::try_from(used).unwrap_or(usize::MAX), limit)
    });
    let used = families.into_iter().filter(|(_, limit)| *limit > 0);
    used.min_by_key(|(_, limit)| *limit).unwrap_or_default()
}

/// Blocks that the node has now.
///
/// # Errors
/// The record of one of them is damaged.
pub fn pod_cidrs(reader: &dyn Reader, node: &str) -> Result<NodePodCidrs, AllocateError> {
    let mut own = NodePodCidrs::default();
    for cidr in held_by(reader, node)? {
        *own.slot(Family::of(cidr.ip())) = Some(cidr);
    }
    Ok(own)
}

/// Gives the node one block of each family that the cluster has. It keeps the block that it has. Otherwise it gets
/// one that it held before (`held`) if that is free, else the first free one. Machines that joined by a token get a small one
/// from the end of the range. If none is free, a node takes a machine's.
///
/// # Errors
/// No block is free, or the cluster has no pod CIDR.
pub fn assign_pod_cidrs(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    node: &str,
    held: &[IpNetwork],
) -> Result<NodePodCidrs, AllocateError> {
    if settings.pod_cidrs.is_empty() {
        return Err(AllocateError::NoPodCidr(settings.name.clone()));
    }
    if let Some(own) = recorded(draft, settings, node) {
        for cidr in own.iter() {
            draft.guard(keys::pod_cidr(cidr));
        }
        return Ok(own);
    }
    // A machine displaces nobody, so the index has all that it needs.
    let given = match member(draft, node) {
        Some(_) => None,
        None => Some(blocks(draft)?),
    };
    let mut own = NodePodCidrs::default();
    for family in FAMILIES {
        if settings.pod_cidrs(family).next().is_some() {
            let cidr = block(draft, settings, node, held, given.as_deref(), family)?;
            *own.slot(family) = Some(cidr);
        }
    }
    Ok(own)
}

/// Takes the blocks that a node cannot do without from the machines that hold them. The caller drops the plan unless the node gets them.
pub(crate) fn preempt_pod_cidrs(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    node: &str,
    needed: &[IpNetwork],
) -> Result<(), AllocateError> {
    if member(draft, node).is_none() && recorded(draft, settings, node).is_none() {
        let given = blocks(draft)?;
        for cidr in needed {
            preemption::vacate(draft, settings, *cidr, &given);
        }
    }
    Ok(())
}

/// Whether a machine has lost a block or its record since its Hello, so that it needs a new session.
#[must_use]
pub fn is_preempted(reader: &dyn Reader, settings: &ClusterSettings, node: &str) -> bool {
    member(reader, node).is_some() && recorded(reader, settings, node).is_none()
}

/// Gives the node an IPv4 block that the cloud can deliver to its machine. After the loss of the store, that is the one of
/// which the machine has addresses already.
pub(crate) fn reserve_pod_cidr(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    node: &str,
    machine: &CloudNodeSpec,
) -> Result<IpNetwork, AllocateError> {
    let (mask, mut narrowed) = (settings.node_mask_v4, settings.clone());
    let ranges = || settings.pod_cidrs(Family::IPv4);
    if !machine.subnets.is_empty() {
        let shared = ranges().flat_map(|range| {
            let subnets = machine.subnets.iter().map(|subnet| canonical(*subnet));
            let subnets = subnets.filter(move |subnet| overlaps(range, *subnet));
            subnets.map(move |subnet| if covers(range, subnet) { subnet } else { range })
        });
        narrowed.pod_cidrs = shared.filter(|range| range.prefix() <= mask).collect();
    }
    let mut given = blocks(draft)?;
    // Its pods have addresses of that block, so it cannot be replaced.
    let misplaced = given.iter().find(|(cidr, holder)| {
        let fits = narrowed.pod_cidrs.iter().any(|range| covers(*range, *cidr))
            && !machine.reserved.iter().any(|ip| cidr.contains(*ip));
        holder == node && ranges().any(|range| covers(range, *cidr)) && !fits
    });
    if let Some(&(cidr, _)) = misplaced {
        let node = node.to_owned();
        return Err(AllocateError::PodCidrOutsideSubnets { node, cidr });
    }
    let reserved = machine.reserved.iter();
    given.extend(reserved.map(|ip| (IpNetwork::from(*ip), String::new())));
    let held = machine.prefixes();
    let held = held.filter_map(|prefix| IpNetwork::new(prefix.ip(), mask).ok());
    let held = Vec::from_iter(held);
    block(
        draft,
        &narrowed,
        node,
        &held,
        Some(given.as_slice()),
        Family::IPv4,
    )
}

/// Returns the blocks that the node's record names, if the node really has them and needs no others. This avoids
/// reading every block when many agents reconnect at once.
fn recorded(reader: &dyn Reader, settings: &ClusterSettings, node: &str) -> Option<NodePodCidrs> {
    let kv = reader.get(&crate::keys::node(&settings.name, node))?;
    let record = Node::decode(&kv.value).ok()?;
    let mut own = NodePodCidrs::default();
    for family in FAMILIES {
        if settings.pod_cidrs(family).next().is_none() {
            continue;
        }
        let held = record
            .pod_cidrs()
            .map(|cidr| canonical(cidr.0))
            .find(|cidr| {
                let inside = settings.pod_cidrs(family).any(|range| covers(range, *cidr));
                let key = keys::pod_cidr(*cidr);
                inside
                    && reader
                        .get(&key)
                        .and_then(|kv| read_json::<Block>(&key, &kv.value).ok())
                        .is_some_and(|block| block.node == node)
            })?;
        *own.slot(family) = Some(held);
    }
    Some(own)
}

/// [`assign_pod_cidrs`] as a plan of its own.
///
/// # Errors
/// As [`assign_pod_cidrs`].
pub fn plan_pod_cidrs(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    node: &str,
    held: &[IpNetwork],
) -> Result<Plan<NodePodCidrs>, AllocateError> {
    plan(reader, |draft| {
        assign_pod_cidrs(draft, settings, node, held)
    })
}

/// `given` are all blocks with their holders, or `None` for a machine.
fn block(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    node: &str,
    held: &[IpNetwork],
    given: Option<&[(IpNetwork, String)]>,
    family: Family,
) -> Result<IpNetwork, AllocateError> {
    let mut own = held_by(draft, node)?;
    own.retain(|cidr| Family::of(cidr.ip()) == family);
    let inside = |cidr: IpNetwork| settings.pod_cidrs(family).any(|range| covers(range, cidr));
    if let Some(&cidr) = own.iter().find(|cidr| inside(**cidr)) {
        draft.guard(keys::pod_cidr(cidr));
        return Ok(cidr);
    }
    let (chosen, mask) = match given {
        Some(given) => (
            node_block(draft, settings, node, held, given, family),
            settings.node_mask(family),
        ),
        None => (
            machine_block::choose(draft, settings, node, held, family),
            machine_block::mask(settings, family),
        ),
    };
    let cidr = chosen.ok_or_else(|| AllocateError::PodCidrsExhausted {
        node: node.to_owned(),
        mask,
        cidrs: join(settings.pod_cidrs(family)),
    })?;
    // Blocks of another size could overlap without having the same key, so no other block may appear meanwhile.
    draft.guard_prefix(keys::POD_CIDRS);
    let key = keys::pod_cidr(cidr);
    draft.guard(key.clone());
    // A block outside the cluster's ranges comes from older settings. The node gets another one in its place.
    for old in own {
        draft.delete(keys::pod_cidr(old));
    }
    draft.put(
        key,
        write_json(&Block {
            node: node.to_owned(),
        }),
    );
    Ok(cidr)
}

fn node_block(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    node: &str,
    held: &[IpNetwork],
    given: &[(IpNetwork, String)],
    family: Family,
) -> Option<IpNetwork> {
    let is_usable = |cidr: IpNetwork| {
        cidr == canonical(cidr)
            && cidr.prefix() == settings.node_mask(family)
            && settings.pod_cidrs(family).any(|range| covers(range, cidr))
            && !given.iter().any(|(taken, _)| overlaps(*taken, cidr))
    };
    held.iter()
        .map(|cidr| canonical(*cidr))
        .find(|cidr| is_usable(*cidr))
        .or_else(|| {
            draft.note_allocation();
            reserved::choose::<IpNetwork>(&*draft, Owner::Node(node), is_usable, |is_reserved| {
                let mut taken = given.to_vec();
                loop {
                    let cidr = first_free(settings, family, &taken)?;
                    if !is_reserved(cidr) && !machine_block::parts(settings, cidr).any(is_reserved)
                    {
                        return Some(cidr);
                    }
                    taken.push((cidr, String::new()));
                }
            })
        })
        .or_else(|| {
            // A free block may be reserved after a restore. That ends by itself.
            if first_free(settings, family, given).is_some() {
                return None;
            }
            let cidr = preemption::choose(draft, settings, family, given)?;
            preemption::vacate(draft, settings, cidr, given);
            Some(cidr)
        })
}

/// First and last address of each block of a family, as numbers.
fn sorted(given: &[(IpNetwork, String)], family: Family) -> Vec<(u128, u128)> {
    let mut taken: Vec<_> = given
        .iter()
        .filter(|(cidr, _)| Family::of(cidr.ip()) == family)
        .map(|(cidr, _)| bounds(*cidr))
        .collect();
    taken.sort_unstable();
    taken
}

/// The lowest free block, ranges in the order of the settings.
fn first_free(
    settings: &ClusterSettings,
    family: Family,
    given: &[(IpNetwork, String)],
) -> Option<IpNetwork> {
    let mask = settings.node_mask(family);
    let size = 1_u128.checked_shl(u32::from(family_bits(family) - mask))?;
    let taken = sorted(given, family);
    settings.pod_cidrs(family).find_map(|range| {
        let (first, last) = bounds(range);
        let mut candidate = first;
        for &(taken_first, taken_last) in &taken {
            if taken_last < candidate {
                continue;
            }
            if taken_first > candidate.checked_add(size - 1)? {
                break;
            }
            // Next block boundary after the one taken; blocks are aligned to their size.
            candidate = (taken_last / size).checked_add(1)?.checked_mul(size)?;
        }
        (candidate.checked_add(size - 1)? <= last)
            .then(|| from_number(family, candidate))
            .flatten()
            .and_then(|address| IpNetwork::new(address, mask).ok())
    })
}

/// Gives back all blocks of a node that is removed.
///
/// # Errors
/// Bookkeeping is damaged.
pub fn release_pod_cidrs(draft: &mut Draft<'_>, node: &str) -> Result<NodePodCidrs, AllocateError> {
    let own = pod_cidrs(draft, node)?;
    for cidr in own.iter() {
        draft.guard(keys::pod_cidr(cidr));
        draft.delete(keys::pod_cidr(cidr));
    }
    Ok(own)
}
