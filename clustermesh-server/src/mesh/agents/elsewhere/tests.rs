use super::super::registry::Registry;
use super::*;
use clustermesh_rpc::v1::{
    EncryptionReport, PathReport, ReachabilityReport, ReportApplied, SendingReport, SourceRevision,
};

/// Passes on what `from` has since `taken`; the version that it then has.
fn pass(from: &Registry, to: &Registry, mut taken: u64) -> Result<u64, String> {
    loop {
        let (message, more) = from.since(taken, 0);
        taken = message.to_version;
        to.take_from(1, message)?;
        if !more {
            return Ok(taken);
        }
    }
}

fn revision(revision: i64) -> SourceRevision {
    SourceRevision {
        cluster: "c1".into(),
        store_id: 7,
        revision,
    }
}

#[test]
fn another_replica_knows_sessions_reports_and_ends() {
    let (here, there) = (Registry::new(), Registry::new());
    let session = here.open("w1", "a", Report::default()).unwrap();
    let taken = pass(&here, &there, 0).unwrap();
    assert!(there.is_open("w1"));
    assert_eq!(there.report("w1").unwrap().age(), None);
    let encryption = EncryptionReport {
        backend: "kernel".into(),
        encrypted: 7,
        ..Default::default()
    };
    session.applied(ReportApplied {
        sources: vec![revision(5)],
        refused_records: BTreeMap::from([("too_long".into(), 2)]),
        encryption: Some(encryption.clone()),
        reachability: Some(ReachabilityReport {
            services_without_others: vec!["shop/web".into()],
            drill: None,
            ..Default::default()
        }),
        sending: Some(SendingReport {
            routing: "direct".into(),
            ..Default::default()
        }),
        policies: None,
        lagging_features: vec!["lb".into(), "\x1b[2J".into()],
        bgp_sessions: Vec::new(),
        won_addresses: Vec::new(),
        conditions: Some(vec![Default::default(); 1_000].into()),
    });
    let second = here.open("w2", "b", Report::default()).unwrap();
    let taken = pass(&here, &there, taken).unwrap();
    let report = there.report("w1").unwrap();
    assert!(report.has_applied(&revision(5)) && report.age().is_some());
    assert_eq!(report.refused_records["too_long"], 2);
    assert_eq!(report.conditions.unwrap().omitted, 936);
    assert_eq!(report.lagging_features, ["lb"]);
    assert_eq!(report.encryption, Some(encryption));
    let reachability = report.reachability.unwrap();
    assert_eq!(reachability.services_without_others, ["shop/web"]);
    assert_eq!(report.sending.unwrap().routing, "direct");
    assert!(there.is_open("w2"));
    drop(session);
    let taken = pass(&here, &there, taken).unwrap();
    assert!(!there.is_open("w1") && there.is_open("w2"));
    // Nothing new is a sign of life, not a change.
    let (message, _) = here.since(taken, 0);
    assert_eq!((message.open.len(), message.closed.len()), (0, 0));
    let changes = there.changes();
    pass(&here, &there, taken).unwrap();
    assert!(!changes.has_changed().unwrap());
    drop(second);
}

#[test]
fn a_gap_is_refused_and_a_new_beginning_replaces_everything() {
    let (here, there) = (Registry::new(), Registry::new());
    let first = here.open("w1", "a", Report::default()).unwrap();
    let taken = pass(&here, &there, 0).unwrap();
    drop(first);
    let unheard = pass(&here, &Registry::new(), 0).unwrap();
    let _second = here.open("w2", "a", Report::default()).unwrap();
    assert!(unheard > taken);
    assert!(pass(&here, &there, unheard).is_err());
    pass(&here, &there, 0).unwrap();
    assert!(!there.is_open("w1") && there.is_open("w2"));
    // The sender's process is another one.
    assert!(pass(&Registry::new(), &there, taken).is_err());
}

#[test]
fn many_sessions_go_in_several_messages() {
    let (here, there) = (Registry::new(), Registry::new());
    let count = MAX_SESSIONS_PER_MESSAGE + 10;
    let sessions: Vec<_> = (0..count)
        .map(|n| here.open(&format!("w{n}"), "a", Report::default()).unwrap())
        .collect();
    let (first, more) = here.since(0, 0);
    assert!(more && first.open.len() == MAX_SESSIONS_PER_MESSAGE);
    let taken = pass(&here, &there, 0).unwrap();
    assert!((0..count).all(|n| there.is_open(&format!("w{n}"))));
    drop(sessions);
    // More ends than are remembered for ever would be: the rest is told, all the same.
    pass(&here, &there, taken).unwrap();
    assert!((0..count).all(|n| !there.is_open(&format!("w{n}"))));
}

#[test]
fn another_instance_is_refused_while_the_first_is_connected_elsewhere() {
    let (here, there) = (Registry::new(), Registry::new());
    let session = here.open("w1", "a", Report::default()).unwrap();
    let taken = pass(&here, &there, 0).unwrap();
    let error = there.open("w1", "b", Report::default()).unwrap_err();
    assert!(error.to_string().contains("instance a"), "{error}");
    // The same agent may move.
    drop(there.open("w1", "a", Report::default()).unwrap());
    drop(session);
    pass(&here, &there, taken).unwrap();
    assert!(there.open("w1", "b", Report::default()).is_ok());
}

#[test]
fn who_is_not_heard_counts_no_more() {
    let (here, there) = (Registry::new(), Elsewhere::default());
    let _session = here.open("w1", "a", Report::default()).unwrap();
    let (message, _) = here.since(0, 0);
    there.take(1, message).unwrap();
    assert!(there.read("w1", |_| ()).is_some());
    let long_ago = Instant::now().checked_sub(SILENCE_MAX).unwrap();
    there.replicas.lock().get_mut(&1).unwrap().heard = long_ago;
    assert!(there.read("w1", |_| ()).is_none());
    assert_eq!(there.other_holder("w1", "b"), None);
}

fn at(number: u32, path: &str) -> ReportApplied {
    ReportApplied {
        sources: vec![revision(number.into())],
        lagging_features: vec![format!("f{number}")],
        encryption: Some(EncryptionReport {
            paths: vec![PathReport {
                cluster: "c2".into(),
                path: path.into(),
                nodes: number,
                round_trip_micros: 2 * number,
            }],
            ..Default::default()
        }),
        ..Default::default()
    }
}

#[test]
fn a_report_with_only_other_numbers_travels_as_progress() {
    let (here, there) = (Registry::new(), Registry::new());
    let session = here.open("w1", "a", Report::default()).unwrap();
    let mut taken = pass(&here, &there, 0).unwrap();
    for (reports, is_whole) in [
        (vec![at(1, "direct")], true),
        (vec![at(2, "direct")], false),
        (vec![at(3, "public"), at(4, "public")], true),
        (vec![at(5, "public"), at(6, "public")], false),
    ] {
        reports.into_iter().for_each(|of| session.applied(of));
        assert_eq!(
            here.since(taken, 0).0.open.len(),
            1,
            "before a complete message"
        );
        assert_eq!(here.since(0, taken).0.open.len(), 1, "a new beginning");
        let (message, _) = here.since(taken, taken);
        let counts = [message.open.len(), message.progressed.len()];
        assert_eq!(counts, [is_whole, !is_whole].map(usize::from));
        taken = message.to_version;
        let changes = there.changes();
        there.take_from(1, message).unwrap();
        assert!(changes.has_changed().unwrap());
        let [mut own, mut told] = [&here, &there].map(|of| of.report("w1").unwrap());
        assert!(own.reported.take().is_some() && told.reported.take().is_some());
        assert_eq!(own, told);
    }
}
