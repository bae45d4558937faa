//! The token that lets a machine in, as text: the cluster, an id, a secret, and the hash of the authority to trust.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use clustermesh_api::names::check_cluster_name;
use clustermesh_process::KnownAuthority;

/// Longest text that is looked at.
const TOKEN_BYTES_MAX: usize = 256;

/// `CLUSTER.ID.SECRET.AUTHORITY`.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// The cluster that made it.
    pub cluster: String,
    /// Its name in lists; no secret.
    pub id: String,
    /// Secret that proves that its holder was given the token.
    pub secret: String,
    /// SHA-256 of the certificate (DER) of the authority that has issued the server's. A group's token has that of the pinned key.
    pub authority_sha256: [u8; 32],
}

impl JoinToken {
    /// Begins the id of a group's token.
    pub const GROUP_PREFIX: &str = "group-";

    /// Whether it is the grant of a group.
    #[must_use]
    pub fn is_of_group(&self) -> bool {
        self.id.starts_with(Self::GROUP_PREFIX)
    }

    /// How its holder recognises the server.
    #[must_use]
    pub fn authority(&self) -> KnownAuthority {
        if self.is_of_group() {
            KnownAuthority::Key(self.authority_sha256)
        } else {
            KnownAuthority::Sha256(self.authority_sha256)
        }
    }

    /// The value for curl's `--pinnedpubkey`; `None` for an ordinary token.
    #[must_use]
    pub fn pin(&self) -> Option<String> {
        self.is_of_group()
            .then(|| format!("sha256//{}", STANDARD.encode(self.authority_sha256)))
    }
}

/// Text that is no token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this is no token: paste the whole join command that `clustermesh vm token create` prints")]
pub struct JoinTokenError;

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let authority = URL_SAFE_NO_PAD.encode(self.authority_sha256);
        write!(
            f,
            "{}.{}.{}.{authority}",
            self.cluster, self.id, self.secret
        )
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JoinToken({}.{}.…)", self.cluster, self.id)
    }
}

impl FromStr for JoinToken {
    type Err = JoinTokenError;

    fn from_str(text: &str) -> Result<Self, JoinTokenError> {
        if text.len() > TOKEN_BYTES_MAX {
            return Err(JoinTokenError);
        }
        let parts: Vec<&str> = text.split('.').collect();
        let [cluster, id, secret, authority] = parts[..] else {
            return Err(JoinTokenError);
        };
        let is_word =
            |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_alphanumeric());
        let letters = id.strip_prefix(Self::GROUP_PREFIX).unwrap_or(id);
        if check_cluster_name(cluster).is_err() || !is_word(letters) || !is_word(secret) {
            return Err(JoinTokenError);
        }
        let authority = URL_SAFE_NO_PAD
            .decode(authority)
            .map_err(|_| JoinTokenError)?;
        Ok(Self {
            cluster: cluster.to_owned(),
            id: id.to_owned(),
            secret: secret.to_owned(),
            authority_sha256: authority.try_into().map_err(|_| JoinTokenError)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_survives_its_text_and_does_not_show_its_secret() {
        let token = JoinToken {
            cluster: "c-1".to_owned(),
            id: "abc".to_owned(),
            secret: "geheim".to_owned(),
            authority_sha256: [7; 32],
        };
        assert_eq!(token.to_string().parse(), Ok(token.clone()));
        assert!(!format!("{token:?}").contains("geheim"));
        assert!(!clustermesh_process::redact::text(&token.to_string()).contains("geheim"));
        let of_group: JoinToken = token
            .to_string()
            .replace("abc", "group-abc")
            .parse()
            .unwrap();
        assert_eq!(of_group.authority(), KnownAuthority::Key([7; 32]));
        assert!(!clustermesh_process::redact::text(&of_group.to_string()).contains("geheim"));
        for wrong in [
            "",
            "c1.a.b",
            "c1.a.b.c",
            "c1.a..BwcH",
            "c1.a/b.c.BwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwc",
            &format!("{token}.x"),
            &"a".repeat(1000),
        ] {
            assert_eq!(wrong.parse::<JoinToken>(), Err(JoinTokenError), "{wrong}");
        }
    }
}
