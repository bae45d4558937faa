use std::io::{Read as _, Write as _};
use std::path::PathBuf;

use futures_util::FutureExt as _;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::*;

type Changes = mpsc::UnboundedReceiver<(Change<String>, oneshot::Sender<()>)>;

fn agent(socket: &Path) -> (Feed<String>, mpsc::UnboundedReceiver<u32>, JoinHandle<()>) {
    let _ = std::fs::remove_file(socket);
    let listener = Listener::queueing("a feed", UnixListener::bind(socket).unwrap(), 4);
    let (feed, (sender, events)) = (Feed::default(), mpsc::unbounded_channel());
    let serving = feed
        .clone()
        .serve(listener, move |event| sender.send(event).unwrap_or(()));
    (feed, events, tokio::spawn(serving))
}

/// The part has applied a change when the test drops the sender that comes with it.
fn part(socket: PathBuf) -> (Changes, mpsc::Sender<u32>, JoinHandle<!>) {
    let ((sender, changes), (events, queued)) = (mpsc::unbounded_channel(), mpsc::channel(4));
    let apply = move |change| {
        let (done, wait) = oneshot::channel();
        sender.send((change, done)).unwrap();
        wait.map(drop)
    };
    let following = tokio::spawn(async move { follow(&socket, None, queued, apply).await });
    (changes, events, following)
}

fn entries(pairs: &[(&str, &str)]) -> Entries<String> {
    let entry = |(key, value): &(&str, &str)| (key.to_string(), value.to_string().into());
    pairs.iter().map(entry).collect()
}

#[tokio::test]
async fn a_change_is_confirmed_after_it_is_applied_and_only_differences_travel() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("feed");
    let (feed, mut events, _) = agent(&socket);
    let large = "line\n".repeat(200_000);
    assert!(
        !feed
            .publish(entries(&[("a", "1"), ("b", &large), ("c", "3")]))
            .await
    );
    let (mut changes, sender, following) = part(socket);
    assert_eq!(changes.recv().await.unwrap().0.entries["b"].value, large);
    feed.serving().wait_for(|serving| *serving).await.unwrap();

    let next = entries(&[("a", "2"), ("b", &large)]);
    let mut publishing = Box::pin(feed.publish(next.clone()));
    assert_eq!((&mut publishing).now_or_never(), None);
    let (change, done) = changes.recv().await.unwrap();
    assert_eq!(Vec::from_iter(change.changed), ["a", "c"]);
    assert!(*change.entries == next && !change.first);
    sender.send(7).await.unwrap();
    assert_eq!(events.recv().await, Some(7));
    assert_eq!((&mut publishing).now_or_never(), None);
    drop(done);
    assert!(publishing.await);

    following.abort();
    assert!(!feed.publish(Entries::new()).await);
    assert!(!*feed.serving().borrow());
}

#[tokio::test]
async fn a_part_keeps_its_entries_until_a_new_agent_publishes() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("feed");
    let (feed, _, serving) = agent(&socket);
    feed.publish(entries(&[("old", "1")])).await;
    let (mut changes, sender, _) = part(socket.clone());
    changes.recv().await.unwrap();
    serving.abort();
    serving.await.unwrap_err();

    let (feed, mut events, _) = agent(&socket);
    // An event may be lost with the old connection.
    let repeated = async { while sender.send(1).await.is_ok() {} };
    tokio::select! {
        _ = events.recv() => assert!(changes.is_empty()),
        () = repeated => panic!("the part has ended"),
    }
    let applied = async { changes.recv().await.unwrap().0 };
    let (confirmed, change) = tokio::join!(feed.publish(entries(&[("new", "2")])), applied);
    assert!(confirmed && change.first);
    assert_eq!(Vec::from_iter(change.changed), ["new", "old"]);
    assert_eq!(*change.entries, entries(&[("new", "2")]));
}

#[tokio::test]
async fn events_arrive_packed() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("feed");
    let ((sender, queued), path) = (mpsc::channel(1), socket.clone());
    let packing = Packing::<u32> {
        pack: |events| events.fill(2),
        urgent: Arc::default(),
    };
    tokio::spawn(async move {
        let apply = |_: Change<String>| async {};
        follow_packing(&path, None, queued, Some(packing), apply).await
    });
    let (_feed, mut events, _) = agent(&socket);
    sender.send(1).await.unwrap();
    assert_eq!(events.recv().await, Some(2));
}

#[tokio::test(start_paused = true)]
async fn an_urgent_event_ends_the_pause_even_behind_a_backlog() {
    const BACKLOG: usize = EVENTS_AT_ONCE_MAX + 1;
    let (stream, agent) = UnixStream::pair().unwrap();
    let mut agent = agent.into_std().unwrap();
    stream.writable().await.unwrap();
    let packing = Packing::<u32> {
        pack: |_| {},
        urgent: Arc::default(),
    };
    let (sender, mut events) = mpsc::channel(BACKLOG + 1);
    let (_confirm, confirmed) = mpsc::channel(1);
    let mut sending = pin!(send_replies(
        &stream,
        None,
        &mut events,
        Some(&packing),
        confirmed
    ));
    // The first event goes at once, and begins the pause.
    for (queued, is_urgent, expected) in
        [(1, false, 1), (BACKLOG, false, 0), (1, true, BACKLOG + 1)]
    {
        (0..queued).for_each(|_| sender.try_send(1).unwrap());
        if is_urgent {
            packing.urgent.notify_one();
        }
        let moment = Duration::from_millis(2);
        timeout(moment, &mut sending).await.unwrap_err();
        let mut bytes = Vec::new();
        let error = agent.read_to_end(&mut bytes).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
        assert_eq!(String::from_utf8(bytes).unwrap().lines().count(), expected);
    }
}

#[tokio::test]
async fn each_entry_arrives_with_its_own_descriptors() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("feed");
    let (feed, _, _) = agent(&socket);
    let mut all = entries(&[("a", ""), ("b", ""), ("c", "")]);
    for key in ["a", "c", "c"] {
        let (reader, mut writer) = io::pipe().unwrap();
        writer.write_all(key.as_bytes()).unwrap();
        all.get_mut(key)
            .unwrap()
            .descriptors
            .push(Arc::new(reader.into()));
    }
    feed.publish(all).await;
    let (change, _) = part(socket).0.recv().await.unwrap();
    let texts = change.entries.values().map(|entry| {
        let mut text = String::new();
        for descriptor in &entry.descriptors {
            let mut file = std::fs::File::from(descriptor.try_clone().unwrap());
            file.read_to_string(&mut text).unwrap();
        }
        text
    });
    assert_eq!(Vec::from_iter(texts), ["a", "", "cc"]);
}

#[tokio::test]
async fn a_draining_part_applies_changes_and_does_not_count_as_serving() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("feed");
    let (feed, _, serving) = agent(&socket);
    let (trigger, drain) = crate::drain();
    let (process, path) = (Tasks::clone(&drain), socket.clone());
    drop(drain);
    tokio::spawn(async move {
        let (_events, queued) = mpsc::channel::<u32>(1);
        follow(&path, Some(&process), queued, |_: Change<String>| async {}).await
    });
    feed.publish(entries(&[("a", "1")])).await;
    feed.serving().wait_for(|serving| *serving).await.unwrap();
    assert!(trigger.drain(Duration::from_secs(60)).await);
    feed.serving().wait_for(|serving| !serving).await.unwrap();
    assert!(feed.publish(entries(&[("a", "2")])).await);
    serving.abort();
    serving.await.unwrap_err();

    let (feed, _, _) = agent(&socket);
    let mut parts = feed.0.confirmed.subscribe();
    parts.wait_for(|parts| !parts.is_empty()).await.unwrap();
    assert!(feed.publish(entries(&[("a", "3")])).await);
    assert!(!*feed.serving().borrow());
}
