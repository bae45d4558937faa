//! Backends for a SYN that the only backend in use refuses, or does not answer.

use clustermesh_ebpf_abi::{BackendValue, FRONTEND_STANDBY, FrontendKey};

use super::nat64::is_foreign;
use super::{Choice, FRONTENDS_WANTED_MAX, Model, ServiceId};
use crate::kernel::tables::ip;
use crate::lb::select::Candidate as _;
use crate::lb::select::{Wish, spread};
use crate::records::{Condition, ServiceDeclaration};

/// Backends in a standby list. It serves only until the frontend's own list has changed.
const STANDBYS_MAX: usize = 8;
/// With so many frontends no further one gets a standby list, so that the rest of the map stays free for services.
const FRONTENDS_BELOW: usize = FRONTENDS_WANTED_MAX / 8;

/// The key of a frontend's standby list.
pub(super) const fn standby_key(frontend: &FrontendKey) -> FrontendKey {
    FrontendKey {
        reserved: frontend.reserved | FRONTEND_STANDBY,
        ..*frontend
    }
}

impl Model {
    /// Gives a frontend a standby list: the backends that would follow if `used` left. Returns its key, if there are any.
    pub(super) fn set_standby(
        &mut self,
        (id, frontend): (ServiceId, &FrontendKey),
        used: &BackendValue,
        mut choices: Vec<Choice>,
        declaration: &ServiceDeclaration,
    ) -> Option<FrontendKey> {
        let (key, frontends) = (standby_key(frontend), &self.wanted.frontends);
        if frontends.len() >= FRONTENDS_BELOW && !frontends.contains_key(&key) {
            return None;
        }
        // An order or a weight of 0 may stand for a primary and its passive copy. One lost SYN must not reach that copy.
        let clusters = &declaration.clusters;
        if !(clusters.order.is_empty() && clusters.weights.is_empty()) {
            let rank = choices.iter().find(|of| of.value == *used)?.rank;
            choices.retain(|of| of.rank == rank);
        }
        choices.retain(|of| {
            of.value != *used
                && of.condition == Condition::Ready
                && !of.on_dead_node
                && !of.is_evacuated()
                && (!is_foreign(frontend, &of.value) || self.is_translatable(ip(&of.value.address)))
        });
        let (parts, _) = spread(choices, &Wish::of(declaration));
        let tagged = |of: &Choice| BackendValue {
            frontend_tag: key.tag(),
            ..of.value
        };
        let mut all: Vec<BackendValue> = parts.first()?.backends.iter().map(tagged).collect();
        all.sort_unstable();
        all.dedup();
        // Neighbours in the list share a node or cluster.
        let step = all.len().div_ceil(STANDBYS_MAX).max(1);
        let mut list = all.into_iter().step_by(step).collect();
        self.translate_list((id, &key), &mut list);
        self.set_frontend(id, key, list, 0).then_some(key)
    }
}
