//! Storage errors. Each names the object and a remedy.

use std::{io, path::PathBuf};

/// Why storage failed.
#[derive(Debug, thiserror::Error)]
pub enum DurableError {
    /// The operating system refused something.
    #[error("{action} {path}: {source}")]
    Io {
        /// The attempted action.
        action: &'static str,
        /// The file or folder.
        path: PathBuf,
        /// The system's reason.
        source: io::Error,
    },
    /// The log's database failed.
    #[error("log database {path}: {source}")]
    Database {
        /// Folder of the database.
        path: PathBuf,
        /// The database's reason.
        source: sled::Error,
    },
    /// Another process has the folder.
    #[error(
        "data directory {path} is in use by another process; stop it, or choose another directory"
    )]
    InUse {
        /// The data folder.
        path: PathBuf,
    },
    /// The folder never belonged to a replica.
    #[error(
        "data directory {path} holds no replica; restore the directory, or add this server to its group as a new replica with `join`"
    )]
    Empty {
        /// The data folder.
        path: PathBuf,
    },
    /// The folder already has other content.
    #[error("data directory {path} is not empty; a new replica needs an empty directory")]
    NotEmpty {
        /// The data folder.
        path: PathBuf,
    },
    /// The folder belongs to another replica or cluster.
    #[error(
        "data directory {path} belongs to {found}, not to {wanted}; point the server at its own directory"
    )]
    WrongIdentity {
        /// The data folder.
        path: PathBuf,
        /// The owner.
        found: String,
        /// The expected owner.
        wanted: String,
    },
    /// Stored data is damaged.
    #[error(
        "{what} in {path} is damaged: {reason}; restore this replica from its group or a backup"
    )]
    Damaged {
        /// The damaged object.
        what: String,
        /// Its file or folder.
        path: PathBuf,
        /// Description of the damage.
        reason: String,
    },
    /// Written by a newer release.
    #[error("{what} has format {found}, this release reads up to {known}; start the newer release")]
    NewerFormat {
        /// The object that was read.
        what: &'static str,
        /// Its format.
        found: u32,
        /// The newest known.
        known: u32,
    },
    /// sled spilled a record into a file that it does not sync.
    #[error(
        "log database {path} has spilled records into blobs/, which are not durable; restore this replica from its group or a backup"
    )]
    Spilled {
        /// Folder of the database.
        path: PathBuf,
    },
    /// The log's writer has stopped.
    #[error(
        "the log has failed and takes no more writes: {reason}; free space on its disk or replace it, then start the server again"
    )]
    Failed {
        /// The first error.
        reason: String,
    },
    /// More than a limit allows.
    #[error("{what} of {size} bytes is over the limit of {limit} bytes")]
    TooLarge {
        /// The object that is too large.
        what: &'static str,
        /// Its size, bytes.
        size: usize,
        /// The limit, bytes.
        limit: usize,
    },
}

impl DurableError {
    pub(crate) fn io(
        action: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io {
            action,
            path,
            source,
        }
    }
}

impl From<DurableError> for io::Error {
    fn from(error: DurableError) -> Self {
        io::Error::other(error)
    }
}
