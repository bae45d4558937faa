//! Writes the conntrack quotas of this node's namespaces, and reports their use.

use std::collections::BTreeMap;

use clustermesh_conditions::catalogue::features::CONNTRACK_QUOTA_FULL;
use clustermesh_conditions::catalogue::paths::CONNTRACK_FULL;
use clustermesh_ebpf::Error;
use clustermesh_ebpf::abi::{Address, QUOTA_SLOT_NAT};
use clustermesh_node_core::kernel::tables::address;
use clustermesh_node_core::policy::Census;

use super::PolicyFeature;
use crate::base::metrics::label;
use crate::endpoints::is_machine;

impl PolicyFeature {
    /// Gives each pod the slot of its namespace, and each slot its ceiling. Returns the slots by namespace.
    pub(super) fn write_quotas(&self, census: &Census) -> Result<BTreeMap<String, u32>, Error> {
        let (maps, pods) = (&self.node.maps, self.node.pods.borrow().clone());
        // A VM shares its table with no other namespace.
        let pods = pods.iter().filter(|pod| !is_machine(pod));
        let addresses = pods.flat_map(|pod| {
            let addresses = pod.addresses.iter();
            addresses.map(|ip| (pod.namespace.as_str(), address(*ip)))
        });
        let pods: Vec<(&str, Address)> = addresses.collect();
        let held = maps.quota_slots.entries()?.into_iter().collect();
        let slots = census.slots(&pods, &held);
        let all = slots.values().copied().chain([QUOTA_SLOT_NAT]);
        let ceilings: Vec<(u32, u32)> = all.map(|slot| (slot, census.ceiling(slot))).collect();
        maps.quota_ceilings.upsert(&ceilings)?;
        let wanted = pods
            .iter()
            .filter_map(|(namespace, address)| Some((*address, *slots.get(namespace)?)));
        maps.quota_slots.replace_all(&wanted.collect())?;
        let slots = slots.into_iter();
        Ok(slots.map(|(name, slot)| (name.to_owned(), slot)).collect())
    }

    /// Sets the metrics, and names the namespaces that have reached their quota. `before` is the previous census.
    pub(super) fn report_quotas(
        &self,
        slots: &BTreeMap<String, u32>,
        census: &Census,
        before: &Census,
    ) {
        let metrics = &self.metrics;
        let families = [
            &metrics.conntrack_established,
            &metrics.conntrack_quota,
            &metrics.conntrack_overflowed,
        ];
        for family in families {
            family.clear();
        }
        let is_full = |census: &Census, slot| census.entries(slot) >= census.limit(slot);
        let mut full = Vec::new();
        for (namespace, &slot) in slots {
            let (entries, limit) = (census.entries(slot), census.limit(slot));
            let overflowed = census.usage(slot).overflowed;
            let overflowed = overflowed.wrapping_sub(before.usage(slot).overflowed);
            let labels = label("namespace", namespace);
            for (family, value) in families.into_iter().zip([entries, limit, overflowed]) {
                family.get_or_create(&labels).set(value.into());
            }
            if is_full(census, slot) {
                let cause = "it has used up its conntrack quota; its pods under network policies get no new TCP connections";
                full.push(CONNTRACK_QUOTA_FULL.raise(format!("namespace {namespace}"), cause));
            }
        }
        if is_full(census, QUOTA_SLOT_NAT) {
            let cause = "connections with NAT have used up their conntrack quota; further ones may be evicted";
            full.push(
                CONNTRACK_FULL
                    .raise("", cause)
                    .with_remedy("spread them over more nodes"),
            );
        }
        self.findings.replace("quotas", full);
    }
}
