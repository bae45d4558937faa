//! The operations that every WireGuard device supports, whichever program or kernel runs it.

use std::fmt;
use std::io;

use clustermesh_encryption_core::config::{Change, DeviceConfig};
use clustermesh_encryption_core::control::PeerStatus;
use clustermesh_encryption_core::control_client::{AnswerError, Description};
use clustermesh_encryption_core::difference::{DifferenceError, difference, with_present};
use clustermesh_encryption_core::key::PublicKey;

/// The implementation that runs a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Backend {
    /// The kernel.
    Kernel,
    /// A process of ours, `clustermesh-wireguard`.
    Userspace,
}

impl Backend {
    /// As in configuration and status.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Kernel => "kernel",
            Self::Userspace => "userspace",
        }
    }
}

impl fmt::Display for Backend {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}

/// Status of a device and its peers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeviceStatus {
    /// The public key that belongs to its private key.
    pub public_key: Option<PublicKey>,
    /// UDP port.
    pub listen_port: u16,
    /// Every peer with its status.
    pub peers: Vec<(PublicKey, PeerStatus)>,
    /// Names and numbers of packets that did not pass, if the device counts them.
    pub counters: Vec<(String, u64)>,
}

impl From<Description> for DeviceStatus {
    fn from(description: Description) -> Self {
        let Description {
            config,
            public_key,
            peers,
            counters,
        } = description;
        let keys = config.peers.iter().map(|peer| peer.public_key);
        Self {
            public_key,
            listen_port: config.listen_port,
            peers: keys.zip(peers).collect(),
            counters,
        }
    }
}

/// Why a device refuses.
#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    /// A system call failed.
    #[error("cannot {action} the WireGuard device {device}: {source}")]
    Io {
        /// The attempted action.
        action: &'static str,
        /// Name of the device.
        device: String,
        /// The error from the system.
        source: io::Error,
    },
    /// The device does not answer.
    #[error(
        "the WireGuard device {device} did not answer within {waited_seconds} s: the process that serves its control socket \
         is stopped or stuck. `pkill -CONT -f 'clustermesh-wireguard {device}'` lets a stopped one go on; with `-KILL` it \
         ends, and the agent starts it again"
    )]
    Silent {
        /// Name of the device.
        device: String,
        /// Time that was waited for the answer, seconds.
        waited_seconds: u64,
    },
    /// It refused, or its answer cannot be understood.
    #[error("WireGuard device {device}: {source}")]
    Answer {
        /// Name of the device.
        device: String,
        /// The device's refusal, or the fault in its answer.
        source: AnswerError,
    },
    /// The wanted configuration contradicts itself.
    #[error("WireGuard device {device}: {source}")]
    Difference {
        /// Name of the device.
        device: String,
        /// The contradiction.
        source: DifferenceError,
    },
    /// The program of the user-space device did not start.
    #[error(
        "{program} did not start the WireGuard device {device} ({detail}); its own message in this log says why"
    )]
    NotStarted {
        /// Path of the program.
        program: String,
        /// Name of the device.
        device: String,
        /// How it ended.
        detail: String,
    },
    /// The kernel has no WireGuard.
    #[error(
        "this kernel has no WireGuard device (module wireguard, Linux 5.6): {source}; set backend = \"userspace\" in [encryption]"
    )]
    NoKernelDevice {
        /// The error from the kernel.
        source: io::Error,
    },
}

/// A WireGuard device, whichever program or kernel runs it. It continues after the value is dropped.
pub trait Device: fmt::Debug + Send + Sync {
    /// Name of the network device.
    fn name(&self) -> &str;

    /// The implementation that runs it.
    fn backend(&self) -> Backend;

    /// Its current configuration and status, with all keys.
    ///
    /// # Errors
    /// When the device is gone.
    fn describe(&self) -> Result<Description, DeviceError>;

    /// Applies these steps in order.
    ///
    /// # Errors
    /// When it cannot; some of them may be applied then.
    fn apply(&self, changes: &[Change]) -> Result<(), DeviceError>;

    /// Changes the device to the wanted configuration, by difference. A peer that stays keeps its sessions. An address that
    /// moves from one peer to another always belongs to one of them. Returns the number of steps.
    ///
    /// # Errors
    /// When the wanted configuration contradicts itself, or the device cannot apply it.
    fn configure(&self, wanted: &DeviceConfig, others: Others) -> Result<usize, DeviceError> {
        self.configure_from(&self.describe()?.config, wanted, others)
    }

    /// The same for a caller that has just read the `actual` configuration.
    ///
    /// # Errors
    /// As [`Self::configure`].
    fn configure_from(
        &self,
        actual: &DeviceConfig,
        wanted: &DeviceConfig,
        others: Others,
    ) -> Result<usize, DeviceError> {
        let whole = match others {
            Others::Removed => wanted,
            Others::Kept => &with_present(actual, wanted),
        };
        let changes = difference(actual, whole).map_err(|source| DeviceError::Difference {
            device: self.name().to_owned(),
            source,
        })?;
        if !changes.is_empty() {
            self.apply(&changes)?;
        }
        Ok(changes.len())
    }

    /// The current status.
    ///
    /// # Errors
    /// When the device is gone.
    fn status(&self) -> Result<DeviceStatus, DeviceError> {
        self.describe().map(DeviceStatus::from)
    }

    /// The same, with at least the peers that have sent or received anything in the last three minutes.
    ///
    /// # Errors
    /// When the device is gone.
    fn recent_status(&self) -> Result<DeviceStatus, DeviceError> {
        self.status()
    }

    /// Ends the device and everything that runs it. Succeeds if there is none.
    ///
    /// # Errors
    /// When it cannot be removed.
    fn remove(&self) -> Result<(), DeviceError>;
}

/// Treatment of existing peers that are not among the wanted ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Others {
    /// They are removed.
    Removed,
    /// They stay, because not all wanted peers are known yet.
    Kept,
}

/// Whether a device was there before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// It was already running, with its peers and their sessions.
    Adopted,
    /// It is new, and has no peers.
    Started,
}
