//! Log set-up: filter from the environment, text or JSON, to standard error. Operators can change the filter for a while.

use std::str::FromStr;
use std::sync::{Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, Instant};

use tracing::info;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::writer::BoxMakeWriter;

/// Environment variable that holds the filter, in `tracing`'s directive syntax.
pub const LOG_FILTER_VARIABLE: &str = "CLUSTERMESH_LOG";
/// Environment variable with levels that are added to that filter, so that libraries stay quiet.
const LOG_LEVEL_VARIABLE: &str = "CLUSTERMESH_LOG_LEVEL";
const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];
const LEVELS_BYTES_MAX: usize = 1_024;
/// A forgotten filter must not fill the disk.
const CHANGE_MAX: Duration = Duration::from_secs(24 * 3_600);

/// Filter when the variable is absent. openraft warns of every attempt to reach a replica that is down, many times a
/// second. It also reports the normal end of a replica as an error if a stream of entries is open. Our own code logs
/// what people must know of both. Any client of a gateway can make h2 warn of each ping, and rustls of each handshake.
pub const DEFAULT_LOG_FILTER: &str = "info,openraft=error,openraft::raft::stream_append=off,h2=error,hyper=warn,rustls=error,sled=warn";

/// How a log line is written.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// One line of text per event.
    #[default]
    Text,
    /// One JSON object per event.
    Json,
}

impl FromStr for LogFormat {
    type Err = LoggingError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "text" => Ok(Self::Text),
            "json" => Ok(Self::Json),
            other => Err(LoggingError::Format(other.to_owned())),
        }
    }
}

/// Why logging could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum LoggingError {
    /// The format is unknown.
    #[error("log format {0:?} is not known; use \"text\" or \"json\"")]
    Format(String),
    /// The filter cannot be parsed.
    #[error("{LOG_FILTER_VARIABLE}={filter:?} is not a log filter: {reason}")]
    Filter {
        /// The text that was given.
        filter: String,
        /// The reason.
        reason: String,
    },
    /// Something else in this process has set up logging already.
    #[error("logging is set up already")]
    AlreadySet,
    /// See [`check_levels`].
    #[error(
        "{0:?} is not a log filter; write LEVEL or MODULE=LEVEL, with commas between several. Levels: off, error, warn, info, debug, trace"
    )]
    Levels(String),
    /// The duration of a change is out of range.
    #[error("a log filter must last between 1s and 24h")]
    Duration,
    /// Logging was not set up, or the timer cannot start.
    #[error("cannot change the log filter: {0}")]
    Change(String),
}

type Reload = Box<dyn Fn(EnvFilter) + Send>;

struct Filters {
    configured: String,
    reload: Reload,
    temporary: Option<Temporary>,
}

struct Temporary {
    filter: String,
    until: Instant,
    /// Dropping it ends the timer's thread.
    _timer: mpsc::Sender<()>,
}

impl Filters {
    fn text(&self) -> &str {
        self.temporary
            .as_ref()
            .map_or(&self.configured, |of| &of.filter)
    }

    fn set(&mut self, temporary: Option<Temporary>) {
        self.temporary = temporary;
        info!(filter = self.text(), "changing the log filter");
        (self.reload)(EnvFilter::new(self.text()));
    }
}

fn filters() -> MutexGuard<'static, Option<Filters>> {
    static FILTERS: Mutex<Option<Filters>> = Mutex::new(None);
    FILTERS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Accepts `[MODULE=]LEVEL,…`. `tracing` itself would take a misspelt level for a module.
///
/// # Errors
/// [`LoggingError::Levels`].
pub fn check_levels(levels: &str) -> Result<(), LoggingError> {
    let is_valid = |directive: &str| {
        let (module, level) = directive.split_once('=').unwrap_or(("all", directive));
        module.starts_with(|first: char| first.is_ascii_alphabetic())
            && module
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"_:".contains(&byte))
            && LEVELS.iter().any(|known| known.eq_ignore_ascii_case(level))
    };
    if levels.len() <= LEVELS_BYTES_MAX && levels.split(',').all(is_valid) {
        return Ok(());
    }
    Err(LoggingError::Levels(
        levels.chars().take(LEVELS_BYTES_MAX).collect(),
    ))
}

/// Adds `levels` to the configured filter for `duration`, in place of an earlier change. Empty `levels` only end that one.
///
/// # Errors
/// The levels or the duration are refused. Nothing changes then.
pub fn change(levels: &str, duration: Duration) -> Result<(), LoggingError> {
    let mut locked = filters();
    let Some(known) = locked.as_mut() else {
        return Err(LoggingError::Change("logging is not set up".to_owned()));
    };
    if levels.is_empty() {
        known.set(None);
        return Ok(());
    }
    check_levels(levels)?;
    if duration.is_zero() || duration > CHANGE_MAX {
        return Err(LoggingError::Duration);
    }
    let (until, (timer, cancelled)) = (Instant::now() + duration, mpsc::channel());
    let expire = move || {
        let _ = cancelled.recv_timeout(duration);
        let mut locked = filters();
        if let Some(known) = locked.as_mut()
            && known.temporary.as_ref().is_some_and(|of| of.until == until)
        {
            known.set(None);
        }
    };
    let started = std::thread::Builder::new()
        .name("log-filter".to_owned())
        .spawn(expire);
    started.map_err(|error| LoggingError::Change(error.to_string()))?;
    // Of two directives for one module, the later one counts.
    let filter = format!("{},{levels}", known.configured);
    known.set(Some(Temporary {
        filter,
        until,
        _timer: timer,
    }));
    Ok(())
}

/// The filter in force, and the time until the configured one returns.
#[must_use]
pub fn current() -> (String, Option<Duration>) {
    let left = |of: &Temporary| of.until.saturating_duration_since(Instant::now());
    let shown = |known: &Filters| (known.text().to_owned(), known.temporary.as_ref().map(left));
    filters().as_ref().map(shown).unwrap_or_default()
}

/// Sends log events to standard error in `format`, filtered by [`LOG_FILTER_VARIABLE`].
///
/// # Errors
/// When the filter does not parse or logging was set up before.
pub fn init(format: LogFormat) -> Result<(), LoggingError> {
    let mut text =
        std::env::var(LOG_FILTER_VARIABLE).unwrap_or_else(|_| DEFAULT_LOG_FILTER.to_owned());
    if let Ok(levels) = std::env::var(LOG_LEVEL_VARIABLE)
        && !levels.is_empty()
    {
        check_levels(&levels)?;
        text = format!("{text},{levels}");
    }
    let filter = parse_filter(&text)?;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(BoxMakeWriter::new(std::io::stderr))
        // The library would report a failed write on standard error, too. On a full disk, that ends the task by a panic.
        .log_internal_errors(false);
    // Reloading fails only without a subscriber, and the global one is never dropped.
    let (outcome, reload) = match format {
        LogFormat::Text => {
            let plain = builder.with_ansi(false).with_filter_reloading();
            let handle = plain.reload_handle();
            let reload: Reload = Box::new(move |filter| _ = handle.reload(filter));
            (plain.try_init(), reload)
        }
        LogFormat::Json => {
            let json = builder.json().flatten_event(true);
            let json = json.with_span_list(false).with_filter_reloading();
            let handle = json.reload_handle();
            let reload: Reload = Box::new(move |filter| _ = handle.reload(filter));
            (json.try_init(), reload)
        }
    };
    outcome.map_err(|_| LoggingError::AlreadySet)?;
    *filters() = Some(Filters {
        configured: text,
        reload,
        temporary: None,
    });
    Ok(())
}

fn parse_filter(text: &str) -> Result<EnvFilter, LoggingError> {
    EnvFilter::try_new(text).map_err(|error| LoggingError::Filter {
        filter: text.to_owned(),
        reason: error.to_string(),
    })
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    /// Set in the process whose standard error is a full disk.
    const IS_CHILD: &str = "CLUSTERMESH_TEST_FULL_DISK";

    #[test]
    fn an_event_that_cannot_be_written_ends_nothing() {
        if std::env::var_os(IS_CHILD).is_some() {
            init(LogFormat::Text).unwrap();
            tracing::error!("this is lost");
            return;
        }
        let own = "logging::tests::an_event_that_cannot_be_written_ends_nothing";
        let full = std::fs::File::options().write(true).open("/dev/full");
        let status = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", own, "--nocapture"])
            .env(IS_CHILD, "1")
            .stdout(Stdio::null())
            .stderr(full.unwrap())
            .status();
        assert!(status.unwrap().success());
    }

    #[test]
    fn a_misspelt_level_is_refused() {
        assert!(check_levels("WARN,clustermesh_node::dns=trace").is_ok());
        for wrong in ["", "debgu", "info,", "=info", "a=b=info", "[span]=info"] {
            assert!(check_levels(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn formats_are_named_text_and_json() {
        assert_eq!("text".parse::<LogFormat>().unwrap(), LogFormat::Text);
        assert_eq!("json".parse::<LogFormat>().unwrap(), LogFormat::Json);
        assert!(
            "yaml"
                .parse::<LogFormat>()
                .unwrap_err()
                .to_string()
                .contains("yaml")
        );
    }

    #[test]
    fn a_bad_filter_is_named_with_its_variable() {
        let error = parse_filter("info,a=b=c").unwrap_err().to_string();
        assert!(error.contains(LOG_FILTER_VARIABLE), "{error}");
        assert!(parse_filter(DEFAULT_LOG_FILTER).is_ok());
    }
}
