//! Tokens with which machines join, and the machines that joined with them or with another proof.
//!
//! `requests` has the machines that ask the operator, `signed` those that bring a token of another system, `ending` those
//! that go, `groups` those that replace each other. `fate` decides what time does to them.
//!
//! The records stand below the allocator's prefix, which neither agents nor peers read. A token's secret is never
//! stored.

mod ending;
mod error;
mod fate;
mod groups;
mod lapsed;
mod ownership;
mod repair;
mod requests;
mod signed;

use std::collections::BTreeMap;

use bytes::Bytes;
use clustermesh_api::manifest::{
    API_VERSION, KIND_WORKLOAD, Manifest, Metadata, WorkloadManifest, WorkloadSpec,
};
use clustermesh_api::names::check_dns_subdomain;
use serde::{Deserialize, Serialize};

use crate::allocate::Plan;
use crate::downtime::Downtime;
use crate::draft::Draft;
use crate::holders::Holders;
use crate::keys;
use crate::manifests::apply_workload;
use crate::members::{is_displaced, is_never, machine_key, member};
use crate::reader::{Kv, Reader};
use crate::receipt::Removed;
use crate::sessions::is_connected;
use crate::settings::ClusterSettings;
use crate::trust::{is_barred, orders};

pub use crate::members::{MACHINES_PREFIX, MachineRecord, is_removed, machine, machine_name};
pub use ending::{plan_expel_machine, plan_leave, plan_revoke_machine, plan_take_name};
pub use error::EnrolmentError;
pub use fate::{Agenda, Fate, fate, plan_fate, plan_revoke_removed};
pub use groups::{
    GROUP_EXPIRES_UNIX_MS, GROUP_FORGET_AFTER_SECONDS, Group, LineKey, has_nodes, line_key,
    plan_await_address, plan_await_name, plan_create_group,
};
pub use lapsed::plan_revoke_lapsed;
pub use ownership::{NodeCertificate, check_certificate};
pub use repair::plan_repair;
pub use requests::{
    Approval, Approving, Asking, JoinRequest, KEY_LETTERS_MIN, REQUEST_KEPT_MS, approvals,
    is_waiting, network_of, plan_approve, plan_ask, plan_deny, requests,
};
pub use signed::{SignedProof, plan_forget_signed, plan_join_signed};

use ending::clear_records;

const TOKENS_PREFIX: &str = "clustermesh.io/alloc/enrolment/tokens/";

/// Most tokens that a cluster has at once.
pub const MAX_TOKENS: usize = 1_000;
/// Most machines that can join with one token.
pub const MAX_TOKEN_USES: u32 = 10_000;
/// Longest life of a token: 30 days.
pub const MAX_TOKEN_TTL_SECONDS: u32 = 30 * 24 * 3600;
/// An expired token is kept this long, so that its user gets the error "expired" and not "unknown".
const EXPIRED_TOKEN_KEPT_MS: i64 = 24 * 3600 * 1000;
/// A machine that was let in and has never had a session is revoked after this time, if its certificate has ended by then.
pub const JOINING_KEPT_SECONDS: u32 = 24 * 3600;

/// A token as it is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TokenRecord {
    /// SHA-256 of the secret, in hex.
    pub secret_sha256: String,
    /// The cluster that machines join with it.
    pub cluster: String,
    /// Namespace of its machines.
    pub namespace: String,
    /// Labels of its machines.
    pub labels: BTreeMap<String, String>,
    /// Service account of its machines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_account: Option<String>,
    /// End of its life, ms since 1970.
    pub expires_unix_ms: i64,
    /// Number of machines that may join with it.
    pub uses: u32,
    /// Number of machines that may still join.
    pub uses_left: u32,
    /// Its machines are revoked after this time without a session; 0: never.
    #[serde(default, skip_serializing_if = "is_never")]
    pub forget_after_seconds: u32,
    /// The group whose grant it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<Group>,
    /// The user who has made it. That user's revocation ends it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub made_by: String,
}

/// Namespace and labels that an operator gives a machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Grant {
    /// Namespace of its Workload.
    pub namespace: String,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// It is revoked after this time without a session; 0: never.
    #[serde(default, skip_serializing_if = "is_never")]
    pub forget_after_seconds: u32,
}

/// A machine's request to join with a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Redemption {
    /// The cluster that its token names.
    pub cluster: String,
    /// The token's id.
    pub token: String,
    /// SHA-256 of the token's secret, in hex.
    pub secret_sha256: String,
    /// The wanted node name.
    pub node: String,
    /// SHA-256 of the machine's public key, in hex.
    pub key_sha256: String,
    /// End of the certificate that it is to get, ms since 1970.
    pub certificate_expires_unix_ms: i64,
}

fn token_key(id: &str) -> Bytes {
    format!("{TOKENS_PREFIX}{id}").into()
}

fn read<T: serde::de::DeserializeOwned>(kv: &Kv) -> Result<T, EnrolmentError> {
    serde_json::from_slice(&kv.value).map_err(|error| EnrolmentError::Damaged {
        key: String::from_utf8_lossy(&kv.key).into_owned(),
        reason: error.to_string(),
    })
}

fn write<T: Serialize>(value: &T) -> Bytes {
    // Flat structs of text and numbers, which serde_json always takes.
    serde_json::to_vec(value).unwrap_or_default().into()
}

/// Name behind the prefix, and the value.
fn listed<T: serde::de::DeserializeOwned>(reader: &dyn Reader, prefix: &str) -> Vec<(String, T)> {
    reader
        .list(prefix.as_bytes())
        .iter()
        .filter_map(|kv| {
            let name = std::str::from_utf8(kv.key.get(prefix.len()..)?).ok()?;
            Some((name.to_owned(), read(kv).ok()?))
        })
        .collect()
}

/// All tokens, by id.
#[must_use]
pub fn tokens(reader: &dyn Reader) -> Vec<(String, TokenRecord)> {
    listed(reader, TOKENS_PREFIX)
}

/// All machines that joined with tokens, by name.
#[must_use]
pub fn machines(reader: &dyn Reader) -> Vec<(String, MachineRecord)> {
    listed(reader, MACHINES_PREFIX)
}

/// The Workload that stands for a machine. Its manifest is checked like any other.
fn workload(
    namespace: &str,
    name: &str,
    labels: &BTreeMap<String, String>,
    service_account: Option<&str>,
) -> Result<WorkloadManifest, EnrolmentError> {
    let manifest = Manifest::Workload(WorkloadManifest {
        api_version: API_VERSION.to_owned(),
        kind: KIND_WORKLOAD.to_owned(),
        metadata: Metadata {
            name: name.to_owned(),
            namespace: namespace.to_owned(),
            labels: labels.clone(),
            annotations: BTreeMap::new(),
            owner: None,
        },
        // Other nodes then do not learn of it, and cannot attach a pod of the same name under its identity.
        spec: WorkloadSpec {
            node: Some(name.to_owned()),
            service_account: service_account.map(str::to_owned),
            ..WorkloadSpec::default()
        },
    });
    match Manifest::from_json(&manifest.to_json()) {
        Ok(Manifest::Workload(workload)) => Ok(workload),
        Ok(_) => Err(EnrolmentError::Invalid("not a Workload".to_owned())),
        Err(error) => Err(EnrolmentError::Invalid(error.to_string())),
    }
}

/// Whether a machine can have this namespace and these labels.
///
/// # Errors
/// One of them breaks its rule.
pub fn check_grant(grant: &Grant) -> Result<(), EnrolmentError> {
    workload(&grant.namespace, "machine", &grant.labels, None).map(drop)
}

/// Plans a new token under a random `id`.
///
/// # Errors
/// Labels or namespace break their rules, or there are too many tokens.
pub fn plan_create_token(
    reader: &dyn Reader,
    id: &str,
    token: &TokenRecord,
    now_unix_ms: i64,
) -> Result<Plan<()>, EnrolmentError> {
    let account = token.service_account.as_deref();
    workload(&token.namespace, "machine", &token.labels, account)?;
    let mut draft = Draft::new(reader);
    let mut count = 0;
    for (old, record) in tokens(reader) {
        if record.expires_unix_ms + EXPIRED_TOKEN_KEPT_MS < now_unix_ms {
            draft.delete(token_key(&old));
        } else {
            count += 1;
        }
    }
    if count >= MAX_TOKENS {
        return Err(EnrolmentError::TooManyTokens);
    }
    let key = token_key(id);
    draft.guard(key.clone());
    draft.put(key, write(token));
    Ok(Plan {
        txn: draft.into_txn(),
        result: (),
    })
}

/// Plans the end of a token. Machines that joined with it stay.
///
/// # Errors
/// There is no such token.
pub fn plan_revoke_token(reader: &dyn Reader, id: &str) -> Result<Plan<()>, EnrolmentError> {
    let mut draft = Draft::new(reader);
    if !draft.delete(token_key(id)) {
        return Err(EnrolmentError::UnknownToken);
    }
    Removed::Token(id).note(&mut draft);
    Ok(Plan {
        txn: draft.into_txn(),
        result: (),
    })
}

/// Plans that a token has only so many uses `left`, because the store has lost the others.
pub(crate) fn plan_lost_uses(
    reader: &dyn Reader,
    id: &str,
    token: TokenRecord,
    left: u32,
) -> crate::Txn {
    let mut draft = Draft::new(reader);
    draft.guard(token_key(id));
    draft.put(
        token_key(id),
        write(&TokenRecord {
            uses_left: left,
            ..token
        }),
    );
    Removed::Use(id, left).note(&mut draft);
    draft.into_txn()
}

/// Deletes all tokens and approvals, and the key that the lines of groups pin. Machines that joined with them stay.
///
/// Call it before the rotation bars its CAs, because the receipt must match a backup from before.
pub fn revoke_tokens_and_approvals(draft: &mut Draft<'_>) {
    Removed::AllGrants(orders(draft).barred.len()).note(draft);
    draft.delete(groups::LINE_KEY);
    for prefix in [TOKENS_PREFIX, requests::APPROVALS_PREFIX] {
        draft.guard_prefix(prefix);
        for kv in draft.list(prefix.as_bytes()) {
            draft.delete(kv.key);
        }
    }
}

/// Plans the joining of a machine: one use of the token, the machine's record and its Workload. The result is the
/// Workload's namespace. A machine may repeat the request with the same token and key if the answer was lost. This
/// takes no second use.
///
/// # Errors
/// The token is unknown, of another cluster, expired or used up, or the name is taken.
pub fn plan_redeem(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    asked: &Redemption,
    now_unix_ms: i64,
) -> Result<Plan<String>, EnrolmentError> {
    if asked.cluster != settings.name {
        return Err(EnrolmentError::OtherCluster {
            token: asked.cluster.clone(),
            own: settings.name.clone(),
        });
    }
    let key = token_key(&asked.token);
    let mut token: TokenRecord = read(&reader.get(&key).ok_or(EnrolmentError::UnknownToken)?)?;
    if token.secret_sha256 != asked.secret_sha256 || token.cluster != settings.name {
        return Err(EnrolmentError::UnknownToken);
    }
    if token.expires_unix_ms <= now_unix_ms {
        return Err(EnrolmentError::Expired {
            id: asked.token.clone(),
            seconds: (now_unix_ms - token.expires_unix_ms) / 1000,
        });
    }
    let mut draft = Draft::new(reader);
    draft.guard(key.clone());
    token.refill(now_unix_ms);
    let of_group = token.group.as_ref().map(Group::proof);
    let admission = Admission {
        node: &asked.node,
        key_sha256: &asked.key_sha256,
        proof: of_group.as_ref().unwrap_or(&asked.token),
        service_account: token.service_account.as_deref(),
        grant: &Grant {
            namespace: token.namespace.clone(),
            labels: token.labels.clone(),
            forget_after_seconds: token.forget_after_seconds,
        },
        certificate_expires_unix_ms: asked.certificate_expires_unix_ms,
    };
    let is_new = match admit(&mut draft, settings, &admission, now_unix_ms) {
        Err(EnrolmentError::Revoked(node)) if of_group.is_some() => {
            Err(EnrolmentError::KeyRevoked(node))
        }
        admitted => admitted,
    };
    if is_new? {
        let (id, uses) = (asked.token.clone(), token.uses);
        token.uses_left = token.uses_left.checked_sub(1).ok_or(match of_group {
            Some(_) => EnrolmentError::UsedUpToday { id, uses },
            None => EnrolmentError::UsedUp { id, uses },
        })?;
        match token.uses_left {
            _ if of_group.is_some() => {}
            0 => Removed::UsedToken(&asked.token).note(&mut draft),
            left => Removed::Use(&asked.token, left).note(&mut draft),
        }
    }
    draft.put(key, write(&token));
    Ok(Plan {
        txn: draft.into_txn(),
        result: token.namespace,
    })
}

/// A machine whose proof was accepted.
struct Admission<'a> {
    node: &'a str,
    key_sha256: &'a str,
    /// Name of the proof for [`MachineRecord::token`].
    proof: &'a str,
    grant: &'a Grant,
    service_account: Option<&'a str>,
    certificate_expires_unix_ms: i64,
}

/// Adds the machine's record and its Workload to the plan. Returns false if the machine is in already, and repeats its
/// request because the answer was lost.
fn admit(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    asked: &Admission<'_>,
    now_unix_ms: i64,
) -> Result<bool, EnrolmentError> {
    let (node, namespace) = (asked.node, &asked.grant.namespace);
    check_node_name(node)?;
    let machine_key = machine_key(node);
    draft.guard(machine_key.clone());
    let known = machine(&*draft, node);
    // The previous machine of this name may have a certificate that lasts longer.
    let certificate_expires_unix_ms = known
        .as_ref()
        .map_or(0, |known| known.certificate_expires_unix_ms)
        .max(asked.certificate_expires_unix_ms);
    let joined_before_unix_ms = match known {
        // Certificates of the old machine are for another key.
        Some(known) if known.revoked && known.key_sha256 != asked.key_sha256 => {
            check_name_free(draft, settings, node, namespace)?;
            None
        }
        Some(known)
            if !known.revoked
                && !known.is_removed()
                && known.token == asked.proof
                && known.namespace == *namespace
                && known.key_sha256 == asked.key_sha256
                && !is_displaced(draft, namespace, node) =>
        {
            Some(known.joined_unix_ms)
        }
        Some(known) if known.revoked => return Err(EnrolmentError::Revoked(node.to_owned())),
        // The same machine begins anew, because it could not come back by itself. It has the key, and a proof of today.
        Some(known) if known.key_sha256 == asked.key_sha256 && !is_connected(draft, node) => {
            clear_records(draft, settings, node, &known.namespace)?;
            check_name_free(draft, settings, node, namespace)?;
            None
        }
        Some(known) if known.is_in_group(namespace, asked.proof) => {
            return Err(EnrolmentError::Predecessor(node.to_owned()));
        }
        Some(_) => {
            return Err(EnrolmentError::NameTaken {
                object: format!("machine {node}"),
            });
        }
        None => {
            check_name_free(draft, settings, node, namespace)?;
            None
        }
    };
    // A boot script repeats its line, and must not undo the labels that an operator has given the machine since.
    if joined_before_unix_ms.is_none() || draft.get(&keys::workload(namespace, node)).is_none() {
        let manifest = workload(namespace, node, &asked.grant.labels, asked.service_account)?;
        apply_workload(draft, settings, manifest, now_unix_ms)
            .map_err(|error| EnrolmentError::Invalid(error.to_string()))?;
    }
    let record = MachineRecord {
        namespace: namespace.clone(),
        token: asked.proof.to_owned(),
        key_sha256: asked.key_sha256.to_owned(),
        joined_unix_ms: joined_before_unix_ms.unwrap_or(now_unix_ms),
        certificate_expires_unix_ms,
        revoked: false,
        removed_unix_ms: 0,
        forget_after_seconds: asked.grant.forget_after_seconds,
        successor_unix_ms: 0,
    };
    draft.put(machine_key, write(&record));
    Ok(joined_before_unix_ms.is_none())
}

fn check_node_name(node: &str) -> Result<(), EnrolmentError> {
    check_dns_subdomain(node)
        .map_err(|error| EnrolmentError::Invalid(format!("node name: {error}")))
}

/// A machine must not take over the name of a node that joined in another way, nor the Workload of a pod.
fn check_name_free(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    node: &str,
    namespace: &str,
) -> Result<(), EnrolmentError> {
    for (key, object) in [
        (keys::node(&settings.name, node), format!("node {node}")),
        (keys::session(node), format!("node {node}")),
        (
            keys::workload(namespace, node),
            format!("Workload {namespace}/{node}"),
        ),
    ] {
        if draft.get(&key).is_some() {
            return Err(EnrolmentError::NameTaken { object });
        }
        draft.guard(key);
    }
    // A pod's endpoints outlive its Workload, and would get the machine's identity.
    if let Some(holder) = Holders::read(draft, namespace, node).0.keys().next() {
        let object = format!("pod {namespace}/{node} on node {holder}");
        return Err(EnrolmentError::NameTaken { object });
    }
    Ok(())
}

/// Plans the next certificate of a machine. The result is the namespace of its Workload.
///
/// # Errors
/// The machine is unknown or revoked.
pub fn plan_renew(
    reader: &dyn Reader,
    node: &str,
    key_sha256: &str,
    certificate_expires_unix_ms: i64,
) -> Result<Plan<String>, EnrolmentError> {
    let known = member(reader, node);
    let mut record = known.ok_or_else(|| EnrolmentError::UnknownMachine(node.to_owned()))?;
    if record.key_sha256 != key_sha256 {
        return Err(EnrolmentError::Invalid(format!(
            "machine {node} renews its certificate for the key that it has"
        )));
    }
    record.certificate_expires_unix_ms = record
        .certificate_expires_unix_ms
        .max(certificate_expires_unix_ms);
    let mut draft = Draft::new(reader);
    let key = machine_key(node);
    draft.guard(key.clone());
    draft.put(key, write(&record));
    Ok(Plan {
        txn: draft.into_txn(),
        result: record.namespace,
    })
}

/// Plans a certificate for a machine whose last one expired while it was off. It must use the same key. `away_ms_max`
/// is the longest time since the last certificate ended, without the outages of the servers.
///
/// # Errors
/// The machine is unknown or revoked, has another key, was away for longer, or has missed a forced rotation of the CA.
pub fn plan_return(
    reader: &dyn Reader,
    node: &str,
    key_sha256: &str,
    certificate_expires_unix_ms: i64,
    away_ms_max: i64,
    now_unix_ms: i64,
) -> Result<Plan<String>, EnrolmentError> {
    let may_return = machine(reader, node).is_some_and(|known| {
        let away_ms =
            Downtime::read(reader, now_unix_ms).uptime_ms_since(known.certificate_expires_unix_ms);
        !known.revoked && known.key_sha256 == key_sha256 && away_ms < away_ms_max
    });
    if !may_return || is_barred(reader, node, key_sha256) {
        return Err(EnrolmentError::NoWayBack(node.to_owned()));
    }
    plan_renew(reader, node, key_sha256, certificate_expires_unix_ms)
}

#[cfg(test)]
mod tests;
