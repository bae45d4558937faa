//! A copy of the record stream on disk, from which a node that boots without its server fills the eBPF maps.
//!
//! The file is a log of the stream's messages, each behind its length and checksum. So a change costs one append, whatever the size
//! of the mesh, and no record is kept in memory. A power cut leaves a prefix, which is the state of an earlier revision. The log is
//! compacted whenever it has doubled. Only a thread of its own waits for the disk.
//!
//! A log with a gap would bring deleted policies back. After any failure it is therefore removed, until the next listing.
//!
//! The log never expires: a node that boots with it enforces what it would enforce had it kept running.

use std::collections::HashMap;
use std::fs::{self, File, OpenOptions};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, BufReader, Read, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use clustermesh_api::etcd::mvcc::KeyValue;
use clustermesh_api::etcd::mvcc::event::EventType;
use clustermesh_api::keys::{HEARTBEAT_KEY, SECRETS_PREFIX};
use clustermesh_api::limits::MAX_GRPC_CLIENT_RECV_BYTES;
use clustermesh_api::manifest::ManifestKind;
use clustermesh_conditions::catalogue::agent::RECORD_CACHE_FAILS;
use clustermesh_process::files::{PRIVATE, sync_directory_of, temporary_of};
use clustermesh_rpc::v1::agent_watch_response::Message;
use clustermesh_rpc::v1::{AgentWatchResponse, Listing, StreamStart};
use prost::Message as _;
use tracing::warn;

use crate::contract::findings::Findings;

const FILE: &str = "records.log";
/// Limit of the messages that wait for the disk.
const QUEUED_BYTES_MAX: usize = 64 << 20;
/// A log grows by at least this much between two compactions.
const GROWTH_BYTES_MIN: usize = 1 << 20;
/// Longest time for which a change stays unsynced. Policies are synced at once.
const SYNC_WITHIN: Duration = Duration::from_secs(5);
/// Time after a failure at which the cache asks for a listing.
const RENEWED_AFTER: Duration = Duration::from_secs(600);

/// The stream's end of the cache.
pub struct RecordCache {
    /// `None` stands for messages that were dropped.
    queue: Sender<Option<Message>>,
    queued_bytes: Arc<AtomicUsize>,
    has_gap: bool,
    /// Has a condition from a failure until the next complete listing.
    findings: Findings,
    failed_at: Option<Instant>,
}

impl RecordCache {
    /// Starts the writer. The log of the last run stays until a listing is complete.
    pub fn start(state_dir: &Path, findings: Findings) -> io::Result<Self> {
        let (queue, messages) = mpsc::channel();
        let queued_bytes = Arc::<AtomicUsize>::default();
        let (writer, queued) = (
            Writer::new(state_dir, findings.clone()),
            Arc::clone(&queued_bytes),
        );
        let thread = std::thread::Builder::new().name("record-cache".to_owned());
        thread.spawn(move || writer.run(&messages, &queued))?;
        Ok(Self {
            queue,
            queued_bytes,
            has_gap: false,
            findings,
            failed_at: None,
        })
    }

    /// Takes a message of the stream, without waiting.
    pub fn note(&mut self, response: &AgentWatchResponse) {
        let Some(message) = response.message.as_ref().and_then(worth_keeping) else {
            return;
        };
        let is_full = self.queued_bytes.load(Relaxed) > QUEUED_BYTES_MAX;
        let had_gap = std::mem::replace(&mut self.has_gap, is_full);
        // The writer ends only with this sender.
        if !is_full {
            self.queued_bytes.fetch_add(message.encoded_len(), Relaxed);
            let _ = self.queue.send(Some(message));
        } else if !had_gap {
            let _ = self.queue.send(None);
        }
    }

    /// True once in a while as long as the cache is missing.
    pub fn needs_listing(&mut self) -> bool {
        self.failed_at = self
            .findings
            .has(&RECORD_CACHE_FAILS)
            .then(|| self.failed_at.unwrap_or_else(Instant::now));
        self.failed_at
            .take_if(|at| at.elapsed() > RENEWED_AFTER)
            .is_some()
    }
}

/// Secrets never reach a node's disk. A drill must not begin again, and heartbeats would keep an idle disk busy.
fn worth_keeping(message: &Message) -> Option<Message> {
    let is_kept = |kv: &KeyValue| {
        let left_out = [SECRETS_PREFIX, HEARTBEAT_KEY, ManifestKind::Drill.prefix()];
        !left_out.iter().any(|of| kv.key.starts_with(of.as_bytes()))
    };
    match message {
        Message::Start(_) => Some(message.clone()),
        Message::Listing(listing) => {
            let mut listing = listing.clone();
            listing.kvs.retain(is_kept);
            Some(Message::Listing(listing))
        }
        Message::Events(all) => {
            let mut all = all.clone();
            all.events.retain(|of| of.kv.as_ref().is_some_and(is_kept));
            (!all.events.is_empty() || all.remote_identities.is_some())
                .then_some(Message::Events(all))
        }
        _ => None,
    }
}

/// The records of a message; `false` for deleted ones.
fn records(message: &Message) -> Vec<(&KeyValue, bool)> {
    match message {
        Message::Listing(listing) => listing.kvs.iter().map(|kv| (kv, true)).collect(),
        Message::Events(all) => {
            let events = all.events.iter();
            events
                .filter_map(|of| Some((of.kv.as_ref()?, of.r#type() == EventType::Put)))
                .collect()
        }
        _ => Vec::new(),
    }
}

/// Whether an earlier run has left a log.
pub fn exists(state_dir: &Path) -> bool {
    state_dir.join(FILE).exists()
}

/// Removes the log.
pub fn remove(state_dir: &Path) -> io::Result<()> {
    let path = state_dir.join(FILE);
    for path in [&path, &temporary_of(&path)] {
        match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// `None` at the end, and at a torn or damaged message.
fn read_message(file: &mut impl Read) -> Option<Message> {
    let mut head = [[0; 4]; 2];
    file.read_exact(head.as_flattened_mut()).ok()?;
    let [length, checksum] = head.map(u32::from_le_bytes);
    let mut bytes = vec![0; Some(length as usize).filter(|of| *of <= MAX_GRPC_CLIENT_RECV_BYTES)?];
    file.read_exact(&mut bytes).ok()?;
    let intact = (crc32c::crc32c(&bytes) == checksum).then_some(&bytes[..])?;
    AgentWatchResponse::decode(intact).ok()?.message
}

/// Returns the log's last state as the messages of one full listing. Their revision is 0, because it may be outdated.
pub fn listing(state_dir: &Path) -> io::Result<impl Iterator<Item = Message> + use<>> {
    let open = || File::open(state_dir.join(FILE)).map(BufReader::new);
    // 128 bits of a keyed hash stand for each key, at a fifth of the memory.
    let hashers = [RandomState::new(), RandomState::new()];
    let hash = move |kv: &KeyValue| hashers.each_ref().map(|of| of.hash_one(&kv.key));
    let (mut latest, mut count) = (HashMap::new(), 0_usize);
    let (mut start, mut is_complete) = (None::<StreamStart>, false);
    let mut file = open()?;
    while let Some(message) = read_message(&mut file) {
        for (place, (kv, is_put)) in records(&message).into_iter().enumerate() {
            match is_put {
                true => latest.insert(hash(kv), (count, place)),
                false => latest.remove(&hash(kv)),
            };
        }
        count += 1;
        match message {
            Message::Start(next) => {
                let lacks_remote_pods = start.as_ref().unwrap_or(&next).lacks_remote_pods;
                start = Some(StreamStart {
                    full_listing: true,
                    rolled_back: false,
                    lacks_remote_pods,
                    ..next
                });
            }
            Message::Events(events) if events.remote_identities.is_some() => {
                start = start.map(|start| StreamStart {
                    remote_identities: events.remote_identities,
                    ..start
                });
            }
            Message::Listing(listing) => is_complete |= listing.last,
            _ => {}
        }
    }
    let start = start.filter(|_| is_complete);
    let start = start.ok_or_else(|| io::Error::other(format!("{FILE} is damaged")))?;
    let mut file = open()?;
    let parts = (0..count).map_while(move |number| {
        let message = read_message(&mut file)?;
        let all = records(&message).into_iter().enumerate();
        let live = all.filter(|(place, (kv, _))| latest.get(&hash(kv)) == Some(&(number, *place)));
        let kvs = live.map(|(_, (kv, _))| kv.clone()).collect();
        Some(Listing {
            revision: 0,
            kvs,
            last: number + 1 == count,
            packed: Vec::new(),
        })
    });
    let parts = parts.filter(|part| part.last || !part.kvs.is_empty());
    Ok(std::iter::once(Message::Start(start)).chain(parts.map(Message::Listing)))
}

struct Writer {
    dir: PathBuf,
    /// `None` until a listing begins. It has a temporary name until that is complete.
    file: Option<File>,
    bytes: usize,
    /// `None` during a listing.
    compacted_at_bytes: Option<usize>,
    sync_at: Option<Instant>,
    findings: Findings,
}

impl Writer {
    fn new(dir: &Path, findings: Findings) -> Self {
        Self {
            dir: dir.to_owned(),
            file: None,
            bytes: 0,
            compacted_at_bytes: None,
            sync_at: None,
            findings,
        }
    }

    fn run(mut self, messages: &Receiver<Option<Message>>, queued_bytes: &AtomicUsize) {
        loop {
            let left = |at: Instant| at.saturating_duration_since(Instant::now());
            // Waiting messages come first, so a burst shares one sync.
            let done = match messages.recv_timeout(self.sync_at.map_or(Duration::MAX, left)) {
                Ok(Some(message)) => {
                    queued_bytes.fetch_sub(message.encoded_len(), Relaxed);
                    self.reopen_for(&message)
                        .and_then(|()| self.append(&message))
                        .and_then(|()| self.compact())
                }
                Ok(None) => Err(io::Error::other("the disk is too slow")),
                Err(RecvTimeoutError::Timeout) => {
                    self.sync_at = None;
                    self.file.as_ref().map_or(Ok(()), File::sync_data)
                }
                Err(RecvTimeoutError::Disconnected) => return,
            };
            if let Err(error) = done {
                (self.file, self.compacted_at_bytes) = (None, None);
                let cause = format!(
                    "cannot cache the records on disk, so a reboot would need the server: {error}"
                );
                self.findings.set(&RECORD_CACHE_FAILS, Some(cause));
                if let Err(error) = remove(&self.dir) {
                    warn!(%error, "cannot remove the outdated {FILE} from the state directory; remove it before a reboot");
                }
            }
        }
    }

    fn append(&mut self, message: &Message) -> io::Result<()> {
        let path = self.dir.join(FILE);
        if matches!(message, Message::Start(start) if start.full_listing) {
            let mut options = OpenOptions::new();
            options
                .write(true)
                .create(true)
                .truncate(true)
                .mode(PRIVATE);
            self.file = Some(options.open(temporary_of(&path))?);
            (self.bytes, self.compacted_at_bytes) = (0, None);
        }
        let Some(file) = &mut self.file else {
            return Ok(());
        };
        let mut body = Vec::new();
        message.encode(&mut body);
        let length = u32::try_from(body.len()).map_err(io::Error::other)?;
        let head = [length, crc32c::crc32c(&body)].map(u32::to_le_bytes);
        file.write_all(&[head.as_flattened(), &body].concat())?;
        self.bytes += size_of_val(&head) + body.len();
        match message {
            Message::Listing(listing) if listing.last => {
                file.sync_data()?;
                fs::rename(temporary_of(&path), &path)?;
                sync_directory_of(&path)?;
                self.compacted_at_bytes = Some(self.bytes + self.bytes.max(GROWTH_BYTES_MIN));
                self.findings.set(&RECORD_CACHE_FAILS, None);
            }
            Message::Events(_) if records(message).iter().any(|of| is_policy(of.0)) => {
                self.sync_at = Some(Instant::now());
            }
            _ => self.sync_at = self.sync_at.or(Some(Instant::now() + SYNC_WITHIN)),
        }
        Ok(())
    }

    /// A VM that reads from peers continues the last complete log, whose end may be torn.
    fn reopen_for(&mut self, message: &Message) -> io::Result<()> {
        let is_closed =
            self.compacted_at_bytes.is_none() && !self.findings.has(&RECORD_CACHE_FAILS);
        if is_closed && matches!(message, Message::Events(_)) {
            self.rewrite()?;
        }
        Ok(())
    }

    fn compact(&mut self) -> io::Result<()> {
        if self
            .compacted_at_bytes
            .is_some_and(|most| self.bytes > most)
        {
            self.rewrite()?;
        }
        Ok(())
    }

    fn rewrite(&mut self) -> io::Result<()> {
        listing(&self.dir)?.try_for_each(|message| self.append(&message))?;
        if self.compacted_at_bytes.is_none() {
            return Err(io::Error::other(format!("cannot read {FILE} to its end")));
        }
        Ok(())
    }
}

fn is_policy(kv: &KeyValue) -> bool {
    let kind = kv.key.split(|byte| *byte == b'/').nth(1);
    kind.is_some_and(|kind| kind.ends_with(b"policies"))
}

#[cfg(test)]
mod tests {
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
            queue.send(message).unwrap();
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
}
