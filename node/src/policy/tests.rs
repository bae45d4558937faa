use clustermesh_ebpf::abi::{
    EndpointValue, POLICED_DENIES, POLICED_EGRESS, POLICED_INGRESS, PolicedValue,
};
use clustermesh_node_core::Observation;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use clustermesh_node_core::change::Change;
use clustermesh_node_core::policy::PolicyName;
use clustermesh_node_core::policy::{RemoteSet, Rules, Subject};

use super::*;
use crate::base::state::StoredEndpoint;
use crate::fixture::{Fixture, stored_pod};

const POLICY: &str = r#"{"podSelector":{"matchLabels":{"app":"db"}},
    "ingress":[{"from":[{"podSelector":{"matchLabels":{"app":"web"}}}],"ports":[{"port":5432}]}]}"#;
const DB: u32 = 65_537;
const WEB: u32 = 65_538;

/// Opens the policies as another run would find them in the same kernel and state directory.
fn again(fixture: &Fixture) -> PolicyFeature {
    PolicyFeature::take_over(fixture.node.clone(), fixture.policy.metrics.clone()).unwrap()
}

fn subject(app: &str) -> Subject {
    Subject::new("shop", [("app".to_owned(), app.to_owned())])
}

fn tell(fixture: &Fixture, change: Change) {
    fixture.apply(change);
}

fn tell_all(fixture: &Fixture) {
    for (identity, app) in [(DB, "db"), (WEB, "web")] {
        let subject = Some(Box::new(subject(app)));
        tell(fixture, Change::Identity { identity, subject });
    }
    tell(fixture, policy(Some(POLICY)));
}

fn policy(json: Option<&str>) -> Change {
    Change::Policy {
        policy: PolicyName {
            namespace: "shop".into(),
            name: "db".into(),
        },
        spec: json.map(|json| Arc::new(serde_json::from_str(json).unwrap())),
    }
}

fn held(fixture: &Fixture) -> (usize, usize) {
    let maps = &fixture.maps;
    (maps.policed.len().unwrap(), maps.policies.len().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_begins_when_the_kernel_has_its_policies_and_they_go_with_it() {
    let fixture = Fixture::new("");
    tell_all(&fixture);
    assert!(fixture.round());
    assert_eq!(held(&fixture), (0, 0), "no pod of this node is selected");
    let keeper = &fixture.policy;
    let hold = keeper.hold(DB);
    keeper.wait_enforced(DB, &subject("db")).await.unwrap();
    assert_eq!(held(&fixture), (1, 1));
    drop(hold);
    assert!(fixture.round());
    assert_eq!(held(&fixture), (0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn it_is_known_whether_policies_select_a_pod_of_this_node() {
    let fixture = Fixture::new("");
    let keeper = &fixture.policy;
    let _held = keeper.hold(DB);
    assert!(fixture.round());
    assert_eq!(keeper.selects_any(), None, "nobody knows the pod's labels");
    tell_all(&fixture);
    assert!(fixture.round());
    assert_eq!(keeper.selects_any(), Some(true));
    tell(&fixture, policy(None));
    assert!(fixture.round());
    assert_eq!(keeper.selects_any(), Some(false));
}

#[tokio::test(flavor = "multi_thread")]
async fn ranges_of_addresses_are_in_the_kernel_as_long_as_a_policy_names_them() {
    let fixture = Fixture::new("");
    tell_all(&fixture);
    let _held = fixture.policy.hold(DB);
    let outside = r#"{"podSelector":{},"ingress":[{"from":[{"ipBlock":
        {"cidr":"10.0.0.0/8","except":["10.1.0.0/16"]}}]}]}"#;
    for (json, blocks, entries) in [(outside, 2, 1), (POLICY, 0, 1), (outside, 2, 1)] {
        tell(&fixture, policy(Some(json)));
        assert!(fixture.round());
        assert_eq!(fixture.maps.blocks.len().unwrap(), blocks);
        assert_eq!(held(&fixture), (1, entries));
    }
    // Another run takes over the policies that it finds.
    assert!(again(&fixture).lock().tables == fixture.policy.lock().tables);
}

#[tokio::test(flavor = "multi_thread")]
async fn policies_that_are_too_large_close_their_own_pods_and_are_named() {
    let fixture = Fixture::new("");
    tell_all(&fixture);
    for identity in 0..2_000 {
        let mut labels = vec![("app".to_owned(), "many".to_owned())];
        labels.push(("number".to_owned(), identity.to_string()));
        let subject = Some(Box::new(Subject::new("shop", labels)));
        let identity = WEB + 1 + identity;
        tell(&fixture, Change::Identity { identity, subject });
    }
    let keeper = &fixture.policy;
    let _held = (keeper.hold(DB), keeper.hold(WEB));
    let ports: Vec<String> = (0..250)
        .map(|port| format!(r#"{{"port":{}}}"#, 1_000 + 2 * port))
        .collect();
    let rule = |app: &str, peers: &str, ports: &str| {
        Change::Policy {
        policy: PolicyName {
            namespace: "shop".into(),
            name: app.into(),
        },
        spec: serde_json::from_str(&format!(
            r#"{{"podSelector":{{"matchLabels":{{"app":"{app}"}}}},"ingress":[{{"from":[{peers}],"ports":[{ports}]}}]}}"#
        ))
        .ok()
        .map(Arc::new),
    }
    };
    let many = r#"{"podSelector":{"matchLabels":{"app":"many"}}}"#;
    tell(&fixture, rule("db", many, &ports.join(",")));
    tell(&fixture, rule("web", "", r#"{"port":80}"#));
    assert!(fixture.round());
    assert_eq!(held(&fixture), (2, 1), "the database's pods are closed");
    let faults = keeper.unenforced();
    assert!(
        faults.len() == 1 && faults[0].cause.starts_with("shop/db: "),
        "{faults:?}"
    );
    assert_eq!(fixture.policy.metrics.policies_too_large.get(), 1);
    // With fewer ports there is room.
    tell(&fixture, rule("db", many, &ports[0]));
    assert!(fixture.round());
    assert_eq!(held(&fixture), (2, 2_001));
    assert_eq!(keeper.unenforced(), []);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_egress_rule_waits_for_the_addresses_of_the_remote_pods_that_it_names() {
    let fixture = Fixture::new("");
    tell_all(&fixture);
    let (identity, labels) = (2 << 16 | 300, [("app".to_owned(), "web".to_owned())]);
    tell(
        &fixture,
        Change::Identity {
            identity,
            subject: Some(Box::new(Subject::new("shop", labels))),
        },
    );
    let hold = |pods| fixture.reconciler.observe(Observation::RemotePods(pods));
    let needed = || fixture.node.signals.remote_pods().needed();
    hold(RemoteSet::EMPTY);
    let _held = (fixture.policy.hold(DB), fixture.policy.hold(WEB));
    assert!(fixture.round());
    assert_eq!(
        (held(&fixture), needed()),
        ((1, 2), RemoteSet::EMPTY),
        "ingress rules do not wait"
    );
    let outgoing =
        r#"{"podSelector":{"matchLabels":{"app":"web"}},"egress":[{"to":[{"podSelector":{}}]}]}"#;
    tell(&fixture, policy(Some(outgoing)));
    assert!(!fixture.round());
    assert_eq!(
        (held(&fixture), needed()),
        ((0, 0), RemoteSet::Of([identity].into()))
    );
    hold(needed());
    assert!(fixture.round());
    let policed = fixture.maps.policed.get(&WEB).unwrap().unwrap();
    assert_eq!(policed.flags & POLICED_EGRESS, POLICED_EGRESS);
    tell(&fixture, policy(None));
    assert!(fixture.round());
    assert_eq!(needed(), RemoteSet::EMPTY);
}

#[tokio::test(flavor = "multi_thread")]
async fn policies_on_trial_are_not_in_the_kernel() {
    let fixture = Fixture::new("");
    tell_all(&fixture);
    let keeper = &fixture.policy;
    let _held = keeper.hold(DB);
    assert!(fixture.round());
    assert_eq!(held(&fixture), (1, 1));
    let Change::Policy { policy: name, spec } = policy(Some(POLICY)) else {
        panic!("another change");
    };
    let rules = Rules::Kubernetes(spec.unwrap());
    tell(
        &fixture,
        Change::AuditedPolicy {
            policy: name,
            rules,
        },
    );
    assert!(fixture.round());
    assert_eq!(held(&fixture), (0, 0));
    assert_eq!(keeper.audited.read().unwrap().policed.len(), 1);
    tell(&fixture, policy(None));
    assert!(fixture.round());
    assert!(keeper.audited.read().unwrap().policed.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn during_a_listing_a_pod_that_policies_may_select_begins_closed() {
    let fixture = Fixture::new("");
    tell_all(&fixture);
    assert!(fixture.round());
    fixture.reconciler.observe(Observation::ListingBegins);
    let keeper = &fixture.policy;
    let _held = (keeper.hold(DB), keeper.hold(WEB));
    keeper.wait_enforced(WEB, &subject("web")).await.unwrap();
    assert_eq!(held(&fixture), (0, 0));
    keeper.wait_enforced(DB, &subject("db")).await.unwrap();
    let flags = |identity| fixture.maps.policed.get(&identity).unwrap().unwrap().flags;
    assert_eq!(flags(DB), POLICED_INGRESS);
    assert_eq!(held(&fixture), (1, 0));

    // Another run has compiled nothing yet.
    let again = Arc::new(again(&fixture));
    again.start_compiler().unwrap();
    again.wait_enforced(WEB, &subject("web")).await.unwrap();
    assert_eq!(flags(WEB), POLICED_INGRESS | POLICED_EGRESS);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_lacks_a_policy_does_not_open_its_pods() {
    let fixture = Fixture::new("");
    tell_all(&fixture);
    let keeper = &fixture.policy;
    let _held = keeper.hold(DB);
    assert!(fixture.round());
    assert_eq!(held(&fixture), (1, 1));
    fixture.lose_store();
    fixture.round();
    assert_eq!(held(&fixture), (1, 1));
    // If its owner deletes a policy, its entries do go away.
    let fixture = Fixture::new("");
    tell_all(&fixture);
    let _held = fixture.policy.hold(DB);
    assert!(fixture.round());
    tell(&fixture, policy(None));
    assert!(fixture.round());
    assert_eq!(held(&fixture), (0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_number_that_a_new_store_gives_to_other_labels_inherits_no_access() {
    let fixture = Fixture::new("");
    tell_all(&fixture);
    let _held = (fixture.policy.hold(DB), fixture.policy.hold(WEB));
    assert!(fixture.round());
    assert_eq!(held(&fixture), (1, 1));
    fixture.lose_store();
    let (identity, subject) = (WEB, Some(Box::new(subject("guest"))));
    tell(&fixture, Change::Identity { identity, subject });
    fixture.round();
    assert_eq!(
        held(&fixture),
        (2, 0),
        "the database and orphans are closed"
    );
    assert!(
        fixture.policy.unenforced()[0]
            .to_string()
            .starts_with("shop/db: the new store lacks it")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_files_stop_no_agent_and_admit_no_pod_before_the_records() {
    let fixture = Fixture::new("");
    fixture.node.reconciler.observe(Observation::ListingBegins);
    fixture.policy.catch_up().await;
    fixture.files.flush();
    for name in state::FILES {
        std::fs::write(fixture.files.dir().join(name), [0; 9]).unwrap();
    }
    drop(again(&fixture));
    let (keeper, db) = (&fixture.policy, subject("db"));
    let _held = keeper.hold(DB);
    let error = keeper.wait_enforced(DB, &db).await.unwrap_err();
    assert!(error.to_string().contains("damaged"), "{error}");
    tell_all(&fixture);
    fixture.node.reconciler.observe(Observation::ListingEnds);
    keeper.wait_enforced(DB, &db).await.unwrap();
    assert_eq!(held(&fixture), (1, 1));
}

const DNS_RULE: &str = r#"{"endpointSelector":{"matchLabels":{"app":"db"}},"egress":[{"toPorts":[
    {"ports":[{"port":"53"}],"rules":{"dns":[{"matchName":"api.example.org"}]}}]}]}"#;
const DB_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 1, 1, 4));

/// As [`again`], with a running pod of [`DB`].
fn again_with_pod(fixture: &Fixture, mode: PolicyMode) -> PolicyFeature {
    let pod = StoredEndpoint {
        addresses: vec![DB_ADDRESS],
        identity: DB,
        ..stored_pod("db-0")
    };
    let mut node = fixture.node.clone();
    Arc::make_mut(&mut node.config).policy_mode = mode;
    node.pods = tokio::sync::watch::Sender::new(Arc::new(vec![pod])).subscribe();
    let keeper = PolicyFeature::take_over(node, fixture.policy.metrics.clone()).unwrap();
    keeper.close_pods_in_new_maps().unwrap();
    keeper
}

fn query(name: &str) -> Vec<u8> {
    let mut query = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        query.push(u8::try_from(label.len()).unwrap());
        query.extend(label.as_bytes());
    }
    query.extend([0, 0, 1, 0, 1]);
    query
}

#[tokio::test(flavor = "multi_thread")]
async fn names_are_limited_before_and_after_the_first_pass_except_in_audit_mode() {
    let fixture = Fixture::new("");
    tell_all(&fixture);
    let rules = [serde_json::from_str(DNS_RULE).unwrap()];
    let policy = PolicyName {
        namespace: "shop".into(),
        name: "names".into(),
    };
    fixture.apply(Change::CiliumPolicy {
        policy,
        rules: Some(rules.into()),
    });
    let _held = fixture.policy.hold(DB);
    assert!(fixture.round());
    let snapshot = fixture.reconciler.snapshot().unwrap();
    let [allowed, hidden] = ["api.example.org", "www.example.org"].map(query);
    for (mode, is_open) in [(PolicyMode::Enforce, false), (PolicyMode::Audit, true)] {
        let keeper = again_with_pod(&fixture, mode);
        for _ in 0..2 {
            assert!(keeper.may_ask(DB_ADDRESS, &allowed));
            assert_eq!(keeper.may_ask(DB_ADDRESS, &hidden), is_open);
            assert!(keeper.may_ask([10, 1, 1, 5].into(), &hidden));
            assert!(keeper.enforce(&snapshot));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_maps_open_no_running_pod() {
    let fixture = Fixture::new("");
    let policed = &fixture.maps.policed;
    let flags_after = |mode| {
        drop(again_with_pod(&fixture, mode));
        policed.get(&DB).unwrap().map(|of| of.flags)
    };
    assert_eq!(flags_after(PolicyMode::Audit), None);
    assert_eq!(
        flags_after(PolicyMode::Enforce),
        Some(POLICED_INGRESS | POLICED_EGRESS)
    );

    // The map of pods may be new, while those of policies are not.
    let flags = POLICED_EGRESS | POLICED_DENIES;
    policed.upsert(&[(DB, PolicedValue { flags })]).unwrap();
    assert_eq!(flags_after(PolicyMode::Enforce), Some(flags));

    // Maps that an earlier run has filled say what holds.
    policed.delete(&[DB]).unwrap();
    let endpoint = EndpointValue {
        ifindex: 7,
        identity: DB,
        pod_mac: [0; 6],
        host_mac: [0; 6],
        flags: 0,
    };
    let key = clustermesh_node_core::kernel::tables::address(DB_ADDRESS);
    fixture.maps.endpoints.upsert(&[(key, endpoint)]).unwrap();
    assert_eq!(flags_after(PolicyMode::Enforce), None);
}
