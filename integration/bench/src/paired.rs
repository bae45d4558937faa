//! Ratios with confidence intervals: many short rounds in alternating order, each compared within itself.
//!
//! A shared machine changes its speed from second to second. Both turns of a short round meet nearly the same speed, so their
//! ratio varies far less than either value.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use clustermesh_integration::compare::{self, Figure, Named, Target, median};
use clustermesh_integration::demo::ForeignLoad;

/// Rounds of a paired row, unless the caller asks for another number.
pub const ROUNDS: u16 = 30;
/// The goal of a row that compares a build with itself.
pub(crate) const LIKE_ITSELF: Target = Target::RatioWithin(0.03);
/// The normal distribution's quantile for a confidence of 95 %.
const Z_95: f64 = 1.96;

/// The round and the contender of each turn. In every two rounds, each contender runs once before each other one, and once after it.
pub(crate) fn turns(rounds: usize, contenders: usize) -> impl Iterator<Item = (usize, usize)> {
    (0..rounds).flat_map(move |round| {
        (0..contenders).map(move |turn| {
            let turn = [turn, contenders - 1 - turn][round % 2];
            (round, (turn + round / 2) % contenders)
        })
    })
}

/// The Hodges-Lehmann estimate of the rounds' ratios, and its 95 % confidence interval by Wilcoxon's signed-rank test.
///
/// A few disturbed rounds hardly move either. Fewer than six rounds have no interval, and a value of 0 leaves its round out.
fn estimate(ours: &[f64], reference: &[f64]) -> Option<(f64, Option<[f64; 2]>)> {
    let rounds = ours.iter().zip(reference);
    let logs = rounds.map(|(ours, reference)| (ours / reference).ln());
    let logs: Vec<f64> = logs.filter(|log| log.is_finite()).collect();
    let mut means = Vec::new();
    for (place, one) in logs.iter().enumerate() {
        means.extend(logs[place..].iter().map(|other| one.midpoint(*other)));
    }
    means.sort_by(f64::total_cmp);
    // The normal approximation of the test's critical value, with a continuity correction.
    let (count, all) = (logs.len() as f64, means.len() as f64);
    let critical = all / 2.0 - Z_95 * (all * (2.0 * count + 1.0) / 12.0).sqrt() - 0.5;
    let ranks = (0..means.len()).take_while(|rank| *rank as f64 <= critical);
    let ends = |rank: usize| [means[rank], means[means.len() - 1 - rank]].map(f64::exp);
    (!means.is_empty()).then(|| (median(&means).exp(), ranks.last().map(ends)))
}

/// As [`compare::against`], but the ratio is that within the rounds, and has a confidence interval.
pub(crate) fn against(
    named: Named<'_>,
    ours: &[f64],
    reference_name: &str,
    reference: &[f64],
    target: Target,
) -> Figure {
    let (ratio, interval) = estimate(ours, reference).unzip();
    Figure {
        ratio,
        interval: interval.flatten(),
        met: !ours.is_empty() && target.met(median(ours), ratio),
        ..compare::against(named, ours, reference_name, reference, target)
    }
}

/// Waits for `figures`, and marks them if other programs have kept the machine busy meanwhile.
pub(crate) async fn marked_if_busy(
    figures: impl Future<Output = Result<Vec<Figure>>>,
) -> Result<Vec<Figure>> {
    let others = ForeignLoad::start();
    let mut figures = figures.await?;
    let share = others.disturbance();
    for figure in &mut figures {
        figure.foreign_load = share;
    }
    Ok(figures)
}

/// Refuses a Rust program that has debug assertions.
pub(crate) fn require_optimised(program: &Path) -> Result<()> {
    // The standard library's checks have this message. It is joined here, so that this program does not contain it.
    let message = ["unsafe precondition(s)", "violated"].join(" ");
    let shown = program.display();
    let bytes = std::fs::read(program).with_context(|| shown.to_string())?;
    ensure!(
        !bytes
            .windows(message.len())
            .any(|of| of == message.as_bytes()),
        "{shown} is a debug build, and its speed says nothing; build it with --release"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn every_two_rounds_have_opposite_orders_and_each_contender_begins_some() {
        let places: Vec<_> = turns(4, 3).map(|(_, place)| place).collect();
        assert_eq!(places, [0, 1, 2, 2, 1, 0, 1, 2, 0, 0, 2, 1]);
    }

    #[test]
    fn the_interval_has_the_ranks_of_wilcoxons_table() {
        // All means of two of these differ. The table's critical values for 6 and 8 rounds are 0 and 3.
        let ours = [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0].map(f64::exp);
        let logs = |rounds: usize| {
            let interval = estimate(&ours, &[1.0; 8][..rounds])?.1?;
            Some(interval.map(|end| (end.ln() * 10.0).round() / 10.0))
        };
        assert_eq!(logs(8), Some([2.5, 72.0]));
        assert_eq!(logs(6), Some([1.0, 32.0]));
        assert_eq!(logs(5), None);
        assert_eq!(estimate(&[1.0], &[0.0]), None);
    }

    #[test]
    fn three_percent_show_although_the_machines_speed_varies_by_a_third() {
        let mut random = StdRng::seed_from_u64(1);
        let (mut covered, mut told_apart) = (0, 0);
        for _ in 0..400 {
            let speeds = [(); ROUNDS as usize].map(|()| random.random_range(1.0..1.33));
            let [ours, reference] = [1.03, 1.0].map(|cost: f64| {
                speeds.map(|speed: f64| {
                    let stall: f64 = if random.random_bool(0.03) { 3.0 } else { 1.0 };
                    cost * speed * stall * random.random_range(0.97..1.03)
                })
            });
            let [low, high] = estimate(&ours, &reference).unwrap().1.unwrap();
            covered += usize::from((low..=high).contains(&1.03));
            told_apart += usize::from(low > 1.0);
        }
        assert!((368..=394).contains(&covered), "{covered}");
        assert!(told_apart >= 380, "{told_apart}");
    }

    #[test]
    fn a_build_is_unlike_itself_in_either_direction() {
        let named = Named {
            id: "x",
            row: "x",
            unit: "s",
        };
        let met = |ours: f64| against(named, &[ours], "itself", &[1.0], LIKE_ITSELF).met;
        assert_eq!(
            [0.96, 0.98, 1.02, 1.04].map(met),
            [false, true, true, false]
        );
    }

    #[test]
    fn only_a_debug_build_is_refused() {
        let this = require_optimised(&std::env::current_exe().unwrap());
        assert_eq!(this.is_err(), cfg!(debug_assertions));
        require_optimised(Path::new("/bin/sh")).unwrap();
    }
}
