//! Moves a running device into this process, so that the process or its container can be replaced without the agent.
//!
//! The interface stays, with its routes and eBPF programs, because this process attaches its queues before the predecessor
//! ends. Outgoing packets wait in them. Sessions cannot move, so each takes a new handshake, and until then its peer sends in vain.

use std::io;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use clustermesh_encryption_core::config::{Change, DeviceConfig, PeerChange};
use clustermesh_encryption_core::control_client::{Description, read_description, read_result};
use clustermesh_encryption_core::difference::difference;
use clustermesh_encryption_core::timers::REJECT_AFTER_TIME;
use clustermesh_process::clock::since_epoch;

use crate::process::ANSWER_SECONDS_MAX;
use crate::socket_client::{ask_on, connect_now, replace_socket};

/// The device only answers, which shows that it lives.
pub(super) const PREPARE: &str = "takeover=prepare\n\n";
/// The device describes itself, and its process ends.
pub(super) const COMMIT: &str = "takeover=commit\n\n";

/// A process that has agreed to give its device up.
#[derive(Debug)]
pub struct Predecessor {
    stream: UnixStream,
    socket: PathBuf,
}

fn deadline() -> Instant {
    Instant::now() + Duration::from_secs(ANSWER_SECONDS_MAX)
}

impl Predecessor {
    /// Asks the process at this control socket. That changes nothing yet.
    ///
    /// # Errors
    /// It does not answer.
    pub fn ask(socket: &Path) -> io::Result<Self> {
        let stream = connect_now(socket)?;
        read_result(ask_on(&stream, PREPARE.as_bytes(), deadline())?.as_str())
            .map_err(io::Error::other)?;
        Ok(Self {
            stream,
            socket: socket.to_owned(),
        })
    }

    /// Ends the process. Returns the new control socket, and the steps that configure the new device.
    ///
    /// # Errors
    /// It does not answer. The agent then finds the socket unserved, and starts the device anew.
    pub fn end(self) -> io::Result<(UnixListener, Vec<Change>)> {
        // From now on the agent's requests wait for us, so none changes the predecessor after its description.
        let listener = replace_socket(&self.socket)?;
        let answer = ask_on(&self.stream, COMMIT.as_bytes(), deadline())?;
        let description = read_description(answer.as_str()).map_err(io::Error::other)?;
        Ok((
            listener,
            steps(description, since_epoch(SystemTime::now()))?,
        ))
    }
}

fn steps(description: Description, now: Duration) -> io::Result<Vec<Change>> {
    let (mut config, mut greetings) = (description.config, Vec::new());
    for (peer, status) in config.peers.iter_mut().zip(description.peers) {
        peer.endpoint = status.endpoint;
        if status
            .last_handshake
            .is_some_and(|then| now.saturating_sub(then) < REJECT_AFTER_TIME)
        {
            // Turning keepalives on causes a handshake, even if they are turned off again.
            greetings.extend(
                [1, peer.persistent_keepalive_seconds.unwrap_or(0)].map(|seconds| {
                    Change::Peer(PeerChange {
                        persistent_keepalive_seconds: Some(seconds),
                        ..PeerChange::new(peer.public_key)
                    })
                }),
            );
        }
    }
    let mut steps = difference(&DeviceConfig::default(), &config).map_err(io::Error::other)?;
    steps.append(&mut greetings);
    Ok(steps)
}
