//! Chooses the backends of a service: those on living nodes, then by affinity, then readiness, then the own zone.

use std::collections::{BTreeMap, BTreeSet};

use crate::records::{Affinity, Condition, ServiceDeclaration};

/// Shares of [`Part`]s are parts of this.
const WHOLE: u64 = 1_000;

/// A backend as far as the choice goes.
pub trait Candidate {
    /// It is in this cluster.
    fn is_local(&self) -> bool;
    /// Its condition.
    fn condition(&self) -> Condition;
    /// Its node does not answer this one.
    fn is_on_dead_node(&self) -> bool;
    /// The share of its new connections that an evacuation of its cluster moves elsewhere, 0 to 100.
    fn evacuated_percent(&self) -> u8;
    /// An evacuation moves all its new connections.
    fn is_evacuated(&self) -> bool {
        self.evacuated_percent() >= 100
    }
    /// An evacuation moves some of them.
    fn is_partly_evacuated(&self) -> bool {
        (1..100).contains(&self.evacuated_percent())
    }
    /// The place of its cluster in the service's preference: the lowest one with a ready backend gets everything.
    fn rank(&self) -> usize {
        0
    }
    /// It is in the zone of this node.
    fn is_in_own_zone(&self) -> bool {
        false
    }
    /// The number and the weight of the backends with which it has a share of their own. The own zone goes first within each group.
    fn group(&self) -> (u16, u32) {
        (0, 1)
    }
}

/// The wishes of a service for the choice.
#[derive(Clone, Copy, Debug, Default)]
pub struct Wish {
    /// Backends of other clusters count, too.
    pub global: bool,
    /// Preference for backends of this cluster or of others.
    pub affinity: Affinity,
    /// While a smaller part of the preferred backends is ready, percent, others get the missing share; 0 = never.
    pub min_ready_percent: u8,
    /// The same as a number of backends.
    pub min_ready: u16,
    /// Ready backends of this node's zone go first.
    pub own_zone_first: bool,
}

impl Wish {
    pub(crate) fn of(service: &ServiceDeclaration) -> Self {
        Self {
            global: service.global,
            affinity: service.affinity,
            min_ready_percent: service.clusters.min_ready_percent,
            min_ready: service.clusters.min_ready,
            own_zone_first: service.own_zone_first,
        }
    }
}

/// Backends that have a share of new connections together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part<C> {
    /// They take new connections.
    pub backends: Vec<C>,
    /// Their share, compared with that of the other parts; never 0.
    pub share: u32,
    /// The ready backends in thousandths of those that the service demands, so it can exceed 1000. `None` without spill-over.
    pub health: Option<u32>,
}

/// The use of backends on dead nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum OnDeadNodes {
    /// There are none.
    #[default]
    None,
    /// They get no new connections.
    LeftOut,
    /// There are no others: they are used all the same, because the probes may be wrong.
    Used,
}

/// Keeps the backends that take new connections.
///
/// Backends on dead nodes count only where there are no others in any cluster. `none` uses all clusters alike. `local`
/// adds the other clusters only while no local backend is ready and another cluster has a usable one. `remote` adds the
/// local ones only while no other cluster has a usable one. Of what is left the ready ones are taken, and draining ones
/// only where none is ready (KEP-1669).
///
/// Backends of evacuated clusters are left out, unless no other one is ready: a service never loses its last backends
/// by an order. Of the other clusters the service's preference counts before the affinity.
pub fn select<C: Candidate>(
    candidates: &mut Vec<C>,
    global: bool,
    affinity: Affinity,
) -> OnDeadNodes {
    candidates.retain(|c| c.condition() != Condition::Unusable && (global || c.is_local()));
    let dead = candidates.iter().filter(|c| c.is_on_dead_node()).count();
    let on_dead_nodes = match dead {
        0 => OnDeadNodes::None,
        _ if dead == candidates.len() => OnDeadNodes::Used,
        _ => {
            candidates.retain(|c| !c.is_on_dead_node());
            OnDeadNodes::LeftOut
        }
    };
    let is_ready = |c: &C| c.condition() == Condition::Ready;
    if candidates.iter().any(|c| is_ready(c) && !c.is_evacuated()) {
        candidates.retain(|c| !c.is_evacuated());
    }
    let ready = candidates.iter().filter(|c| is_ready(c)).map(C::rank).min();
    if let Some(best) = ready.or_else(|| candidates.iter().map(C::rank).min()) {
        candidates.retain(|c| c.rank() == best);
    }
    let (locals, remotes) = match affinity {
        Affinity::None => (true, true),
        Affinity::Local => (
            true,
            !candidates.iter().any(|c| c.is_local() && is_ready(c)),
        ),
        Affinity::Remote => (candidates.iter().all(C::is_local), true),
    };
    candidates.retain(|c| if c.is_local() { locals } else { remotes });
    if candidates.iter().any(is_ready) {
        candidates.retain(is_ready);
    }
    on_dead_nodes
}

/// Returns the backends that take new connections, in parts.
///
/// Backends that are partly evacuated come last, and keep the rest of the share that they would have. The other connections go where a whole
/// evacuation would send it. As with that, they lose nothing while no other backend is ready.
pub fn spread<C: Candidate + Clone>(
    candidates: Vec<C>,
    wish: &Wish,
) -> (Vec<Part<C>>, OnDeadNodes) {
    spread_narrowed(candidates, wish, |_| ())
}

/// As [`spread`]. `narrow` removes the backends of a part that this node does not use, before any share is computed from them.
pub fn spread_narrowed<C: Candidate + Clone>(
    mut candidates: Vec<C>,
    wish: &Wish,
    narrow: impl Fn(&mut Vec<C>),
) -> (Vec<Part<C>>, OnDeadNodes) {
    let choose = |candidates| {
        let (mut parts, on_dead_nodes) = spill_over(candidates, wish);
        parts.iter_mut().for_each(|part| narrow(&mut part.backends));
        (parts, on_dead_nodes)
    };
    let is_leaving = |c: &C| c.is_partly_evacuated();
    if !candidates.iter().any(is_leaving) {
        return choose(candidates);
    }
    let (usual, on_dead_nodes) = choose(candidates.clone());
    candidates.retain(|c| !is_leaving(c));
    let (mut parts, _) = choose(candidates);
    if !parts
        .first()
        .is_some_and(|first| first.backends.iter().all(takes_more))
    {
        return (usual, on_dead_nodes);
    }
    // By percent and group, so that all backends of a part have the same share.
    let mut staying = BTreeMap::<_, (Vec<C>, f64)>::new();
    for (backend, share) in shares(&usual).filter(|(backend, _)| is_leaving(backend)) {
        let percent = backend.evacuated_percent();
        let held = staying.entry((percent, backend.group())).or_default();
        held.0.push(backend.clone());
        held.1 += share * f64::from(100 - percent) / 100.0;
    }
    let rest = 1.0 - staying.values().map(|(_, share)| share).sum::<f64>();
    let sum: f64 = parts.iter().map(|part| f64::from(part.share)).sum();
    for part in parts.iter_mut().filter(|_| !staying.is_empty()) {
        part.share = thousandths(rest * f64::from(part.share) / sum);
    }
    parts.extend(staying.into_values().map(|(backends, share)| Part {
        backends,
        share: thousandths(share),
        health: None,
    }));
    (parts, on_dead_nodes)
}

/// Each backend's share of all new connections, from 0 to 1.
fn shares<C: Candidate>(parts: &[Part<C>]) -> impl Iterator<Item = (&C, f64)> {
    let sum: f64 = parts.iter().map(|part| f64::from(part.share)).sum();
    parts.iter().flat_map(move |part| {
        let mut sizes = BTreeMap::<(u16, u32), f64>::new();
        for backend in &part.backends {
            *sizes.entry(backend.group()).or_default() += 1.0;
        }
        let weights: f64 = sizes.keys().map(|(_, weight)| f64::from(*weight)).sum();
        part.backends.iter().map(move |backend| {
            let group = backend.group();
            let of_group = f64::from(part.share) / sum * f64::from(group.1) / weights;
            (backend, of_group / sizes.get(&group).unwrap_or(&1.0))
        })
    })
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the value is clamped"
)]
fn thousandths(share: f64) -> u32 {
    (share * 1_000.0).round().clamp(1.0, 1_000.0) as u32
}

/// Whether a backend can take the connections that others leave.
fn takes_more(c: &impl Candidate) -> bool {
    c.condition() == Condition::Ready && !c.is_on_dead_node() && !c.is_evacuated()
}

/// There is more than one part only while too few of the preferred backends are ready. The first part then gets a share as large as
/// its health, compared with [`Wish::min_ready_percent`] and [`Wish::min_ready`].
fn spill_over<C: Candidate + Clone>(
    mut candidates: Vec<C>,
    wish: &Wish,
) -> (Vec<Part<C>>, OnDeadNodes) {
    let mut parts: Vec<Part<C>> = Vec::new();
    let mut on_dead_nodes = OnDeadNodes::None;
    let mut left = WHOLE;
    while left > 0 {
        let mut used = candidates.clone();
        let found = select(&mut used, wish.global, wish.affinity);
        let are_ready = used.iter().all(takes_more);
        if parts.is_empty() {
            on_dead_nodes = found;
        } else if !are_ready {
            break;
        }
        let Some(first) = used.first().cloned() else {
            break;
        };
        let is_alike = |c: &C| {
            c.rank() == first.rank()
                && (wish.affinity == Affinity::None || c.is_local() == first.is_local())
        };
        let (mut share, mut part_health) = (left, None);
        if are_ready && (wish.min_ready_percent > 0 || wish.min_ready > 0) {
            let all = candidates
                .iter()
                .filter(|c| is_alike(c) && !c.is_evacuated());
            let all = all.count();
            let [ready, all] = [used.len(), all].map(|n| u64::try_from(n).unwrap_or(u64::MAX));
            let wanted =
                (u64::from(wish.min_ready_percent) * all).max(u64::from(wish.min_ready) * 100);
            let health = WHOLE.saturating_mul(100).saturating_mul(ready) / wanted.max(1);
            share = health.clamp(1, left);
            part_health = u32::try_from(health).ok();
        }
        left -= share;
        candidates.retain(|c| !is_alike(c));
        if wish.own_zone_first {
            keep_nearest(&mut used);
        }
        parts.push(Part {
            backends: used,
            share: u32::try_from(share).unwrap_or(1),
            health: part_health,
        });
    }
    (parts, on_dead_nodes)
}

/// Keeps those of the own zone, in each group that has one there.
fn keep_nearest<C: Candidate>(used: &mut Vec<C>) {
    let near = used.iter().filter(|c| c.is_in_own_zone());
    let groups: BTreeSet<(u16, u32)> = near.map(C::group).collect();
    used.retain(|c| c.is_in_own_zone() || !groups.contains(&c.group()));
}

#[cfg(test)]
mod tests {
    use proptest::{prop_assert_eq, proptest};

    use super::*;
    use Condition::{Draining, Ready, Unusable};

    impl Candidate for (bool, Condition) {
        fn is_local(&self) -> bool {
            self.0
        }
        fn condition(&self) -> Condition {
            self.1
        }
        fn is_on_dead_node(&self) -> bool {
            false
        }
        fn evacuated_percent(&self) -> u8 {
            0
        }
    }

    /// A ready backend: its cluster, and whether its node is dead.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    struct OnNode(bool, bool);

    impl Candidate for OnNode {
        fn is_local(&self) -> bool {
            self.0
        }
        fn condition(&self) -> Condition {
            Ready
        }
        fn is_on_dead_node(&self) -> bool {
            self.1
        }
        fn evacuated_percent(&self) -> u8 {
            0
        }
    }

    /// One whose cluster is evacuated, or not.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    struct Of(bool, Condition, bool);

    impl Candidate for Of {
        fn is_local(&self) -> bool {
            self.0
        }
        fn condition(&self) -> Condition {
            self.1
        }
        fn is_on_dead_node(&self) -> bool {
            false
        }
        fn evacuated_percent(&self) -> u8 {
            100 * u8::from(self.2)
        }
    }

    const L: bool = true;
    const R: bool = false;

    fn chosen(
        candidates: &[(bool, Condition)],
        global: bool,
        affinity: Affinity,
    ) -> Vec<(bool, Condition)> {
        let mut list = candidates.to_vec();
        select(&mut list, global, affinity);
        list
    }

    #[test]
    fn backends_on_dead_nodes_count_only_where_there_are_no_others() {
        let (dead, lives) = (true, false);
        let chosen = |candidates: &[OnNode], global, affinity| {
            let mut list = candidates.to_vec();
            let on_dead_nodes = select(&mut list, global, affinity);
            (list, on_dead_nodes)
        };
        let all = [OnNode(L, dead), OnNode(L, lives), OnNode(R, lives)];
        assert_eq!(
            chosen(&all, true, Affinity::None),
            (vec![all[1], all[2]], OnDeadNodes::LeftOut)
        );
        let local_dead = [OnNode(L, dead), OnNode(R, lives)];
        assert_eq!(
            chosen(&local_dead, true, Affinity::Local),
            (vec![local_dead[1]], OnDeadNodes::LeftOut)
        );
        assert_eq!(
            chosen(&local_dead, false, Affinity::Local),
            (vec![local_dead[0]], OnDeadNodes::Used)
        );
        let remote_dead = [OnNode(L, lives), OnNode(R, dead)];
        assert_eq!(
            chosen(&remote_dead, true, Affinity::Remote),
            (vec![remote_dead[0]], OnDeadNodes::LeftOut)
        );
        let all_dead = [OnNode(L, dead), OnNode(R, dead)];
        assert_eq!(
            chosen(&all_dead, true, Affinity::Local),
            (vec![all_dead[0]], OnDeadNodes::Used)
        );
    }

    #[test]
    fn a_service_that_is_not_global_uses_its_own_cluster_only() {
        assert_eq!(
            chosen(&[(L, Ready), (R, Ready)], false, Affinity::Remote),
            [(L, Ready)]
        );
    }

    #[test]
    fn without_affinity_all_clusters_share() {
        assert_eq!(
            chosen(&[(L, Ready), (R, Ready)], true, Affinity::None),
            [(L, Ready), (R, Ready)]
        );
    }

    #[test]
    fn affinity_local_switches_as_soon_as_no_local_backend_is_ready() {
        assert_eq!(
            chosen(&[(L, Ready), (R, Ready)], true, Affinity::Local),
            [(L, Ready)]
        );
        assert_eq!(
            chosen(&[(L, Draining), (R, Ready)], true, Affinity::Local),
            [(R, Ready)]
        );
        assert_eq!(
            chosen(&[(L, Unusable), (R, Draining)], true, Affinity::Local),
            [(R, Draining)]
        );
        assert_eq!(
            chosen(&[(L, Draining)], true, Affinity::Local),
            [(L, Draining)]
        );
    }

    #[test]
    fn affinity_remote_falls_back_only_without_any_usable_remote_backend() {
        assert_eq!(
            chosen(&[(L, Ready), (R, Ready)], true, Affinity::Remote),
            [(R, Ready)]
        );
        assert_eq!(
            chosen(&[(L, Ready), (R, Draining)], true, Affinity::Remote),
            [(R, Draining)]
        );
        assert_eq!(
            chosen(&[(L, Ready), (R, Unusable)], true, Affinity::Remote),
            [(L, Ready)]
        );
    }

    #[test]
    fn evacuated_backends_give_way_to_ready_ones_whatever_the_affinity() {
        for affinity in [Affinity::None, Affinity::Local, Affinity::Remote] {
            for is_local in [true, false] {
                let left = Of(!is_local, Ready, false);
                let mut list = vec![Of(is_local, Ready, true), left];
                select(&mut list, true, affinity);
                assert_eq!(list, [left], "{affinity:?}");
            }
        }
    }

    /// The place of its cluster, its condition.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    struct Ranked(usize, Condition);

    impl Candidate for Ranked {
        fn is_local(&self) -> bool {
            self.0 == 1
        }
        fn condition(&self) -> Condition {
            self.1
        }
        fn is_on_dead_node(&self) -> bool {
            false
        }
        fn evacuated_percent(&self) -> u8 {
            0
        }
        fn rank(&self) -> usize {
            self.0
        }
    }

    #[test]
    fn the_first_preferred_cluster_with_a_ready_backend_gets_everything() {
        for (candidates, expected) in [
            (
                &[Ranked(1, Ready), Ranked(0, Ready), Ranked(0, Draining)][..],
                Ranked(0, Ready),
            ),
            (
                &[Ranked(2, Ready), Ranked(1, Ready), Ranked(0, Draining)],
                Ranked(1, Ready),
            ),
            (
                &[Ranked(1, Draining), Ranked(0, Draining)],
                Ranked(0, Draining),
            ),
        ] {
            let mut list = candidates.to_vec();
            select(&mut list, true, Affinity::None);
            assert_eq!(list, [expected]);
        }
    }

    /// A backend of this or another cluster, with its evacuated percent and its cluster's weight.
    #[derive(Clone, Copy, Debug)]
    struct Leaving(bool, Condition, u8, Option<u32>);

    impl Candidate for Leaving {
        fn is_local(&self) -> bool {
            self.0
        }
        fn condition(&self) -> Condition {
            self.1
        }
        fn is_on_dead_node(&self) -> bool {
            false
        }
        fn evacuated_percent(&self) -> u8 {
            self.2
        }
        fn group(&self) -> (u16, u32) {
            self.3.map_or((0, 1), |weight| (self.0.into(), weight))
        }
    }

    proptest! {
        #[test]
        fn a_partial_evacuation_moves_its_share_unless_nobody_else_is_ready(
            percent in 0..=100_u8, here in 1..9_u32, there in 1..9_u32, is_ready: bool, prefers_local: bool,
            weights in proptest::option::of((1..100_u32, 1..100_u32)),
        ) {
            let mut candidates = Vec::from_iter((0..here).map(|_| Leaving(L, Ready, percent, weights.map(|of| of.0))));
            candidates.extend((0..there).map(|_| Leaving(R, if is_ready { Ready } else { Draining }, 0, weights.map(|of| of.1))));
            let affinity = if prefers_local { Affinity::Local } else { Affinity::None };
            let (parts, _) = spread(candidates, &Wish { global: true, affinity, ..Wish::default() });
            let local: f64 = shares(&parts).filter(|(backend, _)| backend.0).map(|(_, share)| share).sum();

            let (own, other) = weights.unwrap_or((here, there));
            let usual = if prefers_local { 1.0 } else { f64::from(own) / f64::from(own + other) };
            let expected = if is_ready { usual * f64::from(100 - percent) / 100.0 } else { 1.0 };
            proptest::prop_assert!((local - expected).abs() < 0.002, "{local} in place of {expected}");
        }

        #[test]
        fn a_minimum_number_holds_whether_or_not_the_failed_pods_still_exist(ready in 1..20_u32, failed in 0..20_usize) {
            let mut candidates = vec![(L, Unusable); failed];
            candidates.extend((0..ready).map(|_| (L, Ready)).chain([(R, Ready); 10]));
            let wish = Wish { global: true, affinity: Affinity::Local, min_ready: 10, ..Wish::default() };
            let shares = Vec::from_iter(spread(candidates, &wish).0.iter().map(|part| part.share));
            prop_assert_eq!(shares[0], 100 * ready.min(10));
            prop_assert_eq!(shares.iter().sum::<u32>(), 1_000);
        }
    }

    #[test]
    fn others_get_what_too_few_preferred_backends_leave() {
        let spread = |candidates: Vec<(bool, Condition)>, affinity, min_ready_percent| {
            let wish = Wish {
                global: true,
                affinity,
                min_ready_percent,
                ..Wish::default()
            };
            let (parts, _) = spread(candidates, &wish);
            let parts = parts.iter();
            let parts = parts.map(|part| (part.backends[0].0, part.backends.len(), part.share));
            parts.collect::<Vec<_>>()
        };
        let half = vec![(L, Ready), (L, Unusable), (R, Ready), (R, Ready)];
        for (affinity, percent, expected) in [
            (Affinity::Local, 0, vec![(L, 1, 1_000)]),
            (Affinity::Local, 50, vec![(L, 1, 1_000)]),
            (Affinity::Local, 100, vec![(L, 1, 500), (R, 2, 500)]),
            (Affinity::Remote, 100, vec![(R, 2, 1_000)]),
        ] {
            let found = spread(half.clone(), affinity, percent);
            assert_eq!(found, expected, "{affinity:?} {percent}");
        }
        // Those that end are no help to anybody while one is ready.
        let ending = vec![(L, Ready), (L, Unusable), (R, Draining)];
        assert_eq!(spread(ending, Affinity::Local, 100), [(L, 1, 500)]);
        assert_eq!(spread(vec![(L, Unusable)], Affinity::Local, 100), []);
    }

    #[test]
    fn evacuated_backends_stay_where_no_other_is_ready() {
        let kept = Of(R, Ready, true);
        for other in [Draining, Unusable] {
            let mut list = vec![Of(L, other, false), kept];
            select(&mut list, true, Affinity::Local);
            assert_eq!(list, [kept], "{other:?}");
        }
        let mut list = vec![Of(L, Ready, true), Of(R, Ready, false)];
        select(&mut list, false, Affinity::None);
        assert_eq!(list, [Of(L, Ready, true)], "a service of one cluster");
    }
}
