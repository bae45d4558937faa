//! The planner of cloud addresses against a model of the cloud and the store, in virtual time.
#![expect(clippy::unwrap_used, reason = "a test fails there")]

#[path = "cloud/backoff.rs"]
mod backoff;
#[path = "cloud/zones.rs"]
mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use clustermesh_api::manifest::{CloudNodeStatus, CloudPhase, StoredCloudNode};
use clustermesh_cloud::{Assigned, Error, ErrorKind, Interface, Machine, overlaps};
use clustermesh_kubernetes::cloud::plan::{
    Action, Answer, Call, FLOATING_GRACE_MS, LATE_MS, Planner, Ranges, Write,
};
use clustermesh_kubernetes::cloud::world::{KubeNode, Member, RELEASE_LABEL, World};
use clustermesh_rpc::v1::{DeadNodes, MeshStatusResponse, NodeStatus, ReachabilityReport};
use ipnetwork::IpNetwork;
use proptest::prelude::*;
use serde_json::json;

const NAMES: u8 = 4;
const VIP: [u8; 4] = [192, 0, 2, 240];

/// Only one more than there are nodes, so that blocks are soon used again.
fn blocks() -> impl Iterator<Item = IpNetwork> {
    (0..=NAMES).map(|block| IpNetwork::new([10, 1, block, 0].into(), 26).unwrap())
}

fn parts(cidr: IpNetwork) -> impl Iterator<Item = IpNetwork> {
    cidr.iter()
        .step_by(16)
        .map(|ip| IpNetwork::new(ip, 28).unwrap())
}

/// A machine is named by its address.
fn address(machine: &str) -> IpAddr {
    machine.parse().unwrap()
}

fn planner() -> Planner {
    Planner::new(Ranges {
        pods: "10.1.0.0/16".parse().unwrap(),
        floating: vec!["192.0.2.240/28".parse().unwrap()],
        has_subnets: false,
        has_reserved_ends: false,
    })
}

#[derive(Clone, Debug)]
enum Step {
    Join(u8),
    Connect(u8),
    Disconnect(u8),
    Delete(u8),
    /// Sets or removes the label that releases the addresses.
    Label(u8, bool),
    Elect(Option<u8>),
    /// The controller plans, and dies after so many writes.
    Plan(Option<usize>),
    /// A call changes at most so many prefixes. Its answer is lost, or comes.
    Finish(usize, usize, bool),
    /// Calls under way have changed at most so many prefixes.
    Crash(usize),
    Wait(u64),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        2 => (0..NAMES).prop_map(Step::Join),
        4 => (0..NAMES).prop_map(Step::Connect),
        2 => (0..NAMES).prop_map(Step::Disconnect),
        1 => (0..NAMES).prop_map(Step::Delete),
        1 => (0..NAMES, any::<bool>()).prop_map(|(a, b)| Step::Label(a, b)),
        1 => prop::option::of(0..NAMES).prop_map(Step::Elect),
        10 => prop::option::weighted(0.1, 0..3_usize).prop_map(Step::Plan),
        10 => (0..8_usize, 0..6_usize, prop::bool::weighted(0.25)).prop_map(|(a, b, c)| Step::Finish(a, b, c)),
        1 => (0..6_usize).prop_map(Step::Crash),
        5 => (0..40_000_u64).prop_map(Step::Wait),
    ]
}

struct Model {
    planner: Planner,
    world: World,
    /// The machine of each assigned prefix.
    cloud: BTreeMap<IpNetwork, String>,
    running: Vec<Call>,
    machines: u8,
    now_ms: u64,
    /// Every call fails like this.
    outage: Option<Error>,
    /// If set, the outage hits only these calls.
    hits: Option<fn(&Call) -> bool>,
    calls: usize,
    /// Nodes with the reasons of their events.
    events: BTreeSet<(String, &'static str)>,
}

impl Model {
    fn new() -> Self {
        Self {
            planner: planner(),
            world: World::default(),
            cloud: BTreeMap::new(),
            running: Vec::new(),
            machines: 0,
            now_ms: 0,
            outage: None,
            hits: None,
            calls: 0,
            events: BTreeSet::new(),
        }
    }

    fn take(&mut self, step: &Step) {
        let name = |number: &u8| format!("n{number}");
        let world = &mut self.world;
        match step {
            // A Node that exists is replaced by one on another machine.
            Step::Join(node) => {
                self.machines += 1;
                let provider_id = format!("172.30.0.{}", self.machines);
                let addresses = vec![address(&provider_id)];
                let object = KubeNode {
                    provider_id,
                    addresses,
                    ..KubeNode::default()
                };
                world.nodes.insert(name(node), object);
            }
            Step::Connect(node) => self.connect(&name(node)),
            Step::Disconnect(node) => {
                world
                    .members
                    .entry(name(node))
                    .and_modify(|member| member.is_connected = false);
            }
            Step::Delete(node) => drop(world.nodes.remove(&name(node))),
            Step::Label(node, is_set) => {
                let label = is_set.then(|| (RELEASE_LABEL.0.into(), RELEASE_LABEL.1.into()));
                let node = world.nodes.entry(name(node));
                node.and_modify(|node| node.labels = label.into_iter().collect());
            }
            Step::Elect(node) => {
                world.floating = node
                    .iter()
                    .map(|node| (VIP.into(), [name(node)].into()))
                    .collect();
            }
            Step::Plan(writes) => self.plan(*writes),
            Step::Finish(which, changes, is_lost) if !self.running.is_empty() => {
                let call = self.running.remove(which % self.running.len());
                self.finish(&call, is_lost.then_some(*changes));
            }
            Step::Finish(..) => {}
            Step::Crash(changes) => {
                for call in std::mem::take(&mut self.running) {
                    self.finish(&call, Some(*changes));
                }
                self.planner = planner();
            }
            Step::Wait(ms) => self.now_ms += ms,
        }
        self.check();
    }

    /// As the server admits a node.
    fn connect(&mut self, name: &str) {
        let world = &mut self.world;
        if let Some((node, record)) = world.nodes.get(name).zip(world.records.get(name))
            && record.object.spec.address() == Some(node.addresses[0])
        {
            let member = Member {
                is_connected: true,
                proven: Some(node.addresses[0]),
                pod_cidr: Some(record.status.pod_cidr),
            };
            world.members.insert(name.to_owned(), member);
        }
    }

    fn plan(&mut self, dies_after: Option<usize>) {
        let plan = self.planner.plan(&self.world, self.now_ms);
        for (node, problems) in plan.problems {
            self.events.extend(
                problems
                    .iter()
                    .map(|problem| (node.clone(), problem.reason)),
            );
        }
        for call in plan.calls {
            assert!(
                self.running
                    .iter()
                    .all(|other| other.machine != call.machine),
                "{call:?}"
            );
            self.running.push(call);
        }
        for (name, write) in plan
            .writes
            .into_iter()
            .take(dies_after.unwrap_or(usize::MAX))
        {
            self.write(name, write);
        }
        if dies_after.is_some() {
            self.take(&Step::Crash(2));
        }
    }

    /// As the server does.
    fn write(&mut self, name: String, write: Write) {
        let World {
            records, members, ..
        } = &mut self.world;
        let spec = match write {
            Write::Record(spec) => spec,
            Write::Forget { with_node } => {
                records.remove(&name);
                members.retain(|member, _| !with_node || *member != name);
                return;
            }
        };
        let of_records = records
            .iter()
            .map(|(name, record)| (name, record.status.pod_cidr));
        let of_members = members
            .iter()
            .filter_map(|(name, member)| Some((name, member.pod_cidr?)));
        let given = BTreeMap::from_iter(of_records.chain(of_members));
        let free = || blocks().filter(|block| !given.values().any(|taken| taken == block));
        let listed = free().find(|block| spec.prefixes().any(|prefix| overlaps(prefix, &[*block])));
        let pod_cidr = given
            .get(&name)
            .copied()
            .or(listed)
            .or(free().next())
            .unwrap();
        let object =
            json!({"apiVersion": "", "kind": "", "metadata": {"name": name}, "spec": spec});
        let (object, status) = (
            serde_json::from_value(object).unwrap(),
            CloudNodeStatus { pod_cidr },
        );
        records.insert(name, StoredCloudNode { object, status });
    }

    /// With `lost_after`, the call changes at most so many prefixes, and fails.
    fn finish(&mut self, call: &Call, lost_after: Option<usize>) {
        self.calls += 1;
        if let Some(error) = self.outage.clone()
            && self.hits.is_none_or(|hits| hits(call))
        {
            return self.planner.answered(call, Err(error), self.now_ms);
        }
        let (id, most) = (&call.machine, lost_after.unwrap_or(usize::MAX));
        match &call.action {
            Action::Assign(cidr) => {
                for part in parts(*cidr).take(most) {
                    let holder = self.cloud.entry(part).or_insert_with(|| id.clone());
                    assert_eq!(holder, id, "{part} is given out twice");
                }
            }
            Action::Unassign(prefixes) | Action::Release(prefixes) => {
                let is_meant = |part: &IpNetwork| overlaps(*part, prefixes);
                for part in self.prefixes(id).into_iter().filter(is_meant).take(most) {
                    self.cloud.remove(&part);
                }
            }
            Action::Move(ip, _) if most > 0 => drop(self.cloud.insert((*ip).into(), id.clone())),
            _ => {}
        }
        let interface = Interface {
            id: id.clone(),
            mac: None,
            addresses: vec![address(id)],
            subnet: String::new(),
            network: None,
            gateway: None,
            prefixes: self.prefixes(id),
        };
        let machine = Machine {
            zone: String::new(),
            interfaces: vec![interface],
        };
        let outcome = match (&call.action, lost_after) {
            (_, Some(_)) => Err(Error::new(ErrorKind::Unavailable, "no answer")),
            (Action::Unassign(_) | Action::Release(_), _) => Ok(Answer::Done),
            _ => Ok(Answer::Listed(Assigned {
                machine,
                shortfall: None,
            })),
        };
        self.planner.answered(call, outcome, self.now_ms);
    }

    fn prefixes(&self, machine: &str) -> Vec<IpNetwork> {
        let own = self.cloud.iter().filter(|(_, holder)| *holder == machine);
        own.map(|(prefix, _)| *prefix).collect()
    }

    /// Pods get only addresses that the cloud delivers to their machine.
    fn check(&self) {
        let records = self.world.records.values();
        for record in records.filter(|record| record.object.spec.phase == CloudPhase::Ready) {
            let spec = &record.object.spec;
            for part in record.parts_on(&spec.interfaces[0]) {
                assert_eq!(self.cloud.get(&part), Some(&spec.provider_id), "{part}");
            }
        }
    }

    /// Time passes without further faults. Agents of Nodes connect, and the others end.
    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            for (name, member) in &mut self.world.members {
                let node = self.world.nodes.get(name);
                member.is_connected =
                    node.is_some_and(|node| member.proven == Some(node.addresses[0]));
            }
            (0..NAMES).for_each(|node| self.connect(&format!("n{node}")));
            self.plan(None);
            for call in std::mem::take(&mut self.running) {
                self.finish(&call, None);
            }
            self.take(&Step::Wait(1_000));
        }
    }

    /// Each Node has its whole pod CIDR, and the cloud has nothing else.
    fn assert_settled(&self) {
        let World {
            nodes,
            records,
            floating,
            ..
        } = &self.world;
        let mut nodes = nodes.clone();
        nodes.retain(|_, node| node.labels.is_empty());
        assert!(records.keys().eq(nodes.keys()), "{records:?}");
        let mut wanted = BTreeMap::new();
        for (name, record) in records {
            let spec = &record.object.spec;
            assert_eq!(
                (spec.phase, record.delivered(), &*spec.problem),
                (CloudPhase::Ready, (64, 64), "")
            );
            wanted.extend(
                parts(record.status.pod_cidr).map(|part| (part, nodes[name].provider_id.clone())),
            );
        }
        let vip = IpAddr::from(VIP);
        let holder = match floating
            .get(&vip)
            .map(|names| names.iter().find_map(|name| nodes.get(name)))
        {
            Some(Some(node)) => Some(node.provider_id.clone()),
            // It stays where it is while its node is missing.
            Some(None) => self.cloud.get(&vip.into()).cloned(),
            None => None,
        };
        wanted.extend(holder.map(|holder| (vip.into(), holder)));
        assert_eq!(self.cloud, wanted);
    }

    /// Plans until a call changes the cloud. The controller dies, and the call has had no effect yet.
    fn die_during_a_change(&mut self) -> Action {
        loop {
            self.plan(None);
            for call in std::mem::take(&mut self.running) {
                if matches!(call.action, Action::Assign(_) | Action::Move(..)) {
                    self.planner = planner();
                    return call.action;
                }
                self.finish(&call, None);
            }
            self.connect("n0");
            self.now_ms += 1_000;
        }
    }

    fn with_nodes(count: u8) -> Self {
        let mut model = Self::new();
        (0..count).for_each(|node| model.take(&Step::Join(node)));
        model.run(10);
        model.assert_settled();
        model
    }
}

proptest! {
    #[test]
    fn no_address_is_lost_or_given_out_twice(steps in prop::collection::vec(step(), 0..250)) {
        let mut model = Model::new();
        steps.iter().for_each(|step| model.take(step));
        model.run(240);
        model.assert_settled();
    }
}

#[test]
fn ten_minutes_without_the_cloud_cost_few_calls_and_no_address() {
    for kind in [
        ErrorKind::Unavailable,
        ErrorKind::Throttled,
        ErrorKind::Credentials,
    ] {
        let mut model = Model::with_nodes(2);
        (model.outage, model.calls) = (Some(Error::new(kind, "no")), 0);
        for step in [Step::Join(2), Step::Join(3), Step::Delete(1)] {
            model.take(&step);
        }
        model.run(600);
        assert!(model.calls <= 30, "{} calls", model.calls);
        for node in ["n1", "n2", "n3"] {
            assert!(
                model.events.contains(&(node.to_owned(), kind.reason())),
                "{:?}",
                model.events
            );
        }
        let kept = &model.world.records["n0"];
        assert_eq!(
            (kept.object.spec.phase, kept.delivered()),
            (CloudPhase::Ready, (64, 64))
        );
        assert!(
            model.world.records.contains_key("n1"),
            "its pod CIDR is free too early"
        );
        model.outage = None;
        model.run(45);
        model.assert_settled();
    }
}

#[test]
fn no_call_comes_before_the_pause_that_the_provider_asks_for() {
    let (mut model, mut error) = (Model::new(), Error::new(ErrorKind::Throttled, "no"));
    error.retry_after = Some(Duration::from_secs(90));
    model.outage = Some(error);
    model.take(&Step::Join(0));
    model.run(90);
    assert_eq!(model.calls, 1);
    model.run(1);
    assert_eq!(model.calls, 2);
}

#[test]
fn a_node_that_names_another_machine_changes_nothing_there() {
    let mut model = Model::with_nodes(1);
    let (before, stolen) = (model.cloud.clone(), model.world.nodes["n0"].clone());
    model.world.nodes.insert("thief".to_owned(), stolen);
    let member = Member {
        is_connected: true,
        proven: Some([172, 30, 0, 99].into()),
        pod_cidr: None,
    };
    model.world.members.insert("thief".to_owned(), member);
    model
        .world
        .floating
        .insert(VIP.into(), ["thief".to_owned()].into());
    model.plan(None);
    model.run(30);
    assert_eq!(
        model.world.records["thief"].object.spec.phase,
        CloudPhase::Pending
    );
    assert!(
        model
            .events
            .contains(&("thief".to_owned(), "CloudMachineUnknown"))
    );
    model.world.nodes.remove("thief");
    model.run(30);
    assert_eq!(model.cloud, before);
}

#[test]
fn a_machine_that_is_created_again_gets_its_addresses_at_once() {
    let mut model = Model::with_nodes(1);
    model.cloud.clear();
    model.world.nodes.get_mut("n0").unwrap().boot_id = "next".to_owned();
    for _ in 0..3 {
        model.plan(None);
        for call in std::mem::take(&mut model.running) {
            model.finish(&call, None);
        }
        model.now_ms += 1_000;
    }
    model.assert_settled();
}

#[test]
fn nodes_keep_their_addresses_when_the_store_is_lost() {
    let mut model = Model::new();
    for step in [Step::Join(3), Step::Join(2), Step::Elect(Some(3))] {
        model.take(&step);
        model.run(10);
    }
    let before = model.cloud.clone();
    model.world = World {
        nodes: model.world.nodes,
        ..World::default()
    };
    model.take(&Step::Crash(0));
    model.take(&Step::Join(0));
    model.run(FLOATING_GRACE_MS / 1_000 - 1);
    assert!(
        before
            .iter()
            .all(|(prefix, holder)| model.cloud.get(prefix) == Some(holder))
    );
    model.run(10);
    model.assert_settled();
}

#[test]
fn a_node_gets_a_load_balancer_address_only_if_it_may_hold_it_and_lives() {
    fn object<T: serde::de::DeserializeOwned>(spec: serde_json::Value) -> T {
        let status = json!({"addresses": {"192.0.2.240": "a"}});
        let object = json!({"apiVersion": "", "kind": "", "metadata": {"name": "a"}, "spec": spec, "status": status});
        serde_json::from_value(object).unwrap()
    }
    let (mut world, mut status) = (World::default(), MeshStatusResponse::default());
    for (name, role) in [("dead", "edge"), ("alive", "edge"), ("other", "worker")] {
        let labels = [("role".to_owned(), role.to_owned())].into();
        world.nodes.insert(
            name.to_owned(),
            KubeNode {
                labels,
                ..KubeNode::default()
            },
        );
        let dead = DeadNodes {
            nodes: vec!["dead".to_owned()],
            ..DeadNodes::default()
        };
        status.nodes.push(NodeStatus {
            node: name.to_owned(),
            won_addresses: vec!["192.0.2.240".to_owned(), "192.0.2.241".to_owned()],
            reachability: Some(ReachabilityReport {
                dead: Vec::from_iter((name != "dead").then_some(dead)),
                ..ReachabilityReport::default()
            }),
            ..NodeStatus::default()
        });
    }
    let pool = object(json!({"nodeSelector": {"matchLabels": {"role": "edge"}}}));
    world.see(&status, &[], (&[pool], &[object(json!({}))]));
    assert_eq!(
        world.floating,
        [(VIP.into(), ["alive".to_owned()].into())].into()
    );
}

#[test]
fn an_assignment_that_ends_after_its_node_is_deleted_is_taken_back() {
    let mut model = Model::new();
    model.take(&Step::Join(0));
    let Action::Assign(cidr) = model.die_during_a_change() else {
        panic!("no assignment");
    };
    let machine = model.world.nodes.remove("n0").unwrap().provider_id;
    model.run(20);
    model
        .cloud
        .extend(parts(cidr).map(|part| (part, machine.clone())));
    model.take(&Step::Join(1));
    model.run(LATE_MS / 1_000);
    model.assert_settled();
}

#[test]
fn a_move_that_ends_after_the_next_controller_has_looked_is_undone() {
    let mut model = Model::with_nodes(2);
    model.take(&Step::Elect(Some(0)));
    model.run(5);
    model.take(&Step::Elect(Some(1)));
    model.die_during_a_change();
    model.take(&Step::Elect(Some(0)));
    model.run(20);
    let machine = model.world.nodes["n1"].provider_id.clone();
    model.cloud.insert(IpAddr::from(VIP).into(), machine);
    model.run(LATE_MS / 1_000);
    model.assert_settled();
}

#[test]
fn a_cloud_node_that_does_not_decode_is_reported_and_not_replaced() {
    let mut model = Model::with_nodes(2);
    model.world.unreadable = std::mem::take(&mut model.world.records)
        .into_keys()
        .collect();
    model.take(&Step::Join(0));
    model.take(&Step::Delete(1));
    let calls = model.calls;
    model.run(10);
    assert!(model.world.records.is_empty() && model.calls == calls);
    for node in ["n0", "n1"] {
        assert!(
            model
                .events
                .contains(&(node.to_owned(), "CloudNodeUnreadable"))
        );
    }
}
