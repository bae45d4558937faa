//! Compiles the TracingPolicies of a pod to a [`Table`] and its entries in `PATHS`.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use clustermesh_api::manifest::{
    ExecHook, ExecSelector, ExecSubject, MAX_EXEC_CONDITIONS, MAX_EXEC_SELECTORS,
    MAX_EXEC_VALUE_BYTES, TextMatch, TracingPolicyManifest,
};
use clustermesh_ebpf_runtime::{
    FIRSTS, Hits, KEY_BYTES, KEY_TEXT, KILLS, LASTS, PLANES, REVERSED, SCRIPTS, SUBJECT_CALLER,
    SUBJECT_FILE, SUBJECT_FILENAME, Selectors, Table, WORDS,
};

const WORD_BITS: usize = u64::BITS as usize;
/// Limit of selectors for one pod.
pub const SELECTORS_MAX: usize = WORDS * WORD_BITS;

const _: () = assert!(
    MAX_EXEC_CONDITIONS <= PLANES
        && MAX_EXEC_SELECTORS <= WORD_BITS
        && KEY_TEXT + MAX_EXEC_VALUE_BYTES < KEY_BYTES - 1
);

/// A policy that has been read.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Policy {
    /// Empty for a policy of the whole cluster.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// `Sigkill` is only reported.
    pub is_monitored: bool,
    /// Its hooks.
    pub hooks: Vec<ExecHook>,
}

impl Policy {
    /// Reads a manifest.
    ///
    /// # Errors
    /// This release cannot enforce it, although the server has accepted it.
    pub fn read(manifest: &TracingPolicyManifest) -> Result<Self, String> {
        let hooks = manifest.hooks();
        Ok(Self {
            namespace: manifest.limited_to().unwrap_or_default().to_owned(),
            name: manifest.metadata.name.clone(),
            is_monitored: manifest.is_monitored(),
            hooks: hooks.map_err(|(field, fault)| format!("{field}: {fault}"))?,
        })
    }

    /// Returns whether it has a `Sigkill`, in either mode.
    #[must_use]
    pub fn has_sigkill(&self) -> bool {
        let mut selectors = self.hooks.iter().flat_map(|hook| &hook.selectors);
        selectors.any(|selector| selector.kills)
    }
}

/// The policies of one pod, each with the bit of its first selector.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// A hash of the contents; 0 without policies. Equal plans share their entries, also across a restart.
    pub id: u64,
    placed: Vec<(usize, Arc<Policy>)>,
    /// Policies that do not fit.
    pub left_out: Vec<Arc<Policy>>,
}

impl Plan {
    /// Places the policies. Those of the cluster come first, so that a namespace cannot displace them; then those that kill.
    #[must_use]
    pub fn new(mut policies: Vec<Arc<Policy>>) -> Self {
        policies.sort_by_cached_key(|of| {
            let is_harmless = of.is_monitored || !of.has_sigkill();
            (of.namespace.clone(), is_harmless, of.name.clone())
        });
        let (mut plan, mut used) = (Self::default(), [0; WORDS]);
        for policy in policies {
            let count: usize = policy.hooks.iter().map(|hook| hook.selectors.len()).sum();
            match used.iter().position(|used| used + count <= WORD_BITS) {
                Some(word) => {
                    plan.placed.push((word * WORD_BITS + used[word], policy));
                    used[word] += count;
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

    /// Returns each hook with the bit of its first selector.
    fn hooks(&self) -> impl Iterator<Item = (usize, &Policy, &ExecHook)> {
        self.placed.iter().flat_map(|(first, policy)| {
            policy.hooks.iter().scan(*first, move |next, hook| {
                let first = *next;
                *next += hook.selectors.len();
                Some((first, &**policy, hook))
            })
        })
    }

    /// Returns the selectors of a set.
    pub fn selected(
        &self,
        set: Selectors,
    ) -> impl Iterator<Item = (&Policy, &ExecHook, &ExecSelector)> {
        self.hooks().flat_map(move |(first, policy, hook)| {
            let selectors = (first..).zip(&hook.selectors);
            selectors
                .filter(move |(bit, _)| set[bit / WORD_BITS] >> (bit % WORD_BITS) & 1 == 1)
                .map(move |(_, selector)| (policy, hook, selector))
        })
    }

    /// Returns the table, and the values in `PATHS` by the used bytes of their keys.
    #[must_use]
    pub fn entries(&self) -> (Table, BTreeMap<Vec<u8>, Hits>) {
        let set = |row: &mut Selectors, bit: usize| row[bit / WORD_BITS] |= 1 << (bit % WORD_BITS);
        let mut table = Table::default();
        let mut paths: BTreeMap<Vec<u8>, Hits> = BTreeMap::new();
        for (first, policy, hook) in self.hooks() {
            set(&mut table[FIRSTS], first);
            set(&mut table[LASTS], first + hook.selectors.len() - 1);
            for (bit, selector) in (first..).zip(&hook.selectors) {
                if selector.kills && !policy.is_monitored {
                    set(&mut table[KILLS], bit);
                }
                if hook.sees_scripts {
                    set(&mut table[SCRIPTS], bit);
                }
                for (plane, row) in table[..PLANES].iter_mut().enumerate() {
                    let condition = selector.conditions.get(plane);
                    if condition.is_none_or(|condition| condition.is_negated) {
                        set(row, bit);
                    }
                }
                for (plane, condition) in selector.conditions.iter().enumerate() {
                    for value in &condition.values {
                        let key = self.key(condition.subject, condition.test, value.as_bytes());
                        set(&mut paths.entry(key).or_default()[plane], bit);
                    }
                }
            }
        }
        inherit(&mut paths);
        (table, paths)
    }

    fn key(&self, subject: ExecSubject, test: TextMatch, text: &[u8]) -> Vec<u8> {
        let subject = match subject {
            ExecSubject::File => SUBJECT_FILE,
            ExecSubject::Filename => SUBJECT_FILENAME,
            ExecSubject::Caller => SUBJECT_CALLER,
        };
        let mut key = self.id.to_ne_bytes().to_vec();
        match test {
            TextMatch::Equal => key.extend([&[subject][..], text, &[0]].concat()),
            TextMatch::Prefix => key.extend([&[subject][..], text].concat()),
            TextMatch::Postfix => key.extend([subject + REVERSED].iter().chain(text.iter().rev())),
        }
        key
    }
}

/// A look-up finds only the longest key, so each key also gets the hits of its prefixes.
fn inherit(paths: &mut BTreeMap<Vec<u8>, Hits>) {
    let mut prefixes: Vec<(&Vec<u8>, Hits)> = Vec::new();
    for (key, hits) in paths {
        prefixes.retain(|(prefix, _)| key.starts_with(prefix));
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
