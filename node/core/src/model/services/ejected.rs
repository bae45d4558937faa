//! Frontends with outlier detection, and the backends that it takes out of their lists.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use clustermesh_api::manifest::OutlierDetection;
use clustermesh_ebpf_abi::{BackendValue, FrontendKey};

use super::Model;
use crate::kernel::tables::ip;
use crate::lb::ejection::{Ejected, Watched};
use crate::shared::Shared;

impl Model {
    /// The TCP frontends whose service has outlier detection.
    #[must_use]
    pub fn watched_frontends(&self) -> &BTreeMap<FrontendKey, Watched> {
        &self.services.watched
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

    /// Takes the ejected backends out of a list without duplicates. The cap holds even if others have left since their ejection.
    pub(super) fn eject(
        &self,
        key: &FrontendKey,
        list: &mut Vec<BackendValue>,
        settings: OutlierDetection,
    ) -> Watched {
        let address =
            |of: &BackendValue| SocketAddr::new(ip(&of.address), u16::from_be_bytes(of.port_be));
        let backends = list.iter().map(address).collect();
        if let Some(ejected) = self.ejected.get(key) {
            let mut places = 0..settings.ejected_max(list.len());
            list.retain(|of| !ejected.contains(&address(of)) || places.next().is_none());
        }
        Watched { settings, backends }
    }
}
