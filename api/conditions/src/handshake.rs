//! Explains why the TLS handshakes of an agent or a peer fail.

use clustermesh_rpc::v1::ConnectionFailure;

/// A reason that both ends can see.
#[derive(Debug, PartialEq, Eq)]
pub struct Diagnosis {
    /// It names no date or address, so that it is the same for all nodes.
    pub cause: &'static str,
    /// For the operator at either end.
    pub remedy: &'static str,
}

/// `None` if the failure is about neither dates nor CAs.
#[must_use]
pub const fn diagnose(failure: ConnectionFailure) -> Option<Diagnosis> {
    match failure {
        ConnectionFailure::Expired
        | ConnectionFailure::NotYetValid
        | ConnectionFailure::ClientExpired => Some(Diagnosis {
            cause: "a clock is wrong, or a certificate has expired",
            remedy: "check the clock at both ends (`timedatectl`). If both are right, replace the expired certificate",
        }),
        ConnectionFailure::UnknownIssuer | ConnectionFailure::ClientUnknownIssuer => {
            Some(Diagnosis {
                cause: "the two ends do not trust the same CA",
                remedy: "give it this cluster's `ca.crt` and a certificate of that CA. A VM must join again, and a peer connect again",
            })
        }
        _ => None,
    }
}
