//! The parts of the agent that its tasks share, in the order in which they are opened.

use std::sync::{Arc, Mutex};

use clustermesh_client::Client;
use clustermesh_ebpf::{AttachMode, Datapath, Takeover};
use clustermesh_process::tls::CertificateEnds;
use prometheus_client::registry::Registry;
use rtnetlink::Handle;
use tracing::{info, warn};

use super::features::FEATURES;
use crate::base::config::Config;
use crate::base::state::StateFiles;
use crate::contract::lifecycle::Setup;
use crate::contract::node::Node;
use crate::control::conditions::ConditionMetrics;
use crate::control::servers;
use crate::egress::EgressFeature;
use crate::encryption::EncryptionFeature;
use crate::endpoints::readiness::Prober;
use crate::endpoints::{DelQueue, Endpoints};
use crate::kernel::counters::DatapathCounters;
use crate::kernel::host::{self, HostPair, Underlay};
use crate::kernel::reduced;
use crate::netlink;
use crate::policy::PolicyFeature;

/// Everything that the main loop needs. Each of the other tasks gets the node, and few of them more. Clones share it.
#[derive(Clone)]
pub(super) struct Handles {
    pub(super) node: Node,
    pub(super) datapath: Arc<Mutex<Datapath>>,
    /// For the main loop alone. Each task has its own connection, because the kernel refuses a second list while it still
    /// writes the first (`EBUSY`).
    pub(super) netlink: Handle,
    /// How programs are attached.
    pub(super) attach_mode: &'static str,
    /// True if the start found programs of an earlier build, which run on other maps.
    pub(super) layout_changed: bool,
    pub(super) endpoints: Arc<Endpoints>,
    /// Features for whose devices the main loop attaches programs, or whose state it needs in reduced mode.
    pub(super) encryption: Arc<EncryptionFeature>,
    pub(super) egress: Arc<EgressFeature>,
    pub(super) policy: Arc<PolicyFeature>,
    pub(super) prober: Arc<Prober>,
    pub(super) queue: Arc<DelQueue>,
    pub(super) client: Client,
    pub(super) condition_metrics: ConditionMetrics,
}

impl Handles {
    /// Takes over the programs, maps and state files of an earlier run, or creates them. Then opens the features.
    pub(super) async fn open(config: Config, registry: &mut Registry) -> anyhow::Result<Self> {
        let files = Arc::new(StateFiles::open(&config.state_dir)?.with_spare_in(&config.run_dir));
        if files
            .facts()?
            .is_some_and(|facts| facts.is_chained != config.chaining.enabled)
        {
            anyhow::bail!(
                "chaining.enabled has changed since this node was set up. Run `clustermesh-node cleanup` with the earlier \
                 setting, then start the agent again"
            );
        }
        let handle = netlink::connect()?;
        host::ensure_tunnel_address(&handle, &config).await?;
        let underlay = Underlay::find(&handle, &config, &[]).await?;
        let mut options = config.datapath();
        options.nat64 = crate::nat64::Nat64::prefix(&config).is_some();
        options.vm = crate::map_sizes::stored(&config);
        let reduced::Opened {
            datapath,
            takeover,
            cause,
        } = reduced::open(&config, &options, &handle).await?;
        let attach_mode = match (&cause, options.attach_mode) {
            (None, AttachMode::Tcx) => "tcx",
            (None, AttachMode::Clsact) => "clsact",
            (Some(cause), _) => {
                warn!(cause, missing = ?reduced::MISSING, "this machine works in reduced mode, without eBPF programs");
                "no programs"
            }
        };
        info!(?takeover, attach_mode, underlay = ?underlay.addresses, pod_mtu = underlay.pod_mtu, "kernel state opened");
        let maps = datapath.maps().clone();
        let datapath = Arc::new(Mutex::new(datapath));
        registry.register_collector(Box::new(DatapathCounters(maps.clone())));
        registry.register_collector(Box::new(CertificateEnds::new(config.tls_files())));
        let endpoints = Arc::new(Endpoints::open(
            Arc::clone(&files),
            maps.clone(),
            Arc::clone(&datapath),
            netlink::connect()?,
            config.machine.clone(),
        )?);
        let pods = endpoints.watch();
        let node = Node::new(Arc::new(config), files, maps, underlay, pods, registry);
        node.signals.reduced.send_replace(cause);
        let prober = Arc::new(Prober::new(node.config.probe_interval_ms));
        let client = Client::new(&node.config.client())?;
        servers::restore(&node, &client);
        let mut setup = Setup {
            node: &node,
            endpoints: &endpoints,
            prober: &prober,
            client: &client,
            registry,
        };
        for feature in FEATURES {
            (feature.open)(&mut setup).await?;
        }
        let policy = node.features.get::<PolicyFeature>()?;
        let layout_changed = matches!(takeover, Takeover::LayoutChanged { .. });
        // The programs of an earlier layout go on enforcing the policies.
        if !layout_changed {
            policy.close_pods_in_new_maps()?;
        }
        Ok(Self {
            datapath,
            netlink: handle,
            attach_mode,
            layout_changed,
            endpoints,
            encryption: node.features.get()?,
            egress: node.features.get()?,
            policy,
            prober,
            queue: Arc::new(DelQueue::new(node.config.queue_dir())),
            client,
            condition_metrics: ConditionMetrics::register(registry),
            node,
        })
    }

    /// Returns whether the kernel takes no programs, so that routes carry the packets.
    pub(super) fn is_reduced(&self) -> bool {
        self.node.signals.reduced.borrow().is_some()
    }

    /// Creates the devices between the host and its pods, or to other nodes where the kernel takes no programs.
    pub(super) async fn ensure_devices(&self) -> anyhow::Result<HostPair> {
        if self.is_reduced() {
            host::ensure_tunnel_device(&self.netlink, self.node.config.tunnel_port).await
        } else {
            let pair = host::ensure_pair(&self.netlink, self.node.config.forwards()).await?;
            self.encryption.limit_segments();
            Ok(pair)
        }
    }
}
