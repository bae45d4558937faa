//! Peeks at a TLS `ClientHello`, to choose the configuration for its handshake.

use std::time::Duration;

use clustermesh_process::tls::LAPSED_ALPN;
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
}

impl Hello {
    /// Reads nothing from the stream. The caller sets the timeout.
    pub async fn peek(stream: &TcpStream) -> Self {
        let (mut hello, mut pause) = (vec![0; HELLO_BYTES_MAX], Duration::from_millis(1));
        while let Ok(bytes @ 1..) = stream.peek(&mut hello).await {
            let mut acceptor = Acceptor::default();
            let read = acceptor.read_tls(&mut &hello[..bytes]);
            match acceptor.accept() {
                Ok(Some(accepted)) => {
                    let hello = accepted.client_hello();
                    return Self {
                        server_name: hello.server_name().map(str::to_owned),
                        is_lapsed: hello
                            .alpn()
                            .is_some_and(|mut all| all.any(|one| one == LAPSED_ALPN)),
                    };
                }
                // A peek cannot wait for further bytes. Growing pauses keep a stalled client cheap.
                Ok(None) if read.is_ok() && bytes < HELLO_BYTES_MAX => {
                    tokio::time::sleep(pause).await;
                    pause = pause.saturating_mul(2);
                }
                _ => break,
            }
        }
        Self::default()
    }
}
