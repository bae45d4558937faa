//! The clients that a cluster's own policies allow to call some receivers.

use std::collections::BTreeMap;

use crate::view::View;
use crate::{Explanation, Side, Stage, Verdict, Way, World};

/// Returns the first `count` of `clients` that may call all receivers of `example`, or else those that may call some.
///
/// All are judged in the model of the example's node, because a model for each would take too long.
#[must_use]
pub fn admitted(
    world: &World,
    example: &Explanation,
    protocol: u8,
    clients: &[Side],
    count: usize,
) -> Vec<Side> {
    let view = View::new(
        std::slice::from_ref(world),
        world,
        &example.source.node,
        protocol,
    );
    let receivers = BTreeMap::from_iter(
        example
            .ways
            .iter()
            .map(|way| ((way.to.identity, way.port), way)),
    );
    let may_call = |client: &Side, way: &Way| {
        // A drop under L7 rules means a missing proxy, which is a fault and no denial.
        let mut steps = view.way(client, &way.to, way.port).steps.into_iter();
        let is_denied = steps.any(|step| {
            step.stage != Stage::Travel && step.verdict == Verdict::Dropped && step.rules.is_empty()
        });
        // A pod always reaches itself, which proves nothing.
        !is_denied && (&client.cluster, &client.name) != (&way.to.cluster, &way.to.name)
    };
    let (mut fully, mut partly) = (Vec::new(), Vec::new());
    for client in clients {
        match receivers
            .values()
            .filter(|way| may_call(client, way))
            .count()
        {
            open if open == receivers.len() => fully.push(client.clone()),
            0 => {}
            _ => partly.push(client.clone()),
        }
        if fully.len() >= count {
            break;
        }
    }
    partly.truncate(count);
    if fully.is_empty() { partly } else { fully }
}
