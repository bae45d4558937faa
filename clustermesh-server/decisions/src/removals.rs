//! Makes removals outlast a restore of the store.
//!
//! Each removal of a VM, token, certificate, invitation, cluster or link leaves a *receipt*: a keyed hash of what was removed. Nodes, VMs and the members
//! of a roster keep the receipts, and show them to a store that has lost changes. That store has the key from before the backup, so it
//! recognises whom it has revived, and removes them again. Nobody else has the key, so no witness can forge a receipt or read one.

use std::collections::BTreeSet;

use clustermesh_api::ledger::{RECEIPTS_PER_CLASS_MAX, REMOVED_PREFIX, receipt};

use crate::allocate::Plan;
use crate::enrolment::{self, approvals, machines, tokens};
use crate::receipt::{Removed, SEALED, SECRET_KEY, is_sealed, keep, key_of};
use crate::{ClusterSettings, Draft, Reader, roster, trust};

/// Below it, a member keeps the receipts of each founder.
const WITNESSED_PREFIX: &str = "clustermesh.io/alloc/receipts/of/";
/// The receipts that count in one message.
pub const RECEIPTS_MAX: usize = 3 * RECEIPTS_PER_CLASS_MAX;

/// Gives a store its key, unless it has one.
pub fn ensure_secret(draft: &mut Draft<'_>, random: u128) {
    draft.guard(SECRET_KEY);
    if draft.get(SECRET_KEY.as_bytes()).is_none() {
        draft.put(SECRET_KEY, format!("{random:032x}"));
    }
}

/// All receipts of the store.
#[must_use]
pub fn receipts(reader: &dyn Reader) -> Vec<u64> {
    let all = reader.list(REMOVED_PREFIX.as_bytes());
    all.iter().filter_map(|kv| receipt(&kv.key)).collect()
}

/// Those of a witness's receipts that the store lacks.
#[must_use]
pub fn lost(reader: &dyn Reader, shown: &[u64]) -> BTreeSet<u64> {
    let mut lost = BTreeSet::from_iter(shown.iter().take(RECEIPTS_MAX).copied());
    if !lost.is_empty() {
        for known in receipts(reader) {
            lost.remove(&known);
        }
    }
    lost
}

/// Plans to repeat one of the removals with [`lost`] receipts. The result names it, and is `None` when none is left.
#[must_use]
pub fn plan_repeat(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    lost: &BTreeSet<u64>,
) -> Plan<Option<String>> {
    let secret = reader.get(SECRET_KEY.as_bytes());
    let is_lost = |removed: Removed<'_>| {
        let secret = secret.as_ref();
        secret.is_some_and(|kv| lost.contains(&removed.receipt(&kv.value)))
    };
    // Tokens come first, so that a revoked VM does not join again in between.
    let of_tokens = || {
        let (id, _) = tokens(reader)
            .into_iter()
            .find(|(id, _)| is_lost(Removed::Token(id)))?;
        let plan = enrolment::plan_revoke_token(reader, &id).ok()?;
        Some((plan.txn, format!("token {id}")))
    };
    // The uses before the last so many have no receipts any more.
    let of_uses = || {
        let kept = u32::try_from(RECEIPTS_PER_CLASS_MAX).unwrap_or(u32::MAX);
        tokens(reader).into_iter().find_map(|(id, token)| {
            let mut later = token.uses_left.saturating_sub(kept).max(1)..token.uses_left;
            let left =
                later.find(|left| token.group.is_none() && is_lost(Removed::Use(&id, *left)))?;
            Some((
                enrolment::plan_lost_uses(reader, &id, token, left),
                format!("uses of token {id}"),
            ))
        })
    };
    let of_sealed = || {
        let secret = &secret.as_ref()?.value;
        let is_due = |receipt: &&u64| {
            is_sealed(secret, **receipt)
                && reader.get(key_of(SEALED, **receipt).as_bytes()).is_none()
        };
        let (receipt, mut draft) = (*lost.iter().find(is_due)?, Draft::new(reader));
        keep(&mut draft, SEALED, receipt);
        Some((draft.into_txn(), "a user or a peer".to_owned()))
    };
    let of_approvals = || {
        let mut all = approvals(reader).into_iter();
        let (name, approval) = all.find(|(name, of)| {
            is_lost(Removed::Approval(name, &of.key_sha256, of.expires_unix_ms))
        })?;
        let plan = enrolment::plan_deny(reader, &name, &approval.key_sha256, 0).ok()?;
        Some((plan.txn, format!("the approval of VM {name}")))
    };
    let of_roster = || {
        let plan = roster::plan(reader, |membership| membership.repeat_removal(&is_lost)).ok()?;
        Some((plan.txn, plan.result?))
    };
    let of_machines = || {
        let mut all = machines(reader).into_iter();
        let (name, _) =
            all.find(|(_, of)| !of.revoked && is_lost(Removed::Machine(&of.key_sha256)))?;
        let plan = enrolment::plan_expel_machine(reader, settings, &name).ok()?;
        Some((plan.txn, format!("VM {name}")))
    };
    // The store has no other trace of these two removals than their receipts.
    let is_due = |removed: Removed<'_>| {
        let secret = secret.as_ref();
        is_lost(removed)
            && secret.is_some_and(|kv| reader.get(removed.key(&kv.value).as_bytes()).is_none())
    };
    let of_rotation = || {
        is_due(Removed::AllGrants(trust::orders(reader).barred.len())).then(|| {
            let mut draft = Draft::new(reader);
            enrolment::revoke_tokens_and_approvals(&mut draft);
            (draft.into_txn(), "all tokens and approvals".to_owned())
        })
    };
    let of_certificates = || {
        let (holder, seen) = trust::revocable_keys(reader)
            .find(|(_, seen)| is_due(Removed::Certificate(&seen.serial)))?;
        let serials = [seen.serial];
        let plan = trust::plan_revocation(reader, &serials, |orders| {
            orders.unlisted.extend(serials.clone())
        });
        Some((plan.txn, format!("a certificate of {holder}")))
    };
    let found = of_rotation()
        .or_else(of_tokens)
        .or_else(of_uses)
        .or_else(of_sealed)
        .or_else(of_approvals)
        .or_else(of_roster)
        .or_else(of_machines);
    let (txn, result) = found.or_else(of_certificates).unzip();
    Plan {
        txn: txn.unwrap_or_default(),
        result,
    }
}

/// The prefix of the receipts that [`is_disconnected`] reads.
#[must_use]
pub fn sealed_prefix() -> String {
    format!("{REMOVED_PREFIX}{SEALED}/")
}

/// Plans the end of one `connection` with a peer. The Secret of peers may be restored from an earlier backup, and must not undo it.
#[must_use]
pub fn plan_disconnect(reader: &dyn Reader, peer: &str, connection: &str) -> Plan<()> {
    plan_note(reader, Removed::Connection(peer, connection))
}

/// Whether that has happened.
#[must_use]
pub fn is_disconnected(reader: &dyn Reader, peer: &str, connection: &str) -> bool {
    Removed::Connection(peer, connection).is_noted(reader)
}

fn plan_note(reader: &dyn Reader, removed: Removed<'_>) -> Plan<()> {
    let mut draft = Draft::new(reader);
    removed.note(&mut draft);
    Plan {
        txn: draft.into_txn(),
        result: (),
    }
}

fn readmissions(orders: &trust::Orders, user: &str) -> u32 {
    orders.readmissions.get(user).copied().unwrap_or(0)
}

/// Plans the receipt of a revoked user of Kubernetes.
#[must_use]
pub fn plan_refusal(reader: &dyn Reader, user: &str) -> Plan<()> {
    plan_note(
        reader,
        Removed::User(user, readmissions(&trust::orders(reader), user)),
    )
}

/// Whether this user of Kubernetes is revoked. After a restore, only a receipt says so.
#[must_use]
pub fn is_refused(reader: &dyn Reader, user: &str) -> bool {
    let orders = trust::orders(reader);
    orders.refused_users.contains(user)
        || Removed::User(user, readmissions(&orders, user)).is_noted(reader)
}

/// Plans to admit that user again. Its receipts count no longer, so no witness can revoke it by showing one.
#[must_use]
pub fn plan_readmission(reader: &dyn Reader, user: &str) -> Plan<()> {
    trust::plan_orders(reader, |orders| {
        let mut later = readmissions(orders, user).saturating_add(1)..u32::MAX;
        let unused = later.find(|count| !Removed::User(user, *count).is_noted(reader));
        orders
            .readmissions
            .extend(unused.map(|count| (user.to_owned(), count)));
        orders.refused_users.remove(user);
    })
}

/// The receipts that a member keeps for a founder.
#[must_use]
pub fn witnessed(reader: &dyn Reader, founder: &str) -> Vec<u64> {
    let stored = reader.get(format!("{WITNESSED_PREFIX}{founder}").as_bytes());
    stored
        .and_then(|kv| serde_json::from_slice(&kv.value).ok())
        .unwrap_or_default()
}

/// Plans to keep a founder's receipts.
#[must_use]
pub fn plan_witness(reader: &dyn Reader, founder: &str, receipts: &[u64]) -> Plan<()> {
    let (mut draft, receipts) = (
        Draft::new(reader),
        &receipts[..receipts.len().min(RECEIPTS_MAX)],
    );
    if witnessed(reader, founder) != receipts {
        let value = serde_json::to_vec(receipts).unwrap_or_default();
        draft.put(format!("{WITNESSED_PREFIX}{founder}"), value);
    }
    Plan {
        txn: draft.into_txn(),
        result: (),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::enrolment::{
        Redemption, TokenRecord, machine, plan_create_token, plan_expel_machine, plan_redeem,
        plan_revoke_token,
    };
    use crate::test_support::{Lab, commit};

    fn lab(secret: u128) -> Lab {
        let mut lab = Lab::new();
        let mut draft = Draft::new(&lab.reader);
        ensure_secret(&mut draft, secret);
        let txn = draft.into_txn();
        commit(&mut lab.reader, Plan { txn, result: () });
        for id in ["first", "second", "revoked", "unused"] {
            let token = TokenRecord {
                secret_sha256: String::new(),
                cluster: lab.settings.name.clone(),
                namespace: "shop".to_owned(),
                labels: Default::default(),
                service_account: None,
                expires_unix_ms: 1,
                uses: 1,
                uses_left: 1,
                forget_after_seconds: 0,
                group: None,
                made_by: String::new(),
            };
            let plan = plan_create_token(&lab.reader, id, &token, 0).unwrap();
            commit(&mut lab.reader, plan);
        }
        join(&mut lab, "first");
        lab
    }

    fn join(lab: &mut Lab, name: &str) {
        join_by(lab, name, name);
    }

    fn join_by(lab: &mut Lab, token: &str, name: &str) {
        let asked = Redemption {
            cluster: lab.settings.name.clone(),
            token: token.to_owned(),
            secret_sha256: String::new(),
            node: name.to_owned(),
            key_sha256: name.to_owned(),
            certificate_expires_unix_ms: 1,
        };
        let plan = plan_redeem(&lab.reader, &lab.settings, &asked, 0).unwrap();
        commit(&mut lab.reader, plan);
    }

    fn repeated(backup: &mut Lab, shown: &[u64]) -> Vec<String> {
        let lost = lost(&backup.reader, shown);
        let next = || {
            let plan = plan_repeat(&backup.reader, &backup.settings, &lost);
            let result = plan.result.clone()?;
            commit(&mut backup.reader, plan);
            Some(result)
        };
        std::iter::from_fn(next).take(9).collect()
    }

    #[test]
    fn a_backup_repeats_the_later_removals_of_its_own_store_only() {
        let mut later = lab(1);
        join(&mut later, "second");
        let plan = plan_revoke_token(&later.reader, "revoked").unwrap();
        commit(&mut later.reader, plan);
        let plan = plan_expel_machine(&later.reader, &later.settings, "first").unwrap();
        commit(&mut later.reader, plan);
        let shown = receipts(&later.reader);

        let mut backup = lab(1);
        assert_eq!(
            repeated(&mut backup, &shown),
            ["token revoked", "token second", "VM first"]
        );
        assert!(machine(&backup.reader, "first").unwrap().revoked);
        assert!(lost(&backup.reader, &shown).is_empty());
        assert!(repeated(&mut lab(2), &shown).is_empty());
    }

    #[test]
    fn a_backup_ends_all_tokens_after_a_forced_rotation() {
        let (later, mut backup) = (lab(1), lab(1));
        let mut draft = Draft::new(&later.reader);
        enrolment::revoke_tokens_and_approvals(&mut draft);
        assert_eq!(
            repeated(&mut backup, &receipts(&draft)),
            ["all tokens and approvals"]
        );
        assert!(tokens(&backup.reader).is_empty());
    }

    #[test]
    fn a_backup_ends_an_approval_that_was_taken_back() {
        let [mut later, mut backup] = [1, 1].map(|secret| {
            let mut lab = lab(secret);
            let approving = enrolment::Approving {
                node: "late".to_owned(),
                key: "ab".repeat(32),
                grant: enrolment::Grant {
                    namespace: "shop".to_owned(),
                    ..Default::default()
                },
                expires_unix_ms: 1,
            };
            let plan = enrolment::plan_approve(&lab.reader, &lab.settings, &approving, 0).unwrap();
            commit(&mut lab.reader, plan);
            lab
        });
        let plan = enrolment::plan_deny(&later.reader, "late", "", 0).unwrap();
        commit(&mut later.reader, plan);
        assert_eq!(
            repeated(&mut backup, &receipts(&later.reader)),
            ["the approval of VM late"]
        );
        assert!(approvals(&backup.reader).is_empty());
    }

    #[test]
    fn a_backup_revokes_a_certificate_again_and_only_that_one() {
        let [mut later, mut backup] = [1, 1].map(|secret| {
            let mut lab = lab(secret);
            let keys = [("west", "0a"), ("north", "0b")].map(|(peer, serial)| {
                let seen = trust::Seen {
                    serial: serial.to_owned(),
                    ..Default::default()
                };
                (trust::Kind::Peer, peer.to_owned(), seen)
            });
            let plan = trust::plan_seen(&lab.reader, &keys);
            commit(&mut lab.reader, plan);
            lab
        });
        let plan = trust::plan_revocation(&later.reader, &["0a".to_owned()], |_| ());
        commit(&mut later.reader, plan);
        assert_eq!(
            repeated(&mut backup, &receipts(&later.reader)),
            ["a certificate of peer west"]
        );
        assert_eq!(
            Vec::from_iter(trust::orders(&backup.reader).unlisted),
            ["0a"]
        );
    }

    #[test]
    fn a_backup_refuses_users_and_peers_that_it_has_never_known() {
        let (mut later, mut backup) = (lab(1), lab(1));
        let plan = plan_refusal(&later.reader, "bob");
        commit(&mut later.reader, plan);
        let plan = plan_disconnect(&later.reader, "west", "first");
        commit(&mut later.reader, plan);
        let mut shown = receipts(&later.reader);
        shown.extend(0..1_000);
        assert_eq!(repeated(&mut backup, &shown).len(), 2);
        assert!(is_refused(&backup.reader, "bob") && !is_refused(&backup.reader, "eve"));
        assert!(is_disconnected(&backup.reader, "west", "first"));
        assert!(!is_disconnected(&backup.reader, "west", "second"));
        assert!(repeated(&mut lab(2), &shown).is_empty());

        let plan = plan_readmission(&backup.reader, "bob");
        commit(&mut backup.reader, plan);
        assert!(repeated(&mut backup, &shown).is_empty());
        assert!(!is_refused(&backup.reader, "bob"));
    }

    #[test]
    fn a_backup_gives_a_token_no_use_back() {
        let [mut later, mut backup] = [1, 1].map(|secret| {
            let mut lab = lab(secret);
            let token = TokenRecord {
                uses: 5,
                uses_left: 5,
                ..tokens(&lab.reader).remove(0).1
            };
            let plan = plan_create_token(&lab.reader, "many", &token, 0).unwrap();
            commit(&mut lab.reader, plan);
            lab
        });
        for name in ["one", "two", "three"] {
            join_by(&mut later, "many", name);
        }
        assert_eq!(
            repeated(&mut backup, &receipts(&later.reader)),
            ["uses of token many"]
        );
        assert_eq!(tokens(&backup.reader), tokens(&later.reader));
    }

    #[test]
    fn used_tokens_displace_only_each_other() {
        let lab = lab(1);
        let mut draft = Draft::new(&lab.reader);
        Removed::Machine("stolen").note(&mut draft);
        let kept = receipts(&draft);
        for number in 0..RECEIPTS_PER_CLASS_MAX {
            Removed::UsedToken(&number.to_string()).note(&mut draft);
        }
        assert_eq!(receipts(&draft).len(), RECEIPTS_PER_CLASS_MAX + 1);
        assert_eq!(Vec::from_iter(lost(&draft, &kept)), receipts(&lab.reader));
    }
}
