//! Exports the events of runtime security in the same ways as flows.

use std::io::{self, Write as _};

use anyhow::{Context as _, ensure};
use clustermesh_api::runtime::Batch;
use clustermesh_api::tetragon::get_events_response::Event;
use clustermesh_observer::event_log_record;
use clustermesh_process::Drain;
use clustermesh_process::step::{Purpose, Step};
use tokio::time::sleep;

use super::export::RETRY_AFTER;
use super::otlp::Otlp;
use super::{Export, Lines, now_unix_ns};
use crate::base::metrics::{Counters, label};
use crate::flows::FlowsFeature;
use crate::flows::config::Hubble;
use crate::runtime::config::Runtime;
use crate::runtime::{Batches, Sink};

/// Starts the exports that `[runtime]` asks for.
pub fn export_process_events(feature: &FlowsFeature, drain: &Drain) -> anyhow::Result<()> {
    let config = &feature.node.config;
    let (settings, hubble) = (config.section::<Runtime>(), config.section::<Hubble>());
    let sent = &feature.metrics.sent_process_events;
    if let Some(source) = Batches::open(config, Sink::File)
        && let Some(export) = Export::to(&settings.export_file, &hubble)
    {
        ensure!(
            export.path != hubble.export_file,
            "runtime.export_file and hubble.export_file must differ"
        );
        drain.spawn(
            "runtime-export",
            write_all(source, Some(export), sent.clone(), drain.clone()),
        );
    }
    if let Some(source) = Batches::open(config, Sink::Stdout) {
        drain.spawn(
            "runtime-stdout",
            write_all(source, None, sent.clone(), drain.clone()),
        );
    }
    if let Some(source) = Batches::open(config, Sink::Otlp) {
        let otlp =
            Otlp::new(&settings.otlp, "process events", sent.clone()).context("runtime.otlp")?;
        let node_name = format!("{}/{}", config.cluster, config.node);
        let (sent, ending) = (sent.clone(), drain.clone());
        drain.spawn("runtime-otlp", async move {
            tokio::select! {
                () = send_all(source, otlp, &node_name, &sent) => {}
                () = ending.draining() => {}
            }
        });
    }
    Ok(())
}

/// The drain does not interrupt a write, so the next run repeats no line. Without `export` it writes to standard output.
async fn write_all(
    mut source: Batches,
    export: Option<Export>,
    sent: Counters,
    ending: Drain,
) -> io::Result<()> {
    let step = Step::new(Purpose::Export, "process events are not written");
    let mut has_failed = false;
    loop {
        let batch = tokio::select! {
            biased;
            () = ending.draining() => return Ok(()),
            batch = async {
                if has_failed {
                    sleep(RETRY_AFTER).await;
                }
                source.next().await
            } => batch,
        };
        let to = export.clone();
        // Disks may be slow, so a separate thread writes.
        let (written, batch) =
            tokio::task::spawn_blocking(move || (write(to.as_ref(), &batch), batch)).await?;
        has_failed = written.is_err();
        let path = export
            .as_ref()
            .map_or("standard output".into(), |of| of.path.to_string_lossy());
        if let Err(error) = written {
            step.fail(format_args!("{path}: {error}"));
            continue;
        }
        step.clear();
        source.confirm(batch.next);
        count_losses(&sent, &batch);
        sent.get_or_create(&label("outcome", "written"))
            .inc_by(batch.events.len() as u64);
    }
}

fn write(export: Option<&Export>, batch: &Batch) -> io::Result<()> {
    let mut all = batch
        .events
        .iter()
        .filter_map(|event| event.decoded().to_json().ok());
    let Some(export) = export else {
        return all.try_for_each(|line| io::stdout().write_all((line + "\n").as_bytes()));
    };
    let mut lines = Lines::open(export)?;
    all.try_for_each(|line| lines.add(&line))?;
    lines.flush()
}

async fn send_all(mut source: Batches, mut otlp: Otlp, node_name: &str, sent: &Counters) {
    loop {
        let (batch, now_ns) = (source.next().await, now_unix_ns());
        let events = batch.events.iter();
        let records = events
            .filter_map(|event| event_log_record(&event.decoded(), now_ns))
            .collect();
        otlp.send_logs(node_name, records).await;
        source.confirm(batch.next);
        count_losses(sent, &batch);
    }
}

fn count_losses(sent: &Counters, batch: &Batch) {
    for event in batch.events.iter().filter(|event| event.is_loss()) {
        if let Some(Event::RateLimitInfo(lost)) = event.decoded().event {
            sent.get_or_create(&label("outcome", "lost"))
                .inc_by(lost.number_of_dropped_process_events);
        }
    }
}
