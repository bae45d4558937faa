//! Gives the flow record of a refused socket call its source.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use clustermesh_ebpf::abi::{
    FlowRecord, HOOK_FROM_HOST, HOOK_FROM_POD, IDENTITY_HOST, is_v4_mapped,
};
use clustermesh_node_core::kernel::tables::address;
use tokio::sync::watch;

use crate::base::state::StoredEndpoint;
use crate::endpoints::{is_machine, network_cookie};

pub(super) type Pods = watch::Receiver<Arc<Vec<StoredEndpoint>>>;

/// The node's pods by the cookies of their network namespaces. It enters no namespace before a call is refused.
pub(super) struct Callers {
    pods: Pods,
    by_cookie: HashMap<u64, StoredEndpoint>,
    host_cookie: u64,
}

impl Callers {
    pub(super) fn new(mut pods: Pods) -> Self {
        pods.mark_changed();
        Self {
            pods,
            by_cookie: HashMap::new(),
            host_cookie: clustermesh_ebpf::network_cookie(),
        }
    }

    /// The source becomes the unspecified address if the caller is no known pod or VM.
    pub(super) async fn identify(&mut self, record: &mut FlowRecord) {
        if self.pods.has_changed().unwrap_or(false) {
            self.refresh().await;
        }
        let cookie = record
            .source
            .first_chunk()
            .map_or(0, |bytes| u64::from_ne_bytes(*bytes));
        let (pod, is_host) = (self.by_cookie.get(&cookie), cookie == self.host_cookie);
        let is_v4 = is_v4_mapped(&record.destination);
        let unknown: IpAddr = if is_v4 {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        let source = pod.and_then(|pod| pod.addresses.iter().find(|own| own.is_ipv4() == is_v4));
        record.source = address(source.copied().unwrap_or(unknown));
        (record.hook, record.source_identity) = if is_host {
            (HOOK_FROM_HOST, IDENTITY_HOST)
        } else {
            (HOOK_FROM_POD, 0)
        };
        if let Some(pod) = pod {
            record.source_identity = pod.identity;
        }
    }

    async fn refresh(&mut self) {
        let pods = Arc::clone(&self.pods.borrow_and_update());
        let mut known = HashMap::new();
        for (cookie, pod) in self.by_cookie.drain() {
            known.insert(pod.ifindex, cookie);
        }
        for pod in pods.iter() {
            let cookie = match known.get(&pod.ifindex) {
                Some(cookie) => *cookie,
                None if is_machine(pod) => self.host_cookie,
                // The pod may have just ended. No socket has the cookie 0.
                None if self.host_cookie != 0 => network_cookie(&pod.netns).await.unwrap_or(0),
                None => 0,
            };
            self.by_cookie.entry(cookie).or_insert_with(|| pod.clone());
        }
    }
}
