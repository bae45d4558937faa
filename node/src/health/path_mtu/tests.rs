use clustermesh_ebpf::abi::NODE_NARROW;
use clustermesh_node_core::health::path_mtu::{ANSWER_WAIT_MS, BASE_BYTES};

use super::*;
use crate::fixture::{Fixture, PATH_BYTES};

/// Largest packet that passes the path in these tests, bytes.
const NARROW_BYTES: u16 = 1_400;

fn prober(fixture: &Fixture) -> PathProber {
    PathProber {
        node: fixture.node.clone(),
        metrics: fixture.health.metrics.clone(),
        paths: Arc::default(),
        next_sequence: u16::MAX,
        waiting: HashMap::new(),
        plan: Plan::default(),
        seen: None,
        scope: Scope::default(),
        clock: Stopwatch::start(),
        confirm_every_ms: 15_000,
    }
}

fn with_nodes(numbers: &[u8]) -> (Fixture, PathProber) {
    let fixture = Fixture::new("");
    for number in numbers {
        fixture.add_node(*number);
    }
    assert!(fixture.round());
    let mut prober = prober(&fixture);
    prober.refresh();
    (fixture, prober)
}

/// Registers a probe as sent, without sending it. Returns its sequence number and size.
fn send(prober: &mut PathProber, node: &str, now_ms: u64) -> Option<(u16, u16)> {
    let name: Name = ("a".into(), node.into());
    let mut paths = prober.paths.lock();
    let path = paths.get_mut(&name)?;
    let bytes = path.mtu.poll(now_ms)?;
    let sequence = prober.next_sequence;
    prober.next_sequence = sequence.wrapping_add(1);
    prober.waiting.insert(sequence, name);
    path.sent.push(sequence);
    path.sent_bytes = bytes;
    Some((sequence, bytes))
}

fn narrow_bytes(fixture: &Fixture) -> Vec<u16> {
    let nodes = fixture.maps.nodes.entries().unwrap().into_iter();
    let narrow = nodes.filter(|(_, node)| node.flags & NODE_NARROW != 0);
    narrow.map(|(_, node)| node.path_mtu_bytes).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_black_hole_is_written_shown_and_counted_and_so_is_its_end() {
    let (fixture, mut prober) = with_nodes(&[2]);
    prober.publish();
    assert!(narrow_bytes(&fixture).is_empty());
    let labels = node_labels("a", "n2");
    let hole = |fixture: &Fixture| {
        let metrics = &fixture.health.metrics;
        metrics.path_black_hole.get_or_create(&labels).get()
    };
    let mut now_ms = 10_000;
    // Small probes are answered, large ones are not.
    for _ in 0..60 {
        if let Some((sequence, bytes)) = send(&mut prober, "n2", now_ms)
            && bytes <= NARROW_BYTES
        {
            prober.take(sequence);
        }
        prober.publish();
        now_ms += ANSWER_WAIT_MS;
    }
    let [found] = narrow_bytes(&fixture)[..] else {
        panic!("the kernel does not know it");
    };
    assert!((BASE_BYTES..=NARROW_BYTES).contains(&found), "{found}");
    assert_eq!(hole(&fixture), 1);
    let [shown] = &prober.paths.statuses()[..] else {
        panic!("one path");
    };
    assert!(shown.black_hole && shown.mtu_bytes == u32::from(found));
    // The path now passes larger packets. They are tried at ever longer intervals.
    for _ in 0..10_000 {
        if let Some((sequence, _)) = send(&mut prober, "n2", now_ms) {
            prober.take(sequence);
        }
        now_ms += ANSWER_WAIT_MS;
    }
    prober.publish();
    assert_eq!((narrow_bytes(&fixture), hole(&fixture)), (vec![], 0));
    assert_eq!(prober.paths.statuses()[0].mtu_bytes, u32::from(PATH_BYTES));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_answer_counts_once_and_for_its_own_path_only() {
    let (_fixture, mut prober) = with_nodes(&[2, 3]);
    let (first, _) = send(&mut prober, "n2", 10_000).unwrap();
    let answers = |prober: &PathProber| -> Vec<bool> {
        let paths = prober.paths.statuses();
        paths.iter().map(|path| path.answers).collect()
    };
    prober.take(first.wrapping_add(7));
    assert_eq!(answers(&prober), [false, false]);
    prober.take(first);
    assert_eq!(answers(&prober), [true, false]);
    assert!(prober.waiting.is_empty());
    prober.take(first);
    assert_eq!(answers(&prober), [true, false]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_goes_takes_its_probes_and_metrics_along() {
    let (fixture, mut prober) = with_nodes(&[2, 3]);
    send(&mut prober, "n2", 10_000).unwrap();
    send(&mut prober, "n3", 10_000).unwrap();
    prober.publish();
    fixture.remove_node(2);
    prober.refresh();
    let left: Vec<_> = prober.waiting.values().map(|(_, node)| &**node).collect();
    assert_eq!(left, ["n3"]);
    let paths = prober.paths.statuses();
    assert_eq!((paths.len(), &*paths[0].node), (1, "n3"));
    let metric = &fixture.health.metrics.path_mtu_bytes;
    assert!(metric.get(&node_labels("a", "n2")).is_none());
    assert!(metric.get(&node_labels("a", "n3")).is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_mesh_samples_its_paths_until_one_has_a_black_hole() {
    let (fixture, mut prober) = with_nodes(&[2, 3, 4]);
    prober.plan.is_sampling = true;
    for node in ["n2", "n3", "n4"] {
        let (sequence, _) = send(&mut prober, node, 10_000).unwrap();
        prober.take(sequence);
    }
    prober.publish();
    let has_series = |node: &str| {
        fixture
            .health
            .metrics
            .path_mtu_bytes
            .get(&node_labels("a", node))
            .is_some()
    };
    let queued = |prober: &PathProber| {
        BTreeSet::from_iter(prober.plan.queue.iter().map(|(_, name)| name.1.to_string()))
    };
    assert!(queued(&prober).is_empty() && !has_series("n2"));
    prober.plan.samples.push_back(("a".into(), "n4".into()));
    for _ in 0..2 {
        prober.plan.sample(&mut prober.paths.lock(), 0);
    }
    assert_eq!(Vec::from_iter(queued(&prober)), ["n2"]);
    for second in 1_000..1_060 {
        if let Some((sequence, ..=NARROW_BYTES)) = send(&mut prober, "n2", second * ANSWER_WAIT_MS)
        {
            prober.take(sequence);
        }
        prober.publish();
    }
    assert!(has_series("n2") && !has_series("n3") && queued(&prober).contains("n4"));
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_is_asked_without_a_session() {
    let (fixture, mut prober) = with_nodes(&[2]);
    let due = |prober: &PathProber| {
        prober
            .paths
            .lock()
            .values()
            .all(|p| p.mtu.due_ms() <= prober.clock.now_ms())
    };
    while !due(&prober) {
        tokio::time::sleep(TICK).await;
    }
    let echo = MeshEcho::closed();
    prober.send_due(&echo);
    assert!(due(&prober), "still to be asked");
    fixture.signals.connected.send_replace(true);
    prober.send_due(&echo);
    // The probe is due, but without a socket it cannot be sent, so no answer is awaited.
    assert!(!due(&prober) && prober.waiting.is_empty());
}
