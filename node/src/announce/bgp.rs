//! Feeds the BGP speaker, installs the routes that it learns, and reports its sessions.

mod sessions;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_api::bgp::{ESTABLISHED, Neighbor, SOCKET};
use clustermesh_conditions::catalogue::agent::KERNEL_WRITE_FAILS;
use clustermesh_node_core::Snapshot;
use clustermesh_node_core::announce::bgp::select;
use clustermesh_node_core::srv6::Learnt;
use clustermesh_process::Drain;
use clustermesh_process::feed::Feed;
use ipnetwork::IpNetwork;
use rtnetlink::Handle;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::warn;

use super::{AnnounceFeature, Changes, REST};
use crate::base::channels::send_if_new;
use crate::base::root_socket::listen_for_root;
use crate::base::ticks;
use crate::contract::inputs::Topic;
use crate::contract::lifecycle::Uninstall;
use crate::netlink::{self, NextHops};
pub(super) use sessions::Sessions;

/// Interval at which learnt routes and egress addresses are compared with the kernel's. Its events may get lost.
const CHECK_EVERY: Duration = Duration::from_secs(10);

pub(super) fn start(feature: Arc<AnnounceFeature>, drain: &Drain) -> anyhow::Result<()> {
    let listener = listen_for_root(
        "the BGP speaker's socket",
        &feature.node.config.run_dir.join(SOCKET),
    )?;
    let (feed, sessions, handle) = (Feed::default(), feature.bgp.clone(), netlink::connect()?);
    let serve = feed.clone().serve(listener, move |reports| {
        sessions.send_modify(|all| all.take_reports(reports))
    });
    let (changes, ending) = (feature.changes("bgp"), drain.clone());
    drain.spawn("bgp", async move {
        tokio::select! {
            () = ending.draining() => {}
            () = serve => {}
            () = publish(&feature, changes, &feed, &handle) => {}
            () = install(&feature, &handle) => {}
            () = report(&feature, feed.serving()) => {}
        }
    });
    Ok(())
}

pub(super) async fn uninstall(host: &Uninstall<'_>) -> anyhow::Result<()> {
    netlink::set_learnt_routes(host.netlink, &NextHops::new(), true).await?;
    Ok(())
}

/// The speaker gets nothing before the records are complete, so its End-of-RIB withdraws no route too early.
async fn publish(
    feature: &AnnounceFeature,
    mut changes: Changes,
    feed: &Feed<Neighbor>,
    handle: &Handle,
) {
    let reconciler = &feature.node.reconciler;
    let mut egress = feature.node.inputs.subscribe(&[Topic::Egress]);
    let mut dead_nodes = feature.liveness.dead_nodes.subscribe();
    // Only a gateway follows the host's addresses.
    let (mut is_gateway, mut held) = (false, BTreeSet::new());
    let mut host: Option<watch::Receiver<()>> = None;
    let mut checks = ticks::every(CHECK_EVERY);
    loop {
        let is_in_use = changes.is_in_use;
        let is_due = tokio::select! {
            () = changes.changed() => true,
            Ok(()) = egress.changed(), if is_in_use => false,
            Ok(()) = dead_nodes.changed(), if is_in_use => false,
            Some(()) = async { host.as_mut()?.changed().await.ok() } => false,
            () = checks.tick(), if is_gateway => false,
        };
        if !is_due {
            // This way they keep to the pause between passes.
            changes.input.retry();
            continue;
        }
        let pass = changes.input.begin();
        is_gateway =
            reconciler.read(|model| !model.bgp_egress_addresses().is_empty()) == Some(true);
        host = is_gateway
            .then(|| host.take().or_else(|| netlink::changes().ok()))
            .flatten();
        if is_gateway {
            match netlink::held_addresses(handle).await {
                Ok(all) => held = all.iter().map(|of| of.ip).collect(),
                Err(error) => {
                    warn!(%error, "the BGP routes to egress addresses may be out of date; retrying")
                }
            }
        }
        let read = |model: &Snapshot| {
            model.is_listed().then(|| {
                changes.is_in_use = model.has_bgp_neighbors() || model.is_distrusted();
                let mut served = if model.has_bgp_neighbors() {
                    feature.outside_mesh(model.vips())
                } else {
                    Vec::new()
                };
                served.retain(|vip| vip.is_bgp && feature.serves(vip));
                let wanted = model.bgp_neighbors(&served, &held);
                // A new store lacks neighbors and passwords that nobody has deleted, and the cache lacks passwords.
                let is_whole = model.has_bgp_neighbors() && wanted.values().all(Result::is_ok);
                let may_lack = model.is_distrusted() || model.is_provisional();
                (is_whole || !may_lack).then_some(wanted)
            })
        };
        let Some(wanted) = reconciler.read(read).flatten() else {
            continue;
        };
        if let Some(wanted) = wanted {
            let entries = wanted
                .iter()
                .filter_map(|(name, of)| Some((name.clone(), of.clone().ok()?.into())))
                .collect();
            feature.bgp.send_if_modified(|all| all.want(wanted));
            feed.publish(entries).await;
        }
        changes.input.finish(pass);
    }
}

/// The ranges of pods and Services; `None` while the records are incomplete.
fn mesh_ranges(feature: &AnnounceFeature) -> Option<BTreeSet<IpNetwork>> {
    let mut ranges = feature
        .node
        .reconciler
        .read(|model| BTreeSet::from_iter(model.all_pod_cidrs()))?;
    let facts = feature.node.signals.facts.borrow();
    ranges.extend(
        facts
            .iter()
            .flat_map(|of| of.service_cidrs.iter().chain(&of.cluster_pod_cidrs)),
    );
    Some(ranges)
}

/// Keeps the learnt routes in the kernel. They stay there while agent or speaker are down.
async fn install(feature: &AnnounceFeature, handle: &Handle) {
    let (mut sessions, mut checks) = (feature.bgp.subscribe(), ticks::every(CHECK_EVERY));
    // An earlier agent may have left some.
    let mut may_have_routes = true;
    loop {
        tokio::select! {
            _ = sessions.changed() => {}
            () = checks.tick(), if may_have_routes => {}
        }
        may_have_routes |= sessions.borrow().learnt().next().is_some();
        let Some(mesh) = may_have_routes.then(|| mesh_ranges(feature)).flatten() else {
            continue;
        };
        let (sids, wanted, is_complete) = {
            let all = sessions.borrow_and_update();
            let wanted = select(all.learnt(), &mesh);
            let sids = Learnt::of(all.learnt(), &wanted, all.is_complete);
            (sids, wanted, all.is_complete)
        };
        let mut plain = wanted.clone();
        // Only SRv6 can use an IPv4 route with an IPv6 next hop.
        plain.retain(|to, hops| {
            hops.retain(|hop| hop.is_ipv4() == to.is_ipv4());
            !hops.is_empty()
        });
        send_if_new(&feature.sids, sids);
        match netlink::set_learnt_routes(handle, &plain, is_complete).await {
            Ok(refused) => {
                feature.findings.set(&KERNEL_WRITE_FAILS, None);
                may_have_routes = !is_complete
                    || sessions.borrow().learnt().next().is_some()
                    || !wanted.is_empty();
                let refused = refused
                    .into_iter()
                    .map(|(to, error)| {
                        (
                            to,
                            format!("{error}; its next hop must be on a network of this node"),
                        )
                    })
                    .collect();
                feature.bgp.send_if_modified(|all| {
                    all.selected = wanted;
                    std::mem::replace(&mut all.refused, refused) != all.refused
                });
            }
            Err(error) => {
                let cause = format!("cannot install the routes of BGP neighbors: {error}");
                feature.findings.set(&KERNEL_WRITE_FAILS, Some(cause));
            }
        }
        sleep(REST).await;
    }
}

async fn report(feature: &AnnounceFeature, mut serving: watch::Receiver<bool>) {
    let (mut sessions, metrics) = (feature.bgp.subscribe(), &feature.metrics);
    loop {
        let has_speaker = *serving.borrow_and_update();
        feature.bgp.send_if_modified(|all| {
            std::mem::replace(&mut all.has_speaker, has_speaker) != has_speaker
        });
        let list = sessions.borrow_and_update().list();
        let (mut down, mut degraded, mut learnt) = (0, 0, 0);
        for session in &list {
            down += i64::from(session.state != ESTABLISHED);
            degraded += i64::from(session.state == ESTABLISHED && !session.problem.is_empty());
            learnt += i64::from(session.learnt_routes);
        }
        metrics.bgp_sessions_down.set(down);
        metrics.bgp_sessions_degraded.set(degraded);
        metrics.bgp_learnt_routes.set(learnt);
        if feature.sessions.send_replace(list.clone()) != list {
            feature.node.inputs.report_again();
        }
        tokio::select! {
            Ok(()) = serving.changed() => {}
            Ok(()) = sessions.changed() => {}
            else => return,
        }
    }
}
