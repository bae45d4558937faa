//! Keeps the names of VMs, and on a VM those in its cluster's own domain.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clustermesh_node_core::Snapshot;
use clustermesh_node_core::dns::{ClusterNames, MoreNames, Names, Reply, answer_with, hidden};
use clustermesh_node_core::records::{ServiceDeclaration, ServiceName};
use parking_lot::RwLock;
use tokio::time::timeout;
use tracing::debug;

use super::config::{Dns, PORT_DEFAULT};
use super::forward::{self, ForwardError, Forwarder};
use super::listen::Client;
use super::{MORE_NAMES_FILE, RESOLVED_ADDRESS, RESOLVED_CONF, ResolvConf};
use crate::contract::node::Node;

/// The host's own names in the cluster's domain wait no longer for the cluster's DNS server.
const CLUSTER_SERVER_WAIT: Duration = Duration::from_millis(1_500);

pub(super) struct More {
    names: RwLock<MoreNames>,
    /// `None` unless this is a VM that answers in that domain.
    domain: Option<String>,
    is_stored: AtomicBool,
}

impl More {
    pub fn open(node: &Node) -> Self {
        let domain = Some(node.config.section::<Dns>().cluster_domain.clone())
            .filter(|domain| !domain.is_empty() && node.config.machine.is_some());
        // Without the file, these names are unknown until the records are listed.
        let stored: Option<MoreNames> = node.files.read(MORE_NAMES_FILE).unwrap_or_default();
        // `join` notes the host's use of the domain in the configuration, but those of earlier releases did not.
        let is_domain_of_host = stored.as_ref().is_none_or(|held| held.is_domain_of_host)
            && domain.as_deref().is_some_and(is_searched);
        let mut names = stored.unwrap_or_default();
        let is_stored = names.is_domain_of_host == is_domain_of_host;
        names.is_domain_of_host = is_domain_of_host;
        names
            .cluster
            .take_if(|held| Some(&held.domain) != domain.as_ref());
        Self {
            names: RwLock::new(names),
            domain,
            is_stored: is_stored.into(),
        }
    }

    pub fn answer(&self, names: Option<&Names>, query: &[u8], by_udp: bool) -> Reply {
        answer_with(names, &self.names.read(), query, by_udp)
    }

    /// Takes the VMs from the records; false during a listing.
    pub fn follow_vms(&self, node: &Node) -> bool {
        let Some(vms) = node.reconciler.read(|now| now.vm_names()) else {
            return false;
        };
        if self.names.read().vms != vms {
            self.names.write().vms = vms;
            self.is_stored.store(false, Ordering::Relaxed);
        }
        true
    }

    /// Takes the cluster's `services`, which in reduced mode lack their VIPs.
    pub fn follow_services<'a>(
        &self,
        model: &Snapshot,
        cluster: &str,
        services: impl IntoIterator<Item = (&'a ServiceName, &'a ServiceDeclaration)>,
    ) {
        let is_ours = |_: &&String| !self.names.read().is_domain_of_host;
        let Some(domain) = self.domain.as_ref().filter(is_ours) else {
            return;
        };
        let backends = |name: &ServiceName, declaration: &ServiceDeclaration| {
            let mut found = model.named_backends(name, declaration);
            // As in Kubernetes, a headless Service has only its own cluster's pods in this domain.
            if model
                .declared_service(name)
                .is_some_and(|service| service.is_headless)
            {
                found.retain(|backend| backend.cluster == cluster);
                if !found.iter().any(|backend| backend.is_chosen) {
                    found
                        .iter_mut()
                        .for_each(|backend| backend.is_chosen = true);
                }
            }
            found
        };
        let names = Some(ClusterNames::of_declared(domain, services, backends));
        if self.names.read().cluster != names {
            self.names.write().cluster = names;
            self.is_stored.store(false, Ordering::Relaxed);
        }
    }

    /// Stores changed names, for the standby resolver and the next start.
    pub fn store(&self, node: &Node) {
        if self.is_stored.load(Ordering::Relaxed) {
            return;
        }
        let written = node.files.write(MORE_NAMES_FILE, &*self.names.read());
        match written {
            Ok(()) => self.is_stored.store(true, Ordering::Relaxed),
            Err(error) => debug!(%error, "cannot store the names of VMs; retrying"),
        }
    }

    /// For a query in the cluster's domain, the cluster's DNS servers that may know the name; `None` for other domains.
    pub fn servers_for(&self, query: &[u8]) -> Option<Vec<SocketAddr>> {
        let names = self.names.read();
        let servers = match (&names.cluster, &self.domain) {
            (Some(cluster), _) => cluster.servers_for(query)?.to_vec(),
            // Also before the first records, such a query must not return to systemd-resolved.
            (None, Some(domain)) => {
                let empty = ClusterNames::of_declared(domain, [], |_, _| Vec::new());
                empty.servers_for(query)?.to_vec()
            }
            (None, None) => return None,
        };
        let with_port = |address| SocketAddr::new(address, PORT_DEFAULT);
        Some(servers.into_iter().map(with_port).collect())
    }
}

fn is_searched(domain: &str) -> bool {
    let text = std::fs::read_to_string(forward::RESOLV_CONF).unwrap_or_default();
    ResolvConf::parse(&text).searches_services(domain)
}

/// Replaces systemd-resolved by its own upstream servers. It sends the cluster's domain to this agent, so the query would loop.
pub(super) fn past_resolved(upstreams: Vec<SocketAddr>, own: &[IpAddr]) -> Vec<SocketAddr> {
    if !upstreams.iter().any(|at| at.ip() == RESOLVED_ADDRESS) {
        return upstreams;
    }
    forward::upstreams(&Dns::default(), Path::new(RESOLVED_CONF), own)
}

/// Resolves an unknown name in the cluster's domain: by the cluster's DNS `servers`, and then by the host's `upstreams`.
pub(super) async fn forward(
    client: &Client,
    query: &[u8],
    servers: Vec<SocketAddr>,
    upstreams: Vec<SocketAddr>,
) -> Result<Vec<u8>, ForwardError> {
    // The response code is in the low bits of the fourth byte.
    let exists = |response: &[u8]| response.get(3).is_some_and(|flags| flags & 0x0f == 0);
    // One of its own, so that these servers do not count among the unhealthy upstreams.
    let forwarder = Forwarder::default();
    let mut of_cluster = None;
    if let Some(&first) = servers.first() {
        let asked = forwarder.forward_for(client, || servers, None, query);
        let late = |_| ForwardError::Failed(first, std::io::ErrorKind::TimedOut.into());
        let answer = timeout(CLUSTER_SERVER_WAIT, asked).await;
        match answer.map_err(late).flatten() {
            Ok(response) if exists(&response) => return Ok(response),
            other => of_cluster = Some(other),
        }
    }
    let of_host = forwarder.forward_for(client, || upstreams, None, query);
    match (of_host.await, of_cluster) {
        (Ok(response), _) if exists(&response) => Ok(response),
        // The host's servers cannot deny a name of the cluster.
        (_, Some(of_cluster)) => of_cluster,
        (Err(ForwardError::NoUpstream), None) => hidden(query).ok_or(ForwardError::NoUpstream),
        (of_host, None) => of_host,
    }
}
