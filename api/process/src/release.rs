//! The release that this program is part of.
//!
//! A release build gets two variables: `CLUSTERMESH_COMMIT`, and `CLUSTERMESH_IMAGE_REPOSITORY`, which is the image's name without a tag.
//! Cargo compiles a crate again when a variable that it reads changes. So only each program's `main` reads them, by [`stamp!`](crate::stamp).

use std::sync::OnceLock;

/// The version of all programs, the chart and the image.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

static STAMP: OnceLock<Stamp> = OnceLock::new();

/// The variables of a release build. A development build has none.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stamp {
    /// The commit of the sources.
    pub commit: Option<&'static str>,
    /// The repository of the published image.
    pub image_repository: Option<&'static str>,
}

impl Stamp {
    /// Makes this the stamp of the process. An empty variable counts as absent.
    pub fn install(self) {
        STAMP.get_or_init(|| Self {
            commit: self.commit.filter(|text| !text.is_empty()),
            image_repository: self.image_repository.filter(|text| !text.is_empty()),
        });
    }

    /// The stamp of the process.
    #[must_use]
    pub fn own() -> Self {
        STAMP.get().copied().unwrap_or_default()
    }

    fn describe(self) -> String {
        match self.commit {
            Some(commit) => format!("{VERSION} (commit {commit})"),
            None => VERSION.to_owned(),
        }
    }
}

/// Embeds the variables of a release build. Call it first in a program's `main.rs`, and never in a library.
#[macro_export]
macro_rules! stamp {
    () => {
        $crate::release::Stamp::install($crate::release::Stamp {
            commit: option_env!("CLUSTERMESH_COMMIT"),
            image_repository: option_env!("CLUSTERMESH_IMAGE_REPOSITORY"),
        })
    };
}

/// The text of `--version` after the program's name. Scripts take its first word for the version.
#[must_use]
pub fn description() -> &'static str {
    static TEXT: OnceLock<String> = OnceLock::new();
    TEXT.get_or_init(|| Stamp::own().describe())
}

/// Major, minor and patch, for comparisons. A text without them is older than all versions.
#[must_use]
pub fn numbers(version: &str) -> Vec<u64> {
    let plain = version.split(['-', '+']).next().unwrap_or_default();
    let numbers: Result<Vec<u64>, _> = plain.split('.').map(str::parse::<u64>).collect();
    numbers.unwrap_or_default()
}

/// The oldest release whose programs work beside those of this one.
pub const OLDEST_MEMBER: &str = "0.3.0";

/// Whether a member that reports `version` is older than [`OLDEST_MEMBER`]. Other products report none.
#[must_use]
pub fn is_too_old(version: &str) -> bool {
    let found = numbers(version);
    !found.is_empty() && found < numbers(OLDEST_MEMBER)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_known_earlier_version_is_too_old() {
        let versions = [
            "0.1.0",
            "0.2.9",
            OLDEST_MEMBER,
            VERSION,
            "0.10.0",
            "",
            "cilium",
        ];
        assert_eq!(
            versions.map(is_too_old),
            [true, true, false, false, false, false, false]
        );
    }

    #[test]
    fn the_commit_follows_the_version_and_an_empty_variable_is_absent() {
        assert_eq!(Stamp::default().describe(), VERSION);
        let stamp = Stamp {
            commit: Some("0123abcd"),
            image_repository: Some(""),
        };
        stamp.install();
        assert_eq!(description(), format!("{VERSION} (commit 0123abcd)"));
        assert_eq!(Stamp::own().image_repository, None);
    }
}
