//! The latest flows, numbered, and what of them a client gets.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use clustermesh_api::hubble::flow::{Flow, LostEvent, LostEventSource};
use clustermesh_api::hubble::observer::get_flows_response::ResponseTypes;
use clustermesh_api::hubble::observer::{GetFlowsResponse, Namespace};

use crate::packed::{FLOWS_PACKED_MAX, Packed, namespaces};
use crate::{Query, Seen, policy_attempt, timestamp};
use clustermesh_node_core::policy::Attempt;
use clustermesh_node_core::records::ClusterName;

const MINUTE_NS: u64 = 60_000_000_000;

/// Flows that may be kept: some 30 bytes each.
pub const FLOWS_KEPT_MAX: usize = 1 << 20;

/// The latest flows. Each has a number, by which readers find out what they have missed.
#[derive(Debug)]
pub struct History {
    /// The older ones.
    packed: VecDeque<Arc<Packed>>,
    /// The newest ones, until there are enough of them.
    open: Vec<Seen>,
    /// In both.
    held: usize,
    /// The oldest are evicted.
    flows_max: usize,
    /// Number of the next flow.
    next: u64,
}

/// Flows that follow each other, as they are kept.
#[derive(Debug)]
pub struct Piece {
    missed: u64,
    begin: u64,
    end: u64,
    content: Content,
}

#[derive(Debug)]
enum Content {
    Packed(Arc<Packed>),
    Open(Vec<Seen>),
}

/// Flows that follow each other.
#[derive(Debug)]
pub struct Part {
    /// Flows that were no longer there.
    pub missed: u64,
    /// Number of the first flow.
    pub first: u64,
    /// The flows.
    pub flows: Vec<Seen>,
    /// Number at which the next part begins.
    pub next: u64,
}

/// Flows that are not on disk yet.
#[derive(Debug)]
pub struct Unsaved {
    /// Parts that change no more.
    pub packed: Vec<Arc<Packed>>,
    /// The newest flows, and the number of their first.
    pub open: (u64, Vec<Seen>),
    /// Parts before this number are no longer kept.
    pub oldest: u64,
}

impl History {
    /// Keeps the latest `flows_max` flows.
    #[must_use]
    pub fn new(flows_max: usize) -> Self {
        Self::restored(flows_max, Vec::new())
    }

    /// Goes on after the flows of an earlier run, given from the oldest to the newest.
    #[must_use]
    pub fn restored(flows_max: usize, parts: Vec<Packed>) -> Self {
        let mut history = Self {
            packed: VecDeque::new(),
            open: Vec::new(),
            held: 0,
            flows_max,
            next: 0,
        };
        for part in parts {
            if part.flows() > 0 && part.first() >= history.next {
                history.add(part);
            }
        }
        history
    }

    fn add(&mut self, part: Packed) {
        self.next = part.end();
        self.held += part.flows();
        self.packed.push_back(Arc::new(part));
        self.evict();
    }

    /// Drops the oldest part when the others have enough flows.
    fn evict(&mut self) {
        while let Some(oldest) = self.packed.front()
            && self.held - oldest.flows() >= self.flows_max
        {
            self.held -= oldest.flows();
            self.packed.pop_front();
        }
    }

    /// Adds a flow.
    pub fn push(&mut self, seen: Seen) {
        self.open.push(seen);
        self.held += 1;
        self.next += 1;
        if self.open.len() >= FLOWS_PACKED_MAX {
            let part = Packed::new(self.first_open(), &self.open);
            self.held -= self.open.len();
            self.open.clear();
            self.add(part);
        } else {
            self.evict();
        }
    }

    fn first_open(&self) -> u64 {
        self.next - self.open.len() as u64
    }

    /// How many are kept.
    #[must_use]
    pub fn kept(&self) -> usize {
        self.held.min(self.flows_max)
    }

    /// How many are kept at most.
    #[must_use]
    pub fn kept_max(&self) -> usize {
        self.flows_max
    }

    /// How many there were.
    #[must_use]
    pub fn next(&self) -> u64 {
        self.next
    }

    /// Flows a second over the last minute, or over the time that is kept if that is less.
    #[must_use]
    pub fn flows_per_second(&self, now_unix_ns: u64) -> f64 {
        let since_unix_ns = now_unix_ns.saturating_sub(MINUTE_NS);
        let open = self.open.iter();
        let open = open.filter(|seen| seen.time_unix_ns >= since_unix_ns);
        let packed = self.packed.iter().rev();
        let packed = packed.map(|part| flows_since(part, since_unix_ns));
        let recent = open.count() as f64 + packed.sum::<f64>();
        let oldest = match self.packed.front() {
            Some(part) => Some(part.oldest_unix_ns()),
            None => self.open.first().map(|seen| seen.time_unix_ns),
        };
        let covered_ns = match oldest {
            Some(oldest) if self.held >= self.flows_max => {
                now_unix_ns.saturating_sub(oldest).min(MINUTE_NS)
            }
            _ => MINUTE_NS,
        };
        recent / (covered_ns.max(1) as f64 / 1e9)
    }

    /// Number of the oldest flow that is kept.
    #[must_use]
    pub fn oldest(&self) -> u64 {
        self.first_held() + (self.held - self.kept()) as u64
    }

    /// Number of the first flow of the oldest part, which may have more than are kept.
    fn first_held(&self) -> u64 {
        let oldest = self.packed.front();
        oldest.map_or(self.first_open(), |part| part.first())
    }

    /// Flows from number `from` on, as many as are kept together.
    #[must_use]
    pub fn piece(&self, from: u64) -> Piece {
        let mut begin = from.clamp(self.oldest(), self.next);
        let index = self.packed.partition_point(|part| part.end() <= begin);
        let (end, content) = match self.packed.get(index) {
            Some(part) => {
                // Parts of earlier runs may be missing.
                begin = begin.max(part.first());
                (part.end(), Content::Packed(Arc::clone(part)))
            }
            None => {
                begin = begin.max(self.first_open());
                let skipped = usize::try_from(begin - self.first_open()).unwrap_or(usize::MAX);
                let flows = self.open.get(skipped..).unwrap_or_default();
                (self.next, Content::Open(flows.to_vec()))
            }
        };
        Piece {
            missed: begin.saturating_sub(from),
            begin,
            end,
            content,
        }
    }

    /// The piece that ends before number `end`, or that has that flow; `None` if nothing older is kept.
    #[must_use]
    pub fn piece_before(&self, end: u64) -> Option<Piece> {
        let end = end.min(self.next);
        if end <= self.oldest() {
            return None;
        }
        let first_open = self.first_open();
        let begin = if end > first_open {
            first_open
        } else {
            let parts = self.packed.iter().rev();
            parts.map(|part| part.first()).find(|first| *first < end)?
        };
        let mut piece = self.piece(begin);
        piece.end = piece.end.min(end);
        Some(piece)
    }

    /// Returns the flows since the part that begins at number `from`, to be written to disk.
    #[must_use]
    pub fn unsaved(&self, from: u64) -> Unsaved {
        let packed = self.packed.iter().filter(|part| part.first() >= from);
        Unsaved {
            packed: packed.cloned().collect(),
            open: (self.first_open(), self.open.clone()),
            oldest: self.first_held(),
        }
    }

    /// Namespaces that pods in these flows are of.
    #[must_use]
    pub fn namespaces(&self) -> Vec<Namespace> {
        let open = namespaces(&self.open);
        let packed = self.packed.iter().flat_map(|part| part.namespaces());
        let names: BTreeSet<_> = packed.chain(&open).collect();
        let namespace = |(cluster, namespace): &(ClusterName, Box<str>)| Namespace {
            cluster: cluster.to_string(),
            namespace: namespace.to_string(),
        };
        names.into_iter().map(namespace).collect()
    }
}

/// Flows of a part after that time, as if they had come evenly.
fn flows_since(part: &Packed, since_unix_ns: u64) -> f64 {
    let (oldest, newest) = (part.oldest_unix_ns(), part.newest_unix_ns());
    let all_ns = newest.saturating_sub(oldest).max(1);
    let recent_ns = newest.saturating_sub(since_unix_ns).min(all_ns);
    let is_all = oldest >= since_unix_ns;
    let recent_ns = if is_all { all_ns } else { recent_ns };
    part.flows() as f64 * (recent_ns as f64 / all_ns as f64)
}

impl Piece {
    /// When the newest of its flows was seen; `None` without any.
    #[must_use]
    pub fn newest_unix_ns(&self) -> Option<u64> {
        match &self.content {
            Content::Packed(part) => Some(part.newest_unix_ns()),
            Content::Open(flows) => flows.iter().map(|seen| seen.time_unix_ns).max(),
        }
    }

    /// Its flows. That takes a moment: the history is not to be locked meanwhile.
    #[must_use]
    pub fn unpack(self) -> Part {
        let mut flows = match self.content {
            Content::Packed(part) => {
                let mut flows = part.unpack();
                let skipped = usize::try_from(self.begin - part.first()).unwrap_or(usize::MAX);
                flows.drain(..skipped.min(flows.len()));
                flows
            }
            Content::Open(flows) => flows,
        };
        flows.truncate(usize::try_from(self.end - self.begin).unwrap_or(usize::MAX));
        Part {
            missed: self.missed,
            first: self.begin,
            flows,
            next: self.end,
        }
    }
}

/// A flow for a client, and how many were lost since the one before.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Answer {
    /// Lost before they were kept.
    pub lost: u64,
    /// Lost because the client is slow.
    pub missed: u64,
    /// `None` if there is only a loss to report.
    pub flow: Option<Flow>,
    /// The attempt that policies did not allow: [`super::explain`] adds it to the flow.
    pub denied: Option<Attempt>,
}

impl Answer {
    /// The messages for the client.
    pub fn messages(
        self,
        node_name: &str,
        now_unix_ns: u64,
    ) -> impl Iterator<Item = GetFlowsResponse> {
        let time = self.flow.as_ref().and_then(|flow| flow.time);
        let time = time.unwrap_or_else(|| timestamp(now_unix_ns));
        let lost = |source: LostEventSource, count: u64| {
            (count > 0).then(|| {
                ResponseTypes::LostEvents(LostEvent {
                    source: source.into(),
                    num_events_lost: count,
                })
            })
        };
        let messages = [
            lost(LostEventSource::ObserverEventsQueue, self.lost),
            lost(LostEventSource::HubbleRingBuffer, self.missed),
            self.flow.map(ResponseTypes::Flow),
        ];
        let node_name = node_name.to_owned();
        messages
            .into_iter()
            .flatten()
            .map(move |message| GetFlowsResponse {
                node_name: node_name.clone(),
                time: Some(time),
                response_types: Some(message),
            })
    }
}

/// Finds where the last flows begin that a client wants, from the newest flow to the oldest.
#[derive(Debug)]
pub struct LookBack<'a> {
    query: &'a Query,
    begin: u64,
    left: u64,
}

impl<'a> LookBack<'a> {
    /// Begins before the flow of this number.
    #[must_use]
    pub fn new(query: &'a Query, end: u64) -> Self {
        Self {
            query,
            begin: end,
            left: query.number,
        }
    }

    /// Number of the first one that was found.
    #[must_use]
    pub fn begin(&self) -> u64 {
        self.begin
    }

    /// False if all are found, or if flows of this time and older ones are not wanted.
    #[must_use]
    pub fn goes_on(&self, newest_unix_ns: u64) -> bool {
        self.left > 0 && !self.query.begins_after(newest_unix_ns)
    }

    /// Evaluates a flow. `describe` makes its message, if that is needed for the filters.
    pub fn look(&mut self, number: u64, seen: &Seen, describe: impl FnOnce() -> Flow) {
        if self.left > 0 && self.query.covers(seen.time_unix_ns) && self.query.admits(&describe()) {
            self.begin = number;
            self.left -= 1;
        }
    }
}

/// Chooses among flows for one client, in the order in which they came.
#[derive(Debug, Default)]
pub struct Selection {
    query: Query,
    lost: u64,
    missed: u64,
    chosen: u64,
}

impl Selection {
    /// Nothing is chosen yet.
    #[must_use]
    pub fn new(query: Query) -> Self {
        Self {
            query,
            ..Self::default()
        }
    }

    /// Evaluates a flow. `describe` makes its message, if that is needed for the filters.
    pub fn judge(&mut self, seen: &Seen, describe: impl FnOnce() -> Flow) -> Option<Answer> {
        if !self.query.covers(seen.time_unix_ns) {
            return None;
        }
        self.lost += seen.lost_before;
        let flow = describe();
        if !self.query.admits(&flow) {
            return None;
        }
        self.chosen += 1;
        Some(Answer {
            lost: std::mem::take(&mut self.lost),
            missed: std::mem::take(&mut self.missed),
            flow: Some(flow),
            denied: policy_attempt(&seen.record),
        })
    }

    /// Flows have gone before this client saw them.
    pub fn miss(&mut self, flows: u64) {
        self.missed += flows;
    }

    /// Losses after the last flow that was chosen; nobody knows whether the client wanted those flows.
    pub fn rest(&mut self) -> Option<Answer> {
        let rest = Answer {
            lost: std::mem::take(&mut self.lost),
            missed: std::mem::take(&mut self.missed),
            ..Answer::default()
        };
        (rest.lost > 0 || rest.missed > 0).then_some(rest)
    }

    /// True if nothing that is seen at this time or later is wanted.
    #[must_use]
    pub fn ends_before(&self, time_unix_ns: u64) -> bool {
        let has_first_ones = self.query.first && self.query.number > 0;
        self.query.ends_before(time_unix_ns) || (has_first_ones && self.chosen >= self.query.number)
    }
}
