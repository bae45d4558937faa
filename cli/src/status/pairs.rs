//! The pairs among this cluster and its peers, for `status` and the UI.

use clustermesh_client::Client;
use clustermesh_conditions::mesh::some_of;
use clustermesh_conditions::pairs::{Health, Pair, grouped, merged};
use clustermesh_rpc::v1::ClusterPairs;
use serde::Serialize;

use crate::output::{Table, printable};
use crate::overview::Overview;

/// Rows for the pairs that are not ok.
const GROUPS_MAX: usize = 10;

/// The answer of each cluster, or why there is none.
pub type Told = Result<Vec<ClusterPairs>, String>;

/// Returns `None` with fewer than two peers, where the list of peers has the only pair.
pub async fn ask_if_many(client: &Client, seen: &Overview) -> Option<Told> {
    seen.status.as_ref()?.peers.get(1)?;
    Some(match seen.quorum {
        true => ask(client).await,
        false => Err("the store has no quorum".to_owned()),
    })
}

pub async fn ask(client: &Client) -> Told {
    match client.pairs().await {
        Ok(answer) => Ok(answer.clusters),
        Err(error) => Err(error.to_string()),
    }
}

/// The pairs that a report lists.
#[derive(Clone, Copy)]
pub enum Listed<'a> {
    /// Those that are not ok, in groups.
    Problems,
    Of(&'a str),
    All,
}

#[derive(Debug, Serialize)]
pub struct Report<'a> {
    summary: String,
    rows: Vec<Row<'a>>,
    /// Pairs that are not ok, and in no row.
    omitted: usize,
}

#[derive(Debug, Serialize)]
struct Row<'a> {
    state: Health,
    from: String,
    to: String,
    cause: &'a str,
}

impl<'a> Report<'a> {
    pub fn of(told: &'a Told, listed: Listed<'_>) -> Self {
        let clusters = match told {
            Ok(clusters) => clusters,
            Err(reason) => {
                return Self {
                    summary: format!("unknown: {reason}"),
                    rows: Vec::new(),
                    omitted: 0,
                };
            }
        };
        let mut pairs = merged(clusters);
        let counts = [Health::Ok, Health::Broken, Health::Unknown].map(|state| {
            let count = pairs.iter().filter(|pair| pair.state == state).count();
            format!("{count} {}", state.name())
        });
        if let Listed::Of(name) = listed {
            pairs.retain(|pair| pair.from == name || pair.to == name);
        }
        let (rows, omitted) = match listed {
            Listed::Problems => group_rows(&pairs),
            Listed::Of(_) | Listed::All => (pairs.into_iter().map(row).collect(), 0),
        };
        Self {
            summary: format!("{} among {} clusters", counts.join(", "), clusters.len()),
            rows,
            omitted,
        }
    }

    pub fn to_text(&self) -> String {
        let mut text = format!("\nPairs: {}\n", printable(&self.summary));
        if !self.rows.is_empty() {
            let mut table = Table::new(&["STATE", "FROM", "TO", "CAUSE"]);
            for row in &self.rows {
                let cells = [row.state.name(), &row.from, &row.to, row.cause];
                table.row(cells.map(str::to_owned).into());
            }
            text += &super::indent(&table.render());
        }
        if self.omitted > 0 {
            text += &format!("  {} more are not ok; --all lists them\n", self.omitted);
        }
        text
    }
}

fn row(pair: Pair<'_>) -> Row<'_> {
    Row {
        state: pair.state,
        from: pair.from.to_owned(),
        to: pair.to.to_owned(),
        cause: pair.cause,
    }
}

fn group_rows<'a>(pairs: &[Pair<'a>]) -> (Vec<Row<'a>>, usize) {
    let (groups, omitted) = grouped(pairs, GROUPS_MAX);
    let rows = groups.into_iter().map(|group| Row {
        state: group.state,
        from: some_of(group.from.into_iter()),
        to: some_of(group.to.into_iter()),
        cause: group.cause,
    });
    (rows.collect(), omitted)
}

#[cfg(test)]
mod tests {
    use clustermesh_conditions::pairs::bare;
    use clustermesh_rpc::v1::PairEnd;
    use clustermesh_rpc::v1::pair_end::State;

    use super::*;

    /// All are peers of each other. The cluster c7 is down, and c8 gives no answer.
    fn mesh(size: usize) -> Vec<ClusterPairs> {
        let end = |to: usize| match to {
            7 => PairEnd {
                code: "peer-cut-off".to_owned(),
                ..bare(State::Broken)
            },
            _ => bare(State::Ok),
        };
        let answer = |from: usize| ClusterPairs {
            cluster: format!("c{from}"),
            ends: (0..size).map(|to| (format!("c{to}"), end(to))).collect(),
            problem: match from {
                7 => "down",
                8 => "old",
                _ => "",
            }
            .to_owned(),
        };
        (0..size).map(answer).collect()
    }

    #[test]
    fn a_lost_cluster_among_255_is_one_row_and_all_pairs_come_on_request() {
        let told = Ok(mesh(255));
        assert_eq!(
            Report::of(&told, Listed::Problems).to_text(),
            "
Pairs: 31878 ok, 253 broken, 254 unknown among 255 clusters
  STATE    FROM                                  TO                                    CAUSE
  broken   c0, c1, c10, c100, c101 and 248 more  c7                                    peer-cut-off
  unknown  c8                                    c0, c1, c10, c100, c101 and 248 more  old
  unknown  c7                                    c8                                    down
"
        );
        assert_eq!(Report::of(&told, Listed::Of("c9")).rows.len(), 254);
        assert_eq!(Report::of(&told, Listed::All).rows.len(), 255 * 254 / 2);
    }

    #[test]
    fn pairs_beyond_the_last_row_are_counted() {
        let mut clusters = mesh(30);
        for cluster in &mut clusters {
            cluster.problem = "old".to_owned();
        }
        let text = Report::of(&Ok(clusters), Listed::Problems).to_text();
        assert_eq!(text.lines().count(), GROUPS_MAX + 4, "{text}");
        assert!(text.contains("0 ok, 0 broken, 435 unknown"), "{text}");
        assert!(text.contains("190 more are not ok"), "{text}");
    }
}
