use clustermesh_conditions::catalogue::mesh::{PEER_DISCONNECTED, SERVICE_UNUSABLE};
use clustermesh_explain::Verdict::{Allowed, Dropped as Denied, Unknown};
use clustermesh_explain::{BackendAnswer, Kind, ServiceAnswer, Stage, Way};
use clustermesh_node_core::diagnosis::{
    CALLS, Dialled, Dropped, Lookup, Probed, Reply, Resolved, Response,
};
use clustermesh_rpc::v1::denial::Reason;
use clustermesh_rpc::v1::{ClusterDenials, Denial, FlowEnd, FlowPair};

use super::judge::judge;
use super::*;

const FAST: Call = Call::Answered(300);
const SLOW: Call = Call::Answered(1_001_000);
/// The stages towards a peer, whose policies the records lack.
const OPEN: [explained::Verdict; 3] = [Allowed, Allowed, Unknown];

fn side(cluster: &str, name: &str, host: u8) -> Side {
    Side {
        kind: Kind::Pod,
        cluster: cluster.to_owned(),
        node: format!("{cluster}1"),
        name: format!("shop/{name}"),
        address: [192, 0, 2, host].into(),
        identity: 300,
    }
}

/// A pod of `a` calls a Service with one backend in `b`.
fn seen(
    stages: [explained::Verdict; 3],
    call: Call,
    direct: Call,
    echoes: Option<u16>,
) -> Evidence {
    let (source, to) = (side("a", "web", 1), side("b", "db-0", 2));
    let steps = [Stage::Leave, Stage::Travel, Stage::Enter]
        .into_iter()
        .zip(stages);
    let steps = steps.map(|(stage, verdict)| explained::Step {
        stage,
        verdict,
        cluster: String::new(),
        node: String::new(),
        policies: Vec::new(),
        rules: Vec::new(),
        path: None,
        encrypted: false,
        text: "on record".to_owned(),
    });
    let service = ServiceAnswer {
        name: "shop/db".to_owned(),
        address: [192, 0, 2, 9].into(),
        port: Some(80),
        backends: Vec::new(),
        moves_syns: false,
        text: String::new(),
    };
    Evidence {
        source: Some(source.clone()),
        service: Some(service.name.clone()),
        dialled: Some(Dialled {
            calls: vec![call; CALLS.into()],
            backends: vec![Probed {
                address: (to.address, 80).into(),
                calls: vec![direct],
                echoes,
            }],
            ..Dialled::default()
        }),
        explanation: Some(Explanation {
            verdict: Unknown,
            source,
            service: Some(service),
            ways: vec![Way {
                to,
                port: Some(80),
                verdict: Unknown,
                steps: steps.collect(),
            }],
            not_asked: Default::default(),
            notes: Vec::new(),
        }),
        ..Evidence::default()
    }
}

#[track_caller]
fn expect(evidence: &Evidence, heading: &str, word: &str) {
    let text = judge(evidence).to_text();
    assert!(text.starts_with(heading) && text.contains(word), "{text}");
}

#[test]
fn each_cause_is_found_at_its_step() {
    let all = Some(CALLS);
    let silent = |stages, echoes| seen(stages, Call::Silent, Call::Silent, echoes);
    expect(&seen(OPEN, FAST, FAST, all), "OK", "20 of 20");
    expect(&seen([Denied; 3], FAST, FAST, Some(0)), "OK", "pass");
    expect(
        &silent([Denied; 3], all),
        "FAILING at egress-policy",
        "egress rule",
    );
    expect(&silent(OPEN, Some(0)), "FAILING at path", "UDP");
    expect(&silent(OPEN, Some(3)), "FAILING at path", "loss");
    expect(&silent(OPEN, all), "FAILING at ingress-policy", "probably");
    expect(&silent([Allowed; 3], all), "FAILING at backend", "firewall");
    expect(
        &seen(OPEN, Call::Refused, Call::Refused, all),
        "FAILING at backend",
        "refuses",
    );
    expect(&seen(OPEN, SLOW, FAST, Some(17)), "FAILING at path", "loss");
    expect(
        &seen(OPEN, Call::Silent, FAST, all),
        "FAILING at service",
        "its address",
    );
    expect(
        &seen(OPEN, SLOW, Call::Refused, all),
        "WARNING at backend",
        "refuses",
    );
    expect(
        &seen(OPEN, SLOW, FAST, all),
        "FAILING at backend",
        "overloaded",
    );

    let mut unasked = silent([Allowed, Denied, Allowed], None);
    unasked.dialled = None;
    expect(&unasked, "UNKNOWN at path", "no packet was sent");

    let mut cut = silent(OPEN, Some(0));
    cut.conditions
        .push(PEER_DISCONNECTED.raise("peer b", "timeout"));
    expect(&cut, "FAILING at path", "check that cluster b runs");

    let mut empty = seen(OPEN, Call::Refused, FAST, all);
    empty.explanation.as_mut().unwrap().ways.clear();
    empty.conditions = vec![
        SERVICE_UNUSABLE.raise("service shop/other", "unrelated"),
        SERVICE_UNUSABLE.raise("service shop/db", "not shared"),
    ];
    expect(
        &empty,
        "FAILING at service: shop/db: not shared",
        "not checked",
    );
    assert_eq!(judge(&empty).conditions.len(), 1);
}

#[test]
fn answered_handshakes_excuse_neither_a_hung_backend_nor_a_blocked_pod_of_a_headless_service() {
    let mut hung = seen(OPEN, FAST, FAST, Some(CALLS));
    let service = hung.explanation.as_mut().unwrap().service.as_mut().unwrap();
    service.backends.push(BackendAnswer {
        side: side("b", "db-0", 2),
        port: 80,
        used: true,
        share_percent: 100,
        standby: false,
        lacks_port: false,
        is_draining: true,
        text: String::new(),
    });
    expect(&hung, "UNKNOWN at backend", "hangs");
    hung.conditions
        .push(SERVICE_UNUSABLE.raise("service shop/db", "stalled"));
    expect(&hung, "FAILING at backend", "stalled");

    let mut headless = seen(OPEN, FAST, Call::Silent, Some(CALLS));
    headless.explanation.as_mut().unwrap().service = None;
    headless.denials.push(ClusterDenials {
        cluster: "b".to_owned(),
        ..ClusterDenials::default()
    });
    expect(&headless, "FAILING at backend", "reports no policy drop");
    expect(&seen(OPEN, FAST, FAST, Some(18)), "WARNING at path", "loss");
}

#[test]
fn a_denial_counts_only_for_its_own_connection() {
    let end = |cluster: &str, name: &str| FlowEnd {
        cluster: cluster.to_owned(),
        namespace: "shop".to_owned(),
        name: name.to_owned(),
    };
    for (client, heading) in [
        ("web", "FAILING at ingress-policy"),
        ("other", "UNKNOWN at connection"),
    ] {
        let denial = Denial {
            source: Some(end("a", client)),
            destination: Some(end("b", "db-0")),
            protocol: 17,
            port: 80,
            ..Denial::default()
        };
        let evidence = Evidence {
            is_udp: true,
            denials: vec![ClusterDenials {
                cluster: "b".to_owned(),
                denials: vec![denial],
                ..ClusterDenials::default()
            }],
            ..seen(OPEN, Call::Silent, Call::Silent, Some(CALLS))
        };
        expect(&evidence, heading, "Remedy");
    }
}

#[test]
fn a_peers_reason_goes_before_the_pods_firewalls() {
    let end = |cluster: &str| FlowEnd {
        cluster: cluster.to_owned(),
        ..FlowEnd::default()
    };
    for (reason, port, heading, word) in [
        (
            Reason::NoProxy,
            80,
            "FAILING at ingress-policy",
            "proxy.enabled",
        ),
        (
            Reason::NoProxy,
            15_008,
            "FAILING at ingress-policy",
            "proxy.enabled",
        ),
        (
            Reason::MtlsRequired,
            80,
            "FAILING at ingress-policy",
            "permissive",
        ),
        // A refused request explains no silence.
        (Reason::Http, 80, "FAILING at backend", "firewalls"),
    ] {
        let denial = Denial {
            source: Some(end("a")),
            destination: Some(end("b")),
            protocol: 6,
            port,
            reason: reason.into(),
            ..Denial::default()
        };
        let mut evidence = seen(OPEN, Call::Silent, Call::Silent, Some(CALLS));
        evidence.denials.push(ClusterDenials {
            cluster: "b".to_owned(),
            denials: vec![denial],
            ..ClusterDenials::default()
        });
        expect(&evidence, heading, word);
    }
}

#[test]
fn missing_backends_do_not_explain_the_unknown_name_of_a_vip() {
    let mut evidence = seen(OPEN, FAST, FAST, Some(CALLS));
    evidence.conditions = vec![SERVICE_UNUSABLE.raise("service shop/db", "no pod")];
    let lookup = Lookup {
        name: "db".to_owned(),
        server: [192, 0, 2, 53].into(),
        reply: Reply::NotFound,
    };
    evidence.resolved = Some(Resolved {
        queries: vec![lookup],
        address: None,
        drops: Vec::new(),
    });
    (evidence.explanation, evidence.dialled) = (None, None);
    expect(&evidence, "FAILING at dns", "gives no address");
    evidence.has_vip = true;
    expect(&evidence, "FAILING at dns", "knows no name db");
}

#[test]
fn a_policy_that_drops_queries_is_blamed_in_place_of_dns() {
    let server = [192, 0, 2, 53].into();
    let dropped = Dropped {
        remote: server,
        reason: "policy-denied".to_owned(),
        policies: vec!["shop/closed".to_owned()],
    };
    for (drops, heading, word) in [
        (vec![], "FAILING at dns", "port 53"),
        (vec![dropped], "FAILING at egress-policy", "shop/closed"),
    ] {
        let reply = Reply::Failed("no answer".to_owned());
        let queries = vec![Lookup {
            name: "db".to_owned(),
            server,
            reply,
        }];
        let resolved = Some(Resolved {
            queries,
            address: None,
            drops,
        });
        expect(
            &Evidence {
                resolved,
                ..Evidence::default()
            },
            heading,
            word,
        );
    }
}

#[test]
fn no_combination_succeeds_without_answers_or_fails_without_a_remedy() {
    let calls = [
        FAST,
        SLOW,
        Call::Refused,
        Call::Silent,
        Call::Failed("no route".to_owned()),
    ];
    for mut number in 0..27 * 125 * 4 * 4 {
        let mut digit = |base: usize| {
            let digit = number % base;
            number /= base;
            digit
        };
        let stages = [(); 3].map(|()| [Allowed, Denied, Unknown][digit(3)]);
        let [most, first, direct] = [(); 3].map(|()| calls[digit(5)].clone());
        let is_answered = [&most, &first]
            .iter()
            .all(|call| matches!(call, Call::Answered(_)));
        let mut evidence = seen(
            stages,
            most,
            direct,
            [None, Some(0), Some(15), Some(CALLS)][digit(4)],
        );
        let variant = digit(4);
        let dialled = evidence.dialled.as_mut().unwrap();
        (dialled.calls[0], dialled.has_sidecar, evidence.is_udp) =
            (first, variant == 2, variant == 1);
        if variant == 3 {
            evidence.dialled = None;
            evidence
                .obstacles
                .push(Step::Client.unknown("old").remedy("upgrade"));
        }
        let report = judge(&evidence);
        assert!(
            report.verdict() > Verdict::Warning || (is_answered && variant < 2),
            "{report:?}"
        );
        assert_eq!(
            report.cause().is_none(),
            report.verdict() == Verdict::Ok,
            "{report:?}"
        );
    }
}

#[test]
fn answered_handshakes_do_not_excuse_a_failed_request() {
    use Response::{Failed, Status, Unconnected};

    let asked = |url: &str, responses: &[Response]| {
        let mut evidence = seen(OPEN, FAST, FAST, Some(CALLS));
        evidence.request = destination::parse(url).unwrap().request;
        let addresses = [9, 2].map(|host| SocketAddr::from(([192, 0, 2, host], 80)));
        evidence.dialled.as_mut().unwrap().responses = addresses
            .into_iter()
            .zip(responses.iter().cloned())
            .collect();
        evidence
    };
    for (responses, heading, word) in [
        (vec![Status(200), Status(404)], "OK", "status 200"),
        (
            vec![Response::Denied; 2],
            "FAILING at ingress-policy",
            "cluster b with status 403",
        ),
        (
            vec![Status(200), Response::Denied],
            "FAILING at ingress-policy",
            "403",
        ),
        (vec![Status(403)], "FAILING at backend", "403"),
        (vec![Status(503)], "FAILING at backend", "503"),
        (vec![Status(200), Status(503)], "WARNING at backend", "db-0"),
        (vec![Status(404)], "WARNING at backend", "404"),
        (
            vec![Failed("silence".to_owned())],
            "FAILING at backend",
            "silence",
        ),
        (vec![Unconnected], "FAILING at connection", "GET /x"),
        (vec![], "UNKNOWN at connection", "no request"),
    ] {
        expect(&asked("http://db/x", &responses), heading, word);
    }
    expect(&asked("https://db/x", &[]), "WARNING at connection", "TLS");
}

#[test]
fn a_chosen_clients_denial_is_a_failure_only_if_no_other_client_is_left() {
    for (stages, has_untried_clients, heading) in [
        (
            [Allowed, Allowed, Denied],
            true,
            "UNKNOWN at ingress-policy",
        ),
        (
            [Allowed, Allowed, Denied],
            false,
            "FAILING at ingress-policy",
        ),
        ([Allowed; 3], true, "FAILING at backend"),
    ] {
        let evidence = Evidence {
            is_source_chosen: true,
            has_untried_clients,
            ..seen(stages, Call::Silent, Call::Silent, Some(CALLS))
        };
        expect(&evidence, heading, "Remedy");
    }
}

#[test]
fn a_recent_caller_is_the_first_choice() {
    let end = |name: &str| {
        Some(FlowEnd {
            cluster: "a".to_owned(),
            namespace: "shop".to_owned(),
            name: name.to_owned(),
        })
    };
    let pairs = [
        ("batch", "other", 90, 0),
        ("scan", "db", 50, 50),
        ("web", "db", 2, 0),
    ];
    let pairs = pairs.map(|(from, to, flows, dropped)| FlowPair {
        source: end(from),
        destination: end(to),
        flows,
        dropped,
        ..FlowPair::default()
    });
    let mut all = ["batch-1", "scan-1", "web-1"].map(|name| side("a", name, 1));
    let service = ServiceName {
        namespace: "shop".into(),
        name: "db".into(),
    };
    clients::prefer_callers(&mut all, &service, pairs.into());
    assert_eq!(all[0].name, "shop/web-1");
}
