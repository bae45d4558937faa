//! A member of the roster, which shows its own server certificate.
//!
//! Each member has a TLS configuration with only its own CAs, which its SNI selects. So no member's CA can vouch for another
//! member, or for anybody in this cluster. Such a connection gets the role of a peer or none, whatever the subject says.

use std::io;
use std::sync::Arc;

use clustermesh_process::tls::{DelegateTls, is_server_of};
use clustermesh_process::{
    CertificateSubject, Organisation, ServerTls, TlsConnection, TlsMaterial,
};
use parking_lot::Mutex;
use tokio::net::TcpStream;

use super::Caller;

const ROSTER_CALLS: &str = "/clustermesh.v1.Roster/";
/// A founder serves these to the members of all groups.
const TRANSIT_CALLS: [&str; 3] = [
    ROSTER_CALLS,
    "/clustermesh.v1.ReverseTunnel/",
    "/clustermesh.v1.Trust/Version",
];

/// Whether a member that is no peer may use this path.
#[must_use]
pub fn is_transit_call(path: &str) -> bool {
    TRANSIT_CALLS.iter().any(|start| path.starts_with(start))
}

/// The TLS configurations for one member. Each is loaded at its first use, because most members never call a spoke's followers.
#[derive(Debug)]
pub struct MemberTls {
    own: String,
    name: String,
    pub(super) paths: TlsMaterial,
    servers: Mutex<Option<ServerTls>>,
    delegates: Mutex<Option<DelegateTls>>,
}

fn loaded<T: Clone>(
    slot: &Mutex<Option<T>>,
    load: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    let mut slot = slot.lock();
    match &*slot {
        Some(tls) => Ok(tls.clone()),
        None => Ok(slot.insert(load()?).clone()),
    }
}

impl MemberTls {
    pub(super) fn new(own: &str, name: &str, paths: TlsMaterial) -> Arc<Self> {
        Arc::new(Self {
            own: own.to_owned(),
            name: name.to_owned(),
            paths,
            servers: Mutex::default(),
            delegates: Mutex::default(),
        })
    }

    /// Does the handshake with a server of the member. With `is_delegate`, the caller must still look the VM's key up.
    ///
    /// # Errors
    /// The handshake fails, or the certificate is not that of such a server.
    pub async fn accept(
        &self,
        stream: TcpStream,
        is_delegate: bool,
    ) -> io::Result<(Caller, TlsConnection)> {
        let load = || ServerTls::load(self.paths.clone()).map_err(io::Error::other);
        let servers = loaded(&self.servers, load)?;
        let tls = if is_delegate {
            let load = || servers.for_delegates().map_err(io::Error::other);
            let delegates = loaded(&self.delegates, load)?;
            delegates.accept(stream).await?
        } else {
            servers.accept(stream).await?.ending_with_client_ca()
        };
        let name = &self.name;
        if !(tls.peer_certificate()).is_some_and(|leaf| is_server_of(leaf, name)) {
            let reason = format!("the client is no server of member {name}");
            return Err(io::Error::other(reason));
        }
        let subject = CertificateSubject {
            organisation: Organisation::Peer,
            cluster: name.clone(),
            common_name: format!("remote-{name}"),
        };
        let caller = Caller {
            member_ca: Some(Arc::new(self.paths.ca.place().to_owned())),
            ..Caller::new(&subject, Some(&self.own))
        };
        Ok((caller, tls))
    }
}

impl Caller {
    /// The member of the roster whose server it is. Its own CAs have verified it.
    #[must_use]
    pub fn member(&self) -> Option<&str> {
        self.peer()
            .filter(|_| self.member_ca.is_some() && !self.is_delegate())
    }

    /// Whether it is a member, and this is a path of the roster's service.
    #[must_use]
    pub fn follows_roster(&self, path: &str) -> bool {
        self.member().is_some() && path.starts_with(ROSTER_CALLS)
    }
}
