//! The figures of benchmarks and demos, and their goals.

use serde::Serialize;

/// A goal for a figure.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Target {
    /// `ours` over `reference` must be at least this.
    RatioAtLeast(f64),
    /// `ours` over `reference` must be at most this.
    RatioAtMost(f64),
    /// `ours` over `reference` may differ from 1 by at most this.
    RatioWithin(f64),
    /// `ours` must be at most this, in the row's unit.
    AtMost(f64),
    /// No goal: reported beside another row.
    Report,
}

impl Target {
    /// Whether our value, or its ratio to the reference, reaches the goal.
    #[must_use]
    pub fn met(self, ours: f64, ratio: Option<f64>) -> bool {
        match self {
            Self::RatioAtLeast(least) => ratio.is_some_and(|ratio| ratio >= least),
            Self::RatioAtMost(most) => ratio.is_some_and(|ratio| ratio <= most),
            Self::RatioWithin(most) => ratio.is_some_and(|ratio| (ratio - 1.0).abs() <= most),
            Self::AtMost(most) => ours <= most,
            Self::Report => true,
        }
    }

    fn text(self) -> String {
        match self {
            Self::RatioAtLeast(least) => format!(">= {least}x"),
            Self::RatioAtMost(most) => format!("<= {most}x"),
            Self::RatioWithin(most) => format!("1 +- {most}x"),
            Self::AtMost(most) => format!("<= {most}"),
            Self::Report => "-".to_owned(),
        }
    }
}

/// A row of the results: our median over `runs` rounds, and the median of the same rounds that it is compared with.
#[derive(Clone, Debug, Serialize)]
pub struct Figure {
    /// Stable name.
    pub id: String,
    /// Description of the measurement.
    pub row: String,
    /// Unit of `ours` and `reference`.
    pub unit: String,
    /// Our median, if a number was measured.
    pub ours: Option<f64>,
    /// The median that it is compared with, if there is one.
    #[serde(rename = "peer")]
    pub reference: Option<f64>,
    /// Name of the product or value that it is compared with.
    #[serde(rename = "peer_name")]
    pub reference_name: String,
    /// `ours` over `reference`.
    pub ratio: Option<f64>,
    /// The 95 % confidence interval of the ratio, for paired rounds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interval: Option<[f64; 2]>,
    /// The share of the processors that other programs took, if the machine was too busy for the figure to count.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub foreign_load: Option<f64>,
    /// The goal.
    pub target: String,
    /// Whether it was reached.
    pub met: bool,
    /// Number of rounds.
    pub runs: usize,
    /// Our smallest and largest value.
    pub spread: Option<[f64; 2]>,
}

/// Values of one contender, one a round.
pub type Series = Vec<f64>;

/// The middle value, or the mean of the two middle ones. 0 if there is no value.
#[must_use]
pub fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    match sorted.len() {
        0 => 0.0,
        length if length % 2 == 1 => sorted[middle],
        _ => f64::midpoint(sorted[middle - 1], sorted[middle]),
    }
}

/// Id, description and unit of a figure.
#[derive(Clone, Copy, Debug)]
pub struct Named<'a> {
    /// Stable name.
    pub id: &'a str,
    /// Description of the measurement.
    pub row: &'a str,
    /// Unit.
    pub unit: &'a str,
}

/// Judges a series by itself.
#[must_use]
pub fn alone(named: Named<'_>, ours: &[f64], target: Target) -> Figure {
    let least = ours.iter().copied().fold(f64::INFINITY, f64::min);
    let most = ours.iter().copied().fold(f64::NEG_INFINITY, f64::max);
    Figure {
        id: named.id.to_owned(),
        row: named.row.to_owned(),
        unit: named.unit.to_owned(),
        ours: (!ours.is_empty()).then(|| median(ours)),
        reference: None,
        reference_name: String::new(),
        ratio: None,
        interval: None,
        foreign_load: None,
        target: target.text(),
        met: !ours.is_empty() && target.met(median(ours), None),
        runs: ours.len(),
        spread: (!ours.is_empty()).then_some([least, most]),
    }
}

/// Prints figures as a table.
pub fn print_table(figures: &[Figure]) {
    println!(
        "{:<16} {:>12} {:>12} {:>7} {:>14} {:>10} {:<5} {:<10} measured",
        "id", "ours", "reference", "ratio", "95 % interval", "target", "met", "unit"
    );
    let number = |value: Option<f64>| value.map_or_else(|| "-".to_owned(), |v| format!("{v:.2}"));
    for figure in figures {
        let spread = figure.spread.unwrap_or_default();
        let interval = figure.interval.map_or_else(
            || "-".to_owned(),
            |[low, high]| format!("{low:.3} to {high:.3}"),
        );
        let busy = figure.foreign_load.map_or_else(String::new, |share| {
            format!(
                " BUSY: other programs took {:.0} % of the processors",
                share * 100.0
            )
        });
        println!(
            "{:<16} {:>12} {:>12} {:>7} {interval:>14} {:>10} {:<5} {:<10} {} (median of {}, {:.2} to {:.2}{}){busy}",
            figure.id,
            number(figure.ours),
            number(figure.reference),
            figure
                .ratio
                .map_or_else(|| "-".to_owned(), |ratio| format!("{ratio:.3}")),
            figure.target,
            if figure.met { "yes" } else { "NO" },
            figure.unit,
            figure.row,
            figure.runs,
            spread[0],
            spread[1],
            if figure.reference_name.is_empty() {
                String::new()
            } else {
                format!("; reference: {}", figure.reference_name)
            },
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMED: Named<'_> = Named {
        id: "x",
        row: "x",
        unit: "s",
    };

    #[test]
    fn medians_of_odd_and_even_numbers() {
        assert!((median(&[3.0, 1.0, 2.0]) - 2.0).abs() < 1e-9);
        assert!((median(&[4.0, 1.0, 2.0, 3.0]) - 2.5).abs() < 1e-9);
        assert!(median(&[]).abs() < 1e-9);
    }

    #[test]
    fn a_figure_without_values_or_below_its_goal_is_not_met() {
        assert!(!alone(NAMED, &[], Target::AtMost(1.0)).met);
        assert!(alone(NAMED, &[0.5], Target::AtMost(1.0)).met);
        let goal = Target::RatioAtLeast(1.08);
        assert!(goal.met(1.0, Some(1.1)));
        assert!(!goal.met(1.0, Some(1.0)) && !goal.met(1.0, None));
    }
}
