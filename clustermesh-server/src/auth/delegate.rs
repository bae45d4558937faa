//! A peer's VM that reads in place of that peer's servers. It has their role, and only two of their calls.

use std::sync::Arc;

use clustermesh_decisions::Reader;
use clustermesh_decisions::peering::access::is_delegate;
use clustermesh_process::CertificateSubject;
use clustermesh_process::identity::public_key_sha256;
use rustls_pki_types::CertificateDer;

use super::Caller;

const CALLS: [&str; 2] = ["/etcdserverpb.KV/Range", "/etcdserverpb.Watch/Watch"];

/// The name only says where to look for the key.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Delegate {
    name: String,
    key_sha256: String,
}

impl Caller {
    /// The same, for a client that has proven only the key of `shown`. `None` unless that key is a VM's of this peer.
    #[must_use]
    pub fn delegated_to(self, shown: &CertificateDer<'_>, store: &dyn Reader) -> Option<Self> {
        let delegate = Delegate {
            name: CertificateSubject::from_certificate(shown)
                .ok()?
                .common_name,
            key_sha256: hex::encode(public_key_sha256(shown).ok()?),
        };
        let caller = Self {
            delegate: Some(Arc::new(delegate)),
            // It must not pass for an address of the peer's servers.
            address: None,
            ..self
        };
        caller.is_listed_delegate(store).then_some(caller)
    }

    /// Whether it is a peer's VM.
    #[must_use]
    pub const fn is_delegate(&self) -> bool {
        self.delegate.is_some()
    }

    /// Whether it is one that our copy of that peer still lists.
    #[must_use]
    pub fn is_listed_delegate(&self, store: &dyn Reader) -> bool {
        let named = self.peer().zip(self.delegate.as_deref());
        named.is_some_and(|(cluster, Delegate { name, key_sha256 })| {
            is_delegate(store, cluster, name, key_sha256)
        })
    }

    /// Whether it is a delegate, and this path is closed to those.
    #[must_use]
    pub fn exceeds_delegation(&self, path: &str) -> bool {
        self.is_delegate() && !CALLS.contains(&path)
    }
}
