//! Compiles only the identities that a change affects, and keeps the entries of the others.
//!
//! The result is that of a whole compilation. Identities are independent unless they compete for capacity, and then all are compiled.
//! A changed rule with `authentication` also compiles all, because the peers of the pods that it selects get entries, too.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use clustermesh_ebpf_abi::{BlockKey, BlockValue, IDENTITY_ANY, POLICED_MTLS, all_of_cluster};

use super::subjects::numbered_like;
use super::{Compiled, Room, Subjects};
use crate::kernel::plan::{Entries, changes};
use crate::policy::{PolicyNodes, PolicyRecords, Subject};
use crate::shared::SharedMap;

/// The policy compiler, with its last input and result.
#[derive(Default)]
pub struct Compiler {
    last: Option<Last>,
    index: Subjects,
    /// The number of identities that the last call has compiled.
    pub compiled_identities: usize,
}

struct Last {
    records: PolicyRecords,
    own: BTreeSet<u32>,
    compiled: Compiled,
}

impl Compiler {
    /// See [`PolicyRecords::compile`].
    pub fn compile(
        &mut self,
        records: &PolicyRecords,
        own: &BTreeSet<u32>,
        room: Room,
        held: &HashMap<BlockKey, BlockValue>,
    ) -> Compiled {
        // Also without a compilation, so that no new pod waits for it.
        self.index.update(records);
        let updated = self
            .last
            .take()
            .and_then(|last| last.update(&mut self.index, records, own, room, held));
        let (compiled, count) = updated.unwrap_or_else(|| {
            (
                records.compile_with(&mut self.index, own, room, held),
                own.len(),
            )
        });
        self.compiled_identities = count;
        self.last = compiled.is_separable(room).then(|| Last {
            records: records.clone(),
            own: own.clone(),
            compiled: compiled.clone(),
        });
        compiled
    }
}

impl Compiled {
    fn is_separable(&self, room: Room) -> bool {
        self.too_large.is_empty()
            && self.lacking_hosts.is_empty()
            && self.fqdn_addresses_left_out == 0
            && self.tables.entries.len() <= room.entries_max
            && self.tables.blocks.len() <= room.blocks_max
    }
}

fn is_same<T: PartialEq + ?Sized>(a: &Arc<T>, b: &Arc<T>) -> bool {
    Arc::ptr_eq(a, b) || a == b
}

impl Last {
    /// Returns the new result and the number of affected identities; `None` if all must be compiled.
    fn update(
        self,
        index: &mut Subjects,
        now: &PolicyRecords,
        own: &BTreeSet<u32>,
        room: Room,
        held: &HashMap<BlockKey, BlockValue>,
    ) -> Option<(Compiled, usize)> {
        let before = &self.records;
        // This names every field, so that a new one cannot be overlooked.
        let PolicyRecords {
            policies: _,
            cilium: _,
            tiers: _,
            subjects,
            names,
            ports,
            groups,
            gateways,
            nodes,
            is_enforced_for_node,
            is_enforced_to_node,
            local_cluster,
            has_proxy,
            issuers,
            observed_ports,
            split,
        } = now;
        let has_same_settings = (*is_enforced_for_node, *is_enforced_to_node, *has_proxy)
            == (
                before.is_enforced_for_node,
                before.is_enforced_to_node,
                before.has_proxy,
            )
            && (local_cluster, issuers, observed_ports, split)
                == (
                    &before.local_cluster,
                    &before.issuers,
                    &before.observed_ports,
                    &before.split,
                );
        let is_in_kernel = self
            .compiled
            .tables
            .blocks
            .iter()
            .all(|(key, value)| held.get(key) == Some(value));
        if !has_same_settings
            || !is_in_kernel
            || (now.cilium != before.cilium && !now.authenticating().eq(before.authenticating()))
        {
            return None;
        }
        let has_same_addresses = is_same(names, &before.names)
            && is_same(ports, &before.ports)
            && is_same(groups, &before.groups)
            && is_same(gateways, &before.gateways);
        let has_same_rules = now.has_rules_of(before);
        let mut kept = own & &self.own;
        kept.retain(|identity| {
            let subject = subjects
                .get(identity)
                .filter(|of| before.subjects.get(identity) == Some(*of));
            subject.is_some_and(|of| {
                (has_same_rules || now.selects_like(before, of))
                    && (has_same_addresses || !now.names_addresses(of))
            })
        });
        if *nodes != before.nodes {
            kept = now.unaffected_by_nodes(&before.nodes, &kept);
        }
        let changed = BTreeSet::from_iter(
            subjects
                .changed_since(&before.subjects)
                .into_iter()
                .copied(),
        );
        if !changed.is_empty() {
            kept = now.unaffected_by(&changed, &before.subjects, kept, room)?;
        }
        let keeps_members = self.keeps_members(now, &changed, &mut kept);
        let affected = own - &kept;
        let mut compiled = Compiled::default();
        if !affected.is_empty() {
            compiled = now.compile_with(index, &affected, room, held);
        } else if nodes.has_special_of(&before.nodes) && now.is_empty() == before.is_empty() {
            kept.insert(IDENTITY_ANY);
        } else {
            now.add_further_addresses(&mut compiled, room);
        }
        // Without a policed identity in this part, nothing else would show that further addresses were left out.
        let further = compiled
            .tables
            .blocks
            .keys()
            .filter(|key| key.own == IDENTITY_ANY);
        if further.count() >= room.blocks_max / super::hosts::FURTHER_ADDRESSES_PART {
            return None;
        }
        let Compiled {
            mut tables,
            dns,
            grants,
            spiffe_ids,
            ..
        } = self.compiled;
        let members = Vec::from_iter(tables.entries.extract_if(|key, _| key.own == IDENTITY_ANY));
        if keeps_members {
            compiled.tables.entries.extend(members);
            compiled.spiffe_ids = spiffe_ids;
        }
        compiled
            .tables
            .keep(&tables, |identity| kept.contains(&identity));
        compiled.dns.extend(
            dns.into_iter()
                .filter(|(identity, _)| kept.contains(identity)),
        );
        compiled.grants.extend(
            grants
                .into_iter()
                .filter(|(identity, _)| kept.contains(identity)),
        );
        for visibility in kept
            .iter()
            .filter_map(|identity| now.visibility(subjects.get(identity)?))
        {
            compiled.observed_ports.extend(visibility.ports());
        }
        compiled
            .is_separable(room)
            .then_some((compiled, affected.len()))
    }

    /// Whether the lists of mTLS members stay. A node has them while an own identity is a member, and each compilation of a member
    /// writes them anew. So this takes one member out of `kept` if the `changed` identities may alter them.
    fn keeps_members(
        &self,
        now: &PolicyRecords,
        changed: &BTreeSet<u32>,
        kept: &mut BTreeSet<u32>,
    ) -> bool {
        let is_member = |identity: &u32| {
            let policed = self.compiled.tables.policed.get(identity);
            policed.is_some_and(|of| of.flags & POLICED_MTLS != 0)
        };
        let Some(member) = kept.iter().copied().find(is_member) else {
            return false;
        };
        let cluster = now.subjects.get(&member).and_then(Subject::cluster);
        let may_be_member = |identity: &u32| {
            let labels = [
                self.records.subjects.get(identity),
                now.subjects.get(identity),
            ];
            labels
                .into_iter()
                .flatten()
                .any(|of| of.cluster() == cluster || of.mtls_flags() != 0)
        };
        let stay = !changed.iter().any(may_be_member);
        if !stay {
            kept.remove(&member);
        }
        stay
    }
}

impl PolicyRecords {
    /// Whether the same policies select these labels in both.
    pub(in crate::policy) fn selects_like(&self, other: &Self, of: &Subject) -> bool {
        self.selecting(of).eq(other.selecting(of))
            && self
                .selecting_of_cilium(of)
                .eq(other.selecting_of_cilium(of))
            && self.selecting_in_tiers(of) == other.selecting_in_tiers(of)
    }

    /// Returns those of `own` whose rules mean the `changed` identities as they did `before`.
    ///
    /// Outside tiers, a rule's entries are a union over all identities. So it is enough to compile against the changed ones alone,
    /// with their old and their new labels. One unchanged identity of each cluster stands for the entries that name all of it.
    fn unaffected_by(
        &self,
        changed: &BTreeSet<u32>,
        before: &SharedMap<u32, Subject>,
        mut own: BTreeSet<u32>,
        room: Room,
    ) -> Option<BTreeSet<u32>> {
        own.retain(|identity| {
            self.subjects
                .get(identity)
                .is_some_and(|of| self.selecting_in_tiers(of).is_empty())
        });
        let mut few = changed | &own;
        for (cluster, identity) in
            BTreeMap::from_iter(changed.iter().map(|of| (all_of_cluster(*of), *of)))
        {
            let mut others = self
                .subjects
                .range(numbered_like(identity))
                .map(|(other, _)| *other);
            few.insert(others.find(|of| all_of_cluster(*of) == cluster && !changed.contains(of))?);
        }
        let [old, new] = [before, &self.subjects].map(|all| {
            let subjects = few
                .iter()
                .filter_map(|identity| Some((*identity, all.get(identity)?.clone())))
                .collect();
            Self {
                subjects,
                nodes: PolicyNodes::default(),
                names: Arc::default(),
                ..self.clone()
            }
            .compile(&own, room, &HashMap::new())
        });
        for step in changes(&new.tables.entries, &old.tables.entries) {
            match step {
                Entries::Upsert(entries) => {
                    entries.iter().for_each(|(key, _)| _ = own.remove(&key.own))
                }
                Entries::Delete(keys) => keys.iter().for_each(|key| _ = own.remove(&key.own)),
            }
        }
        own.retain(|of| {
            (
                old.tables.policed.get(of),
                old.dns.get(of),
                old.grants.get(of),
            ) == (
                new.tables.policed.get(of),
                new.dns.get(of),
                new.grants.get(of),
            )
        });
        (old.is_separable(room) && new.is_separable(room)).then_some(own)
    }
}
