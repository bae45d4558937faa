//! Reads the header of the PROXY protocol, and no byte beyond it.

use std::io;
use std::net::IpAddr;

use clustermesh_proxy_core::proxy_protocol::{BYTES_MAX, Parsed, parse};
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;
use tracing::debug;

use super::HANDSHAKE_WITHIN;
use crate::http::Watched;
use crate::limits::Limits;
use crate::telemetry::Fault;

/// The client for which `proxy` has connected. The connection now counts against it. `None` if it must be closed.
pub(super) async fn client(io: &mut Watched, proxy: IpAddr, limits: &Limits) -> Option<IpAddr> {
    let client = match timeout(HANDSHAKE_WITHIN, read(io))
        .await
        .map_err(io::Error::from)
        .flatten()
    {
        Ok(client) => client.unwrap_or(proxy),
        // Load balancers check a port by connecting and closing.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return None,
        Err(error) => {
            Fault::ProxyProtocol.count();
            debug!(%error, %proxy, "a trusted proxy has sent no header of the PROXY protocol");
            return None;
        }
    };
    let permit = limits.proxied.take(Some(client.to_string()));
    io.hold(
        permit
            .inspect_err(|_| Fault::ConnectionLimit.count())
            .ok()?,
    );
    Some(client)
}

async fn read(io: &mut Watched) -> io::Result<Option<IpAddr>> {
    let (mut bytes, mut taken) = (vec![0; BYTES_MAX], 0);
    loop {
        let seen = taken + io.socket().peek(&mut bytes[taken..]).await?;
        if seen == taken {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        match parse(&bytes[..seen]) {
            Parsed::Invalid => return Err(io::ErrorKind::InvalidData.into()),
            Parsed::Incomplete => taken += io.read_exact(&mut bytes[taken..seen]).await?,
            Parsed::Header(end, client) => {
                return io.read_exact(&mut bytes[taken..end]).await.map(|_| client);
            }
        }
    }
}
