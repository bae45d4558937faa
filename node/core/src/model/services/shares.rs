//! Shares of clusters, and of backends that help out, in the list of a frontend.

use std::collections::BTreeMap;

use clustermesh_api::manifest::ClusterPreference;
use clustermesh_ebpf_abi::BackendValue;

use super::{Choice, Model};
use crate::lb::select::Part;
use crate::lb::subset::keep_subset;
use crate::lb::weights::{copies, places};

/// Backends that have a share together: the place of their [`Part`], and their cluster if clusters have weights.
type Group = (usize, u16);

/// Precision of a cluster's share within that of its part.
const WEIGHT_SCALE: u64 = 1_000;

impl Model {
    /// Sets the order of clusters by their round trip. True if services may change.
    pub fn set_nearest(&mut self, order: Vec<Box<str>>) -> bool {
        let is_new = *self.nearest != order;
        if is_new {
            *self.nearest = order;
            self.services.mark_declared(|of| of.clusters.nearest);
        }
        is_new && !self.services.dirty.is_empty()
    }

    /// The place of a cluster in a service's preference. Clusters without a measured round trip come last.
    pub(super) fn rank_of(&self, cluster: &str, preference: &ClusterPreference) -> usize {
        if !preference.nearest {
            return preference.rank(cluster);
        }
        if cluster == &*self.settings.cluster {
            return 0;
        }
        let place = self.nearest.iter().position(|of| &**of == cluster);
        1 + place.unwrap_or(self.nearest.len())
    }

    /// Returns the sorted list with repeated backends: as often as the share of their part and the weight of their
    /// cluster want it.
    pub(super) fn shared_out(
        &self,
        list: Vec<BackendValue>,
        preference: &ClusterPreference,
        parts: &[Part<Choice>],
    ) -> Vec<BackendValue> {
        let weights = Some(&preference.weights).filter(|w| !w.is_empty());
        if weights.is_none() && parts.len() < 2 {
            return list;
        }
        let by_id = weights.into_iter().flatten().filter_map(|(name, weight)| {
            let source = self.sources.find(name)?;
            Some((self.sources.cluster_id(source)?, *weight))
        });
        let by_id: BTreeMap<u16, u32> = by_id.collect();
        let later = parts.iter().enumerate().skip(1);
        let later: BTreeMap<BackendValue, usize> = later
            .flat_map(|(place, part)| part.backends.iter().map(move |of| (of.value, place)))
            .collect();
        let group_of = |backend: &BackendValue| -> Group {
            let place = later.get(backend).copied().unwrap_or_default();
            let cluster = weights.map_or(0, |_| backend.cluster_id);
            (place, cluster)
        };
        let mut groups: BTreeMap<Group, (u32, usize)> = BTreeMap::new();
        for backend in &list {
            let group = group_of(backend);
            // A cluster without a weight is used only because others are missing.
            let weight = by_id.get(&group.1).copied().unwrap_or_default();
            let held = groups.entry(group).or_default();
            *held = (weight.max(1), held.1 + 1);
        }
        if parts.len() > 1 {
            scale(&mut groups, parts);
        }
        let copies = copies(&groups);
        let of = |backend: BackendValue| {
            let copies = copies.get(&group_of(&backend)).copied().unwrap_or(1);
            std::iter::repeat_n(backend, copies)
        };
        list.into_iter().flat_map(of).collect()
    }
}

/// Each backend takes at least one place in the list. So a part with a small share keeps only as many backends as it has places.
pub(super) fn thin_out(parts: &mut [Part<Choice>], node: &str) {
    let all = places(parts.iter().map(|part| part.backends.len() as u64).sum());
    let sum: u64 = parts.iter().map(|part| u64::from(part.share)).sum();
    for part in parts {
        let most = usize::try_from(all * u64::from(part.share) / sum.max(1)).unwrap_or(usize::MAX);
        let mut kept = Vec::from_iter(part.backends.iter().map(|of| of.value));
        keep_subset(&mut kept, most.max(1), node);
        kept.sort_unstable();
        part.backends
            .retain(|of| kept.binary_search(&of.value).is_ok());
    }
}

/// From weights within each part to weights in the whole list.
fn scale(groups: &mut BTreeMap<Group, (u32, usize)>, parts: &[Part<Choice>]) {
    let mut sums: BTreeMap<usize, u64> = BTreeMap::new();
    for ((place, _), (weight, _)) in &*groups {
        *sums.entry(*place).or_default() += u64::from(*weight);
    }
    for ((place, _), (weight, _)) in groups {
        let share = parts.get(*place).map_or(1, |part| u64::from(part.share));
        let sum = sums.get(place).copied().unwrap_or(1).max(1);
        let scaled = share * WEIGHT_SCALE * u64::from(*weight) / sum;
        *weight = u32::try_from(scaled.max(1)).unwrap_or(u32::MAX);
    }
}
