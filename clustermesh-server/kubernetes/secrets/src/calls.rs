//! The outcomes of calls to the API server, and the pauses between attempts.

use std::time::Duration;

use anyhow::{Result, anyhow};
use clustermesh_process::{Backoff, said_once};
use kube::Error;
use kube::runtime::watcher;

/// The first pause after a failed call to the API server or the store.
pub const FIRST_PAUSE: Duration = Duration::from_millis(250);
/// The usual backoff for such calls.
pub const BACKOFF: Backoff = Backoff::new(FIRST_PAUSE, Duration::from_secs(15));
/// HTTP status of an object that is there already, or has changed since it was read.
pub const CONFLICT: u16 = 409;
/// HTTP status of an object or kind that does not exist.
pub const NOT_FOUND: u16 = 404;
/// The client takes an object that it cannot read for a `Status` without a code.
pub const UNREADABLE: u16 = 0;

/// Returns the reason that Kubernetes gives for a failed call, without the whole answer.
#[must_use]
pub fn reason(error: &Error) -> String {
    match error {
        Error::Api(status) if !status.message.is_empty() => status.message.clone(),
        other => said_once(other),
    }
}

/// The same in an error.
pub trait Said<T> {
    /// The outcome with a short error.
    ///
    /// # Errors
    /// The call has failed.
    fn said(self) -> Result<T>;
}

impl<T> Said<T> for Result<T, Error> {
    fn said(self) -> Result<T> {
        self.map_err(|error| anyhow!(reason(&error)))
    }
}

/// Makes a call about an object that may not exist, or whose kind may not.
///
/// # Errors
/// The call fails for another reason.
pub async fn unless_absent<T>(
    call: impl Future<Output = Result<T, Error>>,
) -> Result<Option<T>, Error> {
    match call.await {
        Err(Error::Api(status)) if status.code == NOT_FOUND => Ok(None),
        outcome => outcome.map(Some),
    }
}

/// The status code of a failure, if it has one, and its text.
#[must_use]
pub fn describe(failure: &watcher::Error) -> (Option<u16>, String) {
    use watcher::Error::{InitialListFailed, WatchError, WatchFailed, WatchStartFailed};
    match failure {
        InitialListFailed(error) | WatchStartFailed(error) | WatchFailed(error) => match error {
            Error::Api(status) if status.code != UNREADABLE => (Some(status.code), reason(error)),
            Error::Api(_) => (Some(UNREADABLE), "an object cannot be read".to_owned()),
            Error::SerdeError(_) => (Some(UNREADABLE), reason(error)),
            _ => (None, reason(error)),
        },
        WatchError(status) => (Some(status.code), status.message.clone()),
        other => (None, other.to_string()),
    }
}
