//! Removes backends from services when their pods on other nodes have ended while the server is down.
//!
//! The server normally reports such ends within milliseconds. Without it, this node sends echo requests to the pods, on
//! the same path as connections. For pods that are gone, their nodes answer.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use clustermesh_ebpf::abi::PROBE_MARK;
use clustermesh_node_core::Observation;
use clustermesh_node_core::health::ended_pods::EndedPodProbes;
use clustermesh_process::{Drain, Stopwatch};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tracing::{info, warn};

use crate::contract::node::Node;
use crate::contract::reconciler::Reconciler;
use crate::contract::signals::Signals;
use crate::kernel::echo::{Asker, EchoSocket, Heard};
use crate::kernel::mesh_echo::{SMALL_BYTES, leads_into_the_mesh};

/// Probing starts when the server has been down for this long. An orderly restart takes less.
const DISCONNECTED_FOR: Duration = Duration::from_secs(1);
/// Interval at which due requests are sent: at most 500 requests a second.
const TICK: Duration = Duration::from_millis(50);
/// Interval at which the list of backends is read again.
const REFRESH_EVERY: Duration = Duration::from_secs(1);
/// Pods that one log line names.
const NAMED_MAX: usize = 10;
/// Without sockets it is tried again after this.
const RETRY_AFTER: Duration = Duration::from_secs(30);

/// Probes whenever the server is down, until the drain.
pub async fn run(node: Node, drain: Drain) {
    let work = async {
        loop {
            until_disconnected(&node.signals).await;
            if let Err(error) = probe_pods(&node.reconciler, &node.signals).await {
                warn!(
                    %error,
                    "cannot probe pods on other nodes; services keep pods that have ended until the server is back; \
                     retrying"
                );
                sleep(RETRY_AFTER).await;
            }
        }
    };
    tokio::select! {
        () = work => {}
        () = drain.draining() => {}
    }
}

async fn until_disconnected(signals: &Signals) {
    let mut connected = signals.connected.subscribe();
    loop {
        // It fails only if the agent ends.
        let _ = connected.wait_for(|is_connected| !is_connected).await;
        let back = connected.wait_for(|is_connected| *is_connected);
        if timeout(DISCONNECTED_FOR, back).await.is_err() {
            return;
        }
    }
}

/// Probes until the server is back and its records name no pod that is gone.
async fn probe_pods(reconciler: &Reconciler, signals: &Signals) -> io::Result<()> {
    let v4 = EchoSocket::open_for_pods(false, PROBE_MARK)?;
    // A machine without IPv6 has none.
    let v6 = EchoSocket::open_for_pods(true, PROBE_MARK).ok();
    let asker = Asker::random();
    let mut pods = EndedPodProbes::default();
    let clock = Stopwatch::start();
    let mut ticks = interval(TICK);
    let mut refreshes = interval(REFRESH_EVERY);
    for interval in [&mut ticks, &mut refreshes] {
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    }
    let mut has_changed = false;
    loop {
        let heard = tokio::select! {
            heard = v4.hear(asker) => heard?,
            heard = hear(v6.as_ref(), asker) => heard?,
            _ = ticks.tick() => {
                // When many pods end, much comes at once.
                if std::mem::take(&mut has_changed) {
                    publish(reconciler, &pods);
                }
                let own = signals.own_pod_cidrs();
                for probe in pods.poll(clock.now_ms()) {
                    let socket = if probe.address.is_ipv4() { Some(&v4) } else { v6.as_ref() };
                    if let Some(socket) = socket && leads_into_the_mesh(probe.address, own) {
                        // A request that cannot be sent gets no answer, and silence proves nothing.
                        let _ = socket.send(probe.address, SMALL_BYTES, asker, probe.sequence);
                    }
                }
                continue;
            }
            _ = refreshes.tick() => {
                let is_connected = *signals.connected.borrow();
                let absent = pods.absent();
                if let Some(mut targets) = reconciler.read(|model| model.remote_backends()) {
                    // The server tells the rest again. Some of its records may be old for long.
                    targets.retain(|address| !is_connected || absent.contains(address));
                    pods.set_targets(&targets);
                }
                publish(reconciler, &pods);
                if is_connected && pods.absent().is_empty() {
                    return Ok(());
                }
                continue;
            }
        };
        has_changed |= pods.heard(heard.sequence, heard.from, heard.is_refusal);
    }
}

async fn hear(socket: Option<&EchoSocket>, asker: Asker) -> io::Result<Heard> {
    match socket {
        Some(socket) => socket.hear(asker).await,
        None => std::future::pending().await,
    }
}

/// Makes services follow the findings.
fn publish(reconciler: &Reconciler, pods: &EndedPodProbes) {
    let absent = pods.absent();
    let mut named: Vec<IpAddr> = absent.iter().copied().collect();
    named.sort_unstable();
    named.truncate(NAMED_MAX);
    let count = absent.len();
    if reconciler.observe(Observation::Absent(absent)) {
        if count > 0 {
            info!(count, absent = ?named, "pods of other nodes have ended while the server is down; they leave the services of this node");
        } else {
            info!("services of this node name no ended pods of other nodes any more");
        }
    }
}
