//! Decides who may do what, by the role that a certificate gives and the key ranges of each role.

mod certificate;
mod credentials;
mod delegate;
mod member;
mod name;
pub mod password;
mod readers;
mod ready_made;
mod responder;
mod shared_ca;
mod tokens;

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use clustermesh_api::etcd::rpc::{Compare, RequestOp, TxnRequest, request_op};
use clustermesh_api::keys::{ALLOC_PREFIX, CILIUM_PREFIX, COPIED_ADDRESSES_PREFIX, OWN_PREFIX};
use clustermesh_api::limits::MAX_TXN_OPS;
use clustermesh_core::auth::Access;
use clustermesh_decisions::enrolment::NodeCertificate;
use clustermesh_process::{CertificateSubject, Organisation};
use tonic::Status;

pub use credentials::Credentials;
pub use member::{MemberTls, is_transit_call};
pub use readers::ReadingPeers;
pub use ready_made::seed;
pub use shared_ca::SharedCa;
pub use tokens::{TokenUses, new_token, token_digest};

/// etcd's text for a refused call.
pub const PERMISSION_DENIED: &str = "etcdserver: permission denied";

/// Prefixes of the mesh's records.
pub const RECORDS: [&str; 2] = ["cilium/", "clustermesh.io/"];

/// Says what a transaction of a role that only reads may hold.
const READ_TXN: &str =
    "with this certificate, a transaction can only read, and at most 128 single keys or counts";

/// The verified holder of one connection's certificate, as this cluster sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    role: Role,
    readable: Arc<[Span]>,
    /// The certificate's, which may name a user of the store.
    common_name: Option<String>,
    /// The person or tool that the certificate was issued to.
    user_id: Option<String>,
    /// The issuer has chosen that name.
    is_vouched: bool,
    /// A reader that may also evacuate and drill.
    is_responder: bool,
    /// SHA-256 of the certificate's public key, in hex.
    key_sha256: Option<String>,
    /// The server has issued the certificate to a machine.
    is_machine: bool,
    is_replica: bool,
    is_of_shared_ca: bool,
    /// The file of the roster member's CAs that have verified it. Each incarnation has its own.
    member_ca: Option<Arc<PathBuf>>,
    /// Its certificate was verified after so many removals of CAs.
    pub(crate) ca_removals: u64,
    certificate: Option<Arc<clustermesh_ca::Certificate>>,
    is_lapsed: bool,
    is_at_entry_port: bool,
    /// Address that the connection comes from.
    address: Option<IpAddr>,
    /// The VM that has come in place of the peer.
    delegate: Option<Arc<delegate::Delegate>>,
}

/// Role of a caller in this cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Role {
    /// An agent of this cluster: reads records, writes through its session.
    Node {
        /// The node's name, from the certificate.
        name: String,
    },
    /// Another cluster's server: reads what this cluster exports.
    Peer {
        /// That cluster's name, from the certificate.
        cluster: String,
    },
    /// May do everything.
    Operator {
        /// Common name, for logs.
        name: String,
    },
    /// Reads status, records and flows.
    Reader,
    /// Known to the CA, but with no right here.
    Nobody {
        /// Why not, and what would help.
        reason: String,
    },
}

/// Keys from `start` up to, without, `end`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Span {
    start: Bytes,
    end: Bytes,
}

impl Span {
    fn prefix(prefix: impl Into<Bytes>) -> Self {
        let start = prefix.into();
        let end = clustermesh_decisions::prefix_end(&start);
        Self { start, end }
    }

    fn between(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        Self {
            start: start.into(),
            end: end.into(),
        }
    }

    fn key(key: impl Into<Bytes>) -> Self {
        let start = key.into();
        let mut end = start.to_vec();
        end.push(0);
        Self {
            start,
            end: end.into(),
        }
    }

    fn covers(&self, key: &[u8], range_end: &[u8]) -> bool {
        let from = key >= self.start.as_ref() && key < self.end.as_ref();
        match range_end {
            [] => from,
            // "All keys from here": no span reaches that far.
            [0] => false,
            end => from && end <= self.end.as_ref(),
        }
    }
}

impl Caller {
    /// The role of `identity` in `cluster` (`None`: a plain store, which only knows operators).
    #[must_use]
    pub fn new(identity: &CertificateSubject, cluster: Option<&str>) -> Self {
        let role = role(identity, cluster);
        let readable = match (&role, cluster) {
            // All records but the server's bookkeeping: hashes of tokens are there, too.
            (Role::Node { .. } | Role::Reader, _) => [
                Span::prefix(CILIUM_PREFIX),
                Span::between(OWN_PREFIX, ALLOC_PREFIX),
                Span::between(
                    clustermesh_decisions::prefix_end(ALLOC_PREFIX.as_bytes()),
                    clustermesh_decisions::prefix_end(OWN_PREFIX.as_bytes()),
                ),
            ]
            .into(),
            (Role::Peer { .. }, Some(own)) => [
                Span::prefix("cilium/.heartbeat"),
                Span::prefix("cilium/state/"),
                Span::key(format!("cilium/cluster-config/{own}")),
                Span::prefix(format!("cilium/synced/{own}/")),
            ]
            .into(),
            _ => [].into(),
        };
        Self {
            role,
            readable,
            common_name: Some(identity.common_name.clone()),
            user_id: None,
            is_vouched: false,
            is_responder: false,
            key_sha256: None,
            is_machine: false,
            is_replica: identity.organisation == Organisation::Server
                && cluster == Some(identity.cluster.as_str()),
            is_of_shared_ca: false,
            member_ca: None,
            ca_removals: 0,
            certificate: None,
            is_lapsed: false,
            is_at_entry_port: false,
            address: None,
            delegate: None,
        }
    }

    /// A caller in clear: a process of this machine. The configuration says that it may do everything.
    #[must_use]
    pub fn local() -> Self {
        Self {
            role: Role::Operator {
                name: "local".to_owned(),
            },
            readable: [].into(),
            common_name: None,
            user_id: None,
            is_vouched: false,
            is_responder: false,
            key_sha256: None,
            is_machine: false,
            is_replica: false,
            is_of_shared_ca: false,
            member_ca: None,
            ca_removals: 0,
            certificate: None,
            is_lapsed: false,
            is_at_entry_port: false,
            address: None,
            delegate: None,
        }
    }

    /// Whether it came without TLS.
    #[must_use]
    pub fn is_in_clear(&self) -> bool {
        matches!(self.role, Role::Operator { .. }) && self.common_name.is_none()
    }

    /// A caller whose certificate says nothing that this project knows.
    #[must_use]
    pub fn nobody(reason: String) -> Self {
        Self {
            role: Role::Nobody { reason },
            readable: [].into(),
            common_name: None,
            user_id: None,
            is_vouched: false,
            is_responder: false,
            key_sha256: None,
            is_machine: false,
            is_replica: false,
            is_of_shared_ca: false,
            member_ca: None,
            ca_removals: 0,
            certificate: None,
            is_lapsed: false,
            is_at_entry_port: false,
            address: None,
            delegate: None,
        }
    }

    /// The caller of a request, put there by the accept loop.
    ///
    /// # Errors
    /// `Unauthenticated` when the request did not come through it.
    pub fn of<T>(request: &tonic::Request<T>) -> Result<Arc<Self>, Status> {
        request
            .extensions()
            .get::<Arc<Self>>()
            .cloned()
            .ok_or_else(|| Status::unauthenticated("no client certificate"))
    }

    /// The role.
    #[must_use]
    pub fn role(&self) -> &Role {
        &self.role
    }

    /// The other cluster whose server it is.
    #[must_use]
    pub fn peer(&self) -> Option<&str> {
        match &self.role {
            Role::Peer { cluster } => Some(cluster),
            _ => None,
        }
    }

    /// Whether it is a server of this cluster.
    #[must_use]
    pub const fn is_replica(&self) -> bool {
        self.is_replica
    }

    /// The same, by a certificate with this public key (SHA-256, hex).
    #[must_use]
    pub fn with_key(mut self, sha256: String) -> Self {
        self.key_sha256 = Some(sha256);
        self
    }

    /// The same, by a certificate that the server has issued to a machine, or by another one.
    #[must_use]
    pub fn with_machine_mark(mut self, is_machine: bool) -> Self {
        self.is_machine = is_machine;
        if is_machine && self.node().is_some() {
            // Its stream carries the records that concern it. It reads only the names of the remote pods in its flows.
            self.readable = [Span::prefix(COPIED_ADDRESSES_PREFIX)].into();
        }
        self
    }

    /// The same, over a connection from there.
    #[must_use]
    pub fn with_address(mut self, address: IpAddr) -> Self {
        self.address = Some(address.to_canonical());
        self
    }

    /// The same, over a connection to `listen_entry`.
    #[must_use]
    pub fn at_entry_port(mut self) -> Self {
        self.is_at_entry_port = true;
        self
    }

    /// Whether it is a machine that has come by `listen_entry`.
    #[must_use]
    pub const fn is_machine_at_entry_port(&self) -> bool {
        self.is_at_entry_port && self.is_machine && matches!(self.role, Role::Node { .. })
    }

    /// Address that the connection comes from, as this server sees it.
    #[must_use]
    pub const fn address(&self) -> Option<IpAddr> {
        self.address
    }

    /// The certificate of a node or machine; `None` for other roles.
    #[must_use]
    pub fn node_certificate(&self) -> Option<NodeCertificate<'_>> {
        Some(NodeCertificate {
            node: self.node()?,
            key_sha256: self.key_sha256.as_deref()?,
            is_machine: self.is_machine,
        })
    }

    /// The node whose agent it is.
    #[must_use]
    pub fn node(&self) -> Option<&str> {
        match &self.role {
            Role::Node { name } => Some(name),
            _ => None,
        }
    }

    /// Name under which the caller's share of limited resources is counted. `None`: the caller has no limit of its own.
    #[must_use]
    pub fn holder(&self) -> Option<String> {
        match &self.role {
            Role::Node { name } => Some(format!("node {name}")),
            Role::Peer { cluster } if self.is_delegate() => Some(format!("VMs of peer {cluster}")),
            Role::Peer { cluster } => Some(format!("peer {cluster}")),
            Role::Reader => Some("readers".to_owned()),
            Role::Operator { .. } | Role::Nobody { .. } => None,
        }
    }

    /// Whether every key of the range may be read.
    #[must_use]
    pub fn may_read(&self, key: &[u8], range_end: &[u8]) -> bool {
        match &self.role {
            Role::Operator { .. } => true,
            Role::Nobody { .. } => false,
            Role::Node { .. } | Role::Peer { .. } | Role::Reader => {
                self.readable.iter().any(|span| span.covers(key, range_end))
            }
        }
    }

    /// Reads of a range.
    ///
    /// # Errors
    /// `PermissionDenied` when the role does not hold the whole range.
    pub fn check_read(&self, key: &[u8], range_end: &[u8]) -> Result<(), Status> {
        if self.may_read(key, range_end) {
            Ok(())
        } else {
            Err(self.denied())
        }
    }

    /// Writes, leases, compaction, manifests: operators only.
    ///
    /// # Errors
    /// `PermissionDenied` for every other role.
    pub fn check_operator(&self) -> Result<(), Status> {
        match self.role {
            Role::Operator { .. } => Ok(()),
            _ => Err(self.denied()),
        }
    }

    /// Calls about the whole mesh: operators, and readers if the call only reads.
    ///
    /// # Errors
    /// `PermissionDenied` for others.
    pub fn check_access(&self, access: Access) -> Result<(), Status> {
        match (&self.role, access) {
            (Role::Reader, Access::Read) => Ok(()),
            _ => self.check_operator(),
        }
    }

    /// Calls that touch no key (status, members).
    ///
    /// # Errors
    /// `PermissionDenied` when the certificate gives no role here.
    pub fn check_known(&self) -> Result<(), Status> {
        match self.role {
            Role::Nobody { .. } => Err(self.denied()),
            _ => Ok(()),
        }
    }

    /// The agents' stream: nodes of this cluster and operators.
    ///
    /// # Errors
    /// `PermissionDenied` for others.
    pub fn check_agent_stream(&self) -> Result<(), Status> {
        match self.role {
            Role::Node { .. } | Role::Operator { .. } => Ok(()),
            _ => Err(self.denied()),
        }
    }

    /// Checks all compares and operations of a transaction, nested ones too. Callers that may only read may read only
    /// single keys and counts, and few of them. Otherwise one request could multiply a listing by its operations.
    ///
    /// # Errors
    /// `PermissionDenied` when one of them is not allowed.
    pub fn check_txn(&self, txn: &TxnRequest) -> Result<(), Status> {
        match self.role {
            Role::Operator { .. } => Ok(()),
            _ => self.check_reads(txn, &mut { MAX_TXN_OPS }),
        }
    }

    /// Depth is bounded by prost's decoder (100).
    fn check_reads(&self, txn: &TxnRequest, left: &mut usize) -> Result<(), Status> {
        let count = txn.compare.len() + txn.success.len() + txn.failure.len();
        *left = left
            .checked_sub(count)
            .ok_or_else(|| Status::permission_denied(format!("{PERMISSION_DENIED}: {READ_TXN}")))?;
        for Compare { key, range_end, .. } in &txn.compare {
            self.check_read(key, range_end)?;
        }
        for RequestOp { request } in txn.success.iter().chain(&txn.failure) {
            match request {
                Some(request_op::Request::RequestRange(range)) => {
                    self.check_read(&range.key, &range.range_end)?;
                    if !range.range_end.is_empty() && !range.count_only {
                        return Err(Status::permission_denied(format!(
                            "{PERMISSION_DENIED}: {READ_TXN}"
                        )));
                    }
                }
                Some(request_op::Request::RequestTxn(nested)) => self.check_reads(nested, left)?,
                Some(
                    request_op::Request::RequestPut(_) | request_op::Request::RequestDeleteRange(_),
                ) => return Err(self.denied()),
                None => {}
            }
        }
        Ok(())
    }

    fn denied(&self) -> Status {
        match &self.role {
            Role::Nobody { reason } => {
                Status::permission_denied(format!("{PERMISSION_DENIED}: {reason}"))
            }
            _ => Status::permission_denied(PERMISSION_DENIED),
        }
    }
}

fn role(identity: &CertificateSubject, cluster: Option<&str>) -> Role {
    let own = cluster == Some(identity.cluster.as_str());
    let elsewhere = || Role::Nobody {
        reason: format!(
            "the certificate is for cluster {:?}, this server is of {}; use one issued for it",
            identity.cluster,
            cluster.map_or_else(|| "no cluster".to_owned(), |name| format!("{name:?}")),
        ),
    };
    match identity.organisation {
        Organisation::Operator if own || cluster.is_none() => Role::Operator {
            name: identity.common_name.clone(),
        },
        Organisation::Reader if own => Role::Reader,
        Organisation::Node if own => Role::Node {
            name: identity.common_name.clone(),
        },
        // A server's own certificate serves towards its peers where no other is configured.
        Organisation::Peer | Organisation::Server if cluster.is_some() => Role::Peer {
            cluster: identity.cluster.clone(),
        },
        Organisation::Observer => Role::Nobody {
            reason: format!(
                "a certificate of {} gives access only to flows; ask the node agents for them, not this server",
                identity.organisation.as_str()
            ),
        },
        _ => elsewhere(),
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_api::etcd::rpc::{PutRequest, RangeRequest};

    use super::*;

    fn caller(organisation: Organisation, cluster: &str) -> Caller {
        let identity = CertificateSubject {
            organisation,
            cluster: cluster.into(),
            common_name: "w1".into(),
        };
        Caller::new(&identity, Some("c1"))
    }

    #[test]
    fn a_peer_reads_what_this_cluster_exports_and_nothing_else() {
        let peer = caller(Organisation::Peer, "c2");
        for (key, end) in [
            ("cilium/state/nodes/v1/c1/", "cilium/state/nodes/v1/c10"),
            ("cilium/state/", "cilium/state0"),
            ("cilium/.heartbeat", "cilium/.heartbeau"),
            ("cilium/cluster-config/c1", ""),
            ("cilium/synced/c1/", "cilium/synced/c10"),
        ] {
            assert!(peer.may_read(key.as_bytes(), end.as_bytes()), "{key}");
        }
        for (key, end) in [
            ("cilium/", "cilium0"),
            ("cilium/cache/nodes/v1/c3/", "cilium/cache/nodes/v1/c30"),
            ("cilium/cluster-config/c3", ""),
            ("cilium/cluster-config/c1", "cilium/cluster-config/c3"),
            ("cilium/synced/c2/", "cilium/synced/c20"),
            (
                "clustermesh.io/workloads/v1/",
                "clustermesh.io/workloads/v10",
            ),
            ("cilium/state/", "\0"),
            ("\0", "\0"),
        ] {
            assert!(!peer.may_read(key.as_bytes(), end.as_bytes()), "{key}");
        }
        assert!(peer.check_operator().is_err());
    }

    #[test]
    fn a_node_reads_its_own_cluster_only() {
        let node = caller(Organisation::Node, "c1");
        assert!(node.may_read(b"cilium/", b"cilium0"));
        assert!(node.may_read(b"clustermesh.io/services/v1/a", b""));
        assert!(!node.may_read(b"registry/", b"registry0"));
        assert!(!node.may_read(b"clustermesh.io/alloc/enrolment/tokens/a", b""));
        assert!(!node.may_read(b"clustermesh.io/", b"clustermesh.io0"));
        let stranger = caller(Organisation::Node, "c2");
        let error = stranger.check_read(b"cilium/a", b"").unwrap_err();
        assert_eq!(error.code(), tonic::Code::PermissionDenied);
        assert!(error.message().contains("c2"), "{error}");
    }

    #[test]
    fn an_operator_of_another_cluster_has_no_rights() {
        assert!(
            caller(Organisation::Operator, "c1")
                .check_operator()
                .is_ok()
        );
        assert!(
            caller(Organisation::Operator, "c2")
                .check_operator()
                .is_err()
        );
        assert!(caller(Organisation::Operator, "c2").check_known().is_err());
    }

    #[test]
    fn a_transaction_is_judged_by_each_of_its_parts() {
        let node = caller(Organisation::Node, "c1");
        let read = RequestOp {
            request: Some(request_op::Request::RequestRange(RangeRequest {
                key: "cilium/a".into(),
                ..Default::default()
            })),
        };
        let write = RequestOp {
            request: Some(request_op::Request::RequestPut(PutRequest {
                key: "cilium/a".into(),
                ..Default::default()
            })),
        };
        let nested = |operation: &RequestOp| TxnRequest {
            failure: vec![RequestOp {
                request: Some(request_op::Request::RequestTxn(TxnRequest {
                    success: vec![operation.clone()],
                    ..Default::default()
                })),
            }],
            ..Default::default()
        };
        assert!(node.check_txn(&nested(&read)).is_ok());
        let error = node.check_txn(&nested(&write)).unwrap_err();
        assert_eq!(error.message(), PERMISSION_DENIED);
        let compare = TxnRequest {
            compare: vec![Compare {
                key: "registry/a".into(),
                ..Default::default()
            }],
            ..Default::default()
        };
        assert!(node.check_txn(&compare).is_err());
    }

    #[test]
    fn a_reader_cannot_multiply_a_listing_by_one_transaction() {
        let peer = caller(Organisation::Peer, "c2");
        let reads = |count_only, count| TxnRequest {
            success: vec![
                RequestOp {
                    request: Some(request_op::Request::RequestRange(RangeRequest {
                        key: "cilium/state/".into(),
                        range_end: "cilium/state0".into(),
                        count_only,
                        ..Default::default()
                    })),
                };
                count
            ],
            ..Default::default()
        };
        let nested = |inner: TxnRequest, count| TxnRequest {
            failure: vec![
                RequestOp {
                    request: Some(request_op::Request::RequestTxn(inner)),
                };
                count
            ],
            ..Default::default()
        };
        assert!(peer.check_txn(&reads(true, 128)).is_ok());
        for refused in [
            reads(false, 1),
            reads(true, 129),
            nested(reads(true, 60), 3),
        ] {
            let error = peer.check_txn(&refused).unwrap_err();
            assert_eq!(error.code(), tonic::Code::PermissionDenied);
            assert!(error.message().contains("single keys"), "{error}");
        }
        let operator = caller(Organisation::Operator, "c1");
        assert!(operator.check_txn(&nested(reads(false, 60), 3)).is_ok());
    }
}
