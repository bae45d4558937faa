//! TLS for a *delegate*: a VM that reads from a peer in place of its cluster's servers.
//!
//! Its chain is its own certificate, followed by the chain that those servers show to that peer. The handshake verifies the latter as
//! usual, and proves only that the client has the key of the former. Such a server has its own session cache.

use std::io;
use std::sync::Arc;

use rustls::{ClientConfig, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;

use super::read_ahead::ReadAhead;
use super::revoked::{self, Revoked};
use super::{
    ClientTls, Reloading, ServerTls, TlsConnection, TlsError, TlsMaterial, client_verifier,
    key_only,
};

/// A delegate offers this ALPN protocol beside `h2`.
pub const DELEGATE_ALPN: &[u8] = b"clustermesh-delegate";

/// The server's side. Clones share the cache.
#[derive(Clone, Debug)]
pub struct DelegateTls(Arc<Reloading<ServerConfig>>);

impl ServerTls {
    /// Loads the same files for delegates.
    ///
    /// # Errors
    /// As [`ServerTls::load`].
    pub fn for_delegates(&self) -> Result<DelegateTls, TlsError> {
        let paths = self.0.paths.clone();
        let loaded = Reloading::load(paths, server_config, Box::new(|_: &TlsMaterial| Ok(())))?;
        Ok(DelegateTls(Arc::new(loaded)))
    }
}

impl DelegateTls {
    /// Does the handshake. Anybody may know the verified chain, so the caller **must** look up the key of
    /// [`TlsConnection::delegate_certificate`].
    ///
    /// # Errors
    /// The handshake fails.
    pub async fn accept<S>(&self, stream: S) -> io::Result<TlsConnection<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let acceptor = TlsAcceptor::from(self.0.current(super::RELOAD_CHECK_INTERVAL));
        let stream = acceptor.accept(ReadAhead::new(stream)).await?;
        TlsConnection::of_delegate(stream.into(), self.0.clone())
    }
}

impl ClientTls {
    /// Loads the files of a delegate. It verifies the server as usual.
    ///
    /// # Errors
    /// As [`ClientTls::load`].
    pub fn load_delegate(paths: impl Into<TlsMaterial>) -> Result<Self, TlsError> {
        let loaded = Reloading::load(
            paths.into(),
            client_config,
            Box::new(|_: &TlsMaterial| Ok(())),
        )?;
        Ok(Self(Arc::new(loaded)))
    }
}

fn client_config(paths: &TlsMaterial) -> Result<ClientConfig, TlsError> {
    let mut config = super::client_config(paths)?;
    config.alpn_protocols.push(DELEGATE_ALPN.to_vec());
    Ok(config)
}

fn server_config(paths: &TlsMaterial) -> Result<ServerConfig, TlsError> {
    let usual = revoked::of_clients(client_verifier(paths)?, Revoked::read(&paths.ca)?);
    key_only::server_config(paths, Some(usual))
}
