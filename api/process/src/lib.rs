//! Parts that every process of the project needs: logging, TLS material, startup, drain, HTTP for metrics and health.

pub mod admin;
pub mod budget;
pub mod clock;
pub mod dial;
pub mod drain;
pub mod errors;
#[cfg(target_os = "linux")]
pub mod feed;
pub mod files;
pub mod generation;
pub mod heartbeat;
pub mod identity;
pub mod inspect;
pub mod listener;
pub mod logging;
pub mod memory;
mod metrics;
#[cfg(target_os = "linux")]
pub mod notify;
pub mod permits;
pub mod proxy;
pub mod readiness;
pub mod redact;
pub mod release;
pub mod retry;
mod rlimit;
pub mod startup;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
pub mod static_glibc;
pub mod step;
pub mod tasks;
pub mod tick;
pub mod tls;

pub use admin::{AdminPages, AdminServer, DrainEnd, HealthCheck};
pub use clock::Stopwatch;
pub use drain::{Drain, DrainPhase, DrainTrigger, drain, shutdown_signal};
pub use errors::said_once;
pub use heartbeat::{Heartbeat, Heartbeats};
pub use identity::{CertificateSubject, Organisation};
pub use listener::Listener;
pub use logging::{LogFormat, LoggingError};
#[cfg(target_os = "linux")]
pub use notify::{notify_ready, notify_starting, notify_stopping};
pub use retry::{Backoff, LastFault};
pub use rlimit::raise_file_limit;
pub use startup::{ReadyToken, Startup};
pub use tasks::{TaskFailed, TaskGroup, Tasks};
pub use tls::strangers::KnownAuthority;
pub use tls::{ClientTls, Pem, PemSet, ServerTls, TlsConnection, TlsError, TlsMaterial, TlsPaths};

/// Exit code of a process whose configuration is bad (`EX_USAGE` of sysexits.h).
pub const EXIT_BAD_CONFIGURATION: u8 = 64;
