//! How long dead nodes have been silent, also across a restart of the agent.

use super::{DeadNodes, LOST_MIN, Node, NodeName, Reachability, Silence};

impl Node {
    /// The silence of an earlier run counts only once this one has lost requests too. The node may have returned between the runs.
    fn silence_ms(&self, now_ms: u64) -> u64 {
        let own_ms = now_ms.saturating_sub(self.heard_ms);
        if self.lost(now_ms) < LOST_MIN {
            return own_ms;
        }
        own_ms.saturating_add(self.earlier_silence_ms)
    }
}

impl Reachability {
    /// Tells the Unix time, by which the next run continues the silence of dead nodes. Call it before the first targets are set.
    pub const fn set_unix_time(&mut self, unix_ms: u64, now_ms: u64) {
        self.origin_ms = unix_ms.saturating_sub(now_ms);
    }

    fn silences_ms(&self, now_ms: u64) -> impl Iterator<Item = (&NodeName, u64)> {
        let dead = self.schedule.dead.values();
        dead.filter_map(|name| self.nodes.get(name))
            .map(move |node| (&*node.name, node.silence_ms(now_ms)))
    }

    /// The dead nodes that have given no sign of life for so long: unlike a path that flaps.
    #[must_use]
    pub fn gone(&self, silence_ms: u64, now_ms: u64) -> DeadNodes {
        let gone = self.silences_ms(now_ms).filter(|(_, ms)| *ms >= silence_ms);
        gone.map(|(name, _)| name.clone()).collect()
    }

    /// How long each dead node has been silent. One that answers again stays dead for a while, but is not silent.
    #[must_use]
    pub fn silence(&self, now_ms: u64) -> Silence {
        let dead = self.silences_ms(now_ms);
        dead.map(|(name, ms)| (name.clone(), ms / 1_000)).collect()
    }
}
