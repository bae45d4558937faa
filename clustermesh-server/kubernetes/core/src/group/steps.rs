//! The next step of a server's pod, before its server starts and while that runs.

use super::{Group, Host, Member, State, View};

/// The content of the data directory on the pod's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disk {
    /// No data.
    Empty,
    /// A replica's data, and its generation. Earlier releases have noted none.
    Replica(Option<u64>),
    /// A snapshot from which no server has started yet.
    Restored,
    /// The last snapshot of the only replica, which has stopped.
    HandedOver,
}

/// The data with which a pod starts a generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The data on its node.
    Disk,
    /// The newest snapshot, or else the copy in Kubernetes. The data on its node is set aside.
    Backup,
}

/// A step of the set-up. One with a record takes place only if the compare-and-swap of that record succeeds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Look again afterwards.
    Save(Group),
    /// Remove these members, and look again.
    Remove(Group, Vec<u64>),
    /// Set any data aside, and start as a new member.
    Join(Group),
    /// Start a new generation.
    Found(Group, Source),
    /// Start with the data on this node.
    Resume,
    /// Delete this pod, because the group needs it on that node.
    Move(String),
    /// Look again later.
    Wait(Wait),
}

/// The reason why a pod cannot start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wait {
    /// The other replicas are starting, or electing a leader.
    Quorum,
    /// These nodes have data that the group needs, but are cordoned or down.
    Nodes(Vec<String>),
    /// There are more pods than replicas.
    Full,
}

/// A step of the sidecar.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Upkeep {
    /// Nothing to do.
    Stay,
    /// Store this record by compare-and-swap.
    Save(Group),
    /// Have the server start the record's generation from its data. The pod stays, because its node may be cordoned.
    Promote,
    /// Delete this pod, whose replica is no member any more.
    Replace,
}

impl Group {
    /// Decides for a pod whose server has not started. The group is to have so many `replicas`.
    pub fn set_up(&self, view: &View, disk: Disk, replicas: usize) -> Step {
        let found = |source| Step::Found(self.successor(view), source);
        let state = self.state(&view.here);
        let (is_current, is_chosen) = match disk {
            Disk::HandedOver => return found(Source::Disk),
            Disk::Empty => (false, false),
            // As long as it has its seat, the pods on emptied nodes wait for this one.
            Disk::Restored if self.is_home(&view.here) && view.members.is_none() => {
                return found(Source::Disk);
            }
            Disk::Restored => (false, true),
            // The record was deleted or rolled back, so the data knows more.
            Disk::Replica(noted) if self.seats.is_empty() || noted > Some(self.generation) => {
                (false, true)
            }
            Disk::Replica(noted) => {
                let is_same = noted.is_none_or(|noted| noted == self.generation);
                (is_same || state == Some(State::Founding), false)
            }
        };
        let is_extinct = self.is_lost(view) && self.survivors(view).is_empty();
        let is_home = self.is_home(&view.here);
        if is_home && (!is_current || is_extinct || is_removed(view)) {
            return Step::Save(self.with_seat(view, State::Emptied));
        }
        if is_home {
            return self.readdressed(view).map_or(Step::Resume, Step::Save);
        }
        if let Some(next) = self.confirmed(view) {
            return Step::Save(next);
        }
        match &view.members {
            // Under an earlier release, this Node lost its label by registering again.
            Some(members)
                if state.is_none()
                    && disk == Disk::Replica(None)
                    && members.iter().any(|member| member.name == view.here) =>
            {
                Step::Save(self.with_seat(view, State::Joining))
            }
            Some(members) => self.join(view, members, replicas),
            None if is_chosen && self.is_lost(view) => found(Source::Disk),
            None if is_extinct => found(Source::Backup),
            None => self.wait(view, Wait::Quorum),
        }
    }

    /// The next generation, if the only replica has left a drained node without handing its data over. Waiting for that node would
    /// keep the cluster without a server, so this pod may start from a complete copy.
    pub fn after_drain(&self, view: &View, replicas: usize) -> Option<Self> {
        let is_drained = |node: &&String| view.hosts.get(*node) == Some(&Host::Leaving);
        let is_alone = replicas == 1 && self.seats.len() == 1 && view.members.is_none();
        let has_left = !self.is_home(&view.here) && self.vacant(view).iter().any(is_drained);
        (is_alone && has_left).then(|| self.successor(view))
    }

    /// The record with this replica's new URL, if it has one. The others dial it there, also without a quorum.
    fn readdressed(&self, view: &View) -> Option<Self> {
        let seat = self.seats.get(&view.here)?;
        (seat.url != view.url).then(|| self.with_seat(view, seat.state))
    }

    fn join(&self, view: &View, members: &[Member], replicas: usize) -> Step {
        let (mut next, retiring) = (self.clone(), self.to_retire(view, replicas));
        for (node, seat) in &mut next.seats {
            // A deleted Node may register again, and must not count as a voter then.
            if retiring.contains(&node) || (self.is_home(node) && self.is_gone(node, view)) {
                seat.state = State::Leaving;
            }
        }
        let is_obsolete = |member: &&Member| {
            let mut seats = self.seats.iter();
            member.url == view.url
                || match seats.find(|(node, seat)| member.is_on(node, &seat.url)) {
                    Some((node, _)) => self.is_gone(node, view) || retiring.contains(&node),
                    None => member.name == view.here || !view.occupied.contains(&member.name),
                }
        };
        let obsolete = Vec::from_iter(members.iter().filter(is_obsolete).map(|member| member.id));
        // If the quorum depends on a deleted Node's replica, Raft removes that only once the other voters run.
        let voters = self.survivors(view);
        let running = voters.iter().filter(|node| view.occupied.contains(*node));
        if running.count() * 2 <= voters.len()
            && let step @ Step::Move(_) = self.wait(view, Wait::Quorum)
        {
            step
        } else if next != *self || !obsolete.is_empty() {
            Step::Remove(next, obsolete)
        } else if self.seats.len() < replicas {
            Step::Join(self.with_seat(view, State::Joining))
        } else {
            self.wait(view, Wait::Full)
        }
    }

    /// The nodes with a replica's data, but without a pod.
    fn vacant(&self, view: &View) -> Vec<&String> {
        let nodes = self.seats.keys();
        nodes
            .filter(|node| !self.is_gone(node, view) && !view.occupied.contains(*node))
            .collect()
    }

    /// The replicas that give up their seats for a pod on a new node, usually after a drain.
    fn to_retire(&self, view: &View, replicas: usize) -> Vec<&String> {
        let mut vacant = self.vacant(view);
        let has_begun = |node: &&String| self.state(node) == Some(State::Leaving);
        let homes = self.seats.keys().filter(|node| !self.is_gone(node, view));
        // A single vacancy of a full group is this pod's. The scheduler prefers that node, so it is probably full, tainted or down.
        // Otherwise another pod may be on its way to one that still takes pods.
        if vacant.len() > 1 || homes.count() < replicas {
            vacant.retain(|node| has_begun(node) || view.hosts.get(*node) == Some(&Host::Leaving));
        }
        let voters = self.survivors(view);
        if vacant.iter().filter(|node| voters.contains(node)).count() * 2 >= voters.len() {
            vacant.retain(has_begun);
        }
        vacant
    }

    fn wait(&self, view: &View, otherwise: Wait) -> Step {
        let (vacant, host) = (self.vacant(view), |node: &String| {
            view.hosts.get(node).copied()
        });
        if let Some(home) = vacant.iter().find(|node| host(node) == Some(Host::Up)) {
            return Step::Move((*home).clone());
        }
        let is_down =
            |node: &String| host(node) == Some(Host::Down) && self.survivors(view).contains(node);
        let needed = self
            .seats
            .keys()
            .filter(|node| vacant.contains(node) || (vacant.is_empty() && is_down(node)));
        let needed = Vec::from_iter(needed.cloned());
        Step::Wait(if needed.is_empty() {
            otherwise
        } else {
            Wait::Nodes(needed)
        })
    }

    /// Decides for a pod whose server was started in `generation`.
    pub fn keep(&self, view: &View, generation: u64) -> Upkeep {
        if generation < self.generation && self.state(&view.here) == Some(State::Founding) {
            return Upkeep::Promote;
        }
        if generation != self.generation || !self.is_home(&view.here) || is_removed(view) {
            return Upkeep::Replace;
        }
        if self.installation != view.installation {
            return Upkeep::Save(Self {
                installation: view.installation,
                ..self.clone()
            });
        }
        if let Some(next) = self.readdressed(view) {
            return Upkeep::Save(next);
        }
        let survivors = self.survivors(view);
        if !self.is_lost(view) {
            self.confirmed(view).map_or(Upkeep::Stay, Upkeep::Save)
        } else if survivors.contains(&view.here) {
            Upkeep::Save(self.successor(view))
        } else if survivors.is_empty() && view.hosts.contains_key(&view.here) {
            Upkeep::Replace
        } else {
            Upkeep::Stay
        }
    }
}

fn is_removed(view: &View) -> bool {
    let lacks_it = |members: &Vec<Member>| {
        !members
            .iter()
            .any(|member| member.is_on(&view.here, &view.url))
    };
    view.members.as_ref().is_some_and(lacks_it)
}
