//! Deletes the conntrack entries of deleted pods. Otherwise the next pod at such an address would pass policies as a reply.

use std::collections::HashSet;
use std::net::IpAddr;

use clustermesh_ebpf::abi::{ConnectionKey, ConnectionValue};
use clustermesh_node_core::kernel::tables::ip;
use clustermesh_process::clock::unix_ms;
use tokio::task::block_in_place;
use tracing::debug;

use super::{EndpointError, Endpoints};
use crate::base::state::{StoredEndpoint, StoredEndpoints};
use crate::netlink::{self, sock_diag::TCP};

pub(super) fn mark(stored: &mut StoredEndpoints, deleted: &StoredEndpoint) {
    let workload = deleted.workload().to_string();
    stored.ipam.mark_stale(&deleted.addresses, &workload);
}

impl Endpoints {
    /// Flushes the stale addresses that `choose` returns, and lets them rest. The same scan flushes those of `remote` pods.
    /// Returns how many stay stale.
    pub async fn clean_stale(
        &self,
        choose: impl FnOnce(HashSet<IpAddr>) -> HashSet<IpAddr>,
        remote: &HashSet<IpAddr>,
    ) -> Result<usize, EndpointError> {
        let stored = self.stored.lock().await;
        let (stale, flushing) = (stored.ipam.stale().collect(), self.flushing.lock().await);
        // Large tables take long. CNI calls wait only behind an ADD that gets a stale address.
        drop(stored);
        let own = choose(stale);
        if !own.is_empty() || !remote.is_empty() {
            block_in_place(|| self.flush(&own, remote))?;
        }
        drop(flushing);
        let mut stored = self.stored.lock().await;
        // The next change stores this. After a restart before that, the addresses are flushed again.
        stored.ipam.mark_clean(&Vec::from_iter(own), unix_ms());
        Ok(stored.ipam.stale().count())
    }

    /// Flushes stale addresses that a new pod is about to get.
    pub(super) async fn reuse(&self, stale: HashSet<IpAddr>) -> Result<(), EndpointError> {
        if stale.is_empty() {
            return Ok(());
        }
        let _flushing = self.flushing.lock().await;
        block_in_place(|| self.flush(&stale, &HashSet::new()))
    }

    fn flush(&self, own: &HashSet<IpAddr>, remote: &HashSet<IpAddr>) -> Result<(), EndpointError> {
        let maps = &self.maps;
        let mut tables = vec![&maps.connections, &maps.overflow];
        if !own.is_empty() {
            // These hold only TCP.
            tables.extend([&maps.kept_connections, &maps.begun]);
            if let Err(error) = netlink::forget_connections(|flow| own.contains(&flow.from)) {
                // The mesh also works on kernels without netfilter.
                debug!(%error, "cannot delete netfilter's conntrack entries of deleted pods");
            }
        }
        for table in tables {
            table.delete(&table.keys_where(|key, value| is_stale(key, value, own, remote))?)?;
        }
        Ok(())
    }
}

/// The other end of a TCP connection keeps its entries, because the reset that ends it needs them. A SYN never passes by them.
fn is_stale(
    key: &ConnectionKey,
    value: &ConnectionValue,
    own: &HashSet<IpAddr>,
    remote: &HashSet<IpAddr>,
) -> bool {
    if key.protocol == TCP {
        return key.is_pods() && own.contains(&ip(&key.source));
    }
    let ends = [key.source, key.destination, value.source, value.destination];
    ends.iter()
        .map(ip)
        .any(|end| own.contains(&end) || remote.contains(&end))
}
