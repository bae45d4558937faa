//! Sends a check's handshakes, datagrams and echo requests. None has a payload that the caller chooses.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use clustermesh_node_core::diagnosis::{BACKEND_CALLS, CALLS, Call, Dial, Dialled, Probed};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::drops::OwnPorts;
use super::request;
use crate::contract::node::Node;
use crate::kernel::mesh_echo::MeshEcho;

/// Spreads the calls, so that a short listen queue holds them.
const GAP: Duration = Duration::from_millis(25);
/// Leaves time for the answer to a retransmitted SYN.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(2_500);

/// Must run in the pod's network namespace. Its sockets then pass the same load balancer and policies as the pod's own.
pub(super) async fn dial(question: Dial, ports: OwnPorts) -> Dialled {
    let is_udp = question.is_udp;
    let mut direct = Vec::new();
    for (address, _) in &question.backends {
        direct.push(calls(*address, BACKEND_CALLS, is_udp, &ports));
    }
    let count = if is_udp { BACKEND_CALLS } else { CALLS };
    let (named, direct, responses) = tokio::join!(
        calls(question.to, count, is_udp, &ports),
        join_all(direct),
        request::send_all(&question, &ports)
    );
    let backends = question.backends.iter().zip(direct);
    Dialled {
        calls: named,
        responses,
        backends: backends
            .map(|((address, _), calls)| Probed {
                address: *address,
                calls,
                echoes: None,
            })
            .collect(),
        ..Dialled::default()
    }
}

async fn calls(to: SocketAddr, count: u16, is_udp: bool, ports: &OwnPorts) -> Vec<Call> {
    join_all((0..count).map(|number| async move {
        sleep(GAP * u32::from(number)).await;
        let begun = Instant::now();
        match timeout(ANSWER_TIMEOUT, call(to, is_udp, ports)).await {
            Ok(Ok(())) => {
                Call::Answered(u32::try_from(begun.elapsed().as_micros()).unwrap_or(u32::MAX))
            }
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => Call::Refused,
            Ok(Err(error)) => Call::Failed(error.to_string()),
            Err(_) => Call::Silent,
        }
    }))
    .await
}

async fn call(to: SocketAddr, is_udp: bool, ports: &OwnPorts) -> io::Result<()> {
    if !is_udp {
        return ports.tcp(to)?.connect(to).await.map(drop);
    }
    let socket = ports.udp(to).await?;
    socket.send(&[]).await?;
    socket.recv(&mut [0]).await.map(drop)
}

/// Counts the answers of each backend's node. Policies do not apply to these, so they tell a broken path from a denial.
pub(super) async fn echoes(node: &Node, question: &Dial) -> Vec<Option<u16>> {
    let targets = node
        .reconciler
        .read(|snapshot| snapshot.reachability_targets())
        .unwrap_or_default();
    let mut counting = Vec::new();
    for (_, name) in &question.backends {
        let target = targets.iter().find(|target| target.name == *name);
        counting.push(count_echoes(node, target.map(|target| target.address)));
    }
    join_all(counting).await
}

async fn count_echoes(node: &Node, to: Option<IpAddr>) -> Option<u16> {
    let to = to?;
    let echo = MeshEcho::open(|_, _| {});
    let mut missing: BTreeSet<u16> = (0..CALLS).collect();
    let asking = async {
        for sequence in 0..CALLS {
            echo.ask(to, sequence, node.signals.own_pod_cidrs());
            sleep(GAP).await;
        }
        sleep(ANSWER_TIMEOUT).await;
    };
    let hearing = async {
        while !missing.is_empty() {
            missing.remove(&echo.answer().await?);
        }
        Some(())
    };
    tokio::select! {
        () = asking => {}
        heard = hearing => heard?,
    }
    Some(CALLS - u16::try_from(missing.len()).ok()?)
}
