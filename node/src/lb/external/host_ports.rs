//! Backend lists of pods that have ports of this node. Each has one entry, the pod.
//!
//! An entry among the node ports leads to each list, from before it is made until after it is gone. So the next start finds all
//! of them. Meanwhile the host's stack refuses connections.

use std::collections::{BTreeSet, HashMap};

use clustermesh_ebpf::abi::{BackendKey, FrontendKey, FrontendValue, OutsideValue};
use clustermesh_ebpf::{Error, Maps};
use clustermesh_node_core::lb::external::{is_of_pod, pod_behind};

/// Lists of pods have numbers from here on. Those of services count from 1.
const FIRST_LIST: u32 = 1 << 31;

/// Returns the pods' frontends to which these ports lead.
pub(super) fn behind(frontends: &HashMap<FrontendKey, OutsideValue>) -> BTreeSet<FrontendKey> {
    let services = frontends.values().map(|value| value.service);
    services.filter(is_of_pod).collect()
}

/// Makes the lists of these frontends.
pub(super) fn add<'a>(
    maps: &Maps,
    services: impl Iterator<Item = &'a FrontendKey>,
) -> Result<(), Error> {
    for service in services {
        let backend = pod_behind(service);
        let mut list_id = FIRST_LIST | service.tag();
        let key = |list_id| BackendKey { list_id, slot: 0 };
        // Another pod's list may have the number.
        while maps
            .backends
            .get(&key(list_id))?
            .is_some_and(|held| held != backend)
        {
            list_id = FIRST_LIST | list_id.wrapping_add(1);
        }
        maps.backends.upsert(&[(key(list_id), backend)])?;
        let list = FrontendValue {
            list_id,
            backend_count: 1,
            flags: 0,
        };
        maps.frontends.upsert(&[(*service, list)])?;
    }
    Ok(())
}

/// Deletes the lists of these frontends.
pub(super) fn remove<'a>(
    maps: &Maps,
    services: impl Iterator<Item = &'a FrontendKey>,
) -> Result<(), Error> {
    for service in services {
        if let Some(list) = maps.frontends.get(service)? {
            let list_id = list.list_id;
            maps.frontends.delete(&[*service])?;
            maps.backends.delete(&[BackendKey { list_id, slot: 0 }])?;
        }
    }
    Ok(())
}
