//! Frontends with outlier detection, and the backends that it takes out of their lists.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use clustermesh_ebpf_abi::{BackendValue, FrontendKey};

use super::nat64::is_foreign;
use super::{Choice, Model};
use crate::kernel::tables::{frontend_key, ip};
use crate::lb::ejection::{Ejected, Watched};
use crate::lb::select::Candidate as _;
use crate::lb::select::Part;
use crate::lb::subset::keep_subset;
use crate::records::{Condition, PROTOCOL_TCP, ServiceDeclaration, ServiceName};
use crate::shared::Shared;

/// Spares of one frontend. Each node has another subset.
const SPARES_MAX: usize = 32;

/// The backends that can take over from a frontend's preferred ones.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Spares {
    /// Some of those that would follow if all in use failed.
    unused: Vec<BackendValue>,
    /// Those that are in use only by spill-over.
    helpers: Vec<BackendValue>,
    /// [`Part::health`] of the preferred ones.
    health: Option<u32>,
}

impl Model {
    /// The TCP frontends whose service has outlier detection.
    #[must_use]
    pub fn watched_frontends(&self) -> &BTreeMap<FrontendKey, Watched> {
        &self.services.watched
    }

    /// The services whose outlier detection measures nothing on this node, each with the reason.
    pub fn unwatched_services(&self) -> impl Iterator<Item = (&ServiceName, &'static str)> {
        self.services.declared().filter_map(|(name, declared)| {
            declared.failover.outlier_detection?;
            let reason = if declared.is_headless {
                "the Service is headless, and only calls to a ClusterIP are measured"
            } else if self.nodes.is_reduced {
                "a VM in reduced mode measures no handshakes"
            } else if declared
                .ports
                .iter()
                .all(|port| port.protocol != PROTOCOL_TCP)
            {
                "the Service has no TCP port"
            } else {
                return None;
            };
            Some((name, reason))
        })
    }

    /// Sets the backends that outlier detection has ejected. True if services may change.
    pub fn set_ejected(&mut self, ejected: Ejected) -> bool {
        let before = std::mem::replace(&mut self.ejected, Shared::new(ejected));
        for key in before.keys().chain(self.ejected.keys()) {
            if before.get(key) != self.ejected.get(key) {
                self.services.mark_frontend(key);
            }
        }
        before != self.ejected
    }

    /// The backends that outlier detection has ejected.
    #[must_use]
    pub fn ejected(&self) -> &Ejected {
        &self.ejected
    }

    /// The backends that the proxy uses in place of those that it has ejected itself.
    #[must_use]
    pub fn proxy_spares(&self, service: &ServiceName, port: (u16, u8)) -> Vec<SocketAddr> {
        let spares = self.spares_at(service, port).into_iter();
        spares
            .flat_map(|spares| &spares.unused)
            .map(socket)
            .collect()
    }

    /// For a service with spill-over: [`Part::health`] of its preferred backends, and the other ones in its list.
    #[must_use]
    pub fn proxy_spill_over(
        &self,
        service: &ServiceName,
        port: (u16, u8),
    ) -> Option<(u32, Vec<SocketAddr>)> {
        let spares = self.spares_at(service, port)?;
        Some((spares.health?, spares.helpers.iter().map(socket).collect()))
    }

    fn spares_at(&self, service: &ServiceName, (port, protocol): (u16, u8)) -> Option<&Spares> {
        let mut vips = self.services.declaration(service)?.addresses.iter();
        vips.find_map(|vip| {
            self.services
                .spares
                .get(&frontend_key(*vip, port, protocol))
        })
    }

    /// Counts the ejected backends as not ready, and chooses `parts` again. Notes the spares for the proxy.
    pub(super) fn eject(
        &mut self,
        key: &FrontendKey,
        declaration: &ServiceDeclaration,
        choices: &mut [Choice],
        parts: &mut Vec<Part<Choice>>,
    ) -> Option<Watched> {
        let has_routes = self.routing_records().next().is_some();
        if key.protocol != PROTOCOL_TCP
            || !(has_routes || declaration.failover.outlier_detection.is_some())
        {
            return None;
        }
        let mut spares = self.spares_of(parts, choices, declaration);
        let watched = declaration
            .failover
            .outlier_detection
            .map(|settings| Watched {
                settings,
                backends: backends(parts).map(socket).collect(),
                spares: spares.iter().map(socket).collect(),
            });
        if let Some((watched, ejected)) = watched.as_ref().zip(self.ejected.get(key)) {
            // The cap holds even if others have left since the ejection.
            let most = if !spares.is_empty() && watched.backends.is_subset(ejected) {
                usize::MAX
            } else {
                watched.settings.ejected_max(watched.backends.len())
            };
            let ejected =
                BTreeSet::from_iter(watched.backends.intersection(ejected).copied().take(most));
            for choice in choices
                .iter_mut()
                .filter(|choice| ejected.contains(&socket(&choice.value)))
            {
                choice.condition = Condition::Unusable;
            }
            *parts = self.choose(choices.to_vec(), declaration).0;
            spares = self.spares_of(parts, choices, declaration);
        }
        let helpers = backends(parts.get(1..).unwrap_or_default());
        let mut helpers = Vec::from_iter(helpers.copied());
        helpers.sort_unstable();
        for list in [&mut spares, &mut helpers] {
            list.retain(|spare| key.reserved == 0 && !is_foreign(key, spare));
        }
        let spares = (!spares.is_empty() || !helpers.is_empty()).then(|| Spares {
            unused: spares,
            helpers,
            health: parts.first().and_then(|part| part.health),
        });
        if self.services.spares.get(key) != spares.as_ref() {
            // No map changes with them, so nothing else would wake the proxy's feed.
            self.services_changed |= has_routes;
            if let Some(spares) = spares {
                self.services.spares.insert(*key, spares);
            } else {
                self.services.spares.remove(key);
            }
        }
        watched
    }

    fn spares_of(
        &self,
        parts: &[Part<Choice>],
        choices: &[Choice],
        declaration: &ServiceDeclaration,
    ) -> Vec<BackendValue> {
        let ready = choices.iter().filter(|choice| {
            choice.condition == Condition::Ready && !choice.on_dead_node && !choice.is_evacuated()
        });
        if ready.clone().count() <= backends(parts).count() {
            return Vec::new();
        }
        let used = BTreeSet::from_iter(backends(parts).copied());
        let others = ready.filter(|choice| !used.contains(&choice.value));
        let (next, _) = self.choose(others.copied().collect(), declaration);
        let mut spares = Vec::from_iter(backends(&next).copied());
        spares.sort_unstable();
        spares.dedup();
        if spares.len() > SPARES_MAX {
            keep_subset(&mut spares, SPARES_MAX, &self.settings.node);
        }
        spares.shrink_to_fit();
        spares
    }
}

fn backends(parts: &[Part<Choice>]) -> impl Iterator<Item = &BackendValue> {
    parts
        .iter()
        .flat_map(|part| &part.backends)
        .map(|choice| &choice.value)
}

fn socket(backend: &BackendValue) -> SocketAddr {
    SocketAddr::new(ip(&backend.address), u16::from_be_bytes(backend.port_be))
}
