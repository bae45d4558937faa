//! The kind `ProxyPasswordFile`. Hashes can be cracked offline, so they are stored and sent like private keys.

use std::collections::BTreeMap;
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{ApiKind, Definition, Descriptor, Fault, InKubernetes, Object, Receivers};

/// `kind` of a ProxyPasswordFile.
pub const KIND_PROXY_PASSWORD_FILE: &str = "ProxyPasswordFile";

/// Limits of the work for one hash, about a third of a second. All tenants share the proxy's processors.
const BCRYPT_COST_MAX: u32 = 12;
const SHA_CRYPT_ROUNDS_MAX: u32 = 700_000;
const HASH_BYTES_MAX: usize = 256;

/// A ProxyPasswordFile, and the value of `clustermesh.secrets/proxypasswordfiles/v1/<ns>/<name>`.
pub type ProxyPasswordFileManifest = Object<ProxyPasswordFileSpec>;

/// The users of basic authentication.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ProxyPasswordFileSpec {
    /// The hash of each user's password, as `htpasswd` writes it.
    pub users: BTreeMap<String, String>,
}

/// Keeps the hashes out of logs.
impl fmt::Debug for ProxyPasswordFileSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProxyPasswordFileSpec")
            .finish_non_exhaustive()
    }
}

/// A hash in one of the formats that nginx reads, except DES.
pub enum PasswordHash<'a> {
    /// `htpasswd`'s default `$apr1$`, or `$1$`.
    Md5Crypt {
        /// One of these two prefixes.
        magic: &'a str,
        /// The salt.
        salt: &'a str,
        /// The encoded digest.
        digest: &'a str,
    },
    /// `htpasswd -B`, with its prefix.
    Bcrypt(&'a str),
    /// `htpasswd -2` or `-5`, with its prefix.
    ShaCrypt(&'a str),
    /// `{SHA}` or `{SSHA}`: the digest and any salt, in base64.
    Sha1(&'a str),
    /// `{PLAIN}`: the password itself.
    Plain(&'a str),
}

impl<'a> PasswordHash<'a> {
    /// The formats that [`Self::parse`] accepts, for messages.
    pub const RULE: &'static str = "must be hashes by MD5, SHA-1, SHA-2 up to 700,000 rounds, or bcrypt up to cost 12; use `htpasswd -B`";

    /// `None` for an unknown format, and for a hash that costs too much.
    #[must_use]
    pub fn parse(text: &'a str) -> Option<Self> {
        if text.len() > HASH_BYTES_MAX {
            return None;
        }
        if let Some(braced) = text.strip_prefix('{') {
            return match braced.split_once('}')? {
                ("SHA" | "SSHA", encoded) => Some(Self::Sha1(encoded)),
                ("PLAIN", password) => Some(Self::Plain(password)),
                _ => None,
            };
        }
        let (id, rest) = text.strip_prefix('$')?.split_once('$')?;
        let (first, last) = rest.split_once('$')?;
        let is_within = |number: &str, max| number.parse::<u32>().is_ok_and(|of| of <= max);
        match id {
            "apr1" | "1" => Some(Self::Md5Crypt {
                magic: text.strip_suffix(rest)?,
                salt: first,
                digest: last,
            }),
            "2a" | "2b" | "2y" => is_within(first, BCRYPT_COST_MAX).then_some(Self::Bcrypt(text)),
            "5" | "6" => {
                let rounds = first.strip_prefix("rounds=");
                let is_cheap = rounds.is_none_or(|rounds| is_within(rounds, SHA_CRYPT_ROUNDS_MAX));
                is_cheap.then_some(Self::ShaCrypt(text))
            }
            _ => None,
        }
    }
}

impl Definition for ProxyPasswordFileManifest {
    const DESCRIPTOR: Descriptor = Descriptor {
        prefix: "clustermesh.secrets/proxypasswordfiles/v1/",
        kinds: &[ApiKind {
            name: KIND_PROXY_PASSWORD_FILE,
            plural: "proxypasswordfiles",
            summary: "A ProxyPasswordFile",
            kubernetes: InKubernetes::BuiltIn,
            ..ApiKind::BASE
        }],
        receivers: Receivers::GatewayNodes,
        // With a listing, `get` and `sysdump` would read the hashes.
        listing: None,
    };
    type Stored = Self;

    fn faults(&self) -> Vec<(String, Fault)> {
        let mut hashes = self.spec.users.values();
        let has_unknown = hashes.any(|hash| PasswordHash::parse(hash).is_none());
        let fault = || ("spec.users".to_owned(), Fault::Check(PasswordHash::RULE));
        Vec::from_iter(has_unknown.then(fault))
    }

    fn details(_: &Self) -> impl Serialize {
        json!({})
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::{API_VERSION, Manifest};

    #[test]
    fn costly_and_unknown_hashes_are_refused_and_none_is_ever_shown() {
        for (hash, is_accepted) in [
            ("$apr1$salt$hidden", true),
            ("$2y$12$hidden", true),
            ("$2y$13$hidden", false),
            ("$6$rounds=656000$salt$hidden", true),
            ("$6$rounds=999999999$salt$hidden", false),
            ("$argon2id$v=19$hidden", false),
            ("hidden", false),
        ] {
            let json = json!({"apiVersion": API_VERSION, "kind": KIND_PROXY_PASSWORD_FILE,
                "metadata": {"name": "a"}, "spec": {"users": {"ann": hash}}});
            let read = Manifest::from_json(json.to_string().as_bytes());
            assert_eq!(read.is_ok(), is_accepted, "{hash}");
            assert!(!format!("{read:?}").contains("hidden"));
        }
    }
}
