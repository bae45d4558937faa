//! Machines that ask the operator to let them in, and those that the operator has approved.
//!
//! A request is for one name and one key, and so is an approval. Whoever knows the name alone gets nothing by it.

use std::net::{IpAddr, Ipv6Addr};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    Admission, EnrolmentError, Grant, admit, check_name_free, check_node_name, listed, plan_return,
    read, workload, write,
};
use crate::allocate::Plan;
use crate::draft::Draft;
use crate::members::{APPROVAL_PROOF, machine};
use crate::reader::Reader;
use crate::receipt::Removed;
use crate::sessions::is_connected;
use crate::settings::ClusterSettings;

const REQUESTS_PREFIX: &str = "clustermesh.io/alloc/enrolment/requests/";
pub(super) const APPROVALS_PREFIX: &str = "clustermesh.io/alloc/enrolment/approvals/";

/// A request is forgotten after this time, and so is a refusal.
pub const REQUEST_KEPT_MS: i64 = 24 * 3600 * 1000;
/// Fewest letters of a key's hash that name the key: 64 bits, which nobody finds a second key for.
pub const KEY_LETTERS_MIN: usize = 16;
/// Letters of a whole hash.
const KEY_LETTERS: usize = 64;
/// Undecided requests that one network may have at once, so that it leaves room for others.
const REQUESTS_OF_ONE_NETWORK_MAX: usize = 20;
/// Most machines that are approved and have not joined yet.
const APPROVALS_MAX: usize = 10_000;
/// Old records that one plan deletes.
const DELETED_AT_ONCE_MAX: usize = 100;

/// A request as it is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RequestRecord {
    from: IpAddr,
    asked_unix_ms: i64,
    #[serde(default)]
    denied: bool,
}

impl RequestRecord {
    fn is_over(&self, now_unix_ms: i64) -> bool {
        self.asked_unix_ms.saturating_add(REQUEST_KEPT_MS) <= now_unix_ms
    }
}

/// A machine that asks to join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinRequest {
    /// The wanted node name.
    pub node: String,
    /// SHA-256 of its public key, in hex.
    pub key_sha256: String,
    /// Its address, as the server saw it.
    pub from: IpAddr,
    /// Time of the request, or of its refusal, ms since 1970.
    pub asked_unix_ms: i64,
    /// The operator has refused it.
    pub denied: bool,
}

/// A machine that may join once, as it is stored under its name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Approval {
    /// SHA-256 of its public key, in hex.
    pub key_sha256: String,
    /// Namespace and labels that it gets.
    pub grant: Grant,
    /// End of the approval, ms since 1970.
    pub expires_unix_ms: i64,
}

/// A machine's question whether it may join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Asking {
    /// The wanted node name.
    pub node: String,
    /// SHA-256 of the machine's public key, in hex.
    pub key_sha256: String,
    /// Its address, as the server sees it.
    pub from: IpAddr,
    /// End of the certificate that it is to get, ms since 1970.
    pub certificate_expires_unix_ms: i64,
    /// Most requests that the cluster has at once; 0: it takes none.
    pub requests_max: usize,
    /// Longest time since the last certificate of a member ended, ms.
    pub away_ms_max: i64,
}

/// An operator's word that a machine may join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Approving {
    /// The machine's name.
    pub node: String,
    /// Hash of its key or the beginning of one; empty: the only machine that asks under this name.
    pub key: String,
    /// Namespace and labels that it gets.
    pub grant: Grant,
    /// End of the approval, ms since 1970.
    pub expires_unix_ms: i64,
}

fn request_key(node: &str, key_sha256: &str) -> Bytes {
    format!("{REQUESTS_PREFIX}{node}/{key_sha256}").into()
}

fn approval_key(node: &str) -> Bytes {
    format!("{APPROVALS_PREFIX}{node}").into()
}

/// One customer's network counts as one address: an IPv6 host has as many addresses as it likes.
#[must_use]
pub fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(v6) => {
            let [a, b, c, d, ..] = v6.segments();
            Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0).into()
        }
        v4 @ IpAddr::V4(_) => v4,
    }
}

/// All requests, also refused ones and those that are about to be forgotten.
#[must_use]
pub fn requests(reader: &dyn Reader) -> Vec<JoinRequest> {
    let found = listed::<RequestRecord>(reader, REQUESTS_PREFIX).into_iter();
    found
        .filter_map(|(name, record)| {
            let (node, key_sha256) = name.split_once('/')?;
            Some(JoinRequest {
                node: node.to_owned(),
                key_sha256: key_sha256.to_owned(),
                from: record.from,
                asked_unix_ms: record.asked_unix_ms,
                denied: record.denied,
            })
        })
        .collect()
}

/// Machines that are approved and have not joined yet, by name.
#[must_use]
pub fn approvals(reader: &dyn Reader) -> Vec<(String, Approval)> {
    listed(reader, APPROVALS_PREFIX)
}

/// The approval of this machine. One for another key does not count.
fn approval_of(
    reader: &dyn Reader,
    node: &str,
    key_sha256: &str,
    now_unix_ms: i64,
) -> Option<Approval> {
    let approval: Approval = read(&reader.get(&approval_key(node))?).ok()?;
    (approval.key_sha256 == key_sha256 && approval.expires_unix_ms > now_unix_ms)
        .then_some(approval)
}

fn request_of(
    reader: &dyn Reader,
    node: &str,
    key_sha256: &str,
    now_unix_ms: i64,
) -> Option<RequestRecord> {
    let request: RequestRecord = read(&reader.get(&request_key(node, key_sha256))?).ok()?;
    (!request.is_over(now_unix_ms)).then_some(request)
}

/// Whether the machine has asked already, and the operator has not decided.
#[must_use]
pub fn is_waiting(reader: &dyn Reader, node: &str, key_sha256: &str, now_unix_ms: i64) -> bool {
    approval_of(reader, node, key_sha256, now_unix_ms).is_none()
        && request_of(reader, node, key_sha256, now_unix_ms).is_some_and(|known| !known.denied)
}

/// Plans the answer to a machine that asks to join. The result is the namespace of an approved machine's Workload, or
/// `None` while the operator has to decide. A member that asks again with its key stays one.
///
/// # Errors
/// The operator has refused the machine, the cluster takes no more requests, or the name is wrong or taken.
pub fn plan_ask(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    asked: &Asking,
    now_unix_ms: i64,
) -> Result<Plan<Option<String>>, EnrolmentError> {
    let (node, key_sha256) = (&asked.node, &asked.key_sha256);
    check_node_name(node)?;
    let mut draft = Draft::new(reader);
    if let Some(approval) = approval_of(reader, node, key_sha256, now_unix_ms) {
        draft.guard(approval_key(node));
        let admission = Admission {
            service_account: None,
            node,
            key_sha256,
            proof: APPROVAL_PROOF,
            grant: &approval.grant,
            certificate_expires_unix_ms: asked.certificate_expires_unix_ms,
        };
        admit(&mut draft, settings, &admission, now_unix_ms)?;
        draft.delete(approval_key(node));
        Removed::Approval(node, key_sha256, approval.expires_unix_ms).note(&mut draft);
        draft.delete(request_key(node, key_sha256));
        return Ok(Plan {
            txn: draft.into_txn(),
            result: Some(approval.grant.namespace),
        });
    }
    if let Some(known) = machine(reader, node).filter(|known| known.key_sha256 == *key_sha256) {
        if known.revoked {
            return Err(EnrolmentError::Revoked(node.clone()));
        }
        // The answer to its request was lost. If it was away for too long instead, the operator decides anew.
        let back = plan_return(
            reader,
            node,
            key_sha256,
            asked.certificate_expires_unix_ms,
            asked.away_ms_max,
            now_unix_ms,
        );
        if let Ok(plan) = back {
            return Ok(Plan {
                txn: plan.txn,
                result: Some(plan.result),
            });
        }
    }
    match request_of(reader, node, key_sha256, now_unix_ms) {
        Some(known) if known.denied => return Err(EnrolmentError::Denied(node.clone())),
        Some(_) => {}
        None => {
            make_room(&mut draft, asked, now_unix_ms)?;
            let record = RequestRecord {
                from: asked.from.to_canonical(),
                asked_unix_ms: now_unix_ms,
                denied: false,
            };
            let key = request_key(node, key_sha256);
            draft.guard(key.clone());
            draft.put(key, write(&record));
        }
    }
    Ok(Plan {
        txn: draft.into_txn(),
        result: None,
    })
}

/// Deletes old requests, and the oldest refused one if there are too many.
fn make_room(
    draft: &mut Draft<'_>,
    asked: &Asking,
    now_unix_ms: i64,
) -> Result<(), EnrolmentError> {
    if asked.requests_max == 0 {
        return Err(EnrolmentError::Limit(
            "this cluster takes no requests: join with a token of `clustermesh vm token create`, or let the operator set \
             enrolment.requests_max"
                .to_owned(),
        ));
    }
    let (old, kept): (Vec<_>, Vec<_>) = requests(&*draft)
        .into_iter()
        .partition(|known| known.asked_unix_ms.saturating_add(REQUEST_KEPT_MS) <= now_unix_ms);
    for known in old.iter().take(DELETED_AT_ONCE_MAX) {
        draft.delete(request_key(&known.node, &known.key_sha256));
    }
    let network = network_of(asked.from);
    let of_network = kept
        .iter()
        .filter(|known| !known.denied && network_of(known.from) == network);
    if of_network.count() >= REQUESTS_OF_ONE_NETWORK_MAX {
        return Err(EnrolmentError::Limit(format!(
            "{REQUESTS_OF_ONE_NETWORK_MAX} machines of the network {network} ask to join already, which is the limit: let \
             the operator decide with `clustermesh vm approve` or `clustermesh vm deny`, or join with a token"
        )));
    }
    if kept.len() < asked.requests_max {
        return Ok(());
    }
    let oldest_refused = kept
        .iter()
        .filter(|known| known.denied)
        .min_by_key(|known| known.asked_unix_ms);
    let Some(refused) = oldest_refused else {
        return Err(EnrolmentError::Limit(format!(
            "{} machines ask to join already, which is the limit: let the operator decide with `clustermesh vm approve` or \
             `clustermesh vm deny`, or join with a token",
            kept.len()
        )));
    };
    draft.delete(request_key(&refused.node, &refused.key_sha256));
    Ok(())
}

/// Requests for this name whose key begins so.
fn requests_for(
    reader: &dyn Reader,
    node: &str,
    key: &str,
    now_unix_ms: i64,
) -> Result<Vec<(String, RequestRecord)>, EnrolmentError> {
    check_node_name(node)?;
    let is_key = (KEY_LETTERS_MIN..=KEY_LETTERS).contains(&key.len())
        && key
            .bytes()
            .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    if !key.is_empty() && !is_key {
        return Err(EnrolmentError::Invalid(format!(
            "key {key:?}: give {KEY_LETTERS_MIN} to {KEY_LETTERS} of the letters that the machine has printed"
        )));
    }
    let mut found = listed::<RequestRecord>(reader, &format!("{REQUESTS_PREFIX}{node}/"));
    found.retain(|(known, record)| known.starts_with(key) && !record.is_over(now_unix_ms));
    Ok(found)
}

/// Plans the approval of a machine, whether it has asked already or not. The result is the hash of its key.
///
/// # Errors
/// No such machine asks, several do, the name is taken, or labels or namespace break their rules.
pub fn plan_approve(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    asked: &Approving,
    now_unix_ms: i64,
) -> Result<Plan<String>, EnrolmentError> {
    let (node, namespace) = (&asked.node, &asked.grant.namespace);
    workload(namespace, node, &asked.grant.labels, None)?;
    let mut found = requests_for(reader, node, &asked.key, now_unix_ms)?;
    if asked.key.is_empty() {
        found.retain(|(_, record)| !record.denied);
    }
    let key_sha256 = match &found[..] {
        [(key_sha256, _)] => key_sha256.clone(),
        // Approved before it asks.
        [] if asked.key.len() == KEY_LETTERS => asked.key.clone(),
        [] => return Err(EnrolmentError::NoRequest(node.clone())),
        several => {
            return Err(EnrolmentError::SeveralRequests {
                node: node.clone(),
                count: several.len(),
            });
        }
    };
    let mut draft = Draft::new(reader);
    match machine(reader, node) {
        Some(known) if known.revoked && known.key_sha256 == key_sha256 => {
            return Err(EnrolmentError::Revoked(node.clone()));
        }
        // The machine itself, which could not come back.
        Some(known) if known.key_sha256 == key_sha256 && !is_connected(reader, node) => {}
        Some(known) if !known.revoked => {
            return Err(EnrolmentError::NameTaken {
                object: format!("machine {node}"),
            });
        }
        _ => check_name_free(&mut draft, settings, node, namespace)?,
    }
    let (old, kept): (Vec<_>, Vec<_>) = approvals(reader)
        .into_iter()
        .partition(|(_, known)| known.expires_unix_ms <= now_unix_ms);
    for (name, _) in old.iter().take(DELETED_AT_ONCE_MAX) {
        draft.delete(approval_key(name));
    }
    if kept.len() >= APPROVALS_MAX {
        return Err(EnrolmentError::Limit(format!(
            "{APPROVALS_MAX} machines are approved and have not joined, which is the limit: take some back with \
             `clustermesh vm deny`"
        )));
    }
    let approval = Approval {
        key_sha256: key_sha256.clone(),
        grant: asked.grant.clone(),
        expires_unix_ms: asked.expires_unix_ms,
    };
    for key in [approval_key(node), request_key(node, &key_sha256)] {
        draft.guard(key.clone());
        draft.delete(key);
    }
    draft.put(approval_key(node), write(&approval));
    Ok(Plan {
        txn: draft.into_txn(),
        result: key_sha256,
    })
}

/// Plans the refusal of machines that ask to join under this name, or of the one with this key. An approval that was not
/// used ends, too. Members stay.
///
/// # Errors
/// No such machine asks or is approved.
pub fn plan_deny(
    reader: &dyn Reader,
    node: &str,
    key: &str,
    now_unix_ms: i64,
) -> Result<Plan<()>, EnrolmentError> {
    let found = requests_for(reader, node, key, now_unix_ms)?;
    let mut draft = Draft::new(reader);
    let approved = approvals(reader)
        .into_iter()
        .find(|(name, approval)| name == node && approval.key_sha256.starts_with(key));
    if found.is_empty() && approved.is_none() {
        return Err(EnrolmentError::NoRequest(node.to_owned()));
    }
    if let Some((_, approval)) = &approved {
        Removed::Approval(node, &approval.key_sha256, approval.expires_unix_ms).note(&mut draft);
        let key = approval_key(node);
        draft.guard(key.clone());
        draft.delete(key);
    }
    for (key_sha256, record) in found {
        let key = request_key(node, &key_sha256);
        draft.guard(key.clone());
        let denied = RequestRecord {
            asked_unix_ms: now_unix_ms,
            denied: true,
            ..record
        };
        draft.put(key, write(&denied));
    }
    Ok(Plan {
        txn: draft.into_txn(),
        result: (),
    })
}

#[cfg(test)]
mod tests;
