//! Endpoints whose interface and addresses another CNI plugin has made. The agent only adds programs and map entries.

use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::path::Path;

use rtnetlink::Handle;

use super::{AddRequest, EndpointError, Endpoints, find, sidecar};
use crate::base::state::StoredEndpoint;
use crate::netlink::{self, Link};

impl Endpoints {
    /// Takes over a container that has `addresses` already. Its interface stays as it is, also after an error.
    pub async fn adopt(
        &self,
        request: AddRequest,
        addresses: Vec<IpAddr>,
    ) -> Result<StoredEndpoint, EndpointError> {
        let mut stored = self.stored.lock().await;
        stored
            .ipam
            .check_foreign(&addresses)
            .map_err(EndpointError::Unchainable)?;
        let (host, pod) = pair(&self.handle, &request, &addresses).await?;
        let sidecar = sidecar::of(request.has_sidecar, &request.workload, &request.netns).await;
        let endpoint = StoredEndpoint {
            attachment: request.attachment,
            namespace: request.workload.namespace.to_string(),
            name: request.workload.name.to_string(),
            pod_uid: request.pod_uid,
            netns: request.netns,
            addresses,
            identity: request.identity,
            host_interface: host.name,
            ifindex: host.index,
            host_mac: host.mac,
            pod_mac: pod.mac,
            mtu: pod.mtu,
            network: request.network,
            is_chained: true,
            is_limited: false,
            host_ports: Vec::new(),
            sidecar,
        };
        if find(&stored.endpoints, &endpoint.attachment).as_ref() == Some(&endpoint) {
            return Ok(endpoint);
        }
        // The first plugin gives an address out again at once, and a DEL does not always reach us.
        let is_replaced = |held: &&StoredEndpoint| {
            held.attachment == endpoint.attachment
                || held.ifindex == endpoint.ifindex
                || held
                    .addresses
                    .iter()
                    .any(|ip| endpoint.addresses.contains(ip))
        };
        let replaced: Vec<_> = stored
            .endpoints
            .iter()
            .filter(is_replaced)
            .cloned()
            .collect();
        let is_same_pod = replaced.iter().any(|held| held.ifindex == endpoint.ifindex);
        for held in replaced {
            self.remove(&mut stored, &held.attachment).await?;
        }
        let mut next = stored.clone();
        let stale = next.ipam.take_stale(&endpoint.addresses);
        if !is_same_pod {
            self.reuse(stale).await?;
        }
        next.endpoints.push(endpoint.clone());
        // Stored first: the next start would detach the programs of a pod that it does not know.
        self.store(&next).await?;
        if let Err(error) = self.map(&endpoint) {
            self.unmap(&endpoint)?;
            self.store(&stored).await?;
            return Err(error);
        }
        self.commit(&mut stored, next);
        Ok(endpoint)
    }
}

/// Returns both ends of the container's veth pair: the host's, then its own.
async fn pair(
    handle: &Handle,
    request: &AddRequest,
    addresses: &[IpAddr],
) -> Result<(Link, Link), EndpointError> {
    let (ifname, netns) = (&request.attachment.ifname, Path::new(&request.netns));
    let namespace = netlink::open_namespace(netns)?;
    // Listing the links gives the namespace its ID.
    let links = netlink::links(handle).await?;
    let id = netlink::namespace_id(handle, namespace.as_fd()).await?;
    let name = ifname.clone();
    let inside = netlink::inside(namespace, move || async move {
        let handle = netlink::connect()?;
        let Some(link) = netlink::link_by_name(&handle, &name).await? else {
            return Ok(None);
        };
        let held = netlink::addresses(&handle, link.index).await?;
        Ok(Some((link, held)))
    });
    let refused = |what: String| EndpointError::Unchainable(format!("interface {ifname} {what}"));
    let Some((pod, held)) = inside.await? else {
        return Err(refused("is missing".to_owned()));
    };
    if let Some(missing) = addresses.iter().find(|ip| !held.contains(ip)) {
        return Err(refused(format!("lacks {missing}")));
    }
    let is_other_end = |link: &Link| {
        id.is_some()
            && link.peer_namespace == id
            && link.peer == Some(pod.index)
            && pod.peer == Some(link.index)
    };
    match links.into_iter().find(is_other_end) {
        Some(host) => Ok((host, pod)),
        None => Err(refused(
            "is no veth with its other end on the host".to_owned(),
        )),
    }
}
