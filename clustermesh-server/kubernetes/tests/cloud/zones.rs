//! LoadBalancer addresses on AWS, where only the nodes of an address's subnet can have it.

use std::net::IpAddr;

use clustermesh_api::manifest::{LoadBalancerPoolManifest, StoredLoadBalancerIp};
use clustermesh_cloud::{Error, ErrorKind};
use clustermesh_kubernetes::cloud::plan::Action;
use clustermesh_rpc::v1::{
    DeadNodes, MeshStatusResponse, NodeStatus, ReachabilityReport, node_status,
};
use ipnetwork::IpNetwork;
use serde_json::{Value, json};

use crate::{Model, planner};

const VIPS: [&str; 2] = ["192.0.2.240", "192.0.2.241"];

/// A new leader, with n1 and n2 in the subnet of [`VIPS`], n0 in a lower one and n3 in a higher one.
struct Zones {
    model: Model,
    status: MeshStatusResponse,
    /// The spec of each Service's claim.
    claim: Value,
}

impl Zones {
    fn new(winner: usize) -> Self {
        let (mut model, mut status) = (Model::with_nodes(4), MeshStatusResponse::default());
        let routers = ["192.0.2.1", "192.0.2.129", "192.0.2.129", "192.0.3.1"];
        for ((name, record), router) in model.world.records.iter_mut().zip(routers) {
            let spec = &mut record.object.spec;
            spec.interfaces[0].gateway = router.parse().ok();
            spec.subnets = vec![record.status.pod_cidr];
            status.nodes.push(NodeStatus {
                node: name.clone(),
                state: node_status::State::Connected.into(),
                reachability: Some(ReachabilityReport::default()),
                ..NodeStatus::default()
            });
        }
        status.nodes[winner].won_addresses = VIPS.map(str::to_owned).into();
        Self {
            model,
            status,
            claim: json!({}),
        }
    }

    fn deliver(&mut self, vip: &str, node: &str) {
        let spec = &mut self.model.world.records.get_mut(node).unwrap().object.spec;
        spec.interfaces[0]
            .prefixes
            .push(IpNetwork::from(vip.parse::<IpAddr>().unwrap()));
    }

    /// The nodes to which the first plan moves an address.
    fn moves(&mut self) -> Vec<String> {
        let object = |spec: &Value, status: Value| json!({"apiVersion": "", "kind": "", "metadata": {"name": "a"}, "spec": spec, "status": status});
        let pool: LoadBalancerPoolManifest =
            serde_json::from_value(object(&json!({}), json!({}))).unwrap();
        let claims = VIPS.map(|vip| {
            let claim = object(&self.claim, json!({"addresses": {vip: "a"}}));
            serde_json::from_value::<StoredLoadBalancerIp>(claim).unwrap()
        });
        self.model.world.see(&self.status, &[], (&[pool], &claims));
        let calls = planner().plan(&self.model.world, 0).calls.into_iter();
        let moves = calls.filter(|call| matches!(call.action, Action::Move(..)));
        moves.map(|call| call.node).collect()
    }
}

#[test]
fn nodes_of_the_addresses_subnet_share_those_of_a_winner_elsewhere() {
    for winner in [0, 3] {
        assert_eq!(Zones::new(winner).moves(), ["n1", "n2"]);
    }
    assert_eq!(Zones::new(2).moves(), ["n2"]);
}

#[test]
fn with_routes_any_winner_gets_its_addresses() {
    let mut zones = Zones::new(0);
    for record in zones.model.world.records.values_mut() {
        record.object.spec.subnets.clear();
    }
    assert_eq!(zones.moves(), ["n0"]);
}

#[test]
fn such_a_node_keeps_an_address_without_a_session_and_loses_it_by_its_death() {
    let mut zones = Zones::new(0);
    VIPS.into_iter().for_each(|vip| zones.deliver(vip, "n1"));
    zones.status.nodes[1].state = node_status::State::Stale.into();
    assert!(zones.moves().is_empty());
    let dead = vec![DeadNodes {
        nodes: vec!["n1".to_owned()],
        ..DeadNodes::default()
    }];
    zones.status.nodes[0].reachability.as_mut().unwrap().dead = dead;
    assert_eq!(zones.moves(), ["n2"]);
}

#[test]
fn with_a_local_traffic_policy_such_a_node_needs_a_backend() {
    for (nodes, expected) in [
        (json!(["n0", "n2"]), "n2"),
        (json!(["n0"]), "n0"),
        (Value::Null, "n0"),
    ] {
        let mut zones = Zones::new(0);
        zones.claim = json!({"externalTrafficPolicy": "Local", "nodes": nodes});
        assert_eq!(zones.moves(), [expected]);
    }
}

#[test]
fn a_full_node_leaves_its_addresses_to_a_neighbour() {
    for winner in [0, 1] {
        let mut zones = Zones::new(winner);
        assert_eq!(zones.moves()[0], "n1");
        let mut model = zones.model;
        model.outage = Some(Error::new(ErrorKind::MachineFull, "no slot"));
        model.hits = Some(|call| matches!(call.action, Action::Move(..)) && call.node == "n1");
        model.run(10);
        let neighbour = &model.world.nodes["n2"].provider_id;
        for vip in VIPS {
            assert_eq!(model.cloud.get(&vip.parse().unwrap()), Some(neighbour));
        }
        // They stay there, although n1 has room again.
        let delivered = model.cloud.clone();
        model.outage = None;
        model.run(60);
        assert_eq!(model.cloud, delivered);
    }
}
