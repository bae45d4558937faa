//! Machines that join with a signed token of a cloud or CI system. The caller has checked the signature and the claims.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Admission, EnrolmentError, Grant, admit, listed, machines, read, write};
use crate::allocate::Plan;
use crate::draft::Draft;
use crate::reader::Reader;
use crate::settings::ClusterSettings;

const USED_PREFIX: &str = "clustermesh.io/alloc/enrolment/signed/";
/// Holds the number of records below [`USED_PREFIX`], so that a join does not read them all.
const USED_COUNT_KEY: &str = "clustermesh.io/alloc/enrolment/signed-count";
/// Below it stands for each issuer how many machines it has at most, so that a join does not read all machines. A machine
/// that ends does not change that.
const MACHINES_COUNT_PREFIX: &str = "clustermesh.io/alloc/enrolment/signed-machines/";
/// Most signed tokens that are remembered as used.
const USED_MAX: usize = 20_000;
/// A used token is remembered this long after its end, because the clock of another server may be behind.
const USED_KEPT_MS: i64 = 3600 * 1000;
/// Old records that one plan deletes.
const DELETED_AT_ONCE_MAX: usize = 1_000;

/// A signed token whose signature and claims fit, and the machine that brings it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SignedProof {
    /// Name of its issuer in the configuration.
    pub issuer: String,
    /// SHA-256 of the signed text, in hex.
    pub sha256: String,
    /// Time from which it is no longer accepted, ms since 1970.
    pub ends_unix_ms: i64,
    /// The wanted node name.
    pub node: String,
    /// SHA-256 of the machine's public key, in hex.
    pub key_sha256: String,
    /// Namespace and labels of the issuer's machines.
    pub grant: Grant,
    /// Most machines of this issuer at once.
    pub machines_max: usize,
    /// End of the certificate that the machine is to get, ms since 1970.
    pub certificate_expires_unix_ms: i64,
}

/// The machine that has used a signed token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Used {
    node: String,
    key_sha256: String,
    ends_unix_ms: i64,
}

fn used_key(sha256: &str) -> Bytes {
    format!("{USED_PREFIX}{sha256}").into()
}

/// Number of signed tokens that are remembered as used. Earlier releases have not stored it.
fn used_count(reader: &dyn Reader) -> usize {
    let stored = reader.get(USED_COUNT_KEY.as_bytes());
    let stored: Option<usize> = stored.and_then(|kv| read(&kv).ok());
    stored.unwrap_or_else(|| listed::<Used>(reader, USED_PREFIX).len())
}

/// Plans the deletion of used tokens that nobody accepts any more. Also corrects their count, and lets the next join count
/// the machines of its issuer, because servers of earlier releases do not keep these numbers. The result is true if there
/// may be more to delete.
#[must_use]
pub fn plan_forget_signed(reader: &dyn Reader, now_unix_ms: i64) -> Plan<bool> {
    let known = listed::<Used>(reader, USED_PREFIX);
    let old: Vec<&String> = known
        .iter()
        .filter(|(_, used)| used.ends_unix_ms.saturating_add(USED_KEPT_MS) < now_unix_ms)
        .map(|(sha256, _)| sha256)
        .take(DELETED_AT_ONCE_MAX)
        .collect();
    let mut draft = Draft::new(reader);
    draft.guard(USED_COUNT_KEY);
    for sha256 in &old {
        draft.delete(used_key(sha256));
    }
    match known.len() - old.len() {
        // Clusters without signed tokens store nothing.
        0 => draft.delete(USED_COUNT_KEY),
        count => draft.put(USED_COUNT_KEY, write(&count)),
    };
    for counted in reader.list(MACHINES_COUNT_PREFIX.as_bytes()) {
        draft.delete(counted.key);
    }
    Plan {
        txn: draft.into_txn(),
        result: old.len() == DELETED_AT_ONCE_MAX,
    }
}

/// Plans the joining of a machine with a signed token, which counts for this machine only. The result is the namespace of
/// its Workload. The machine may repeat the request if the answer was lost.
///
/// # Errors
/// Another machine has used the token, the issuer has too many machines, or the name is wrong or taken.
pub fn plan_join_signed(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    asked: &SignedProof,
    now_unix_ms: i64,
) -> Result<Plan<String>, EnrolmentError> {
    let used = Used {
        node: asked.node.clone(),
        key_sha256: asked.key_sha256.clone(),
        ends_unix_ms: asked.ends_unix_ms,
    };
    let key = used_key(&asked.sha256);
    let known: Option<Used> = reader.get(&key).map(|kv| read(&kv)).transpose()?;
    let is_new = known.is_none();
    let is_others = |known: Used| known.node != used.node || known.key_sha256 != used.key_sha256;
    if known.is_some_and(is_others) {
        return Err(EnrolmentError::Untrusted(
            "another machine has joined with this signed token: get a new one for this machine"
                .to_owned(),
        ));
    }
    let mut draft = Draft::new(reader);
    draft.guard(key.clone());
    if is_new {
        let count = used_count(reader);
        if count >= USED_MAX {
            return Err(EnrolmentError::Limit(format!(
                "{USED_MAX} signed tokens were used and have not expired, which is the limit: try again later"
            )));
        }
        draft.guard(USED_COUNT_KEY);
        draft.put(USED_COUNT_KEY, write(&(count + 1)));
    }
    let proof = format!("signed-{}", asked.issuer);
    let admission = Admission {
        service_account: None,
        node: &asked.node,
        key_sha256: &asked.key_sha256,
        proof: &proof,
        grant: &asked.grant,
        certificate_expires_unix_ms: asked.certificate_expires_unix_ms,
    };
    if admit(&mut draft, settings, &admission, now_unix_ms)? {
        let count_key = format!("{MACHINES_COUNT_PREFIX}{}", asked.issuer);
        draft.guard(count_key.clone());
        let stored = reader.get(count_key.as_bytes());
        let stored: Option<usize> = stored.and_then(|kv| read(&kv).ok());
        let count = match stored {
            Some(count) if count < asked.machines_max => count,
            // Some of them may have ended.
            _ => {
                let all = machines(reader).into_iter();
                all.filter(|(_, machine)| !machine.revoked && machine.token == proof)
                    .count()
            }
        };
        if count >= asked.machines_max {
            return Err(EnrolmentError::Limit(format!(
                "issuer {} has {} machines here, which is its limit: revoke some with `clustermesh vm revoke`, or raise \
                 issuers.machines_max",
                asked.issuer, asked.machines_max
            )));
        }
        draft.put(count_key, write(&(count + 1)));
    }
    draft.put(key, write(&used));
    Ok(Plan {
        txn: draft.into_txn(),
        result: asked.grant.namespace.clone(),
    })
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::ops::ControlFlow;

    use super::*;
    use crate::enrolment::{MACHINES_PREFIX, plan_revoke_machine};
    use crate::reader::{Kv, MapReader};
    use crate::test_support::{Lab, commit};

    const HOUR_MS: i64 = 3_600_000;

    fn proof(node: &str, key: &str, sha256: &str) -> SignedProof {
        SignedProof {
            issuer: "ci".to_owned(),
            sha256: sha256.to_owned(),
            ends_unix_ms: 1_000_000 + HOUR_MS,
            node: node.to_owned(),
            key_sha256: key.to_owned(),
            grant: Grant {
                namespace: "shop".to_owned(),
                ..Grant::default()
            },
            machines_max: 2,
            certificate_expires_unix_ms: 1_000_000 + 24 * HOUR_MS,
        }
    }

    fn join(lab: &mut Lab, asked: &SignedProof) -> Result<String, EnrolmentError> {
        let plan = plan_join_signed(&lab.reader, &lab.settings, asked, lab.now_unix_ms)?;
        Ok(commit(&mut lab.reader, plan))
    }

    fn forget(lab: &mut Lab) -> bool {
        let plan = plan_forget_signed(&lab.reader, lab.now_unix_ms);
        commit(&mut lab.reader, plan)
    }

    #[test]
    fn a_signed_token_lets_in_one_machine_also_after_that_was_revoked() {
        let mut lab = Lab::new();
        let first = proof("ci-1", "k1", "s1");
        assert_eq!(join(&mut lab, &first), Ok("shop".to_owned()));
        // The answer was lost.
        assert_eq!(join(&mut lab, &first), Ok("shop".to_owned()));
        for (node, key) in [("ci-2", "k2"), ("ci-1", "k2"), ("ci-2", "k1")] {
            let error = join(&mut lab, &proof(node, key, "s1")).unwrap_err();
            assert!(matches!(error, EnrolmentError::Untrusted(_)), "{error}");
        }
        let plan = plan_revoke_machine(&lab.reader, &lab.settings, "ci-1").unwrap();
        commit(&mut lab.reader, plan);
        let revoked = EnrolmentError::Revoked("ci-1".to_owned());
        assert_eq!(join(&mut lab, &first), Err(revoked));
        assert!(join(&mut lab, &proof("ci-1", "k2", "s1")).is_err());
        assert!(join(&mut lab, &proof("ci-1", "k2", "s2")).is_ok());
    }

    #[test]
    fn an_issuer_has_a_limit_and_old_tokens_are_forgotten() {
        let mut lab = Lab::new();
        for n in ["1", "2"] {
            join(&mut lab, &proof(&format!("ci-{n}"), n, n)).unwrap();
        }
        let third = proof("ci-3", "3", "3");
        let error = join(&mut lab, &third).unwrap_err();
        assert!(matches!(error, EnrolmentError::Limit(_)), "{error}");
        let plan = plan_revoke_machine(&lab.reader, &lab.settings, "ci-1").unwrap();
        commit(&mut lab.reader, plan);
        lab.now_unix_ms += 2 * HOUR_MS + 1;
        assert!(!forget(&mut lab));
        join(&mut lab, &third).unwrap();
        assert_eq!(listed::<Used>(&lab.reader, USED_PREFIX).len(), 1);
    }

    /// Counts how often all machines are read.
    struct Watched<'a> {
        reader: &'a MapReader,
        all_read: Cell<usize>,
    }

    impl Reader for Watched<'_> {
        fn revision(&self) -> i64 {
            self.reader.revision()
        }

        fn get(&self, key: &[u8]) -> Option<Kv> {
            self.reader.get(key)
        }

        fn scan(&self, prefix: &[u8], visit: &mut dyn FnMut(Kv) -> ControlFlow<()>) {
            if prefix == MACHINES_PREFIX.as_bytes() {
                self.all_read.set(self.all_read.get() + 1);
            }
            self.reader.scan(prefix, visit);
        }
    }

    #[test]
    fn a_join_reads_all_machines_only_if_the_issuers_limit_may_be_reached() {
        let mut lab = Lab::new();
        let mut seen = Vec::new();
        for n in ["1", "2", "3", "4"] {
            let asked = SignedProof {
                machines_max: 3,
                ..proof(&format!("ci-{n}"), n, n)
            };
            let watched = Watched {
                reader: &lab.reader,
                all_read: Cell::new(0),
            };
            let plan = plan_join_signed(&watched, &lab.settings, &asked, lab.now_unix_ms);
            seen.push((plan.is_ok(), watched.all_read.get() > 0));
            if let Ok(plan) = plan {
                commit(&mut lab.reader, plan);
            }
        }
        assert_eq!(
            seen,
            [(true, true), (true, false), (true, false), (false, true)]
        );
    }

    #[test]
    fn used_tokens_are_counted_and_a_wrong_count_is_corrected() {
        let mut lab = Lab::new();
        let stored = |lab: &Lab| lab.reader.get(USED_COUNT_KEY.as_bytes());
        assert!(!forget(&mut lab));
        assert_eq!(stored(&lab), None);
        // The answer to the first one was lost.
        for n in ["1", "2", "1"] {
            join(&mut lab, &proof(&format!("ci-{n}"), n, n)).unwrap();
        }
        assert_eq!(stored(&lab).unwrap().value, "2");
        lab.reader.delete(USED_COUNT_KEY.as_bytes());
        assert_eq!(used_count(&lab.reader), 2);

        lab.reader.put(USED_COUNT_KEY, USED_MAX.to_string());
        let third = SignedProof {
            machines_max: 3,
            ..proof("ci-3", "3", "3")
        };
        let error = join(&mut lab, &third).unwrap_err().to_string();
        assert!(error.contains("signed tokens were used"), "{error}");
        join(&mut lab, &proof("ci-2", "2", "2")).unwrap();
        assert!(!forget(&mut lab));
        assert_eq!(stored(&lab).unwrap().value, "2");
        join(&mut lab, &third).unwrap();

        lab.now_unix_ms += 2 * HOUR_MS + 1;
        assert!(!forget(&mut lab));
        assert_eq!(stored(&lab), None);
        assert_eq!(used_count(&lab.reader), 0);
    }
}
