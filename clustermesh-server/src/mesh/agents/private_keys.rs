//! Decides which nodes get the private keys and password hashes of gateways, and which get routes. Pure over [`State`].
//!
//! The keys lie outside the trees that nodes and peers read. Only the agent stream adds their range, for a
//! node that an operator's ProxyGateway names. Nothing that a node says about itself counts.
//!
//! BGP passwords go to all nodes of the cluster, because a neighbor selects nodes by labels that they choose themselves.
//!
//! Routes can hold credentials, too. Every node may need them for its pods, but a VM only if a ProxyGateway names it.

use clustermesh_api::etcd::mvcc::KeyValue;
use clustermesh_api::etcd::rpc::RangeRequest;
use clustermesh_api::keys::SECRETS_PREFIX;
use clustermesh_api::manifest::{ManifestKind, ProxyGatewayManifest};
use clustermesh_core::{KeyRange, State};
use clustermesh_decisions::prefix_end;

use crate::auth::Caller;

const GATEWAYS: &str = ManifestKind::ProxyGateway.prefix();

/// The records that one stream has besides those of all agents.
#[derive(Debug, Default)]
pub struct Grants {
    pub(super) secrets: Option<KeyRange>,
    pub(super) has_routes: bool,
    /// It gets Services only after a redaction.
    pub(super) is_machine: bool,
}

impl Grants {
    /// Whether the stream has this key of a private key or password.
    #[must_use]
    pub fn has_secret(&self, key: &[u8]) -> bool {
        self.secrets.as_ref().is_some_and(|of| of.contains(key))
    }
}

/// Whether a gateway names the node of one stream. A change of that ends the stream.
#[derive(Debug)]
pub struct KeyAccess {
    /// `None` for operators' tools.
    node: Option<String>,
    /// It has joined by itself, and never gets keys.
    is_machine: bool,
    is_granted: bool,
}

impl KeyAccess {
    /// The access of `caller` now.
    #[must_use]
    pub fn new(caller: &Caller, state: &State) -> Self {
        let certificate = caller.node_certificate();
        let is_machine = certificate.as_ref().is_some_and(|of| of.is_machine);
        let node = certificate.map(|of| of.node.to_owned());
        Self {
            is_machine,
            is_granted: is_named(node.as_deref(), state),
            node,
        }
    }

    /// The records that this access adds.
    #[must_use]
    pub fn grants(&self) -> Grants {
        let prefix = if self.is_granted {
            SECRETS_PREFIX
        } else {
            ManifestKind::BgpPassword.prefix()
        };
        let range = || KeyRange::Between(prefix.into(), prefix_end(prefix.as_bytes()));
        Grants {
            secrets: (self.node.is_some() && !self.is_machine).then(range),
            has_routes: self.is_granted || !self.is_machine,
            is_machine: self.is_machine,
        }
    }

    /// Whether the agent has all keys and routes up to `revision`. A newer gateway may be the first one to name it.
    #[must_use]
    pub fn can_resume(&self, state: &State, revision: i64) -> bool {
        !self.is_granted || gateways(state).iter().all(|kv| kv.mod_revision <= revision)
    }

    /// Whether a change of this record can change anybody's access.
    #[must_use]
    pub fn depends_on(key: &[u8]) -> bool {
        key.starts_with(GATEWAYS.as_bytes())
    }

    /// Whether the access is still the same.
    #[must_use]
    pub fn holds(&self, state: &State) -> bool {
        self.is_granted == is_named(self.node.as_deref(), state)
    }
}

fn is_named(node: Option<&str>, state: &State) -> bool {
    let Some(node) = node else { return false };
    gateways(state)
        .iter()
        .any(|kv| named_nodes(&kv.value).iter().any(|named| named == node))
}

/// The nodes of a gateway's record.
pub(super) fn named_nodes(gateway: &[u8]) -> Vec<String> {
    ProxyGatewayManifest::decode(gateway)
        .map(|of| of.spec.nodes)
        .unwrap_or_default()
}

fn gateways(state: &State) -> Vec<KeyValue> {
    let request = RangeRequest {
        key: GATEWAYS.into(),
        range_end: prefix_end(GATEWAYS.as_bytes()),
        ..RangeRequest::default()
    };
    // The newest revision can be neither compacted nor in the future.
    let found = state.range_page(&request);
    found.map(|response| response.kvs).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use clustermesh_process::{CertificateSubject, Organisation};

    use super::*;
    use crate::mesh::agents::fixture::Changes;

    const EDGE: &str = "clustermesh.io/proxygateways/v1/shop/edge";
    const ON_N1: &str = r#"{"apiVersion":"clustermesh.io/v1","kind":"ProxyGateway",
        "metadata":{"name":"edge"},"spec":{"nodes":["n1"],"listeners":[]}}"#;

    fn caller(organisation: Organisation, name: &str) -> Caller {
        let subject = CertificateSubject {
            organisation,
            cluster: "c1".into(),
            common_name: name.into(),
        };
        Caller::new(&subject, Some("c1")).with_key("00".to_owned())
    }

    #[test]
    fn only_the_stream_of_a_named_node_has_private_keys() {
        let mut changes = Changes::new();
        changes.put(EDGE, ON_N1);
        let key = ManifestKind::ProxyCertificate.key("shop", "a").to_bytes();
        let password = ManifestKind::BgpPassword.key("shop", "a").to_bytes();
        for (caller, expected) in [
            (caller(Organisation::Node, "n1"), [true, true]),
            (caller(Organisation::Node, "n2"), [false, true]),
            (
                caller(Organisation::Node, "n1").with_machine_mark(true),
                [false; 2],
            ),
            (caller(Organisation::Peer, "n1"), [false; 2]),
            (caller(Organisation::Reader, "n1"), [false; 2]),
        ] {
            let access = KeyAccess::new(&caller, changes.state());
            for (key, expected) in [&key, &password].into_iter().zip(expected) {
                let is_sent = access.grants().has_secret(key);
                assert_eq!(is_sent, expected, "{caller:?}");
                assert!(!caller.may_read(key, &[]), "{caller:?}");
            }
        }
    }

    #[test]
    fn a_vm_has_routes_only_while_a_gateway_names_it() {
        let mut changes = Changes::new();
        changes.put(EDGE, ON_N1);
        let route = ManifestKind::ProxyRoute.key("shop", "a").to_bytes();
        for (name, is_machine, expected) in
            [("n1", true, true), ("n2", true, false), ("n2", false, true)]
        {
            let caller = caller(Organisation::Node, name).with_machine_mark(is_machine);
            let grants = KeyAccess::new(&caller, changes.state()).grants();
            assert_eq!(grants.has_routes, expected, "{caller:?}");
            assert_eq!(caller.may_read(&route, &[]), !is_machine, "{caller:?}");
        }
        let vm = caller(Organisation::Node, "n1").with_machine_mark(true);
        let access = KeyAccess::new(&vm, changes.state());
        changes.delete(EDGE);
        assert!(!access.holds(changes.state()));
    }

    #[test]
    fn a_node_that_begins_to_serve_lists_again() {
        let (mut changes, n1) = (Changes::new(), caller(Organisation::Node, "n1"));
        let before = KeyAccess::new(&n1, changes.state());
        assert!(KeyAccess::depends_on(changes.put(EDGE, ON_N1).key()));
        assert!(!before.holds(changes.state()));
        let (state, revision) = (changes.state(), changes.state().revision());
        let after = KeyAccess::new(&n1, state);
        assert!(!after.can_resume(state, revision - 1) && after.can_resume(state, revision));
        changes.delete(EDGE);
        assert!(!after.holds(changes.state()));
    }
}
