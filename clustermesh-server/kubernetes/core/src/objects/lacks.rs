//! Objects that the mesh cannot have as they are written, and what it has in their place. A policy that cannot be enforced opens
//! no pod.

use std::fmt;

use bytes::Bytes;
use clustermesh_api::manifest::{
    KIND_EGRESS_GATEWAY_POLICY, KIND_LOAD_BALANCER_IP, KIND_NETWORK_POLICY, KIND_SERVICE, Manifest,
    ServiceManifest,
};

use super::{Key, Objects};
use crate::translate::{self, LeftOut, Served};

/// Replacement for an object that the mesh cannot have as it is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Instead {
    /// Nothing.
    Nothing,
    /// A policy for the same pods that allows nothing.
    Closed,
    /// A PeerView that lets nothing through.
    NothingVisible,
    /// A ServiceImportPolicy that allows no peer.
    NoPeer,
    /// The manifest that the store already has.
    Before,
    /// The Service without its export and its annotations.
    Ordinary,
    /// The Service with the annotations that it had before.
    EarlierAnnotations,
}

/// Why the mesh cannot have an object as it is written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lack {
    /// The cause.
    pub reason: LeftOut,
    /// The replacement.
    pub instead: Instead,
}

/// Text for messages, to follow the object's name.
impl fmt::Display for Lack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = &self.reason;
        match self.instead {
            Instead::Nothing => write!(f, "is not in the mesh: {reason}"),
            Instead::Ordinary => write!(
                f,
                "is served as an ordinary Service, in this cluster only: {reason}"
            ),
            Instead::EarlierAnnotations => write!(f, "keeps its previous annotations: {reason}"),
            Instead::Closed => write!(
                f,
                "cannot be enforced, so it allows nothing to the pods that it selects: {reason}"
            ),
            Instead::NothingVisible => write!(
                f,
                "cannot be enforced, so the peer sees only nodes: {reason}"
            ),
            Instead::NoPeer => write!(
                f,
                "cannot be enforced, so it allows no peer to back its namespace's Services: {reason}"
            ),
            Instead::Before => write!(
                f,
                "cannot be enforced, so what the mesh had of it before stays in force: {reason}"
            ),
        }
    }
}

fn has_active_cluster(json: &Bytes) -> bool {
    ServiceManifest::decode(json).is_ok_and(|service| service.spec.clusters.active.is_some())
}

impl Objects {
    /// Returns the manifest that the store should have in place of such an object, and the kind of replacement.
    pub(super) fn instead(&self, key: &Key, stored: Option<&Bytes>) -> (Option<Bytes>, Instead) {
        let closed = match key.kind {
            KIND_NETWORK_POLICY => {
                let name = key.name();
                let policy = self.policies.get(&name);
                policy.and_then(translate::closed_policy)
            }
            // As an ordinary Service, it would send this cluster's clients to a passive copy.
            KIND_SERVICE
                if stored.is_some_and(has_active_cluster) && !self.is_confined(&key.name()) =>
            {
                None
            }
            // Nobody else would serve its ClusterIP.
            KIND_SERVICE if self.served == Served::Every => {
                let name = key.name();
                let ordinary = self.services.get(&name).map(translate::ordinary);
                return match ordinary.map(|of| translate::service(&of, &self.backends(&name))) {
                    Some(Ok(manifest)) => (Some(manifest.to_json()), Instead::Ordinary),
                    _ => (None, Instead::Nothing),
                };
            }
            // Its Service keeps the address.
            KIND_LOAD_BALANCER_IP => None,
            // A slip must not send its pods out under other addresses. But a grant can be taken back.
            KIND_EGRESS_GATEWAY_POLICY if !self.is_granted(key, stored) => {
                return (None, Instead::Nothing);
            }
            _ => match self.source(key) {
                Some((kind, object)) => translate::closed_custom(kind, object),
                None if self.fabric.output.manifests.contains_key(key) => None,
                None => return (None, Instead::Nothing),
            },
        };
        match (closed, stored) {
            (Some(view @ Manifest::PeerView(_)), _) => {
                (Some(view.to_json()), Instead::NothingVisible)
            }
            (Some(policy @ Manifest::ServiceImportPolicy(_)), _) => {
                (Some(policy.to_json()), Instead::NoPeer)
            }
            (Some(closed), _) => (Some(closed.to_json()), Instead::Closed),
            (None, Some(before)) => (Some(before.clone()), Instead::Before),
            (None, None) => (None, Instead::Nothing),
        }
    }

    /// Whether the stored version of an egress policy names only what its namespace may use.
    pub(super) fn is_granted(&self, key: &Key, stored: Option<&Bytes>) -> bool {
        let both = self.egress_grants.get(&key.namespace).zip(stored);
        both.is_some_and(|(grant, json)| grant.read(json).is_ok())
    }
}
