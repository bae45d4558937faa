//! The history of events, with numbers that continue after a restart.
//!
//! The events themselves end with the process. But an export that lags behind then learns how many it has missed.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use clustermesh_api::runtime::{Batch, EncodedEvent, QueryRequest};
use clustermesh_process::files;
use clustermesh_runtime_core::filter::{FilterError, Filters};
use clustermesh_runtime_core::history::{Entry, History};
use futures_util::{Stream, stream};
use tokio::sync::watch;

pub struct Journal {
    history: watch::Sender<History>,
    /// Has the number of the next event.
    file: File,
    /// Events that the clients of streams were too slow for.
    missed: Arc<AtomicU64>,
}

impl Journal {
    pub fn open(path: &Path) -> io::Result<Self> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false);
        let (file, mut count) = (options.mode(files::PRIVATE).open(path)?, [0; 8]);
        if file.read_exact_at(&mut count, 0).is_err() {
            count = [0; 8];
            file.write_all_at(&count, 0)?;
        }
        Ok(Self {
            history: watch::Sender::new(History::after(u64::from_le_bytes(count))),
            file,
            missed: Arc::default(),
        })
    }

    pub fn push(&self, entries: Vec<Entry>) -> io::Result<()> {
        if entries.is_empty() {
            return Ok(());
        }
        // No client may get a number that the next run uses again.
        let end = self.history.borrow().end() + entries.len() as u64;
        self.file.write_all_at(&end.to_le_bytes(), 0)?;
        let push =
            |history: &mut History| entries.into_iter().for_each(|entry| history.push(entry));
        self.history.send_modify(push);
        Ok(())
    }

    /// Returns its counters with the names of their outcomes.
    pub fn counters(&self) -> [(&'static str, u64); 2] {
        [
            ("reported", self.history.borrow().end()),
            ("missed", self.missed.load(Ordering::Relaxed)),
        ]
    }

    /// Waits for an export's next events.
    pub async fn batch(&self, from: Option<u64>) -> Option<Batch> {
        let mut history = self.history.subscribe();
        loop {
            let batch = history.borrow_and_update().batch(from);
            if batch.is_some() {
                return batch;
            }
            history.changed().await.ok()?;
        }
    }

    pub fn query(
        &self,
        query: QueryRequest,
    ) -> Result<impl Stream<Item = EncodedEvent> + use<>, FilterError> {
        let filters = Filters::new(query.filters.unwrap_or_default())?;
        let history = self.history.subscribe();
        let cursor = history.borrow().start_of(&filters, query.last, query.since);
        let end = match query.follow {
            true => u64::MAX,
            false => history.borrow().end(),
        };
        let reader = Box::new((history, cursor, filters, Arc::clone(&self.missed)));
        Ok(stream::unfold(reader, move |mut reader| async move {
            let (history, cursor, filters, missed) = &mut *reader;
            loop {
                let next = history.borrow_and_update().next(cursor, end, filters);
                missed.fetch_add(std::mem::take(&mut cursor.missed), Ordering::Relaxed);
                match next {
                    Some(event) => return Some((event, reader)),
                    None if cursor.next >= end => return None,
                    None => history.changed().await.ok()?,
                }
            }
        }))
    }
}
