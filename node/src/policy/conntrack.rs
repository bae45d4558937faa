//! Removes open TCP connections that have ended unnoticed: the pod is gone, or nobody has sent anything for days. The kernel
//! programs remove those that end in order.
//!
//! Clients outside may vanish without a word. Their connections must not fill the table, so idle ones yield when capacity is
//! scarce.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_ebpf::Error;
use clustermesh_ebpf::abi::{
    Address, CONNECTION_KEPT, CONNECTION_MOVED, CONNECTION_MOVED_REPLY, CONNECTION_SIDECAR,
    ConnectionKey, ConnectionValue, KEPT_MAX, MOVED_IDLE_SECONDS, MOVED_SLOT_SCANS,
    connection_idle_seconds,
};
use clustermesh_node_core::policy::Census;
use clustermesh_process::Drain;
use clustermesh_process::step::{Purpose, Step};
use tracing::debug;

use super::{PolicyFeature, moved_ports};
use crate::base::ticks;

/// Interval of scans of all connections.
const SCAN_EVERY: Duration = Duration::from_secs(60);
const _: () =
    assert!(SCAN_EVERY.as_secs() * (MOVED_SLOT_SCANS as u64 - 1) > MOVED_IDLE_SECONDS as u64);
/// Seconds without a packet until an entry is removed whose pod is gone, or the other entry of its NAT connection.
const GONE_SECONDS: u32 = 120;
/// Established entries above which idle NAT entries move to the table that evicts.
const ENTRIES_CALM_MAX: usize = KEPT_MAX as usize / 2;

/// Removes ended connections and keeps the quotas, until the drain.
pub async fn run(policy: Arc<PolicyFeature>, drain: Drain) {
    let mut scans = ticks::every(SCAN_EVERY);
    let mut pods = policy.node.pods.clone();
    let mut latest: Option<Census> = None;
    let expiry = Step::new(
        Purpose::Task,
        "cannot expire conntrack entries; when the table is full, new connections are refused",
    );
    let quotas = Step::new(
        Purpose::Task,
        "cannot write the conntrack quotas; new pods have none",
    );
    loop {
        let is_due = tokio::select! {
            () = scans.tick() => true,
            Ok(()) = pods.changed() => false,
            () = drain.draining() => return,
        };
        let mut before = None;
        if is_due {
            let keeper = Arc::clone(&policy);
            // There may be many.
            match tokio::task::spawn_blocking(move || keeper.remove_ended()).await {
                Ok(Ok(census)) => {
                    expiry.clear();
                    before = latest.replace(census.clone()).or(Some(census));
                }
                Ok(Err(error)) => expiry.fail(error),
                Err(_) => {}
            }
        }
        let Some(census) = &latest else { continue };
        let written = policy.write_quotas(census);
        quotas.note(&written);
        if let (Ok(slots), Some(before)) = (written, before) {
            policy.report_quotas(&slots, census, &before);
        }
    }
}

impl PolicyFeature {
    /// Returns the census of those that are left.
    fn remove_ended(&self) -> Result<Census, Error> {
        let maps = &self.node.maps;
        let mut open = maps.kept_connections.entries()?;
        let usage = maps.quota_usage.entries()?;
        let marked = maps.moved_ports.entries()?;
        maps.moved_ports
            .upsert(&moved_ports::after_scan(&marked, &open))?;
        if open.is_empty() {
            return Ok(Census::new(&open, usage));
        }
        let pods = maps.endpoints.entries()?.into_iter();
        let mut own: HashSet<Address> = pods.map(|(address, _)| address).collect();
        // A machine may be a workload itself.
        if let Some(config) = maps.config()? {
            own.extend([config.underlay_v4, config.underlay_v6]);
        }
        let ended = ended(&open, &own);
        maps.kept_connections.delete(&ended)?;
        let ended: HashSet<ConnectionKey> = ended.into_iter().collect();
        open.retain(|(key, _)| !ended.contains(key));
        let idle = idlest(open.clone(), ENTRIES_CALM_MAX);
        // They live on there, and come back with the client's next packet.
        maps.connections.upsert(&idle)?;
        let keys: Vec<ConnectionKey> = idle.iter().map(|(key, _)| *key).collect();
        maps.kept_connections.delete(&keys)?;
        if !ended.is_empty() {
            debug!(count = ended.len(), "expired stale conntrack entries");
        }
        let moved: HashSet<ConnectionKey> = keys.into_iter().collect();
        open.retain(|(key, _)| !moved.contains(key));
        Ok(Census::new(&open, usage))
    }
}

/// Returns the NAT entries that must go so that `entries_max` are left, as far as they are idle, without the flag of established ones.
fn idlest(
    mut open: Vec<(ConnectionKey, ConnectionValue)>,
    entries_max: usize,
) -> Vec<(ConnectionKey, ConnectionValue)> {
    let excess = open.len().saturating_sub(entries_max);
    let seen = open.iter().map(|(_, value)| value.seen_seconds);
    let now_seconds = seen.max().unwrap_or(0);
    open.retain(|(key, value)| {
        let is_moved = matches!(key.kind, CONNECTION_MOVED | CONNECTION_MOVED_REPLY);
        excess != 0
            && !key.is_pods()
            && !is_moved
            && now_seconds - value.seen_seconds > GONE_SECONDS
    });
    // Both entries of a connection go together: alone, the other one would count as ended.
    open.sort_unstable_by_key(|(_, value)| value.seen_seconds);
    let first = open.iter().take(excess);
    let going: HashSet<ConnectionKey> = first
        .flat_map(|(key, value)| [*key, key.of_other_side(value)])
        .collect();
    let idle: HashSet<ConnectionKey> = open.iter().map(|(key, _)| *key).collect();
    open.retain(|(key, value)| going.contains(key) && idle.contains(&key.of_other_side(value)));
    for (_, value) in &mut open {
        value.flags &= !CONNECTION_KEPT;
    }
    open
}

/// Returns the connections that nobody uses any more. `own` are the addresses of this node's pods.
fn ended(
    connections: &[(ConnectionKey, ConnectionValue)],
    own: &HashSet<Address>,
) -> Vec<ConnectionKey> {
    // The programs count seconds since the machine started. The latest packet tells the time well enough.
    let seen = connections.iter().map(|(_, value)| value.seen_seconds);
    let now_seconds = seen.max().unwrap_or(0);
    let keys = connections.iter().map(|(key, _)| key);
    let of_nat: HashSet<&ConnectionKey> = keys.filter(|key| !key.is_pods()).collect();
    let has_ended = |(key, value): &&(ConnectionKey, ConnectionValue)| {
        let idle_seconds = connection_idle_seconds(key.protocol, key.kind, value.flags);
        let may_live = match key.is_pods() {
            true => own.contains(&key.source),
            false
                if matches!(key.kind, CONNECTION_MOVED | CONNECTION_SIDECAR)
                    && !own.contains(&key.source) =>
            {
                false
            }
            false => of_nat.contains(&key.of_other_side(value)),
        };
        let idle_seconds = match may_live {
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
    use clustermesh_ebpf::abi::{CONNECTION_OF_CLIENT, CONNECTION_TCP_IDLE_SECONDS, v4_mapped};

    use super::*;
    use crate::fixture::Fixture;

    const POD: Address = v4_mapped([10, 1, 0, 4]);
    const GONE: Address = v4_mapped([10, 1, 0, 5]);

    fn connection(pod: Address, port: u16, seen_seconds: u32) -> (ConnectionKey, ConnectionValue) {
        let key = ConnectionKey {
            source: pod,
            destination: v4_mapped([10, 2, 0, 9]),
            source_port_be: [0, 80],
            destination_port_be: port.to_be_bytes(),
            protocol: 6,
            kind: 0,
            reserved: [0; 2],
        };
        let value = ConnectionValue {
            flags: 0,
            seen_seconds,
            ..ConnectionValue::default()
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
        let ports: Vec<u8> = ended.iter().map(|key| key.destination_port_be[1]).collect();
        assert_eq!(ports, [3, 5]);
    }

    /// The entries of a client's connection.
    fn both(port: u16, seen_seconds: u32) -> [(ConnectionKey, ConnectionValue); 2] {
        let (key, value) = connection(v4_mapped([203, 0, 113, 9]), port, seen_seconds);
        let kind = CONNECTION_OF_CLIENT;
        let request = ConnectionKey { kind, ..key };
        let to = ConnectionValue {
            source_port_be: port.to_be_bytes(),
            destination: POD,
            ..value
        };
        let back = ConnectionValue {
            source: request.destination,
            destination: request.source,
            source_port_be: request.destination_port_be,
            destination_port_be: request.source_port_be,
            ..value
        };
        [(request, to), (request.of_other_side(&to), back)]
    }

    #[test]
    fn idle_clients_make_room_when_it_is_scarce_and_pods_never_do() {
        let pods = [connection(POD, 4, 1), connection(POD, 5, 1_000)];
        let all = [both(1, 200), both(2, 100), both(3, 990), pods].concat();
        assert_eq!(idlest(all.clone(), 8), []);
        let going = |entries_max| -> HashSet<ConnectionKey> {
            idlest(all.clone(), entries_max)
                .iter()
                .map(|(key, _)| *key)
                .collect()
        };
        assert_eq!(going(7), all[2..4].iter().map(|(key, _)| *key).collect());
        assert_eq!(going(0), all[..4].iter().map(|(key, _)| *key).collect());
    }

    #[test]
    fn a_translated_connection_stays_while_it_has_both_entries() {
        let ([request, answer], [alone, _]) = (both(1, 1), both(2, 1));
        let all = [request, answer, alone, connection(POD, 3, 10_000)];
        assert_eq!(ended(&all, &HashSet::from([POD])), [alone.0]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_kernel_forgets_them() {
        let fixture = Fixture::new("");
        let kept = &fixture.maps.kept_connections;
        let all = [connection(GONE, 1, 1_000), connection(GONE, 2, 1)];
        kept.upsert(&all).unwrap();
        let policies = &fixture.policy;
        assert_eq!(policies.remove_ended().unwrap().entries(0), 1);
        assert_eq!(kept.entries().unwrap(), all[..1]);
    }
}
