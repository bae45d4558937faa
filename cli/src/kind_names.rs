//! The words by which commands name the kinds of manifests.

use std::{collections::BTreeMap, sync::LazyLock};

use clap::builder::PossibleValue;
use clustermesh_api::manifest::{ApiKind, ManifestKind};

/// The kind in lower case. clap takes only static texts.
pub fn singular(kind: &ApiKind) -> &'static str {
    static ALL: LazyLock<BTreeMap<&str, String>> = LazyLock::new(|| {
        let names = ManifestKind::api_kinds().map(|(_, kind)| kind.name);
        names.map(|name| (name, name.to_lowercase())).collect()
    });
    ALL.get(kind.name).map_or(kind.name, String::as_str)
}

/// The value `name`, with every other word for `kinds` as an alias.
pub fn value(
    name: &'static str,
    kinds: impl IntoIterator<Item = &'static ApiKind>,
) -> PossibleValue {
    let words = kinds.into_iter().flat_map(|kind| {
        let long = [singular(kind), kind.plural, kind.name].into_iter();
        long.chain(kind.short_names.iter().copied())
    });
    PossibleValue::new(name).aliases(words.filter(|word| *word != name))
}
