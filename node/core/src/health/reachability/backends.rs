//! Nodes whose echo requests are blocked, while their pods work.
//!
//! Once a node owes answers, each echo request comes with a TCP handshake to one of its backends. An accepted handshake answers that
//! request. So such a node dies and returns by the same rules as any other, and as fast. A refusal proves nothing: firewalls send those too.

use std::net::SocketAddr;

use super::{Life, Node, NodeName, Probe, Reachability, forget};

/// Overdue requests in a row after which backends are tried. Four more requests precede a death.
const LOST_BEFORE_SEARCH: usize = 2;
/// Handshakes in one poll to backends that are not known to accept them.
const SEARCHES_PER_POLL_MAX: usize = 16;
/// After so many answers in a row by backends alone, echo requests count as blocked.
const BLOCKED_AFTER: u32 = 10;

/// A handshake to try.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackendProbe {
    /// Its destination.
    pub backend: SocketAddr,
    name: NodeName,
    sequence: u16,
}

#[derive(Clone, Debug, Default)]
pub(super) struct State {
    /// The backend that has last answered for the node.
    accepting: Option<SocketAddr>,
    /// Such answers since the last echo reply.
    answers: u32,
    /// The last request with such an answer. Its echo reply may only be slower.
    pub(super) overtaken: Option<u16>,
    /// The place of the last backend that was searched. Policies may close some to this node.
    searched: Option<usize>,
}

impl State {
    pub(super) const fn forget_answers(&mut self) {
        (self.accepting, self.answers) = (None, 0);
    }
}

impl Node {
    fn needs_search(&self, now_ms: u64) -> bool {
        if self.life == Life::Unproven {
            return self.knocking.lost > 0;
        }
        let request = self.unanswered.get(LOST_BEFORE_SEARCH - 1);
        request.is_some_and(|(_, sent_ms)| *sent_ms <= self.overdue_ms(now_ms))
    }
}

impl Reachability {
    /// The handshakes that go with the requests of a poll. `backend_of` returns a node's TCP backend at a place, modulo their number.
    pub fn backend_probes(
        &mut self,
        requests: &[Probe],
        mut backend_of: impl FnMut(&NodeName, usize) -> Option<SocketAddr>,
        now_ms: u64,
    ) -> Vec<BackendProbe> {
        let (mut probes, mut searches) = (Vec::new(), 0);
        // Nodes keep their order from poll to poll, so the limit would always hit the same ones.
        let mut sequences = Vec::from_iter(requests.iter().map(|request| request.sequence));
        sequences.sort_unstable_by_key(|sequence| sequence.wrapping_mul(0x9e37));
        for sequence in sequences {
            let Some(node) = self
                .waiting
                .get(&sequence)
                .and_then(|name| self.nodes.get_mut(name))
            else {
                continue;
            };
            let (accepting, mut other) = (node.backends.accepting, None);
            if searches < SEARCHES_PER_POLL_MAX && node.needs_search(now_ms) {
                // Sequences begin at random, so the nodes of a mesh choose different backends.
                let place = node
                    .backends
                    .searched
                    .map_or(usize::from(sequence), |last| last.wrapping_add(1));
                node.backends.searched = Some(place);
                other = backend_of(&node.name, place).filter(|backend| Some(*backend) != accepting);
                searches += usize::from(other.is_some());
            }
            probes.extend(
                accepting
                    .into_iter()
                    .chain(other)
                    .map(|backend| BackendProbe {
                        backend,
                        name: NodeName::clone(&node.name),
                        sequence,
                    }),
            );
        }
        probes
    }

    /// A backend has accepted a handshake.
    pub fn accepted(&mut self, probe: &BackendProbe, now_ms: u64) {
        let Some(node) = self.nodes.get_mut(&probe.name) else {
            return;
        };
        if node
            .unanswered
            .iter()
            .all(|(sequence, _)| *sequence != probe.sequence)
        {
            return;
        }
        node.knocking.lost = 0;
        node.backends.accepting = Some(probe.backend);
        node.backends.answers = node.backends.answers.saturating_add(1);
        if let Some(earlier) = node.backends.overtaken.replace(probe.sequence) {
            forget(&mut self.waiting, earlier, &probe.name);
        }
        let name = node.name.clone();
        self.take_answer(&name, probe.sequence, false, now_ms);
        self.waiting.entry(probe.sequence).or_insert(name);
    }

    /// Stops probing addresses that are no longer backends on their node. Another node's pod may get them.
    pub fn keep_backends(&mut self, mut is_backend: impl FnMut(&NodeName, SocketAddr) -> bool) {
        for (name, node) in &mut self.nodes {
            node.backends
                .accepting
                .take_if(|backend| !is_backend(name, *backend));
        }
    }

    /// The nodes that live only by their backends' answers, sorted.
    #[must_use]
    pub fn blocked(&self) -> Vec<&NodeName> {
        let blocked = self
            .nodes
            .values()
            .filter(|node| !node.is_dead() && node.backends.answers >= BLOCKED_AFTER);
        let mut names = Vec::from_iter(blocked.map(|node| &*node.name));
        names.sort_unstable();
        names
    }
}
