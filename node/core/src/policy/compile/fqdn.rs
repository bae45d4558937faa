//! Chooses the addresses of `toFQDNs` that get into the kernel's maps. DNS answers must not isolate a pod, so addresses beyond the
//! capacity are left out and stay forbidden. Those that matter least go first.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use clustermesh_ebpf_abi::{BlockKey, BlockValue};
use ipnetwork::IpNetwork;

use super::hosts::{HOST_ADDRESSES_PER_IDENTITY_MAX, add_hosts};
use super::{Compiled, RANGES_PER_IDENTITY_MAX, Room, Rule, Subjects};
use crate::policy::{FqdnCache, PolicyRecords};

/// An identity that does not fit keeps this fraction of its addresses in the next attempt.
const SHRINK_BY: usize = 4;
/// Further compilations at most.
const RETRIES_MAX: usize = 12;
/// After so many of them, an identity that does not fit keeps no address.
const SHRINKING_RETRIES: usize = 6;

/// Limits on the addresses of names by identity, and how many each one got.
#[derive(Default)]
pub(super) struct Budgets {
    limits: HashMap<u32, usize>,
    taken: HashMap<u32, usize>,
    left_out: usize,
    /// Further addresses of hosts that all identities together may still take beyond [`HOST_ADDRESSES_PER_IDENTITY_MAX`] each.
    spare_hosts: usize,
    /// Identities that have not fitted even without names. They do without the further addresses of hosts.
    without_hosts: BTreeSet<u32>,
    /// Identities that have got such addresses, and those that lack some.
    with_hosts: BTreeSet<u32>,
    lacking_hosts: BTreeSet<u32>,
}

impl Budgets {
    /// Adds the single addresses of an identity's rules to its ranges, as far as they fit.
    pub(super) fn add_addresses(
        &mut self,
        identity: u32,
        rules: &[&Rule],
        names: &FqdnCache,
        ranges: &mut BTreeSet<IpNetwork>,
    ) {
        let addresses = |of_names: bool| {
            let rules = rules
                .iter()
                .filter(move |rule| rule.is_for_outside == of_names);
            rules.flat_map(|rule| &rule.addresses).copied()
        };
        for address in addresses(false) {
            if ranges.len() < RANGES_PER_IDENTITY_MAX {
                ranges.insert(address.into());
            }
        }
        let free = RANGES_PER_IDENTITY_MAX.saturating_sub(ranges.len());
        let nodes = rules.iter().flat_map(|rule| &rule.nodes);
        ranges.extend(nodes.copied().map(IpNetwork::from));
        let is_without = self.without_hosts.contains(&identity);
        let most = HOST_ADDRESSES_PER_IDENTITY_MAX.saturating_add(self.spare_hosts)
            * usize::from(!is_without);
        let before = ranges.len();
        if !add_hosts(rules, most, ranges) {
            self.lacking_hosts.insert(identity);
        }
        if ranges.len() > before {
            self.with_hosts.insert(identity);
        }
        let beyond = (ranges.len() - before).saturating_sub(HOST_ADDRESSES_PER_IDENTITY_MAX);
        self.spare_hosts = self.spare_hosts.saturating_sub(beyond);
        let is_new = |address: &IpAddr| !ranges.contains(&IpNetwork::from(*address));
        let named: BTreeSet<IpAddr> = addresses(true).filter(is_new).collect();
        let mut named = Vec::from_iter(named);
        let limit = self.limits.get(&identity).map_or(free, |of| free.min(*of));
        if named.len() > limit {
            self.left_out += named.len() - limit;
            names.sort_by_importance(&mut named);
            named.truncate(limit);
        }
        self.taken.insert(identity, named.len());
        ranges.extend(named.into_iter().map(IpNetwork::from));
    }
}

impl PolicyRecords {
    /// Compiles the policies for pods of the identities `own`. The identities that need most are left without any entry
    /// when there is no `room`. Ranges that are `held` keep their numbers, so that the kernel can change from one state
    /// to the next.
    #[must_use]
    pub fn compile(
        &self,
        own: &BTreeSet<u32>,
        room: Room,
        held: &HashMap<BlockKey, BlockValue>,
    ) -> Compiled {
        self.compile_with(&mut Subjects::default(), own, room, held)
    }

    /// The same with the index of an earlier call.
    pub(super) fn compile_with(
        &self,
        subjects: &mut Subjects,
        own: &BTreeSet<u32>,
        room: Room,
        held: &HashMap<BlockKey, BlockValue>,
    ) -> Compiled {
        let subjects = subjects.update(self);
        let mut budgets = Budgets {
            spare_hosts: room.blocks_max,
            ..Budgets::default()
        };
        let mut retries = 0;
        loop {
            let spare = budgets.spare_hosts;
            let mut compiled = self.compile_within(subjects, own, room, held, &mut budgets);
            compiled.fqdn_addresses_left_out = std::mem::take(&mut budgets.left_out);
            compiled.lacking_hosts.append(&mut budgets.lacking_hosts);
            let taken = std::mem::take(&mut budgets.taken);
            // The hosts of one identity must not take the capacity that another one needs.
            if !compiled.too_large.is_empty() && std::mem::take(&mut budgets.spare_hosts) < spare {
                continue;
            }
            let mut has_shrunk = false;
            for failed in &compiled.too_large {
                if let Some(count) = taken.get(&failed.identity).filter(|count| **count != 0) {
                    let kept = count / SHRINK_BY * usize::from(retries < SHRINKING_RETRIES);
                    budgets.limits.insert(failed.identity, kept);
                    has_shrunk = true;
                } else if budgets.with_hosts.contains(&failed.identity) {
                    has_shrunk |= budgets.without_hosts.insert(failed.identity);
                }
            }
            if !has_shrunk || retries == RETRIES_MAX {
                return compiled;
            }
            retries += 1;
        }
    }
}
