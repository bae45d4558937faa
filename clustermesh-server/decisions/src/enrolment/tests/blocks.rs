//! Thousands of machines share the default ranges with nodes.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::ControlFlow;
use std::sync::Arc;

use clustermesh_api::ledger::Owner;
use clustermesh_rpc::v1::Hello;

use super::*;
use crate::allocate::{is_preempted, plan_pod_cidrs, pod_cidr_usage};
use crate::claims::plan_hello_from;
use crate::test_support::hello;
use crate::{BlockIndex, ClusterIndex, IdentityUsage, MapReader};

/// Has an index as the server's reader does, and counts the records that planners read.
struct Indexed {
    records: MapReader,
    index: ClusterIndex,
    reads: Cell<usize>,
}

impl Indexed {
    fn commit<T>(&mut self, plan: Plan<T>) -> T {
        for (key, value) in plan.txn.writes() {
            self.index.apply(key, value.as_deref());
        }
        self.records.apply(plan.txn.writes().clone());
        plan.result
    }
}

impl Reader for Indexed {
    fn revision(&self) -> i64 {
        self.records.revision()
    }

    fn get(&self, key: &[u8]) -> Option<Kv> {
        self.reads.set(self.reads.get() + 1);
        self.records.get(key)
    }

    fn scan(&self, prefix: &[u8], visit: &mut dyn FnMut(Kv) -> ControlFlow<()>) {
        self.records.scan(prefix, &mut |kv| {
            self.reads.set(self.reads.get() + 1);
            visit(kv)
        });
    }

    fn identity_usage(&self) -> Arc<IdentityUsage> {
        self.index.identity_usage()
    }

    fn blocks(&self) -> Arc<BlockIndex> {
        self.index.blocks()
    }

    fn addresses_of(&self, node: &str) -> BTreeSet<IpAddr> {
        self.index.addresses_of(node)
    }

    fn nodes_at(&self, _: &str, address: IpAddr) -> BTreeSet<String> {
        self.index.nodes_at(address)
    }
}

#[test]
fn five_thousand_machines_leave_room_for_nodes_and_the_last_costs_as_much_as_the_second() {
    // A token's last use also writes a receipt, whatever the number of machines.
    let Lab {
        settings,
        reader,
        now_unix_ms,
    } = lab(5_001);
    let mut store = Indexed {
        index: ClusterIndex::of("c1", &reader),
        records: reader,
        reads: Cell::new(0),
    };
    let mut costs = BTreeSet::new();
    for number in 0..5_000 {
        let name = format!("vm-{number}");
        let address = format!("172.16.{}.{}", number / 250, number % 250 + 1);
        let plan = plan_redeem(&store, &settings, &asked(&name, &name), now_unix_ms).unwrap();
        store.commit(plan);
        let (hello, seen) = (hello(&name, &address), address.parse().ok());
        let plan = plan_hello_from(&store, &settings, &hello, seen).unwrap();
        store.commit(plan);
        // The first one also allocates the identity that all share.
        costs.extend((number > 0).then_some(store.reads.take()));
    }
    assert_eq!(costs.len(), 1, "{costs:?}");
    plan_revoke_machine(&store, &settings, "vm-7").unwrap();
    assert!(store.reads.get() < 100, "{}", store.reads.get());
    assert_eq!(pod_cidr_usage(&store, &settings), (79, 256));
    assert_eq!(
        store.records.list(b"cilium/state/identities/v1/id/").len(),
        1
    );
}

fn block(lab: &mut Lab, name: &str, held: &[&str]) -> String {
    let held = Vec::from_iter(held.iter().map(|cidr| cidr.parse().unwrap()));
    let plan = plan_pod_cidrs(&lab.reader, &lab.settings, name, &held).unwrap();
    commit(&mut lab.reader, plan).v4.unwrap().to_string()
}

fn joined(names: &[&str]) -> Lab {
    let mut lab = lab(9);
    for name in names {
        join(&mut lab, &asked(name, name)).unwrap();
    }
    lab
}

#[test]
fn a_large_block_of_an_earlier_release_stays_and_a_freed_one_is_used_again() {
    let mut lab = joined(&["old", "a", "b", "c"]);
    for held in [&["10.1.255.0/24"][..], &[]] {
        assert_eq!(block(&mut lab, "old", held), "10.1.255.0/24");
    }
    assert_eq!(block(&mut lab, "a", &["10.1.255.4/30"]), "10.1.254.252/30");
    assert_eq!(block(&mut lab, "b", &[]), "10.1.254.248/30");
    let plan = plan_revoke_machine(&lab.reader, &lab.settings, "a").unwrap();
    commit(&mut lab.reader, plan);
    assert_eq!(block(&mut lab, "c", &[]), "10.1.254.252/30");
}

#[test]
fn machines_of_one_transaction_get_different_blocks() {
    let lab = joined(&["a", "b"]);
    let mut batch = Draft::new(&lab.reader);
    let found = ["a", "b", "a"].map(|name| {
        let plan = plan_pod_cidrs(&batch, &lab.settings, name, &[]).unwrap();
        batch.absorb(plan.txn);
        plan.result.v4.unwrap().to_string()
    });
    let [first, second] = ["10.1.255.252/30", "10.1.255.248/30"];
    assert_eq!(found, [first, second, first]);
}

#[test]
fn after_a_restore_no_block_overlaps_a_reserved_one_of_another_size() {
    let mut lab = joined(&["vm"]);
    let lost = ["10.1.255.0/24", "10.1.0.8/30"];
    let lost = lost.map(|cidr| (cidr.to_owned(), Owner::Node(cidr).id()));
    lab.reserve("n1", lost.into());
    assert_eq!(block(&mut lab, "vm", &[]), "10.1.254.252/30");
    assert_eq!(block(&mut lab, "node", &[]), "10.1.1.0/24");
}

#[test]
fn in_a_full_range_a_node_displaces_the_fewest_machines() {
    let names = ["a", "b", "c"];
    let mut lab = joined(&names);
    lab.settings.pod_cidrs[0] = "10.1.0.0/23".parse().unwrap();
    for (name, host, held) in [
        ("a", 1, "10.1.1.0/30"),
        ("b", 2, "10.1.0.0/30"),
        ("c", 3, "10.1.0.4/30"),
    ] {
        let address = format!("192.0.2.{host}");
        let hello = Hello {
            pod_cidrs_held: vec![held.to_owned()],
            ..hello(name, &address)
        };
        let plan = plan_hello_from(&lab.reader, &lab.settings, &hello, address.parse().ok());
        commit(&mut lab.reader, plan.unwrap());
        lab.connect(name);
    }
    assert_eq!(block(&mut lab, "node", &[]), "10.1.1.0/24");
    let displaced = names.map(|name| is_preempted(&lab.reader, &lab.settings, name));
    assert_eq!(displaced, [true, false, false]);
    assert_eq!(block(&mut lab, "a", &[]), "10.1.0.252/30");
}
