//! Makes removals outlast a restore of the store.
//!
//! Each removal of a VM, token, certificate, invitation, cluster or link leaves a *receipt*: a keyed hash of what was removed. Nodes, VMs and the members
//! of a roster keep the receipts, and show them to a store that has lost changes. That store has the key from before the backup, so it
//! recognises whom it has revived, and removes them again. Nobody else has the key, so no witness can forge a receipt or read one.

use std::collections::BTreeSet;

use clustermesh_api::ledger::{RECEIPTS_PER_CLASS_MAX, REMOVED_PREFIX, receipt};

use crate::allocate::Plan;
use crate::enrolment::{self, approvals, machines, tokens};
use crate::receipt::{Removed, SECRET_KEY};
use crate::{ClusterSettings, Draft, Reader, roster, trust};

/// Below it, a member keeps the receipts of each founder.
const WITNESSED_PREFIX: &str = "clustermesh.io/alloc/receipts/of/";
/// The receipts that count in one message.
pub const RECEIPTS_MAX: usize = 2 * RECEIPTS_PER_CLASS_MAX;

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
        .or_else(of_approvals)
        .or_else(of_roster)
        .or_else(of_machines);
    let (txn, result) = found.or_else(of_certificates).unzip();
    Plan {
        txn: txn.unwrap_or_default(),
        result,
    }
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
        let asked = Redemption {
            cluster: lab.settings.name.clone(),
            token: name.to_owned(),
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
