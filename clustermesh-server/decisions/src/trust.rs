//! Records each holder's CA, and decides when a rotation may go on.
//!
//! The CA itself is in each replica's files. The store has only the [`Orders`] that change those files, until all replicas have
//! carried them out.

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_api::keys::SESSIONS_PREFIX;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::allocate::Plan;
use crate::members::is_removed;
use crate::receipt::Removed;
use crate::{Draft, Reader, keys, sessions};

/// The key of the [`Orders`].
pub const ORDERS_KEY: &str = "clustermesh.io/alloc/trust/orders";
const HOLDERS_PREFIX: &str = "clustermesh.io/alloc/trust/holders/";
/// Keys on record for one holder. Each replica of a peer may have its own.
const KEYS_MAX: usize = 8;
/// Replicas of a peer share a record, so all must have polled before the first one's certificate counts for them.
const MEMBERS_MS_MIN: i64 = 10_000;
/// Those who are present get this time before anybody is skipped.
const SKIP_AFTER_MS: i64 = 20_000;

/// A kind of holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// A replica, named by its id.
    Server,
    /// A node, VM or connector.
    Node,
    /// Another cluster.
    Peer,
    /// An operator or reader.
    User,
}

impl Kind {
    /// Its name in keys and in the API.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Node => "node",
            Self::Peer => "peer",
            Self::User => "user",
        }
    }

    pub(crate) fn prefix(self) -> String {
        format!("{HOLDERS_PREFIX}{}/", self.as_str())
    }
}

/// The latest certificate that a server has verified for one key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Seen {
    /// PEM.
    pub certificate: String,
    /// SHA-256 of the key.
    pub key_id: String,
    /// In hex.
    pub serial: String,
    /// The same hash of its CA; empty for an intermediate one.
    pub issuer: String,
    /// Seconds since 1970.
    pub not_after: i64,
    /// This cluster has issued it, and may sign it again.
    pub is_ours: bool,
    /// Its holder has asked for the trust bundle. For a replica: it can replace its files.
    pub follows: bool,
    /// The holder has shown a new key, and this one not since.
    pub is_replaced: bool,
    /// For a replica: the [`Orders::generation`] that its files have.
    pub applied: u64,
}

/// A stage of a rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Stage {
    /// Both CAs are trusted, and the new one signs. Servers keep their certificates, for clients that refuse cross-certificates.
    Members,
    /// Servers get certificates of the new CA.
    Servers,
    /// Servers remove the old CA.
    Retiring,
}

/// The holders that a rotation does not wait for. It always waits for replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Skip {
    /// It waits for all.
    Nobody,
    /// Those who can catch up later.
    Absent,
    /// All, and nobody may catch up.
    Everybody,
}

/// A rotation in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rotation {
    /// The hash of the old CA's key.
    pub old: String,
    /// That of the new one. It is the same if only the CA's certificate was renewed.
    pub new: String,
    /// The new CA and its cross-certificate, PEM.
    pub entries: String,
    /// The new key, encrypted with the old one.
    pub sealed_key: String,
    /// Its stage.
    pub stage: Stage,
    /// Milliseconds since 1970.
    pub started_ms: i64,
    /// The holders that it does not wait for.
    pub skip: Skip,
}

/// The operator's orders to all replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Orders {
    /// Grows with each change that replicas must carry out.
    pub generation: u64,
    /// The rotation in progress.
    pub rotation: Option<Rotation>,
    /// Revocation lists that some replica may lack, PEM.
    pub crls: String,
    /// Serial numbers that a restored store has revoked again. The leader turns them into revocation lists.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub unlisted: BTreeSet<String>,
    /// By peer, and by `user/NAME`: certificates issued before this second are revoked, also those that no server has seen.
    pub revoked_before: BTreeMap<String, i64>,
    /// Revoked users of Kubernetes. RBAC may still allow them new certificates, for example through a group.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub refused_users: BTreeSet<String>,
    /// How often each of those was admitted again.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub readmissions: BTreeMap<String, u32>,
    /// CAs from before a forced rotation. Enrolment takes no VM back whose last certificate is theirs.
    pub barred: BTreeSet<String>,
}

fn read<T: DeserializeOwned + Default>(reader: &dyn Reader, key: &str) -> T {
    let stored = reader.get(key.as_bytes());
    stored
        .and_then(|kv| serde_json::from_slice(&kv.value).ok())
        .unwrap_or_default()
}

fn write(draft: &mut Draft<'_>, key: String, record: &impl Serialize) {
    draft.guard(key.clone());
    draft.put(key, serde_json::to_vec(record).unwrap_or_default());
}

/// Reads the orders.
#[must_use]
pub fn orders(reader: &dyn Reader) -> Orders {
    read(reader, ORDERS_KEY)
}

/// Changes the orders.
pub fn plan_orders(reader: &dyn Reader, change: impl FnOnce(&mut Orders)) -> Plan<()> {
    plan_revocation(reader, &[], change)
}

/// The same for a change that revokes the certificates with these serial numbers.
pub fn plan_revocation(
    reader: &dyn Reader,
    serials: &[String],
    change: impl FnOnce(&mut Orders),
) -> Plan<()> {
    let (before, mut draft) = (orders(reader), Draft::new(reader));
    for serial in serials {
        Removed::Certificate(serial).note(&mut draft);
    }
    let mut after = before.clone();
    change(&mut after);
    if after != before {
        after.generation += u64::from(after.is_pending());
        write(&mut draft, ORDERS_KEY.to_owned(), &after);
    }
    Plan {
        txn: draft.into_txn(),
        result: (),
    }
}

/// The keys of a holder, the newest first.
#[must_use]
pub fn keys_of(reader: &dyn Reader, kind: Kind, name: &str) -> Vec<Seen> {
    read(reader, &(kind.prefix() + name))
}

/// The recorded keys of a user. Each has a record of its own, because several people may have one name.
#[must_use]
pub fn keys_of_user(reader: &dyn Reader, name: &str) -> Vec<Seen> {
    let holders = names_under(reader, &Kind::User.prefix());
    let own = holders.iter().filter(|holder| user_of(holder) == name);
    own.flat_map(|holder| keys_of(reader, Kind::User, holder))
        .collect()
}

/// The recorded keys of all peers, users and nodes, each with a description of its holder.
pub(crate) fn revocable_keys(reader: &dyn Reader) -> impl Iterator<Item = (String, Seen)> {
    [Kind::Peer, Kind::User, Kind::Node]
        .into_iter()
        .flat_map(move |kind| {
            names_under(reader, &kind.prefix())
                .into_iter()
                .flat_map(move |name| {
                    let keys = keys_of(reader, kind, &name).into_iter();
                    keys.map(move |seen| (format!("{} {name}", kind.as_str()), seen))
                })
        })
}

/// The key of a holder in [`Orders::revoked_before`].
#[must_use]
pub fn revocation_key(kind: Kind, name: &str) -> String {
    match kind {
        Kind::Peer => name.to_owned(),
        _ => format!("{}/{name}", kind.as_str()),
    }
}

/// The name of a holder `NAME/KEY` of [`Kind::User`], without its key.
#[must_use]
pub fn user_of(holder: &str) -> &str {
    holder.rsplit_once('/').map_or(holder, |(name, _)| name)
}

/// Returns `keys` after a server has verified `seen`.
#[must_use]
pub fn with_seen(mut keys: Vec<Seen>, seen: &Seen) -> Vec<Seen> {
    match keys.iter_mut().find(|known| known.key_id == seen.key_id) {
        Some(known) => {
            known.follows |= seen.follows;
            known.is_replaced = false;
            known.applied = seen.applied;
            // Replicas of a peer renew one key separately. Their calls must not take turns at rewriting the record.
            if known.issuer != seen.issuer
                || known.serial != seen.serial
                || known.not_after.abs_diff(seen.not_after) > 86_400
                || (seen.is_ours, seen.not_after) > (known.is_ours, known.not_after)
            {
                *known = Seen {
                    follows: known.follows,
                    ..seen.clone()
                };
            }
        }
        None => {
            keys.iter_mut().for_each(|known| known.is_replaced = true);
            keys.insert(0, seen.clone());
            keys.truncate(KEYS_MAX);
        }
    }
    keys
}

/// Records verified certificates, in this order.
#[must_use]
pub fn plan_seen(reader: &dyn Reader, all: &[(Kind, String, Seen)]) -> Plan<()> {
    let mut draft = Draft::new(reader);
    for (kind, name, seen) in all {
        let keys = with_seen(keys_of(&draft, *kind, name), seen);
        write(&mut draft, kind.prefix() + name, &keys);
    }
    Plan {
        txn: draft.into_txn(),
        result: (),
    }
}

/// Whether the node has had a session, and was not deleted since.
#[must_use]
pub fn is_member(reader: &dyn Reader, node: &str) -> bool {
    reader.get(&keys::session(node)).is_some()
}

/// Whether this key of a VM has missed a forced rotation. That includes a key without a record, whose VM has been off since 0.2.0.
pub(crate) fn is_barred(reader: &dyn Reader, node: &str, key_id: &str) -> bool {
    let barred = orders(reader).barred;
    let has_followed = |seen: &Seen| seen.key_id == key_id && !barred.contains(&seen.issuer);
    !barred.is_empty() && !keys_of(reader, Kind::Node, node).iter().any(has_followed)
}

/// Facts that are not in the records.
#[derive(Clone, Debug, Default)]
pub struct Roster {
    /// The ids of the replicas.
    pub replicas: BTreeSet<String>,
    /// The configured peers, without those of a shared CA.
    pub peers: BTreeSet<String>,
    /// Those whose servers answer.
    pub connected_peers: BTreeSet<String>,
    /// No other cluster may read this one.
    pub only_listed_peers: bool,
    /// Serial numbers.
    pub revoked: BTreeSet<String>,
}

/// Somebody who depends on the cluster's CA.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    /// Its kind.
    pub kind: Kind,
    /// Its name.
    pub name: String,
    /// Its keys that are not revoked; empty if no server has seen any.
    pub keys: Vec<Seen>,
    /// It is a node with a session, or a peer that answers.
    pub is_connected: bool,
}

impl Holder {
    /// The keys that it uses.
    pub fn in_use(&self) -> impl Iterator<Item = &Seen> {
        self.keys.iter().filter(|seen| !seen.is_replaced)
    }

    /// Whether it can get its next certificate from the servers. A user runs a command for that.
    #[must_use]
    pub fn renews(&self) -> bool {
        let renews = |seen: &Seen| seen.is_ours && (seen.follows || self.kind == Kind::User);
        self.in_use().any(renews)
    }
}

fn names_under(reader: &dyn Reader, prefix: &str) -> BTreeSet<String> {
    let records = reader.list(prefix.as_bytes()).into_iter();
    records
        .map(|kv| String::from_utf8_lossy(&kv.key[prefix.len()..]).into_owned())
        .collect()
}

/// Returns all holders, and the keys of the records that are of no use any more.
fn survey(reader: &dyn Reader, roster: &Roster, now_ms: i64) -> (Vec<Holder>, Vec<String>) {
    let (mut holders, mut ended) = (Vec::new(), Vec::new());
    for (kind, expected, admits_others) in [
        (Kind::Server, &roster.replicas, false),
        (Kind::Node, &names_under(reader, SESSIONS_PREFIX), false),
        (Kind::Peer, &roster.peers, !roster.only_listed_peers),
        (Kind::User, &BTreeSet::new(), true),
    ] {
        for name in expected.union(&names_under(reader, &kind.prefix())) {
            let mut keys = keys_of(reader, kind, name);
            let was_seen = !keys.is_empty();
            let is_valid = keys.iter().any(|seen| seen.not_after >= now_ms / 1_000);
            keys.retain(|seen| !roster.revoked.contains(&seen.serial));
            let is_revoked = was_seen && keys.is_empty() && kind != Kind::Server;
            // No rotation waits for a removed machine, but it needs its record to return.
            let may_return = || kind == Kind::Node && is_removed(reader, name);
            if !expected.contains(name) && !is_valid && !may_return() {
                ended.push(kind.prefix() + name);
            } else if (expected.contains(name) || admits_others) && !is_revoked {
                let is_connected = match kind {
                    Kind::Node => sessions::is_connected(reader, name),
                    Kind::Peer => roster.connected_peers.contains(name),
                    Kind::Server | Kind::User => false,
                };
                holders.push(Holder {
                    kind,
                    name: name.clone(),
                    keys,
                    is_connected,
                });
            }
        }
    }
    (holders, ended)
}

/// Lists everybody who depends on the cluster's CA.
#[must_use]
pub fn holders(reader: &dyn Reader, roster: &Roster, now_ms: i64) -> Vec<Holder> {
    survey(reader, roster, now_ms).0
}

/// Deletes up to `most` records of those who have left, once their certificates have expired.
#[must_use]
pub fn plan_forget(reader: &dyn Reader, roster: &Roster, now_ms: i64, most: usize) -> Plan<()> {
    let mut draft = Draft::new(reader);
    for key in survey(reader, roster, now_ms).1.into_iter().take(most) {
        draft.guard(key.clone());
        draft.delete(key);
    }
    Plan {
        txn: draft.into_txn(),
        result: (),
    }
}

impl Orders {
    /// Whether replicas have something to carry out.
    #[must_use]
    pub const fn is_pending(&self) -> bool {
        self.rotation.is_some() || !self.crls.is_empty()
    }

    /// Whether the next step waits for `holder`.
    #[must_use]
    pub fn waits_for(&self, holder: &Holder, now_ms: i64) -> bool {
        let is_behind = holder.kind == Kind::Server
            && !holder.in_use().any(|seen| seen.applied == self.generation);
        let Some(rotation) = self
            .rotation
            .as_ref()
            .filter(|rotation| rotation.old != rotation.new)
        else {
            return is_behind && self.is_pending();
        };
        let is_old = |seen: &Seen| seen.issuer == rotation.old || seen.issuer.is_empty();
        // One key is enough. Another may only look in use, by a connection that is older than its replacement.
        let depends = holder.in_use().all(is_old);
        if holder.kind == Kind::Server {
            return is_behind || (depends && rotation.stage == Stage::Servers);
        }
        let is_skipped = match rotation.skip {
            _ if rotation.is_younger(SKIP_AFTER_MS, now_ms) => false,
            Skip::Nobody => false,
            Skip::Absent => holder.renews() && !holder.is_connected,
            Skip::Everybody => true,
        };
        depends && !is_skipped && rotation.stage != Stage::Retiring
    }

    /// Takes the next step, unless that waits for somebody.
    pub fn advance(&mut self, holders: &[Holder], now_ms: i64) {
        if holders.iter().any(|holder| self.waits_for(holder, now_ms)) {
            return;
        }
        self.crls.clear();
        let Some(rotation) = &mut self.rotation else {
            return;
        };
        match rotation.stage {
            Stage::Members if rotation.old == rotation.new => rotation.stage = Stage::Retiring,
            Stage::Members if rotation.is_younger(MEMBERS_MS_MIN, now_ms) => {}
            Stage::Members => rotation.stage = Stage::Servers,
            Stage::Servers => rotation.stage = Stage::Retiring,
            Stage::Retiring => {
                if rotation.skip == Skip::Everybody {
                    let keys = holders.iter().flat_map(|holder| &holder.keys);
                    self.barred.extend(keys.map(|seen| seen.issuer.clone()));
                    self.barred.insert(rotation.old.clone());
                    self.barred.remove(&rotation.new);
                }
                self.rotation = None;
            }
        }
    }
}

impl Rotation {
    /// A clock that was set back must not hold the rotation up.
    #[must_use]
    pub const fn is_younger(&self, age_ms: i64, now_ms: i64) -> bool {
        now_ms.abs_diff(self.started_ms) < age_ms.unsigned_abs()
    }
}

#[cfg(test)]
mod tests;
