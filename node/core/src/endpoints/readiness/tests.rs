use super::*;
use crate::records::{PROTOCOL_TCP, PROTOCOL_UDP};

fn address() -> IpAddr {
    "10.1.0.4".parse().unwrap()
}

fn target(port: u16) -> Target {
    Target {
        address: address(),
        port,
        protocol: PROTOCOL_TCP,
    }
}

fn job(port: u16) -> Job {
    Job {
        address: address(),
        look: Look::Port {
            port,
            protocol: PROTOCOL_TCP,
        },
    }
}

fn declared(path: &str) -> Job {
    let check = DeclaredCheck {
        port: 8080,
        question: Question::Http {
            path: path.into(),
            statuses: Vec::new(),
        },
        interval_ms: Some(5_000),
        timeout_ms: 1_000,
    };
    Job {
        address: address(),
        look: Look::Declared(Arc::new(check)),
    }
}

fn wanted(ports: &[(u16, &[Job])]) -> Wanted {
    let entry = |(port, jobs): &(u16, &[Job])| (target(*port), jobs.iter().cloned().collect());
    ports.iter().map(entry).collect()
}

fn one() -> Probes {
    let mut probes = Probes::new(1_000);
    probes.set_targets(wanted(&[(8080, &[job(8080)])]), 0);
    probes
}

fn outcome(success: bool) -> Outcome {
    if success {
        Outcome::Answers { waiting: None }
    } else {
        Outcome::Fails("refused".to_owned())
    }
}

fn probe(probes: &mut Probes, success: bool, now_ms: u64) -> Option<bool> {
    assert_eq!(probes.take_due(now_ms), [job(8080)]);
    probes.outcome(&job(8080), outcome(success), now_ms);
    let changes = probes.take_changes();
    Some(changes.first()?.1.first()?.is_ready)
}

#[test]
fn one_success_makes_ready_and_two_failures_in_a_row_make_not_ready() {
    let mut probes = one();
    assert_eq!(probe(&mut probes, true, 0), Some(true));
    assert_eq!(probe(&mut probes, false, 1_000), None);
    assert_eq!(probe(&mut probes, true, 1_250), None);
    assert_eq!(probe(&mut probes, false, 2_250), None);
    assert_eq!(probe(&mut probes, false, 2_500), Some(false));
    assert_eq!(&*probes.ports_of(address())[0].problem, "refused");
    assert_eq!(probe(&mut probes, true, 3_500), Some(true));
}

#[test]
fn a_port_that_never_answered_is_not_ready() {
    assert_eq!(probe(&mut one(), false, 0), Some(false));
}

#[test]
fn a_target_is_not_due_while_its_probe_runs() {
    let mut probes = one();
    assert_eq!(probes.take_due(0).len(), 1);
    assert_eq!(probes.take_due(9_999), []);
    assert_eq!(probes.next_due_ms(), None);
    probes.outcome(&job(8080), outcome(true), 10_000);
    assert_eq!(probes.next_due_ms(), Some(11_000));
}

#[test]
fn udp_ports_are_never_ready_without_evidence() {
    let target = Target {
        protocol: PROTOCOL_UDP,
        ..target(53)
    };
    let job = Job {
        address: address(),
        look: Look::Port {
            port: 53,
            protocol: PROTOCOL_UDP,
        },
    };
    let mut probes = Probes::new(1_000);
    probes.set_targets(Wanted::from([(target, BTreeSet::from([job.clone()]))]), 0);
    assert!(probes.ports_of(address()).is_empty() && probes.take_changes().is_empty());
    assert_eq!(probes.take_due(0), std::slice::from_ref(&job));
    probes.outcome(&job, outcome(false), 0);
    assert!(!probes.take_changes()[0].1[0].is_ready);
}

#[test]
fn a_program_that_takes_nothing_hangs_and_one_that_is_busy_does_not() {
    let mut probes = one();
    let mut look = |now_ms: u64, waiting: u32| {
        probes.take_due(now_ms);
        let waiting = Some(waiting);
        probes.outcome(&job(8080), Outcome::Answers { waiting }, now_ms);
        let health = probes.ports_of(address()).remove(0);
        (health.is_ready, health.hangs)
    };
    // Busy: it takes some between any two looks.
    for step in 0..20 {
        assert_eq!(
            look(step * 1_000, 5 + u32::from(step % 2 == 0)),
            (true, false)
        );
    }
    // It stops: what waits never becomes less.
    let begun_ms = 20_000;
    let taken = (0..5).map(|step| look(begun_ms + step * 1_000, 40 + u32::try_from(step).unwrap()));
    let hangs: Vec<bool> = taken.map(|(_, hangs)| hangs).collect();
    assert_eq!(hangs, [false, true, true, true, true]);
    assert_eq!(look(30_000, 44), (false, true));
    assert_eq!(look(31_000, 3), (true, false));
    assert_eq!(look(32_000, 0), (true, false));
}

#[test]
fn while_something_waits_for_a_program_it_is_looked_at_more_often() {
    let mut probes = one();
    let (mut now_ms, mut looks) = (0, 0);
    while !probes.ports_of(address()).iter().any(|port| port.hangs) {
        probes.take_due(now_ms);
        probes.outcome(&job(8080), Outcome::Answers { waiting: Some(1) }, now_ms);
        looks += 1;
        now_ms = probes.next_due_ms().unwrap();
    }
    assert_eq!((looks, now_ms), (9, 3_000));
}

#[test]
fn a_port_is_ready_when_all_its_checks_pass_and_says_which_one_fails() {
    let (a, b) = (declared("/a"), declared("/b"));
    let mut probes = Probes::new(1_000);
    probes.set_targets(wanted(&[(8080, &[a.clone(), b.clone()])]), 0);
    assert_eq!(probes.take_due(0).len(), 2);
    probes.outcome(&a, outcome(true), 0);
    assert!(probes.take_changes().is_empty(), "one is not known yet");
    probes.outcome(&b, Outcome::Fails("status 503".to_owned()), 0);
    let health = &probes.take_changes()[0].1[0];
    assert!(!health.is_ready && !health.hangs);
    assert_eq!(&*health.problem, "check HTTP 8080/b: status 503");
    // Its own interval counts, and other reasons are no news.
    probes.outcome(&b, Outcome::Fails("no answer".to_owned()), 1_250);
    assert!(probes.take_changes().is_empty());
    assert_eq!(probes.next_due_ms(), Some(5_000));
    probes.outcome(&b, outcome(true), 6_000);
    assert!(probes.take_changes()[0].1[0].is_ready);
}

#[test]
fn a_ready_port_stays_ready_until_its_new_check_has_been_tried() {
    let mut probes = one();
    assert_eq!(probe(&mut probes, true, 0), Some(true));
    let check = declared("/");
    probes.set_targets(wanted(&[(8080, std::slice::from_ref(&check))]), 10);
    assert!(probes.take_changes().is_empty());
    assert!(probes.ports_of(address())[0].is_ready);
    probes.outcome(&check, outcome(false), 20);
    assert!(!probes.take_changes()[0].1[0].is_ready);
}

#[test]
fn an_address_is_not_reported_without_a_port_that_is_not_known_yet() {
    let mut probes = one();
    assert_eq!(probe(&mut probes, true, 0), Some(true));
    probes.set_targets(wanted(&[(8080, &[job(8080)]), (9090, &[job(9090)])]), 10);
    probes.outcome(&job(8080), outcome(false), 20);
    probes.outcome(&job(8080), outcome(false), 30);
    assert!(probes.take_changes().is_empty() && probes.all().is_empty());
    probes.outcome(&job(9090), outcome(true), 40);
    let changes = probes.take_changes();
    let ready: Vec<bool> = changes[0].1.iter().map(|port| port.is_ready).collect();
    assert_eq!(ready, [false, true]);
    assert_eq!(probes.all(), changes);
    // A service that is gone takes its ports along.
    probes.set_targets(wanted(&[]), 50);
    assert_eq!(probes.take_changes(), [(address(), Vec::new())]);
}
