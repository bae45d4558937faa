//! Client of clustermesh-server: one mTLS channel that moves on to another endpoint when its own fails, and thin typed
//! calls on it. Used by the node agent, the peering of the server, the operator's command and the lab.
//!
//! Calls are not repeated here: only the caller knows whether its call may run twice ([`ClientError::is_transient`]
//! says whether trying again makes sense). Connecting again is automatic, with a bounded delay.

mod config;
mod connector;
pub mod enrolment;
mod error;
pub mod failure;
mod history;
mod join_token;
mod kv;
mod lease;
pub mod local;
pub mod locator;
mod machines;
mod maintenance;
mod members;
mod mesh;
mod messages;
mod probe;
pub mod referral;
pub mod relay;
mod reports;
pub mod roster;
mod route;
mod session;
mod svids;
pub mod trust;
pub mod tunnel;
mod warnings;
mod watch;

use std::error::Error;
use std::sync::Arc;

use clustermesh_process::ClientTls;
use tonic::transport::Channel;

pub use clustermesh_process::{TlsMaterial, TlsPaths};
pub use config::{ClientConfig, ConfigError};
pub use error::{ClientError, ConnectError, NO_LEADER};
pub use join_token::{JoinToken, JoinTokenError};
pub use kv::{ListPager, Listing};
pub use lease::KeepAlive;
pub use messages::Messages;
pub use probe::probe_servers;
pub use reports::ReportPacer;
pub use route::{Opening, Route, Transport};
pub use session::{AgentWatch, NodeSession, SessionSender};
pub use svids::SvidKey;
pub use warnings::{WARNING_METADATA, on_warning};
pub use watch::WatchStream;

use connector::Connector;

/// A connection to one cluster's server. Clones share it.
#[derive(Clone, Debug)]
pub struct Client {
    channel: Channel,
    connector: Arc<Connector>,
}

impl Client {
    /// Prepares a connection; it is made by the first call, and made again after a loss.
    /// Certificates are read again when their files change.
    ///
    /// # Errors
    /// The configuration is unusable: no endpoint, clear text to another machine, unreadable certificates.
    pub fn new(config: &ClientConfig) -> Result<Self, ClientError> {
        Self::new_through(config, None)
    }

    /// As [`Client::new`]. With a route, that opens the connections.
    ///
    /// # Errors
    /// As [`Client::new`].
    pub fn new_through(
        config: &ClientConfig,
        route: Option<Arc<dyn Route>>,
    ) -> Result<Self, ClientError> {
        let connector = Arc::new(Connector::new(config, route)?);
        let channel = connector::channel(&connector)?;
        Ok(Self { channel, connector })
    }

    /// As [`Client::new`], for a VM that reads from a peer. Its certificate file continues with the chain of its cluster's servers.
    ///
    /// # Errors
    /// As [`Client::new`].
    pub fn new_delegate(config: &ClientConfig) -> Result<Self, ClientError> {
        let connector = Arc::new(Connector::loading(config, None, ClientTls::load_delegate)?);
        let channel = connector::channel(&connector)?;
        Ok(Self { channel, connector })
    }

    /// Prepares a connection and makes it.
    ///
    /// # Errors
    /// As [`Client::new`], or none of the endpoints takes the connection; the error says of each one why.
    pub async fn connect(config: &ClientConfig) -> Result<Self, ClientError> {
        Self::connect_through(config, None).await
    }

    /// As [`Client::connect`]. With a route, that opens the connections.
    ///
    /// # Errors
    /// As [`Client::connect`].
    pub async fn connect_through(
        config: &ClientConfig,
        route: Option<Arc<dyn Route>>,
    ) -> Result<Self, ClientError> {
        let connector = Arc::new(Connector::new(config, route)?);
        let channel = connector::connected_channel(&connector).await?;
        Ok(Self { channel, connector })
    }

    /// The endpoint of the last connection; all of them, while there was none.
    #[must_use]
    pub fn endpoint(&self) -> String {
        self.connector.current()
    }

    /// Replaces the endpoints. Each has the form that [`ClientConfig::endpoints`] wants. The present connection stays;
    /// the next one is made to one of these.
    ///
    /// # Errors
    /// The list cannot work; the client keeps the one that it has.
    pub fn set_endpoints(&self, endpoints: Vec<String>) -> Result<(), ClientError> {
        self.connector.set_endpoints(endpoints)
    }

    /// Ends the present connection with all its calls and streams. For callers that know that it is dead before a
    /// timeout shows it. The next call makes another one.
    pub fn hang_up(&self) {
        self.connector.hang_up();
    }

    /// The channel, for services that have no wrapper here.
    #[must_use]
    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// A client of the same servers, whose connection shows the certificate that is in the file now.
    fn with_own_connection(&self, is_lapsed: bool) -> Result<Self, ClientError> {
        let connector = Arc::new(self.connector.another(is_lapsed)?);
        let channel = connector::channel(&connector)?;
        Ok(Self { channel, connector })
    }

    fn fault(&self, status: tonic::Status) -> ClientError {
        let endpoint = self.endpoint();
        // The endpoint itself says that it cannot serve, so another one may. A broken connection is replaced anyway.
        if status.code() == tonic::Code::Unavailable && status.source().is_none() {
            self.connector.abandon();
        }
        let is_broken = status.source().is_some();
        let mut error = ClientError::from_status(endpoint, status);
        if is_broken && let ClientError::Status { failure, .. } = &mut error {
            *failure = *self.connector.failure.lock();
        }
        error
    }
}

#[cfg(test)]
mod tests;
