//! Reads which addresses this node sends to, and publishes the nodes to probe in a large mesh.

use std::sync::Arc;
use std::time::{Duration, Instant};

use clustermesh_ebpf::abi::CONFIG_DESTINATIONS;
use clustermesh_node_core::Snapshot;
use clustermesh_node_core::health::focus::Focus;
use clustermesh_node_core::kernel::tables::ip;
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::{Drain, Stopwatch};

use super::Liveness;
use crate::base::channels::send_if_new;
use crate::base::ticks;
use crate::contract::inputs::Topic;
use crate::contract::node::Node;

/// Interval at which the programs' notes are read.
const READ_EVERY: Duration = Duration::from_millis(250);
/// Interval of choices while no node comes into use or dies.
const CHOOSE_EVERY: Duration = Duration::from_secs(2);

/// Chooses until the drain.
pub(super) async fn run(node: Node, liveness: Liveness, drain: Drain) {
    let (mut nodes, mut deaths) = (
        node.inputs.subscribe(&[Topic::Nodes]),
        liveness.dead_nodes.subscribe(),
    );
    let (mut focus, clock) = (Focus::default(), Stopwatch::start());
    let step = Step::new(
        Purpose::Task,
        "cannot read which nodes are in use; probing all nodes with backends meanwhile",
    );
    let (mut reads, mut choose_at, mut is_small) =
        (ticks::every(READ_EVERY), Instant::now(), false);
    loop {
        tokio::select! {
            () = reads.tick(), if !is_small => {}
            Ok(()) = nodes.changed(), if is_small => {}
            Ok(()) = deaths.changed() => choose_at = Instant::now(),
            () = drain.draining() => return,
        }
        let Some(now) = node.reconciler.read(Snapshot::clone) else {
            continue;
        };
        is_small = !now.is_large_mesh();
        let read = read(&node, &mut focus, &now, clock.now_ms());
        step.note(&read);
        if is_small {
            focus = Focus::default();
            send_if_new(&liveness.chosen, None);
        } else if matches!(read, Ok(true)) || Instant::now() >= choose_at {
            let (dead, answering) = (deaths.borrow().clone(), liveness.answering.borrow().clone());
            let mut chosen = focus.choose(&now, &dead, &answering, clock.now_ms());
            // In reduced mode, no program notes anything.
            if read.is_err() || node.signals.reduced.borrow().is_some() {
                chosen.extend(now.backend_nodes().map(|name| (name, true)));
            }
            send_if_new(&liveness.chosen, Some(Arc::new(chosen)));
            choose_at = Instant::now() + CHOOSE_EVERY;
        }
    }
}

/// Returns true if a node has come into use.
fn read(
    node: &Node,
    focus: &mut Focus,
    now: &Snapshot,
    now_ms: u64,
) -> Result<bool, clustermesh_ebpf::Error> {
    node.settings
        .set_flag(CONFIG_DESTINATIONS, now.is_large_mesh())?;
    let (noted, mut has_news) = (&node.maps.destinations, false);
    if !noted.is_empty()? {
        let addresses = noted.keys_where(|_, _| true)?;
        noted.delete(&addresses)?;
        for address in &addresses {
            has_news |= focus.note(now, ip(address), now_ms);
        }
    }
    Ok(has_news)
}
