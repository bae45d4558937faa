//! The choice of backends, against a model that is written from the rules for operators (`docs/guides/services.md`).
//! Three clusters have a hundred services with random backends, readiness, preferences, zones, deaths
//! and evacuations.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use clustermesh_api::manifest::ClusterPreference;
use clustermesh_ebpf_abi::{FRONTEND_RETRIES, FRONTEND_STANDBY};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

use super::*;
use crate::health::reachability::NodeName;

const CLUSTERS: [&str; 3] = ["east", "west", "north"];
const ZONES: [&str; 3] = ["z1", "z2", ""];
const NODES: u8 = 3;
const SERVICES: usize = 100;
/// Lists have so many places that shares are rounded by less.
const ROUNDED_BY: f64 = 0.04;

/// Nodes are in the zone of their number.
#[derive(Clone, Copy, Debug)]
struct ModelBackend {
    cluster: usize,
    node: u8,
    condition: Condition,
}

impl ModelBackend {
    /// `pod` tells apart those of one node.
    fn address(&self, pod: usize) -> IpAddr {
        let pod = u8::try_from(pod + 10).unwrap();
        [10, u8::try_from(self.cluster + 1).unwrap(), self.node, pod].into()
    }
}

#[derive(Clone, Debug)]
struct ModelService {
    affinity: Affinity,
    clusters: ClusterPreference,
    own_zone_first: bool,
    backends: Vec<ModelBackend>,
}

#[derive(Clone, Debug)]
struct World {
    services: Vec<ModelService>,
    dead: BTreeSet<(usize, u8)>,
    evacuated: BTreeSet<usize>,
}

fn any_service() -> impl Strategy<Value = ModelService> {
    let condition = prop_oneof![4 => Just(Ready), 1 => Just(Draining), 2 => Just(Unusable)];
    let backend =
        (0..CLUSTERS.len(), 0..NODES, condition).prop_map(|(cluster, node, condition)| {
            ModelBackend {
                cluster,
                node,
                condition,
            }
        });
    let affinity = select(vec![Affinity::None, Affinity::Local, Affinity::Remote]);
    let order = Just(CLUSTERS.map(str::to_owned).to_vec()).prop_shuffle();
    let weights = prop::collection::vec(0_u32..4, CLUSTERS.len());
    let preference = (0_u8..5, order, 0_usize..3, weights);
    let preference = preference.prop_map(|(kind, mut order, named, weights)| {
        let mut preference = ClusterPreference::default();
        match kind {
            0 => {
                order.truncate(named + 1);
                preference.order = order;
            }
            1 if weights.iter().any(|weight| *weight > 0) => {
                let names = CLUSTERS.map(str::to_owned).into_iter();
                preference.weights = names.zip(weights).collect();
            }
            _ => {}
        }
        preference
    });
    let min_ready = select(vec![0_u8, 0, 50, 100]);
    let backends = prop::collection::vec(backend, 0..9);
    (affinity, preference, min_ready, any::<bool>(), backends).prop_map(
        |(affinity, mut clusters, min_ready_percent, own_zone_first, backends)| {
            // A manifest has one of them.
            let affinity = match clusters.names_clusters() {
                true => Affinity::None,
                false => affinity,
            };
            if clusters.names_clusters() || affinity != Affinity::None {
                clusters.min_ready_percent = min_ready_percent;
            }
            ModelService {
                affinity,
                clusters,
                own_zone_first,
                backends,
            }
        },
    )
}

fn any_world() -> impl Strategy<Value = World> {
    let services = prop::collection::vec(any_service(), SERVICES);
    // Node 0 of the first cluster is this one.
    let dead = prop::collection::btree_set((0..CLUSTERS.len(), 1..NODES), 0..3);
    let evacuated = prop::collection::btree_set(0..CLUSTERS.len(), 0..2);
    (services, dead, evacuated).prop_map(|(services, dead, evacuated)| World {
        services,
        dead,
        evacuated,
    })
}

impl World {
    /// The share of each backend, by the rules.
    fn expected(&self, service: &ModelService) -> BTreeMap<IpAddr, f64> {
        let all = service.backends.iter().enumerate();
        let all: Vec<(IpAddr, ModelBackend)> = all
            .map(|(pod, backend)| (backend.address(pod), *backend))
            .collect();
        let is_dead = |b: &ModelBackend| self.dead.contains(&(b.cluster, b.node));
        let is_evacuated = |b: &ModelBackend| self.evacuated.contains(&b.cluster);
        // "draining": used "only while no other one is ready". "A backend that fails its check … always leaves."
        let mut usable = all.clone();
        usable.retain(|(_, b)| b.condition != Unusable);
        // "If all ready backends are on dead nodes, they stay in use."
        if !usable.iter().all(|(_, b)| is_dead(b)) {
            usable.retain(|(_, b)| !is_dead(b));
        }
        // "A service without a ready backend in any other cluster keeps those."
        if usable
            .iter()
            .any(|(_, b)| b.condition == Ready && !is_evacuated(b))
        {
            usable.retain(|(_, b)| !is_evacuated(b));
        }
        // Clusters in the order in which they are asked.
        let place = |b: &ModelBackend| -> usize {
            let name = CLUSTERS[b.cluster];
            let preference = &service.clusters;
            if !preference.order.is_empty() {
                let mut order = preference.order.iter();
                return order.position(|of| of == name).unwrap_or(usize::MAX);
            }
            if !preference.weights.is_empty() {
                return usize::from(preference.weights[name] == 0);
            }
            match service.affinity {
                Affinity::None => 0,
                Affinity::Local => usize::from(b.cluster != 0),
                Affinity::Remote => usize::from(b.cluster == 0),
            }
        };
        let mut ready = usable.clone();
        ready.retain(|(_, b)| b.condition == Ready);
        let places: BTreeSet<usize> = ready.iter().map(|(_, b)| place(b)).collect();
        // "remote": Cilium's rule is that other clusters serve as long as they have any backend that answers.
        let clings = service.affinity == Affinity::Remote
            && !places.contains(&0)
            && usable.iter().any(|(_, b)| place(b) == 0);
        let mut shares: Vec<(f64, Vec<(IpAddr, ModelBackend)>)> = Vec::new();
        if places.is_empty() || clings {
            // Backends that still answer, in the first place that has some. The affinity for the own cluster leaves out
            // nobody then.
            let first = usable.iter().map(|(_, b)| place(b)).min();
            let is_first = |b: &ModelBackend| Some(place(b)) == first;
            usable.retain(|(_, b)| service.affinity == Affinity::Local || is_first(b));
            shares.push((1.0, usable));
        } else {
            // "While a smaller part is ready, the clusters that come next get the missing share": those that live.
            let can_help = !ready.iter().any(|(_, b)| is_dead(b) || is_evacuated(b));
            let wanted = f64::from(service.clusters.min_ready_percent) / 100.0;
            let mut left: f64 = 1.0;
            for of in places {
                let mut here = ready.clone();
                here.retain(|(_, b)| place(b) == of);
                let known = all.iter();
                let known = known.filter(|(_, b)| place(b) == of && !is_evacuated(b));
                let health = here.len() as f64 / known.count().max(1) as f64;
                let share = match can_help && wanted > 0.0 {
                    true => (health / wanted).min(left),
                    false => left,
                };
                if left > 1e-9 {
                    shares.push((share, here));
                    left -= share;
                }
            }
        }
        let whole: f64 = shares.iter().map(|(share, _)| share).sum();
        let mut expected = BTreeMap::new();
        for (share, backends) in shares {
            self.share_out(service, share / whole, backends, &mut expected);
        }
        expected
    }

    /// "Shares hold whatever the number of backends": by weights, or all alike; those of the own zone go first.
    fn share_out(
        &self,
        service: &ModelService,
        share: f64,
        backends: Vec<(IpAddr, ModelBackend)>,
        expected: &mut BTreeMap<IpAddr, f64>,
    ) {
        let mut groups: BTreeMap<usize, Vec<(IpAddr, ModelBackend)>> = BTreeMap::new();
        let weights = &service.clusters.weights;
        for (address, backend) in backends {
            let group = if weights.is_empty() {
                0
            } else {
                backend.cluster
            };
            groups.entry(group).or_default().push((address, backend));
        }
        let weight = |group: usize| {
            let weight = weights.get(CLUSTERS[group]).copied().unwrap_or(1);
            f64::from(weight.max(1))
        };
        let whole: f64 = groups.keys().map(|group| weight(*group)).sum();
        for (group, mut backends) in groups {
            // This node is in the first zone.
            let is_near = |(_, b): &(IpAddr, ModelBackend)| b.node == 0;
            if service.own_zone_first && backends.iter().any(is_near) {
                backends.retain(is_near);
            }
            let each = share * weight(group) / whole / backends.len() as f64;
            expected.extend(backends.iter().map(|(address, _)| (*address, each)));
        }
    }
}

fn node_name(cluster: usize, node: u8) -> String {
    match (cluster, node) {
        (0, 0) => "e1".to_owned(),
        _ => format!("{}-{node}", CLUSTERS[cluster]),
    }
}

fn host(cluster: usize, node: u8) -> String {
    format!("192.0.2.{}", cluster * 20 + usize::from(node) + 1)
}

fn id(cluster: usize) -> u16 {
    u16::try_from(cluster + 1).unwrap()
}

fn vip(service: usize) -> String {
    format!("172.20.0.{}", service + 1)
}

impl World {
    fn records(&self) -> Vec<Change> {
        let mut changes = Vec::new();
        for (index, name) in CLUSTERS.iter().enumerate() {
            if index > 0 {
                changes.push(config(name, id(index)));
            }
            for number in 0..NODES {
                let zone = Zone::named(ZONES[usize::from(number)]);
                changes.push(Change::Node {
                    cluster: cluster(name),
                    name: node_name(index, number).into(),
                    node: Some(Box::new(NodeRecord {
                        underlay: vec![parse(&host(index, number))],
                        routers: vec![parse(&format!("10.{}.{number}.1", index + 1))],
                        zone,
                        ..NodeRecord::default()
                    })),
                });
            }
        }
        let evacuated = Vec::from_iter(self.evacuated.iter().map(|index| CLUSTERS[*index]));
        changes.push(super::ordering(CLUSTERS[0], 1, &evacuated));
        for (number, service) in self.services.iter().enumerate() {
            self.add_service(number, service, &mut changes);
        }
        changes
    }

    fn add_service(&self, number: usize, service: &ModelService, changes: &mut Vec<Change>) {
        let name = format!("s{number}");
        let mut declared = named_service(&name, &vip(number), service.affinity);
        if let Change::Service {
            declaration: Some(declaration),
            ..
        } = &mut declared
        {
            declaration.clusters = service.clusters.clone();
            declaration.own_zone_first = service.own_zone_first;
        }
        changes.push(declared);
        for (index, of) in CLUSTERS.iter().enumerate() {
            let all = service.backends.iter().enumerate();
            let own: Vec<_> = all.filter(|(_, b)| b.cluster == index).collect();
            let endpoints = own.iter().map(|(pod, backend)| BackendEndpoint {
                address: backend.address(*pod),
                condition: backend.condition,
                zone: Zone::named(ZONES[usize::from(backend.node)]),
            });
            let group = EndpointGroup {
                endpoints: endpoints.collect(),
                ..group(&[])
            };
            for (place, backend) in own {
                let address = backend.address(place).to_string();
                let identity = u32::from(id(index)) << 16 | 300;
                changes.push(pod(of, &address, identity, &host(index, backend.node)));
            }
            changes.push(Change::Slice {
                cluster: cluster(of),
                name: name.as_str().into(),
                slice: Some(Box::new(SliceRecord {
                    service: ServiceName {
                        namespace: "shop".into(),
                        name: name.as_str().into(),
                    },
                    group,
                })),
            });
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(32),
        ..ProptestConfig::with_cases(20)
    })]

    #[test]
    fn connections_go_where_the_rules_say(world in any_world()) {
        let dead = world.dead.iter().map(|(cluster, node)| NodeName {
            cluster: CLUSTERS[*cluster].into(),
            node: node_name(*cluster, *node).into(),
        });
        let mut model = listed(world.records(), Tables::default());
        model.set_dead_nodes(&dead.collect());
        settle(&mut model);
        for (number, service) in world.services.iter().enumerate() {
            let list = backends(&model, &vip(number));
            let mut found: BTreeMap<IpAddr, f64> = BTreeMap::new();
            for address in &list {
                *found.entry(parse(address)).or_default() += 1.0 / list.len() as f64;
            }
            let expected = world.expected(service);
            prop_assert!(found.keys().eq(expected.keys()), "{:?}: {:?}, not {:?}", service, found, expected);
            for (address, share) in &expected {
                let differs = (found[address] - share).abs();
                prop_assert!(differs < ROUNDED_BY, "{:?}: {:?}, not {:?}", service, found, expected);
            }
            // A refused SYN is retried exactly if a healthy backend is left for it.
            let key = frontend(&vip(number));
            let standbys = model.actual().backends_of(&FrontendKey { reserved: FRONTEND_STANDBY, ..key });
            let standbys = BTreeSet::from_iter(standbys.iter().map(|of| ip(&of.address)));
            let is_dead = |b: &ModelBackend| world.dead.contains(&(b.cluster, b.node));
            let all = || service.backends.iter().enumerate().map(|(pod, b)| (b.address(pod), b));
            let rank = |b: &ModelBackend| service.clusters.rank(CLUSTERS[b.cluster]);
            let is_in_use = |of| all().any(|(at, b)| found.contains_key(&at) && rank(b) == of);
            let spare = all().filter(|(_, b)| is_in_use(rank(b))).filter(|(at, b)| {
                b.condition == Ready && !is_dead(b) && !world.evacuated.contains(&b.cluster) && !found.contains_key(at)
            });
            let spare = BTreeSet::from_iter(spare.map(|(at, _)| at));
            prop_assert!(standbys.is_subset(&spare), "{:?}: {:?}", service, standbys);
            prop_assert_eq!(!standbys.is_empty(), found.len() == 1 && !spare.is_empty());
            let lives = all().any(|(at, b)| found.contains_key(&at) && !is_dead(b));
            let retries = model.actual().frontends[&key].flags & FRONTEND_RETRIES != 0;
            prop_assert_eq!(retries, lives && found.len() + standbys.len() > 1);
            // The proxy gets the same list. It balances by latency within a group, so weighted clusters must not share one.
            let name = ServiceName { namespace: "shop".into(), name: format!("s{number}").as_str().into() };
            let groups = model.proxy_backends(&name, (80, crate::records::PROTOCOL_TCP), None);
            prop_assert_eq!(groups.concat().len(), list.len());
            let cluster_of = |to: &SocketAddr| {
                let mut all = service.backends.iter().enumerate();
                all.find(|(pod, of)| of.address(*pod) == to.ip()).unwrap().1.cluster
            };
            let clusters = BTreeSet::from_iter(groups.iter().flatten().map(cluster_of));
            if !service.clusters.weights.is_empty() {
                prop_assert_eq!(groups.len(), clusters.len());
            } else if service.clusters.is_empty() {
                prop_assert!(groups.len() <= 1);
            }
        }
    }
}
