//! Puts in paired rounds. The groups of all contenders run at once, and get the load in turn.

use std::time::Duration;

use anyhow::Result;
use clustermesh_integration::judges::group::Group;

use super::load::{connections, count, percentile_us, puts_on};
use super::{CALLS, Measured, PERCENTILE, usage};
use crate::paired::{Rounds, Sample};

/// The warm-up and the measured time of a turn. The previous contender's deferred writes fall mostly into the warm-up.
const TURN: [Duration; 2] = [Duration::from_millis(60), Duration::from_millis(250)];
/// The turns of each contender in a round, which then measures it for a second.
const PASSES: usize = 4;

/// Adds one value for each second of `time` to the rows of each group's contender.
pub(super) async fn measure(
    groups: &[Group],
    clients: usize,
    time: Duration,
    measured: &mut [Measured],
) -> Result<()> {
    let [rate, latency] = match clients {
        1 => ["put-1", "put-1-p99"],
        64 => ["put-64", "put-64-p99"],
        _ => ["put-256", "put-256-p99"],
    };
    let mut channels = Vec::new();
    for group in groups {
        channels.push(connections(group, clients).await?);
    }
    let mut taken = Rounds::new(groups.len());
    for _ in 0..time.as_secs() {
        let mut latencies = vec![Vec::new(); groups.len()];
        let turn = async |place: usize| {
            let before = usage::cpu_seconds(&groups[place])?;
            let load = puts_on(&channels[place], clients, TURN).await?;
            let used = usage::cpu_seconds(&groups[place])? - before;
            latencies[place].extend_from_slice(load.latencies_us());
            Ok(Sample {
                work: count(load.latencies_us().len()),
                seconds: TURN[1].as_secs_f64(),
                processor: used * TURN[1].div_duration_f64(TURN[0] + TURN[1]),
                ..Sample::default()
            })
        };
        taken.add(PASSES, turn).await?;
        for (rows, mut latencies) in measured.iter_mut().zip(latencies) {
            latencies.sort_unstable();
            let millis = percentile_us(&latencies, PERCENTILE) / 1e3;
            rows.entry(latency).or_default().push(millis);
        }
    }
    let (rates, costs) = (taken.rates(1.0), taken.costs(CALLS));
    for (place, rows) in measured.iter_mut().enumerate() {
        rows.entry(rate).or_default().extend(&rates[place]);
        if clients == 64 {
            rows.entry("put-64-cpu").or_default().extend(&costs[place]);
        }
    }
    Ok(())
}
