//! Numbers that the store has lost and a node's ledger has reported. Each is reserved for its owner, who gets it back.
//!
//! For ten minutes, as long as nodes retain what the store lacks, nobody else gets it. For a day after that, it is the last to be given out.
//!
//! One node may lie. So while other nodes are connected, a number binds only once a second one reports it. Until then it merely comes last.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::ControlFlow;
use std::str::FromStr;

use clustermesh_api::ledger::{Owner, PREFIXES, RESERVED_PREFIX, allocations};
use clustermesh_api::mutants::Fix;
use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use super::{Plan, connected_nodes, write_json};
use crate::draft::Draft;
use crate::reader::{Kv, Reader};
use crate::step::Step;

/// Time for which a reserved number goes to its owner alone, ms.
pub const RESERVATION_BINDS_MS: u64 = 600_000;
/// Time after which reservations are deleted, ms.
pub const RESERVATION_LASTS_MS: u64 = 86_400_000;
/// Reserved numbers of a cluster.
pub const RESERVATIONS_MAX: usize = 131_072;
/// An IPv6 prefix.
const NUMBER_BYTES_MAX: usize = 43;

/// Value: [`Reservations`]. Without it, allocators look for none.
const SUMMARY: &str = "clustermesh.io/alloc/reservations";
/// Below it, `OWNER/NUMBER` without a value.
const BY_OWNER: &str = "clustermesh.io/alloc/reserved-for/";
/// Below it, each number that only one node has reported has the name of that node.
const WITNESSES: &str = "clustermesh.io/alloc/reserved-by/";
/// The owner of a number about which ledgers disagree.
pub(crate) const NOBODY: u64 = 0;

/// The state of all reservations.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Reservations {
    since_unix_ms: i64,
    pub(crate) is_binding: bool,
    /// Reserved numbers.
    pub count: usize,
}

impl Reservations {
    /// `None` if no number is reserved.
    #[must_use]
    pub fn read(reader: &dyn Reader) -> Option<Self> {
        serde_json::from_slice(&reader.get(SUMMARY.as_bytes())?.value).ok()
    }
}

pub(crate) fn owner_of(reader: &dyn Reader, number: &dyn Display) -> Option<u64> {
    let kv = reader.get(format!("{RESERVED_PREFIX}{number}").as_bytes())?;
    str::from_utf8(&kv.value).ok()?.parse().ok()
}

/// The only node that has reported a number.
pub(crate) fn sole_witness(reader: &dyn Reader, number: &dyn Display) -> Option<String> {
    let kv = reader.get(format!("{WITNESSES}{number}").as_bytes())?;
    Some(String::from_utf8_lossy(&kv.value).into_owned())
}

/// Keeps a reserved number from everybody, because kernels may give it two meanings.
pub(crate) fn retire(draft: &mut Draft<'_>, number: &str) {
    draft.put(format!("{RESERVED_PREFIX}{number}"), NOBODY.to_string());
    draft.delete(format!("{WITNESSES}{number}"));
}

/// Whether the number is reserved for anybody.
pub(crate) fn is_listed(reader: &dyn Reader, number: &dyn Display) -> bool {
    owner_of(reader, number).is_some()
}

/// Whether the number is reserved for somebody else.
pub(crate) fn is_reserved(reader: &dyn Reader, number: &dyn Display, asker: Owner<'_>) -> bool {
    owner_of(reader, number).is_some_and(|owner| owner != asker.id())
}

/// Chooses a new number for `owner`: one of its reserved ones that `is_usable`, else the result of `search`. That gets a test
/// for the numbers to avoid.
pub(crate) fn choose<T: Copy + Display + FromStr>(
    reader: &dyn Reader,
    owner: Owner<'_>,
    is_usable: impl Fn(T) -> bool,
    search: impl Fn(&dyn Fn(T) -> bool) -> Option<T>,
) -> Option<T> {
    let Some(reservations) = Reservations::read(reader) else {
        return search(&|_| false);
    };
    let is_foreign = |number: T| is_reserved(reader, &number, owner);
    let prefix = format!("{BY_OWNER}{}/", owner.id());
    let own = reader.list(prefix.as_bytes()).into_iter();
    let mut own = own.filter_map(|kv| {
        str::from_utf8(&kv.key[prefix.len()..])
            .ok()?
            .parse::<T>()
            .ok()
    });
    let found = own.find(|number| !is_foreign(*number) && is_usable(*number));
    match found.or_else(|| search(&is_foreign)) {
        None if !reservations.is_binding => search(&|_| false),
        None if connected_nodes(reader).len() > 1 => {
            search(&|number| is_foreign(number) && sole_witness(reader, &number).is_none())
        }
        found => found,
    }
}

/// Calls `visit` with each number that an object of the store has, its owner and its record.
pub(crate) fn scan_allocated(reader: &dyn Reader, mut visit: impl FnMut(String, u64, &Kv)) {
    for prefix in PREFIXES.into_iter().filter(|of| *of != RESERVED_PREFIX) {
        reader.scan(prefix.as_bytes(), &mut |kv| {
            for (number, owner) in allocations(&kv.key, &kv.value).unwrap_or_default() {
                visit(number, owner, &kv);
            }
            ControlFlow::Continue(())
        });
    }
}

/// The news in one node's ledger.
#[derive(Clone, Debug)]
pub struct Lost {
    node: String,
    /// Numbers to reserve or to confirm, with their owners.
    pub numbers: Vec<(String, u64)>,
    /// Numbers beyond the node's share: half of the places that [`RESERVATIONS_MAX`] still leaves.
    pub past_limit: usize,
}

/// The well-formed allocations of a ledger that the store lacks, unless two nodes have reported them. The ledger is as of `revision`.
#[must_use]
pub fn lost_allocations(
    reader: &dyn Reader,
    node: &str,
    revision: i64,
    mut ledger: BTreeMap<String, u64>,
) -> Lost {
    scan_allocated(reader, |number, owner, kv| {
        // A node that was away confirms nothing against a later record.
        let is_outdated = kv.mod_revision > revision && is_listed(reader, &number);
        if is_outdated || ledger.get(&number) == Some(&owner) {
            ledger.remove(&number);
        }
    });
    ledger.retain(|number, owner| {
        let is_known =
            owner_of(reader, number).is_some_and(|known| [*owner, NOBODY].contains(&known));
        let is_news = !is_known || sole_witness(reader, number).is_some();
        is_news
            && !Fix::Ledgers.is_left_out()
            && number.len() <= NUMBER_BYTES_MAX
            && (number.parse::<u32>().is_ok() || number.parse::<IpNetwork>().is_ok())
    });
    let (mut numbers, mut new): (Vec<_>, Vec<_>) = ledger
        .into_iter()
        .partition(|(number, _)| is_listed(reader, number));
    // Identities come last, because their cursor protects them too.
    new.sort_by_key(|(number, _)| number.parse::<u32>().is_ok());
    let count = Reservations::read(reader).unwrap_or_default().count;
    let share = RESERVATIONS_MAX.saturating_sub(count) / 2;
    let past_limit = new.len().saturating_sub(share);
    numbers.extend(new.into_iter().take(share));
    Lost {
        node: node.to_owned(),
        numbers,
        past_limit,
    }
}

/// Plans the reservation of [`lost_allocations`], from the index `from` on.
#[must_use]
pub fn plan_reserve(
    reader: &dyn Reader,
    lost: &Lost,
    from: usize,
    now_unix_ms: i64,
) -> Plan<Step<(), usize>> {
    let mut draft = Draft::new(reader);
    let mut count = Reservations::read(reader).unwrap_or_default().count;
    let mut result = Step::Done(());
    for (index, (number, owner)) in lost.numbers.iter().enumerate().skip(from) {
        if draft.is_full_step() {
            result = Step::More(index);
            break;
        }
        if sole_witness(reader, number).is_some_and(|first| first != lost.node) {
            draft.delete(format!("{WITNESSES}{number}"));
        }
        let owner = match owner_of(reader, number) {
            Some(known) if known == *owner => continue,
            Some(_) => NOBODY,
            None if count >= RESERVATIONS_MAX => continue,
            None => {
                count += 1;
                draft.put(format!("{BY_OWNER}{owner}/{number}"), "");
                draft.put(format!("{WITNESSES}{number}"), lost.node.clone());
                *owner
            }
        };
        draft.put(format!("{RESERVED_PREFIX}{number}"), owner.to_string());
    }
    if draft.writes() > 0 {
        let reservations = Reservations {
            since_unix_ms: now_unix_ms,
            is_binding: true,
            count,
        };
        draft.guard(SUMMARY);
        draft.put(SUMMARY, write_json(&reservations));
    }
    let txn = draft.into_txn();
    Plan { txn, result }
}

/// Lets reservations age, by one bounded step. Returns whether they have just ceased to bind.
pub(crate) fn age(draft: &mut Draft<'_>, now_unix_ms: i64) -> bool {
    let Some(mut reservations) = Reservations::read(draft) else {
        return false;
    };
    draft.guard(SUMMARY);
    // A clock that was set far back must not prolong them.
    let age_ms = now_unix_ms.abs_diff(reservations.since_unix_ms);
    if reservations.is_binding && age_ms >= RESERVATION_BINDS_MS {
        reservations.is_binding = false;
        return draft.put(SUMMARY, write_json(&reservations));
    }
    if age_ms >= RESERVATION_LASTS_MS {
        for prefix in [BY_OWNER, WITNESSES, RESERVED_PREFIX, SUMMARY] {
            for kv in draft.list(prefix.as_bytes()) {
                if draft.is_full_step() {
                    return false;
                }
                draft.delete(kv.key);
            }
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use clustermesh_api::etcd::mvcc::KeyValue;
    use clustermesh_api::ledger::Ledger;

    use super::*;
    use crate::allocate::plan_pod_cidrs;
    use crate::manifests::plan_reservation_ageing;
    use crate::test_support::{Lab, commit, workload};

    fn block(lab: &Lab, node: &str) -> Option<String> {
        let plan = plan_pod_cidrs(&lab.reader, &lab.settings, node, &[]).ok()?;
        Some(plan.result.v4?.to_string())
    }

    fn pass(lab: &mut Lab, ms: u64) {
        let plan = plan_reservation_ageing(&lab.reader, &lab.settings, ms.try_into().unwrap());
        commit(&mut lab.reader, plan);
    }

    #[test]
    fn a_reservation_binds_then_comes_last_then_ends() {
        let mut lab = Lab::new();
        lab.settings.pod_cidrs = vec!["10.1.0.0/23".parse().unwrap()];
        let texts = ["10.1.0.0/24", "9.9.9.0/24", "nonsense"].map(str::to_owned);
        let numbers = (0..700_u32).map(|id| id.to_string()).chain(texts);
        lab.reserve(
            "n1",
            numbers.map(|one| (one, Owner::Node("late").id())).collect(),
        );
        assert_eq!(Reservations::read(&lab.reader).unwrap().count, 702);
        assert_eq!(block(&lab, "new").unwrap(), "10.1.1.0/24");
        lab.node("new", "192.0.2.1");
        assert_eq!(block(&lab, "late").unwrap(), "10.1.0.0/24");
        pass(&mut lab, RESERVATION_BINDS_MS - 1);
        assert_eq!(block(&lab, "other"), None);

        lab.reserve(
            "n1",
            [("10.1.0.0/24".to_owned(), Owner::Node("other").id())].into(),
        );
        assert_eq!((block(&lab, "late"), block(&lab, "other")), (None, None));
        pass(&mut lab, RESERVATION_BINDS_MS);
        assert_eq!(block(&lab, "other").unwrap(), "10.1.0.0/24");
        lab.settings.pod_cidrs.push("10.9.0.0/24".parse().unwrap());
        assert_eq!(block(&lab, "other").unwrap(), "10.9.0.0/24");
        for _ in 0..3 {
            pass(&mut lab, RESERVATION_LASTS_MS);
        }
        for prefix in [BY_OWNER, WITNESSES, RESERVED_PREFIX, SUMMARY] {
            assert!(lab.reader.list(prefix.as_bytes()).is_empty(), "{prefix}");
        }
    }

    #[test]
    fn one_node_among_others_cannot_hold_back_the_last_numbers() {
        let mut lab = Lab::new();
        lab.settings.pod_cidrs = vec!["10.1.0.0/22".parse().unwrap()];
        for (node, address) in [("n1", "192.0.2.1"), ("n2", "192.0.2.2")] {
            lab.node(node, address);
            lab.connect(node);
        }
        let one = |third: u8| (format!("10.1.{third}.0/24"), 7_u64);
        // A repetition at another replica is no second report.
        lab.reserve("n1", [one(2), one(3)].into());
        lab.reserve("n1", [(one(2).0, 8), one(3)].into());
        assert_eq!(block(&lab, "new").unwrap(), "10.1.2.0/24");
        lab.reserve("n2", [one(2)].into());
        assert_eq!(block(&lab, "new").unwrap(), "10.1.3.0/24");
        lab.reserve("n2", [one(3)].into());
        assert_eq!(block(&lab, "new"), None);

        let flood = (0..RESERVATIONS_MAX).map(|id| (id.to_string(), 7));
        let lost = lost_allocations(&lab.reader, "n1", 0, flood.chain([one(9)]).collect());
        assert_eq!(lost.numbers.len(), RESERVATIONS_MAX / 2 - 1);
        assert_eq!(lost.numbers[0], one(9));
    }

    #[test]
    fn an_identity_that_was_freed_before_the_loss_is_reserved_too() {
        let kv = KeyValue {
            key: crate::keys::identity(65_537),
            value: "k8s:app=gone;".into(),
            ..KeyValue::default()
        };
        let (mut ledger, mut lab) = (Ledger::default(), Lab::new());
        assert!(ledger.take(&kv, true) && !ledger.take(&kv, true) && ledger.take(&kv, false));
        lab.reserve("n1", ledger.report(true).allocations);
        assert_eq!(lab.apply(&[workload("a", &[])])[0].identity, 65_538);
    }
}
