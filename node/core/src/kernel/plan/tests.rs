use std::collections::{BTreeSet, HashMap};

use clustermesh_ebpf_abi::{
    BackendKey, BackendValue, FrontendKey, FrontendValue, IpcacheValue, NODE_PRESENT,
    NodeAddressValue, NodeValue,
};
use proptest::prelude::*;

use super::*;
use crate::EMPTY_NODE;
use crate::kernel::tables::{Tables, address, host_key};

fn node(n: u8) -> NodeValue {
    NodeValue {
        endpoint: address([192, 0, 2, n].into()),
        cluster_id: 1,
        flags: NODE_PRESENT,
        ..EMPTY_NODE
    }
}

fn backend(n: u8) -> BackendValue {
    BackendValue {
        frontend_tag: 0,
        address: address([10, 0, 0, n].into()),
        port_be: [0, 80],
        cluster_id: 1,
    }
}

fn frontend(n: u8) -> FrontendKey {
    FrontendKey {
        address: address([172, 20, 0, n].into()),
        port_be: [0, 80],
        protocol: 6,
        reserved: 0,
    }
}

/// Tables in which every reference leads to an entry. A list number or a node index means the same on both sides, as
/// the model gives new numbers to new contents.
fn tables() -> impl Strategy<Value = Tables> {
    let nodes = prop::collection::btree_set(1u8..12, 0..8);
    let ips = prop::collection::btree_map(0u8..40, (0usize..8, 256u32..260), 0..30);
    let services = prop::collection::btree_map(0u8..12, (0u32..30, 0u8..4), 0..12);
    (nodes, ips, services).prop_map(|(nodes, ips, services)| {
        let mut tables = Tables::default();
        let nodes: Vec<u8> = nodes.into_iter().collect();
        for n in &nodes {
            let index = u32::from(*n);
            tables.nodes.insert(index, node(*n));
            tables
                .node_addresses
                .insert(node(*n).endpoint, NodeAddressValue { node_index: index });
        }
        for (ip, (of, identity)) in ips {
            if let Some(n) = nodes.get(of) {
                let value = IpcacheValue {
                    identity,
                    node_index: u32::from(*n),
                };
                tables
                    .ipcache
                    .insert(host_key([10, 0, 0, ip].into()), value);
            }
        }
        let mut used = BTreeSet::new();
        for (key, (list, count)) in services {
            let list_id = list * 4 + u32::from(count) + 1;
            if used.insert(list_id) {
                if count > 0 {
                    let list = (0..count).map(backend).collect();
                    tables.lists.insert(list_id, list);
                }
                let value = FrontendValue {
                    list_id,
                    backend_count: u16::from(count),
                    flags: 0,
                };
                tables.frontends.insert(frontend(key), value);
            }
        }
        tables
    })
}

/// The maps as the kernel has them: entry by entry.
#[derive(Default, PartialEq, Debug)]
struct Kernel {
    tables: Tables,
    backends: HashMap<BackendKey, BackendValue>,
}

impl Kernel {
    fn new(tables: &Tables) -> Self {
        let mut backends = HashMap::new();
        for (list_id, list) in &tables.lists {
            for (slot, value) in (0..).zip(list.iter()) {
                let key = BackendKey {
                    list_id: *list_id,
                    slot,
                };
                backends.insert(key, *value);
            }
        }
        let mut tables = tables.clone();
        tables.lists.clear();
        Self { tables, backends }
    }

    /// Makes a step entry by entry; every state in between must be safe.
    fn take(&mut self, step: &Step) {
        match step {
            Step::Backends(Upsert(entries)) => {
                for (key, value) in entries {
                    self.backends.insert(*key, *value);
                    self.check();
                }
            }
            Step::Backends(Delete(keys)) => {
                for key in keys {
                    self.backends.remove(key);
                    self.check();
                }
            }
            Step::Frontends(Upsert(entries)) => {
                for entry in entries {
                    self.tables.commit(&Step::Frontends(Upsert(vec![*entry])));
                    self.check();
                }
            }
            Step::Ipcache(Upsert(entries)) => {
                for entry in entries {
                    self.tables.commit(&Step::Ipcache(Upsert(vec![*entry])));
                    self.check();
                }
            }
            step => {
                self.tables.commit(step);
                self.check();
            }
        }
    }

    fn check(&self) {
        for value in self.tables.ipcache.values() {
            assert!(self.tables.nodes.contains_key(&value.node_index));
        }
        for value in self.tables.node_addresses.values() {
            assert!(self.tables.nodes.contains_key(&value.node_index));
        }
        for value in self.tables.frontends.values() {
            for slot in 0..u32::from(value.backend_count) {
                let key = BackendKey {
                    list_id: value.list_id,
                    slot,
                };
                assert!(self.backends.contains_key(&key), "{value:?} lacks {slot}");
            }
        }
    }
}

/// The first entries of a step: what the kernel took of a call that failed.
fn part(step: &Step, percent: usize) -> Step {
    fn cut<K: Copy, V: Copy>(entries: &Entries<K, V>, percent: usize) -> Entries<K, V> {
        match entries {
            Upsert(entries) => Upsert(entries[..entries.len() * percent / 100].to_vec()),
            Delete(keys) => Delete(keys[..keys.len() * percent / 100].to_vec()),
        }
    }
    match step {
        Step::Nodes(entries) => Step::Nodes(cut(entries, percent)),
        Step::NodeAddresses(entries) => Step::NodeAddresses(cut(entries, percent)),
        Step::Ipcache(entries) => Step::Ipcache(cut(entries, percent)),
        Step::Backends(entries) => Step::Backends(cut(entries, percent)),
        Step::Frontends(entries) => Step::Frontends(cut(entries, percent)),
    }
}

fn plan_all(wanted: &Tables, actual: &Tables) -> Plan {
    plan(all_keys(wanted, actual).collect(), wanted, actual)
}

#[test]
fn a_full_map_does_not_keep_what_is_gone() {
    let missed = Step::Frontends(Upsert(vec![]));
    assert!(Step::Frontends(Delete(vec![])).may_follow_missed(&missed));
    assert!(Step::Ipcache(Delete(vec![])).may_follow_missed(&missed));
    assert!(Step::Nodes(Delete(vec![])).may_follow_missed(&missed));
    // The frontend that was not switched still uses its old list.
    assert!(!Step::Backends(Delete(vec![])).may_follow_missed(&missed));
    // An address that was not moved still lives behind its old node.
    assert!(!Step::Nodes(Delete(vec![])).may_follow_missed(&Step::Ipcache(Upsert(vec![]))));
}

proptest! {
    #[test]
    fn a_plan_makes_actual_equal_to_wanted_by_safe_steps(
        wanted in tables(), actual in tables(), loose in prop::collection::vec((200u32..210, 0u32..3), 0..4)
    ) {
        let mut actual = actual;
        actual.loose_backends = loose
            .into_iter()
            .map(|(list_id, slot)| BackendKey { list_id, slot })
            .collect();
        let mut kernel = Kernel::new(&actual);
        for key in &actual.loose_backends {
            kernel.backends.insert(*key, backend(0));
        }
        for step in plan_all(&wanted, &actual) {
            kernel.take(&step);
            actual.commit(&step);
        }
        prop_assert_eq!(&actual, &wanted);
        kernel.tables.loose_backends.clear();
        prop_assert_eq!(kernel, Kernel::new(&wanted));
        prop_assert!(plan_all(&wanted, &actual).is_empty());
    }

    #[test]
    fn what_may_follow_a_missed_step_is_safe_and_the_next_plan_makes_the_rest(
        wanted in tables(), actual in tables(), failing in 0usize..10, taken_percent in 0usize..100
    ) {
        let mut kernel = Kernel::new(&actual);
        let first = plan_all(&wanted, &actual);
        let mut missed: Vec<&Step> = Vec::new();
        for (place, step) in first.iter().enumerate() {
            if !missed.iter().all(|missed| step.may_follow_missed(missed)) {
                missed.push(step);
            } else if place == failing {
                kernel.take(&part(step, taken_percent));
                missed.push(step);
            } else {
                kernel.take(step);
            }
        }
        let backends = Tables::of_backends(kernel.backends.clone().into_iter().collect());
        let mut actual = Tables {
            lists: backends.lists,
            loose_backends: backends.loose_backends,
            ..kernel.tables.clone()
        };
        for step in plan_all(&wanted, &actual) {
            kernel.take(&step);
            actual.commit(&step);
        }
        prop_assert_eq!(actual, wanted);
    }

    #[test]
    fn a_plan_for_some_keys_changes_nothing_else(wanted in tables(), actual in tables()) {
        let keys = wanted.frontends.keys().take(1).copied().map(Key::Frontend);
        let plan = plan(keys.collect(), &wanted, &actual);
        let touched: usize = plan.iter().map(|step| step.extent().1).sum();
        prop_assert!(touched <= 1);
    }
}

#[test]
fn lists_with_a_gap_are_loose_and_are_removed() {
    let entry = |slot| (BackendKey { list_id: 9, slot }, backend(1));
    let mut actual = Tables::of_backends(vec![entry(0), entry(2)]);
    assert_eq!(actual.loose_backends.len(), 2);
    let plan = plan_all(&Tables::default(), &actual);
    assert!(matches!(&plan[..], [Step::Backends(Delete(keys))] if keys.len() == 2));
    for step in &plan {
        actual.commit(step);
    }
    assert_eq!(actual, Tables::default());
}
