use clustermesh_api::v1::{EncryptionReport, PathStatus, PolicyReport, ReportApplied};

use super::fill::Collected;
use super::*;
use crate::{Wait, catalogue};

fn collected(found: &[Condition]) -> Collected {
    Collected {
        found: found.to_vec(),
        ..Collected::default()
    }
}

fn report(collected: &Collected) -> ReportApplied {
    let mut report = ReportApplied {
        policies: Some(PolicyReport::default()),
        encryption: Some(EncryptionReport::default()),
        ..ReportApplied::default()
    };
    collected.fill_report(&mut report);
    report
}

#[test]
fn a_released_server_makes_commands_wait_for_the_same_conditions() {
    let kinds = catalogue::all().filter(|kind| {
        let condition = kind.raise("", "");
        is_problem(&condition)
            || is_among(PROXY_FAULTS, &condition)
            || **kind == in_force::TRACING_FAILS
    });
    for kind in kinds {
        let ReportApplied {
            problems, policies, ..
        } = report(&collected(&[kind.raise("", "why")]));
        let back = of_node(&NodeStatus {
            problems,
            policies,
            ..NodeStatus::default()
        });
        let [back] = &back[..] else {
            panic!("{}: {back:?}", kind.code)
        };
        assert!(back.is_fault() && back.cause == "why", "{back:?}");
        assert_eq!(
            (catalogue::kind_of(back).wait, kind.check),
            (kind.wait, "in force")
        );
        assert_ne!(kind.wait, Wait::No);
    }
}

#[test]
fn no_cause_of_a_proxy_fault_hides_another_and_unnamed_refusals_count() {
    let mut collected = collected(&[
        in_force::PROXY_FAILS
            .raise("", "no proxy")
            .with_remedy("start it"),
        in_force::MTLS_FAILS.raise("", "no SVID"),
        in_force::MAP_FULL.raise("service shop/a", "no room"),
        in_force::EGRESS_POLICY_TOO_LARGE.raise("identity 7", "no room"),
        wireguard::WIREGUARD_FAILS.raise("", "no device"),
    ]);
    collected.unnamed = [("map-full".to_owned(), 40), ("retained".to_owned(), 0)].into();
    let report = report(&collected);
    assert_eq!(
        report.policies.unwrap().proxy_fault,
        "no proxy. Start it; no SVID"
    );
    let counts = [
        ("map-full".to_owned(), 41),
        ("policy-too-large".to_owned(), 1),
    ];
    assert_eq!(report.refused_records, counts.into());
    assert!(report.encryption.unwrap().fault);
}

#[test]
fn the_status_has_the_released_texts_once() {
    let mut status = AgentStatusResponse::default();
    collected(&[
        node_state::no_session_yet(),
        features::BACKEND_EJECTED.raise("backend 10.0.0.1:80", "it is ejected"),
        in_force::PROXY_FAILS.raise("", "not with chaining"),
        in_force::EXCLUDED_FEATURES.raise("", "not with chaining"),
        in_force::NOT_ENFORCED.raise("policy host", "it selects this node"),
        features::MASQUERADE_FAILS.raise("", "this had only a gauge"),
    ])
    .fill_status(&mut status);
    assert_eq!(
        status.warnings,
        ["10.0.0.1:80 is ejected. Check its load, its policies, and the path to its node"]
    );
    assert_eq!(status.policy_faults, ["not with chaining"]);
    assert!(!status.server_connected && status.server_problem.is_empty());
}

#[test]
fn only_the_fields_of_an_old_agent_are_translated() {
    let codes = |found: Vec<Condition>| Vec::from_iter(found.into_iter().map(|entry| entry.code));
    let mut node = NodeStatus {
        problems: ["allocated-twice", "map-full", "new"]
            .map(|reason| Problem::new(reason, "x", "y"))
            .into(),
        ..NodeStatus::default()
    };
    assert_eq!(codes(of_node(&node)), ["map-full", "refused"]);
    let hole = PathStatus {
        black_hole: true,
        ..PathStatus::default()
    };
    let mut status = AgentStatusResponse {
        warnings: vec!["look".to_owned()],
        paths: vec![hole; 4_000],
        ..AgentStatusResponse::default()
    };
    assert_eq!(
        codes(of_agent(&status)),
        ["session-lost", "mtu-black-hole", "other"]
    );
    node.conditions = Some(Vec::new().into());
    status.conditions = Some(Vec::new().into());
    assert!(of_node(&node).is_empty() && of_agent(&status).is_empty());
}
