//! Everything that tests of single tasks need: the kernel's real maps, without a server or a network.

use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};

use clustermesh_client::Client;
use clustermesh_ebpf::abi::IdentitySplit;
use clustermesh_ebpf::{AttachMode, Datapath, Maps, Options};
use clustermesh_node_core::change::Change;
use clustermesh_node_core::endpoints::ipam::Attachment;
use clustermesh_node_core::progress::Position;
use clustermesh_node_core::records::NodeRecord;
use clustermesh_node_core::{IPCACHE_WANTED_MAX, Model, Observation, Settings, UnderlayPath};
use futures_util::FutureExt as _;
use prometheus_client::registry::Registry;
use tokio::runtime::Runtime;

use crate::agent::{FEATURES, parse_config};
use crate::base::config::Config;
use crate::base::state::{NodeFacts, Sidecar, StateFiles, StoredEndpoint, StoredEndpoints};
use crate::contract::lifecycle::Setup;
use crate::contract::node::Node;
use crate::egress::EgressFeature;
use crate::endpoints::Endpoints;
use crate::endpoints::readiness::Prober;
use crate::health::HealthFeature;
use crate::kernel::host::Underlay;
use crate::kernel::maps::read_tables;
use crate::lb::LbFeature;
use crate::netlink;
use crate::policy::PolicyFeature;

/// Largest packet to another node of [`Fixture::add_node`], bytes.
pub const PATH_BYTES: u16 = 1_450;

/// An agent without its tasks: node `n1` of cluster `a`.
pub struct Fixture {
    pub node: Node,
    pub health: Arc<HealthFeature>,
    pub lb: Arc<LbFeature>,
    pub policy: Arc<PolicyFeature>,
    pub egress: Arc<EgressFeature>,
    datapath: Arc<Mutex<Datapath>>,
    _bpffs: Bpffs,
    _dir: tempfile::TempDir,
    /// For tests that have none.
    _runtime: Option<Runtime>,
}

impl Deref for Fixture {
    type Target = Node;

    fn deref(&self) -> &Node {
        &self.node
    }
}

/// A BPF file system of its own.
struct Bpffs(PathBuf);

impl Bpffs {
    fn mount(at: &Path) -> Self {
        std::fs::create_dir(at).unwrap();
        let mut mount = Command::new("mount");
        assert!(
            mount
                .args(["-t", "bpf", "none"])
                .arg(at)
                .status()
                .unwrap()
                .success()
        );
        Self(at.to_owned())
    }
}

impl Drop for Bpffs {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

impl Fixture {
    /// Creates an agent with these settings below `[encryption]`; empty: no encryption. The listing of its model is complete and empty.
    pub fn new(encryption: &str) -> Self {
        let has_none = tokio::runtime::Handle::try_current().is_err();
        let runtime = has_none.then(|| Runtime::new().unwrap());
        let entered = runtime.as_ref().map(|runtime| runtime.handle().enter());
        let dir = tempfile::tempdir().unwrap();
        let bpffs = Bpffs::mount(&dir.path().join("bpf"));
        let run_dir = dir.path().join("run");
        let encryption = if encryption.is_empty() {
            "mode = 'off'"
        } else {
            encryption
        };
        let config = parse_config(&format!(
            "node = \"n1\"\ncluster = \"a\"\nrun_dir = {run_dir:?}\n[server]\nendpoints = [\"http://127.0.0.1:2379\"]\n[encryption]\n{encryption}\n"
        ))
        .unwrap();
        let options = Options {
            bpffs: bpffs.0.clone(),
            attach_mode: AttachMode::detect(),
            cgroup: None,
            nat64: false,
            balances_packets: true,
            map_scale: 1,
            vm: None,
            srv6: false,
        };
        let (datapath, _) = Datapath::open(&options).unwrap();
        let maps = datapath.maps().clone();
        let files = Arc::new(StateFiles::open(&dir.path().join("state")).unwrap());
        let datapath = Arc::new(Mutex::new(datapath));
        let netlink = netlink::connect().unwrap();
        let endpoints = Endpoints::open(
            Arc::clone(&files),
            maps.clone(),
            Arc::clone(&datapath),
            netlink,
            None,
        );
        let endpoints = Arc::new(endpoints.unwrap());
        let client = Client::new(&config.client()).unwrap();
        // Features open without encryption, which would start a device.
        let (mut plain, registry) = (config.clone(), &mut Registry::default());
        plain.encryption = Default::default();
        plain.encryption.mode = crate::base::config::encryption::Mode::Off;
        let mut node = Node::new(
            Arc::new(plain),
            files,
            maps,
            underlay(),
            endpoints.watch(),
            registry,
        );
        let mut setup = Setup {
            node: &node,
            endpoints: &endpoints,
            prober: &Arc::new(Prober::new(1_000)),
            client: &client,
            registry,
        };
        for feature in FEATURES {
            (feature.open)(&mut setup).now_or_never().unwrap().unwrap();
        }
        node.reconciler.start(model(&config, &node.maps)).unwrap();
        node.features
            .get::<PolicyFeature>()
            .unwrap()
            .start_compiler()
            .unwrap();
        node.config = Arc::new(config);
        drop(entered);
        Self {
            health: node.features.get().unwrap(),
            lb: node.features.get().unwrap(),
            policy: node.features.get().unwrap(),
            egress: node.features.get().unwrap(),
            node,
            datapath,
            _bpffs: bpffs,
            _dir: dir,
            _runtime: runtime,
        }
    }

    /// Opens endpoints that an earlier run has left. Must be called on a runtime.
    pub fn endpoints(&self, stored: &StoredEndpoints) -> Arc<Endpoints> {
        self.files.store_endpoints(stored).unwrap();
        let endpoints = Endpoints::open(
            Arc::clone(&self.files),
            self.maps.clone(),
            Arc::clone(&self.datapath),
            netlink::connect().unwrap(),
            self.config.machine.clone(),
        );
        Arc::new(endpoints.unwrap())
    }

    /// Adds node `nNUMBER` of the own cluster, with addresses that contain its number.
    pub fn add_node(&self, number: u8) {
        let record = NodeRecord {
            underlay: vec![[192, 0, 2, number].into()],
            health: vec![[10, 1, number, 2].into()],
            pod_cidrs: vec![format!("10.1.{number}.0/24").parse().unwrap()],
            ..NodeRecord::default()
        };
        self.put_node(number, Some(Box::new(record)));
    }

    /// Removes a node as if its record was deleted.
    pub fn remove_node(&self, number: u8) {
        self.put_node(number, None);
    }

    fn put_node(&self, number: u8, node: Option<Box<NodeRecord>>) {
        let change = Change::Node {
            cluster: "a".into(),
            name: format!("n{number}").into(),
            node,
        };
        self.apply(change);
    }

    /// Sends a record.
    pub fn apply(&self, change: Change) {
        self.reconciler.observe(Observation::Record(change));
    }

    /// Lists a new, empty store.
    pub fn lose_store(&self) {
        self.reconciler.observe_all(vec![
            Observation::ListingBegins,
            Observation::NewStore(0),
            Observation::ListingEnds,
        ]);
    }

    /// Waits for a round, for the compiler and for the state files. Returns false if the kernel lacks something.
    pub fn round(&self) -> bool {
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .build()
                    .unwrap();
                runtime.block_on(self.policy.catch_up());
            });
        });
        self.files.flush();
        !self.reconciler.has_missed()
            && self.reconciler.read(|now| now.has_policies_in_force()) != Some(false)
    }

    /// Marks the own cluster's records as complete.
    pub fn know_all(&self) {
        self.know_up_to(1);
    }

    /// The same, as of that revision.
    pub fn know_up_to(&self, revision: i64) {
        let position = Position {
            store_id: 1,
            revision,
        };
        self.reconciler
            .observe(Observation::Progress("a".into(), position));
    }

    /// Returns the server's facts about this node.
    pub fn facts() -> NodeFacts {
        NodeFacts {
            cluster_id: 1,
            max_connected_clusters: 255,
            pod_cidr_v4: Some("10.1.1.0/24".parse().unwrap()),
            pod_cidr_v6: None,
            is_chained: false,
            pod_networks: Vec::new(),
            cluster_pod_cidrs: vec!["10.1.0.0/16".parse().unwrap()],
            service_cidrs: vec!["10.101.0.0/16".parse().unwrap()],
        }
    }
}

/// Returns a pod of namespace `shop` without an address.
pub fn stored_pod(name: &str) -> StoredEndpoint {
    StoredEndpoint {
        attachment: Attachment {
            container_id: name.to_owned(),
            ifname: "eth0".to_owned(),
        },
        namespace: "shop".to_owned(),
        name: name.to_owned(),
        pod_uid: String::new(),
        netns: String::new(),
        addresses: Vec::new(),
        identity: 70_000,
        host_interface: String::new(),
        ifindex: 9,
        host_mac: [0; 6],
        pod_mac: [0; 6],
        mtu: 1_450,
        network: String::new(),
        is_chained: false,
        is_limited: false,
        host_ports: Vec::new(),
        sidecar: Sidecar::default(),
    }
}

fn path() -> UnderlayPath {
    UnderlayPath {
        egress_ifindex: 2,
        mtu_bytes: PATH_BYTES,
        encrypted_mtu_bytes: PATH_BYTES - 60,
    }
}

fn underlay() -> Underlay {
    Underlay {
        devices: Vec::new(),
        names: Vec::new(),
        has_bridge: false,
        addresses: vec![[192, 0, 2, 1].into()],
        device_address: None,
        path_v4: Some(path()),
        path_v6: None,
        pod_mtu: PATH_BYTES.into(),
        pod_mtu_v6: PATH_BYTES.into(),
        wireguard_mtu: 1_440,
    }
}

fn model(config: &Config, maps: &Maps) -> Model {
    let settings = Settings {
        ipcache_wanted_max: IPCACHE_WANTED_MAX,
        cluster: "a".into(),
        cluster_id: 1,
        node: "n1".into(),
        underlay: vec![[192, 0, 2, 1].into()],
        split: IdentitySplit::CLUSTERS_255,
        direct_routing: false,
        path_v4: Some(path()),
        path_v6: None,
        encryption: config.encryption.for_model(),
    };
    let mut model = Model::new(settings, read_tables(maps).unwrap());
    model.begin_listing();
    model.end_listing();
    model
}
