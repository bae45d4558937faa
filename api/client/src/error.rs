//! Errors of calls, always with the endpoint's name.

use std::error::Error;

use clustermesh_process::TlsError;
use clustermesh_rpc::v1::ConnectionFailure;
use tonic::{Code, Status, TimeoutExpired};

use crate::ConfigError;

/// etcd's text, also in a replica's status.
pub const NO_LEADER: &str = "etcdserver: no leader";
/// The start of etcd's texts for a request that no quorum has confirmed.
const TIMED_OUT: &str = "etcdserver: request timed out";

/// A call that failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The configuration is unusable.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// Certificates cannot be read.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// No endpoint takes a connection; says of each one why.
    #[error("cannot connect: {0}")]
    Connect(ConnectError),
    /// The server, or the way to it, answered with an error.
    #[error("{endpoint}: {message}")]
    Status {
        /// The endpoint.
        endpoint: String,
        /// The text of the error.
        message: String,
        /// The complete gRPC status.
        status: Box<Status>,
        /// Its kind.
        failure: ConnectionFailure,
    },
    /// The server broke the protocol.
    #[error("{endpoint}: unexpected answer: {reason}")]
    Protocol {
        /// The endpoint.
        endpoint: String,
        /// The reason.
        reason: String,
    },
    /// The stream that the message should have gone on has ended.
    #[error("{endpoint}: the stream has ended")]
    Closed {
        /// The endpoint.
        endpoint: String,
    },
    /// More was found than the caller allows.
    #[error("{endpoint}: more than {limit} keys in the range")]
    TooMany {
        /// The endpoint.
        endpoint: String,
        /// The caller's limit.
        limit: usize,
    },
}

/// Why no connection was made.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct ConnectError {
    pub(crate) text: String,
    pub(crate) failure: ConnectionFailure,
}

impl From<String> for ConnectError {
    fn from(text: String) -> Self {
        Self {
            text,
            failure: ConnectionFailure::Other,
        }
    }
}

/// Code and message of a failed call.
#[must_use]
pub fn status_text(status: &Status) -> String {
    // A failed connection is hidden in the sources, below the words "transport error".
    match status.source() {
        Some(source) => format!("{}: {}", code_text(status.code()), chain(source)),
        None if status.message().is_empty() => code_text(status.code()).to_owned(),
        None => format!("{}: {}", code_text(status.code()), status.message()),
    }
}

impl ClientError {
    pub(crate) fn from_status(endpoint: String, status: Status) -> Self {
        Self::Status {
            endpoint,
            message: status_text(&status),
            failure: match status.code() {
                Code::PermissionDenied | Code::Unauthenticated => ConnectionFailure::Denied,
                _ => ConnectionFailure::Other,
            },
            status: Box::new(status),
        }
    }

    /// The kind of the error, by which callers choose a remedy.
    #[must_use]
    pub fn failure(&self) -> ConnectionFailure {
        match self {
            Self::Connect(ConnectError { failure, .. }) | Self::Status { failure, .. } => *failure,
            _ => ConnectionFailure::Other,
        }
    }

    /// The gRPC code, where there is one.
    #[must_use]
    pub fn code(&self) -> Option<Code> {
        match self {
            Self::Status { status, .. } => Some(status.code()),
            _ => None,
        }
    }

    /// Trying again later can help. It says nothing about whether the call was carried out.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Connect(_) | Self::Closed { .. } => true,
            Self::Status { status, .. } => matches!(
                status.code(),
                Code::Unavailable
                    | Code::DeadlineExceeded
                    | Code::Aborted
                    | Code::Cancelled
                    | Code::ResourceExhausted
                    | Code::Unknown
            ),
            Self::Config(_) | Self::Tls(_) | Self::Protocol { .. } | Self::TooMany { .. } => false,
        }
    }

    /// The connection failed during the call, so the status is not the server's.
    #[must_use]
    pub fn is_broken(&self) -> bool {
        matches!(self, Self::Status { status, .. } if status.source().is_some())
            && !self.is_stalled()
    }

    /// The store has no leader, or has not answered in time.
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        let Self::Status { status, .. } = self else {
            return false;
        };
        match (status.code(), status.source()) {
            // etcd's protocol tells the errors of one code apart only by fixed messages.
            (Code::Unavailable, None) => {
                status.message() == NO_LEADER || status.message().starts_with(TIMED_OUT)
            }
            // The server has noticed the deadline first.
            (Code::Cancelled, None) => true,
            (_, source) => std::iter::successors(source, |&error| error.source())
                .any(|error| error.is::<TimeoutExpired>()),
        }
    }

    /// The server takes the certificate, but not for this call.
    #[must_use]
    pub fn is_denied(&self) -> bool {
        self.code() == Some(Code::PermissionDenied)
    }

    /// The request is wrong, so sending it again does not help.
    #[must_use]
    pub fn is_invalid(&self) -> bool {
        self.code() == Some(Code::InvalidArgument)
    }

    /// The server does not have this call. For example, a plain store has no calls for the mesh.
    #[must_use]
    pub fn is_unimplemented(&self) -> bool {
        self.code() == Some(Code::Unimplemented)
    }

    /// The server's store has lost changes, and asks for the allocations of the node's ledger.
    #[must_use]
    pub fn wants_ledger(&self) -> bool {
        self.code() == Some(Code::DataLoss)
    }

    /// The server's history does not reach back to the wanted revision.
    #[must_use]
    pub fn is_compacted(&self) -> bool {
        self.code() == Some(Code::OutOfRange)
    }
}

/// Codes as gRPC's own documents spell them.
fn code_text(code: Code) -> &'static str {
    match code {
        Code::Ok => "ok",
        Code::Cancelled => "cancelled",
        Code::Unknown => "unknown error",
        Code::InvalidArgument => "invalid argument",
        Code::DeadlineExceeded => "no answer in time",
        Code::NotFound => "not found",
        Code::AlreadyExists => "already exists",
        Code::PermissionDenied => "permission denied",
        Code::ResourceExhausted => "resource exhausted",
        Code::FailedPrecondition => "failed precondition",
        Code::Aborted => "aborted",
        Code::OutOfRange => "out of range",
        Code::Unimplemented => "unimplemented",
        Code::Internal => "internal error",
        Code::Unavailable => "unavailable",
        Code::DataLoss => "data loss",
        Code::Unauthenticated => "unauthenticated",
    }
}

/// The innermost messages of an error, each once.
pub(crate) fn chain(error: &(dyn Error + 'static)) -> String {
    let mut parts: Vec<String> = Vec::new();
    let mut next = Some(error);
    while let Some(error) = next {
        let text = error.to_string();
        // Outer errors often repeat what they wrap.
        if let Some(last) = parts.last_mut()
            && last.contains(&text)
        {
            if text.len() > last.len() / 2 {
                *last = text;
            }
        } else {
            parts.push(text);
        }
        next = error.source();
    }
    parts.retain(|part| part != "transport error");
    parts.join(": ")
}
