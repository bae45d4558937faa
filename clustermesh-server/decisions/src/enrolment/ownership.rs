//! The owners of names. A machine shares the space of node names with nodes, and the space of Workload names with pods.
//!
//! A machine holds both of its names until it is revoked; after that its record only blocks its own certificates. A node's
//! session [revokes](super::plan_take_name) the machine that has its name.

use crate::claims::ClaimError;
use crate::members::machine;
use crate::reader::Reader;

/// The certificate with which an agent calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeCertificate<'a> {
    /// The node that it names.
    pub node: &'a str,
    /// SHA-256 of its public key, in hex.
    pub key_sha256: &'a str,
    /// The server has issued it to a machine.
    pub is_machine: bool,
}

/// Checks that the holder of a valid certificate owns the name in it.
///
/// # Errors
/// The machine was revoked or has no record, or a machine with another key has the name.
pub fn check_certificate(
    reader: &dyn Reader,
    certificate: NodeCertificate<'_>,
) -> Result<(), ClaimError> {
    let node = || certificate.node.to_owned();
    let known = machine(reader, certificate.node);
    let found = known.map(|known| (known.revoked, known.key_sha256 == certificate.key_sha256));
    match (found, certificate.is_machine) {
        (Some((false, true)), _) | (None | Some((true, false)), false) => Ok(()),
        // Without this check, it would count as a node that runs pods.
        (None, true) => Err(ClaimError::UnknownMachine(node())),
        (Some((false, false)), false) => Err(ClaimError::NameOfMachine(node())),
        (Some(_), _) => Err(ClaimError::Revoked(node())),
    }
}
