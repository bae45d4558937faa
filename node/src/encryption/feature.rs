//! Encryption as a feature of the agent.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::wireguard::{RELAY_NEEDS_ENCRYPTION, WIREGUARD_FAILS};
use clustermesh_ebpf::abi::WireTraffic;
use clustermesh_node_core::endpoints::cni::{CniError, code};
use clustermesh_process::Drain;
use clustermesh_process::files::temporary_of;
use clustermesh_relay::forwarder::feed::SOCKET;
use clustermesh_rpc::v1::{EncryptionStatusResponse, Hello, ReportApplied};
use prometheus_client::registry::Registry;
use tokio::sync::watch;
use tonic::Status;

use super::devices::{Encryption, remove_devices};
use super::keys::{KEY_FILE, NEXT_KEY_FILE};
use super::metrics::DeviceMetrics;
use super::nat_endpoints::NAT_ENDPOINTS_FILE;
use super::relay::{self, RelayMetrics};
use super::signals::DeviceSignals;
use super::strict_mode::{self, MESH_CHANGES_FILE, MESH_FILE, MeshGuard};
use super::{EncryptionFeature, exceptions, further_addresses, left_over, paths, task, verify};
use crate::base::config::Config;
use crate::base::threads;
use crate::contract::feature::{Admission, Feature, Ports, Round, Stage};
use crate::contract::findings::Findings;
use crate::contract::inputs::Topic;
use crate::contract::lifecycle::{Lifecycle, Setup, Uninstall};
use crate::contract::node::Node;
use crate::netlink;

/// Time that CNI ADD waits for strict mode.
const GUARD_WAIT: Duration = Duration::from_secs(5);

impl EncryptionFeature {
    fn new(
        node: Node,
        devices: Option<Arc<Encryption>>,
        registry: &mut Registry,
    ) -> anyhow::Result<Self> {
        let left_over = devices.is_none().then(left_over::find);
        Ok(Self {
            devices,
            guard: MeshGuard::open(node.clone())?,
            signals: DeviceSignals::default(),
            left_over: watch::Sender::new(left_over.unwrap_or_default()),
            has_size_limits: true.into(),
            exceptions: exceptions::ExceptionGuard::default(),
            findings: Findings::new(&node.inputs),
            device_metrics: DeviceMetrics::register(registry),
            relay_metrics: RelayMetrics::register(registry),
            node,
        })
    }

    fn devices(&self) -> Result<&Arc<Encryption>, Status> {
        self.devices.as_ref().ok_or_else(|| {
            Status::failed_precondition(
                "this node encrypts nothing: set encryption.mode in its configuration",
            )
        })
    }

    /// Answers `clustermesh encryption status`. A device that it cannot read goes into `found`.
    pub fn describe(
        &self,
        found: &mut Vec<Condition>,
    ) -> Result<EncryptionStatusResponse, clustermesh_ebpf::Error> {
        let config = &self.node.config;
        let mut report = self
            .devices
            .as_ref()
            .map(|devices| devices.report())
            .unwrap_or_default();
        if let Some(devices) = &self.devices
            && let Some(now) = self
                .node
                .reconciler
                .snapshot()
                .filter(|now| now.is_listed() && now.is_large_mesh())
        {
            threads::blocking(|| {
                match devices.read_all(&mut report) {
                    Ok(()) => report.set_nodes(now.wireguard_nodes()),
                    Err(error) => found.push(WIREGUARD_FAILS.raise("", error.to_string())),
                }
                report.read_sent(&self.node.maps)
            })?;
        }
        let mut response = report.to_message(&config.encryption);
        response.node.clone_from(&config.node);
        response.cluster.clone_from(&config.cluster);
        for (traffic, value) in self.node.maps.wire_traffic()? {
            match traffic {
                WireTraffic::EncryptedIn | WireTraffic::EncryptedOut => {
                    response.encrypted_bytes += value.bytes;
                }
                WireTraffic::ClearIn | WireTraffic::ClearOut => response.clear_bytes += value.bytes,
            }
        }
        Ok(response)
    }

    /// Asks for a key rotation, and returns the epoch of the new keys.
    pub fn rotate_keys(&self) -> Result<u32, Status> {
        self.devices()?.ask_for_change().ok_or_else(|| {
            Status::unavailable(
                "this node has no key yet that could be changed: try again in a moment",
            )
        })
    }

    /// Starts to check that traffic to each node is encrypted.
    pub fn verify(&self) -> Result<verify::Proofs, Status> {
        verify::begin(&self.node.reconciler, self.devices()?)
    }
}

#[tonic::async_trait(?Send)]
impl Lifecycle for EncryptionFeature {
    // Without the programs, the host would answer packets that the devices still decrypt, and quote them in clear.
    const UNINSTALLS_FIRST: bool = true;

    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        let node = setup.node.clone();
        let mtu = node.signals.underlay.borrow().wireguard_mtu;
        let devices = Encryption::start(&node.config, mtu).await?;
        Self::new(node, devices, setup.registry)
    }

    async fn uninstall(host: &Uninstall<'_>) -> anyhow::Result<()> {
        remove_devices(host.netlink).await?;
        netlink::delete_table(exceptions::TABLE).await?;
        Ok(netlink::delete_table(further_addresses::TABLE).await?)
    }

    fn paths(config: &Config) -> Vec<PathBuf> {
        let state = [
            KEY_FILE,
            NEXT_KEY_FILE,
            NAT_ENDPOINTS_FILE,
            MESH_FILE,
            MESH_CHANGES_FILE,
        ]
        .map(|name| config.state_dir.join(name));
        let run = config.run_dir.join(SOCKET).parent().map(PathBuf::from);
        let temporary = temporary_of(&config.state_dir.join(NAT_ENDPOINTS_FILE));
        state.into_iter().chain([temporary]).chain(run).collect()
    }
}

#[tonic::async_trait]
impl Feature for EncryptionFeature {
    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()> {
        let node = &self.node;
        if let Some(devices) = self.devices.clone() {
            let input = node.inputs.track("wireguard", &[Topic::Nodes]);
            let run = task::run(Arc::clone(&self), devices, input, drain.clone());
            drain.spawn("wireguard", run);
        }
        if !self.left_over.borrow().is_empty() {
            let removal = left_over::remove(Arc::clone(&self), netlink::connect()?, drain.clone());
            drain.spawn_finite("wireguard-cleanup", removal);
        }
        further_addresses::start(node, &self.findings, drain);
        if let Some(guard) = self.guard.clone() {
            let input = node.inputs.track("strict-mode", &[Topic::Mesh]);
            drain.spawn(
                "strict-mode",
                strict_mode::run(guard, self.findings.clone(), input, drain.clone()),
            );
        }
        paths::start(Arc::clone(&self), drain)?;
        relay::start(node, &self.relay_metrics, drain)
    }

    fn reconcile(&self, round: &mut Round<'_>) -> bool {
        if round.stage == Stage::BeforeAddresses {
            self.exceptions
                .follow(&self.node, &self.findings, round.snapshot);
        }
        true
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

    fn conditions(&self, found: &mut Vec<Condition>) {
        self.findings.add_to(found);
        found.extend(
            paths::plaintext_warning(&self.node)
                .map(|cause| RELAY_NEEDS_ENCRYPTION.raise("", cause)),
        );
        if let Some(devices) = &self.devices {
            found.extend(devices.lock().report.withheld(&self.node.config.cluster));
        }
    }

    fn report(&self, report: &mut ReportApplied) {
        report.encryption = self
            .devices
            .as_ref()
            .map(|of| of.lock().report.summary(&self.node.config.cluster));
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_node_core::encryption::mesh_prefixes::mesh_key;

    use super::*;
    use crate::fixture::Fixture;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_revision_waits_for_the_devices_and_for_strict_mode() {
        let fixture = Fixture::new("mode = \"all\"\nstrict = true\nbackend = \"userspace\"");
        fixture.signals.facts.send_replace(Some(Fixture::facts()));
        // It has no device, so the task starts no process.
        let devices = Arc::new(Encryption::new(&fixture.config.encryption).unwrap());
        let (node, registry) = (fixture.node.clone(), &mut Registry::default());
        let feature = EncryptionFeature::new(node, Some(Arc::clone(&devices)), registry).unwrap();
        let (trigger, drain) = clustermesh_process::drain();
        let guard = feature.guard.clone().unwrap();
        let mut applied = fixture.inputs.applied();
        fixture.know_all();
        assert!(fixture.round());
        {
            let _keeps_the_tasks_waiting = (devices.lock(), guard.lock());
            Arc::new(feature).start(&drain).unwrap();
            assert_eq!(applied.borrow().lagging, ["wireguard", "strict-mode"]);
        }
        for number in 2..5 {
            fixture.add_node(number);
            fixture.know_up_to(number.into());
            assert!(fixture.round());
            let reached = applied.wait_for(|applied| {
                applied.vector.get("a").map(|at| at.revision) == Some(number.into())
            });
            let reached = tokio::time::timeout(Duration::from_secs(60), reached).await;
            drop(reached.unwrap().unwrap());
            assert_eq!(
                devices.report().node_indexes().len(),
                usize::from(number) - 1
            );
            let key = mesh_key(format!("10.1.{number}.0/24").parse().unwrap());
            let entries = fixture.maps.mesh.entries().unwrap();
            assert!(entries.iter().any(|(held, _)| *held == key), "{number}");
        }
        drop(drain);
        assert!(trigger.drain(Duration::from_secs(60)).await);
    }
}
