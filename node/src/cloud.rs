//! Cloud addresses: sets up the machine's interfaces, then lets pods have the addresses that the node's CloudNode confirms.
//!
//! The agent never calls the cloud. It keeps the last CloudNode in a file, so that pods also start without the server.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use clustermesh_api::manifest::{CloudInterface, CloudPhase, StoredCloudNode};
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::features::CLOUD_ADDRESSES_MISSING;
use clustermesh_node_core::endpoints::ipam::{Delivered, OFFSET_FIRST_POD};
use clustermesh_process::Drain;
use prometheus_client::metrics::gauge::Gauge;
use rtnetlink::Handle;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::warn;

use crate::base::config::Config;
use crate::base::metrics::metrics;
use crate::base::state::StateFiles;
use crate::contract::feature::Feature;
use crate::contract::inputs::{Input, Topic};
use crate::contract::lifecycle::{Lifecycle, Setup, Uninstall};
use crate::contract::node::Node;
use crate::endpoints::Endpoints;
use crate::netlink::{self, Link, SourceRoute};

/// The last CloudNode of this machine.
const FILE: &str = "cloud.json";
/// Interval at which interfaces, routes and rules are restored.
const CHECKED_EVERY: Duration = Duration::from_secs(5);
/// The same while an interface is missing. A cloud lists a new one before the kernel has it.
const RETRIED_EVERY: Duration = Duration::from_millis(500);
/// The same in every network namespace.
const LOOPBACK_INDEX: u32 = 1;

metrics! {
    /// Metrics of cloud addresses.
    pub struct CloudMetrics in "clustermesh_node" {
        /// Addresses of the pod CIDR that the cloud delivers, and that this node can use
        cloud_addresses: Gauge,
    }
}

/// Addresses of a cloud's network for pods.
pub struct CloudFeature {
    node: Node,
    endpoints: Arc<Endpoints>,
    record: watch::Sender<Option<StoredCloudNode>>,
    /// As the allocator has it.
    delivered: watch::Sender<Option<Delivered>>,
    metrics: CloudMetrics,
}

#[tonic::async_trait(?Send)]
impl Lifecycle for CloudFeature {
    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        let node = setup.node.clone();
        let this = Self {
            endpoints: Arc::clone(setup.endpoints),
            record: watch::Sender::new(stored(&node.files)),
            delivered: watch::Sender::default(),
            metrics: CloudMetrics::register(setup.registry),
            node,
        };
        if this.node.config.cloud_addresses {
            // Before the first CNI ADD.
            this.reconcile_host(&netlink::connect()?).await;
        } else if let Some(record) = this.record.send_replace(None) {
            remove(&netlink::connect()?, &record).await?;
            this.node.files.write(FILE, &None::<StoredCloudNode>)?;
        }
        Ok(this)
    }

    async fn uninstall(host: &Uninstall<'_>) -> anyhow::Result<()> {
        match stored(host.files) {
            Some(record) => remove(host.netlink, &record).await,
            None => Ok(()),
        }
    }

    fn paths(config: &Config) -> Vec<PathBuf> {
        vec![config.state_dir.join(FILE)]
    }
}

impl Feature for CloudFeature {
    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()> {
        if self.node.config.cloud_addresses {
            let input = self.node.inputs.track("cloud", &[Topic::Cloud]);
            drain.spawn("cloud", self.run(input, netlink::connect()?, drain.clone()));
        }
        Ok(())
    }

    fn conditions(&self, found: &mut Vec<Condition>) {
        let delivered = self.delivered.borrow();
        let faulty = delivered.iter().filter(|of| !of.cause.is_empty());
        found.extend(faulty.map(|state| {
            CLOUD_ADDRESSES_MISSING.raise("", format!("cloud addresses: {}", state.cause))
        }));
    }
}

impl CloudFeature {
    async fn run(self: Arc<Self>, mut input: Input, handle: Handle, drain: Drain) {
        let mut underlay = self.node.signals.underlay.subscribe();
        loop {
            let pass = input.begin();
            self.read();
            let pause = match self.reconcile_host(&handle).await {
                true => CHECKED_EVERY,
                false => RETRIED_EVERY,
            };
            // Also after a fault: policies and services work without an interface, so the revision must advance.
            input.finish(pass);
            tokio::select! {
                () = input.changed() => {}
                Ok(()) = underlay.changed() => {}
                () = sleep(pause) => {}
                () = drain.draining() => return,
            }
        }
    }

    /// Follows the records. Without a CloudNode, running pods keep their routes.
    fn read(&self) {
        let held = self.record.borrow().clone();
        let next = self.node.reconciler.read(|model| match model.cloud_node() {
            Some(record) => Some(record.clone()),
            None if model.is_trusted() => held.clone().map(|mut record| {
                record.object.spec.phase = CloudPhase::Pending;
                record
            }),
            None => None,
        });
        let Some(next) = next.flatten().filter(|next| held.as_ref() != Some(next)) else {
            return;
        };
        self.node.files.write_behind(FILE, next.clone());
        self.node.files.flush();
        self.record.send_replace(Some(next));
    }

    /// Returns false if the host lacks something.
    async fn reconcile_host(&self, handle: &Handle) -> bool {
        let record = self.record.borrow().clone();
        let own = self.node.signals.underlay.borrow().addresses.clone();
        // A new machine may have the node name of an earlier one.
        let is_own = |record: &StoredCloudNode| {
            let address = record.object.spec.address();
            address.is_some_and(|address| own.contains(&address))
        };
        let Some(record) = record.filter(is_own) else {
            let cause = "the controller has not found this machine in the cloud yet; see the events of the Node";
            self.publish(Vec::new(), cause.to_owned()).await;
            return true;
        };
        let (usable, fault) = match self.set_up(handle, &record).await {
            Ok(outcome) => outcome,
            Err(error) => (Vec::new(), Some(format!("{error:#}"))),
        };
        let spec = &record.object.spec;
        let is_ready = spec.phase == CloudPhase::Ready;
        let usable = usable.into_iter().filter(|_| is_ready);
        let prefixes = usable.flat_map(|interface| record.parts_on(interface));
        let (delivered, all) = record.delivered();
        let cause = match &fault {
            Some(fault) => fault.clone(),
            None if !spec.problem.is_empty() => spec.problem.clone(),
            None if !is_ready => format!("the node's CloudNode is {:?}", spec.phase),
            None if delivered < all => "the controller is still assigning addresses".to_owned(),
            None => String::new(),
        };
        self.publish(prefixes.collect(), cause).await;
        fault.is_none()
    }

    /// Returns the interfaces that carry pods' packets, and why another one does not.
    async fn set_up<'a>(
        &self,
        handle: &Handle,
        record: &'a StoredCloudNode,
    ) -> anyhow::Result<(Vec<&'a CloudInterface>, Option<String>)> {
        check_not_local(handle, record.status.pod_cidr).await?;
        let interfaces = &record.object.spec.interfaces;
        let primary = interfaces
            .first()
            .context("the CloudNode has no interface")?;
        if primary.gateway.is_none() {
            return Ok((vec![primary], None));
        }
        let links = netlink::links(handle).await?;
        let first = device_of(&links, primary)?;
        let with_programs = self.node.signals.underlay.borrow().devices.clone();
        let (mut routes, mut usable, mut fault) = (Vec::new(), Vec::new(), None);
        for interface in interfaces {
            let mut sources = Vec::from_iter(record.parts_on(interface).map(|part| (part, None)));
            let is_primary = interface == primary;
            // An interface without addresses of ours may belong to another program.
            let Some(gateway) = interface
                .gateway
                .filter(|_| is_primary || !sources.is_empty())
            else {
                continue;
            };
            let device = match device_of(&links, interface) {
                Ok(device) => device,
                Err(error) => {
                    fault = Some(error.to_string());
                    continue;
                }
            };
            // The eBPF programs look routes up as if the packet had come by the primary interface. Replies of the host to pods
            // must go to the gateway, not to their node's MAC address.
            let from = is_primary.then(|| device.name.clone());
            sources.push((interface.address.into(), from));
            if !is_primary {
                bring_up(handle, device, first, interface.address).await?;
            }
            routes.push(SourceRoute {
                device: device.index,
                gateway,
                sources,
            });
            match with_programs.contains(&device.index) {
                true => usable.push(interface),
                false => fault = Some(format!("{} has no eBPF program yet", device.name)),
            }
        }
        netlink::set_source_routes(handle, &routes).await?;
        Ok((usable, fault))
    }

    async fn publish(&self, prefixes: Vec<ipnetwork::IpNetwork>, cause: String) {
        let sizes = prefixes
            .iter()
            .map(|of| 1_i64 << 32_u8.saturating_sub(of.prefix()));
        self.metrics.cloud_addresses.set(sizes.sum());
        let next = Delivered { prefixes, cause };
        if self.delivered.borrow().as_ref() != Some(&next) {
            self.endpoints.set_delivered(next.clone()).await;
            self.delivered.send_replace(Some(next));
            self.node.inputs.report_again();
        }
    }
}

fn stored(files: &StateFiles) -> Option<StoredCloudNode> {
    files.read_or_default(FILE).unwrap_or_else(|error| {
        warn!(%error, "new pods get no cloud addresses until the server is back");
        None
    })
}

/// The guest agents of GCP and Azure make assigned addresses the host's own. Its packets would then never reach a pod.
async fn check_not_local(handle: &Handle, cidr: ipnetwork::IpNetwork) -> anyhow::Result<()> {
    let Some(pod) = cidr.iter().nth(OFFSET_FIRST_POD as usize) else {
        return Ok(());
    };
    let route = netlink::route_to(handle, None, pod).await;
    anyhow::ensure!(
        route.is_none_or(|route| route.device != LOOPBACK_INDEX),
        "this host takes {pod} for its own address. Stop the cloud's guest agent or cloud-init from configuring the pod CIDR, \
         as docs/guides/cloud-addresses.md says"
    );
    Ok(())
}

fn device_of<'a>(links: &'a [Link], interface: &CloudInterface) -> anyhow::Result<&'a Link> {
    let found = links.iter().find(|link| Some(link.mac) == interface.mac);
    found.with_context(|| {
        format!(
            "the cloud lists an interface with the address {}, but no device has its MAC address yet",
            interface.address
        )
    })
}

/// Brings a further interface up. It needs its own address for ARP.
async fn bring_up(
    handle: &Handle,
    device: &Link,
    primary: &Link,
    address: IpAddr,
) -> anyhow::Result<()> {
    // A connection through a NodePort comes by the primary interface, although the pod's rule names this one.
    netlink::accept_other_paths(&primary.name)?;
    netlink::accept_other_paths(&device.name)?;
    if !device.up || device.mtu != primary.mtu {
        netlink::set_link(handle, device.index, primary.mtu, true).await?;
    }
    if !netlink::addresses(handle, device.index)
        .await?
        .contains(&address)
    {
        netlink::add_address(handle, device.index, address).await?;
    }
    Ok(())
}

async fn remove(handle: &Handle, record: &StoredCloudNode) -> anyhow::Result<()> {
    netlink::set_source_routes(handle, &[]).await?;
    for interface in record.object.spec.interfaces.iter().skip(1) {
        if record.parts_on(interface).next().is_some() {
            netlink::drop_address(handle, interface.address).await?;
        }
    }
    Ok(())
}
