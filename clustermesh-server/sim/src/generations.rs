//! Simulates the server's pods on Kubernetes, while Nodes, disks and links are lost.
//!
//! The pods' decisions and the fence are the product's. Kubernetes and Raft are models: a group serves while a majority of its voters
//! reach each other. A pod acts on what it saw one turn earlier, so its compare-and-swap races with those of the others.

use clustermesh_kubernetes_core::group::{
    Disk, Group, Host, Member, Source, State, Step, Upkeep, View,
};
use clustermesh_process::generation::{Fence, Generation};

use crate::random::Random;
use crate::run::Options;

const MACHINES: usize = 14;
/// Turns in which the group must heal after the last fault.
const CALM_TURNS: u64 = 6000;

/// A safeguard that a run can leave out, to show that the oracle needs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Safeguard {
    /// Clients and replicas refuse earlier generations.
    Fence,
    /// A pod writes the record only if that is unchanged.
    CompareAndSwap,
}

#[derive(Clone, Copy, Debug)]
struct Data {
    /// Index into [`World::stores`].
    store: usize,
    member: u64,
    generation: u64,
}

#[derive(Clone, Debug)]
enum Plan {
    SetUp(Step),
    Keep(Upkeep),
}

#[derive(Clone, Debug, Default)]
struct Machine {
    /// Its server may still run, but no longer reaches Kubernetes.
    is_deleted: bool,
    is_cordoned: bool,
    /// Machines reach each other only on the same side of the partition. Nodes on one side show as down, but their pods may still act.
    side: bool,
    has_pod: bool,
    is_serving: bool,
    data: Option<Data>,
    /// With the version of the record from which it was made.
    plan: Option<(u64, Plan)>,
}

struct World {
    random: Random,
    without: Option<Safeguard>,
    replicas: usize,
    machines: Vec<Machine>,
    record: Group,
    version: u64,
    /// The generation and the members of each Raft group, oldest first.
    stores: Vec<(u64, Vec<Member>)>,
    /// The fence of each client, and the store of its last write.
    clients: [(Fence, usize); 3],
    faults: Vec<String>,
}

/// Runs one seed, and returns the broken guarantees.
pub fn run(options: Options, without: Option<Safeguard>) -> Vec<String> {
    let mut random = Random::new(options.seed);
    let mut world = World {
        replicas: [1, 3, 3, 5][random.place(4)],
        random,
        without,
        machines: vec![Machine::default(); MACHINES],
        record: Group::default(),
        version: 0,
        stores: Vec::new(),
        clients: Default::default(),
        faults: Vec::new(),
    };
    for step in 1..=options.steps {
        let longest = [2, 40, 400][world.random.place(3)];
        for _ in 0..world.random.below(longest) {
            world.turn();
        }
        world.strike();
        if step % 10 == 0 || step == options.steps {
            world.heal();
        }
    }
    world.faults.dedup();
    world.faults
}

impl World {
    fn strike(&mut self) {
        let (kind, share) = (self.random.below(8), [20, 60, 100][self.random.place(3)]);
        for machine in &mut self.machines {
            if !self.random.chance(share) {
                continue;
            }
            match kind {
                0 => machine.side = !machine.side,
                // Its Node registers again, with whatever is on the disk.
                1 if machine.is_deleted => {
                    *machine = Machine {
                        data: machine.data,
                        ..Machine::default()
                    }
                }
                _ if !machine.has_pod => {}
                2 => {
                    *machine = Machine {
                        is_deleted: true,
                        ..Machine::default()
                    }
                }
                3 | 4 => (machine.is_deleted, machine.has_pod, machine.plan) = (true, false, None),
                5 => *machine = Machine::default(),
                6 => {
                    machine.is_cordoned = true;
                    machine.end_pod();
                }
                _ => machine.end_pod(),
            }
        }
    }

    /// Ends partitions and cordons, and provides new machines. Servers of deleted Nodes keep running.
    fn heal(&mut self) {
        let existing = self
            .machines
            .iter()
            .filter(|machine| !machine.is_deleted)
            .count();
        let mut missing = self.replicas.saturating_sub(existing);
        for machine in &mut self.machines {
            (machine.side, machine.is_cordoned) = (false, false);
            if machine.is_deleted && missing > 0 {
                *machine = Machine::default();
                missing -= 1;
            }
        }
        for _ in 0..CALM_TURNS / 50 {
            (0..50).for_each(|_| self.turn());
            let serving =
                Vec::from_iter((0..MACHINES).filter_map(|at| Some((at, self.quorum(at)?))));
            let is_sound = |(at, store): &(usize, usize)| {
                store + 1 == self.stores.len()
                    && self.machines[*at].has_pod
                    && self.record.state(&at.to_string()) == Some(State::Voter)
            };
            if serving.len() == self.replicas && serving.iter().all(is_sound) {
                return;
            }
        }
        let (record, store) = (&self.record, self.stores.last());
        self.faults.push(format!(
            "the replicas do not become one group: {record:?}, {store:?}, {:?}",
            self.machines
        ));
    }

    fn turn(&mut self) {
        let at = self.random.place(MACHINES);
        self.schedule(at);
        self.serve(at);
        match self.machines[at].plan.take() {
            Some((version, plan)) => _ = self.act(at, version, plan),
            None if self.machines[at].has_pod => self.look(at),
            None => {}
        }
    }

    /// The scheduler only prefers nodes with data.
    fn schedule(&mut self, at: usize) {
        let pods = self
            .machines
            .iter()
            .filter(|machine| machine.has_pod)
            .count();
        let is_chosen = self.record.is_home(&at.to_string()) || self.random.chance(20);
        let machine = &mut self.machines[at];
        machine.has_pod |=
            pods < self.replicas && is_chosen && !machine.is_deleted && !machine.is_cordoned;
    }

    fn reaches(&self, from: usize, member: &Member) -> bool {
        self.machines.iter().any(|machine| {
            machine.is_serving
                && machine.side == self.machines[from].side
                && machine.data.is_some_and(|data| data.member == member.id)
        })
    }

    fn has_majority(&self, at: usize, members: &[Member]) -> bool {
        let voters = || members.iter().filter(|member| member.votes);
        voters().filter(|member| self.reaches(at, member)).count() * 2 > voters().count()
    }

    /// The store of the server on this machine, if that has a quorum.
    fn quorum(&self, at: usize) -> Option<usize> {
        let data = self.machines[at]
            .data
            .filter(|_| self.machines[at].is_serving)?;
        let (_, members) = &self.stores[data.store];
        let is_member = members.iter().any(|member| member.id == data.member);
        (is_member && self.has_majority(at, members)).then_some(data.store)
    }

    /// The store whose quorum a pod reaches through a seat.
    fn ask(&self, from: usize) -> Option<usize> {
        let seats = (0..MACHINES).filter(|at| {
            let machine = &self.machines[*at];
            !machine.is_deleted
                && machine.side == self.machines[from].side
                && self.record.is_home(&at.to_string())
        });
        seats
            .filter_map(|at| self.quorum(at))
            .find(|store| self.stores[*store].0 >= self.record.generation)
    }

    /// A learner catches up, and a client writes.
    fn serve(&mut self, at: usize) {
        let Some(store) = self.quorum(at) else { return };
        let (number, members) = &mut self.stores[store];
        let name = at.to_string();
        for member in members.iter_mut().filter(|member| member.url == name) {
            member.votes |= !member.name.is_empty();
            member.name.clone_from(&name);
        }
        let (fence, last) = &mut self.clients[self.random.place(3)];
        let admitted = fence.admit(
            "a",
            Generation {
                lineage: 0,
                number: *number,
            },
        );
        if (admitted.is_ok() || self.without == Some(Safeguard::Fence))
            && std::mem::replace(last, store) > store
        {
            self.faults
                .push("a client has returned to a replaced group".to_owned());
        }
    }

    fn look(&mut self, at: usize) {
        let mut view = View {
            here: at.to_string(),
            url: at.to_string(),
            members: self.ask(at).map(|store| self.stores[store].1.clone()),
            ..View::default()
        };
        for (index, machine) in self
            .machines
            .iter()
            .enumerate()
            .filter(|(_, machine)| !machine.is_deleted)
        {
            let host = if machine.is_cordoned {
                Host::Leaving
            } else if machine.side {
                Host::Down
            } else {
                Host::Up
            };
            view.hosts.insert(index.to_string(), host);
            view.occupied
                .extend(machine.has_pod.then(|| index.to_string()));
        }
        let data = self.machines[at].data;
        let plan = match data.filter(|_| self.machines[at].is_serving) {
            Some(data) => {
                self.stop_former(at, data.generation);
                Plan::Keep(self.record.keep(&view, data.generation))
            }
            None => {
                let disk = data.map_or(Disk::Empty, |data| Disk::Replica(Some(data.generation)));
                Plan::SetUp(self.record.set_up(&view, disk, self.replicas))
            }
        };
        self.judge(&plan);
        self.machines[at].plan = Some((self.version, plan));
    }

    /// Compares the decision for a new generation with Raft's real voters. Those whose seats are in transition may be missed.
    fn judge(&mut self, plan: &Plan) {
        let Some((_, members)) = self
            .stores
            .last()
            .filter(|(number, _)| *number == self.record.generation)
        else {
            return;
        };
        let is_left = |member: &&Member| {
            self.record.state(&member.url) == Some(State::Voter)
                && self.machines.iter().any(|machine| {
                    !machine.is_deleted && machine.data.is_some_and(|data| data.member == member.id)
                })
        };
        let left = members.iter().filter(is_left).count();
        let is_wrong = match plan {
            Plan::SetUp(Step::Found(..)) => left > 0,
            Plan::Keep(Upkeep::Save(next)) => {
                next.generation != self.record.generation && left * 2 > self.record.seats.len()
            }
            _ => false,
        };
        if is_wrong {
            self.faults
                .push(format!("a group with {left} voters is given up: {plan:?}"));
        }
    }

    fn stop_former(&mut self, from: usize, generation: u64) {
        let (side, former) = (self.machines[from].side, self.record.to_fence(0));
        for (at, machine) in self.machines.iter_mut().enumerate() {
            if self.without != Some(Safeguard::Fence)
                && machine.side == side
                && machine
                    .data
                    .is_some_and(|data| data.generation < generation)
                && machine.is_serving
                && former.contains(&at.to_string())
            {
                machine.end_pod();
            }
        }
    }

    /// `None` if the record has changed, or the pod crashes right after its write.
    fn swap(&mut self, version: u64, next: Group) -> Option<()> {
        if version != self.version && self.without != Some(Safeguard::CompareAndSwap) {
            return None;
        }
        self.version += u64::from(next != self.record);
        self.record = next;
        self.random.chance(90).then_some(())
    }

    fn act(&mut self, at: usize, version: u64, plan: Plan) -> Option<()> {
        let is_founder = self.record.state(&at.to_string()) == Some(State::Founding);
        match plan {
            Plan::SetUp(Step::Wait(_)) | Plan::Keep(Upkeep::Stay) => {}
            Plan::SetUp(Step::Move(_)) | Plan::Keep(Upkeep::Replace) => self.machines[at].end_pod(),
            Plan::SetUp(Step::Save(next)) | Plan::Keep(Upkeep::Save(next)) => {
                self.swap(version, next)?
            }
            Plan::SetUp(Step::Resume) | Plan::Keep(Upkeep::Promote) => {
                self.machines[at].is_serving = true;
                if is_founder && self.machines[at].data?.generation != self.record.generation {
                    self.found(at);
                }
            }
            Plan::SetUp(Step::Found(next, source)) => {
                self.machines[at].data.take_if(|_| source == Source::Backup);
                self.swap(version, next)?;
                self.found(at);
            }
            Plan::SetUp(Step::Join(next)) => {
                self.machines[at].data = None;
                self.swap(version, next)?;
                self.add(at, self.ask(at)?, false);
            }
            Plan::SetUp(Step::Remove(next, ids)) => {
                self.swap(version, next)?;
                for id in ids {
                    let store = self.ask(at)?;
                    let mut left = self.stores[store].1.clone();
                    left.retain(|member| member.id != id);
                    if self.has_majority(at, &left) {
                        self.stores[store].1 = left;
                    }
                }
            }
        }
        Some(())
    }

    fn found(&mut self, at: usize) {
        let generation = self.record.generation;
        if self.stores.iter().any(|(number, _)| *number == generation) {
            self.faults
                .push("two groups have the same generation".to_owned());
        }
        self.stores.push((generation, Vec::new()));
        self.add(at, self.stores.len() - 1, true);
    }

    fn add(&mut self, at: usize, store: usize, votes: bool) {
        let (id, (generation, members)) = (self.random.number(), &mut self.stores[store]);
        members.push(Member {
            id,
            name: String::new(),
            url: at.to_string(),
            votes,
        });
        self.machines[at].data = Some(Data {
            store,
            member: id,
            generation: *generation,
        });
        self.machines[at].is_serving = true;
    }
}

impl Machine {
    fn end_pod(&mut self) {
        (self.has_pod, self.is_serving, self.plan) = (false, false, None);
    }
}
