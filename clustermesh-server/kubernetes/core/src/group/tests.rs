//! Single decisions. `clustermesh-sim` runs them against each other.

use proptest::prelude::*;

use super::*;

const GENERATION: u64 = 7;
const CURRENT: Disk = Disk::Replica(Some(GENERATION));

/// Voters on `n0`, `n1` and so on, with their Nodes and whether they have pods. No quorum answers the pod on `here`.
fn voters(nodes: &[(Option<Host>, bool)], here: &str) -> (Group, View) {
    let mut group = Group {
        generation: GENERATION,
        has_run: true,
        ..Group::default()
    };
    let mut view = View {
        here: here.to_owned(),
        url: here.to_owned(),
        ..View::default()
    };
    for (number, (host, has_pod)) in nodes.iter().enumerate() {
        let name = format!("n{number}");
        group.seats.insert(
            name.clone(),
            Seat {
                url: name.clone(),
                state: State::Voter,
            },
        );
        view.hosts.extend(host.map(|host| (name.clone(), host)));
        view.occupied.extend(has_pod.then_some(name));
    }
    (group, view)
}

fn members(group: &Group) -> Vec<Member> {
    let member = |(id, name): (u64, &String)| Member {
        id,
        name: name.clone(),
        url: name.clone(),
        votes: true,
    };
    (0..).zip(group.seats.keys()).map(member).collect()
}

#[test]
fn a_removed_replicas_data_never_starts_for_long() {
    let (mut group, mut view) = voters(&[(Some(Host::Up), true); 2], "old");
    assert_eq!(group.set_up(&view, CURRENT, 3), Step::Wait(Wait::Quorum));
    view.members = Some(members(&group));
    assert!(matches!(group.set_up(&view, CURRENT, 3), Step::Join(_)));
    // Its successor failed between the removal and the record. Without a quorum, nobody knows that.
    group = group.with_seat(&view, State::Leaving);
    view.hosts.insert("old".to_owned(), Host::Up);
    assert_eq!(group.keep(&view, GENERATION), Upkeep::Replace);
    view.members = None;
    assert_eq!(group.set_up(&view, CURRENT, 3), Step::Resume);
}

#[test]
fn only_chosen_data_starts_a_generation_and_a_restored_cluster_fences_nobody() {
    let (group, mut view) = voters(&[(None, false)], "new");
    for (disk, expected) in [
        (Disk::Restored, Source::Disk),
        (Disk::Replica(Some(GENERATION + 1)), Source::Disk),
        (Disk::Replica(Some(GENERATION - 1)), Source::Backup),
        (Disk::Replica(None), Source::Backup),
    ] {
        for (installation, fenced) in [(0, 1), (1, 0)] {
            view.installation = installation;
            let Step::Found(next, source) = group.set_up(&view, disk, 1) else {
                panic!("{disk:?}")
            };
            assert_eq!((source, next.to_fence(0).len()), (expected, fenced));
            assert!(next.to_fence(2 * FORMER_KEPT_S).is_empty());
        }
    }
}

#[test]
fn a_snapshot_that_is_restored_on_a_seat_wins_unless_a_quorum_runs() {
    let (group, mut view) = voters(&[(Some(Host::Up), true); 3], "n0");
    assert!(matches!(
        group.set_up(&view, Disk::Restored, 3),
        Step::Found(_, Source::Disk)
    ));
    view.members = Some(members(&group));
    assert_eq!(
        group.set_up(&view, Disk::Restored, 3),
        Step::Save(group.with_seat(&view, State::Emptied))
    );
}

#[test]
fn a_replica_records_its_new_address_and_keeps_its_data_and_generation() {
    let (group, mut view) = voters(&[(Some(Host::Up), true); 3], "n0");
    view.url = "moved".to_owned();
    let next = group.with_seat(&view, State::Voter);
    assert_eq!(next.set_up(&view, CURRENT, 3), Step::Resume);
    assert_eq!(next.keep(&view, GENERATION), Upkeep::Stay);
    assert_eq!(group.set_up(&view, CURRENT, 3), Step::Save(next));
}

proptest! {
    #[test]
    fn a_generation_ends_exactly_when_no_majority_of_its_nodes_exists(
        nodes in prop::collection::vec(
            (prop::option::of(prop::sample::select(vec![Host::Up, Host::Down, Host::Leaving])), any::<bool>()),
            1..=5,
        ),
    ) {
        let left = nodes.iter().filter(|(host, _)| host.is_some()).count();
        let (group, view) = voters(&nodes, "new");
        let step = group.set_up(&view, Disk::Empty, nodes.len());
        prop_assert_eq!(matches!(step, Step::Found(..)), left == 0);
        let (group, view) = voters(&nodes, "n0");
        let founds = matches!(group.keep(&view, GENERATION), Upkeep::Save(next) if next.generation > GENERATION);
        prop_assert_eq!(founds, nodes[0].0.is_some() && left * 2 <= nodes.len());
    }

    #[test]
    fn drained_replicas_retire_but_never_a_running_one_or_a_majority(
        states in prop::collection::vec(any::<(bool, bool)>(), 1..=5),
    ) {
        let host = |is_cordoned| Some(if is_cordoned { Host::Leaving } else { Host::Up });
        let nodes = Vec::from_iter(states.iter().map(|(is_cordoned, has_pod)| (host(*is_cordoned), *has_pod)));
        let (group, mut view) = voters(&nodes, "new");
        view.members = Some(members(&group));
        let retired = match group.set_up(&view, Disk::Empty, nodes.len()) {
            Step::Remove(_, ids) => Vec::from_iter(ids.into_iter().map(|id| states[usize::try_from(id).unwrap()])),
            _ => Vec::new(),
        };
        prop_assert!(retired.iter().all(|(_, has_pod)| !has_pod));
        prop_assert!(retired.len() * 2 < nodes.len());
        if view.occupied.len() * 2 > nodes.len() {
            let drained = Vec::from_iter(states.into_iter().filter(|state| *state == (true, false)));
            match nodes.len() - view.occupied.len() {
                1 => prop_assert_eq!(retired.len(), 1),
                _ => prop_assert_eq!(retired, drained),
            }
        }
    }
}
