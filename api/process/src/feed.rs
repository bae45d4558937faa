//! How the agent configures the node's other processes, its *parts*, over a Unix socket.
//!
//! The agent publishes a map of entries through a [`Feed`]. A part runs [`follow`]: it applies each change, confirms it, and
//! sends events back. A part keeps its entries while the agent is down. Several may be connected, as during an upgrade.

mod frames;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tracing::{info, warn};

use crate::{Backoff, LastFault, Listener, Tasks};
use frames::{Reader, Writer};

/// A part that takes longer for one change is disconnected, so that it cannot hold the node's revision back for ever.
const CONFIRM_WITHIN: Duration = Duration::from_secs(60);
/// Limit of events in one write.
const EVENTS_AT_ONCE_MAX: usize = 256;
/// Pause after a write with fewer events. Otherwise each request of a proxy would wake two threads.
const EVENTS_GATHER_FOR: Duration = Duration::from_millis(10);
/// The same while events are packed. Then the wake-ups, with their cold caches, cost as much as a hundred events.
const PACKED_GATHER_FOR: Duration = Duration::from_millis(25);

/// One value, with the file descriptors that belong to it.
#[derive(Clone, Debug)]
pub struct Entry<V> {
    /// Travels as JSON. It may only gain fields, because agent and part are upgraded one after the other.
    pub value: V,
    /// At most 16. The entry is sent again if one of them is another `Arc` than before.
    pub descriptors: Vec<Arc<OwnedFd>>,
}

impl<V> From<V> for Entry<V> {
    fn from(value: V) -> Self {
        Self {
            value,
            descriptors: Vec::new(),
        }
    }
}

impl<V: PartialEq> PartialEq for Entry<V> {
    fn eq(&self, other: &Self) -> bool {
        let (own, others) = (self.descriptors.iter(), other.descriptors.iter());
        self.value == other.value && own.map(Arc::as_ptr).eq(others.map(Arc::as_ptr))
    }
}

/// Everything that a part must know, by key.
pub type Entries<V> = BTreeMap<String, Entry<V>>;

#[derive(Serialize, Deserialize)]
enum Order<V> {
    Put {
        key: String,
        value: V,
        descriptors: usize,
    },
    Delete(String),
    /// Ends a change. The first change of a connection has all entries.
    Commit,
}

#[derive(Serialize, Deserialize)]
enum Reply<E> {
    Applied,
    Event(E),
    /// The part takes no new work. It still applies changes.
    Draining,
}

/// The agent's side. Clones share it.
pub struct Feed<V>(Arc<Shared<V>>);

struct Shared<V> {
    /// The generation, and its entries. Generation 0 is never sent, so a restarted agent deletes nothing too early.
    published: watch::Sender<(u64, Arc<Entries<V>>)>,
    /// By the numbers of the connections.
    confirmed: watch::Sender<BTreeMap<u64, Progress>>,
    serving: watch::Sender<bool>,
}

#[derive(Default)]
struct Progress {
    /// The generation that the part has confirmed.
    reached: u64,
    is_draining: bool,
}

impl<V> Clone for Feed<V> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<V> Default for Feed<V> {
    fn default() -> Self {
        Self(Arc::new(Shared {
            published: watch::Sender::default(),
            confirmed: watch::Sender::default(),
            serving: watch::Sender::default(),
        }))
    }
}

impl<V: Serialize + PartialEq + Send + Sync + 'static> Feed<V> {
    /// Replaces the entries, and waits until each connected part has applied them. Returns false if there is none.
    pub async fn publish(&self, entries: Entries<V>) -> bool {
        let mut wanted = 0;
        self.0.published.send_if_modified(|(generation, known)| {
            let changed = *generation == 0 || **known != entries;
            if changed {
                (*generation, *known) = (*generation + 1, Arc::new(entries));
            }
            wanted = *generation;
            changed
        });
        let mut confirmed = self.0.confirmed.subscribe();
        let all = confirmed.wait_for(|parts| parts.values().all(|of| of.reached >= wanted));
        all.await.is_ok_and(|parts| !parts.is_empty())
    }

    /// Whether a part is connected, has applied entries, and does not drain.
    #[must_use]
    pub fn serving(&self) -> watch::Receiver<bool> {
        self.0.serving.subscribe()
    }

    /// Serves the parts that connect, for ever. `on_event` must not block.
    pub async fn serve<E: DeserializeOwned + Send + 'static>(
        self,
        listener: Listener<UnixListener>,
        on_event: impl Fn(E) + Send + Sync + 'static,
    ) {
        let on_event = Arc::new(on_event);
        let mut last_id = 0;
        let connection = |stream, _| {
            last_id += 1;
            let (part, on_event) = (Part(self.clone(), last_id), Arc::clone(&on_event));
            async move {
                let Err(error) = part.feed(&stream, &*on_event).await;
                info!(%error, "a part has disconnected; it gets all entries when it returns");
            }
        };
        listener.serve_until_dropped(connection).await;
    }
}

/// One connection, by its number.
struct Part<V>(Feed<V>, u64);

impl<V> Part<V> {
    fn note(&self, change: impl FnOnce(&mut Progress)) {
        self.change_all(|parts| change(parts.entry(self.1).or_default()));
    }

    fn change_all(&self, change: impl FnOnce(&mut BTreeMap<u64, Progress>)) {
        let shared = &self.0.0;
        shared.confirmed.send_modify(|parts| {
            change(parts);
            let serving = parts.values().any(|of| of.reached > 0 && !of.is_draining);
            let differs = |known: &mut bool| std::mem::replace(known, serving) != serving;
            shared.serving.send_if_modified(differs);
        });
    }
}

impl<V> Drop for Part<V> {
    fn drop(&mut self) {
        self.change_all(|parts| parts.retain(|number, _| *number != self.1));
    }
}

impl<V: Serialize + PartialEq> Part<V> {
    async fn feed<E: DeserializeOwned>(
        &self,
        stream: &UnixStream,
        on_event: &impl Fn(E),
    ) -> io::Result<!> {
        self.note(|new| new.reached = 0);
        let applied = Notify::new();
        let read = async {
            let mut reader = Reader::new(stream);
            loop {
                match reader.next().await? {
                    Reply::Applied => applied.notify_one(),
                    Reply::Event(event) => on_event(event),
                    Reply::Draining => self.note(|of| of.is_draining = true),
                }
            }
        };
        let write = async {
            let mut published = self.0.0.published.subscribe();
            let mut sent: (u64, Arc<Entries<V>>) = Default::default();
            loop {
                let newer = published.wait_for(|(generation, _)| *generation > sent.0);
                let next = newer.await.map_err(io::Error::other)?.clone();
                let change = async {
                    send_change(stream, &sent.1, &next.1).await?;
                    applied.notified().await;
                    io::Result::Ok(())
                };
                timeout(CONFIRM_WITHIN, change).await??;
                self.note(|of| of.reached = next.0);
                sent = next;
            }
        };
        tokio::select! {
            ended = read => ended,
            ended = write => ended,
        }
    }
}

async fn send_change<V: Serialize + PartialEq>(
    stream: &UnixStream,
    old: &Entries<V>,
    new: &Entries<V>,
) -> io::Result<()> {
    let mut writer = Writer::new(stream);
    for key in old.keys().filter(|key| !new.contains_key(*key)) {
        writer.push(&Order::<&V>::Delete(key.clone()))?;
    }
    for (key, entry) in new {
        if old.get(key) == Some(entry) {
            continue;
        }
        writer.push(&Order::Put {
            key: key.clone(),
            value: &entry.value,
            descriptors: entry.descriptors.len(),
        })?;
        if !entry.descriptors.is_empty() {
            writer.flush(&entry.descriptors).await?;
        }
    }
    writer.push(&Order::<&V>::Commit)?;
    writer.flush(&[]).await
}

/// A change, as a part gets it.
#[derive(Debug)]
pub struct Change<V> {
    /// All entries, after the change.
    pub entries: Arc<Entries<V>>,
    /// The keys that are new, changed or gone.
    pub changed: BTreeSet<String>,
    /// This is the first change from a newly connected agent. It counts all keys as changed, and the agent knows no
    /// earlier event.
    pub first: bool,
}

/// The part's side: connects to `socket` again and again, and calls `apply` for each change. The agent takes the end of
/// that call as confirmation. `events` fills up while the agent is down, so send to it with `try_send` and count the losses.
///
/// A part that follows during its drain passes its `process`, so that the agent no longer counts it as serving.
pub async fn follow<V, E, F>(
    socket: &Path,
    process: Option<&Tasks>,
    events: mpsc::Receiver<E>,
    apply: impl FnMut(Change<V>) -> F,
) -> !
where
    V: DeserializeOwned + Clone,
    E: Serialize,
    F: Future<Output = ()>,
{
    follow_packing(socket, process, events, None, apply).await
}

/// A shorter form of events.
pub struct Packing<E> {
    /// Rewrites the events of one write.
    pub pack: fn(&mut Vec<E>),
    /// Packed events wait longer for their write. Notify this after queueing an event that must not wait.
    pub urgent: Arc<Notify>,
}

/// Like [`follow`]. Events wait in their plain form, and those of one write are packed together.
pub async fn follow_packing<V, E, F>(
    socket: &Path,
    process: Option<&Tasks>,
    mut events: mpsc::Receiver<E>,
    packing: Option<Packing<E>>,
    mut apply: impl FnMut(Change<V>) -> F,
) -> !
where
    V: DeserializeOwned + Clone,
    E: Serialize,
    F: Future<Output = ()>,
{
    let mut entries = Arc::default();
    let mut backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));
    let mut last = LastFault::default();
    loop {
        let started = Instant::now();
        let Err(error) = async {
            let stream = UnixStream::connect(socket).await?;
            let (confirm, confirmed) = mpsc::channel(1);
            tokio::select! {
                ended = receive_changes(&stream, &mut entries, &mut apply, confirm) => ended,
                ended = send_replies(&stream, process, &mut events, packing.as_ref(), confirmed) => ended,
            }
        }
        .await;
        if last.raise(&error) {
            let socket = socket.display();
            warn!(%error, %socket, "no connection to the agent; keeping the configuration and retrying");
        }
        backoff.reset_if_stable(started.elapsed());
        tokio::time::sleep(backoff.pause()).await;
    }
}

async fn receive_changes<V: DeserializeOwned + Clone, F: Future<Output = ()>>(
    stream: &UnixStream,
    entries: &mut Arc<Entries<V>>,
    apply: &mut impl FnMut(Change<V>) -> F,
    confirm: mpsc::Sender<()>,
) -> io::Result<!> {
    let mut reader = Reader::new(stream);
    let mut first = true;
    // Nothing takes effect before the commit, because the agent may end in the middle of a change.
    let mut pending: BTreeMap<_, _> = entries.keys().map(|key| (key.clone(), None)).collect();
    loop {
        match reader.next().await? {
            Order::Put {
                key,
                value,
                descriptors,
            } => {
                let descriptors = reader.descriptors(descriptors)?;
                // A parsed list has room for four elements or more. Its clone has no spare room.
                let value = V::clone(&value);
                pending.insert(key, Some(Entry { value, descriptors }));
            }
            Order::Delete(key) => drop(pending.insert(key, None)),
            Order::Commit => {
                let changed = pending.keys().cloned().collect();
                let known = Arc::make_mut(entries);
                for (key, entry) in std::mem::take(&mut pending) {
                    match entry {
                        Some(entry) => known.insert(key, entry),
                        None => known.remove(&key),
                    };
                }
                let change = Change {
                    entries: Arc::clone(entries),
                    changed,
                    first: std::mem::take(&mut first),
                };
                apply(change).await;
                confirm.send(()).await.map_err(io::Error::other)?;
            }
        }
    }
}

/// Ends only with the reading side: an error here would cancel `apply` halfway.
async fn send_replies<E: Serialize>(
    stream: &UnixStream,
    process: Option<&Tasks>,
    events: &mut mpsc::Receiver<E>,
    packing: Option<&Packing<E>>,
    mut confirmed: mpsc::Receiver<()>,
) -> io::Result<!> {
    let mut writer = Writer::new(stream);
    let mut batch = Vec::new();
    let mut draining = pin!(async {
        match process {
            Some(process) => process.draining().await,
            None => std::future::pending().await,
        }
    });
    let mut has_told = false;
    let connected_at = Instant::now();
    let mut gathered_at = connected_at;
    loop {
        let gathered = async {
            if let Some(packing) = packing {
                let _ = timeout_at(gathered_at, packing.urgent.notified()).await;
            } else {
                sleep_until(gathered_at).await;
            }
            events.recv_many(&mut batch, EVENTS_AT_ONCE_MAX).await
        };
        let last = tokio::select! {
            // A new agent must hear of the drain before the first confirmation.
            biased;
            () = &mut draining, if !has_told => {
                has_told = true;
                Some(Reply::Draining)
            }
            Some(()) = confirmed.recv() => Some(Reply::Applied),
            1.. = gathered => None,
            else => break,
        };
        // The events that a change has caused go before its confirmation, unless there is a backlog.
        let room = EVENTS_AT_ONCE_MAX - batch.len();
        batch.extend(std::iter::from_fn(|| events.try_recv().ok()).take(room));
        if batch.len() < EVENTS_AT_ONCE_MAX {
            let pause = packing.map_or(EVENTS_GATHER_FOR, |_| PACKED_GATHER_FOR);
            gathered_at = Instant::now() + pause;
        } else {
            // The urgent event that has ended a pause may be further back.
            gathered_at = connected_at;
        }
        if let Some(packing) = packing {
            (packing.pack)(&mut batch);
        }
        for reply in batch.drain(..).map(Reply::Event).chain(last) {
            if let Err(error) = writer.push(&reply) {
                warn!(%error, "dropped an event that cannot be sent to the agent");
            }
        }
        if writer.flush(&[]).await.is_err() {
            break;
        }
    }
    drop(confirmed);
    std::future::pending().await
}
