//! The labels of a node or an identity, in one allocation. A large mesh has hundreds of thousands of short labels.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Keys and values, sorted by key. Each text is the letter of a common one, or follows its length and a colon.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Labels(Arc<str>);

/// Texts that most nodes or identities have, from `A` on. The letters never leave this process.
const COMMON: [&str; 13] = [
    "app.kubernetes.io/instance",
    "app.kubernetes.io/name",
    "io.cilium.k8s.policy.cluster",
    "io.cilium.k8s.policy.serviceaccount",
    "io.kubernetes.pod.namespace",
    "kubernetes.io/arch",
    "kubernetes.io/hostname",
    "kubernetes.io/metadata.name",
    "kubernetes.io/os",
    "node.kubernetes.io/instance-type",
    "topology.kubernetes.io/region",
    "topology.kubernetes.io/zone",
    "linux",
];

fn put(all: &mut String, text: &str) {
    match ('A'..).zip(COMMON).find(|(_, common)| *common == text) {
        Some((letter, _)) => all.push(letter),
        // Writing to a string does not fail.
        None => _ = write!(all, "{}:{text}", text.len()),
    }
}

fn take<'a>(rest: &mut &'a str) -> Option<&'a str> {
    if let Some(place) = rest.bytes().next()?.checked_sub(b'A') {
        *rest = rest.get(1..)?;
        return COMMON.get(usize::from(place)).copied();
    }
    let (mut digits, mut length) = (0, 0);
    for digit in rest.bytes().take_while(|byte| *byte != b':') {
        (digits, length) = (digits + 1, length * 10 + usize::from(digit - b'0'));
    }
    let (text, later) = rest.get(digits + 1..)?.split_at_checked(length)?;
    *rest = later;
    Some(text)
}

impl Labels {
    /// Returns each key with its value.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> + Clone {
        let mut rest = &*self.0;
        std::iter::from_fn(move || take(&mut rest).zip(take(&mut rest)))
    }

    /// Returns the value of a key.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&str> {
        self.iter()
            .find(|(held, _)| *held == key)
            .map(|(_, value)| value)
    }
}

impl<T: AsRef<str> + Ord> FromIterator<(T, T)> for Labels {
    fn from_iter<I: IntoIterator<Item = (T, T)>>(labels: I) -> Self {
        let mut all = String::new();
        for (key, value) in BTreeMap::from_iter(labels) {
            put(&mut all, key.as_ref());
            put(&mut all, value.as_ref());
        }
        Self(all.into())
    }
}

impl fmt::Debug for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl Serialize for Labels {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.iter())
    }
}

impl<'de> Deserialize<'de> for Labels {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::<(String, String)>::deserialize(deserializer).map(Self::from_iter)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_text_comes_back_and_is_stored_as_a_list_of_pairs(plain in prop::collection::btree_map("[1:Aé]{0,12}|linux", "[1:Aé]{0,12}|linux", 0..5)) {
            let labels = Labels::from_iter(&plain);
            prop_assert!(plain.iter().all(|(key, value)| labels.get(key) == Some(value.as_str())));
            let stored = serde_json::to_string(&Vec::from_iter(&plain)).unwrap();
            prop_assert_eq!(&serde_json::to_string(&labels).unwrap(), &stored);
            prop_assert_eq!(serde_json::from_str::<Labels>(&stored).unwrap(), labels);
        }
    }
}
