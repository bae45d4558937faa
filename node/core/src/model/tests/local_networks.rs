//! A peer's nodes with addresses of this node's network.

use clustermesh_ebpf_abi::IDENTITY_REMOTE_NODE;

use super::*;

/// Of a node of this cluster, two of the peer in our network, and one of the peer elsewhere.
const ADDRESSES: [&str; 4] = ["192.0.2.2", "192.0.2.21", "192.0.2.22", "198.51.100.1"];

fn started(stored: Option<SharedNetworks>, kernel: Tables) -> Model {
    let mut changes = two_clusters();
    changes.push(node("west", "w2", ADDRESSES[2], "10.2.1.1"));
    changes.push(node("west", "w3", ADDRESSES[3], "10.2.2.1"));
    for change in &mut changes {
        if let Change::Node {
            node: Some(node), ..
        } = change
        {
            node.is_ours = true;
            node.node_networks = vec!["192.0.2.0/24".parse().unwrap()];
        }
    }
    let mut model = model_of(kernel);
    model.guard_local_networks(stored);
    list(model, changes)
}

fn taken(model: &mut Model) -> [bool; 4] {
    settle(model);
    ADDRESSES.map(parse).map(|address| {
        let entry = model.actual().ipcache.get(&host_key(address));
        let is_of_mesh = model
            .mesh_prefixes()
            .iter()
            .any(|of| of.prefix.contains(address));
        assert_eq!(
            entry.map(|of| of.identity),
            is_of_mesh.then_some(IDENTITY_REMOTE_NODE)
        );
        is_of_mesh
    })
}

#[test]
fn one_answer_gives_a_peer_its_addresses_also_after_a_reboot_or_an_upgrade() {
    let mut model = started(None, Tables::default());
    assert_eq!(taken(&mut model), [true, false, false, true]);
    let (id, network) = model.unproven_nodes().next().unwrap().shares;
    model.observe(Observation::SharedNetworks([(id + 1, network)].into()));
    let mut model = started(model.shared_networks(), model.actual().clone());
    assert_eq!(taken(&mut model), [true, false, false, true]);

    model.observe(Observation::SharedNetworks([(id, network)].into()));
    assert_eq!(taken(&mut model), [true; 4]);
    assert_eq!(
        taken(&mut started(model.shared_networks(), Tables::default())),
        [true; 4]
    );
    assert_eq!(taken(&mut started(None, model.actual().clone())), [true; 4]);
}
