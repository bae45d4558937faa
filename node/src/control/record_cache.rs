//! A copy of the record stream on disk, from which an agent takes its records when it has none and no server answers.
//!
//! The file is a log of the stream's messages, each behind its length and checksum. So a change costs one append, whatever the size
//! of the mesh, and no record is kept in memory. A power cut leaves a prefix, which is the state of an earlier revision. The log is
//! compacted whenever it has doubled. Only a thread of its own waits for the disk.
//!
//! A log with a gap would bring deleted policies back. After any failure it is therefore removed, until the next listing.
//!
//! The log never expires: a node that boots with it enforces what it would enforce had it kept running.
//!
//! The kernel can be ahead of the log, if the agent was killed before an append, or if the log is damaged. So the changes are
//! numbered in their field `revision`, and the number of the last one is written to the run directory before the kernel gets it.
//! That directory is in memory, and lives as long as the eBPF maps do.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::{self, File, OpenOptions};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, BufReader, Read, Seek as _, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use clustermesh_api::etcd::mvcc::KeyValue;
use clustermesh_api::etcd::mvcc::event::EventType;
use clustermesh_api::keys::{HEARTBEAT_KEY, RecordKey, SECRETS_PREFIX};
use clustermesh_api::limits::MAX_GRPC_CLIENT_RECV_BYTES;
use clustermesh_api::manifest::ManifestKind;
use clustermesh_conditions::catalogue::agent::RECORD_CACHE_FAILS;
use clustermesh_process::files::{PRIVATE, sync_directory_of, temporary_of};
use clustermesh_rpc::v1::agent_watch_response::Message;
use clustermesh_rpc::v1::{AgentWatchResponse, Listing, StreamStart, Watermarks};
use prost::Message as _;
use tokio::sync::oneshot;
use tracing::warn;

use crate::contract::findings::Findings;

const FILE: &str = "records.log";
/// The number of the last change that the kernel may have, in the run directory.
const MARK_FILE: &str = "records.mark";
/// Limit of the messages that wait for the disk.
const QUEUED_BYTES_MAX: usize = 64 << 20;
/// A log grows by at least this much between two compactions.
const GROWTH_BYTES_MIN: usize = 1 << 20;
/// Longest time for which a change stays unsynced. Those that [`is_urgent`] names are synced at once.
const SYNC_WITHIN: Duration = Duration::from_secs(5);
/// Time after a failure at which the cache asks for a listing.
const RENEWED_AFTER: Duration = Duration::from_secs(600);

enum Request {
    Append(Message),
    /// Messages were dropped.
    Gap,
    /// The writer drops this once the urgent changes before it are durable, or the log is removed.
    Flush(oneshot::Sender<()>),
}

/// Waits for the cache's disk.
#[derive(Clone)]
pub struct Flusher(Sender<Request>);

impl Flusher {
    /// Waits until the log has all messages so far, and no power cut can undo the urgent ones.
    pub async fn flush(&self) {
        let (done, flushed) = oneshot::channel();
        let _ = self.0.send(Request::Flush(done));
        let _ = flushed.await;
    }
}

/// The stream's end of the cache.
pub struct RecordCache {
    dir: PathBuf,
    queue: Sender<Request>,
    queued_bytes: Arc<AtomicUsize>,
    has_gap: bool,
    /// The peers of which the log has a watermark from this stream.
    synced: HashSet<String>,
    mark: File,
    /// The number of the last change. Each run begins at a random one, so that no older log ends with the same.
    number: i64,
    /// Has a condition from a failure until the next complete listing.
    findings: Findings,
    failed_at: Option<Instant>,
}

impl RecordCache {
    /// Starts the writer. The log of the last run stays until a listing is complete.
    pub fn start(state_dir: &Path, run_dir: &Path, findings: Findings) -> io::Result<Self> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).mode(PRIVATE);
        let mark = options.open(run_dir.join(MARK_FILE))?;
        let (queue, messages) = mpsc::channel();
        let queued_bytes = Arc::<AtomicUsize>::default();
        let (writer, queued) = (
            Writer::new(state_dir, findings.clone()),
            Arc::clone(&queued_bytes),
        );
        let thread = std::thread::Builder::new().name("record-cache".to_owned());
        thread.spawn(move || writer.run(&messages, &queued))?;
        Ok(Self {
            dir: state_dir.to_owned(),
            queue,
            queued_bytes,
            has_gap: false,
            synced: HashSet::new(),
            mark,
            number: rand::random_range(0..i64::MAX / 2),
            findings,
            failed_at: None,
        })
    }

    pub fn flusher(&self) -> Flusher {
        Flusher(self.queue.clone())
    }

    /// Takes a message of the stream before the kernel gets it, without waiting.
    pub fn note(&mut self, response: &AgentWatchResponse) {
        let Some(mut message) = response.message.as_ref().and_then(worth_keeping) else {
            return;
        };
        // A peer's first watermark shows that its records are complete. Without it, the model would keep that peer's dead backends.
        if let Message::Watermarks(all) = &mut message {
            all.watermarks
                .retain(|of| self.synced.insert(of.cluster.clone()));
            if all.watermarks.is_empty() {
                return;
            }
        } else if matches!(message, Message::Start(_)) {
            self.synced.clear();
        }
        let mut is_dropped = self.queued_bytes.load(Relaxed) > QUEUED_BYTES_MAX;
        if let Some(number) = number_of(&mut message) {
            self.number += 1;
            *number = self.number;
            is_dropped |= self.set_mark(self.number).is_err();
        }
        let had_gap = std::mem::replace(&mut self.has_gap, is_dropped);
        // The writer outlives this sender.
        if !is_dropped {
            self.queued_bytes.fetch_add(message.encoded_len(), Relaxed);
            let _ = self.queue.send(Request::Append(message));
        } else if !had_gap {
            let _ = self.queue.send(Request::Gap);
        }
    }

    fn set_mark(&self, number: i64) -> io::Result<()> {
        self.mark.write_all_at(&number.to_le_bytes(), 0)
    }

    /// Returns the [`listing`] for the kernel. It fails if the kernel `has_entries` that are newer, because it would undo them.
    pub fn replay(&self, has_entries: bool) -> io::Result<impl Iterator<Item = Message> + use<>> {
        let (end, messages) = read(&self.dir)?;
        let mut mark = [0; 8];
        let is_current = match self.mark.read_exact_at(&mut mark, 0) {
            Ok(()) => i64::from_le_bytes(mark) == end.number,
            // Earlier releases wrote no mark.
            Err(_) => end.is_intact,
        };
        if has_entries && !is_current {
            return Err(io::Error::other(format!(
                "{FILE} is older than the eBPF maps"
            )));
        }
        self.set_mark(end.number)?;
        Ok(messages)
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
        Message::Start(_) | Message::Watermarks(_) => Some(message.clone()),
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

/// The number of a message that changes the kernel.
fn number_of(message: &mut Message) -> Option<&mut i64> {
    match message {
        Message::Listing(listing) if listing.last => Some(&mut listing.revision),
        Message::Events(events) => Some(&mut events.revision),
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

/// Removes the log and its mark.
pub fn uninstall(state_dir: &Path, run_dir: &Path) -> io::Result<()> {
    remove(state_dir).and_then(|()| remove_file(&run_dir.join(MARK_FILE)))
}

fn remove(state_dir: &Path) -> io::Result<()> {
    let path = state_dir.join(FILE);
    remove_file(&path)?;
    remove_file(&temporary_of(&path))?;
    sync_directory_of(&path)
}

/// Removes a file if it exists.
pub(super) fn remove_file(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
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
    Ok(read(state_dir)?.1)
}

/// The end of the log's readable part.
#[derive(Default)]
struct End {
    /// The number of the last change.
    number: i64,
    /// True if no torn or damaged message follows.
    is_intact: bool,
}

fn read(state_dir: &Path) -> io::Result<(End, impl Iterator<Item = Message> + use<>)> {
    let open = || File::open(state_dir.join(FILE)).map(BufReader::new);
    // 128 bits of a keyed hash stand for each key, at a fifth of the memory.
    let hashers = [RandomState::new(), RandomState::new()];
    let hash = move |kv: &KeyValue| hashers.each_ref().map(|of| of.hash_one(&kv.key));
    let (mut latest, mut count) = (HashMap::new(), 0_usize);
    let (mut start, mut is_complete) = (None::<StreamStart>, false);
    let mut synced = BTreeMap::new();
    let (mut file, mut end) = (open()?, End::default());
    let length = file.get_ref().metadata()?.len();
    while let Some(mut message) = read_message(&mut file) {
        end = End {
            number: number_of(&mut message).map_or(end.number, |of| *of),
            is_intact: file.stream_position()? >= length,
        };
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
            Message::Watermarks(all) => synced.extend(
                all.watermarks
                    .into_iter()
                    .map(|of| (of.cluster.clone(), of)),
            ),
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
    synced.retain(|cluster, _| start.peers.contains(cluster));
    let watermarks = Vec::from_iter(synced.into_values());
    let synced = (!watermarks.is_empty()).then_some(Message::Watermarks(Watermarks { watermarks }));
    let messages = std::iter::once(Message::Start(start)).chain(parts.map(Message::Listing));
    Ok((end, messages.chain(synced)))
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

    fn run(mut self, messages: &Receiver<Request>, queued_bytes: &AtomicUsize) {
        loop {
            let left = |at: Instant| at.saturating_duration_since(Instant::now());
            // A flush that fails ends only after the log is removed.
            let _waiting;
            // Waiting messages come first, so a burst shares one sync.
            let done = match messages.recv_timeout(self.sync_at.map_or(Duration::MAX, left)) {
                Ok(Request::Append(message)) => {
                    queued_bytes.fetch_sub(message.encoded_len(), Relaxed);
                    self.reopen_for(&message)
                        .and_then(|()| self.append(&message))
                        .and_then(|()| self.compact())
                }
                Ok(Request::Gap) => Err(io::Error::other(
                    "the disk is too slow, or the run directory is full",
                )),
                Ok(Request::Flush(done)) => {
                    _waiting = done;
                    self.sync_if_due()
                }
                Err(RecvTimeoutError::Timeout) => self.sync_if_due(),
                Err(RecvTimeoutError::Disconnected) => return,
            };
            if let Err(error) = done {
                (self.file, self.compacted_at_bytes) = (None, None);
                let cause = format!(
                    "cannot cache the records on disk, so the agent's next start would need the server: {error}"
                );
                self.findings.set(&RECORD_CACHE_FAILS, Some(cause));
                if let Err(error) = remove(&self.dir) {
                    warn!(%error, "cannot remove the outdated {FILE} from the state directory; remove it before a reboot");
                }
            }
        }
    }

    fn sync_if_due(&mut self) -> io::Result<()> {
        let due = self.sync_at.take_if(|at| *at <= Instant::now());
        due.and(self.file.as_ref()).map_or(Ok(()), File::sync_data)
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
            Message::Events(_) if records(message).into_iter().any(is_urgent) => {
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
        let (end, messages) = read(&self.dir)?;
        for mut message in messages {
            if let Some(number) = number_of(&mut message) {
                *number = end.number;
            }
            self.append(&message)?;
        }
        if self.compacted_at_bytes.is_none() {
            return Err(io::Error::other(format!("cannot read {FILE} to its end")));
        }
        Ok(())
    }
}

/// Whether an operator may rely on a change: one of a manifest, or the removal of a node or a peer. Addresses and backends
/// change too often for a sync each.
fn is_urgent((kv, is_put): (&KeyValue, bool)) -> bool {
    match RecordKey::parse(&kv.key) {
        Ok(RecordKey::Manifest { .. }) => true,
        Ok(RecordKey::Node { .. } | RecordKey::ClusterConfig { .. }) => !is_put,
        _ => false,
    }
}

#[cfg(test)]
mod tests;
