//! The password hashes in a Secret.

use std::collections::BTreeMap;

use clustermesh_api::manifest::{PasswordHash, ProxyPasswordFileSpec};
use k8s_openapi::ByteString;

/// The usable entries of a Secret, and the number of the others.
#[derive(Debug, PartialEq)]
pub struct Users {
    pub spec: ProxyPasswordFileSpec,
    pub unusable: usize,
}

impl Users {
    fn new<'a>(entries: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        let mut all = BTreeMap::new();
        for (user, hash) in entries {
            // As in nginx, a user's first line counts.
            all.entry(user).or_insert(hash.trim());
        }
        let count = all.len();
        all.retain(|_, hash| PasswordHash::parse(hash).is_some());
        let users = all
            .iter()
            .map(|(user, hash)| ((*user).to_owned(), (*hash).to_owned()));
        Self {
            unusable: count - all.len(),
            spec: ProxyPasswordFileSpec {
                users: users.collect(),
            },
        }
    }
}

/// A Secret in both forms of `auth-secret-type`.
#[derive(Debug, PartialEq)]
pub struct PasswordSecret {
    /// An htpasswd file in the key `auth`.
    pub file: Users,
    /// A key for each user.
    pub map: Users,
}

impl PasswordSecret {
    pub fn with_user(user: &str, hash: &str) -> Self {
        let [file, map] = [(); 2].map(|()| Users::new(std::iter::once((user, hash))));
        Self { file, map }
    }

    /// `None` for a Secret of another purpose.
    pub fn read(data: &BTreeMap<String, ByteString>) -> Option<Self> {
        let file = String::from_utf8_lossy(data.get("auth").map_or(&[][..], |bytes| &bytes.0[..]));
        let lines = file.trim_start_matches('\u{feff}').lines().map(str::trim);
        let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
        let entries = lines.map(|line| {
            // A comment may follow the hash.
            let mut fields = line.split(':');
            (
                fields.next().unwrap_or_default(),
                fields.next().unwrap_or_default(),
            )
        });
        let pairs = data
            .iter()
            .map(|(user, hash)| (user.as_str(), str::from_utf8(&hash.0).unwrap_or_default()));
        let (file, map) = (Users::new(entries), Users::new(pairs));
        (data.contains_key("auth") || !map.spec.users.is_empty()).then_some(Self { file, map })
    }
}
