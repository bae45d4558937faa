//! TLS connections that end when the other side's certificate is revoked. Every long-lived connection must be one of these,
//! because the verifiers see a certificate only during the handshake. A connection to a server also ends when its
//! [generation](crate::generation) is replaced.

use std::fmt::Debug;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use rustls::ServerConfig;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep_until};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tracing::info;

use super::read_ahead::ReadAhead;
use super::revoked::Revoked;
use super::{ClientTls, Reloading, ServerTls, TlsMaterial, client_verifier};
use crate::CertificateSubject;
use crate::generation::{Certified, Superseded};
use crate::tick::coming_tick;

/// An idle connection ends within five seconds of the change of the CA file. All connections check at the same tick.
const REVOKED_CHECK_INTERVAL: Duration = Duration::from_secs(4);
/// A connection that is used checks this often, and so do the lists. Nothing passes later than twice this after the change.
const BUSY_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The source of the current revocation lists, for either side.
trait Lists: Debug + Send + Sync {
    fn latest(&self) -> Arc<Revoked>;
    fn paths(&self) -> &TlsMaterial;
}

impl<T: Send + Sync> Lists for Reloading<T> {
    fn latest(&self) -> Arc<Revoked> {
        self.revoked(BUSY_CHECK_INTERVAL)
    }

    fn paths(&self) -> &TlsMaterial {
        &self.paths
    }
}

/// An established connection. Reads and writes fail once the other side's certificate is revoked, also those that are waiting.
#[derive(Debug)]
pub struct TlsConnection<S = TcpStream> {
    stream: TlsStream<ReadAhead<S>>,
    lists: Arc<dyn Lists>,
    /// The lists of the last check. The certificate is parsed again only when they change.
    checked: Option<Arc<Revoked>>,
    checked_at: Instant,
    next_check: Pin<Box<Sleep>>,
    is_revoked: bool,
    opened: UnixTime,
    ends_with_ca: bool,
    /// The chain begins with a certificate that nobody has verified.
    is_delegated: bool,
    generation: Option<Box<Certified>>,
    superseded: Option<Superseded>,
}

impl ServerTls {
    /// Does the handshake with a client. The caller sets the timeout.
    ///
    /// # Errors
    /// The handshake fails.
    pub async fn accept<S>(&self, stream: S) -> io::Result<TlsConnection<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let stream = TlsAcceptor::from(self.config())
            .accept(ReadAhead::new(stream))
            .await?;
        TlsConnection::new(stream.into(), self.0.clone(), false)
    }
}

impl ClientTls {
    /// Does the handshake with the server `name`. The caller sets the timeout.
    ///
    /// # Errors
    /// The handshake fails.
    pub async fn connect<S>(
        &self,
        name: ServerName<'static>,
        stream: S,
    ) -> io::Result<TlsConnection<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let connector = TlsConnector::from(self.config());
        let stream = connector.connect(name, ReadAhead::new(stream)).await?;
        TlsConnection::new(stream.into(), self.0.clone(), false)?.fenced()
    }
}

impl<S> TlsConnection<S> {
    pub(super) fn of_delegate(
        stream: TlsStream<ReadAhead<S>>,
        lists: Arc<Reloading<ServerConfig>>,
    ) -> io::Result<Self> {
        Self::new(stream, lists, true).map(Self::ending_with_client_ca)
    }

    fn new(
        stream: TlsStream<ReadAhead<S>>,
        lists: Arc<dyn Lists>,
        is_delegated: bool,
    ) -> io::Result<Self> {
        let mut connection = Self {
            stream,
            lists,
            checked: None,
            checked_at: Instant::now(),
            next_check: Box::pin(sleep_until(coming_tick(REVOKED_CHECK_INTERVAL))),
            is_revoked: false,
            opened: UnixTime::now(),
            ends_with_ca: false,
            is_delegated,
            generation: None,
            superseded: None,
        };
        // The lists may have changed during the handshake.
        connection.check();
        connection.status().map(|()| connection)
    }

    /// Ends this connection once the other side's generation is replaced. A port may use it if it trusts only its own cluster's CA.
    ///
    /// # Errors
    /// It is replaced already.
    pub fn fenced(mut self) -> io::Result<Self> {
        let leaf = self.peer_certificate();
        self.generation = leaf
            .and_then(|leaf| Certified::of(self.lists.paths().ca.place(), leaf))
            .map(Box::new);
        self.check();
        self.status().map(|()| self)
    }

    /// Whether the CA file has ceased to vouch for the client. An expiry since the handshake does not count, nor does a damaged file.
    #[must_use]
    pub fn has_lost_client_ca(&self) -> bool {
        let chain = self.verified_chain();
        let (Some([leaf, intermediates @ ..]), Ok(verifier)) =
            (chain, client_verifier(self.lists.paths()))
        else {
            return false;
        };
        verifier
            .verify_client_cert(leaf, intermediates, self.opened)
            .is_err()
    }

    /// Makes the removal of the client's CA count as a revocation, also one during the handshake.
    #[must_use]
    pub fn ending_with_client_ca(mut self) -> Self {
        (self.ends_with_ca, self.checked) = (true, None);
        self.check();
        self
    }

    fn verified_chain(&self) -> Option<&[CertificateDer<'static>]> {
        let chain = self.stream.get_ref().1.peer_certificates()?;
        chain.get(usize::from(self.is_delegated)..)
    }

    /// The other side's leaf certificate. For a delegate, it is that of its cluster's servers.
    #[must_use]
    pub fn peer_certificate(&self) -> Option<&CertificateDer<'static>> {
        self.verified_chain()?.first()
    }

    /// A delegate's own certificate. Only its key is proven.
    #[must_use]
    pub fn delegate_certificate(&self) -> Option<&CertificateDer<'static>> {
        let chain = self.stream.get_ref().1.peer_certificates()?;
        chain.first().filter(|_| self.is_delegated)
    }

    /// The subject of the other side's certificate.
    ///
    /// # Errors
    /// There is no certificate, or its subject is not one of ours.
    pub fn peer_subject(&self) -> Result<CertificateSubject, String> {
        let leaf = self.peer_certificate().ok_or("no certificate")?;
        CertificateSubject::from_certificate(leaf).map_err(|error| error.to_string())
    }

    /// The stream beneath TLS.
    #[must_use]
    pub fn transport(&self) -> &S {
        &self.stream.get_ref().0.stream
    }

    fn check(&mut self) {
        self.checked_at = Instant::now();
        self.superseded = self
            .generation
            .as_ref()
            .and_then(|shown| shown.admit().err());
        let lists = self.lists.latest();
        let checked = self.checked.as_ref();
        if checked.is_some_and(|checked| Arc::ptr_eq(checked, &lists)) {
            return;
        }
        if self.peer_certificate().is_some_and(|leaf| lists.has(leaf))
            || (self.ends_with_ca && self.has_lost_client_ca())
        {
            let subject = self.peer_subject().ok();
            info!(
                ?subject,
                "closing a connection: its certificate was revoked"
            );
            self.is_revoked = true;
        }
        self.checked = Some(lists);
    }

    fn status(&self) -> io::Result<()> {
        if let Some(superseded) = self.superseded {
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, superseded));
        }
        if self.is_revoked {
            let reason = "the other side's certificate was revoked";
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, reason));
        }
        Ok(())
    }

    /// Returns the stream unless it is revoked. The timer wakes a task that waits on an idle connection.
    fn usable(&mut self, context: &mut Context<'_>) -> io::Result<Pin<&mut TlsStream<ReadAhead<S>>>>
    where
        S: Unpin,
    {
        while !self.is_revoked && self.next_check.as_mut().poll(context).is_ready() {
            let next = coming_tick(REVOKED_CHECK_INTERVAL);
            self.next_check.as_mut().reset(next);
            self.check();
        }
        if !self.is_revoked && self.checked_at.elapsed() >= BUSY_CHECK_INTERVAL {
            self.check();
        }
        self.status()?;
        Ok(Pin::new(&mut self.stream))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for TlsConnection<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.get_mut().usable(context)?.poll_read(context, buffer)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for TlsConnection<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().usable(context)?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let stream = self.get_mut().usable(context)?;
        stream.poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().usable(context)?.poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().usable(context)?.poll_shutdown(context)
    }
}
