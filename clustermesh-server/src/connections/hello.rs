//! Peeks at a TLS `ClientHello`, to choose the configuration for its handshake.

use std::time::Duration;

use clustermesh_process::tls::{DELEGATE_ALPN, LAPSED_ALPN};
use tokio::net::TcpStream;
use tokio_rustls::rustls::server::Acceptor;

/// Ours have a tenth of this.
const HELLO_BYTES_MAX: usize = 4_096;

/// The wishes of a client.
#[derive(Debug, Default)]
pub struct Hello {
    /// Its SNI.
    pub server_name: Option<String>,
    /// It calls its certificate lapsed.
    pub is_lapsed: bool,
    /// It calls itself a peer's VM.
    pub is_delegate: bool,
    /// It offers HTTP/1.1, or no ALPN, as `curl` and `join` do. Agents and peers of all releases offer only HTTP/2.
    pub is_enrolling: bool,
}

impl Hello {
    /// Reads the first bytes of a connection; `None` if it needs more. Other bytes than a `ClientHello` wish for nothing.
    #[must_use]
    pub fn read(bytes: &[u8]) -> Option<Self> {
        let mut acceptor = Acceptor::default();
        let read = acceptor.read_tls(&mut &bytes[..]);
        match acceptor.accept() {
            Ok(Some(accepted)) => {
                let hello = accepted.client_hello();
                let offers = |wanted: &[u8]| Some(hello.alpn()?.any(|one| one == wanted));
                Some(Self {
                    server_name: hello.server_name().map(str::to_owned),
                    is_lapsed: offers(LAPSED_ALPN) == Some(true),
                    is_delegate: offers(DELEGATE_ALPN) == Some(true),
                    is_enrolling: offers(b"http/1.1") != Some(false),
                })
            }
            Ok(None) if read.is_ok() && bytes.len() < HELLO_BYTES_MAX => None,
            _ => Some(Self::default()),
        }
    }

    /// Reads nothing from the stream. The caller sets the timeout.
    pub async fn peek(stream: &TcpStream) -> Self {
        let (mut first, mut pause) = (vec![0; HELLO_BYTES_MAX], Duration::from_millis(1));
        while let Ok(bytes @ 1..) = stream.peek(&mut first).await {
            if let Some(hello) = Self::read(&first[..bytes]) {
                return hello;
            }
            // A peek cannot wait for further bytes. Growing pauses keep a stalled client cheap.
            tokio::time::sleep(pause).await;
            pause = pause.saturating_mul(2);
        }
        Self::default()
    }
}
