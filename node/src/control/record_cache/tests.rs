use std::collections::BTreeMap;

use clustermesh_api::etcd::mvcc::Event;
use clustermesh_rpc::v1::Events;

use super::*;

fn begin() -> [Message; 2] {
    let start = StreamStart {
        full_listing: true,
        ..StreamStart::default()
    };
    [
        Message::Start(start),
        Message::Listing(Listing {
            last: true,
            ..Listing::default()
        }),
    ]
}

/// A value of so many bytes; 0 deletes the key.
fn change(key: &str, bytes: usize) -> Message {
    let kv = KeyValue {
        key: key.to_owned().into(),
        value: vec![7; bytes].into(),
        ..KeyValue::default()
    };
    let kind = if bytes == 0 {
        EventType::Delete
    } else {
        EventType::Put
    };
    let events = vec![Event {
        r#type: kind.into(),
        kv: Some(kv),
        prev_kv: None,
    }];
    Message::Events(Events {
        revision: 9,
        events,
        remote_identities: None,
    })
}

fn written(dir: &Path, messages: impl IntoIterator<Item = Option<Message>>) {
    let (queue, queued) = mpsc::channel();
    for message in messages {
        queue
            .send(message.map_or(Request::Gap, Request::Append))
            .unwrap();
    }
    drop(queue);
    let inputs = crate::contract::inputs::Inputs::new(Default::default());
    Writer::new(dir, Findings::new(&inputs)).run(&queued, &AtomicUsize::new(usize::MAX));
}

fn state(dir: &Path) -> Option<BTreeMap<String, usize>> {
    let all: Vec<Message> = listing(dir).ok()?.collect();
    assert!(matches!(all.last(), Some(Message::Listing(part)) if part.last));
    let kvs = all.iter().flat_map(records);
    Some(
        kvs.map(|(kv, _)| (String::from_utf8_lossy(&kv.key).into(), kv.value.len()))
            .collect(),
    )
}

#[test]
fn churn_leaves_the_last_state_in_a_bounded_file() {
    let dir = tempfile::tempdir().unwrap();
    let changes =
        (0..1_000_usize).map(|step| (format!("k{}", step % 17), step % 5 * (2_000 + step)));
    let messages = changes.clone().map(|(key, bytes)| change(&key, bytes));
    written(dir.path(), begin().into_iter().chain(messages).map(Some));
    let mut expected = BTreeMap::new();
    expected.extend(changes);
    expected.retain(|_, bytes| *bytes > 0);
    assert_eq!(state(dir.path()), Some(expected));
    assert!(fs::read(dir.path().join(FILE)).unwrap().len() < 2 * GROWTH_BYTES_MIN);
}

#[test]
fn a_torn_or_damaged_log_gives_an_earlier_state_or_none() {
    let dir = tempfile::tempdir().unwrap();
    let changes = [change("a", 1), change("a", 2), change("a", 3)];
    written(dir.path(), begin().into_iter().chain(changes).map(Some));
    let whole = fs::read(dir.path().join(FILE)).unwrap();
    let mut seen = Vec::new();
    for at in 0..whole.len() {
        let mut damaged = whole.clone();
        damaged[at] ^= 0x10;
        for bytes in [&whole[..at], &damaged[..]] {
            fs::write(dir.path().join(FILE), bytes).unwrap();
            seen.push(state(dir.path()).map(|all| all.into_values().sum::<usize>()));
        }
    }
    seen.dedup();
    assert_eq!(seen, [None, Some(0), Some(1), Some(2)]);
}

#[test]
fn a_broken_listing_keeps_the_log_and_a_gap_removes_it() {
    let dir = tempfile::tempdir().unwrap();
    let [start, end] = begin().map(Some);
    written(
        dir.path(),
        [
            start.clone(),
            end.clone(),
            Some(change("a", 1)),
            start.clone(),
        ],
    );
    assert_eq!(state(dir.path()).unwrap().len(), 1);
    written(dir.path(), [start, end, None, Some(change("a", 1))]);
    assert_eq!(state(dir.path()), None);
}

#[test]
fn a_later_run_continues_the_log() {
    let dir = tempfile::tempdir().unwrap();
    written(
        dir.path(),
        begin().into_iter().chain([change("a", 1)]).map(Some),
    );
    written(dir.path(), [Some(change("b", 2))]);
    let expected = [("a".to_owned(), 1), ("b".to_owned(), 2)];
    assert_eq!(state(dir.path()), Some(expected.into()));
}

/// Starts a run, and waits until the log has these messages.
async fn run_with(dir: &Path, messages: impl IntoIterator<Item = Message>) -> RecordCache {
    let inputs = crate::contract::inputs::Inputs::new(Default::default());
    let mut cache = RecordCache::start(dir, dir, Findings::new(&inputs)).unwrap();
    for message in messages.into_iter().map(Some) {
        cache.note(&AgentWatchResponse { message });
    }
    cache.flusher().flush().await;
    cache
}

#[tokio::test]
async fn a_log_that_is_older_than_the_kernel_is_replayed_only_into_empty_maps() {
    let dir = tempfile::tempdir().unwrap();
    let (dir, log) = (dir.path(), dir.path().join(FILE));
    run_with(dir, begin().into_iter().chain([change("a", 1)])).await;
    let older = fs::read(&log).unwrap();
    // The last message makes the log compact itself.
    run_with(dir, [change("a", 0), change("b", 2 * GROWTH_BYTES_MIN)]).await;
    let next = run_with(dir, []).await;
    assert!(next.replay(true).is_ok());

    fs::write(&log, [&older[..], b"torn"].concat()).unwrap();
    assert!(next.replay(true).is_err());
    assert!(next.replay(false).is_ok());
    assert!(next.replay(true).is_ok(), "the maps now have that log");

    // An earlier release has left no mark.
    fs::remove_file(dir.join(MARK_FILE)).unwrap();
    let upgraded = run_with(dir, []).await;
    assert!(upgraded.replay(true).is_err());
    fs::write(&log, older).unwrap();
    assert!(upgraded.replay(true).is_ok());
}

#[test]
fn secrets_stay_off_the_disk() {
    let secret = change(&format!("{SECRETS_PREFIX}key"), 1);
    assert_eq!(worth_keeping(&secret), None);
    let [start, _] = begin();
    assert!(worth_keeping(&start).is_some());
    let kvs = vec![records(&secret)[0].0.clone()];
    let listed = worth_keeping(&Message::Listing(Listing {
        kvs,
        ..Listing::default()
    }));
    assert!(records(&listed.unwrap()).is_empty());
}
