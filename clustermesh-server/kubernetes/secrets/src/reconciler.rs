//! Repeats a piece of work when its inputs change, so that an idle cluster's API server gets few requests.
//!
//! The watches only wake the work. It reads its objects itself, and so never acts on an outdated copy.

use std::fmt::Debug;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clustermesh_process::Backoff;
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::tick::tick;
use futures_util::stream::{self, BoxStream, SelectAll, select_all};
use futures_util::{FutureExt as _, StreamExt as _};
use kube::runtime::watcher::{Config, Event, watcher};
use kube::{Api, Resource};
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::calls::{BACKOFF, FIRST_PAUSE, NOT_FOUND, describe};

/// Work runs this often without a change, in case that it has an input that nothing watches.
pub const RESYNC_INTERVAL: Duration = Duration::from_mins(30);
const WORK_TIMEOUT: Duration = Duration::from_mins(1);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(5);
/// Each watch costs one request in this time. A dead connection is given up shortly after it.
const WATCH_SECONDS: u32 = 210;
/// A Node has tens of kilobytes, and a sidecar has little memory.
const PAGE_OBJECTS: u32 = 100;
/// Work without an end, such as a watch, has recovered once it has run for this long.
const STABLE_AFTER: Duration = Duration::from_secs(10);
const FILES_INTERVAL: Duration = Duration::from_secs(1);

/// Has an item after each change.
pub type Changes = BoxStream<'static, ()>;

/// Awaits `work`, and clears `step` if that lasts.
pub async fn clearing_when_stable<T>(step: &Step, work: impl Future<Output = T>) -> T {
    let clear = async {
        sleep(STABLE_AFTER).await;
        step.clear();
        std::future::pending().await
    };
    tokio::select! {
        done = work => done,
        never = clear => never,
    }
}

/// The events of the object `name`, or of all objects. `None` stands for a failure, after which events may be missing for a time.
pub fn events<K>(api: Api<K>, name: Option<&str>) -> BoxStream<'static, Option<Event<K>>>
where
    K: Resource + Clone + DeserializeOwned + Debug + Send + Sync + 'static,
{
    let config = Config {
        field_selector: name.map(|name| format!("metadata.name={name}")),
        ..Config::default()
            .timeout(WATCH_SECONDS)
            .page_size(PAGE_OBJECTS)
    };
    let step = Step::new(
        Purpose::Task,
        "cannot watch Kubernetes, so changes are noticed late",
    );
    let object = format!("{}/{}", api.resource_url(), name.unwrap_or_default());
    let start = move || watcher(api.clone(), config.clone()).boxed();
    let first = (start(), start, step, object, BACKOFF, false);
    stream::unfold(
        first,
        |(mut events, start, step, object, mut backoff, has_failed)| async move {
            if has_failed {
                sleep(backoff.pause()).await;
            }
            let resumed = Instant::now();
            let event = clearing_when_stable(&step, events.next()).await?;
            backoff.reset_if_stable(resumed.elapsed());
            match &event {
                Ok(Event::Init) => {}
                Ok(_) => step.clear(),
                Err(failure) => {
                    let (code, error) = describe(failure);
                    // A kind without its CRD has no objects to miss.
                    step.set((code != Some(NOT_FOUND)).then(|| format!("{object}: {error}")));
                    // The watcher would repeat a refused request for ever, and never list again.
                    if code.is_some() {
                        events = start();
                    }
                }
            }
            let has_failed = event.is_err();
            Some((
                event.ok(),
                (events, start, step, object, backoff, has_failed),
            ))
        },
    )
    .boxed()
}

/// Changes of the object `name`, or of all objects. Each failure counts as one, so a refused watch becomes a poll.
pub fn of_objects<K>(api: Api<K>, name: Option<&str>) -> Changes
where
    K: Resource + Clone + DeserializeOwned + Debug + Send + Sync + 'static,
{
    let is_change =
        |event: &Option<Event<K>>| !matches!(event, Some(Event::Init | Event::InitApply(_)));
    events(api, name)
        .filter_map(move |event| std::future::ready(is_change(&event).then_some(())))
        .boxed()
}

/// Changes of the files in `folder` whose names are wanted.
pub fn of_files(folder: PathBuf, is_wanted: fn(&str) -> bool) -> Changes {
    let stamps = move || {
        let files = std::fs::read_dir(&folder).into_iter().flatten().flatten();
        let files = files.filter(|file| file.file_name().to_str().is_some_and(is_wanted));
        let found = files.filter_map(|file| file.metadata().ok());
        Vec::from_iter(found.map(|file| (file.ino(), file.modified().ok())))
    };
    stream::unfold((stamps, None), |(stamps, last)| async move {
        let mut present = Some(stamps());
        while present == last {
            tick(FILES_INTERVAL).await;
            present = Some(stamps());
        }
        Some(((), (stamps, present)))
    })
    .boxed()
}

/// Changes of a value in this process.
pub fn of_value<T: Send + Sync + 'static>(value: watch::Receiver<T>) -> Changes {
    let next = async |mut value: watch::Receiver<T>| Some((value.changed().await.ok()?, value));
    stream::unfold(value, next).boxed()
}

/// Paces one piece of work, and reports its failures.
pub struct Reconciler {
    step: Step,
    period: Duration,
    changes: SelectAll<Changes>,
    backoff: Backoff,
}

impl Reconciler {
    /// `failure` says what does not work. Without changes, the work runs once in each `period`.
    pub fn new(
        failure: &'static str,
        period: Duration,
        changes: impl IntoIterator<Item = Changes>,
    ) -> Self {
        Self {
            step: Step::new(Purpose::Task, failure),
            period,
            changes: select_all(changes),
            backoff: Backoff::new(FIRST_PAUSE, RETRY_PAUSE_MAX),
        }
    }

    /// Does `work`, and returns when it is due again.
    pub async fn round(&mut self, work: impl Future<Output = Result<()>>) {
        let outcome = timeout(WORK_TIMEOUT, work).await;
        let outcome = outcome.context("the API server does not answer").flatten();
        self.step.note(&outcome);
        let pause = if outcome.is_ok() {
            self.backoff.reset();
            self.period
        } else {
            self.backoff.pause()
        };
        tokio::select! {
            Some(()) = self.changes.next() => {}
            () = sleep(pause) => {}
        }
        // One round serves all changes that have come meanwhile.
        while let Some(Some(())) = self.changes.next().now_or_never() {}
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use clustermesh_process::files::install;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn work_runs_after_changes_and_failures_and_otherwise_rests() {
        let folder = tempfile::tempdir().unwrap();
        let files = of_files(folder.path().to_owned(), |name| name == "wanted");
        let mut reconciler = Reconciler::new("cannot test", RESYNC_INTERVAL, [files]);
        let (rounds, failures) = (Cell::new(0), Cell::new(0_u8));
        let work = async {
            loop {
                rounds.update(|count| count + 1);
                let fails = failures.replace(failures.get().saturating_sub(1)) > 0;
                reconciler
                    .round(async { (!fails).then_some(()).context("no") })
                    .await;
            }
        };
        let check = async {
            sleep(Duration::from_mins(1)).await;
            for (name, failing, expected) in [("other", 0, 0), ("wanted", 0, 1), ("wanted", 3, 4)] {
                rounds.set(0);
                failures.set(failing);
                install(&folder.path().join(name), b"", 0o600).unwrap();
                sleep(Duration::from_mins(1)).await;
                assert_eq!(rounds.get(), expected, "{name}, {failing} failures");
            }
        };
        tokio::select! {
            () = work => {}
            () = check => {}
        }
    }
}
