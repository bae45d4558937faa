//! The reserved annotations of a Service: Cilium's, with their older names, and one of ours.

use std::{collections::BTreeMap, fmt};

use super::multicluster::EXPORT_ANNOTATION;

/// `"true"`: services of the same namespace and name in other clusters merge.
pub const GLOBAL_ANNOTATION: &str = "service.cilium.io/global";
/// `"false"`: use the backends of other clusters, offer none.
pub const SHARED_ANNOTATION: &str = "service.cilium.io/shared";
/// `local`, `remote` or `none`: which backends are preferred.
pub const AFFINITY_ANNOTATION: &str = "service.cilium.io/affinity";
/// `"true"`: frontends may have backends of the other address family.
pub const NAT46X64_ANNOTATION: &str = "clustermesh.io/nat46x64";
/// The controller sets it while it keeps a Service's previous annotations. Its value says why it refuses the new ones.
pub const REFUSED_ANNOTATION: &str = "clustermesh.io/refused";

/// Whether the mesh reads a Service's annotation of this name. Those of other tools can hold credentials.
#[must_use]
pub fn is_own_annotation(name: &str) -> bool {
    let prefixes = ["service.cilium.io/", "io.cilium/", "clustermesh.io/"];
    prefixes.iter().any(|prefix| name.starts_with(prefix))
}

const OLD_GLOBAL: &str = "io.cilium/global-service";
const OLD_SHARED: &str = "io.cilium/shared-service";
const OLD_AFFINITY: &str = "io.cilium/service-affinity";
/// All reserved annotations. Any two differ by more than [`SLIP_LETTERS_MAX`] letters, so none is taken for another.
const KNOWN: [&str; 7] = [
    GLOBAL_ANNOTATION,
    SHARED_ANNOTATION,
    AFFINITY_ANNOTATION,
    NAT46X64_ANNOTATION,
    OLD_GLOBAL,
    OLD_SHARED,
    OLD_AFFINITY,
];

/// Backends of a global service that are preferred.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Affinity {
    /// No preference.
    #[default]
    None,
    /// This cluster's backends. Others are used only when none of these is usable.
    Local,
    /// Backends of other clusters. This cluster's are used only when none of these is usable.
    Remote,
}

impl fmt::Display for Affinity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::None => "none",
            Self::Local => "local",
            Self::Remote => "remote",
        })
    }
}

/// An unknown name counts as a typing mistake if it differs from a known one by at most this many letters.
const SLIP_LETTERS_MAX: usize = 2;

/// A reserved annotation with an unknown value, or a misspelled name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AnnotationError {
    /// The value is unknown.
    #[error("annotation {name} is {value:?}, expected {expected}")]
    Value {
        /// The annotation.
        name: String,
        /// Its value.
        value: String,
        /// The allowed values.
        expected: &'static str,
    },
    /// The name is unknown and close to a known one.
    #[error("there is no annotation {name}: {meant} is meant")]
    Name {
        /// The name as written.
        name: String,
        /// The known name.
        meant: &'static str,
    },
}

/// The decoded annotations of a Service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServiceAnnotations {
    /// Merge with other clusters.
    pub global: bool,
    /// Offer our backends to other clusters; only ever true of a global or exported service.
    pub shared: bool,
    /// Preferred backends.
    pub affinity: Affinity,
    /// Frontends may have backends of the other address family.
    pub translates: bool,
}

impl ServiceAnnotations {
    /// Reads them as Cilium does: an unknown value counts as absent.
    #[must_use]
    pub fn read(annotations: &BTreeMap<String, String>) -> Self {
        let global = find(annotations, GLOBAL_ANNOTATION, OLD_GLOBAL)
            .is_some_and(|(_, value)| is(value, "true"));
        let shared = find(annotations, SHARED_ANNOTATION, OLD_SHARED)
            .is_none_or(|(_, value)| is(value, "true"));
        let affinity = match find(annotations, AFFINITY_ANNOTATION, OLD_AFFINITY) {
            Some((_, value)) if is(value, "local") => Affinity::Local,
            Some((_, value)) if is(value, "remote") => Affinity::Remote,
            _ => Affinity::None,
        };
        Self {
            global,
            shared: shared && (global || annotations.contains_key(EXPORT_ANNOTATION)),
            affinity,
            translates: annotations
                .get(NAT46X64_ANNOTATION)
                .is_some_and(|value| is(value, "true")),
        }
    }

    /// Whether the service is not global, and no typing mistake explains that.
    #[must_use]
    pub fn deny_global(annotations: &BTreeMap<String, String>) -> bool {
        match find(annotations, GLOBAL_ANNOTATION, OLD_GLOBAL) {
            Some((_, value)) => is(value, "false"),
            None => !matches!(Self::check(annotations), Err(AnnotationError::Name { .. })),
        }
    }

    /// Whether the service says that it offers no backends to other clusters.
    #[must_use]
    pub fn deny_sharing(annotations: &BTreeMap<String, String>) -> bool {
        find(annotations, SHARED_ANNOTATION, OLD_SHARED)
            .is_some_and(|(_, value)| is(value, "false"))
    }

    /// Refuses annotations that [`Self::read`] would ignore, so that operators notice typing mistakes.
    ///
    /// # Errors
    /// The first annotation with an unknown value, or whose name is nearly a known one.
    pub fn check(annotations: &BTreeMap<String, String>) -> Result<(), AnnotationError> {
        for (name, old, allowed, expected) in [
            (
                GLOBAL_ANNOTATION,
                OLD_GLOBAL,
                &["true", "false"][..],
                "\"true\" or \"false\"",
            ),
            (
                SHARED_ANNOTATION,
                OLD_SHARED,
                &["true", "false"][..],
                "\"true\" or \"false\"",
            ),
            (
                AFFINITY_ANNOTATION,
                OLD_AFFINITY,
                &["local", "remote", "none"][..],
                "\"local\", \"remote\" or \"none\"",
            ),
            (
                NAT46X64_ANNOTATION,
                NAT46X64_ANNOTATION,
                &["true", "false"][..],
                "\"true\" or \"false\"",
            ),
        ] {
            if let Some((name, value)) = find(annotations, name, old)
                && !allowed.iter().any(|word| is(value, word))
            {
                return Err(AnnotationError::Value {
                    name: name.to_owned(),
                    value: value.to_owned(),
                    expected,
                });
            }
        }
        for name in annotations.keys() {
            if let Some(meant) = misspelt(name, &KNOWN) {
                return Err(AnnotationError::Name {
                    name: name.clone(),
                    meant,
                });
            }
        }
        Ok(())
    }
}

/// The known name of which `name` looks like a typing mistake.
#[must_use]
pub fn misspelt(name: &str, known: &[&'static str]) -> Option<&'static str> {
    let differs =
        |known: &&str| (1..=SLIP_LETTERS_MAX).contains(&strsim::damerau_levenshtein(name, known));
    known.iter().copied().find(differs)
}

fn is(value: &str, word: &str) -> bool {
    value.eq_ignore_ascii_case(word)
}

fn find<'a>(
    annotations: &'a BTreeMap<String, String>,
    name: &'a str,
    old: &'a str,
) -> Option<(&'a str, &'a str)> {
    [name, old]
        .into_iter()
        .find_map(|name| annotations.get(name).map(|value| (name, value.as_str())))
}
