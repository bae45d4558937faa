//! Decides the next calls to the cloud and writes to the store. It keeps nothing that a new controller could not find again.
//!
//! The order for a node: inspect its machine, reserve a pod CIDR (`Pending`), wait until it connects from that machine
//! (`Ready`), assign, record. For a deleted Node: `Releasing`, wait until its session has ended, unassign, free the pod CIDR.

mod floating;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use clustermesh_api::manifest::{CloudInterface, CloudNodeSpec, CloudPhase, StoredCloudNode};
use clustermesh_cloud::{Assigned, Error, Machine, Subnet, overlaps};
use ipnetwork::IpNetwork;

pub use super::retries::Problem;
use super::retries::{Retries, Subject, is_transient};
use super::world::{KubeNode, World};

/// Failovers that are under way at once, and as many other calls. During an outage it is one of each.
pub const CALLS_MAX: usize = 8;
/// A machine is listed again after so long, because others may change it.
pub const REFRESH_MS: u64 = 300_000;
/// A change may show so much later if its call has failed, or was an earlier controller's.
pub const LATE_MS: u64 = 60_000;
/// A floating address stays assigned for so long after its object has gone. A new store lacks all objects at first.
pub const FLOATING_GRACE_MS: u64 = 60_000;

/// The addresses that the controller manages.
#[derive(Clone, Debug)]
pub struct Ranges {
    /// The cluster's pod CIDR.
    pub pods: IpNetwork,
    /// Egress and LoadBalancer addresses.
    pub floating: Vec<IpNetwork>,
    /// A node's pod CIDR must lie in one of the configured subnets.
    pub has_subnets: bool,
    /// The provider keeps the first and last addresses of those.
    pub has_reserved_ends: bool,
}

/// A call to the cloud.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    /// The node that needs it.
    pub node: String,
    /// The providerID of the machine; empty for [`Action::Subnets`].
    pub machine: String,
    /// The operation.
    pub action: Action,
}

/// The operation of a [`Call`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Lists the configured subnets.
    Subnets,
    /// Lists the machine.
    Inspect,
    /// The same for a machine whose listing is only old.
    Refresh,
    /// Assigns a pod CIDR.
    Assign(IpNetwork),
    /// Takes everything within these prefixes from the machine.
    Unassign(Vec<IpNetwork>),
    /// The same, as the last call for a CloudNode.
    Release(Vec<IpNetwork>),
    /// Moves a floating address here, from these machines.
    Move(IpAddr, Vec<String>),
}

/// The result of a [`Call`].
#[derive(Clone, Debug)]
pub enum Answer {
    /// For [`Action::Subnets`].
    Subnets(Vec<Subnet>),
    /// For calls that end with a listing.
    Listed(Assigned),
    /// For the others.
    Done,
}

/// A change of the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    /// Applies the node's CloudNode.
    Record(CloudNodeSpec),
    /// Deletes it.
    Forget {
        /// The node's own record goes too, which frees the pod CIDR.
        with_node: bool,
    },
}

/// The next steps.
#[derive(Debug, Default)]
pub struct Plan {
    /// By node, in order. The next plan must see their outcome.
    pub writes: Vec<(String, Write)>,
    /// Each needs [`Planner::answered`].
    pub calls: Vec<Call>,
    /// All that is wrong now, by node.
    pub problems: BTreeMap<String, BTreeSet<Problem>>,
}

#[derive(Debug)]
struct Listing {
    machine: Machine,
    /// When the machine is listed again.
    due_ms: u64,
    /// The missing addresses are really missing. A plain listing may lag behind an assignment.
    is_settled: bool,
}

/// The state of one controller's time as leader.
#[derive(Debug)]
pub struct Planner {
    ranges: Ranges,
    subnets: Option<Vec<Subnet>>,
    /// By providerID.
    listings: BTreeMap<String, Listing>,
    /// The boot ID of each Node, as of the last plan.
    boots: BTreeMap<String, String>,
    running: Vec<Call>,
    retries: Retries,
    /// Nodes whose pod CIDR the cloud has taken back, with the times of the first and the last release.
    released: BTreeMap<String, (u64, u64)>,
    /// Since when each assigned floating address has had no object.
    orphans: BTreeMap<IpAddr, u64>,
    /// When the cloud has last refused to give a floating address to a machine, such as a full one.
    refusals: BTreeMap<(IpAddr, String), u64>,
}

impl Answer {
    /// Why a call has not done all its work.
    #[must_use]
    pub fn fault(outcome: &Result<Self, Error>) -> Option<&Error> {
        match outcome {
            Ok(Self::Listed(listed)) => listed.shortfall.as_ref(),
            other => other.as_ref().err(),
        }
    }
}

impl Call {
    fn subject(&self) -> Subject {
        match self.action {
            Action::Move(ip, _) => Subject::Address(ip),
            _ => Subject::Node(self.node.clone()),
        }
    }

    /// The backoffs that it shares with other calls, the widest first.
    fn gates(&self) -> &'static [Subject] {
        match self.action {
            Action::Subnets | Action::Inspect | Action::Refresh => &[Subject::Cloud],
            Action::Assign(_) | Action::Unassign(_) | Action::Release(_) => {
                &[Subject::Cloud, Subject::Changes]
            }
            Action::Move(..) => &[Subject::Failovers],
        }
    }

    fn machines(&self) -> impl Iterator<Item = &String> {
        let others = match &self.action {
            Action::Move(_, others) => &others[..],
            _ => &[],
        };
        others.iter().chain([&self.machine])
    }

    fn excludes(&self, other: &Self) -> bool {
        let is_shared = |machine| other.machines().any(|its| its == machine);
        self.subject() == other.subject() || self.machines().any(is_shared)
    }
}

impl Plan {
    fn complain(&mut self, node: &str, reason: &'static str, message: String) {
        let problems = self.problems.entry(node.to_owned()).or_default();
        problems.insert(Problem { reason, message });
    }

    fn call(&mut self, node: &str, machine: &str, action: Action) {
        let (node, machine) = (node.to_owned(), machine.to_owned());
        self.calls.push(Call {
            node,
            machine,
            action,
        });
    }
}

impl Planner {
    /// It knows nothing of the cloud yet.
    #[must_use]
    pub fn new(ranges: Ranges) -> Self {
        Self {
            ranges,
            subnets: None,
            listings: BTreeMap::new(),
            boots: BTreeMap::new(),
            running: Vec::new(),
            retries: Retries::default(),
            released: BTreeMap::new(),
            orphans: BTreeMap::new(),
            refusals: BTreeMap::new(),
        }
    }

    /// Returns the steps that are due. `world` must have a complete list of Nodes.
    pub fn plan(&mut self, world: &World, now_ms: u64) -> Plan {
        self.tidy(world, now_ms);
        let mut plan = Plan::default();
        self.want_floating(world, &mut plan);
        let names = BTreeSet::from_iter(world.nodes.keys().chain(world.records.keys())).into_iter();
        for name in &world.unreadable {
            let message = format!(
                "the controller cannot read the CloudNode, and leaves its addresses alone; upgrade it, or run `clustermesh delete \
                 cloudnode {name}`"
            );
            plan.complain(name, "CloudNodeUnreadable", message);
        }
        for name in names.filter(|name| !world.unreadable.contains(*name)) {
            let (node, record) = (world.node(name), world.records.get(name));
            let is_of = |node: &&KubeNode, record: &StoredCloudNode| {
                node.provider_id.is_empty() || node.provider_id == record.object.spec.provider_id
            };
            match (
                node.filter(|node| record.is_none_or(|record| is_of(node, record))),
                record,
            ) {
                (Some(node), _) => self.want_node(world, (name, node), now_ms, &mut plan),
                (None, Some(record)) => self.want_release(world, (name, record), now_ms, &mut plan),
                (None, None) => {}
            }
        }
        self.explain(&mut plan);
        self.choose_writes(world, now_ms, &mut plan);
        self.choose_calls(now_ms, &mut plan);
        plan
    }

    /// Takes the outcome of a call. A call that failed may have had its effect.
    pub fn answered(&mut self, call: &Call, outcome: Result<Answer, Error>, now_ms: u64) {
        self.running.retain(|running| running != call);
        match Answer::fault(&outcome) {
            Some(error) => self
                .retries
                .failed(call.subject(), call.gates(), error, now_ms),
            None => self.retries.succeeded(call.subject(), call.gates(), now_ms),
        }
        if let Action::Move(ip, _) = call.action {
            let key = (ip, call.machine.clone());
            match &outcome {
                Ok(_) => _ = self.refusals.remove(&key),
                Err(error) if !is_transient(error) => _ = self.refusals.insert(key, now_ms),
                Err(_) => {}
            }
        }
        if matches!(call.action, Action::Release(_)) && outcome.is_ok() {
            let times = self.released.entry(call.node.clone());
            times.or_insert((now_ms, now_ms)).1 = now_ms;
        }
        match (&call.action, outcome) {
            (_, Ok(Answer::Subnets(subnets))) => self.subnets = Some(subnets),
            (action, Ok(Answer::Listed(Assigned { machine, .. }))) => {
                if let Action::Move(ip, _) = action {
                    let all = self.listings.values_mut();
                    for interface in all.flat_map(|of| &mut of.machine.interfaces) {
                        interface
                            .prefixes
                            .retain(|prefix| *prefix != IpNetwork::from(*ip));
                    }
                }
                let due_ms = match self.listings.get(&call.machine) {
                    None => now_ms + LATE_MS,
                    Some(earlier) if earlier.due_ms > now_ms => earlier.due_ms,
                    Some(_) => now_ms + REFRESH_MS,
                };
                let listing = Listing {
                    machine,
                    due_ms,
                    is_settled: matches!(action, Action::Assign(_)),
                };
                self.listings.insert(call.machine.clone(), listing);
            }
            (Action::Assign(_), Err(error)) => {
                if let Some(listing) = self.listings.get_mut(&call.machine) {
                    listing.is_settled |= !is_transient(&error);
                }
            }
            (Action::Unassign(_) | Action::Release(_) | Action::Move(..), _) => {
                for machine in call.machines() {
                    self.listings.remove(machine);
                }
            }
            _ => {}
        }
    }

    /// Takes the server's refusal of a write.
    pub fn refused(&mut self, node: &str, message: String, now_ms: u64) {
        let reason = "CloudPodCIDRUnavailable";
        let subject = Subject::Record(node.to_owned());
        self.retries
            .raise(subject, Problem { reason, message }, true, now_ms);
    }

    fn tidy(&mut self, world: &World, now_ms: u64) {
        let used = BTreeSet::from_iter(world.machines());
        self.listings.retain(|machine, _| used.contains(machine));
        self.refusals
            .retain(|(ip, machine), _| world.floating.contains_key(ip) && used.contains(machine));
        self.boots.retain(|name, _| world.nodes.contains_key(name));
        for (name, node) in &world.nodes {
            let before = self.boots.insert(name.clone(), node.boot_id.clone());
            if before.is_some_and(|before| before != node.boot_id) {
                self.listings.remove(&node.provider_id);
            }
        }
        self.released.retain(|name, _| {
            let record = world.records.get(name);
            record.is_some_and(|record| record.object.spec.phase == CloudPhase::Releasing)
        });
        let listed = self.listings.values().flat_map(|of| of.machine.prefixes());
        let orphans = listed
            .map(|prefix| prefix.network())
            .filter(|ip| self.is_floating(*ip) && !world.floating.contains_key(ip));
        let since = |ip| (ip, self.orphans.get(&ip).copied().unwrap_or(now_ms));
        self.orphans = orphans.map(since).collect();
    }

    fn is_floating(&self, ip: IpAddr) -> bool {
        self.ranges.floating.iter().any(|range| range.contains(ip))
    }

    fn want_node(
        &self,
        world: &World,
        (name, node): (&str, &KubeNode),
        now_ms: u64,
        plan: &mut Plan,
    ) {
        let (id, record) = (&node.provider_id, world.records.get(name));
        if id.is_empty() {
            let message = "the Node has no providerID yet; check the cloud controller manager";
            return plan.complain(name, "CloudMachineUnknown", message.to_owned());
        }
        let Some(listing) = self.listings.get(id) else {
            return plan.call(name, id, Action::Inspect);
        };
        if self.ranges.has_subnets && self.subnets.is_none() {
            return plan.call(name, "", Action::Subnets);
        }
        let mut spec = self.describe(id, &listing.machine);
        let is_old = now_ms >= listing.due_ms;
        let member = world.members.get(name).cloned().unwrap_or_default();
        let is_proven = member.proven.is_some() && member.proven == spec.address();
        let ready = record.filter(|record| record.object.spec.phase == CloudPhase::Ready);
        if record.is_none()
            && !spec
                .address()
                .is_some_and(|ip| node.addresses.contains(&ip))
        {
            let message = format!(
                "the machine {id} does not have the Node's InternalIP; check the Node's providerID"
            );
            return plan.complain(name, "CloudMachineUnknown", message);
        }
        if record.is_none() && self.ranges.has_subnets && spec.subnets.is_empty() {
            let message =
                format!("no subnet of cloud.subnets serves the machine {id}; add one for its zone");
            return plan.complain(name, "CloudSubnetMissing", message);
        }
        if ready.is_some() || is_proven {
            spec.phase = CloudPhase::Ready;
        } else if member.is_connected {
            let message = format!(
                "the agent runs without cloud_addresses, or not on the machine {id}; restart its pod"
            );
            plan.complain(name, "CloudMachineUnknown", message);
        }
        // The cloud changes only for a node whose stored record is `Ready`, so that a release knows of it.
        let action = ready.and_then(|record| {
            let cidr = record.status.pod_cidr;
            let is_whole = listing.machine.has(cidr);
            if !is_whole && !listing.is_settled && spec.address() == record.object.spec.address() {
                spec.interfaces.clone_from(&record.object.spec.interfaces);
            }
            let is_stray = |prefix: &IpNetwork| match self.orphans.get(&prefix.network()) {
                Some(since_ms) => now_ms >= since_ms + FLOATING_GRACE_MS,
                // The agent has given up an earlier pod CIDR when it got this one.
                None => {
                    member.pod_cidr == Some(cidr)
                        && overlaps(*prefix, &[self.ranges.pods])
                        && !overlaps(*prefix, &[cidr])
                }
            };
            let strays = Vec::from_iter(listing.machine.prefixes().filter(is_stray));
            let unassign = (!strays.is_empty()).then_some(Action::Unassign(strays));
            unassign.or((!is_whole).then_some(Action::Assign(cidr)))
        });
        if let Some(action) = action.or(is_old.then_some(Action::Refresh)) {
            plan.call(name, id, action);
        }
        plan.writes.push((name.to_owned(), Write::Record(spec)));
    }

    fn describe(&self, id: &str, machine: &Machine) -> CloudNodeSpec {
        let serves = |subnet: &&Subnet| match &subnet.zone {
            Some(zone) => *zone == machine.zone,
            None => machine
                .interfaces
                .first()
                .is_some_and(|of| of.subnet.eq_ignore_ascii_case(&subnet.id)),
        };
        let cidrs = self
            .subnets
            .iter()
            .flatten()
            .filter(serves)
            .flat_map(|of| &of.cidrs);
        let subnets = Vec::from_iter(
            cidrs
                .copied()
                .filter(|cidr| overlaps(*cidr, &[self.ranges.pods])),
        );
        let ends = subnets.iter().filter(|_| self.ranges.has_reserved_ends);
        let interfaces = machine
            .interfaces
            .iter()
            .enumerate()
            .filter_map(|(index, of)| {
                (index == 0 || !of.prefixes.is_empty()).then_some(CloudInterface {
                    address: *of.addresses.first()?,
                    mac: of.mac,
                    gateway: of.gateway,
                    prefixes: of.prefixes.clone(),
                })
            });
        CloudNodeSpec {
            provider_id: id.to_owned(),
            reserved: ends
                .flat_map(|cidr| [cidr.network(), cidr.broadcast()])
                .collect(),
            // Routes lead to any subnet, and need no pod subnets.
            floating_subnet: machine
                .interfaces
                .first()
                .and_then(|primary| primary.network)
                .filter(|_| !subnets.is_empty()),
            subnets,
            interfaces: interfaces.collect(),
            ..CloudNodeSpec::default()
        }
    }

    /// The Node is gone or wants no addresses, or its name is another machine's now.
    fn want_release(
        &self,
        world: &World,
        (name, record): (&str, &StoredCloudNode),
        now_ms: u64,
        plan: &mut Plan,
    ) {
        let (spec, member) = (&record.object.spec, world.members.get(name));
        let is_connected = member.is_some_and(|member| member.is_connected);
        let with_node = member.is_some() && !is_connected;
        // An unfinished assignment may take effect after the release, so that is repeated.
        let (delivered, all) = record.delivered();
        let wait_ms = if delivered < all { LATE_MS } else { 0 };
        let released = self.released.get(name);
        let forget = (name.to_owned(), Write::Forget { with_node });
        if spec.phase == CloudPhase::Pending && spec.prefixes().next().is_none() {
            // The node has never proved that this is its machine, and the machine has nothing of ours.
            plan.writes.push(forget);
        } else if spec.phase != CloudPhase::Releasing {
            let phase = CloudPhase::Releasing;
            let spec = CloudNodeSpec {
                phase,
                ..spec.clone()
            };
            plan.writes.push((name.to_owned(), Write::Record(spec)));
        } else if is_connected && !world.nodes.contains_key(name) {
            // Its pods may still run.
        } else if released.is_some_and(|(first_ms, last_ms)| *last_ms >= first_ms + wait_ms) {
            plan.writes.push(forget);
        } else if released.is_none_or(|(first_ms, _)| now_ms >= first_ms + wait_ms) {
            let mut prefixes = vec![record.status.pod_cidr];
            if !world.machines().any(|id| *id == spec.provider_id) {
                prefixes.extend(&self.ranges.floating);
            }
            plan.call(name, &spec.provider_id, Action::Release(prefixes));
        }
    }

    /// Tells each node that waits for a call why that has not worked.
    fn explain(&self, plan: &mut Plan) {
        for call in &plan.calls {
            let outage = call.gates().iter().find_map(|of| self.retries.problem(of));
            let outage = outage.filter(|_| call.action != Action::Refresh);
            if let Some(problem) = self.retries.problem(&call.subject()).or(outage) {
                plan.problems
                    .entry(call.node.clone())
                    .or_default()
                    .insert(problem.clone());
            }
        }
    }

    fn choose_writes(&mut self, world: &World, now_ms: u64, plan: &mut Plan) {
        let mut writes = BTreeMap::from_iter(std::mem::take(&mut plan.writes));
        for (name, record) in world
            .records
            .iter()
            .filter(|(name, _)| plan.problems.contains_key(*name))
        {
            let unchanged = || Write::Record(record.object.spec.clone());
            writes.entry(name.clone()).or_insert_with(unchanged);
        }
        writes.retain(|name, write| {
            let Write::Record(spec) = write else {
                return true;
            };
            let problem = plan.problems.get(name).and_then(BTreeSet::first);
            spec.problem = problem.map(|of| of.message.clone()).unwrap_or_default();
            world
                .records
                .get(name)
                .is_none_or(|record| record.object.spec != *spec)
        });
        let calls = plan.calls.iter().chain(&self.running);
        let mut subjects = BTreeSet::from_iter(calls.clone().map(Call::subject));
        subjects.extend(calls.flat_map(Call::gates).cloned());
        self.retries.retain(now_ms, |subject| match subject {
            Subject::Record(name) => writes.contains_key(name),
            other => subjects.contains(other),
        });
        // After the loss of the store, a new node must not get a pod CIDR that the cloud delivers to an earlier one.
        let is_surveying = plan.calls.iter().any(|call| {
            let is_new = call.action == Action::Inspect && !world.records.contains_key(&call.node);
            is_new && !self.retries.is_stuck(&call.subject())
        });
        let is_fresh = |name: &String, write: &Write| {
            let has_none =
                |spec: &CloudNodeSpec| !spec.prefixes().any(|of| overlaps(of, &[self.ranges.pods]));
            !world.records.contains_key(name)
                && matches!(write, Write::Record(spec) if has_none(spec))
        };
        for (name, write) in writes {
            let subject = Subject::Record(name.clone());
            if let Some(problem) = self.retries.problem(&subject) {
                plan.complain(&name, problem.reason, problem.message.clone());
            }
            if now_ms >= self.retries.not_before_ms(&subject)
                && !(is_surveying && is_fresh(&name, &write))
            {
                plan.writes.push((name, write));
            }
        }
        plan.writes
            .sort_by_key(|(name, write)| is_fresh(name, write));
    }

    fn choose_calls(&mut self, now_ms: u64, plan: &mut Plan) {
        let mut wanted = std::mem::take(&mut plan.calls);
        let due_ms = |call: &Call| self.retries.not_before_ms(&call.subject());
        let is_open = |gate: &Subject| now_ms >= self.retries.not_before_ms(gate);
        wanted.retain(|call| now_ms >= due_ms(call) && call.gates().iter().all(is_open));
        // Failovers first, then whatever has waited longest, so that one faulty machine cannot hold up the others.
        wanted.sort_by_key(|call| {
            (
                !matches!(call.action, Action::Move(..)),
                call.action == Action::Refresh,
                due_ms(call),
            )
        });
        for call in wanted {
            let has_room = call.gates().iter().all(|gate| {
                let most = self.retries.problem(gate).map_or(CALLS_MAX, |_| 1);
                let behind = self.running.iter().filter(|of| of.gates().contains(gate));
                behind.count() < most
            });
            if has_room && !self.running.iter().any(|running| running.excludes(&call)) {
                self.running.push(call.clone());
                plan.calls.push(call);
            }
        }
    }
}
