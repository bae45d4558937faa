//! Compiles the TracingPolicies of a pod to a [`Table`] for each point, and their entries in `PATHS`.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::RangeInclusive;
use std::sync::Arc;

use clustermesh_api::manifest::tracing::{
    MAX_SELECTORS, MAX_VALUE_BYTES, RateScope, Selector, TextMatch, Values,
};
use clustermesh_ebpf_runtime::fetch::{Fetch, Form};
use clustermesh_ebpf_runtime::table::{
    Action, FETCHES_MAX, Hits, KEY_BYTES, KEY_TEXT, REVERSED, SILENT, Selectors, TEXTS_MAX, Table,
    UNKNOWN, WORDS,
};

use crate::policy::{Policy, Site};

const WORD_BITS: usize = u64::BITS as usize;
const EPERM: u8 = 1;

const _: () = assert!(MAX_SELECTORS <= WORD_BITS && KEY_TEXT + MAX_VALUE_BYTES < KEY_BYTES - 1);

/// A key of `PATHS`. Its order puts a prefix right before the keys that begin with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Prefix {
    /// Zero after `bits`.
    pub bytes: [u8; KEY_BYTES],
    /// Its length.
    pub bits: usize,
}

impl Prefix {
    fn covers(&self, other: &Self) -> bool {
        let (whole, rest) = (self.bits / 8, self.bits % 8);
        self.bits <= other.bits
            && self.bytes[..whole] == other.bytes[..whole]
            && self.bytes[whole] == other.bytes[whole] & !(u8::MAX >> rest)
    }
}

/// The policies of one pod.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// A hash of the contents; 0 without policies. Equal plans share their entries, also across a restart.
    pub id: u64,
    placed: Vec<Arc<Policy>>,
    layouts: BTreeMap<u32, Layout>,
    /// Policies that do not fit.
    pub left_out: Vec<Arc<Policy>>,
}

/// The use of one table.
#[derive(Clone, Debug, Default)]
struct Layout {
    /// Selectors in each word.
    used: [usize; WORDS],
    fetches: Vec<Fetch>,
    /// The bit of a site's first selector, the place of its policy in the plan, and its place in that policy.
    sites: Vec<(usize, usize, usize)>,
}

impl Layout {
    /// Returns the bit of the site's first selector, if it fits.
    fn reserve(&mut self, site: &Site) -> Option<usize> {
        let compared = site.tests.iter().flatten().map(|test| &test.fetch);
        for fetch in compared.chain(site.shown.iter().flatten()) {
            if !self.fetches.contains(fetch) {
                self.fetches.push(*fetch);
            }
        }
        let texts = self.fetches.iter().filter(|of| of.form.is_text()).count();
        let word = self
            .used
            .iter()
            .position(|used| used + site.tests.len() <= WORD_BITS)?;
        let first = word * WORD_BITS + self.used[word];
        self.used[word] += site.tests.len();
        (self.fetches.len() <= FETCHES_MAX && texts <= TEXTS_MAX).then_some(first)
    }
}

impl Plan {
    /// Places the policies. Those of the cluster come first, so that a namespace cannot displace them; then those that enforce.
    #[must_use]
    pub fn new(mut policies: Vec<Arc<Policy>>) -> Self {
        policies.sort_by_cached_key(|of| {
            let is_harmless = of.is_monitored || !of.can_enforce();
            (of.namespace.clone(), is_harmless, of.name.clone())
        });
        let mut plan = Self::default();
        for policy in policies {
            match plan.layouts_with(&policy) {
                Some(layouts) => {
                    plan.layouts.extend(layouts);
                    plan.placed.push(policy);
                }
                None => plan.left_out.push(policy),
            }
        }
        if !plan.placed.is_empty() {
            let mut hasher = DefaultHasher::new();
            plan.placed.hash(&mut hasher);
            plan.id = hasher.finish().max(1);
        }
        plan
    }

    /// Returns the layouts that the next policy changes, if it fits whole.
    fn layouts_with(&self, policy: &Policy) -> Option<BTreeMap<u32, Layout>> {
        let mut changed = BTreeMap::new();
        for (place, site) in policy.sites.iter().enumerate() {
            let before = || self.layouts.get(&site.point).cloned().unwrap_or_default();
            let layout = changed.entry(site.point).or_insert_with(before);
            let first = layout.reserve(site)?;
            layout.sites.push((first, self.placed.len(), place));
        }
        Some(changed)
    }

    /// Returns the points that have a table.
    pub fn points(&self) -> impl Iterator<Item = u32> {
        self.layouts.keys().copied()
    }

    /// Returns each site of a point with the bit of its first selector.
    fn sites(&self, point: u32) -> impl Iterator<Item = (usize, &Policy, &Site)> {
        let sites = self
            .layouts
            .get(&point)
            .into_iter()
            .flat_map(|of| &of.sites);
        sites.map(|&(first, policy, site)| {
            (
                first,
                &*self.placed[policy],
                &self.placed[policy].sites[site],
            )
        })
    }

    /// Returns the index of a site's fetch in its table.
    pub(crate) fn index(&self, site: &Site, fetch: &Fetch) -> u8 {
        let fetches = self
            .layouts
            .get(&site.point)
            .into_iter()
            .flat_map(|of| &of.fetches);
        (0..)
            .zip(fetches)
            .find(|(_, known)| *known == fetch)
            .map_or(0, |(index, _)| index)
    }

    /// Returns the selectors of a set.
    pub(crate) fn selected(
        &self,
        point: u32,
        set: Selectors,
    ) -> impl Iterator<Item = (&Policy, &Site, &Selector)> {
        self.sites(point).flat_map(move |(first, policy, site)| {
            let selectors = (first..).zip(&policy.hooks[site.hook].selectors);
            selectors
                .filter(move |(bit, _)| set[bit / WORD_BITS] >> (bit % WORD_BITS) & 1 == 1)
                .map(move |(_, selector)| (policy, site, selector))
        })
    }

    /// Returns the table of a point, and its entries in `PATHS`.
    #[must_use]
    pub fn entries(&self, point: u32) -> (Table, BTreeMap<Prefix, Hits>) {
        let set = |row: &mut Selectors, bit: usize| row[bit / WORD_BITS] |= 1 << (bit % WORD_BITS);
        let mut table = Table::default();
        let mut paths: BTreeMap<Prefix, Hits> = BTreeMap::new();
        if let Some(Layout { fetches, .. }) = self.layouts.get(&point) {
            table.fetches[..fetches.len()].copy_from_slice(fetches);
        }
        for (first, policy, site) in self.sites(point) {
            set(&mut table.firsts, first);
            set(&mut table.lasts, first + site.tests.len() - 1);
            let shown = site
                .shown
                .iter()
                .flatten()
                .fold(0u64, |all, fetch| all | 1 << self.index(site, fetch));
            table.shown |= shown;
            for ((bit, tests), selector) in (first..)
                .zip(&site.tests)
                .zip(&policy.hooks[site.hook].selectors)
            {
                if let Some(tracking) = site.acting[bit - first] {
                    table.actions[bit] = action(selector, policy.is_monitored, shown, tracking);
                    table.hashed |= table.actions[bit].distinct;
                    if selector.enforces() && !policy.is_monitored {
                        set(&mut table.enforcing, bit);
                    }
                    if selector.enforces()
                        || selector.posts
                        || tracking != 0
                        || !selector.requests.is_empty()
                    {
                        set(&mut table.recorded, bit);
                    }
                }
                for (plane, row) in table.inverted.iter_mut().enumerate() {
                    if tests.get(plane).is_none_or(|test| test.is_negated) {
                        set(row, bit);
                    }
                }
                for (plane, test) in tests.iter().enumerate() {
                    let index = self.index(site, &test.fetch);
                    match test.values {
                        Values::Texts(TextMatch::Postfix, _) => table.reversed |= 1 << index,
                        _ => table.compared |= 1 << index,
                    }
                    let mut keys = self.keys(point, index, &test.values);
                    // An unknown ancestor satisfies a selector that acts, but none that exempts from a later one.
                    let holds = selector.enforces() || !policy.hooks[site.hook].enforces();
                    if test.fetch.form == Form::Binary
                        && test.fetch.operands[0] > 1
                        && holds != test.is_negated
                    {
                        let any = Values::Texts(TextMatch::Prefix, vec![String::new()]);
                        keys.extend(self.keys(point, index + UNKNOWN, &any));
                    }
                    for key in keys {
                        set(&mut paths.entry(key).or_default()[plane], bit);
                    }
                }
            }
        }
        inherit(&mut paths);
        (table, paths)
    }

    fn keys(&self, point: u32, index: u8, values: &Values) -> Vec<Prefix> {
        let key = |index: u8, value: &[u8], free_bits: u32| {
            let used = [
                &self.id.to_ne_bytes()[..],
                &point.to_ne_bytes(),
                &[index],
                value,
            ]
            .concat();
            let mut bytes = [0; KEY_BYTES];
            bytes[..used.len()].copy_from_slice(&used);
            Prefix {
                bytes,
                bits: 8 * used.len() - free_bits as usize,
            }
        };
        match values {
            Values::Texts(test, texts) => Vec::from_iter(texts.iter().map(|text| match test {
                TextMatch::Equal => key(index, &[text.as_bytes(), &[0]].concat(), 0),
                TextMatch::Prefix => key(index, text.as_bytes(), 0),
                TextMatch::Postfix => key(index + REVERSED, &Vec::from_iter(text.bytes().rev()), 0),
            })),
            Values::Ranges(ranges) => ranges
                .iter()
                .flat_map(blocks)
                .map(|(first, bits)| key(index, &first.to_be_bytes(), bits))
                .collect(),
            // A test has its mask in its fetch.
            Values::Mask(_) => Vec::new(),
        }
    }
}

fn action(selector: &Selector, is_monitored: bool, shown: u64, tracking: u8) -> Action {
    let is_silent =
        tracking != 0 && !selector.posts && !selector.enforces() && selector.requests.is_empty();
    let mut action = Action {
        tracking: if is_silent {
            tracking | SILENT
        } else {
            tracking
        },
        ..Action::default()
    };
    if !is_monitored {
        action.signal = selector.signal;
        // A killed process would still finish its call.
        action.error = match selector.error {
            0 if selector.signal == Selector::SIGKILL => EPERM,
            error => error,
        };
    }
    if let Some((seconds, scope)) = selector.rate_limit {
        (action.quiet_seconds, action.distinct) = (seconds, shown);
        action.scope_shift = match scope {
            RateScope::Thread => 0,
            RateScope::Process => 32,
            RateScope::Pod => 63,
        };
    }
    action
}

/// Splits a range into aligned blocks. Each is its first number and the count of its free bits.
pub(crate) fn blocks(range: &RangeInclusive<u128>) -> impl Iterator<Item = (u128, u32)> {
    let (mut next, last) = (Some(*range.start()), *range.end());
    std::iter::from_fn(move || {
        let first = next.filter(|first| *first <= last)?;
        let bits = first
            .trailing_zeros()
            .min((last - first).saturating_add(1).ilog2());
        next = first.checked_add(1 << bits);
        Some((first, bits))
    })
}

/// A look-up finds only the longest key, so each key also gets the hits of its prefixes.
fn inherit(paths: &mut BTreeMap<Prefix, Hits>) {
    let mut prefixes: Vec<(&Prefix, Hits)> = Vec::new();
    for (key, hits) in paths {
        prefixes.retain(|(prefix, _)| prefix.covers(key));
        if let Some((_, inherited)) = prefixes.last() {
            add(hits, inherited);
        }
        prefixes.push((key, *hits));
    }
}

fn add(hits: &mut Hits, more: &Hits) {
    for (word, more) in hits.as_flattened_mut().iter_mut().zip(more.as_flattened()) {
        *word |= more;
    }
}

#[cfg(test)]
pub(crate) mod tests;
