//! The only writer of the kernel programs' settings: the node's properties, and whether the programs use the policy
//! maps and write flow records.

use std::sync::{Arc, Mutex, PoisonError};

use clustermesh_ebpf::abi::{
    CONFIG_BALANCE, CONFIG_EGRESS, CONFIG_EGRESS_FAST, CONFIG_FLOWS, CONFIG_FLOWS_BRIEF,
    CONFIG_POLICY, NodeConfig,
};
use clustermesh_ebpf::{Error, Maps};

/// The kernel programs' settings. Clones share them.
#[derive(Clone)]
pub struct SettingsMap {
    maps: Maps,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// The settings without the flags below. `None` until the server or the state folder has supplied the node's
    /// properties.
    node: Option<NodeConfig>,
    flows: bool,
    flows_brief: bool,
    policies: bool,
    egress: bool,
    egress_fast: bool,
    balance: bool,
}

impl SettingsMap {
    /// Creates the writer. The kernel keeps its present settings until [`Self::set_node`].
    #[must_use]
    pub fn new(maps: Maps) -> Self {
        Self {
            maps,
            state: Arc::default(),
        }
    }

    /// Replaces the node's properties. Their flags do not change whether flow records are written.
    ///
    /// # Errors
    /// The map cannot be written.
    pub fn set_node(&self, node: NodeConfig) -> Result<(), Error> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.node = Some(node);
        self.write(&state)
    }

    /// Makes the programs write flow records, or stop. A call before [`Self::set_node`] takes effect with that.
    ///
    /// # Errors
    /// The map cannot be written.
    pub fn set_flows(&self, on: bool) -> Result<(), Error> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.flows = on;
        let written = self.write(&state);
        // After a failure, no task reads the records.
        state.flows = on && written.is_ok();
        written
    }

    /// Makes packets that look alike share a flow record, or gives each one its own.
    ///
    /// # Errors
    /// The map cannot be written.
    pub fn set_flows_brief(&self, on: bool) -> Result<(), Error> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.flows_brief = on;
        self.write(&state)
    }

    /// Makes the programs use the policy maps, or stop. A call before [`Self::set_node`] takes effect with that.
    ///
    /// # Errors
    /// The map cannot be written.
    pub fn set_policies(&self, on: bool) -> Result<(), Error> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if state.policies == on {
            return Ok(());
        }
        let before = std::mem::replace(&mut state.policies, on);
        let written = self.write(&state);
        if written.is_err() {
            state.policies = before;
        }
        written
    }

    /// Like [`Self::set_policies`], for the map of egress gateways.
    ///
    /// # Errors
    /// The map cannot be written.
    pub fn set_egress(&self, on: bool) -> Result<(), Error> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if state.egress == on {
            return Ok(());
        }
        let before = std::mem::replace(&mut state.egress, on);
        let written = self.write(&state);
        if written.is_err() {
            state.egress = before;
        }
        written
    }

    /// Like [`Self::set_policies`], for the maps of outside connections to services.
    ///
    /// # Errors
    /// The map cannot be written.
    pub fn set_balance(&self, on: bool) -> Result<(), Error> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.balance = on;
        self.write(&state)
    }

    /// Like [`Self::set_policies`], for connections that leave by this node as an egress gateway.
    ///
    /// # Errors
    /// The map cannot be written.
    pub fn set_egress_fast(&self, on: bool) -> Result<(), Error> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.egress_fast = on;
        self.write(&state)
    }

    fn write(&self, state: &State) -> Result<(), Error> {
        let Some(mut node) = state.node else {
            return Ok(());
        };
        for (is_on, flag) in [
            (state.flows, CONFIG_FLOWS),
            (state.flows && state.flows_brief, CONFIG_FLOWS_BRIEF),
            (state.policies, CONFIG_POLICY),
            (state.egress, CONFIG_EGRESS),
            (state.egress_fast, CONFIG_EGRESS_FAST),
            (state.balance, CONFIG_BALANCE),
        ] {
            node.flags &= !flag;
            if is_on {
                node.flags |= flag;
            }
        }
        self.maps.set_config(&node)
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_ebpf::abi::CONFIG_STRICT;

    use super::*;
    use crate::fixture::Fixture;

    fn node(flags: u32) -> NodeConfig {
        NodeConfig {
            flags,
            ..NodeConfig::EMPTY
        }
    }

    #[test]
    fn neither_the_node_nor_its_listeners_undo_what_the_other_has_set() {
        let fixture = Fixture::new("");
        let settings = SettingsMap::new(fixture.maps.clone());
        let flags = || fixture.maps.config().unwrap().map(|config| config.flags);
        let nobody_told = flags();
        settings.set_flows(true).unwrap();
        assert_eq!(flags(), nobody_told, "a node that nobody knows");
        settings.set_node(node(0)).unwrap();
        assert_eq!(flags(), Some(CONFIG_FLOWS));
        settings.set_node(node(CONFIG_STRICT)).unwrap();
        assert_eq!(flags(), Some(CONFIG_STRICT | CONFIG_FLOWS));
        settings.set_flows(false).unwrap();
        assert_eq!(flags(), Some(CONFIG_STRICT));
        settings.set_balance(true).unwrap();
        settings.set_egress_fast(true).unwrap();
        settings.set_node(node(0)).unwrap();
        assert_eq!(flags(), Some(CONFIG_BALANCE | CONFIG_EGRESS_FAST));
    }

    #[test]
    fn flags_of_both_hold_when_both_write_at_once() {
        let fixture = Fixture::new("");
        let settings = SettingsMap::new(fixture.maps.clone());
        for round in 0..500 {
            let strict = if round % 2 == 0 { CONFIG_STRICT } else { 0 };
            let listens = round % 3 == 0;
            std::thread::scope(|scope| {
                scope.spawn(|| settings.set_node(node(strict)).unwrap());
                scope.spawn(|| settings.set_flows(listens).unwrap());
            });
            let flows = if listens { CONFIG_FLOWS } else { 0 };
            // Settings that are all zero count as none.
            let held = fixture
                .maps
                .config()
                .unwrap()
                .map_or(0, |config| config.flags);
            assert_eq!(held, strict | flows, "round {round}");
        }
    }
}
