//! For `status --wait`: waits until all nodes have applied the present revisions.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use clustermesh_client::{Client, Messages};
use clustermesh_conditions::mesh::some_of;
use clustermesh_rpc::v1::WaitProgress;
use tokio::time::{Instant, timeout};

use crate::output;

/// The server ends the wait itself. This long after the limit, the command no longer waits for that.
const WAIT_GRACE: Duration = Duration::from_secs(5);
/// The time that agents get to report if they have connected only at the limit.
const WAIT_MIN: Duration = Duration::from_secs(1);
/// Laggards that are named one by one.
const MAX_LAGGARDS_SHOWN: usize = 10;

/// `limit` is the whole wait, which ends at `deadline`.
pub async fn wait(
    client: &Client,
    deadline: Instant,
    limit: Duration,
    ignore_peers: bool,
) -> Result<()> {
    let left = deadline.saturating_duration_since(Instant::now());
    let left = left.max(WAIT_MIN).min(limit);
    let mut messages = client.wait_for(left, ignore_peers).await?;
    let mut last = None;
    let ended = timeout(left + WAIT_GRACE, follow(&mut messages, &mut last)).await;
    let done = match ended {
        Ok(ended) => ended.context("the wait was cut off")?,
        Err(_) => false,
    };
    if done {
        if let Some(hint) = last.as_ref().and_then(nobody_to_wait_for) {
            output::note(hint);
        }
        return Ok(());
    }
    bail!(
        "not applied everywhere after {} s{}",
        limit.as_secs_f32(),
        laggards(last.as_ref())
    );
}

/// Follows the progress to its end; true when everything is applied.
async fn follow(
    messages: &mut Messages<WaitProgress>,
    last: &mut Option<WaitProgress>,
) -> Result<bool> {
    let mut shown = None;
    while let Some(progress) = messages.next().await? {
        let state = (progress.nodes_applied, progress.nodes_total);
        if shown != Some(state) {
            output::note(&progress_line(&progress));
            shown = Some(state);
        }
        let done = progress.done;
        *last = Some(progress);
        if done {
            return Ok(true);
        }
    }
    Ok(false)
}

fn progress_line(progress: &WaitProgress) -> String {
    let targets: Vec<String> = progress
        .targets
        .iter()
        .map(|target| format!("{}={}", target.cluster, target.revision))
        .collect();
    format!(
        "applied on {} of {} nodes ({})",
        progress.nodes_applied,
        progress.nodes_total,
        some_of(targets.iter().map(String::as_str))
    )
}

/// A hint if the wait ended well only because there was no node to wait for.
fn nobody_to_wait_for(progress: &WaitProgress) -> Option<&'static str> {
    (progress.nodes_total == 0).then_some(
        "hint: no node of this cluster is on record, so there was nothing to wait for; a node appears \
         once its agent has connected",
    )
}

fn laggards(progress: Option<&WaitProgress>) -> String {
    let Some(progress) = progress else {
        return ": the server reported no progress".to_owned();
    };
    let mut text = format!(
        ": applied on {} of {} nodes",
        progress.nodes_applied, progress.nodes_total
    );
    for laggard in progress.laggards.iter().take(MAX_LAGGARDS_SHOWN) {
        // A peer's laggard has no node.
        let colon = if laggard.node.is_empty() { "" } else { ": " };
        text.push_str(&format!("; {}{colon}{}", laggard.node, laggard.reason));
    }
    if progress.laggards.len() > MAX_LAGGARDS_SHOWN {
        text.push_str(&format!(
            "; {} more",
            progress.laggards.len() - MAX_LAGGARDS_SHOWN
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use clustermesh_rpc::v1::{Laggard, SourceRevision};

    use super::*;

    #[test]
    fn a_wait_that_ran_out_names_the_laggards() {
        let laggard = |number| Laggard {
            node: format!("w{number}"),
            reason: "no report for 3000 ms".to_owned(),
        };
        let mut progress = WaitProgress {
            targets: vec![SourceRevision {
                cluster: "c1".to_owned(),
                store_id: 1,
                revision: 120,
            }],
            nodes_total: 13,
            nodes_applied: 1,
            laggards: (1..=12).map(laggard).collect(),
            done: false,
        };
        let text = laggards(Some(&progress));
        assert!(
            text.starts_with(": applied on 1 of 13 nodes; w1: no report for 3000 ms; w2: "),
            "{text}"
        );
        assert!(text.ends_with("; 2 more"), "{text}");
        progress.laggards.truncate(1);
        assert!(!laggards(Some(&progress)).contains("more"));
        assert_eq!(
            progress_line(&progress),
            "applied on 1 of 13 nodes (c1=120)"
        );
    }

    #[test]
    fn a_wait_for_no_node_says_so() {
        let mut progress = WaitProgress {
            done: true,
            ..WaitProgress::default()
        };
        let hint = nobody_to_wait_for(&progress).unwrap();
        assert!(
            hint.contains("no node of this cluster is on record"),
            "{hint}"
        );
        progress.nodes_total = 1;
        assert_eq!(nobody_to_wait_for(&progress), None);
    }
}
