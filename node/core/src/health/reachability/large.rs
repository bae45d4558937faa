//! The failure detector in a large mesh, where it has only the [chosen](crate::health::focus) nodes.

use super::{Life, Node, Reachability};

impl Reachability {
    /// Says whether the targets are a part of a large mesh. Call it after setting them.
    ///
    /// Most nodes there were never probed, and TCP probes would need minutes for a whole cluster. So in a cluster that has stopped
    /// answering, their silence counts at once. A node that only ignores echo requests returns by its first TCP probe.
    pub fn set_large(&mut self, is_large: bool, now_ms: u64) {
        self.schedule.is_part = is_large;
        let mut silent = self.dead();
        silent
            .0
            .retain(|cluster, _| is_large && !self.schedule.answering.contains_key(cluster));
        if !silent.is_empty() {
            self.presume_alive(
                |node| node.knocking.door.is_some() && silent.count(&node.name.cluster) > 0,
                now_ms,
            );
        }
    }

    pub(super) fn presume_alive(&mut self, which: impl Fn(&Node) -> bool, now_ms: u64) {
        for node in self
            .nodes
            .values_mut()
            .filter(|node| node.life == Life::Unproven && which(node))
        {
            node.life = Life::Alive;
            self.schedule.update(node, now_ms);
        }
    }
}
