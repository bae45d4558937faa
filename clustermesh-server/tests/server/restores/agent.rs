//! An agent, with its pods and its kernel's policy maps.

use std::collections::BTreeMap;
use std::net::IpAddr;

use clustermesh_api::etcd::mvcc::KeyValue;
use clustermesh_api::ledger::Ledger;
use clustermesh_api::manifest::PolicyType;
use clustermesh_core::{EventKind, State};
use clustermesh_node_core::decode::Decoder;
use clustermesh_node_core::kernel::tables::Tables;
use clustermesh_node_core::model::PolicyInputs;
use clustermesh_node_core::policy::{Attempt, PolicyTables, Room};
use clustermesh_node_core::progress::Position;
use clustermesh_node_core::records::WorkloadName;
use clustermesh_node_core::{
    ABSENCE_GRACE_MS, EncryptionSettings, IPCACHE_WANTED_MAX, Model, Observation, Settings,
    UnderlayPath,
};
use clustermesh_rpc::v1::AgentWatchRequest;
use clustermesh_server::mesh::agents::listing::{can_resume, fed_versions, is_rolled_back};

pub(super) struct Agent {
    pub(super) pod_cidr: String,
    pub(super) is_present: bool,
    /// The identity of each pod.
    pub(super) pods: BTreeMap<String, u32>,
    model: Model,
    ledger: Ledger,
    kernel: PolicyTables,
    has_position: bool,
    /// The store that the kernel's entries are from.
    held_store: Option<u64>,
    now_ms: u64,
}

impl Agent {
    pub(super) fn new(name: &str, address: IpAddr) -> Self {
        let settings = Settings {
            cluster: "c1".into(),
            cluster_id: 1,
            node: name.into(),
            underlay: vec![address],
            split: clustermesh_ebpf_abi::IdentitySplit::CLUSTERS_255,
            direct_routing: false,
            path_v4: Some(UnderlayPath::default()),
            path_v6: None,
            ipcache_wanted_max: IPCACHE_WANTED_MAX,
            encryption: EncryptionSettings::default(),
        };
        Self {
            pod_cidr: String::new(),
            is_present: true,
            pods: BTreeMap::new(),
            model: Model::new(settings, Tables::default()),
            ledger: Ledger::default(),
            kernel: PolicyTables::default(),
            has_position: false,
            held_store: None,
            now_ms: 0,
        }
    }

    /// As after a restart, the stream has no position, and the ledger comes from its file.
    pub(super) fn lose_position(&mut self) {
        self.ledger = Ledger::decode(&self.ledger.encode()).unwrap();
        self.has_position = false;
    }

    pub(super) fn request(&self) -> AgentWatchRequest {
        let ledger = self.ledger.report(true);
        AgentWatchRequest {
            store_id: if self.has_position {
                ledger.store_id
            } else {
                0
            },
            resume_after_revision: if self.has_position {
                ledger.revision
            } else {
                0
            },
            heartbeat: ledger.heartbeat.clone(),
            ledger: Some(ledger),
            ..AgentWatchRequest::default()
        }
    }

    /// Takes all records, and does a round. The policies are not compiled yet.
    pub(super) fn follow(&mut self, state: &State) {
        let (request, store_id, revision) = (self.request(), state.cluster_id(), state.revision());
        if is_rolled_back(state, &request) {
            self.held_store = Some(0);
        }
        if can_resume(state, &request) {
            for group in state
                .history(request.resume_after_revision, usize::MAX)
                .unwrap()
            {
                for event in &group.events {
                    self.take(&event.kv().to_key_value(), event.kind() == EventKind::Put);
                }
            }
        } else {
            self.ledger.begin_listing();
            self.model.observe(Observation::ListingBegins);
            if self.held_store.is_some_and(|held| held != store_id) {
                self.model.observe(Observation::NewStore(self.now_ms));
            }
            for version in fed_versions(state) {
                self.take(&version.to_key_value(), true);
            }
            self.model.observe(Observation::ListingEnds);
        }
        self.ledger.reach(store_id, revision);
        self.has_position = true;
        self.model.observe(Observation::Progress(
            "c1".into(),
            Position { store_id, revision },
        ));
        self.model.observe(Observation::Time(self.now_ms));
        let next = self
            .pods
            .keys()
            .filter_map(|pod| identity(&self.model, pod));
        let inputs = PolicyInputs {
            identities: self.pods.values().copied().chain(next).collect(),
            ..PolicyInputs::default()
        };
        if self.model.policy_inputs() != Some(&inputs) {
            self.model
                .observe(Observation::PolicyInputs(Box::new(inputs)));
        }
        self.round();
        if self.model.is_trusted() {
            self.held_store = Some(store_id);
        }
    }

    fn take(&mut self, kv: &KeyValue, is_put: bool) {
        self.ledger.take(kv, is_put);
        let decoder = Decoder::new("c1".into(), clustermesh_api::IdentitySplit::Clusters255);
        let change = decoder
            .decode(&kv.key, is_put.then_some(&kv.value[..]))
            .unwrap();
        self.model.observe(Observation::Record(change));
    }

    fn round(&mut self) {
        for step in &self.model.plan() {
            self.model.commit(step);
        }
        self.model.finish();
    }

    /// One pass of the policy compiler, if one is due. Pods then get the identities of their Workloads.
    pub(super) fn compile(&mut self) {
        let (job, policies) = (self.model.policy_job(), self.model.policies());
        if self.model.policies_written() < job.version {
            let mut wanted = policies
                .compile(&job.own, Room::OF_KERNEL, &self.kernel.blocks)
                .tables;
            wanted.keep(
                &self.model.retained().valid(policies, &self.kernel),
                |own| job.kept.contains(&own),
            );
            self.kernel = wanted;
            self.model
                .observe(Observation::PoliciesWritten(self.model.policy_mark(true)));
            self.round();
        }
        for (pod, number) in &mut self.pods {
            *number = identity(&self.model, pod).unwrap_or(*number);
        }
    }

    pub(super) fn pass_grace(&mut self) {
        self.now_ms += ABSENCE_GRACE_MS;
    }

    /// Whether `status --wait` would count this node as done.
    pub(super) fn reports(&self, state: &State) -> bool {
        let applied = self.model.applied().get("c1");
        applied
            .is_some_and(|at| at.store_id == state.cluster_id() && at.revision >= state.revision())
    }

    pub(super) fn allows(&self, own: u32, other: u32) -> bool {
        let attempt = Attempt {
            direction: PolicyType::Ingress,
            own,
            other,
            protocol: 6,
            port: 80,
        };
        self.kernel.passes(&attempt, IpAddr::from([10, 1, 0, 4]))
    }
}

fn identity(model: &Model, pod: &str) -> Option<u32> {
    let name = WorkloadName {
        namespace: "shop".into(),
        name: pod.into(),
    };
    model.workload(&name)?.identity
}
