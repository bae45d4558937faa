//! Divides the maps of frontends and backends among namespaces, by max-min fairness.
//!
//! There is no quota while everything fits. In a full map, a namespace takes entries from the largest one for as long as that
//! has more. Evicting offers no room to others, so two namespaces cannot evict each other without end.

use clustermesh_ebpf_abi::{FRONTEND_STANDBY, FrontendKey};

use super::{BACKENDS_WANTED_MAX, FRONTENDS_WANTED_MAX, Model, ServiceId, Services};
use crate::model::NODE_ADDRESSES_WANTED_MAX;
use crate::refused::Reason;

/// Numbers of frontends and of backends.
pub(super) type Usage = [usize; 2];

/// An eviction looks at all services, so it frees this part of the map at once.
const EVICTED_PART: usize = 256;

impl Services {
    fn namespace(&self, id: ServiceId) -> Box<str> {
        self.list
            .get(&id)
            .map(|of| Box::from(&*of.name.namespace))
            .unwrap_or_default()
    }

    /// Notes that a frontend's list changes its length. `None`: the frontend does not exist.
    pub(super) fn account(&mut self, id: ServiceId, before: Option<usize>, after: Option<usize>) {
        let namespace = self.namespace(id);
        let own = self
            .usage
            .get_or_insert_with(namespace.clone(), Usage::default);
        for [frontends, backends] in [&mut *own, &mut self.total] {
            *frontends =
                (*frontends + usize::from(after.is_some())).saturating_sub(before.is_some().into());
            *backends = (*backends + after.unwrap_or(0)).saturating_sub(before.unwrap_or(0));
        }
        if *own == Usage::default() {
            self.usage.remove(&namespace);
        }
    }
}

impl Model {
    /// Says that the maps that grow with the mesh have so many times their usual capacity. Call it once, before the first record.
    pub const fn scale_maps(&mut self, scale: u32) {
        self.map_scale = scale;
        self.settings.ipcache_wanted_max = self.scaled(self.settings.ipcache_wanted_max);
    }

    pub(in crate::model) const fn scaled(&self, entries: usize) -> usize {
        entries * self.map_scale as usize
    }

    const fn capacity(&self) -> Usage {
        [FRONTENDS_WANTED_MAX, self.scaled(BACKENDS_WANTED_MAX)]
    }

    /// Name, used entries and capacity of each map that the records fill.
    #[must_use]
    pub fn map_usage(&self) -> [(&'static str, usize, usize); 4] {
        let [frontends, backends] = self.services.total;
        [
            ("frontends", frontends, FRONTENDS_WANTED_MAX),
            ("backends", backends, self.scaled(BACKENDS_WANTED_MAX)),
            (
                "ipcache",
                self.wanted.ipcache.len(),
                self.settings.ipcache_wanted_max,
            ),
            (
                "node_addresses",
                self.wanted.node_addresses.len(),
                self.scaled(NODE_ADDRESSES_WANTED_MAX),
            ),
        ]
    }

    /// Finds room for more entries of a frontend, or refuses its service.
    pub(super) fn make_room(&mut self, id: ServiceId, key: &FrontendKey, needed: Usage) -> bool {
        for (map, needed) in needed.into_iter().enumerate() {
            while self.services.total[map] + needed > self.capacity()[map] {
                // A service works without a standby list.
                if key.reserved & FRONTEND_STANDBY != 0 {
                    return false;
                }
                if !self.evict_for(id, map, needed) {
                    self.refuse_room(id);
                    return false;
                }
            }
        }
        true
    }

    /// Removes the longest and newest lists of the largest namespace. False if the service's own would then be the largest.
    fn evict_for(&mut self, id: ServiceId, map: usize, needed: usize) -> bool {
        let usage = &self.services.usage;
        let own = usage
            .get(&self.services.namespace(id))
            .map_or(0, |of| of[map])
            + needed;
        let largest = usage.iter().map(|(name, of)| (of[map], name)).max();
        let Some((used, namespace)) = largest.filter(|(used, _)| *used > own) else {
            return false;
        };
        let mut lists = Vec::new();
        for (id, service) in self
            .services
            .list
            .iter()
            .filter(|(_, of)| *of.name.namespace == **namespace)
        {
            let keys = service.frontends.iter();
            lists.extend(keys.map(|key| (self.wanted.backends_of(key).len(), *id, *key)));
        }
        lists.sort_unstable();
        let (goal, mut freed) = (
            (self.capacity()[map] / EVICTED_PART).min((used - own).div_ceil(2)),
            0,
        );
        while freed < goal
            && let Some((length, id, key)) = lists.pop()
        {
            self.drop_frontend(id, &key);
            self.services.watched.remove(&key);
            if let Some(service) = self.services.list.get_mut(&id) {
                service.frontends.retain(|held| *held != key);
            }
            self.refuse_room(id);
            let entries: Usage = [1, length];
            freed += entries[map];
        }
        freed > 0
    }

    fn refuse_room(&mut self, id: ServiceId) {
        let [frontends, backends] = self.capacity();
        let detail = format!(
            "the maps take {frontends} frontends and {backends} backends, and its namespace needs the most; remove ports or Services there, or raise the agent's map_scale for more backends"
        );
        self.refuse_service(id, Reason::MapFull, detail);
        self.services.unplaced.insert(id);
    }
}
