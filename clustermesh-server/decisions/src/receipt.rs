//! The receipt that a removal leaves in the store. [`removals`](crate::removals) repeats the removal by it after a restore.

use clustermesh_api::ledger::{RECEIPTS_PER_CLASS_MAX, REMOVED_PREFIX};
use clustermesh_api::roster::Incarnation;
use sha2::{Digest as _, Sha256};

use crate::{Draft, Reader};

/// Agents and peers read nothing below the allocator's prefix.
pub(crate) const SECRET_KEY: &str = "clustermesh.io/alloc/receipts/key";

/// Whatever can be removed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Removed<'a> {
    /// By the hash of its key.
    Machine(&'a str),
    /// By its id.
    Token(&'a str),
    /// The same, by its last use.
    UsedToken(&'a str),
    /// One of its other uses, by the number of uses that were left afterwards.
    Use(&'a str, u32),
    /// That of a VM, after its use or denial. By the VM's name, the hash of its key, and the approval's end.
    Approval(&'a str, &'a str, i64),
    /// By the hash of its secret.
    Invitation(&'a str),
    Cluster(&'a str, &'a Incarnation),
    /// By its groups, and the version of the claim that made it.
    Link(&'a (String, String), u32),
    /// A cluster's place in a group, by the version of the claim that made it.
    Place(&'a str, &'a Incarnation, u32),
    /// A cluster's standing as a founder, likewise.
    Founder(&'a str, &'a Incarnation, u32),
    /// All tokens and approvals, at a forced rotation of the CA. By the number of CAs that were barred before.
    AllGrants(usize),
    /// That of a peer, user or node, by its serial number.
    Certificate(&'a str),
    /// A user of Kubernetes, by name and the number of its readmissions. Its receipt is [sealed](is_sealed).
    User(&'a str, u32),
    /// A peer of the Secret, by its name and the identity of its connection. Its receipt is sealed too.
    Connection(&'a str, &'a str),
}

pub(crate) const SEALED: &str = "sealed";

/// The secret has a fixed length, and a truncated hash cannot be extended.
fn keyed_hash(secret: &[u8], subject: &str) -> u64 {
    let hash = Sha256::new()
        .chain_update(secret)
        .chain_update(subject)
        .finalize();
    hash.iter()
        .take(8)
        .fold(0, |all, byte| all << 8 | u64::from(*byte))
}

/// Replaces the lower half by a MAC of the upper one.
fn seal(secret: &[u8], receipt: u64) -> u64 {
    let upper = receipt >> 32;
    upper << 32 | keyed_hash(secret, &format!("seal {upper}")) >> 32
}

/// Whether the store has made this receipt, of somebody whom it does not list. It then keeps the receipt, and looks it up when they come.
pub(crate) fn is_sealed(secret: &[u8], receipt: u64) -> bool {
    seal(secret, receipt) == receipt
}

pub(crate) fn key_of(class: &str, receipt: u64) -> String {
    format!("{REMOVED_PREFIX}{class}/{receipt:016x}")
}

/// Adds a receipt to a plan.
pub(crate) fn keep(draft: &mut Draft<'_>, class: &str, receipt: u64) {
    let number = |value: &[u8]| serde_json::from_slice::<u64>(value).unwrap_or(0);
    let held = draft.list(format!("{REMOVED_PREFIX}{class}/").as_bytes());
    let newest = held.iter().map(|kv| number(&kv.value)).max().unwrap_or(0);
    if held.len() >= RECEIPTS_PER_CLASS_MAX
        && let Some(oldest) = held.into_iter().min_by_key(|kv| number(&kv.value))
    {
        draft.delete(oldest.key);
    }
    draft.put(key_of(class, receipt), newest.saturating_add(1).to_string());
}

impl Removed<'_> {
    pub(crate) fn receipt(self, secret: &[u8]) -> u64 {
        let subject = match self {
            Self::Machine(key) => format!("machine {key}"),
            Self::Token(id) | Self::UsedToken(id) => format!("token {id}"),
            Self::Approval(name, key, end) => format!("approval {name} {key} {end}"),
            Self::Invitation(secret) => format!("invitation {secret}"),
            Self::Cluster(name, of) => format!("cluster {name} {} {}", of.number, of.first_ca),
            Self::Link((one, other), version) => format!("link {one} {other} {version}"),
            Self::Place(name, of, version) => format!("place {name} {} {version}", of.number),
            Self::Founder(name, of, version) => format!("founder {name} {} {version}", of.number),
            Self::AllGrants(barred) => format!("grants {barred}"),
            Self::Certificate(serial) => format!("certificate {serial}"),
            Self::Use(id, left) => format!("use {id} {left}"),
            Self::User(name, readmissions) => format!("user {readmissions} {name}"),
            Self::Connection(name, identity) => format!("connection {name} {identity}"),
        };
        match keyed_hash(secret, &subject) {
            receipt if self.class() == SEALED => seal(secret, receipt),
            receipt => receipt,
        }
    }

    /// Ordinary joins have a class of their own, so that they displace no revocation.
    const fn class(self) -> &'static str {
        match self {
            Self::UsedToken(_) | Self::Use(..) | Self::Approval(..) | Self::Invitation(_) => "used",
            Self::User(..) | Self::Connection(..) => SEALED,
            _ => "revoked",
        }
    }

    pub(crate) fn key(self, secret: &[u8]) -> String {
        key_of(self.class(), self.receipt(secret))
    }

    /// Whether the store has its receipt.
    pub(crate) fn is_noted(self, reader: &dyn Reader) -> bool {
        let secret = reader.get(SECRET_KEY.as_bytes());
        secret.is_some_and(|kv| reader.get(self.key(&kv.value).as_bytes()).is_some())
    }

    /// Adds its receipt to a plan.
    pub(crate) fn note(self, draft: &mut Draft<'_>) {
        if let Some(secret) = draft.get(SECRET_KEY.as_bytes()) {
            keep(draft, self.class(), self.receipt(&secret.value));
        }
    }
}
