//! The session with the cluster's server. This node writes to the mesh only through it.

mod beats;
mod claims;
mod clock;
mod failure;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use clustermesh_api::address::parse_cidr;
use clustermesh_client::{Client, NodeSession, ReportPacer};
use clustermesh_conditions::catalogue::in_force::POD_NOT_RECORDED;
use clustermesh_ebpf::abi::LAYOUT_VERSION;
use clustermesh_process::Drain;
use clustermesh_rpc::v1::session_request::Message as Request;
use clustermesh_rpc::v1::session_response::Message as Response;
use clustermesh_rpc::v1::{EndpointReadiness, Hello, ReportApplied, ReportReadiness, Welcome};
use ipnetwork::IpNetwork;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{info, warn};

use super::conditions::{self, Collector};
use super::{RECONNECT, cluster_nodes, reconnect_pause};
use crate::base::channels::send_if_new;
use crate::base::metrics::label;
use crate::base::state::NodeFacts;
use crate::base::ticks;
use crate::contract::inputs::Applied;
use crate::contract::node::Node;
use crate::endpoints::Endpoints;
use crate::endpoints::readiness::{AddressReadiness, Prober, port_readiness};
use crate::kernel::host::{Underlay, ipam_of, own_addresses, remember_session};
use beats::Beats;
use claims::Claims;
use clock::ClockCheck;
use failure::Rejection;

/// Interval of the features' statistics.
const STATISTICS_EVERY: Duration = Duration::from_secs(10);
/// Time limit for the server's Welcome.
const WELCOME_WAIT: Duration = Duration::from_secs(10);
/// Interval at which refused claims are made again.
const CLAIMS_RETRIED_EVERY: Duration = Duration::from_secs(1);
/// Interval of heartbeats while a feature needs a lease.
const LEASE_ASKED_EVERY: Duration = Duration::from_secs(1);

/// The state that all sessions of this run share.
pub struct Sessions {
    node: Node,
    endpoints: Arc<Endpoints>,
    prober: Arc<Prober>,
    client: Client,
    collector: Collector,
    /// Id of this run of the agent.
    instance_id: String,
}

impl Sessions {
    /// Chooses the id of this run. A machine leaves it in a file for `clustermesh-vm leave`.
    pub fn new(
        node: Node,
        endpoints: Arc<Endpoints>,
        prober: Arc<Prober>,
        client: Client,
        collector: Collector,
    ) -> Self {
        let instance_id = format!("{:016x}", rand::random::<u64>());
        if node.config.machine.is_some()
            && let Err(error) = std::fs::write(node.config.instance_file(), &instance_id)
        {
            warn!(%error, "a `leave` will not know this machine from a copy that is connected");
        }
        Self {
            node,
            endpoints,
            prober,
            client,
            collector,
            instance_id,
        }
    }
}

/// Returns the part of the first message that can change: the labels, and what the features add.
fn hello_of_features(node: &Node) -> Hello {
    let reloaded = node.signals.labels.borrow().clone();
    let labels = reloaded.unwrap_or_else(|| node.config.labels.clone());
    let mut hello = Hello {
        labels: labels.into_iter().collect(),
        ..Hello::default()
    };
    for feature in node.features.all() {
        feature.hello(&mut hello);
    }
    hello
}

fn statistics(node: &Node) -> Vec<Request> {
    let features = node.features.all();
    features
        .iter()
        .filter_map(|of| of.take_statistics())
        .collect()
}

/// Keeps a session open until the drain.
pub async fn run(sessions: Sessions, drain: Drain) {
    let Node {
        signals, metrics, ..
    } = &sessions.node;
    let (mut backoff, is_machine) = (RECONNECT, sessions.node.config.machine.is_some());
    loop {
        let started = Instant::now();
        let ended = tokio::select! {
            ended = serve(&sessions) => ended,
            () = drain.draining() => return,
        };
        let was_open = signals.connected.send_replace(false);
        let stream = label("stream", "session");
        metrics.reconnects.get_or_create(&stream).inc();
        if let Err(error) = ended {
            let failure = failure::condition(&error, is_machine);
            if was_open {
                info!(
                    cause = failure.cause,
                    "the session has ended; connecting; pods keep their network meanwhile"
                );
            }
            signals.session_failure.send_replace(Some(failure));
            // This replica may be cut off from its group. Behind one address, only a new connection leads to another.
            let model = sessions.node.reconciler.snapshot();
            if model.is_some_and(|model| model.is_relayed()) {
                sessions.client.hang_up();
            }
        }
        sessions.node.inputs.report_again();
        backoff.reset_if_stable(started.elapsed());
        tokio::select! {
            () = tokio::time::sleep(reconnect_pause(&sessions.node, &mut backoff)) => {}
            () = drain.draining() => return,
        }
    }
}

async fn serve(sessions: &Sessions) -> anyhow::Result<()> {
    let node = &sessions.node;
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let mut underlay = node.signals.underlay.subscribe();
    let hello_changes = node.signals.hello_changes.subscribe();
    let of_features = hello_of_features(node);
    let (underlay_addresses, device_address, devices) = {
        let underlay = underlay.borrow_and_update();
        let devices = underlay.device_names();
        (underlay.address_texts(), underlay.device_address, devices)
    };
    // Running pods have addresses from the first ranges.
    let mut pod_cidrs_held = sessions.endpoints.cidrs_held().await;
    if node.config.chaining.enabled {
        // The first plugin decides.
        pod_cidrs_held.clear();
    }
    pod_cidrs_held.extend(node.config.pod_cidrs.iter().map(ToString::to_string));
    let local_addresses: Vec<String> = match node.config.machine {
        Some(_) => own_addresses().iter().map(ToString::to_string).collect(),
        // A load balancer may hide a node's address from the server. Other nodes still reach it there.
        None => Vec::new(),
    };
    let reduced = node.signals.reduced.borrow().is_some();
    let hello = Hello {
        node: node.config.node.clone(),
        boot_id: boot_id.trim().to_owned(),
        underlay_addresses,
        agent_version: env!("CARGO_PKG_VERSION").to_owned(),
        map_layout_version: LAYOUT_VERSION,
        session_ttl_seconds: node.config.session_ttl_seconds,
        pod_cidrs_held,
        instance_id: sessions.instance_id.clone(),
        tunnel_port: node.config.tunnel_port.into(),
        local_addresses,
        device_address: device_address.map_or_else(String::new, |ip| ip.to_string()),
        takes_spare: true,
        reduced,
        chained: node.config.chaining.enabled,
        cloud_addresses: node.config.cloud_addresses,
        follows_membership: true,
        ..of_features.clone()
    };
    let mut session = sessions.client.node_session(hello).await?;
    let welcome = tokio::time::timeout(WELCOME_WAIT, welcome(&mut session))
        .await
        .context("the server does not answer the Hello")??;
    let facts = facts(node, &welcome).map_err(Rejection::ByAgent)?;
    let ttl = match welcome.session_ttl_seconds {
        0 => node.config.session_ttl_seconds,
        granted => granted,
    };
    info!(
        cluster = welcome.cluster,
        pod_cidr_v4 = welcome.pod_cidr_v4,
        pod_cidr_v6 = welcome.pod_cidr_v6,
        ttl_seconds = ttl,
        "session open"
    );
    send_if_new(&node.signals.facts, Some(facts));
    node.signals.connected.send_replace(true);
    node.signals.session_failure.send_replace(None);
    if node.config.machine.is_some() {
        let path = node.config.last_session_file();
        remember_session(&path, &sessions.instance_id, &devices);
    }
    let beat = Duration::from_secs(u64::from(ttl)) / 3;
    let hello_inputs = HelloInputs {
        underlay,
        hello_changes,
        of_features,
    };
    talk(sessions, session, beat, hello_inputs).await
}

/// Changes that require another Hello.
struct HelloInputs {
    underlay: watch::Receiver<Underlay>,
    hello_changes: watch::Receiver<()>,
    /// The features' part of the last Hello.
    of_features: Hello,
}

async fn welcome(session: &mut NodeSession) -> anyhow::Result<Welcome> {
    let first = session
        .responses
        .next()
        .await?
        .context("the server ended the session")?;
    match first.message {
        Some(Response::Welcome(welcome)) => Ok(welcome),
        Some(Response::Refused(refused)) => Err(Rejection::ByServer(refused).into()),
        _ => bail!("the server's first answer is no Welcome"),
    }
}

fn facts(node: &Node, welcome: &Welcome) -> anyhow::Result<NodeFacts> {
    if welcome.cluster != node.config.cluster {
        bail!(
            "the server is of cluster {:?}, this node of {:?}: check server.endpoints",
            welcome.cluster,
            node.config.cluster
        );
    }
    if welcome.chained && node.config.pod_cidrs.is_empty() && welcome.pod_networks.is_empty() {
        bail!(
            "chaining needs the ranges of the first plugin's addresses: set pod_cidrs here, or cluster.pod_networks on the server"
        );
    }
    let one = |text: &str| -> anyhow::Result<Option<IpNetwork>> {
        if text.is_empty() {
            return Ok(None);
        }
        Ok(Some(parse_cidr(text).context("pod CIDR of the Welcome")?))
    };
    let all = |texts: &[String], what: &'static str| {
        let cidrs = texts.iter().map(|text| parse_cidr(text).context(what));
        cidrs.collect::<anyhow::Result<Vec<_>>>()
    };
    Ok(NodeFacts {
        cluster_id: u16::try_from(welcome.cluster_id).context("cluster id of the Welcome")?,
        max_connected_clusters: welcome.max_connected_clusters,
        pod_cidr_v4: one(&welcome.pod_cidr_v4)?,
        pod_cidr_v6: one(&welcome.pod_cidr_v6)?,
        is_chained: welcome.chained,
        pod_networks: all(&welcome.pod_networks, "pod network of the Welcome")?,
        cluster_pod_cidrs: all(
            &welcome.cluster_pod_cidrs,
            "cluster pod CIDR of the Welcome",
        )?,
        service_cidrs: all(&welcome.service_cidrs, "service CIDR of the Welcome")?,
    })
}

async fn talk(
    sessions: &Sessions,
    session: NodeSession,
    beat: Duration,
    mut hello_inputs: HelloInputs,
) -> anyhow::Result<()> {
    let NodeSession {
        sender,
        mut responses,
    } = session;
    let node = &sessions.node;
    let facts = node.signals.facts.borrow().clone();
    // A VM's router address is that of its own endpoint.
    let facts = facts.filter(|_| node.config.machine.is_none());
    let mut claims = Claims::new(facts.map_or_else(Vec::new, |facts| ipam_of(&facts).routers()));
    let mut endpoints = sessions.endpoints.watch();
    let present = endpoints.borrow_and_update().clone();
    sender.send(claims.sync(&present)).await?;
    // A new session starts without the earlier reports.
    sessions.prober.take_changes();
    if let Some(report) = readiness(&mut claims, sessions.prober.all()) {
        sender.send(report).await?;
    }
    let mut applied = node.inputs.applied();
    applied.mark_changed();
    let mut applied_waits = false;
    let (mut pacer, mut next_report) = (ReportPacer::default(), Instant::now());
    let (mut beats, mut sent) = (ticks::every(beat), Beats::default());
    let mut clock = ClockCheck::new(&node.findings);
    let mut retries = ticks::after_changes(CLAIMS_RETRIED_EVERY);
    let mut statistics_due = ticks::every(STATISTICS_EVERY);
    // The server counts a report for the present minute. Flows from the time without a session do not belong there.
    drop(statistics(node));
    let mut leases = ticks::after_changes(LEASE_ASKED_EVERY);
    loop {
        tokio::select! {
            response = responses.next() => {
                let response = response?.context("the server ended the session")?;
                if let Some(Response::Heartbeat(beat)) = &response.message {
                    clock.answered(beat);
                    if let Some(at) = sent.answered(beat.number) {
                        node.signals.answered.send_replace(Some(at));
                    }
                    continue;
                }
                if let Some(Response::CallBack(_)) = response.message {
                    node.signals.call_backs.send_modify(|count| *count += 1);
                    continue;
                }
                if let Some(Response::Membership(record)) = response.message {
                    node.signals.membership.send_replace(record);
                    continue;
                }
                let refusals = claims.refusals();
                claims.answer(response.message);
                retries.stay_awake_if(true);
                applied_waits |= claims.refusals() != refusals;
                node.signals.registered.send_modify(|held| held.clone_from(claims.stored()));
            }
            Ok(()) = hello_inputs.hello_changes.changed() => {
                if hello_of_features(node) != hello_inputs.of_features {
                    info!("this node's labels, keys or abilities have changed; reconnecting to the server to report them");
                    return Ok(());
                }
            }
            Ok(()) = hello_inputs.underlay.changed() => {
                info!("the underlay has changed; reconnecting to the server to report it");
                return Ok(());
            }
            () = beats.tick() => sender.send(Request::Heartbeat(clock.heartbeat())).await?,
            () = leases.tick() => {
                if node.features.all().iter().any(|of| of.needs_lease()) {
                    leases.stay_awake_if(true);
                    sender.send(Request::Heartbeat(sent.send(Instant::now().into_std()))).await?;
                }
            }
            changed = endpoints.changed() => {
                changed.context("the agent ends")?;
                applied_waits = true;
                let present = endpoints.borrow_and_update().clone();
                for request in claims.update(&present) {
                    sender.send(request).await?;
                }
            }
            () = retries.tick() => {
                claims.forget_refused();
                let present = endpoints.borrow().clone();
                for request in claims.update(&present) {
                    sender.send(request).await?;
                }
                // Without it, backends that started while the server was down would never count as ready.
                for report in missing_readiness(&mut claims, || sessions.prober.all()) {
                    sender.send(report).await?;
                }
            }
            () = statistics_due.tick() => {
                for report in statistics(node) {
                    sender.send(report).await?;
                }
            }
            () = sessions.prober.changed.notified() => {
                if let Some(report) = readiness(&mut claims, sessions.prober.take_changes()) {
                    sender.send(report).await?;
                }
            }
            changed = applied.changed(), if !applied_waits => {
                changed.context("the agent ends")?;
                applied_waits = true;
            }
            () = tokio::time::sleep_until(next_report), if applied_waits => {
                let applied = applied.borrow_and_update().clone();
                let report = report(sessions, &claims, applied).await?;
                let (is_due, next) = pacer.offer(&report, cluster_nodes(node), Instant::now());
                (applied_waits, next_report) = (!is_due, next);
                if is_due {
                    sender.send(Request::ReportApplied(report)).await?;
                }
            }
        }
    }
}

async fn report(
    sessions: &Sessions,
    claims: &Claims,
    applied: Applied,
) -> anyhow::Result<ReportApplied> {
    let node = &sessions.node;
    let mut report = ReportApplied {
        sources: applied.source_revisions(),
        lagging_features: applied.lagging,
        sending: Some(node.config.sending()),
        ..ReportApplied::default()
    };
    let pods = node.pods.borrow().clone();
    let unrecorded = pods.iter().filter_map(|pod| {
        let message = claims.refusal(&pod.attachment)?;
        let is_explained = conditions::of_pod(node, pod).is_some();
        (!is_explained).then(|| POD_NOT_RECORDED.raise(format!("pod {}", pod.workload()), message))
    });
    node.findings.replace("claims", unrecorded);
    for feature in node.features.all() {
        feature.report(&mut report);
    }
    sessions.collector.collect().await?.fill_report(&mut report);
    Ok(report)
}

fn readiness(claims: &mut Claims, mut changes: Vec<AddressReadiness>) -> Option<Request> {
    changes.retain(|(address, _)| claims.may_report(*address));
    if changes.is_empty() {
        return None;
    }
    let addresses = changes.iter().map(|(address, _)| *address).collect();
    Some(Request::ReportReadiness(ReportReadiness {
        request_id: claims.readiness_request(addresses),
        endpoints: changes
            .into_iter()
            .map(|(address, ports)| EndpointReadiness {
                address: address.to_string(),
                ports: port_readiness(&ports),
            })
            .collect(),
    }))
}

/// Returns a report for each address whose readiness the server has refused.
fn missing_readiness(
    claims: &mut Claims,
    all: impl FnOnce() -> Vec<AddressReadiness>,
) -> Vec<Request> {
    let missing = claims.take_lacks_readiness();
    if missing.is_empty() {
        return Vec::new();
    }
    let all = all().into_iter();
    all.filter(|(address, _)| missing.contains(address))
        .filter_map(|one| readiness(claims, vec![one]))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use clustermesh_rpc::v1::Refused;

    use super::*;
    use crate::base::state::StoredEndpoint;
    use crate::fixture::stored_pod;

    fn pod_at(number: u8) -> StoredEndpoint {
        StoredEndpoint {
            addresses: vec![IpAddr::from([10, 1, 0, number])],
            ..stored_pod(&format!("pod-{number}"))
        }
    }

    #[test]
    fn readiness_is_reported_only_while_the_endpoint_is_claimed() {
        let one = || vec![(IpAddr::from([10, 1, 0, 4]), Vec::new())];
        let mut claims = Claims::default();
        assert!(readiness(&mut claims, one()).is_none());
        claims.update(&[pod_at(4)]);
        assert_eq!(missing_readiness(&mut claims, one).len(), 1);
        claims.update(&[]);
        assert!(readiness(&mut claims, one()).is_none());
        assert!(missing_readiness(&mut claims, Vec::new).is_empty());
        assert!(claims.take_lacks_readiness().is_empty());
    }

    #[test]
    fn an_address_that_the_server_does_not_know_holds_up_no_other() {
        let all = || {
            let addresses = [4, 5].map(|number| IpAddr::from([10, 1, 0, number]));
            addresses.map(|address| (address, Vec::new())).to_vec()
        };
        let mut claims = Claims::default();
        claims.sync(&[pod_at(4), pod_at(5)]);
        assert!(readiness(&mut claims, all()).is_some());
        claims.answer(Some(Response::Refused(Refused {
            request_id: 2,
            reason: 2,
            message: "node n1 has no endpoint 10.1.0.4".to_owned(),
        })));
        let reports = missing_readiness(&mut claims, all);
        let reported: Vec<_> = reports
            .iter()
            .map(|request| match request {
                Request::ReportReadiness(report) => report.endpoints.len(),
                _ => 0,
            })
            .collect();
        assert_eq!(reported, [1, 1]);
        assert!(missing_readiness(&mut claims, all).is_empty());
    }
}
