//! Encryption as a feature of the agent.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_api::v1::{Hello, ReportApplied};
use clustermesh_encryption::userspace::udp::segments_per_call;
use clustermesh_node_core::endpoints::cni::{CniError, code};
use clustermesh_process::Drain;

use super::handles::{DeviceSignals, Handles};
use super::keys::{KEY_FILE, NEXT_KEY_FILE};
use super::metrics::{DeviceMetrics, FaultMetrics};
use super::relay::{self, RelayMetrics};
use super::strict_mode::{self, MESH_FILE, MeshGuard};
use super::{Encryption, remove_devices, task};
use crate::base::config::Config;
use crate::base::config::encryption::Switch;
use crate::contract::feature::{Admission, Feature, Ports};
use crate::contract::lifecycle::{Lifecycle, Setup, Uninstall};
use crate::contract::node::Node;
use crate::netlink;

/// Time that CNI ADD waits for strict mode.
const GUARD_WAIT: Duration = Duration::from_secs(5);

/// WireGuard between nodes, its relays, and strict mode.
pub struct EncryptionFeature {
    node: Node,
    /// Keys and devices; `None` if nothing is encrypted.
    pub devices: Option<Arc<Encryption>>,
    /// `None` without strict mode.
    pub guard: Option<Arc<MeshGuard>>,
    /// Channels to and from the main loop.
    pub signals: DeviceSignals,
    faults: FaultMetrics,
    device_metrics: DeviceMetrics,
    relay_metrics: RelayMetrics,
}

impl EncryptionFeature {
    /// Returns the limit of segments in a GSO packet, so that the device in user space takes it in one call.
    #[must_use]
    pub fn segments_max(&self) -> Option<u32> {
        let mtu = self.node.signals.underlay.borrow().wireguard_mtu;
        let mtu = usize::try_from(mtu).unwrap_or(usize::MAX);
        self.devices.as_ref().map(|_| segments_per_call(mtu))
    }
}

#[tonic::async_trait(?Send)]
impl Lifecycle for EncryptionFeature {
    // Without the programs, the host would answer packets that the devices still decrypt, and quote them in clear.
    const UNINSTALLS_FIRST: bool = true;

    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        let node = setup.node.clone();
        let underlay = node.signals.underlay.borrow().clone();
        Ok(Self {
            devices: Encryption::start(&node.config, &underlay, &netlink::connect()?).await?,
            guard: MeshGuard::open(node.clone())?,
            signals: DeviceSignals::default(),
            faults: FaultMetrics::register(setup.registry),
            device_metrics: DeviceMetrics::register(setup.registry),
            relay_metrics: RelayMetrics::register(setup.registry),
            node,
        })
    }

    async fn uninstall(host: &Uninstall<'_>) -> anyhow::Result<()> {
        remove_devices(host.netlink).await
    }

    fn paths(config: &Config) -> Vec<PathBuf> {
        [KEY_FILE, NEXT_KEY_FILE, MESH_FILE]
            .map(|name| config.state_dir.join(name))
            .into()
    }
}

#[tonic::async_trait]
impl Feature for EncryptionFeature {
    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()> {
        if let Some(encryption) = self.devices.clone() {
            let handles = Handles {
                node: self.node.clone(),
                encryption,
                netlink: netlink::connect()?,
                signals: self.signals.clone(),
                faults: self.faults.clone(),
                metrics: self.device_metrics.clone(),
            };
            drain.spawn("wireguard", task::run(handles, drain.clone()));
        }
        let (node, metrics) = (self.node.clone(), self.relay_metrics.clone());
        drain.spawn_finite(
            "relay",
            relay::run(node, self.devices.clone(), metrics, drain.clone()),
        );
        if let Some(guard) = self.guard.clone() {
            drain.spawn("strict-mode", strict_mode::run(guard, drain.clone()));
        }
        Ok(())
    }

    async fn admit<'a>(&'a self, pod: &mut Admission<'a>) -> Result<(), CniError> {
        if let Some(guard) = &self.guard
            && !guard.wait_ready(GUARD_WAIT).await
        {
            return Err(CniError::new(
                code::TRY_AGAIN_LATER,
                "strict mode is not in force yet: the node does not know the mesh's addresses",
                "it learns them from the first complete list of records, or has them from an earlier run; \
                 see `clustermesh-node status`",
            ));
        }
        pod.segments_max = self.segments_max();
        Ok(())
    }

    fn ports(&self, ports: &mut Ports) {
        let settings = &self.node.config.encryption;
        ports.tcp.extend(&settings.control_ports);
        // Key rotation also uses the next port.
        ports
            .udp
            .extend([settings.port, settings.port.saturating_add(1)]);
    }

    fn hello(&self, hello: &mut Hello) {
        hello.wireguard = self.devices.as_ref().map(|devices| devices.announcement());
    }

    fn report(&self, report: &mut ReportApplied) {
        report.encryption = self.devices.as_ref().map(|of| of.report().summary());
        let settings = &self.node.config.encryption;
        let sending = report.sending.get_or_insert_default();
        sending.encryption = settings.mode.name().to_owned();
        sending.strict = settings.strict;
        for (cluster, switch) in &settings.clusters {
            sending
                .clusters
                .insert(cluster.clone(), *switch == Switch::On);
        }
    }
}
