//! Finds out which workload has opened a connection.
//!
//! The caller is the pod whose veth pair ends in the caller's network namespace at this moment. Addresses, process IDs and
//! namespace paths play no part, because later pods reuse them.

use std::collections::HashMap;
use std::fs::File;
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;

use clustermesh_node_core::spiffe::Holder;
use nix::unistd::User;
use rtnetlink::Handle;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Mutex, watch};

use super::config::Spiffe;
use super::sys::namespace_of;
use crate::base::state::StoredEndpoint;
use crate::contract::node::Node;
use crate::endpoints::is_machine;
use crate::netlink;

/// Why a caller is no workload.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(super) enum Unattested {
    #[error(
        "the caller is in the node's network namespace; host processes and hostNetwork pods get no SVID"
    )]
    HostNetwork,
    #[error(
        "user {0} may not have this VM's SVID; add the user to spiffe.users in the agent's configuration"
    )]
    User(u32),
    #[error("the caller's network namespace is not that of exactly one pod of this node")]
    UnknownNamespace,
}

impl Unattested {
    pub(super) const fn reason(self) -> &'static str {
        match self {
            Self::HostNetwork => "host-network",
            Self::User(_) => "user",
            Self::UnknownNamespace => "unknown-namespace",
        }
    }
}

pub(super) type Caller = Result<Holder, Unattested>;

pub(crate) fn holder(endpoint: &StoredEndpoint) -> Holder {
    Holder {
        // A VM stays the same holder when a reboot gives its devices other indexes.
        ifindex: if is_machine(endpoint) {
            0
        } else {
            endpoint.ifindex
        },
        container_id: endpoint.attachment.container_id.clone(),
        namespace: endpoint.namespace.clone(),
        name: endpoint.name.clone(),
        pod_uid: endpoint.pod_uid.clone(),
    }
}

pub(super) struct Attestor {
    pods: watch::Receiver<Arc<Vec<StoredEndpoint>>>,
    users: Arc<[String]>,
    is_vm: bool,
    host: (u64, u64),
    netlink: Handle,
    /// The namespace ID behind each interface, as last seen. It only saves lookups of pods that cannot be the caller.
    seen: Mutex<HashMap<u32, Option<i32>>>,
}

fn inode(namespace: &File) -> std::io::Result<(u64, u64)> {
    namespace.metadata().map(|found| (found.dev(), found.ino()))
}

impl Attestor {
    pub(super) fn new(node: &Node, socket: &UnixListener) -> anyhow::Result<Self> {
        Ok(Self {
            pods: node.pods.clone(),
            users: node.config.section::<Spiffe>().users.as_slice().into(),
            is_vm: node.config.machine.is_some(),
            host: inode(&namespace_of(socket)?)?,
            netlink: netlink::connect()?,
            seen: Mutex::default(),
        })
    }

    /// Identifies the caller. After an error the connection must be closed, so that the client tries again.
    pub(super) async fn attest(&self, stream: &UnixStream) -> anyhow::Result<Caller> {
        // While this file is open, no other namespace can get its inode or its ID.
        let namespace = namespace_of(stream)?;
        if inode(&namespace)? == self.host {
            return self.host_process(stream.peer_cred()?.uid()).await;
        }
        let Some(id) = netlink::namespace_id(&self.netlink, namespace.as_fd()).await? else {
            return Ok(Err(Unattested::UnknownNamespace));
        };
        let mut seen = self.seen.lock().await;
        let pods = Arc::clone(&self.pods.borrow());
        if seen.len() > pods.len() {
            seen.clear();
        }
        let mut found: Vec<&StoredEndpoint> = Vec::new();
        for pod in pods.iter().filter(|pod| !is_machine(pod)) {
            if seen.get(&pod.ifindex).is_some_and(|last| *last != Some(id)) {
                continue;
            }
            let link = netlink::link_by_name(&self.netlink, &pod.host_interface).await?;
            let link = link.filter(|link| link.index == pod.ifindex);
            let behind = link.and_then(|link| link.peer_namespace);
            seen.insert(pod.ifindex, behind);
            found.extend((behind == Some(id)).then_some(pod));
        }
        // A pod may have several interfaces.
        let is_only = |first: &&&StoredEndpoint| {
            let same = |pod: &&StoredEndpoint| {
                pod.workload() == first.workload() && pod.pod_uid == first.pod_uid
            };
            found.iter().all(same)
        };
        let pod = found.first().filter(is_only);
        Ok(pod
            .map(|pod| holder(pod))
            .ok_or(Unattested::UnknownNamespace))
    }

    async fn host_process(&self, uid: u32) -> anyhow::Result<Caller> {
        if !self.is_vm {
            return Ok(Err(Unattested::HostNetwork));
        }
        // Users may be created after the agent has started, and their database may be remote.
        let users = Arc::clone(&self.users);
        let is_listed = move || users.iter().any(|user| uid_of(user) == Some(uid));
        if !tokio::task::spawn_blocking(is_listed).await? {
            return Ok(Err(Unattested::User(uid)));
        }
        let own = self
            .pods
            .borrow()
            .iter()
            .find(|pod| is_machine(pod))
            .map(holder);
        own.map(Ok)
            .ok_or_else(|| anyhow::anyhow!("this VM has no addresses yet"))
    }
}

fn uid_of(user: &str) -> Option<u32> {
    match user {
        // A minimal system may have no user database.
        "root" => Some(0),
        _ => user
            .parse()
            .ok()
            .or_else(|| Some(User::from_name(user).ok()??.uid.as_raw())),
    }
}
