//! No path loses a new connection to a failure. Traffic precedes each one, so pools and tunnels lead to its victim.

use std::time::Duration;

use anyhow::{Result, ensure};
use clustermesh_integration::promise::is_untimed;
use clustermesh_integration::scenario::until;
use nix::sys::signal::Signal;

use super::cells::{Cell, Failure, PLAIN, Place, REPLICATED, Trait, Way};
use super::oracle::survivors;
use super::scene::{Scene, node, node_mut};
use super::sweep::{Fault, GAP_MS, Report, TIMEOUT_MS, chosen, judge, settle, while_starting};
use super::{explain, manifests};

/// Connections on each path after a failure.
const CONNECTIONS: usize = 3;
/// services.md: nodes hide only the refusal of the first SYN. A client sends its second after this time.
const SECOND_SYN: Duration = Duration::from_secs(1);
/// services.md, "Limits": nodes remember first SYNs by a hash, so concurrent ones may collide.
const COLLISIONS_MAX: usize = 1;
const SLOW: Duration = Duration::from_secs(4);

pub async fn check(scene: &mut Scene<'_>, failure: Failure, report: &mut Report) -> Result<()> {
    let cells = chosen(survivors(scene.plan, failure));
    let (Failure::Crash(place) | Failure::Silence(place)) = failure else {
        return drain(scene, cells, report).await;
    };
    let is_crash = failure == Failure::Crash(place);
    let cells = settle(scene, cells, while_starting, report).await?;
    let moved_before = moved_syns(scene).await?;
    if is_crash {
        node_mut(scene.lab, place)
            .stop_agent(Signal::SIGKILL)
            .await?;
        for server in REPLICATED {
            scene
                .sites
                .remove(&server.at(place))
                .unwrap()
                .stop(Signal::SIGKILL)
                .await?;
        }
    } else if place == Place::Remote {
        scene.lab.wan().cut();
    } else {
        scene
            .lab
            .cluster(0)
            .set_line_of(place.node(), false)
            .await?;
    }
    // A silent node leaves its Services after two seconds, and all paths must meet it before.
    let gap_ms = if is_crash { GAP_MS } else { 50 };
    let outcomes = scene
        .send(&cells.repeat(CONNECTIONS), gap_ms, TIMEOUT_MS)
        .await?;
    let (mut collisions, mut late) = (0, Vec::new());
    for (cell, got) in &outcomes {
        match judge(scene, *cell, got) {
            Some(Fault::Failed(text))
                if is_crash
                    && is_untimed()
                    && text.contains("refused")
                    && got.took >= SECOND_SYN =>
            {
                late.push(*cell)
            }
            Some(Fault::Failed(text))
                if is_crash && text.contains("refused") && collisions < COLLISIONS_MAX =>
            {
                collisions += 1
            }
            Some(fault) => report.add(
                *cell,
                &format!("{} after {} s", fault.text(), got.took.as_secs()),
            ),
            None => {}
        }
    }
    let moved = moved_syns(scene).await? - moved_before;
    let (count, repeated) = (outcomes.len(), late.len());
    println!(
        "  {count} connections, {moved} moved SYNs, {collisions} collisions, {repeated} late refusals"
    );
    for (cell, got) in outcomes.iter().filter(|(_, got)| got.took > SLOW) {
        println!("  slow: {cell}, {:.1?}", got.took);
    }
    settle(scene, late, while_starting, report).await?;
    let Some(&plain) = cells
        .iter()
        .find(|of| of.client == PLAIN && of.way == Way::ClusterIp)
    else {
        return Ok(());
    };
    if moved == 0 {
        report.add(plain, "no SYN has met the failure");
    }
    if is_crash {
        if scene.plan.failures.last() == Some(&failure) {
            return Ok(());
        }
        node_mut(scene.lab, place).start_agent().await?;
    }
    until("`explain` leaves the dead backend out", || async {
        let ways = explain::ask(scene, plain, false).await?["ways"].to_string();
        ensure!(!ways.contains(&format!("/{}\"", plain.server)), "{ways}");
        Ok(Some(()))
    })
    .await?;
    if is_crash {
        scene.converge().await
    } else {
        Ok(())
    }
}

async fn moved_syns(scene: &Scene<'_>) -> Result<u64> {
    let page = node(scene.lab, Place::Near).metrics().await?;
    let lines = page
        .lines()
        .filter(|line| line.starts_with("clustermesh_node_moved_syns_total"));
    Ok(lines
        .filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok())
        .sum())
}

async fn drain(scene: &Scene<'_>, cells: Vec<Cell>, report: &mut Report) -> Result<()> {
    // The second gateway comes only now, because an overloaded machine would fail over to it.
    let first = scene.plan.egress_gateway();
    for cluster in scene.lab.clusters() {
        cluster
            .apply(&manifests::egress(&[first, Place::Near]))
            .await?;
    }
    scene.converge().await?;
    let before = cells.iter().map(|&cell| Cell {
        failure: None,
        ..cell
    });
    settle(scene, before.collect(), while_starting, report).await?;
    // It fails while connections are left, and the gateway stays drained.
    let _ = node(scene.lab, first)
        .run_program(&["egress-drain", "--wait-seconds", "1"])
        .await;
    let has_old_source = |fault: &Fault| matches!(fault, Fault::Altered(_));
    let is_plain = |of: &Cell| {
        of.way == Way::Address && !of.client.has(Trait::HttpOut) && !of.client.has(Trait::Visible)
    };
    let (plain, others): (Vec<Cell>, Vec<Cell>) = cells.into_iter().partition(is_plain);
    settle(scene, plain, has_old_source, report).await?;
    // Each node has now moved its plain connections, so those through its proxy get one try.
    scene.converge().await?;
    settle(scene, others, |_| false, report).await.map(drop)
}
