//! Finds the clusters that established connections must leave, and those connections.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;

use super::{Connection, Model, addresses};
use crate::dns::TTL_SECONDS;
use crate::lb::departures::{Departure, Leaving, SCANS_MS};
use crate::records::{Affinity, ServiceDeclaration, ServiceName};

const _: () = assert!(SCANS_MS[1] > TTL_SECONDS as u64 * 1_000);

impl Model {
    /// The departures in force, each with the seconds over which its resets are spread.
    ///
    /// Connections leave a cluster only for a better one. So a pause, a drill or a failed check of the preferred cluster resets nothing.
    #[must_use]
    pub fn departures(&self) -> BTreeMap<Departure, u32> {
        let mut found = BTreeMap::new();
        for (service, declared) in self
            .services
            .declarations()
            .filter(|(_, declared)| declared.global)
        {
            let mut add = |leaving, seconds| {
                found.insert(
                    Departure {
                        service: service.name.to_string(),
                        leaving,
                    },
                    seconds,
                )
            };
            if let Some(active) = declared.clusters.active.clone() {
                add(
                    Leaving::Passive {
                        active,
                        generation: declared.clusters.generation,
                    },
                    0,
                );
                continue;
            }
            let mut chosen = None;
            let namespace = &*service.name.namespace;
            for source in service.origins.iter().map(|origin| origin.source) {
                let cluster = self.sources.name(source);
                let ordered = self
                    .sources
                    .drain_seconds(source, namespace)
                    .filter(|_| declared.failover.reset_connections != Some(false));
                // The operator waits no longer than the evacuation's time.
                let Some(seconds) = declared
                    .failover
                    .drain_seconds
                    .into_iter()
                    .chain(ordered)
                    .min()
                else {
                    continue;
                };
                let chosen =
                    chosen.get_or_insert_with(|| self.living_clusters(&service.name, None));
                let place = self.preference_of(namespace, declared, cluster);
                if !chosen.contains(&Some(cluster))
                    && chosen
                        .iter()
                        .flatten()
                        .any(|other| self.preference_of(namespace, declared, other) < place)
                {
                    add(Leaving::Cluster(cluster.to_owned()), seconds);
                }
            }
        }
        found
    }

    /// Less is better.
    fn preference_of(
        &self,
        namespace: &str,
        service: &ServiceDeclaration,
        cluster: &str,
    ) -> (bool, usize, bool) {
        let is_evacuated = self
            .sources
            .find(cluster)
            .is_some_and(|source| self.sources.is_evacuated(source, namespace));
        let second = if cluster == &*self.settings.cluster {
            Affinity::Remote
        } else {
            Affinity::Local
        };
        (
            is_evacuated,
            self.rank_of(cluster, &service.clusters),
            service.affinity == second,
        )
    }

    /// For each departure, the indexes of the connections that it resets.
    #[must_use]
    pub fn departing(
        &self,
        departures: &[Departure],
        connections: &[Connection],
    ) -> Vec<BTreeSet<usize>> {
        let mut by_service = BTreeMap::<String, Vec<_>>::new();
        for (index, used) in self.all_backend_uses(connections, &HashSet::new()) {
            let cluster = self.cluster_of_backend(&used.service, used.backend);
            by_service
                .entry(used.service.to_string())
                .or_default()
                .push((index, cluster));
        }
        let indexes = |departure: &Departure| {
            let all = by_service.get(&departure.service).into_iter().flatten();
            all.filter(|(_, cluster)| departure.leaving.covers(*cluster))
                .map(|(index, _)| *index)
                .collect()
        };
        departures.iter().map(indexes).collect()
    }

    fn cluster_of_backend(&self, service: &ServiceName, backend: IpAddr) -> Option<&str> {
        if let Some((cluster, _)) = self.backend_node(backend) {
            return Some(cluster);
        }
        let mut origins = self.services.named(service)?.origins.iter();
        let origin =
            origins.find(|origin| addresses(&origin.groups).any(|address| address == backend))?;
        Some(self.sources.name(origin.source))
    }
}
