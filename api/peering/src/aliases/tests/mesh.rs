//! One cluster reads a whole mesh, as its server does: it chooses, copies the nodes, and repeats that while they have needs.

use bytes::Bytes;
use clustermesh_api::stand_in::{POOL_DEFAULT, SPARE_TUNNEL_ADDRESSES, tunnel_address};
use serde_json::json;

use super::*;
use crate::{CidrOwners, PeerChange, PeerCopyState, accept_config, copied_config, forget};

/// A relayed peer. All have the same id and the same ranges.
#[derive(Clone)]
struct Member {
    name: String,
    range: &'static str,
    /// Their addresses, and the first ones of their pod CIDRs.
    nodes: Vec<(Ipv4Addr, Ipv4Addr)>,
}

fn member(name: &str, blocks: &[u8]) -> Member {
    let node = |block: &u8| ([172, 30, *block, 11].into(), [10, *block, 1, 0].into());
    Member {
        name: name.to_owned(),
        range: "10.0.0.0/8",
        nodes: blocks.iter().map(node).collect(),
    }
}

/// An address in `cluster` from which `taken` is derived.
fn colliding(cluster: &str, taken: Ipv4Addr) -> Ipv4Addr {
    const PERIOD: u32 = 117_000_001;
    let first = tunnel_address(cluster, Ipv4Addr::UNSPECIFIED);
    let distance = taken
        .to_bits()
        .wrapping_sub(first.to_bits())
        .wrapping_add(PERIOD)
        % PERIOD;
    let real = Ipv4Addr::from_bits(PERIOD + distance);
    assert_eq!(tunnel_address(cluster, real), taken);
    real
}

struct Mesh {
    hub: Hub,
    owners: CidrOwners,
    ids: BTreeMap<u32, String>,
}

impl Mesh {
    fn new() -> Self {
        let hub = Hub::new();
        Self {
            owners: CidrOwners::new(&hub.1),
            hub,
            ids: BTreeMap::new(),
        }
    }

    fn write(&mut self, changes: Vec<PeerChange>) {
        let changes = changes.into_iter().map(|change| (change.key, change.value));
        self.hub.0.apply(changes);
    }

    fn plan<T>(&mut self, plan: impl FnOnce(&mut Draft<'_>, &ClusterSettings) -> T) -> T {
        let mut draft = Draft::new(&self.hub.0);
        let result = plan(&mut draft, &self.hub.1);
        let written = draft.get(&config_key("c1")).unwrap().value;
        self.hub.0.put(config_key("c1"), written);
        result
    }

    /// Returns the reasons for which nodes stay refused.
    fn read(&mut self, member: &Member) -> Result<Vec<&'static str>, ConfigRefused> {
        let name = member.name.as_str();
        self.hub.accept(name, None);
        let mut theirs = ClusterConfig {
            id: 2,
            ..ClusterConfig::default()
        };
        theirs.set_overlaps(["c1".to_owned()].into());
        theirs.set_addressing(Some(Addressing {
            pod_cidrs: vec![member.range.parse().unwrap()],
            ..Addressing::default()
        }));
        let record = |(address, pods): &(Ipv4Addr, Ipv4Addr)| {
            let node = format!("n{}", address.to_bits());
            let value = json!({"Name": node, "Cluster": name, "ClusterID": 2,
                "IPAddresses": [{"Type": "InternalIP", "IP": address}],
                "IPv4AllocCIDR": {"IP": pods, "Mask": "////AA=="}, "clustermesh.io": {"takesSpare": true}});
            let key = Kind::Nodes.state_prefix(name) + &node;
            (Bytes::from(key), Bytes::from(value.to_string()))
        };
        let listing = Vec::from_iter(member.nodes.iter().map(record));
        let (ids, config) = (self.ids.clone(), theirs.encode());
        let mut last: Option<PeerCopyState> = None;
        for _ in 0..4 {
            let needs = last.iter().flat_map(PeerCopyState::needs).collect();
            let chosen =
                self.plan(|draft, settings| choose(draft, settings, name, &theirs, &ids, &needs))?;
            let relayed = Some(Relayed::Separate);
            let peer = accept_config(
                &self.hub.1,
                name,
                Some(&config),
                &ids,
                chosen.as_ref(),
                relayed,
            )?;
            if let Some(state) = last.filter(|state| *state.peer() == peer) {
                return Ok(state.refused_counts().into_keys().collect());
            }
            self.ids.insert(peer.cluster_id, name.to_owned());
            self.hub
                .0
                .put(config_key(name), copied_config(&peer, &config, |_| false)?);
            let (mut state, changes) = PeerCopyState::restore(peer, &mut self.owners, &self.hub.0);
            self.write(changes);
            let taken = state.replace(&mut self.owners, Kind::Nodes, &listing, &self.hub.0, 0);
            self.write(taken.changes);
            if state.needs().is_empty() {
                return Ok(state.refused_counts().into_keys().collect());
            }
            last = Some(state);
        }
        panic!("the addresses of {name} never settle");
    }

    fn add(&mut self, member: &Member) {
        assert_eq!(self.read(member), Ok(Vec::new()), "{}", member.name);
    }

    fn remove(&mut self, name: &str) {
        self.plan(|draft, _| retire(draft, "c1", name));
        let changes = forget(name, &mut self.owners, &self.hub.0);
        self.write(changes);
        self.ids.retain(|_, holder| holder != name);
        self.hub.1.overlapping_peers.remove(name);
        self.hub.1.relayed_peers.remove(name);
        self.hub.1.peer_ranges.remove(name);
    }

    /// The tunnel addresses and pod CIDRs of a peer's nodes here.
    fn addresses(&self, name: &str) -> Vec<IpNetwork> {
        addresses_below(&self.hub.0, &Kind::Nodes.cache_prefix(name))
    }

    fn chosen(&self, name: &str) -> Aliases {
        stored(&self.hub.0, &self.hub.1, name).unwrap()
    }

    /// The id, and the mapped ranges.
    fn shown(&self, name: &str) -> String {
        let chosen = self.chosen(name);
        let ranges = chosen.ranges.0.iter();
        let ranges = Vec::from_iter(ranges.map(|(real, mapped)| format!("{real}={mapped}")));
        format!("{} {}", chosen.id, ranges.join(" "))
    }
}

/// Two peers whose only nodes have the same derived tunnel address.
fn twins() -> [Member; 2] {
    let (first, mut second) = (member("first", &[0]), member("second", &[0]));
    second.nodes[0].0 = colliding("second", tunnel_address("first", first.nodes[0].0));
    [first, second]
}

#[test]
fn the_later_node_gets_a_spare_tunnel_address_and_keeps_it() {
    let (mut mesh, [first, second]) = (Mesh::new(), twins());
    mesh.add(&first);
    mesh.add(&second);
    mesh.add(&first);
    let derived = tunnel_address("first", first.nodes[0].0);
    assert_eq!(mesh.addresses("first")[0].ip(), derived);
    assert_eq!(mesh.addresses("second")[0].to_string(), "254.252.0.0/32");

    mesh.remove("first");
    mesh.add(&second);
    assert_eq!(mesh.addresses("second")[0].to_string(), "254.252.0.0/32");
}

#[test]
fn a_spare_is_neither_a_vms_address_nor_a_former_peers() {
    let (mut mesh, [mut first, second]) = (Mesh::new(), twins());
    let vm = SPARE_TUNNEL_ADDRESSES.network();
    first.nodes.push((vm, [10, 0, 2, 0].into()));
    mesh.add(&first);
    for expected in ["254.252.0.1/32", "254.252.0.2/32"] {
        mesh.add(&second);
        assert_eq!(mesh.addresses("second")[0].to_string(), expected);
        mesh.remove("second");
    }
    // Two VMs of different peers have drawn the same address.
    let mut third = member("third", &[0]);
    third.nodes[0].0 = vm;
    mesh.add(&third);
    assert_eq!(mesh.addresses("third")[0].to_string(), "254.252.0.3/32");
}

#[test]
fn two_nodes_of_one_peer_get_different_tunnel_addresses() {
    let (mut mesh, mut peer) = (Mesh::new(), member("public", &[0, 1]));
    peer.nodes[1].0 = colliding("public", tunnel_address("public", peer.nodes[0].0));
    mesh.add(&peer);
    assert_eq!(BTreeSet::from_iter(mesh.addresses("public")).len(), 4);
}

#[test]
fn a_range_that_was_mapped_whole_stays_and_grows_by_blocks_when_it_is_widened() {
    let (mut mesh, mut peer) = (Mesh::new(), member("old", &[0, 9]));
    let stored = json!({"clustermesh.io": {"addressing": {"aliases": {"old": {"realId": 2, "id": 2, "ranges": {"10.0.0.0/12": "244.16.0.0/12"}}}}}});
    mesh.hub.0.put(config_key("c1"), stored.to_string());
    peer.range = "10.0.0.0/12";
    mesh.add(&peer);
    assert_eq!(mesh.shown("old"), "2 10.0.0.0/12=244.16.0.0/12");
    mesh.add(&member("old", &[0, 9, 255]));
    assert_eq!(
        mesh.shown("old"),
        "2 10.0.0.0/12=244.16.0.0/12 10.255.0.0/16=244.0.0.0/16"
    );
}

#[test]
fn in_a_full_pool_a_peer_keeps_its_nodes_and_reuses_its_empty_blocks() {
    let mut mesh = Mesh::new();
    mesh.hub.1.mapped_pool = "198.18.0.0/15".parse().ok();
    assert_eq!(mesh.read(&member("p", &[0, 1, 2])), Ok(vec!["unmapped"]));
    assert_eq!(mesh.addresses("p").len(), 4);
    mesh.add(&member("p", &[1, 2]));
    assert_eq!(
        mesh.shown("p"),
        "2 10.1.0.0/16=198.19.0.0/16 10.2.0.0/16=198.18.0.0/16"
    );
}

#[test]
fn a_peer_gets_more_blocks_than_it_can_have_ranges() {
    Mesh::new().add(&member("p", &Vec::from_iter(0..=64)));
}

#[test]
fn a_newcomer_gets_what_was_never_used_and_then_what_was_retired_longest_ago() {
    let mut mesh = Mesh::new();
    mesh.hub.1.mapped_pool = "198.16.0.0/14".parse().ok();
    for name in ["a", "b", "c"] {
        mesh.add(&member(name, &[0]));
    }
    for name in ["b", "a", "c"] {
        mesh.remove(name);
    }
    for (name, id, range) in [("a", 253, 19), ("d", 252, 17), ("e", 251, 16)] {
        mesh.add(&member(name, &[0]));
        let expected = format!("{id} 10.0.0.0/16=198.{range}.0.0/16");
        assert_eq!(mesh.shown(name), expected);
    }
}

#[test]
fn a_replica_with_outdated_settings_moves_no_peer() {
    let mut mesh = Mesh::new();
    mesh.add(&member("new", &[0]));
    let facts = published(&mesh.hub.0, &example()).unwrap();
    assert_eq!(facts.aliases["new"], mesh.chosen("new"));
}

#[test]
fn a_peer_reads_the_same_configuration_while_others_come_and_go() {
    let mut mesh = Mesh::new();
    let narrowed = |mesh: &Mesh| {
        let mut own = config_of(&mesh.hub.0, "c1").unwrap();
        own.set_overlaps(mesh.hub.1.overlapping_peers.clone());
        own.narrow_to("first");
        own
    };
    mesh.add(&member("first", &[0]));
    let before = narrowed(&mesh);
    assert!(before.allows_overlap("first"));
    assert_eq!(before.addressing().unwrap().aliases["first"].id, 2);
    mesh.add(&member("second", &[0]));
    mesh.add(&member("third", &[0]));
    mesh.remove("second");
    assert_eq!(narrowed(&mesh), before);
}

proptest! {
    // Each case builds the largest mesh.
    #![proptest_config(ProptestConfig { cases: 1, max_shrink_iters: 0, ..ProptestConfig::default() })]

    #[test]
    fn all_254_peers_with_a_slash_8_fit_and_nothing_collides_or_moves(
        seed: u32,
        growth in prop::collection::vec((0..254_usize, 1..=255_u8, 0..254_usize), 60),
    ) {
        let mut mesh = Mesh::new();
        let mut members = Vec::from_iter((0..254).map(|n| member(&format!("p{n}-{seed}"), &[0])));
        for one in &members {
            mesh.add(one);
        }
        let is_full = matches!(mesh.read(&member("late", &[0])), Err(ConfigRefused::MeshFull { .. }));
        prop_assert!(is_full);
        let everything = |mesh: &Mesh| addresses_below(&mesh.hub.0, "cilium/cache/nodes/");
        for (step, (grows, block, other)) in (2..).zip(growth) {
            let before = BTreeSet::from_iter(everything(&mesh));
            let taken = tunnel_address(&members[other].name, members[other].nodes[0].0);
            let real = colliding(&members[grows].name, taken);
            if members[grows].nodes.iter().all(|(address, _)| *address != real) {
                members[grows].nodes.push((real, [10, block, step, 0].into()));
            }
            mesh.add(&members[grows]);
            prop_assert!(before.is_subset(&BTreeSet::from_iter(everything(&mesh))));
        }
        let all = everything(&mesh);
        let nodes: usize = members.iter().map(|one| one.nodes.len()).sum();
        prop_assert_eq!(BTreeSet::from_iter(&all).len(), 2 * nodes);
        prop_assert!(all.iter().all(|range| range.prefix() == 32 || covers(POOL_DEFAULT.into(), *range)));
        prop_assert!(mesh.ids.keys().copied().eq(2..=255));
        let record = mesh.hub.0.get(&config_key("c1")).unwrap();
        prop_assert!(record.value.len() < 64 << 10, "{}", record.value.len());

        // Every id has been used now, so the one that was given up first comes back.
        let [oldest, _] = [7, 3].map(|place| {
            let id = mesh.chosen(&members[place].name).id;
            mesh.remove(&members[place].name);
            id
        });
        mesh.add(&member("late", &[0]));
        prop_assert_eq!(mesh.chosen("late").id, oldest);
        prop_assert!(mesh.addresses("late").iter().all(|range| !all.contains(range)));
    }
}
