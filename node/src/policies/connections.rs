//! Removes open TCP connections of pods under policies that have ended unnoticed: the pod is gone, or nobody has sent anything for
//! days. The kernel programs remove those that end in order.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_ebpf::Error;
use clustermesh_ebpf::abi::{Address, ConnectionKey, ConnectionValue, connection_idle_seconds};
use clustermesh_process::Drain;
use tracing::{debug, warn};

use super::PolicyKeeper;
use crate::context::Node;
use crate::ticks;

/// Interval of looks at all connections.
const LOOK_EVERY: Duration = Duration::from_secs(60);
/// Seconds without a packet until a connection of a pod that is gone is removed.
const GONE_SECONDS: u32 = 120;

/// Removes ended connections until the drain.
pub async fn tend_connections(node: Node, drain: Drain) {
    let mut looks = ticks::every(LOOK_EVERY);
    loop {
        tokio::select! {
            () = looks.tick() => {}
            () = drain.draining() => return,
        }
        let keeper = Arc::clone(&node.reconciler.policies);
        // There may be many.
        let removed = tokio::task::spawn_blocking(move || keeper.remove_ended()).await;
        match removed {
            Ok(Ok(0)) | Err(_) => {}
            Ok(Ok(count)) => debug!(count, "removed connections that have ended unnoticed"),
            Ok(Err(error)) => warn!(
                %error,
                "cannot remove connections that have ended; when there are too many, new ones are refused; retrying"
            ),
        }
    }
}

impl PolicyKeeper {
    /// Returns how many it has removed.
    fn remove_ended(&self) -> Result<usize, Error> {
        let maps = &self.handles.maps;
        let open = maps.kept_connections.entries()?;
        if open.is_empty() {
            return Ok(0);
        }
        let pods = maps.endpoints.entries()?.into_iter();
        let mut own: HashSet<Address> = pods.map(|(address, _)| address).collect();
        // A machine may be a workload itself.
        if let Some(config) = maps.config()? {
            own.extend([config.underlay_v4, config.underlay_v6]);
        }
        let ended = ended(&open, &own);
        maps.kept_connections.delete(&ended)?;
        Ok(ended.len())
    }
}

/// Returns the connections that nobody uses any more. `own` are the addresses of this node's pods.
fn ended(
    connections: &[(ConnectionKey, ConnectionValue)],
    own: &HashSet<Address>,
) -> Vec<ConnectionKey> {
    // The programs count seconds since the machine started. The latest packet tells the time well enough.
    let seen = connections.iter().map(|(_, value)| value.seen_seconds);
    let now_seconds = seen.max().unwrap_or(0);
    let has_ended = |(key, value): &&(ConnectionKey, ConnectionValue)| {
        let idle_seconds = connection_idle_seconds(key.protocol, key.kind, value.flags);
        let idle_seconds = match own.contains(&key.pod) {
            true => idle_seconds,
            false => idle_seconds.min(GONE_SECONDS),
        };
        now_seconds - value.seen_seconds > idle_seconds
    };
    let ended = connections.iter().filter(has_ended);
    ended.map(|(key, _)| *key).collect()
}

#[cfg(test)]
mod tests {
    use clustermesh_ebpf::abi::{CONNECTION_TCP_IDLE_SECONDS, v4_mapped};

    use super::*;
    use crate::fixture::Fixture;

    const POD: Address = v4_mapped([10, 1, 0, 4]);
    const GONE: Address = v4_mapped([10, 1, 0, 5]);

    fn connection(pod: Address, port: u16, seen_seconds: u32) -> (ConnectionKey, ConnectionValue) {
        let key = ConnectionKey {
            pod,
            other: v4_mapped([10, 2, 0, 9]),
            pod_port_be: [0, 80],
            other_port_be: port.to_be_bytes(),
            protocol: 6,
            kind: 0,
            reserved: [0; 2],
        };
        let value = ConnectionValue {
            flags: 0,
            seen_seconds,
            translated: [0; 16],
            translated_port_be: [0; 2],
            reserved: [0; 2],
            way: 0,
        };
        (key, value)
    }

    #[test]
    fn connections_of_pods_that_are_gone_end_soon_and_others_after_days() {
        let now = CONNECTION_TCP_IDLE_SECONDS + 1_000;
        let all = [
            connection(POD, 1, now),
            connection(POD, 2, now - 10_000),
            connection(POD, 3, 999),
            connection(GONE, 4, now - 100),
            connection(GONE, 5, now - 200),
        ];
        let ended = ended(&all, &HashSet::from([POD]));
        let ports: Vec<u8> = ended.iter().map(|key| key.other_port_be[1]).collect();
        assert_eq!(ports, [3, 5]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_kernel_forgets_them() {
        let fixture = Fixture::new("");
        let kept = &fixture.maps.kept_connections;
        let all = [connection(GONE, 1, 1_000), connection(GONE, 2, 1)];
        kept.upsert(&all).unwrap();
        let policies = &fixture.reconciler.policies;
        assert_eq!(policies.remove_ended().unwrap(), 1);
        assert_eq!(kept.entries().unwrap(), all[..1]);
    }
}
