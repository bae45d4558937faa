use super::*;

const SEGMENT_BYTES: u32 = 1_000;

fn batch(to: &str, datagrams: usize) -> RelayDatagram {
    RelayDatagram {
        cluster: "west".to_owned(),
        to_node: to.to_owned(),
        data: [4_u8, 0, 0, 0].repeat(250 * datagrams).into(),
        segment: SEGMENT_BYTES,
        ..RelayDatagram::default()
    }
}

/// Returns a node that does not share the flow of the node `bulk`.
fn apart_from_bulk(queue: &Queue) -> String {
    let mut names = (0..100).map(|number| format!("quiet-{number}"));
    let bulk = queue.flow_of(&batch("bulk", 1));
    let found = names.find(|name| queue.flow_of(&batch(name, 1)) != bulk);
    found.unwrap()
}

fn take(queued: &Queued) -> Option<RelayMessage> {
    match queued.next(Waker::noop()) {
        Poll::Ready(message) => message,
        Poll::Pending => None,
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_queue_costs_the_bulk_pair_and_lets_others_go_first() {
    let (mut queue, queued) = Queue::new(&Budget::new(64 << 20));
    for _ in 0..100 {
        assert!(queue.send(batch("bulk", 60)));
    }
    assert!(take(&queued).is_some());
    let quiet = apart_from_bulk(&queue);
    assert!(queue.send(batch(&quiet, 60)) && queue.send(batch(&quiet, 60)));
    assert!(queue.tell(RelayMessage::default()));
    let all = std::iter::from_fn(|| take(&queued));
    let all: Vec<_> = all.map(|it| it.datagram.map(|it| it.to_node)).collect();
    assert_eq!(all[..2], [None, Some(quiet.clone())]);
    assert_eq!(all.iter().flatten().filter(|to| **to == quiet).count(), 2);
    assert_eq!(queue.take_drops().full, 102 - all.len() as u64);
}

#[tokio::test(start_paused = true)]
async fn lanes_carry_numbered_pieces_only_after_a_backlog_and_end_with_their_stream() {
    let (mut queue, main) = Queue::new(&Budget::new(64 << 20));
    let (lane, queued) = queue.bundle().add_lane(Gate::default()).unwrap();
    lane.start();
    assert!(queue.send(batch("n1", 20)));
    assert_eq!(take(&queued), None);
    assert_eq!(take(&main).unwrap().datagram, Some(batch("n1", 20)));

    queue.shared.state.lock().spread_until = SPREAD_FOR;
    assert!(take(&main).unwrap().wants_lanes);
    assert!(queue.send(batch("n1", 20)));
    let pieces = [&queued, &main, &queued].map(|outlet| take(outlet).unwrap());
    assert!(pieces.is_sorted_by(|one, next| one.sequence + 64 == next.sequence));
    let bytes = pieces.map(|piece| piece.datagram.unwrap().data.len());
    assert_eq!(bytes, [9_000, 9_000, 2_000]);

    drop(queue);
    assert_eq!(queued.next(Waker::noop()), Poll::Ready(None));
}

/// Returns a queue whose first batch had its echo after this time.
async fn with_round_trip(round_trip: Duration) -> (Queue, Queued) {
    let (mut queue, main) = Queue::new(&Budget::new(64 << 20));
    assert!(queue.send(batch("n1", 1)));
    let mark = take(&main).unwrap().mark;
    tokio::time::advance(round_trip).await;
    queue.shared.hear(MAIN, &echo(mark));
    (queue, main)
}

fn echo(echo: u64) -> RelayMessage {
    RelayMessage {
        echo,
        ..RelayMessage::default()
    }
}

#[tokio::test(start_paused = true)]
async fn a_backlog_asks_for_lanes_on_a_wan_but_not_on_a_lan() {
    for (round_trip_ms, expected) in [(1, false), (40, true)] {
        let (mut queue, main) = with_round_trip(Duration::from_millis(round_trip_ms)).await;
        assert!((0..10).all(|_| queue.send(batch("n1", 60))));
        let mut has_asked = false;
        for _ in 0..5 {
            tokio::time::advance(Duration::from_millis(100)).await;
            has_asked |= take(&main).unwrap().wants_lanes;
        }
        assert_eq!(has_asked, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn behind_a_proxy_the_backlog_waits_for_echoes_and_a_quiet_pair_overtakes_it() {
    let (mut queue, main) = with_round_trip(Duration::from_millis(40)).await;
    queue.declare_indirect();
    assert!(take(&main).unwrap().is_indirect);
    assert!((0..10).all(|_| queue.send(batch("bulk", 60))));
    let marks: Vec<u64> = std::iter::from_fn(|| Some(take(&main)?.mark)).collect();
    assert_eq!(marks, [61_000, 121_000, 181_000]);

    let marked = RelayMessage {
        mark: 7,
        ..RelayMessage::default()
    };
    queue.shared.hear(MAIN, &marked);
    assert_eq!([take(&main), take(&main)], [Some(echo(7)), None]);
    queue.shared.hear(MAIN, &echo(marks[2]));
    let quiet = batch(&apart_from_bulk(&queue), 1);
    assert!(queue.send(quiet.clone()));
    assert_eq!(take(&main).unwrap().datagram, Some(quiet));
}

#[tokio::test(start_paused = true)]
async fn behind_a_proxy_the_limit_holds_before_the_first_echo() {
    let (mut queue, main) = Queue::new(&Budget::new(64 << 20));
    queue.declare_indirect();
    assert!((0..10).all(|_| queue.send(batch("n1", 60))));
    let all = std::iter::from_fn(|| take(&main));
    assert_eq!(all.filter_map(|message| message.datagram).count(), 3);
}
