//! Ratios with confidence intervals: rounds of many short turns in alternating order, each round compared within itself.
//!
//! A shared machine changes its speed all the time. Turns of some milliseconds let all contenders meet nearly the same
//! speed. Neighbouring turns are not independent, so the interval comes from the rounds' sums. The sums also keep rare, large costs.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use clustermesh_integration::compare::{Figure, Named, Series, Target, alone, median};
use clustermesh_integration::lab::binaries_folder;

use crate::busy::Watch;

/// Rounds of a paired row, unless the caller asks for another number.
pub const ROUNDS: u16 = 60;
/// The programs of the build that can be on a measured path, beside the benchmark itself.
const MEASURED_PROGRAMS: [&str; 8] = [
    "clustermesh-bgp",
    "clustermesh-cni",
    "clustermesh-kubernetes",
    "clustermesh-lab-traffic",
    "clustermesh-node",
    "clustermesh-server",
    "clustermesh-vm",
    "clustermesh-wireguard",
];
/// The goal of a row that compares a build with itself.
pub(crate) const LIKE_ITSELF: Target = Target::RatioWithin(0.03);
/// The normal distribution's quantile for a confidence of 95 %.
const Z_95: f64 = 1.96;

/// The rounds of a row whose turns take seconds.
pub(crate) const fn few(rounds: usize) -> usize {
    rounds.div_ceil(12)
}

/// The work and the times of a contender in one turn, or in all its turns of a round.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sample {
    /// Bytes, packets, connections or requests.
    pub work: f64,
    pub seconds: f64,
    /// Seconds of processor time.
    pub processor: f64,
    /// The same of an agent beside the contender.
    pub agent: f64,
}

/// The sums of each contender, one for each round.
pub(crate) struct Rounds(Vec<Vec<Sample>>);

impl Rounds {
    pub(crate) fn new(contenders: usize) -> Self {
        Self(vec![Vec::new(); contenders])
    }

    /// Adds a round in which each contender has one turn to warm up, and then so many that count.
    pub(crate) async fn add(
        &mut self,
        passes: usize,
        mut turn: impl AsyncFnMut(usize) -> Result<Sample>,
    ) -> Result<()> {
        let mut sums = vec![Sample::default(); self.0.len()];
        for place in 0..sums.len() {
            turn(place).await?;
        }
        for (_, place) in turns(passes, sums.len()) {
            let (sample, sum) = (turn(place).await?, &mut sums[place]);
            sum.work += sample.work;
            sum.seconds += sample.seconds;
            sum.processor += sample.processor;
            sum.agent += sample.agent;
        }
        for (rounds, sum) in self.0.iter_mut().zip(sums) {
            ensure!(sum.work > 0.0, "a contender did nothing in a whole round");
            rounds.push(sum);
        }
        // Turns can block this thread, which also has to notice Ctrl-C.
        tokio::task::yield_now().await;
        Ok(())
    }

    /// A value of each round, for each contender.
    pub(crate) fn series(&self, value: impl Fn(&Sample) -> f64) -> Vec<Series> {
        let of = |rounds: &Vec<Sample>| rounds.iter().map(&value).collect();
        self.0.iter().map(of).collect()
    }

    /// Work per second, times `factor`.
    pub(crate) fn rates(&self, factor: f64) -> Vec<Series> {
        self.series(|sum| factor * sum.work / sum.seconds)
    }

    /// Seconds of processor time for a unit of work, times `factor`.
    pub(crate) fn costs(&self, factor: f64) -> Vec<Series> {
        self.series(|sum| factor * sum.processor / sum.work)
    }
}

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
/// A few disturbed rounds hardly move either. There is none for fewer than six rounds, or if a round has no positive ratio.
fn estimate(ours: &[f64], reference: &[f64]) -> Option<(f64, [f64; 2])> {
    let rounds = ours.iter().zip(reference);
    let logs = Vec::from_iter(rounds.map(|(ours, reference)| (ours / reference).ln()));
    if !logs.iter().all(|log| log.is_finite()) {
        return None;
    }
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
    Some((median(&means).exp(), ends(ranks.last()?)))
}

/// Compares two series of the same rounds. If they allow no interval, the ratio is that of their medians.
pub(crate) fn against(
    named: Named<'_>,
    ours: &[f64],
    reference_name: &str,
    reference: &[f64],
    target: Target,
) -> Figure {
    let (our_median, their_median) = (median(ours), median(reference));
    let (ratio, interval) = estimate(ours, reference).unzip();
    let ratio = ratio.or((their_median > 0.0).then(|| our_median / their_median));
    Figure {
        reference: Some(their_median),
        reference_name: reference_name.to_owned(),
        ratio,
        interval,
        met: !ours.is_empty() && target.met(our_median, ratio),
        ..alone(named, ours, target)
    }
}

/// Refuses a debug build. Otherwise waits for `figures`, and marks them if other programs have kept the machine busy meanwhile.
pub(crate) async fn checked(
    figures: impl Future<Output = Result<Vec<Figure>>>,
) -> Result<Vec<Figure>> {
    require_optimised(&std::env::current_exe()?)?;
    for name in MEASURED_PROGRAMS {
        let program = binaries_folder()?.join(name);
        if program.exists() {
            require_optimised(&program)?;
        }
    }
    let others = Watch::start();
    let mut figures = figures.await?;
    let share = others.finish()?;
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

    const NAMED: Named<'_> = Named {
        id: "x",
        row: "x",
        unit: "s",
    };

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
            let interval = estimate(&ours, &[1.0; 8][..rounds])?.1;
            Some(interval.map(|end| (end.ln() * 10.0).round() / 10.0))
        };
        assert_eq!(logs(8), Some([2.5, 72.0]));
        assert_eq!(logs(6), Some([1.0, 32.0]));
        assert_eq!(logs(5), None);
    }

    #[tokio::test]
    async fn a_round_sums_each_contenders_turns_without_the_first() {
        let (mut taken, mut turns) = (Rounds::new(2), [0.0; 2]);
        let turn = async |place: usize| {
            turns[place] += 1.0;
            Ok(Sample {
                work: turns[place] * [1.0, 10.0][place],
                seconds: 0.5,
                ..Sample::default()
            })
        };
        taken.add(2, turn).await.unwrap();
        assert_eq!(taken.rates(1.0), [[5.0], [50.0]]);
        let idle = taken.add(2, async |_| Ok(Sample::default())).await;
        assert!(idle.is_err());
    }

    #[test]
    fn rounds_with_zeros_have_the_ratio_of_their_medians() {
        let goal = Target::RatioAtMost(0.1);
        let figure = against(NAMED, &[0.0; 8], "x", &[5.0; 8], goal);
        assert_eq!((figure.ratio, figure.interval), (Some(0.0), None));
        assert!(figure.met);
        assert!(!against(NAMED, &[0.0], "x", &[], goal).met);
    }

    #[test]
    fn three_percent_show_although_the_machines_speed_varies_by_a_third() {
        let mut random = StdRng::seed_from_u64(1);
        let (mut covered, mut told_apart) = (0, 0);
        for _ in 0..400 {
            let speeds = [(); 30].map(|()| random.random_range(1.0..1.33));
            let [ours, reference] = [1.03, 1.0].map(|cost: f64| {
                speeds.map(|speed: f64| {
                    let stall: f64 = if random.random_bool(0.03) { 3.0 } else { 1.0 };
                    cost * speed * stall * random.random_range(0.97..1.03)
                })
            });
            let [low, high] = estimate(&ours, &reference).unwrap().1;
            covered += usize::from((low..=high).contains(&1.03));
            told_apart += usize::from(low > 1.0);
        }
        assert!((368..=394).contains(&covered), "{covered}");
        assert!(told_apart >= 380, "{told_apart}");
    }

    #[test]
    fn a_build_is_unlike_itself_in_either_direction() {
        let met = |ours: f64| against(NAMED, &[ours], "itself", &[1.0], LIKE_ITSELF).met;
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
