//! Reconciles one nftables table: writes it when it differs from the last write, or when a firewall reload has removed it.

use std::fmt::Display;
use std::time::Duration;

use clustermesh_nftables::{Batch, Set, Table, TableId};
use clustermesh_process::LastFault;
use tracing::{info, warn};

use super::{NetlinkError, commit, has_table};

const CHECK_EVERY: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// The desired state of a table.
#[derive(Clone, Copy, Debug)]
pub enum Wanted<'a> {
    /// Not known. An existing table stays, also that of an earlier run. A lost one comes back as this keeper wrote it last.
    Unknown,
    /// No table.
    Absent,
    /// This table, replaced as a whole when it changes.
    Table(&'a Table),
    /// A table whose rules and set elements are written apart. See [`Batch::replace_rules`] for the limits.
    Split {
        /// The table with empty sets.
        rules: &'a Table,
        /// The sets with their elements. `None`: not known, so the present elements stay.
        elements: Option<&'a [Set]>,
    },
}

impl<'a> From<Option<&'a Table>> for Wanted<'a> {
    fn from(table: Option<&'a Table>) -> Self {
        table.map_or(Self::Absent, Self::Table)
    }
}

/// Keeps one table. The table outlives the keeper.
#[derive(Debug)]
pub struct Keeper {
    id: TableId,
    /// The last successful write.
    table: Option<Table>,
    elements: Vec<Set>,
    /// False after a failed write, because the kernel may still commit a batch that has timed out.
    is_certain: bool,
    fault: LastFault,
}

impl Keeper {
    /// Creates a keeper that has written nothing yet.
    #[must_use]
    pub fn new(id: TableId) -> Self {
        Self {
            id,
            table: None,
            elements: Vec::new(),
            is_certain: false,
            fault: LastFault::default(),
        }
    }

    /// Brings the table into the wanted state in one transaction. True if it wrote or deleted something.
    ///
    /// # Errors
    /// The kernel refused it. The next call tries again.
    pub async fn keep(&mut self, wanted: Wanted<'_>) -> Result<bool, NetlinkError> {
        let exists = has_table(self.id)?;
        let is_intact = exists && self.is_certain;
        let is_written = |table| is_intact && self.table.as_ref() == Some(table);
        let unchanged = Batch::new(self.id);
        let batch = match wanted {
            Wanted::Unknown => match &self.table {
                Some(last) if !exists => Batch::replace(last).refill(&self.elements),
                _ => unchanged,
            },
            Wanted::Absent if exists => Batch::delete(self.id),
            Wanted::Table(table) if !is_written(table) => Batch::replace(table),
            Wanted::Absent | Wanted::Table(_) => unchanged,
            Wanted::Split { rules, elements } => {
                let batch = match is_written(rules) {
                    true => unchanged,
                    false => Batch::replace_rules(rules),
                };
                match is_intact && elements.is_none_or(|sets| sets == self.elements) {
                    true => batch,
                    false => batch.refill(elements.unwrap_or(&self.elements)),
                }
            }
        };
        let writes = !batch.is_empty();
        if writes {
            self.is_certain = false;
            commit(batch).await?;
            self.is_certain = true;
        }
        match wanted {
            Wanted::Absent => (self.table, self.elements) = (None, Vec::new()),
            Wanted::Table(table) if writes => {
                (self.table, self.elements) = (Some(table.clone()), Vec::new());
            }
            Wanted::Split { rules, elements } if writes => {
                self.table = Some(rules.clone());
                if let Some(sets) = elements {
                    self.elements = sets.to_vec();
                }
            }
            _ => {}
        }
        Ok(writes)
    }

    /// Records the outcome of a pass, which may include more than [`Self::keep`]. Logs `failed` once for each new fault, and
    /// `recovered` when it ends.
    pub fn report<T>(&mut self, outcome: &Result<T, impl Display>, failed: &str, recovered: &str) {
        match outcome {
            Err(error) if self.fault.raise(error) => {
                warn!(fault = self.fault.current(), "{failed}");
            }
            Ok(_) if self.fault.clear() => info!("{recovered}"),
            _ => {}
        }
    }

    /// True if the last reported pass failed.
    #[must_use]
    pub fn has_fault(&self) -> bool {
        self.fault.current().is_some()
    }

    /// The time until the next pass is due. It is longer after a reported fault.
    #[must_use]
    pub fn next_check(&self) -> Duration {
        match self.has_fault() {
            true => RETRY_AFTER,
            false => CHECK_EVERY,
        }
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_nftables::{Chain, End, Ip, Rule};

    use super::*;
    use crate::test_support::{in_own_namespace, nft, ruleset};

    const ID: TableId = TableId::inet("kept");

    fn table(device: &str) -> Table {
        let rule = Rule::new().iif(device).in_set(End::Source, Ip::V4, "peers");
        Table {
            id: ID,
            sets: vec![Set::addresses("peers", Ip::V4, [])],
            chains: vec![Chain::regular("only").with([rule.drop()])],
        }
    }

    fn peers(host: u8) -> [Set; 1] {
        [Set::addresses("peers", Ip::V4, [[192, 0, 2, host].into()])]
    }

    /// Asserts that the first call writes, that the second does not, and that the table then has these parts.
    async fn assert_writes(keeper: &mut Keeper, wanted: Wanted<'_>, parts: &[&str]) {
        assert!(keeper.keep(wanted).await.unwrap(), "{wanted:?}");
        assert!(!keeper.keep(wanted).await.unwrap(), "{wanted:?}");
        let text = ruleset();
        assert_eq!(text.is_empty(), parts.is_empty(), "{text}");
        assert!(parts.iter().all(|part| text.contains(part)), "{text}");
    }

    #[test]
    fn a_table_is_written_only_when_it_differs_or_is_gone() {
        in_own_namespace(async {
            let (first, second) = (table("eth0"), table("eth1"));
            let mut keeper = Keeper::new(ID);
            assert!(!keeper.keep(Wanted::Unknown).await.unwrap());
            assert_writes(&mut keeper, Wanted::Table(&first), &["eth0"]).await;
            assert_writes(&mut keeper, Wanted::Table(&second), &["eth1"]).await;
            for wanted in [Wanted::Table(&second), Wanted::Unknown] {
                nft("flush ruleset");
                assert_writes(&mut keeper, wanted, &["eth1"]).await;
            }
            let mut restarted = Keeper::new(ID);
            assert!(!restarted.keep(Wanted::Unknown).await.unwrap());
            assert_writes(&mut restarted, Wanted::Absent, &[]).await;
            assert!(!keeper.keep(Wanted::Absent).await.unwrap());
            assert!(!keeper.keep(Wanted::Unknown).await.unwrap());
        });
    }

    #[test]
    fn rules_and_elements_change_apart() {
        in_own_namespace(async {
            let (first, second, one, two) = (table("eth0"), table("eth1"), peers(1), peers(2));
            let split = |rules, elements| Wanted::Split { rules, elements };
            let mut keeper = Keeper::new(ID);
            assert_writes(&mut keeper, split(&first, Some(&one)), &["192.0.2.1"]).await;
            let mut keeper = Keeper::new(ID);
            assert_writes(&mut keeper, split(&second, None), &["eth1", "192.0.2.1"]).await;
            assert_writes(&mut keeper, split(&second, Some(&two)), &["192.0.2.2"]).await;
            assert!(!ruleset().contains("192.0.2.1"));
            for wanted in [split(&second, None), Wanted::Unknown] {
                nft("flush ruleset");
                assert_writes(&mut keeper, wanted, &["eth1", "192.0.2.2"]).await;
            }
        });
    }

    #[test]
    fn a_refused_write_delays_the_next_check_and_is_not_trusted() {
        in_own_namespace(async {
            let good = table("eth0");
            let mut without_set = good.clone();
            without_set.sets.clear();
            let mut keeper = Keeper::new(ID);
            assert_writes(&mut keeper, Wanted::Table(&good), &["eth0"]).await;
            for (table, wrote, pause) in [
                (&without_set, None, RETRY_AFTER),
                (&good, Some(true), CHECK_EVERY),
            ] {
                let outcome = keeper.keep(Wanted::Table(table)).await;
                keeper.report(&outcome, "failed", "recovered");
                assert_eq!((outcome.ok(), keeper.next_check()), (wrote, pause));
            }
        });
    }
}
