//! The rows of the store's figures and their goals.

use clustermesh_integration::compare::Target;

/// One row and its goal.
#[derive(Clone, Copy, Debug)]
pub(super) struct Row {
    pub(super) id: &'static str,
    pub(super) what: &'static str,
    pub(super) unit: &'static str,
    pub(super) target: Target,
    /// All rows of a part are measured together.
    pub(super) part: Part,
    pub(super) reference: Reference,
}

/// The value with which a row is compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reference {
    /// The highest value of the other products in the same row.
    More,
    /// The lowest value of the other products in the same row.
    Less,
    /// Another value of ours.
    Own {
        id: &'static str,
        what: &'static str,
    },
}

/// Measurements that need a group of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    Put(usize),
    Get { serializable: bool },
    Watch,
    Stall,
    Lease,
    Gaps,
    GapsInMemory,
    Million,
    Loaded,
    HistoryCost,
    HistoryMillion,
}

impl Part {
    pub(super) const ALL: [Self; 14] = [
        Self::Put(1),
        Self::Put(64),
        Self::Put(256),
        LINEARIZABLE,
        SERIALIZABLE,
        Self::Watch,
        Self::Stall,
        Self::Lease,
        Self::Gaps,
        Self::GapsInMemory,
        Self::Million,
        Self::Loaded,
        Self::HistoryCost,
        Self::HistoryMillion,
    ];

    /// Whether only our group is measured.
    pub(super) const fn is_ours_alone(self) -> bool {
        matches!(self, Self::Stall | Self::HistoryCost | Self::HistoryMillion)
    }

    /// Least number of replicas that it needs.
    pub(super) const fn replicas(self) -> u8 {
        match self {
            Self::Gaps | Self::GapsInMemory => 3,
            _ => 1,
        }
    }
}

const LINEARIZABLE: Part = Part::Get {
    serializable: false,
};
const SERIALIZABLE: Part = Part::Get { serializable: true };

const fn row(
    id: &'static str,
    what: &'static str,
    unit: &'static str,
    target: Target,
    part: Part,
    reference: Reference,
) -> Row {
    Row {
        id,
        what,
        unit,
        target,
        part,
        reference,
    }
}

const fn own(id: &'static str, what: &'static str) -> Reference {
    Reference::Own { id, what }
}

use Reference::{Less, More};
use Target::{RatioAtLeast, RatioAtMost, Report};

#[rustfmt::skip]
pub(super) const ROWS: [Row; 46] = [
    row("put-1", "puts, 1 client", "puts/s", RatioAtLeast(1.0), Part::Put(1), More),
    row("put-1-p99", "latency of put-1, p99", "ms", Report, Part::Put(1), Less),
    row("put-64", "puts of 64 clients", "puts/s", RatioAtLeast(3.0), Part::Put(64), More),
    row("put-64-p99", "latency of put-64, p99", "ms", RatioAtMost(0.5), Part::Put(64), Less),
    row("put-256", "puts, 256 clients", "puts/s", RatioAtLeast(2.0), Part::Put(256), More),
    row("put-256-p99", "latency of put-256, p99", "ms", RatioAtMost(0.5), Part::Put(256), Less),
    row("get-lin", "linearizable reads, 64 clients", "reads/s", RatioAtLeast(1.3), LINEARIZABLE, More),
    row("get-lin-p99", "latency of get-lin, p99", "ms", Report, LINEARIZABLE, Less),
    row("get-ser", "serializable reads, 64 clients", "reads/s", RatioAtLeast(1.5), SERIALIZABLE, More),
    row("get-ser-p99", "latency of get-ser, p99", "ms", Report, SERIALIZABLE, Less),
    row("watch-1000", "events delivered to 1,000 watchers of one prefix", "events/s", RatioAtLeast(2.0), Part::Watch, More),
    row("watch-1000-p99", "from put to delivery, p99", "ms", RatioAtMost(0.5), Part::Watch, Less),
    row("watch-cpu", "server CPU per million delivered events", "s", RatioAtMost(0.4), Part::Watch, Less),
    row("watch-stall", "10,000 watchers, one stalled: the others' latency, p99", "ms", RatioAtMost(1.1), Part::Stall,
        own("watch-stall-none", "none stalled")),
    row("watch-stall-mem", "memory per replica meanwhile", "MiB", Report, Part::Stall,
        own("watch-stall-mem-none", "none stalled")),
    row("lease-100k", "put with a lease of 100,000 keys, p50", "ms", RatioAtMost(1.1), Part::Lease,
        own("lease-one", "a lease of one key")),
    row("lease-100k-etcd", "the same", "ms", Report, Part::Lease, Less),
    row("gap-leader", "leader killed: longest time without an acknowledged put", "ms", RatioAtMost(1.0), Part::Gaps, Less),
    row("gap-follower", "follower killed and back: the same", "ms", RatioAtMost(1.0), Part::Gaps, Less),
    row("gap-follower-mem", "the same, data in memory", "ms", RatioAtMost(1.0), Part::GapsInMemory, Less),
    row("gap-disk", "longest sync of a process that writes alone, in as long a time", "ms", Report, Part::Gaps, Less),
    row("mem-1m", "resident memory per replica with very many keys of 500 B", "MiB", RatioAtMost(0.7), Part::Million, Less),
    row("restart-1m", "from kill -9 of all to serving, with very many keys", "s", RatioAtMost(0.5), Part::Million, Less),
    row("loaded-put-1", "as put-1, loaded", "puts/s", RatioAtLeast(1.0), Part::Loaded, More),
    row("loaded-put-1-p99", "latency", "ms", Report, Part::Loaded, Less),
    row("loaded-put-64", "as put-64, loaded", "puts/s", RatioAtLeast(1.8), Part::Loaded, More),
    row("loaded-put-64-p99", "latency", "ms", RatioAtMost(0.5), Part::Loaded, Less),
    row("loaded-put-256", "as put-256, loaded", "puts/s", RatioAtLeast(2.0), Part::Loaded, More),
    row("loaded-put-256-p99", "latency", "ms", RatioAtMost(0.5), Part::Loaded, Less),
    row("loaded-watch-1000", "as watch-1000, loaded", "events/s", RatioAtLeast(2.0), Part::Loaded, More),
    row("loaded-watch-1000-p99", "latency", "ms", RatioAtMost(0.5), Part::Loaded, Less),
    row("loaded-watch-cpu", "as watch-cpu, loaded, the snapshot's CPU included", "s", Report, Part::Loaded, Less),
    row("quiet-put-64-p99", "latency as in loaded-put-64, but no snapshot is taken", "ms", Report, Part::Loaded, Less),
    row("quiet-put-256-p99", "latency as in loaded-put-256, but no snapshot is taken", "ms", Report, Part::Loaded, Less),
    row("snapshot-put-64-p99", "loaded-put-64-p99", "ms", RatioAtMost(1.5), Part::Loaded,
        own("quiet-put-64-p99", "no snapshot taken")),
    row("snapshot-put-256-p99", "loaded-put-256-p99", "ms", RatioAtMost(1.5), Part::Loaded,
        own("quiet-put-256-p99", "no snapshot taken")),
    row("loaded-snapshot", "a snapshot read to its end, meanwhile", "s", Report, Part::Loaded, Less),
    row("no-history-put-64", "as put-64, on a cluster's servers without history", "puts/s", Report, Part::HistoryCost, More),
    row("history-put-64", "the same with history", "puts/s", RatioAtLeast(0.97), Part::HistoryCost,
        own("no-history-put-64", "history off")),
    row("no-history-apply-64", "changed policies, 64 clients, without history", "1/s", Report, Part::HistoryCost, More),
    row("history-apply-64", "the same with history", "1/s", Report, Part::HistoryCost,
        own("no-history-apply-64", "history off")),
    row("history-object", "one object's 100 entries among a million, slowest of 10", "ms", Target::AtMost(100.0), Part::HistoryMillion, Less),
    row("history-open", "from a ready server to that history's first answer", "s", Report, Part::HistoryMillion, Less),
    row("history-rss", "memory of that server, whose store has all versions", "MiB", Report, Part::HistoryMillion, Less),
    row("put-64-cpu", "server CPU per 1,000 puts of put-64", "s", Report, Part::Put(64), Less),
    row("get-lin-cpu", "server CPU per 1,000 reads of get-lin", "s", Report, LINEARIZABLE, Less),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_row_has_an_id_of_its_own_and_a_part_that_is_run() {
        let ids: std::collections::BTreeSet<_> = ROWS.iter().map(|row| row.id).collect();
        assert_eq!(ids.len(), ROWS.len());
        for row in &ROWS {
            assert!(Part::ALL.contains(&row.part), "{}", row.id);
        }
    }
}
