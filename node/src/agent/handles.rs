//! The parts of the agent that its tasks share, in the order in which they are opened.

use std::sync::{Arc, Mutex};

use clustermesh_client::Client;
use clustermesh_ebpf::{AttachMode, Datapath, Takeover};
use clustermesh_encryption::link::set_segments_max;
use clustermesh_process::tls::CertificateEnds;
use prometheus_client::registry::Registry;
use rtnetlink::Handle;
use tracing::{info, warn};

use super::features::FEATURES;
use crate::base::config::Config;
use crate::base::state::StateFiles;
use crate::contract::lifecycle::Setup;
use crate::contract::node::Node;
use crate::control::stream::Sinks;
use crate::control::workloads::Workloads;
use crate::egress::EgressFeature;
use crate::encryption::EncryptionFeature;
use crate::endpoints::readiness::Prober;
use crate::endpoints::{DelQueue, Endpoints};
use crate::kernel::counters::DatapathCounters;
use crate::kernel::host::{self, HostPair, Underlay};
use crate::kernel::reduced;
use crate::netlink;
use crate::policy::PolicyFeature;

/// The kernel's state as the start has found it.
pub(super) struct Kernel {
    netlink: Handle,
    datapath: Datapath,
    /// True if programs of an earlier build run on other maps.
    pub(super) layout_changed: bool,
    attach_mode: &'static str,
    underlay: Underlay,
    /// Why the kernel takes no programs; `None` = it does.
    cause: Option<String>,
}

impl Kernel {
    /// Takes over programs and maps of an earlier run, or creates them.
    ///
    /// # Errors
    /// The kernel refused something, or the underlay is unusable.
    pub(super) async fn open(config: &Config) -> anyhow::Result<Self> {
        let handle = netlink::connect()?;
        host::ensure_tunnel_address(&handle, config).await?;
        let underlay = Underlay::find(&handle, config, &[]).await?;
        let options = config.datapath();
        let attach_mode = match options.attach_mode {
            AttachMode::Tcx => "tcx",
            AttachMode::Clsact => "clsact",
        };
        let reduced::Opened {
            datapath,
            takeover,
            cause,
        } = reduced::open(config, &options, &handle).await?;
        let attach_mode = match &cause {
            Some(cause) => {
                warn!(cause, missing = ?reduced::MISSING, "this machine works in reduced mode, without kernel programs");
                "no programs"
            }
            None => attach_mode,
        };
        info!(?takeover, attach_mode, underlay = ?underlay.addresses, pod_mtu = underlay.pod_mtu, "kernel state opened");
        Ok(Self {
            netlink: handle,
            datapath,
            layout_changed: matches!(takeover, Takeover::LayoutChanged { .. }),
            attach_mode,
            underlay,
            cause,
        })
    }
}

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
    pub(super) endpoints: Arc<Endpoints>,
    pub(super) workloads: Arc<Workloads>,
    /// Features for whose devices the main loop attaches programs, or whose state it needs in reduced mode.
    pub(super) encryption: Arc<EncryptionFeature>,
    pub(super) egress: Arc<EgressFeature>,
    pub(super) policy: Arc<PolicyFeature>,
    pub(super) prober: Arc<Prober>,
    pub(super) queue: Arc<DelQueue>,
    pub(super) client: Client,
}

impl Handles {
    /// Reads the state that an earlier run has left, and enters the metrics into `registry`.
    ///
    /// # Errors
    /// The state folder or a kernel map cannot be read or written, or the server's settings are unusable.
    pub(super) async fn open(
        config: Arc<Config>,
        files: Arc<StateFiles>,
        kernel: Kernel,
        registry: &mut Registry,
    ) -> anyhow::Result<Self> {
        let maps = kernel.datapath.maps().clone();
        let datapath = Arc::new(Mutex::new(kernel.datapath));
        let counters = Box::new(DatapathCounters(maps.clone()));
        registry
            .sub_registry_with_prefix("clustermesh_node")
            .register_collector(counters);
        registry.register_collector(Box::new(CertificateEnds::new(config.client().tls)));
        let endpoints = Arc::new(Endpoints::open(
            Arc::clone(&files),
            maps.clone(),
            Arc::clone(&datapath),
            netlink::connect()?,
            config.machine.clone(),
        )?);
        let node = Node::new(
            config,
            files,
            maps,
            kernel.underlay,
            endpoints.watch(),
            registry,
        );
        node.signals.reduced.send_replace(kernel.cause);
        let prober = Arc::new(Prober::new(node.config.probe_interval_ms));
        let client = Client::new(&node.config.client())?;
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
        Ok(Self {
            datapath,
            netlink: kernel.netlink,
            attach_mode: kernel.attach_mode,
            endpoints,
            workloads: Arc::new(Workloads::open(&node)?),
            encryption: node.features.get()?,
            egress: node.features.get()?,
            policy: node.features.get()?,
            prober,
            queue: Arc::new(DelQueue::new(node.config.queue_dir())),
            client,
            node,
        })
    }

    /// Returns whether the kernel takes no programs, so that routes carry the packets.
    pub(super) fn is_reduced(&self) -> bool {
        self.node.signals.reduced.borrow().is_some()
    }

    /// Creates the devices between the host and its pods, or to other nodes where the kernel takes no programs.
    ///
    /// # Errors
    /// The kernel refused them.
    pub(super) async fn ensure_devices(&self) -> anyhow::Result<HostPair> {
        if self.is_reduced() {
            host::ensure_tunnel_device(&self.netlink, self.node.config.tunnel_port).await
        } else {
            let pair = host::ensure_pair(&self.netlink, self.node.config.machine.is_none()).await?;
            self.limit_segments();
            Ok(pair)
        }
    }

    /// Keeps the host's packets into the mesh as short as the WireGuard device takes them in one piece, as those of pods are.
    fn limit_segments(&self) {
        let segments = self.encryption.segments_max().unwrap_or(u16::MAX.into());
        if let Err(error) = set_segments_max(host::HOST_DEVICE, segments) {
            warn!(%error, "cannot limit the segments of the host's packets; its encrypted connections may be slower");
        }
    }

    /// Returns the places where the records go.
    pub(super) fn sinks(&self) -> Sinks {
        Sinks {
            node: self.node.clone(),
            workloads: Arc::clone(&self.workloads),
            endpoints: Arc::clone(&self.endpoints),
        }
    }
}
