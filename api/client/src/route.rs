//! Ways to an endpoint other than a TCP connection, such as Kubernetes' port-forward. TLS still runs from end to end.

use std::fmt::Debug;
use std::io;
use std::pin::Pin;

use tokio::io::{AsyncRead, AsyncWrite};

/// A stream of bytes in both directions.
pub trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

/// The outcome of [`Route::open`].
pub type Opening<'a> = Pin<Box<dyn Future<Output = io::Result<Box<dyn Transport>>> + Send + 'a>>;

/// Opens a client's connections in place of TCP.
pub trait Route: Debug + Send + Sync {
    /// Opens a stream to the endpoint. The caller sets the timeout, and shows the error's text to the user.
    fn open<'a>(&'a self, host: &'a str, port: u16) -> Opening<'a>;
}
