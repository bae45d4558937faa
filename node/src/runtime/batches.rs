//! The source of an export of process events. It stores its place only after a delivery, so a restart of the agent loses nothing.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, anyhow};
use clustermesh_api::runtime::event_export_client::EventExportClient;
use clustermesh_api::runtime::{API_SOCKET, Batch, ReadBatchRequest};
use clustermesh_client::local;
use clustermesh_process::files;
use clustermesh_process::step::{Purpose, Step};
use clustermesh_runtime_core::filter::Filters;
use tokio::time::sleep;
use tonic::transport::Channel;

use super::config::Runtime;
use crate::base::config::Config;

/// Pause before an export connects again.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The destination of an export.
#[derive(Clone, Copy, Debug)]
pub enum Sink {
    File,
    Otlp,
    Stdout,
}

impl Sink {
    /// Returns the file with its place. That lies beside the node's count of events, so a reboot resets both.
    pub(super) fn place(self, config: &Config) -> PathBuf {
        config.run_dir.join(match self {
            Self::File => "runtime-export-file",
            Self::Stdout => "runtime-export-stdout",
            Self::Otlp => "runtime-export-otlp",
        })
    }
}

pub struct Batches {
    socket: PathBuf,
    filters: Filters,
    client: Option<EventExportClient<Channel>>,
    /// Number of the first event that has not been delivered.
    from: Option<u64>,
    /// Has that number.
    place: PathBuf,
    asking: Step,
    storing: Step,
}

impl Batches {
    /// Returns `None` if this export is off. Its place is deleted then, because it misses nothing.
    pub fn open(config: &Config, sink: Sink) -> Option<Self> {
        let (settings, place) = (config.section::<Runtime>(), sink.place(config));
        let is_set = match sink {
            Sink::File => !settings.export_file.as_os_str().is_empty(),
            Sink::Stdout => settings.export_stdout,
            Sink::Otlp => !settings.otlp.is_empty(),
        };
        if !settings.enabled || !is_set {
            let _ = fs::remove_file(place);
            return None;
        }
        Some(Self {
            socket: config.run_dir.join(API_SOCKET),
            client: None,
            // The check of the configuration has compiled them before.
            filters: settings.export_filters().ok()?,
            from: fs::read_to_string(&place)
                .ok()
                .and_then(|text| text.parse().ok()),
            place,
            asking: Step::new(
                Purpose::Export,
                "the export of process events waits for clustermesh-runtime",
            ),
            storing: Step::new(
                Purpose::Store,
                "after a restart, the export of process events may repeat some",
            ),
        })
    }

    /// Waits for the events after the last confirmed batch.
    pub async fn next(&mut self) -> Batch {
        loop {
            match self.ask().await {
                Ok(batch) if batch.events.is_empty() => self.confirm(batch.next),
                Ok(batch) => return batch,
                Err(error) => {
                    self.asking.fail(error);
                    self.client = None;
                    sleep(RETRY_AFTER).await;
                }
            }
        }
    }

    /// Takes note that all events before `next` have been delivered.
    pub fn confirm(&mut self, next: u64) {
        self.from = Some(next);
        match files::write_unsynced(&self.place, next.to_string().as_bytes(), files::PRIVATE) {
            Ok(()) => self.storing.clear(),
            Err(error) => self
                .storing
                .fail(format_args!("{}: {error}", self.place.display())),
        }
    }

    async fn ask(&mut self) -> Result<Batch> {
        let client = match &mut self.client {
            Some(client) => client,
            none => {
                let channel = local::connect(&self.socket).await;
                none.insert(EventExportClient::new(
                    channel.map_err(|error| anyhow!(error))?,
                ))
            }
        };
        // The answer waits for the next event, which may take hours.
        self.asking.clear();
        let request = ReadBatchRequest { from: self.from };
        let mut batch = client.read_batch(request).await?.into_inner();
        batch
            .events
            .retain(|event| self.filters.apply(event).is_some());
        Ok(batch)
    }
}
