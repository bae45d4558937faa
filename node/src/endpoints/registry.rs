//! All endpoints of the node. Each is stored, entered in the kernel maps, and has its programs attached.

mod chained;
mod lost;
mod sidecar;
mod stale;

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use clustermesh_ebpf::abi::{
    ENDPOINT_HOST, ENDPOINT_QUEUED, EndpointValue, IDENTITY_HEALTH, IDENTITY_REMOTE_NODE,
    InterfaceValue,
};
use clustermesh_ebpf::{Datapath, Maps};
use clustermesh_node_core::endpoints::ipam::{Attachment, Delivered, IpamError};
use clustermesh_node_core::endpoints::locations::interface_name;
use clustermesh_node_core::kernel::tables::address;
use clustermesh_node_core::lb::external::HostPort;
use clustermesh_node_core::records::WorkloadName;
use clustermesh_process::clock::unix_ms;
use rtnetlink::Handle;
use tokio::sync::watch;
use tracing::{info, warn};

use super::machine::{self, is_machine};
use super::pod::{self, Limits, PodPlan};
use crate::base::channels::send_if_new;
use crate::base::config::MachineWorkload;
use crate::base::state::{NodeFacts, StateError, StateFiles, StoredEndpoint, StoredEndpoints};
use crate::kernel::host::{HostPair, health_addresses};
use crate::netlink::{self, NetlinkError};
pub use sidecar::sidecar_faults;

/// Reason why an endpoint could not be attached or detached.
#[derive(Debug, thiserror::Error)]
pub enum EndpointError {
    /// No address is free.
    #[error(transparent)]
    Ipam(#[from] IpamError),
    /// The network of the host or the container could not be configured.
    #[error(transparent)]
    Netlink(#[from] NetlinkError),
    /// The eBPF programs or maps failed.
    #[error(transparent)]
    Datapath(#[from] clustermesh_ebpf::Error),
    /// The state directory failed.
    #[error(transparent)]
    State(#[from] StateError),
    /// Another pod has a port that this one needs.
    #[error("port {port} of this node is taken by pod {holder}")]
    PortTaken {
        /// Port of the node.
        port: u16,
        /// Namespace and name.
        holder: String,
    },
    /// Another CNI plugin has attached the container in a way that the mesh cannot use.
    #[error("{0}")]
    Unchainable(String),
    /// The container is not attached.
    #[error("clustermesh has not attached container {0}")]
    Unknown(String),
    /// The container's network is not as ADD left it.
    #[error("{0}")]
    Changed(String),
}

/// Parameters of an ADD.
#[derive(Clone, Debug)]
pub struct AddRequest {
    pub attachment: Attachment,
    /// Path of the container's namespace.
    pub netns: String,
    pub workload: WorkloadName,
    pub pod_uid: String,
    pub identity: u32,
    pub has_sidecar: bool,
    /// Largest packet, bytes.
    pub mtu: u32,
    /// Largest number of segments in one packet that the pod sends; `None` = the kernel's own limit.
    pub segments_max: Option<u32>,
    /// Name of the network in the runtime's configuration.
    pub network: String,
    pub limits: Limits,
    /// Ports of this node that lead to the pod.
    pub host_ports: Vec<HostPort>,
}

/// The endpoints of this node. All changes share one lock, because an ADD takes only milliseconds.
pub struct Endpoints {
    files: Arc<StateFiles>,
    maps: Maps,
    datapath: Arc<Mutex<Datapath>>,
    handle: Handle,
    /// The Workload that the machine itself represents, if any.
    machine: Option<MachineWorkload>,
    stored: tokio::sync::Mutex<StoredEndpoints>,
    /// Held while conntrack entries are deleted. It is taken after `stored`.
    flushing: tokio::sync::Mutex<()>,
    /// List for other tasks, replaced after each change.
    shown: watch::Sender<Arc<Vec<StoredEndpoint>>>,
    /// Interfaces of pods that the state files lacked at the start.
    lost: watch::Sender<Vec<String>>,
}

impl Endpoints {
    /// Reads the endpoints of earlier runs.
    pub fn open(
        files: Arc<StateFiles>,
        maps: Maps,
        datapath: Arc<Mutex<Datapath>>,
        handle: Handle,
        machine: Option<MachineWorkload>,
    ) -> Result<Self, StateError> {
        let stored = files.endpoints()?;
        let shown = watch::Sender::new(Arc::new(stored.endpoints.clone()));
        Ok(Self {
            files,
            maps,
            datapath,
            handle,
            machine,
            stored: tokio::sync::Mutex::new(stored),
            flushing: tokio::sync::Mutex::default(),
            shown,
            lost: watch::Sender::default(),
        })
    }

    fn datapath(&self) -> MutexGuard<'_, Datapath> {
        self.datapath.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a receiver with the present endpoints, which also notices changes.
    pub fn watch(&self) -> watch::Receiver<Arc<Vec<StoredEndpoint>>> {
        self.shown.subscribe()
    }

    /// Returns the pod CIDRs that this node used before, as text.
    pub async fn cidrs_held(&self) -> Vec<String> {
        let stored = self.stored.lock().await;
        [stored.ipam.cidr_v4, stored.ipam.cidr_v6]
            .into_iter()
            .flatten()
            .map(|cidr| cidr.to_string())
            .collect()
    }

    /// Limits new pods to these addresses. Running pods keep theirs.
    pub async fn set_delivered(&self, delivered: Delivered) {
        self.stored.lock().await.ipam.delivered = Some(delivered);
    }

    /// Takes the node's ranges and drops endpoints whose interface is gone. The kernel maps then hold exactly the other
    /// endpoints and the host's own addresses. [`Endpoints::attach_all`] attaches the programs.
    pub async fn restore(&self, facts: &NodeFacts, pair: HostPair) -> Result<(), EndpointError> {
        let mut stored = self.stored.lock().await;
        let mut next = stored.clone();
        next.ipam.set_ranges(facts.pod_cidr_v4, facts.pod_cidr_v6);
        next.ipam.pod_networks.clone_from(&facts.pod_networks);
        let mut kept = Vec::new();
        let before = next.endpoints.iter().find(|held| is_machine(held)).cloned();
        next.endpoints.retain(|held| !is_machine(held));
        if let Some(workload) = &self.machine {
            let ipam = &next.ipam;
            kept.push(machine::endpoint(workload, ipam, pair, before.as_ref()));
        }
        for endpoint in std::mem::take(&mut next.endpoints) {
            let link = netlink::link_by_name(&self.handle, &endpoint.host_interface).await?;
            match link {
                Some(link) if link.index == endpoint.ifindex => kept.push(endpoint),
                _ => {
                    info!(
                        workload = %endpoint.workload(),
                        interface = endpoint.host_interface,
                        "endpoint is gone: its interface was removed while no agent ran"
                    );
                    next.ipam.release(&endpoint.attachment, unix_ms());
                    stale::mark(&mut next, &endpoint);
                }
            }
        }
        next.endpoints = kept;
        // These addresses belong to an ADD that was cut off after their allocation.
        let attached: HashSet<&Attachment> = next.endpoints.iter().map(|e| &e.attachment).collect();
        let dangling: Vec<Attachment> = next
            .ipam
            .allocations()
            .map(|(attachment, _)| attachment.clone())
            .filter(|attachment| !attached.contains(attachment))
            .collect();
        for attachment in dangling {
            netlink::delete_link(&self.handle, &interface_name(&attachment)).await?;
            next.ipam.release(&attachment, unix_ms());
        }
        if let Err(error) = self.store(&next).await {
            // The next start removes the same endpoints again.
            warn!(%error, "cannot store the changed endpoints; the next start removes the same ones again");
        }
        self.silence_lost(&next.endpoints).await?;
        self.fill_maps(&next, pair, facts)?;
        self.commit(&mut stored, next);
        Ok(())
    }

    /// Attaches the programs to every endpoint, and detaches them from all other interfaces. After a change of the map
    /// layout this must wait until the new maps are full. Until then the old programs forward packets.
    pub async fn attach_all(&self) -> Result<(), EndpointError> {
        let stored = self.stored.lock().await;
        let pods = stored.endpoints.iter().filter(|held| !is_machine(held));
        let attached = self.attach_pods(pods.clone())?;
        // `clustermesh-node uninstall` removes the programs and sets the interfaces down.
        for endpoint in pods.filter(|held| !held.is_chained && attached.contains(&held.ifindex)) {
            let link = netlink::link_by_name(&self.handle, &endpoint.host_interface).await?;
            if link.is_some_and(|link| !link.up || link.mtu != endpoint.mtu) {
                pod::set_up(&self.handle, endpoint.ifindex, endpoint.mtu).await?;
            }
        }
        Ok(())
    }

    /// Attaches the programs to the proxy's interface, which sends as the pods do. `None`: there is no proxy.
    pub fn attach_proxy(&self, ifindex: Option<u32>) -> Result<(), EndpointError> {
        Ok(self.datapath().set_proxy(ifindex)?)
    }

    /// Returns the interfaces that have the programs now.
    fn attach_pods<'a>(
        &self,
        pods: impl Iterator<Item = &'a StoredEndpoint>,
    ) -> Result<HashSet<u32>, EndpointError> {
        let mut datapath = self.datapath();
        let (mut known, mut attached) = (HashSet::new(), HashSet::new());
        for endpoint in pods {
            known.insert(endpoint.ifindex);
            match attach_programs(&mut datapath, endpoint) {
                // The container ended without a DEL, so there is nothing to attach to. The other pods must not wait for
                // it.
                Err(clustermesh_ebpf::Error::InterfaceGone { .. }) => {}
                result => {
                    result?;
                    attached.insert(endpoint.ifindex);
                }
            }
        }
        for ifindex in datapath.attached_pods()? {
            if !known.contains(&ifindex) {
                datapath.detach_pod(ifindex)?;
            }
        }
        Ok(attached)
    }

    fn fill_maps(
        &self,
        stored: &StoredEndpoints,
        pair: HostPair,
        facts: &NodeFacts,
    ) -> Result<(), EndpointError> {
        let mut wanted = BTreeMap::new();
        let mut interfaces = BTreeMap::new();
        for (ips, identity) in [
            (stored.ipam.routers(), IDENTITY_REMOTE_NODE),
            (health_addresses(facts), IDENTITY_HEALTH),
        ] {
            for ip in ips {
                let value = EndpointValue {
                    ifindex: pair.host_ifindex,
                    identity,
                    pod_mac: pair.host_mac,
                    host_mac: pair.host_mac,
                    flags: ENDPOINT_HOST,
                };
                wanted.insert(address(ip), value);
            }
        }
        for endpoint in &stored.endpoints {
            for ip in &endpoint.addresses {
                wanted.insert(address(*ip), endpoint_value(endpoint));
            }
            // The machine's entry tells the programs that policies may select the host itself.
            interfaces.insert(endpoint.ifindex, interface_value(endpoint));
        }
        self.maps.interfaces.replace_all(&interfaces)?;
        self.maps.endpoints.replace_all(&wanted)?;
        self.fill_sidecars(&stored.endpoints)?;
        Ok(())
    }

    /// Attaches a container. A repeated ADD gets the same addresses. An error leaves nothing behind.
    pub async fn add(&self, request: AddRequest) -> Result<StoredEndpoint, EndpointError> {
        let mut stored = self.stored.lock().await;
        if let Some(held) = find(&stored.endpoints, &request.attachment) {
            let link = netlink::link_by_name(&self.handle, &held.host_interface).await?;
            let same = link.is_some_and(|link| link.index == held.ifindex)
                && held.netns == request.netns
                && held.identity == request.identity;
            if same {
                return Ok(held);
            }
            netlink::delete_link(&self.handle, &held.host_interface).await?;
            self.unmap(&held)?;
            stored
                .endpoints
                .retain(|e| e.attachment != request.attachment);
        }
        check_ports(&stored.endpoints, &request.host_ports)?;
        let mut next = stored.clone();
        let workload = request.workload.to_string();
        let addresses = next
            .ipam
            .allocate(&request.attachment, &workload, unix_ms());
        // The allocator has learnt how long released addresses must still rest.
        let addresses = addresses.inspect_err(|_| stored.ipam = next.ipam.clone())?;
        self.store(&next).await?;
        self.reuse(next.ipam.take_stale(&addresses)).await?;
        match self.attach(&request, &next).await {
            Ok(endpoint) => {
                next.endpoints.push(endpoint.clone());
                self.store(&next).await?;
                self.commit(&mut stored, next);
                Ok(endpoint)
            }
            Err(error) => {
                next.ipam.release(&request.attachment, unix_ms());
                next.ipam.mark_stale(&addresses, &workload);
                if let Err(state) = self.store(&next).await {
                    warn!(error = %state, "an address of a failed ADD stays allocated until the next start");
                }
                self.commit(&mut stored, next);
                Err(error)
            }
        }
    }

    async fn attach(
        &self,
        request: &AddRequest,
        stored: &StoredEndpoints,
    ) -> Result<StoredEndpoint, EndpointError> {
        let namespace = netlink::open_namespace(Path::new(&request.netns))?;
        let addresses = stored
            .ipam
            .addresses(&request.attachment)
            .unwrap_or_default()
            .to_vec();
        let plan = PodPlan {
            host_interface: interface_name(&request.attachment),
            ifname: request.attachment.ifname.clone(),
            addresses: addresses.clone(),
            routers: stored.ipam.routers(),
            mtu: request.mtu,
            segments_max: request.segments_max,
            limits: request.limits,
        };
        let host_interface = plan.host_interface.clone();
        let link = pod::create(&self.handle, namespace, plan).await?;
        let endpoint = StoredEndpoint {
            attachment: request.attachment.clone(),
            namespace: request.workload.namespace.to_string(),
            name: request.workload.name.to_string(),
            pod_uid: request.pod_uid.clone(),
            netns: request.netns.clone(),
            addresses,
            identity: request.identity,
            host_interface,
            ifindex: link.ifindex,
            host_mac: link.host_mac,
            pod_mac: link.pod_mac,
            mtu: request.mtu,
            network: request.network.clone(),
            is_chained: false,
            is_limited: request.limits.receives.is_some(),
            host_ports: request.host_ports.clone(),
            sidecar: sidecar::of(request.has_sidecar, &request.workload, &request.netns).await,
        };
        let ready = match self.map(&endpoint) {
            Ok(()) => pod::set_up(&self.handle, link.ifindex, request.mtu)
                .await
                .map_err(EndpointError::from),
            Err(error) => Err(error),
        };
        if let Err(error) = ready {
            if let Err(left) = netlink::delete_link(&self.handle, &endpoint.host_interface).await {
                warn!(error = %left, "cannot remove the interface of a failed CNI ADD");
            }
            if let Err(left) = self.unmap(&endpoint) {
                warn!(error = %left, "map entries of a failed ADD are left until the next start");
            }
            return Err(error);
        }
        Ok(endpoint)
    }

    /// Writes the source check first, then the delivery entry, then attaches the program that needs both.
    fn map(&self, endpoint: &StoredEndpoint) -> Result<(), EndpointError> {
        let entry = (endpoint.ifindex, interface_value(endpoint));
        self.maps.interfaces.upsert(&[entry])?;
        let entries: Vec<_> = endpoint
            .addresses
            .iter()
            .map(|ip| (address(*ip), endpoint_value(endpoint)))
            .collect();
        self.maps.endpoints.upsert(&entries)?;
        self.map_sidecar(endpoint.sidecar)?;
        if !is_machine(endpoint) {
            attach_programs(&mut self.datapath(), endpoint)?;
        }
        Ok(())
    }

    fn unmap(&self, endpoint: &StoredEndpoint) -> Result<(), EndpointError> {
        let keys: Vec<_> = endpoint.addresses.iter().map(|ip| address(*ip)).collect();
        self.maps.endpoints.delete(&keys)?;
        self.datapath().detach_pod(endpoint.ifindex)?;
        self.maps.interfaces.delete(&[endpoint.ifindex])?;
        self.maps.sidecars.delete(&[endpoint.sidecar.cookie])?;
        Ok(())
    }

    /// Detaches a container. It is no error if the container is not attached.
    ///
    /// # Errors
    /// The kernel refused something; DEL may be repeated.
    pub async fn del(&self, attachment: &Attachment) -> Result<(), EndpointError> {
        let mut stored = self.stored.lock().await;
        self.remove(&mut stored, attachment).await
    }

    async fn remove(
        &self,
        stored: &mut StoredEndpoints,
        attachment: &Attachment,
    ) -> Result<(), EndpointError> {
        let held = find(&stored.endpoints, attachment);
        // The link is deleted before its program. Without the program, the host would route what the pod still sends.
        netlink::delete_link(&self.handle, &interface_name(attachment)).await?;
        if let Some(held) = &held {
            self.unmap(held)?;
        }
        if held.is_none() && stored.ipam.addresses(attachment).is_none() {
            return Ok(());
        }
        let mut next = stored.clone();
        next.endpoints.retain(|e| &e.attachment != attachment);
        next.ipam.release(attachment, unix_ms());
        if let Some(held) = &held {
            stale::mark(&mut next, held);
        }
        // The kubelet frees a full disk by evicting pods. A start drops endpoints whose interface is gone.
        if let Err(error) = self.store(&next).await {
            warn!(%error, "cannot store the removal of an endpoint; the next change or start stores it");
        }
        self.commit(stored, next);
        Ok(())
    }

    /// Checks an attachment. Plugins that run after ours may have changed its hardware address to `mac`.
    pub async fn check(
        &self,
        attachment: &Attachment,
        netns: &str,
        expected: &[IpAddr],
        mac: Option<[u8; 6]>,
    ) -> Result<(), EndpointError> {
        let held = find(&self.shown.borrow(), attachment);
        let held = held.ok_or_else(|| EndpointError::Unknown(attachment.container_id.clone()))?;
        let mut faults = Vec::new();
        let stored = self.stored.lock().await;
        let stray = held.address_outside(stored.ipam.cidr_v4, stored.ipam.cidr_v6);
        drop(stored);
        faults.extend(
            stray.map(|ip| format!("{ip} is outside this node's pod CIDR: restart the pod")),
        );
        if let Some(other) = expected.iter().find(|ip| !held.addresses.contains(ip)) {
            faults.push(format!("{other} is not the container's address"));
        }
        match netlink::link_by_name(&self.handle, &held.host_interface).await? {
            Some(link) if link.index == held.ifindex && link.up => {}
            _ => faults.push(format!(
                "interface {} is missing or down",
                held.host_interface
            )),
        }
        for ip in &held.addresses {
            if self.maps.endpoints.get(&address(*ip))? != Some(endpoint_value(&held)) {
                faults.push(format!(
                    "the eBPF map `endpoints` has no valid entry for {ip}"
                ));
            }
        }
        // Another plugin checks what it has made itself.
        if !held.is_chained {
            let namespace = netlink::open_namespace(Path::new(netns))?;
            let ifname = attachment.ifname.clone();
            let mac = mac.unwrap_or(held.pod_mac);
            faults.extend(pod::check(namespace, ifname, held.addresses.clone(), mac).await?);
        }
        if faults.is_empty() {
            Ok(())
        } else {
            Err(EndpointError::Changed(faults.join("; ")))
        }
    }

    /// Removes every attachment to a network that is not listed, and returns their number. Runtimes ask for each
    /// network separately, even for those of other plugins. An attachment without a known network stays.
    ///
    /// # Errors
    /// As [`Endpoints::del`]. Attachments before the error are already removed.
    pub async fn gc(
        &self,
        network: &str,
        valid: &HashSet<Attachment>,
    ) -> Result<u32, EndpointError> {
        let mut stored = self.stored.lock().await;
        let gone: Vec<Attachment> = stored
            .endpoints
            .iter()
            .filter(|endpoint| !is_machine(endpoint) && endpoint.network == network)
            .map(|endpoint| endpoint.attachment.clone())
            .filter(|attachment| !valid.contains(attachment))
            .collect();
        let mut removed = 0;
        for attachment in gone {
            self.remove(&mut stored, &attachment).await?;
            removed += 1;
        }
        Ok(removed)
    }

    /// Gives endpoints the present identity of their workload, and tells them whether it has a sidecar.
    pub async fn refresh(
        &self,
        state_of: impl Fn(&WorkloadName) -> Option<(u32, bool)>,
    ) -> Result<(), EndpointError> {
        let mut stored = self.stored.lock().await;
        let mut next = stored.clone();
        let mut changed = false;
        for endpoint in &mut next.endpoints {
            if let Some((identity, has_sidecar)) = state_of(&endpoint.workload())
                && (identity, has_sidecar) != (endpoint.identity, endpoint.sidecar.is_wanted)
            {
                endpoint.identity = identity;
                sidecar::change(endpoint, has_sidecar).await;
                match self.map(endpoint) {
                    // The container has ended and waits for its DEL. The other pods must not wait for it.
                    Err(EndpointError::Datapath(clustermesh_ebpf::Error::InterfaceGone {
                        ..
                    })) => {}
                    mapped => mapped?,
                }
                changed = true;
            }
        }
        if changed {
            self.store(&next).await?;
            self.commit(&mut stored, next);
        }
        Ok(())
    }

    /// Writes the file on a thread that may wait for the disk. The caller holds the lock on the endpoints meanwhile, so
    /// writes keep their order.
    async fn store(&self, next: &StoredEndpoints) -> Result<(), StateError> {
        let (files, next) = (Arc::clone(&self.files), next.clone());
        match tokio::task::spawn_blocking(move || files.store_endpoints(&next)).await {
            Ok(result) => result,
            Err(ended) => Err(StateError::Io {
                action: "write",
                path: "endpoints.json".into(),
                source: std::io::Error::other(ended),
            }),
        }
    }

    fn commit(&self, stored: &mut StoredEndpoints, next: StoredEndpoints) {
        send_if_new(&self.shown, Arc::new(next.endpoints.clone()));
        *stored = next;
    }
}

fn attach_programs(
    datapath: &mut Datapath,
    endpoint: &StoredEndpoint,
) -> Result<(), clustermesh_ebpf::Error> {
    if endpoint.is_chained {
        datapath.attach_chained_pod(endpoint.ifindex)
    } else {
        datapath.attach_pod(endpoint.ifindex)
    }
}

fn find(endpoints: &[StoredEndpoint], attachment: &Attachment) -> Option<StoredEndpoint> {
    let held = endpoints.iter().find(|held| held.attachment == *attachment);
    held.cloned()
}

/// Refuses ports of the node that another pod has.
fn check_ports(endpoints: &[StoredEndpoint], wanted: &[HostPort]) -> Result<(), EndpointError> {
    for held in endpoints {
        let is_taken = |port: &&HostPort| held.host_ports.iter().any(|has| has.clashes_with(port));
        if let Some(port) = wanted.iter().find(is_taken) {
            return Err(EndpointError::PortTaken {
                port: port.port,
                holder: held.workload().to_string(),
            });
        }
    }
    Ok(())
}

fn endpoint_value(endpoint: &StoredEndpoint) -> EndpointValue {
    EndpointValue {
        ifindex: endpoint.ifindex,
        identity: endpoint.identity,
        pod_mac: endpoint.pod_mac,
        host_mac: endpoint.host_mac,
        flags: match endpoint {
            endpoint if is_machine(endpoint) => ENDPOINT_HOST,
            endpoint if endpoint.is_limited => ENDPOINT_QUEUED,
            _ => 0,
        } | sidecar::endpoint_flags(endpoint.sidecar),
    }
}

fn interface_value(endpoint: &StoredEndpoint) -> InterfaceValue {
    let own = |v4| {
        let ip = endpoint.addresses.iter().find(|ip| ip.is_ipv4() == v4);
        ip.map_or([0; 16], |ip| address(*ip))
    };
    InterfaceValue {
        address_v4: own(true),
        address_v6: own(false),
        identity: endpoint.identity,
        flags: sidecar::interface_flags(endpoint.sidecar),
    }
}
