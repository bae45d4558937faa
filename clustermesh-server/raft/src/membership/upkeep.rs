//! Changes of the membership that replicas make by themselves.

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_core::{pb, pb::proposal::Command};
use clustermesh_durable::{Node, ReplicaId, wire};
use openraft::{
    ChangeMembers,
    async_runtime::{AsyncRuntime, WatchReceiver as _},
};

use super::Members;
use crate::{
    config::{CAUGHT_UP_ENTRIES, MEMBERS_POLL, READ_INDEX_TIMEOUT},
    task::Stop,
    transport::target,
    wire::{Hello, MemberUpdate, call_request::Call, call_response::Answer, member_change::Change},
};

impl<R: AsyncRuntime> Members<R> {
    /// Raises the group's feature level once all members support a higher one.
    async fn raise_feature_level(&self, nodes: &BTreeMap<ReplicaId, Node>) {
        let mut known = self.feature_level;
        if self.shared.group.feature_level() >= known {
            return;
        }
        for (id, node) in nodes.iter().filter(|(id, _)| **id != self.router.own) {
            let hello = Call::Hello(Hello {});
            let links = &self.router.links;
            match links
                .call(&target(*id, node), hello, READ_INDEX_TIMEOUT)
                .await
            {
                Ok(Answer::Hello(answer)) => known = known.min(answer.feature_level),
                // This member may support less.
                _ => return,
            }
        }
        let before = self.shared.group.feature_level();
        if known <= before {
            return;
        }
        let level = pb::FeatureLevel { level: known };
        let proposal = pb::Proposal::system(Command::FeatureLevel(level));
        match self.proposer.propose_as_leader(proposal).await {
            Ok(_) => tracing::info!(
                before,
                now = known,
                "all replicas support a newer feature level; raising the group's level"
            ),
            Err(error) => tracing::debug!(%error, "cannot raise the feature level yet; retrying"),
        }
    }

    /// Whether the membership has two sets of voters, and needs a majority of each. A change of one voter is one log entry, but a
    /// stored log may end halfway through a change in two steps.
    fn is_joint(&self) -> bool {
        let metrics = self.raft().server_metrics();
        let membership = &metrics.borrow_watched().membership_config;
        membership.get_joint_config().len() > 1
    }

    /// The leader promotes learners that have caught up, and removes the replicas that they replace.
    async fn look_after(&self) {
        let (nodes, voters) = self.nodes();
        self.raise_feature_level(&nodes).await;
        if self.is_joint() {
            tracing::info!("finishing an interrupted change of the voters");
            // Any edit of the voters starts from the newer set.
            let unchanged = ChangeMembers::AddVoterIds(BTreeSet::new());
            if let Err(error) = self.write(unchanged, false).await {
                tracing::debug!(%error, "cannot change the membership yet; retrying");
            }
            return;
        }
        for (id, node) in &nodes {
            let votes = voters.contains(id);
            let done = if node.join_as_voter && !votes {
                if node.name.is_empty() || self.lag(*id).is_none_or(|lag| lag > CAUGHT_UP_ENTRIES) {
                    continue;
                }
                tracing::info!(replica = %format_args!("{id:016x}"), name = node.name, "the learner has caught up and becomes a voter");
                self.promote(*id).await
            } else if votes && node.replaces != 0 && nodes.contains_key(&node.replaces) {
                tracing::info!(replica = %format_args!("{:016x}", node.replaces), "the new replica votes; removing the one that it replaces");
                self.remove(node.replaces).await
            } else {
                continue;
            };
            if let Err(error) = done {
                tracing::debug!(%error, "cannot change the membership yet; retrying");
            }
            return;
        }
    }

    /// Whether [`Self::look_after`] has nothing to do until the membership changes.
    fn is_settled(&self) -> bool {
        let (nodes, voters) = self.nodes();
        self.shared.group.feature_level() >= self.feature_level
            && !self.is_joint()
            && nodes.iter().all(|(id, node)| {
                (voters.contains(id) || !node.join_as_voter) && !nodes.contains_key(&node.replaces)
            })
    }

    /// Looks after the members while this replica leads.
    pub(crate) async fn run(self, stop: Stop<R>) {
        let mut metrics = self.raft().server_metrics();
        while stop.or(R::sleep(MEMBERS_POLL)).await.is_some() {
            if self.router.leads() && stop.or(self.look_after()).await.is_none() {
                return;
            }
            if self.is_settled() && !matches!(stop.or(metrics.changed()).await, Some(Ok(()))) {
                return;
            }
        }
    }

    /// Publishes this replica's current addresses to the group.
    pub(crate) async fn publish(self, node: Node, stop: Stop<R>) {
        let own = self.router.own;
        loop {
            // Use the applied membership. A successor may undo what a leader has only proposed.
            let known = {
                let applied = self.shared.applied.read();
                applied.membership.membership().get_node(&own).cloned()
            };
            let Some(known) = known else {
                // This replica is not a member yet, or no longer.
                if stop.or(R::sleep(MEMBERS_POLL)).await.is_none() {
                    return;
                }
                continue;
            };
            let wanted = Node {
                name: node.name.clone(),
                replica_url: node.replica_url.clone(),
                client_urls: node.client_urls.clone(),
                join_as_voter: known.join_as_voter,
                replaces: known.replaces,
            };
            if known == wanted {
                return;
            }
            let update = Change::Update(MemberUpdate {
                id: own,
                node: Some(wire::node_to_pb(&wanted)),
            });
            match stop.or(self.change(update)).await {
                Some(Ok(_)) | None => return,
                Some(Err(error)) => {
                    tracing::debug!(%error, "cannot publish this replica's addresses yet; retrying");
                    if stop.or(R::sleep(MEMBERS_POLL)).await.is_none() {
                        return;
                    }
                }
            }
        }
    }
}
