//! Rules that name nodes and services by their labels.

use clustermesh_api::manifest::{CiliumRule, PolicyType};
use clustermesh_ebpf_abi::{IDENTITY_REMOTE_NODE, IDENTITY_WORLD};

use super::*;
use crate::policy::{Attempt, CiliumRules, Room, Subject};

const DB: u32 = 1 << 16 | 300;

fn labelled(of: &str, name: &str, router: &str, role: &str) -> Change {
    let underlay = match name {
        "e2" => "192.0.2.2",
        _ => "192.0.2.21",
    };
    let mut change = node(of, name, underlay, router);
    if let Change::Node {
        node: Some(record), ..
    } = &mut change
    {
        record.labels = [("role", role)].into_iter().collect();
    }
    change
}

fn policy(rule: &str) -> Change {
    let rule: CiliumRule = serde_json::from_str(rule).unwrap();
    Change::CiliumPolicy {
        policy: ServiceName {
            namespace: "shop".into(),
            name: "db".into(),
        },
        rules: Some(CiliumRules::from([rule])),
    }
}

/// A model with one pod that has labels, for which policies may be.
fn with_a_pod() -> Model {
    let mut model = listed(two_clusters(), Tables::default());
    model.apply(Change::Identity {
        identity: DB,
        subject: Some(Box::new(Subject::new("shop", []))),
    });
    settle(&mut model);
    model.take_policies_changed();
    model
}

fn passes(model: &Model, direction: PolicyType, other: u32, address: &str) -> bool {
    let compiled = model
        .policies()
        .compile(&[DB].into(), Room::OF_KERNEL, &HashMap::new());
    let attempt = Attempt {
        direction,
        own: DB,
        other,
        protocol: 6,
        port: 80,
    };
    compiled.tables.passes(&attempt, parse(address))
}

#[test]
fn a_rule_for_nodes_follows_their_labels() {
    let mut model = with_a_pod();
    model.apply(labelled("east", "e2", "10.1.1.1", "edge"));
    settle(&mut model);
    assert!(model.take_policies_changed());
    assert!(model.policies().has_guests("east", "e1"));
    model.apply(policy(
        r#"{"endpointSelector":{},"ingress":[{"fromNodes":[{"matchLabels":{"role":"edge"}}]}]}"#,
    ));
    assert!(model.take_policies_changed());
    let enters = |model: &Model, address: &str| {
        passes(model, PolicyType::Ingress, IDENTITY_REMOTE_NODE, address)
    };
    assert!(enters(&model, "192.0.2.2") && enters(&model, "10.1.1.1"));
    assert!(!enters(&model, "10.2.0.1"));
    // Nothing that rules see has changed.
    model.apply(labelled("east", "e2", "10.1.1.1", "edge"));
    assert!(!model.take_policies_changed());
    model.apply(labelled("east", "e2", "10.1.1.1", "core"));
    settle(&mut model);
    assert!(model.take_policies_changed());
    assert!(!enters(&model, "10.1.1.1"));
    // A node of another cluster opens nothing by naming an address of ours.
    model.apply(labelled("west", "w1", "10.1.1.1", "edge"));
    settle(&mut model);
    assert!(model.take_policies_changed());
    assert!(enters(&model, "192.0.2.21") && !enters(&model, "10.1.1.1"));
}

#[test]
fn a_rule_for_services_follows_their_labels() {
    let mut model = with_a_pod();
    let web = |tier: &str| {
        let mut change = service("172.20.0.1", Affinity::None);
        if let Change::Service {
            declaration: Some(declaration),
            ..
        } = &mut change
        {
            let label = ("tier".to_owned(), tier.to_owned());
            declaration.labels = [label].into();
        }
        change
    };
    model.apply(web("data"));
    model.apply(policy(
        r#"{"endpointSelector":{},"egress":[{"toServices":[{"k8sServiceSelector":
            {"selector":{"matchLabels":{"tier":"data"}},"namespace":"shop"}}]}]}"#,
    ));
    settle(&mut model);
    assert!(model.take_policies_changed());
    model.set_known_names(&Arc::default());
    let leaves = |model: &Model| passes(model, PolicyType::Egress, IDENTITY_WORLD, "172.20.0.1");
    assert!(leaves(&model));
    model.apply(web("other"));
    settle(&mut model);
    assert!(model.take_policies_changed());
    model.set_known_names(&Arc::default());
    assert!(!leaves(&model));
}
