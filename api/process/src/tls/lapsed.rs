//! TLS for a client whose certificate has lapsed: it has expired, or its CA was retired, while the client was away.
//!
//! The handshake proves only that the client has the key of the certificate that it shows. Nothing else in that certificate is
//! verified. Such a server has its own session cache, so no session is resumed where certificates count.

use std::sync::Arc;

use rustls::{ClientConfig, ServerConfig};

use super::{ClientTls, Reloading, ServerTls, TlsError, TlsMaterial, key_only};

/// Such a client offers this ALPN protocol beside `h2`. It is never selected.
pub const LAPSED_ALPN: &[u8] = b"clustermesh-lapsed";

impl ServerTls {
    /// Loads the files for a server that accepts **any** certificate. The caller must look the client's key up.
    ///
    /// # Errors
    /// As [`ServerTls::load`].
    pub fn load_for_lapsed(paths: impl Into<TlsMaterial>) -> Result<Self, TlsError> {
        let loaded = Reloading::load(
            paths.into(),
            server_config,
            Box::new(|_: &TlsMaterial| Ok(())),
        )?;
        Ok(Self(Arc::new(loaded)))
    }
}

impl ClientTls {
    /// Loads the files for a client that offers [`LAPSED_ALPN`]. It verifies the server as usual.
    ///
    /// # Errors
    /// As [`ClientTls::load`].
    pub fn load_lapsed(paths: impl Into<TlsMaterial>) -> Result<Self, TlsError> {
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
    config.alpn_protocols.push(LAPSED_ALPN.to_vec());
    Ok(config)
}

fn server_config(paths: &TlsMaterial) -> Result<ServerConfig, TlsError> {
    let mut config = key_only::server_config(paths, None)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}
