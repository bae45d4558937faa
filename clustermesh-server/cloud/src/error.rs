//! Why a call to the cloud failed, in the same terms for every provider.

use std::time::Duration;

/// The causes that a caller can tell apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ErrorKind {
    /// The provider limits the rate of calls. Pause those of [`Error::extent`], for [`Error::retry_after`] if it is set.
    Throttled,
    /// No connection, no answer in time, or a server error. The call may have taken effect.
    Unavailable,
    /// There are no credentials, or the provider rejects fresh ones.
    Credentials,
    /// The credentials lack a permission.
    Denied,
    /// The machine does not exist. A missing subnet or route table is `Invalid`.
    NotFound,
    /// The provider accepted a change but does not show it yet.
    Pending,
    /// Someone else changes the same resource.
    Conflict,
    /// The subnet has no free address.
    SubnetFull,
    /// The machine takes no more addresses or interfaces.
    MachineFull,
    /// A quota of the account is used up, such as that of routes.
    Quota,
    /// Another interface or route has the address, or the provider reserves it.
    Taken,
    /// The settings, a provider ID or a prefix cannot work. Retrying does not help.
    Invalid,
    /// The answer is malformed, over a limit, or an error that the driver does not know.
    Unexpected,
}

impl ErrorKind {
    /// The reason of a Kubernetes event, and the label of a metric.
    #[must_use]
    pub fn reason(self) -> &'static str {
        match self {
            Self::Throttled => "CloudThrottled",
            Self::Unavailable => "CloudUnavailable",
            Self::Credentials => "CloudCredentialsRejected",
            Self::Denied => "CloudPermissionDenied",
            Self::NotFound => "CloudResourceNotFound",
            Self::Pending => "CloudChangePending",
            Self::Conflict => "CloudConflict",
            Self::SubnetFull => "CloudSubnetFull",
            Self::MachineFull => "CloudMachineFull",
            Self::Quota => "CloudQuotaExceeded",
            Self::Taken => "CloudAddressTaken",
            Self::Invalid => "CloudRequestInvalid",
            Self::Unexpected => "CloudAnswerUnexpected",
        }
    }

    fn remedy(self) -> &'static str {
        match self {
            Self::Throttled | Self::Unavailable | Self::Pending | Self::Conflict => {
                "the call will be retried"
            }
            Self::Credentials => "check the controller's cloud identity",
            Self::Denied => "grant the permissions in docs/reference/clouds.md",
            Self::NotFound | Self::Invalid => "check the cloud settings and the Node's providerID",
            Self::SubnetFull => "free addresses in the subnet, or add a subnet",
            Self::MachineFull => "use a larger instance type, or a smaller pod CIDR per node",
            Self::Quota => "ask the provider to raise the quota",
            Self::Taken => "keep other users out of the mesh's ranges",
            Self::Unexpected => "check the cloud's endpoints and its audit log",
        }
    }
}

/// The calls that may meet the same rate limit or outage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Extent {
    /// Those for this machine, table or address.
    Resource,
    /// Those that change something. All three providers count reads separately.
    Changes,
    /// Any call.
    All,
}

/// A failed call. Its text names the object and a remedy, and holds no secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}; {}", kind.remedy())]
pub struct Error {
    /// The cause.
    pub kind: ErrorKind,
    /// For `Throttled` and `Unavailable`: which other calls should wait.
    pub extent: Extent,
    /// The pause that the provider asks for.
    pub retry_after: Option<Duration>,
    pub(crate) message: String,
    /// The provider's own name for the error.
    pub(crate) code: String,
}

/// The text must fit into a Kubernetes event, which holds 1,024 bytes.
const MESSAGE_BYTES_MAX: usize = 700;

impl Error {
    /// Cuts `message` to the length of an event.
    #[must_use]
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        let mut message = message.into().replace(char::is_control, " ");
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        Self {
            kind,
            extent: Extent::All,
            retry_after: None,
            message,
            code: String::new(),
        }
    }

    /// An error that the provider reports, with its own `code` and `text`.
    pub(crate) fn reported(kind: ErrorKind, code: &str, text: &str) -> Self {
        // The text about a wrong signature quotes the request, with its session token.
        let message = match kind {
            ErrorKind::Credentials => code.to_owned(),
            _ => format!("{code}: {}", text.trim_end_matches([' ', '.'])),
        };
        let code = code.to_owned();
        Self {
            code,
            ..Self::new(kind, message)
        }
    }

    /// Changes the kind if it is `from`.
    pub(crate) fn recast(self, from: ErrorKind, to: ErrorKind) -> Self {
        let kind = if self.kind == from { to } else { self.kind };
        Self { kind, ..self }
    }

    /// For the refusal of a call that `is_change`, or is a read.
    pub(crate) fn of_call(mut self, is_change: bool) -> Self {
        if is_change && self.kind == ErrorKind::Throttled {
            self.extent = Extent::Changes;
        }
        self
    }

    /// For a fault that leaves the API itself working, such as that of an accepted operation.
    pub(crate) fn of_resource(self) -> Self {
        let extent = Extent::Resource;
        Self { extent, ..self }
    }

    /// Whether the cloud lacks room for an address, so that other addresses may still be assigned.
    pub(crate) fn is_shortfall(&self) -> bool {
        use ErrorKind::{MachineFull, Quota, SubnetFull, Taken};
        matches!(self.kind, Taken | MachineFull | SubnetFull | Quota)
    }

    /// Puts the call or object in front of the text.
    pub(crate) fn about(self, subject: &str) -> Self {
        let message = Self::new(self.kind, format!("{subject}: {}", self.message)).message;
        Self { message, ..self }
    }
}

pub(crate) fn invalid(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, message)
}

pub(crate) fn unexpected(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Unexpected, message)
}

/// Turns the absence of a resource into `None`.
pub(crate) fn found<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.kind == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// For a resource that is no machine: callers read `NotFound` as "the machine is gone".
pub(crate) fn misconfigured(error: Error) -> Error {
    error.recast(ErrorKind::NotFound, ErrorKind::Invalid)
}

/// Keeps the first lack of room in `shortfall`, and passes other errors on. Returns whether `result` is a success.
pub(crate) fn tolerate(
    result: Result<(), Error>,
    shortfall: &mut Option<Error>,
) -> Result<bool, Error> {
    match result {
        Ok(()) => Ok(true),
        Err(error) if error.is_shortfall() => {
            shortfall.get_or_insert(error);
            Ok(false)
        }
        Err(error) => Err(error),
    }
}
