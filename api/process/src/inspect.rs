//! Shows the configuration of a running process, and changes its log filter.
//!
//! The server answers on its client port. Each other daemon has a Unix socket that only its own user may open. A thread of
//! its own serves it, so it also answers while the daemon starts or its runtime is stuck.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tracing::warn;

use crate::logging::{self, LoggingError};
use crate::redact;

const EXTENSION: &str = "inspect";
const REQUEST_BYTES_MAX: u64 = 16 << 10;
const REPORT_BYTES_MAX: u64 = 4 << 20;
/// A silent client delays the next one for this long.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(2);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// A question to a process. It only gains fields.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Request {
    /// As for [`logging::change`]; `None` changes nothing.
    pub log_filter: Option<String>,
    /// How long that filter lasts.
    pub seconds: u32,
}

/// The answer. It only gains fields.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Report {
    /// Such as `agent` or `proxy`.
    pub process: String,
    /// Its release.
    pub version: String,
    /// The filter in force.
    pub log_filter: String,
    /// Time until the configured filter returns.
    pub log_filter_seconds_left: Option<u64>,
    /// With defaults, without secrets.
    pub configuration: Value,
}

/// Answers for this process.
///
/// # Errors
/// The filter or its duration is refused.
pub fn answer(
    process: &str,
    mut configuration: Value,
    request: &Request,
) -> Result<Report, LoggingError> {
    if let Some(filter) = &request.log_filter {
        logging::change(filter, Duration::from_secs(request.seconds.into()))?;
    }
    redact::value(&mut configuration);
    let (log_filter, left) = logging::current();
    Ok(Report {
        process: process.to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        log_filter,
        log_filter_seconds_left: left.map(|left| left.as_secs() + 1),
        configuration,
    })
}

/// Settings as JSON, or the reason why they have no such form.
pub fn to_value(settings: &impl Serialize) -> Value {
    serde_json::to_value(settings).unwrap_or_else(|error| error.to_string().into())
}

/// The flags of this process, with the values that come from defaults and variables.
#[must_use]
pub fn flags<A: clap::CommandFactory>() -> Value {
    let (command, mut flags) = (A::command(), Map::new());
    let matches = command.clone().try_get_matches().ok();
    let mut level = matches.as_ref().map(|matches| (&command, matches));
    while let Some((command, matches)) = level {
        for argument in command.get_arguments() {
            let id = argument.get_id().as_str();
            let values = matches.try_get_raw(id).ok().flatten();
            let text =
                values.map(|all| Vec::from_iter(all.map(|one| one.to_string_lossy())).join(","));
            flags.insert(argument.get_long().unwrap_or(id).to_owned(), text.into());
        }
        level = matches
            .subcommand()
            .and_then(|(name, matches)| Some((command.find_subcommand(name)?, matches)));
    }
    flags.into()
}

/// Removes the socket when dropped, unless a successor has replaced it.
#[derive(Debug)]
pub struct Socket {
    path: PathBuf,
    inode: u64,
}

impl Drop for Socket {
    fn drop(&mut self) {
        if fs::metadata(&self.path).is_ok_and(|found| found.ino() == self.inode) {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Answers at a socket in `directory`. A failure is only logged, because the daemon works without it.
#[must_use]
pub fn serve(directory: &Path, process: &str, configuration: Value) -> Option<Socket> {
    serve_with(directory, process, Box::new(move || configuration.clone()))
}

/// The same for a configuration that changes.
#[must_use]
pub fn serve_with(
    directory: &Path,
    process: &str,
    configuration: Box<dyn Fn() -> Value + Send>,
) -> Option<Socket> {
    let start = || {
        fs::create_dir_all(directory)?;
        let path = directory.join(format!("{process}.{EXTENSION}"));
        let _ = fs::remove_file(&path);
        let socket = socket2::Socket::new(socket2::Domain::UNIX, socket2::Type::STREAM, None)?;
        socket.bind(&socket2::SockAddr::unix(&path)?)?;
        // Nobody can connect before `listen`, whatever the umask is.
        fs::set_permissions(&path, fs::Permissions::from_mode(crate::files::PRIVATE))?;
        socket.listen(16)?;
        let (listener, process) = (UnixListener::from(socket), process.to_owned());
        std::thread::Builder::new()
            .name("inspect".to_owned())
            .spawn(move || {
                for stream in listener.incoming() {
                    match stream {
                        Ok(stream) => drop(converse(&stream, &process, configuration())),
                        // The process is out of file descriptors.
                        Err(_) => std::thread::park_timeout(CLIENT_TIMEOUT),
                    }
                }
            })?;
        let inode = fs::metadata(&path)?.ino();
        io::Result::Ok(Socket { path, inode })
    };
    let failed = |error: &io::Error| {
        warn!(%error, directory = %directory.display(), "cannot create a socket; `clustermesh log-level` and `config` will not find this process");
    };
    start().inspect_err(failed).ok()
}

fn converse(mut stream: &UnixStream, process: &str, configuration: Value) -> io::Result<()> {
    stream.set_read_timeout(Some(CLIENT_TIMEOUT))?;
    stream.set_write_timeout(Some(CLIENT_TIMEOUT))?;
    let mut request = Vec::new();
    stream.take(REQUEST_BYTES_MAX).read_to_end(&mut request)?;
    let report = answer(process, configuration, &serde_json::from_slice(&request)?);
    stream.write_all(&serde_json::to_vec(
        &report.map_err(|error| error.to_string()),
    )?)
}

/// The sockets in `directory`. Each is named after its process.
#[must_use]
pub fn sockets(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let paths = entries.map(|entry| entry.path());
    paths
        .filter(|path| path.extension().is_some_and(|found| found == EXTENSION))
        .collect()
}

/// Asks the process at `socket`.
///
/// # Errors
/// It refuses or is silent. `ConnectionRefused` means that a killed process has left the socket.
pub async fn ask(socket: &Path, request: &Request) -> io::Result<Report> {
    let asking = async {
        let mut stream = tokio::net::UnixStream::connect(socket).await?;
        stream.write_all(&serde_json::to_vec(request)?).await?;
        stream.shutdown().await?;
        let mut answer = Vec::new();
        stream
            .take(REPORT_BYTES_MAX)
            .read_to_end(&mut answer)
            .await?;
        serde_json::from_slice::<Result<Report, String>>(&answer)?.map_err(io::Error::other)
    };
    tokio::time::timeout(ANSWER_TIMEOUT, asking).await?
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn the_newest_process_keeps_a_private_socket_and_shows_no_secret() {
        let directory = tempfile::tempdir().unwrap();
        let old = serve(directory.path(), "proxy", Value::Null);
        let new = serve(
            directory.path(),
            "proxy",
            json!({ "port": 1, "token": "t" }),
        );
        drop(old);
        let path = sockets(directory.path()).pop().unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        UnixStream::connect(&path)
            .unwrap()
            .write_all(b"{\xff")
            .unwrap();
        let report = ask(&path, &Request::default()).await.unwrap();
        assert_eq!(
            report.configuration,
            json!({ "port": 1, "token": redact::LEFT_OUT })
        );
        drop(new);
        assert!(sockets(directory.path()).is_empty());
    }
}
