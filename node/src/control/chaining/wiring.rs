//! Finds out from the host's routes how the first plugin has attached a pod.

use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::path::Path;

use clustermesh_node_core::endpoints::chain::Running;
use ipnetwork::IpNetwork;
use rtnetlink::Handle;

use super::{names_in, read};
use crate::netlink::{self, Link};

/// containerd and CRI-O keep the pods' network namespaces here.
const NAMESPACES_DIR: &str = "/var/run/netns";

fn address(pod: &Running) -> Option<IpAddr> {
    Some(pod.addresses.first()?.parse::<IpNetwork>().ok()?.ip())
}

/// The device by which the host reaches the pod.
async fn device(handle: &Handle, pod: &Running) -> Option<Link> {
    let route = netlink::route_to(handle, None, address(pod)?).await?;
    let links = netlink::links(handle).await.ok()?;
    links.into_iter().find(|link| link.index == route.device)
}

/// Whether the host reaches the pod by a Linux bridge, or by a device that ends in the pod's namespace.
pub(super) async fn is_routed(handle: &Handle, pod: &Running) -> bool {
    match device(handle, pod).await {
        Some(link) => link.is_bridge || ends_in(handle, &link, Path::new(&pod.netns)).await,
        None => false,
    }
}

async fn ends_in(handle: &Handle, link: &Link, netns: &Path) -> bool {
    let Ok(namespace) = netlink::open_namespace(netns) else {
        return false;
    };
    let id = netlink::namespace_id(handle, namespace.as_fd()).await;
    id.is_ok_and(|id| id.is_some() && id == link.peer_namespace)
}

/// Returns the namespace to which the host routes the pod's address.
///
/// The results of Azure CNI and of older releases of Calico do not name it, and older runtimes do not add it.
pub(super) async fn namespace_of(handle: &Handle, pod: &Running) -> Option<String> {
    let link = device(handle, pod).await;
    let link = link.filter(|link| link.peer_namespace.is_some())?;
    for name in names_in(Path::new(NAMESPACES_DIR)).ok()? {
        let path = format!("{NAMESPACES_DIR}/{name}");
        if ends_in(handle, &link, Path::new(&path)).await {
            return Some(path);
        }
    }
    None
}

/// Whether a later result than `file` has the pod's address. Results outlive a reboot, and that pod must not get this one's identity.
pub(super) fn is_outdated(pod: &Running, file: &Path) -> bool {
    let written = |path: &Path| path.metadata().and_then(|of| of.modified()).ok();
    let (dir, own) = (file.parent().unwrap_or(file), written(file));
    let names = names_in(dir).unwrap_or_default();
    let later = names
        .iter()
        .map(|name| dir.join(name))
        .filter(|path| written(path) > own);
    later
        .filter_map(|path| Running::from_cache(&read(&path).ok()?))
        .any(|other| address(&other) == address(pod))
}
