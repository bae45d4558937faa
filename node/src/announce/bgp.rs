//! Feeds the BGP speaker, and reports its sessions.

use std::sync::Arc;

use clustermesh_api::bgp::{ESTABLISHED, Neighbor, SOCKET, SessionReport, SessionReports};
use clustermesh_api::v1::BgpSession;
use clustermesh_node_core::Model;
use clustermesh_process::Drain;
use clustermesh_process::feed::{Entries, Feed};
use tokio::sync::watch;

use super::{AnnounceFeature, Changes};
use crate::base::root_socket::listen_for_root;

const NO_SPEAKER: &str =
    "no speaker runs on this node; set the Helm value bgp.enabled, or start clustermesh-bgp";

/// The sessions that this node must have, and what the speaker says about its own.
#[derive(Default)]
struct Sessions {
    wanted: Vec<String>,
    reports: SessionReports,
}

pub(super) fn start(feature: Arc<AnnounceFeature>, drain: &Drain) -> anyhow::Result<()> {
    let listener = listen_for_root(
        "the BGP speaker's socket",
        &feature.node.config.run_dir.join(SOCKET),
    )?;
    let (feed, sessions) = (Feed::default(), watch::Sender::<Sessions>::default());
    let reported = sessions.clone();
    let serve = feed.clone().serve(listener, move |reports| {
        reported.send_modify(|all| all.reports = reports)
    });
    let (changes, ending) = (feature.changes("bgp"), drain.clone());
    drain.spawn("bgp", async move {
        tokio::select! {
            () = ending.draining() => {}
            () = serve => {}
            () = publish(&feature, changes, &feed, &sessions) => {}
            () = report(&feature, feed.serving(), sessions.subscribe()) => {}
        }
    });
    Ok(())
}

/// The speaker gets nothing before the records are complete, so its End-of-RIB withdraws no route too early.
async fn publish(
    feature: &AnnounceFeature,
    mut changes: Changes,
    feed: &Feed<Neighbor>,
    sessions: &watch::Sender<Sessions>,
) {
    loop {
        changes.changed().await;
        let pass = changes.input.begin();
        let read = |model: &Model| {
            model.is_listed().then(|| {
                changes.is_in_use = model.has_bgp_neighbors() || model.is_distrusted();
                entries(feature, model)
            })
        };
        let Some(entries) = feature.node.reconciler.read(read).flatten() else {
            continue;
        };
        if let Some(entries) = entries {
            sessions.send_modify(|all| all.wanted = entries.keys().cloned().collect());
            feed.publish(entries).await;
        }
        changes.input.finish(pass);
    }
}

/// Returns `None` if the store is a new one without neighbors: nobody has deleted those.
fn entries(feature: &AnnounceFeature, model: &Model) -> Option<Entries<Neighbor>> {
    if !model.has_bgp_neighbors() {
        return (!model.is_distrusted()).then(Entries::new);
    }
    let mut served = model.vips();
    served.retain(|vip| vip.is_bgp && feature.serves(vip));
    let neighbors = model.bgp_neighbors(&served).into_iter();
    Some(
        neighbors
            .map(|(name, neighbor)| (name, neighbor.into()))
            .collect(),
    )
}

async fn report(
    feature: &AnnounceFeature,
    mut serving: watch::Receiver<bool>,
    mut sessions: watch::Receiver<Sessions>,
) {
    loop {
        let has_speaker = *serving.borrow_and_update();
        let list = sessions.borrow_and_update().list(has_speaker);
        let down = list
            .iter()
            .filter(|session| session.state != ESTABLISHED)
            .count();
        feature
            .metrics
            .bgp_sessions_down
            .set(i64::try_from(down).unwrap_or(i64::MAX));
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

impl Sessions {
    fn list(&self, has_speaker: bool) -> Vec<BgpSession> {
        let session = |name: &String| {
            let known = self.reports.get(name).filter(|_| has_speaker).cloned();
            let SessionReport {
                state,
                problem,
                routes,
            } = known.unwrap_or_else(|| SessionReport {
                state: "unknown".to_owned(),
                problem: if has_speaker { "" } else { NO_SPEAKER }.to_owned(),
                routes: 0,
            });
            BgpSession {
                neighbor: name.clone(),
                state,
                problem,
                routes,
            }
        };
        self.wanted.iter().map(session).collect()
    }
}
