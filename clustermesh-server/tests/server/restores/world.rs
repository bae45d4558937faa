//! The steps of one run, and the invariants.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use clustermesh_api::etcd::rpc::CompactionRequest;
use clustermesh_api::manifest::ManifestKind;
use clustermesh_api::records::SessionState;
use clustermesh_core::pb::proposal::Command;
use clustermesh_decisions::ClusterSettings;
use clustermesh_decisions::allocate::{Settling, connected_nodes};
use clustermesh_decisions::claims::{plan_hello, plan_session};
use clustermesh_decisions::manifests::plan_apply;
use clustermesh_rpc::v1::Hello;
use clustermesh_server::config::ClusterConfig;
use clustermesh_server::mesh::agents::listing::has_lost;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::agent::Agent;
use super::server::{Entry, SETTLE_MS, Server, empty_disk};
use super::{Fix, Violation};

const STEPS: usize = 50;
const NODES_MAX: usize = 5;
const ROLES: usize = 3;
const CLUSTER: &str = "name = 'c1'\nid = 1\npod_cidr_v4 = ['10.1.0.0/23', '10.7.0.0/20']\nservice_cidr_v4 = '10.96.0.0/24'";

pub(super) struct World {
    random: StdRng,
    settings: ClusterSettings,
    now_ms: i64,
    server: Server,
    backups: Vec<Vec<Entry>>,
    agents: Vec<Agent>,
    /// The operator's files, by kind and name.
    manifests: BTreeMap<String, Value>,
    /// The label `role` of each pod.
    roles: BTreeMap<String, String>,
    /// Pods, with each role that their policy has ever admitted.
    admitted: BTreeSet<(String, String)>,
    /// Nothing is deleted, so each number keeps its first owner.
    owners: BTreeMap<String, String>,
    violations: BTreeSet<Violation>,
    trace: Vec<String>,
}

fn object(kind: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": "clustermesh.io/v1", "kind": kind, "metadata": {"name": name, "namespace": "shop"}, "spec": spec})
}

fn pools() -> [Value; 2] {
    let pools = [
        (
            "LoadBalancerIPPool",
            json!({"addresses": ["198.51.100.0/24"]}),
        ),
        ("EgressIPPool", json!({"cidrs": ["203.0.113.0/24"]})),
    ];
    pools.map(|(kind, spec)| json!({"apiVersion": "clustermesh.io/v1", "kind": kind, "metadata": {"name": "pool"}, "spec": spec}))
}

impl World {
    pub(super) fn run(seed: u64, without: &'static [Fix]) -> (BTreeSet<Violation>, Vec<String>) {
        Fix::leave_out(without);
        let settings = toml::from_str::<ClusterConfig>(CLUSTER)
            .unwrap()
            .settings()
            .unwrap();
        let mut world = Self {
            random: StdRng::seed_from_u64(seed),
            server: Server::start(empty_disk(1), &settings, 0),
            settings,
            now_ms: 0,
            backups: Vec::new(),
            agents: Vec::new(),
            manifests: BTreeMap::new(),
            roles: BTreeMap::new(),
            admitted: BTreeSet::new(),
            owners: BTreeMap::new(),
            violations: BTreeSet::new(),
            trace: Vec::new(),
        };
        world.backups.push(world.server.disk.clone());
        world.connect(0);
        for _ in 0..STEPS {
            world.step();
            world.follow_all();
        }
        Fix::leave_out(&[]);
        (world.violations, world.trace)
    }

    fn below(&mut self, count: usize) -> usize {
        self.random.random_range(0..count)
    }

    fn present(&self) -> Vec<usize> {
        (0..self.agents.len())
            .filter(|node| self.agents[*node].is_present)
            .collect()
    }

    fn step(&mut self) {
        let node = self.below(self.agents.len());
        match self.below(20) {
            0..=1 => {
                self.trace.push(format!("backup {}", self.backups.len()));
                self.backups.push(self.server.disk.clone());
            }
            2..=4 => self.restart_server(),
            5..=7 if !self.agents[node].is_present => _ = self.connect(node),
            5..=7 if self.present().len() > 1 => {
                self.trace.push(format!("n{node} is absent"));
                self.agents[node].is_present = false;
            }
            8 => self.apply_all_again(),
            _ => self.change(),
        }
    }

    fn change(&mut self) {
        self.now_ms += 1;
        let (node, name) = (self.below(self.agents.len()), format!("o{}", self.now_ms));
        match self.below(8) {
            0 if self.agents.len() < NODES_MAX => _ = self.connect(self.agents.len()),
            1 => {
                let spec = json!({"type": "LoadBalancer", "selector": {"role": "0"}, "ports": [{"name": "http", "port": 80, "targetPort": 80}]});
                self.apply(object("Service", &name, spec));
            }
            2 => {
                let spec = json!({"destinationCIDRs": ["100.64.0.0/24"], "gateways": [{"node": format!("n{node}"), "pool": "pool"}]});
                self.apply(object("EgressGatewayPolicy", &format!("n{node}"), spec));
            }
            3..=5 if self.agents[node].is_present => self.start_pod(node, name),
            _ if self.roles.is_empty() => {}
            _ => {
                let index = self.below(self.roles.len());
                let pod = self.roles.keys().nth(index).cloned().unwrap();
                self.apply_policy(&pod);
            }
        }
    }

    fn start_pod(&mut self, node: usize, name: String) {
        let (mut workload, role) = (
            object("Workload", &name, json!({})),
            self.below(ROLES).to_string(),
        );
        workload["metadata"]["labels"] = json!({"name": name, "role": role});
        if let Some(identity) = self.apply(workload) {
            self.trace.push(format!(
                "{name} starts on n{node} with role {role} as {identity}"
            ));
            self.apply_policy(&name);
            self.roles.insert(name.clone(), role);
            // CNI ADD returns only when the pod's policies are in force.
            let agent = &mut self.agents[node];
            agent.pods.insert(name, identity);
            agent.follow(&self.server.state);
            agent.compile();
        }
    }

    fn apply_policy(&mut self, pod: &str) {
        let role = self.below(ROLES).to_string();
        let from = json!({"podSelector": {"matchLabels": {"role": role}}});
        let mut policy = object(
            "NetworkPolicy",
            pod,
            json!({"podSelector": {"matchLabels": {"name": pod}}, "ingress": [{"from": [from]}]}),
        );
        policy["apiVersion"] = "networking.k8s.io/v1".into();
        self.trace.push(format!("{pod} admits role {role}"));
        self.admitted.insert((pod.to_owned(), role));
        self.apply(policy);
    }

    /// Returns the identity of a Workload, and `None` for whatever has to wait.
    fn apply(&mut self, manifest: Value) -> Option<u32> {
        let needs_pool = manifest["kind"] == "Service" || manifest["kind"] == "EgressGatewayPolicy";
        let all = pools()
            .into_iter()
            .filter(|_| needs_pool)
            .chain([manifest.clone()]);
        let all = Vec::from_iter(all.map(|one| Bytes::from(one.to_string())));
        let plan = plan_apply(&self.server.reader(), &self.settings, &all, self.now_ms).unwrap();
        let outcome = self.server.commit(plan)?.pop()?;
        let name = outcome.name;
        if outcome.identity != 0 {
            self.own("identity", outcome.identity.to_string(), &name);
        }
        for (kind, address) in ["VIP", "LoadBalancer address"]
            .into_iter()
            .zip(outcome.addresses)
        {
            self.own(kind, address, &name);
        }
        if let Some(address) = self.stored(
            ManifestKind::EgressGatewayPolicy,
            &name,
            "/status/gateways/0/addresses/0",
        ) {
            self.own("egress address", address, &name);
        }
        self.manifests
            .insert(format!("{} {name}", outcome.kind), manifest);
        Some(outcome.identity)
    }

    fn stored(&self, kind: ManifestKind, name: &str, pointer: &str) -> Option<String> {
        let kv = self.server.state.get(&kind.key("shop", name).to_bytes())?;
        let record: Value = serde_json::from_slice(&kv.value).unwrap();
        Some(record.pointer(pointer)?.as_str()?.to_owned())
    }

    /// The operator repairs the store. Later the nodes stop retaining records, and history is compacted.
    fn apply_all_again(&mut self) {
        self.trace
            .push("all manifests are applied again".to_owned());
        for manifest in self.manifests.clone().into_values() {
            self.apply(manifest);
        }
        self.follow_all();
        for node in self.present() {
            self.agents[node].pass_grace();
        }
        if self.below(2) == 0 {
            let request = CompactionRequest {
                revision: self.server.state.revision(),
                physical: false,
            };
            self.trace.push("compaction".to_owned());
            self.server
                .append(Entry::Command(Box::new(Command::Compact(request))));
        }
    }

    /// A session and a stream begin. Returns whether the server has taken a ledger.
    fn connect(&mut self, node: usize) -> bool {
        let (name, address) = (format!("n{node}"), format!("192.0.2.{}", node + 1));
        let hello = Hello {
            node: name.clone(),
            underlay_addresses: vec![address.clone()],
            pod_cidrs_held: Vec::from_iter(self.agents.get(node).map(|of| of.pod_cidr.clone())),
            ..Hello::default()
        };
        let plan = plan_hello(&self.server.reader(), &self.settings, &hello).unwrap();
        let Some(cidrs) = self.server.commit(plan) else {
            return false;
        };
        let plan = plan_session(
            &self.server.reader(),
            &name,
            SessionState::Connected,
            "run",
            15,
            self.now_ms,
        );
        self.server.commit(plan);
        if node == self.agents.len() {
            self.agents
                .push(Agent::new(&name, address.parse().unwrap()));
        }
        let (cidr, has_restarted) = (cidrs.v4.unwrap().to_string(), self.below(4) == 0);
        self.trace.push(format!(
            "{name} connects with {cidr}; restarted: {has_restarted}"
        ));
        self.own("pod CIDR", cidr.clone(), &name);
        let agent = &mut self.agents[node];
        (agent.pod_cidr, agent.is_present) = (cidr, true);
        if has_restarted {
            agent.lose_position();
        }
        let request = agent.request();
        let is_taken = has_lost(&self.server.state, &request);
        if is_taken {
            self.server.reserve(&name, &request, self.now_ms);
        }
        self.follow(node);
        is_taken
    }

    /// The present agents return within a second, and other requests come between them.
    fn restart_server(&mut self) {
        self.now_ms += 1;
        let (backup, store_id) = (
            self.below(self.backups.len()),
            self.now_ms.unsigned_abs() + 1,
        );
        let mut copy = self.backups[backup].clone();
        let (what, disk) = match self.below(5) {
            0 => ("restart".to_owned(), self.server.disk.clone()),
            1 => ("wipe".to_owned(), empty_disk(store_id)),
            2 => {
                copy.push(Entry::Restore(store_id));
                (format!("restore of backup {backup}"), copy)
            }
            _ => (format!("rollback to backup {backup}"), copy),
        };
        self.trace.push(what);
        self.server = Server::start(disk, &self.settings, self.now_ms);
        let (mut returning, mut absent) = (self.present(), connected_nodes(&self.server.reader()));
        let (known, mut settling, mut ms) = (absent.len(), Settling::new(SETTLE_MS), 0);
        for agent in &mut self.agents {
            agent.is_present = false;
        }
        while !returning.is_empty() {
            self.server.is_settled = settling.is_over(ms, known, absent.len());
            self.change();
            let node = returning.swap_remove(self.below(returning.len()));
            if self.connect(node) {
                settling.note_ledger();
            }
            absent.retain(|name| *name != format!("n{node}"));
            ms += 200;
        }
        self.server.is_settled = true;
    }

    fn follow_all(&mut self) {
        for node in 0..self.agents.len() {
            if self.agents[node].is_present {
                self.follow(node);
            } else {
                self.check(node);
            }
        }
    }

    fn follow(&mut self, node: usize) {
        self.agents[node].follow(&self.server.state);
        self.check(node);
        self.agents[node].compile();
        self.check(node);
        assert!(
            self.agents[node].reports(&self.server.state),
            "n{node} is stuck: {:#?}",
            self.trace
        );
    }

    fn own(&mut self, kind: &'static str, number: String, owner: &str) {
        let first = self
            .owners
            .entry(number.clone())
            .or_insert_with(|| owner.to_owned());
        if first != owner && self.violations.insert(Violation::TwoOwners(kind)) {
            self.trace.push(format!(
                "VIOLATION: {first} and {owner} have the {kind} {number}"
            ));
        }
    }

    fn check(&mut self, node: usize) {
        let agent = &self.agents[node];
        let reports = agent.is_present && agent.reports(&self.server.state);
        for (pod, own) in &agent.pods {
            let stored = self.stored(
                ManifestKind::NetworkPolicy,
                pod,
                "/spec/ingress/0/from/0/podSelector/matchLabels/role",
            );
            for (client, other) in self.agents.iter().flat_map(|of| &of.pods) {
                let (role, is_allowed) = (&self.roles[client], agent.allows(*own, *other));
                // A node cannot admit a pod of which neither it nor the store knows.
                let is_known = || {
                    self.server
                        .state
                        .get(format!("cilium/state/identities/v1/id/{other}").as_bytes())
                        .is_some()
                };
                let violation =
                    if is_allowed && !self.admitted.contains(&(pod.clone(), role.clone())) {
                        Violation::Opened
                    } else if reports
                        && stored
                            .as_ref()
                            .is_some_and(|stored| is_allowed != (stored == role))
                        && (is_allowed || is_known())
                    {
                        Violation::NotEnforced
                    } else {
                        continue;
                    };
                if self.violations.insert(violation) {
                    self.trace.push(format!("VIOLATION: {violation:?} on n{node}, from {client} to {pod}; allowed: {is_allowed}"));
                }
            }
        }
    }
}
