//! The places in the picture of the mesh: this cluster, its peers, and its VMs in groups. Only conditions mark them. Pure.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use clustermesh_api::names::NAME_LABELS;
use clustermesh_conditions::catalogue::mesh::{AGENT_DISCONNECTED, NODE_DEAD};
use clustermesh_conditions::catalogue::store_copy::VM_NOT_RETURNED;
use clustermesh_conditions::{Condition, Conditions, Verdict};
use clustermesh_rpc::v1::{Machine, MeshStatusResponse, machine};
use serde::Serialize;

use super::link::{Link, Member};

/// Up to so many VMs, each has a place of its own.
const SINGLE_VMS_MAX: usize = 4;
/// Places of all VMs.
const GROUPS_MAX: usize = 8;
/// Index of this cluster among the places.
const OWN: usize = 0;

/// A card of the picture, with its link to this cluster.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Place<'a> {
    id: String,
    /// `own`, `peer` or `vms`.
    kind: &'static str,
    name: String,
    /// Its nodes or VMs.
    size: u64,
    vms: Vec<&'a str>,
    link: Link,
    verdict: &'static str,
    /// Indices of the conditions that name it.
    #[serde(rename = "problems")]
    conditions: Vec<usize>,
    /// Indices of conditions that name only some of their nodes, and may have others here.
    #[serde(rename = "possibleProblems")]
    possible_conditions: Vec<usize>,
    #[serde(skip)]
    members: Vec<Member<'a>>,
}

impl Place<'_> {
    fn new(kind: &'static str, name: &str, size: u64, link: Link) -> Self {
        Self {
            id: format!("{kind} {name}"),
            kind,
            name: name.to_owned(),
            size,
            link,
            ..Self::default()
        }
    }
}

/// This cluster first. Every condition marks at least one place.
pub fn places<'a>(
    status: &'a MeshStatusResponse,
    machines: &'a [Machine],
    conditions: &Conditions,
) -> Vec<Place<'a>> {
    let mut places = unmarked(status, machines);
    mark(&mut places, &conditions.entries);
    for place in &mut places {
        let entries = place
            .conditions
            .iter()
            .map(|index| conditions.entries[*index].clone());
        let is_verified = !status.stale
            && conditions.omitted == 0
            && place.possible_conditions.is_empty()
            && (place.kind == "own" || place.link.answered > 0);
        place.verdict = match Verdict::of(&Vec::from_iter(entries)) {
            Verdict::Ok if !is_verified => Verdict::Unknown.name(),
            verdict => verdict.name(),
        };
    }
    places
}

fn unmarked<'a>(status: &'a MeshStatusResponse, machines: &'a [Machine]) -> Vec<Place<'a>> {
    let own = &status.cluster;
    let mut nodes: BTreeMap<_, _> = status
        .nodes
        .iter()
        .map(|node| (node.node.as_str(), node))
        .collect();
    let mut of_vms = Vec::new();
    for (name, group) in groups(machines) {
        let members = Vec::from_iter(group.iter().filter_map(|vm| {
            Some(Member {
                node: nodes.remove(vm.name.as_str())?,
                is_behind_nat: vm.behind_nat,
            })
        }));
        let link = Link::of(status, &members, own);
        of_vms.push(Place {
            vms: group.iter().map(|vm| vm.name.as_str()).collect(),
            members,
            ..Place::new("vms", &name, group.len() as u64, link)
        });
    }
    let members = Vec::from_iter(nodes.into_values().map(|node| Member {
        node,
        is_behind_nat: false,
    }));
    // VMs may be anywhere, so they measure the links to peers only for a cluster without nodes.
    let senders = match members.is_empty() {
        true => of_vms
            .iter()
            .flat_map(|place| &place.members)
            .copied()
            .collect(),
        false => members.clone(),
    };
    let hub = Place::new(
        "own",
        own,
        members.len() as u64,
        Link::of(status, &members, own),
    );
    let mut places = vec![Place { members, ..hub }];
    for peer in &status.peers {
        let link = Link::of(status, &senders, &peer.cluster);
        places.push(Place::new("peer", &peer.cluster, peer.nodes, link));
    }
    places.extend(of_vms);
    places
}

/// Groups the VMs as finely as the picture allows: singly, by application, or by namespace.
fn groups(machines: &[Machine]) -> Vec<(String, Vec<&Machine>)> {
    let grouped = |key: fn(&Machine) -> String| {
        let mut groups = BTreeMap::<String, Vec<&Machine>>::new();
        for vm in machines
            .iter()
            .filter(|vm| ![machine::State::Revoked, machine::State::Removed].contains(&vm.state()))
        {
            groups.entry(key(vm)).or_default().push(vm);
        }
        Vec::from_iter(groups)
    };
    let mut groups = grouped(|vm| vm.name.clone());
    if groups.len() > SINGLE_VMS_MAX {
        groups = grouped(application);
    }
    if groups.len() > GROUPS_MAX {
        groups = grouped(|vm| vm.namespace.clone());
    }
    if groups.len() > GROUPS_MAX {
        groups.sort_by_key(|(_, group)| Reverse(group.len()));
        let rest = groups.split_off(GROUPS_MAX - 1).into_iter();
        groups.push((
            "other namespaces".to_owned(),
            rest.flat_map(|(_, group)| group).collect(),
        ));
    }
    groups
}

fn application(vm: &Machine) -> String {
    match NAME_LABELS.iter().find_map(|key| vm.labels.get(*key)) {
        Some(name) => format!("{}/{name}", vm.namespace),
        None => vm.namespace.clone(),
    }
}

fn mark(places: &mut [Place<'_>], entries: &[Condition]) {
    let mut homes = BTreeMap::new();
    for (index, place) in places.iter().enumerate() {
        homes.extend(place.vms.iter().map(|vm| (*vm, index)));
    }
    let home = |node: &str| homes.get(node).copied().unwrap_or(OWN);
    for (problem, entry) in entries.iter().enumerate() {
        let (kind, name) = entry.object.split_once(' ').unwrap_or_default();
        let object = match kind {
            "peer" | "cluster" => places
                .iter()
                .position(|place| place.kind == "peer" && place.name == name),
            "vm" | "node" => Some(home(name)),
            _ => None,
        };
        if object.is_some() || entry.nodes.is_empty() {
            places[object.unwrap_or(OWN)].conditions.push(problem);
            continue;
        }
        let named: BTreeSet<_> = entry.nodes.iter().map(|node| home(node)).collect();
        let has_unnamed = entry.nodes_total > entry.nodes.len() as u64;
        let is_of_connected = ![&AGENT_DISCONNECTED, &NODE_DEAD, &VM_NOT_RETURNED]
            .iter()
            .any(|kind| kind.matches(entry));
        for (index, place) in places.iter_mut().enumerate() {
            if named.contains(&index) {
                place.conditions.push(problem);
            } else if has_unnamed
                && place
                    .members
                    .iter()
                    .any(|member| member.is_connected() == is_of_connected)
            {
                place.possible_conditions.push(problem);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_conditions::catalogue::mesh::{EVACUATED, PEER_CUT_OFF, SERVICE_UNUSABLE};
    use clustermesh_conditions::list::merged;
    use clustermesh_rpc::v1::{PeerStatus, node_status};

    use super::*;
    use crate::fixtures::{observer, status};

    /// One node, the peer b, and VMs that take turns among applications and namespaces. All probes are answered.
    fn mesh(
        vms: usize,
        applications: usize,
        namespaces: usize,
    ) -> (MeshStatusResponse, Vec<Machine>) {
        let machines = Vec::from_iter((0..vms).map(|number| Machine {
            name: format!("vm-{number:04}"),
            namespace: format!("team-{}", number % namespaces),
            labels: [("app".to_owned(), format!("app-{}", number % applications))].into(),
            ..Machine::default()
        }));
        let names = machines.iter().map(|vm| vm.name.as_str()).chain(["n1"]);
        let mut status = status(names.map(|name| observer(name, &[])).collect());
        for node in &mut status.nodes {
            node.reachability.as_mut().unwrap().answering = vec!["a".to_owned(), "b".to_owned()];
        }
        status.peers.push(PeerStatus {
            cluster: "b".to_owned(),
            ..PeerStatus::default()
        });
        (status, machines)
    }

    fn verdicts(
        status: &MeshStatusResponse,
        machines: &[Machine],
        entries: Vec<Condition>,
    ) -> String {
        let places = places(status, machines, &entries.into());
        Vec::from_iter(places.iter().map(|place| place.verdict)).join(" ")
    }

    #[test]
    fn any_number_of_vms_fits_and_each_is_in_one_place() {
        for (vms, applications, namespaces, count, last) in [
            (3, 1, 1, 3, "vm-0002"),
            (4_000, 2, 1, 2, "team-0/app-1"),
            (4_000, 100, 3, 3, "team-2"),
            (4_000, 100, 50, GROUPS_MAX, "other namespaces"),
        ] {
            let (status, machines) = mesh(vms, applications, namespaces);
            let places = places(&status, &machines, &Conditions::default());
            let groups = &places[2..];
            assert_eq!((groups.len(), &*groups[count - 1].name), (count, last));
            assert_eq!(
                groups
                    .iter()
                    .map(|group| group.link.answered)
                    .sum::<usize>(),
                vms
            );
            assert_eq!(places[OWN].size, 1);
        }
    }

    #[test]
    fn each_condition_marks_the_place_that_it_names_or_this_cluster() {
        let (status, machines) = mesh(1, 1, 1);
        let on = |node| merged([(node, AGENT_DISCONNECTED.raise("", ""))]);
        let cut_off = PEER_CUT_OFF.raise("peer b", "");
        for (entries, expected) in [
            (vec![], "ok ok ok"),
            (vec![cut_off.clone()], "ok failing ok"),
            (
                vec![Condition {
                    pending: true,
                    ..cut_off
                }],
                "ok unknown ok",
            ),
            (vec![EVACUATED.raise("cluster b", "")], "ok warning ok"),
            (vec![EVACUATED.raise("cluster a", "")], "warning ok ok"),
            (vec![PEER_CUT_OFF.raise("peer gone", "")], "failing ok ok"),
            (
                vec![SERVICE_UNUSABLE.raise("service shop/b", "")],
                "failing ok ok",
            ),
            (on("n1"), "failing ok ok"),
            (on("vm-0000"), "ok ok failing"),
        ] {
            assert_eq!(verdicts(&status, &machines, entries), expected);
        }
    }

    #[test]
    fn a_place_that_is_not_verified_is_not_ok() {
        let (mut status, machines) = mesh(30, 3, 1);
        // The entry names five VMs of the first group, and not the one of the second.
        let dead = [0, 3, 6, 9, 12, 13].map(|index| {
            status.nodes[index].set_state(node_status::State::Stale);
            (machines[index].name.as_str(), NODE_DEAD.raise("", ""))
        });
        assert_eq!(
            verdicts(&status, &machines, merged(dead)),
            "ok ok warning unknown ok"
        );

        let (mut status, _) = mesh(0, 1, 1);
        status.stale = true;
        assert_eq!(verdicts(&status, &[], vec![]), "unknown unknown");
        (status.stale, status.nodes[0].reachability) = (false, None);
        assert_eq!(verdicts(&status, &[], vec![]), "ok unknown");
    }
}
