//! The kind `BGPPassword`.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{ApiKind, Definition, Descriptor, Fault, InKubernetes, Object, Receivers};

/// `kind` of a BGPPassword.
pub const KIND_BGP_PASSWORD: &str = "BGPPassword";
/// Linux's `TCP_MD5SIG_MAXKEYLEN`.
const PASSWORD_BYTES_MAX: usize = 80;

/// A BGPPassword, and the value of `clustermesh.secrets/bgppasswords/v1/<ns>/<name>`.
pub type BgpPasswordManifest = Object<BgpPasswordSpec>;

/// The TCP MD5 key of BGP sessions.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BgpPasswordSpec {
    /// 1 to 80 bytes.
    pub password: String,
}

/// Keeps the password out of logs.
impl fmt::Debug for BgpPasswordSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BgpPasswordSpec").finish_non_exhaustive()
    }
}

impl Definition for BgpPasswordManifest {
    const DESCRIPTOR: Descriptor = Descriptor {
        prefix: "clustermesh.secrets/bgppasswords/v1/",
        kinds: &[ApiKind {
            name: KIND_BGP_PASSWORD,
            plural: "bgppasswords",
            summary: "The password of BGP sessions",
            kubernetes: InKubernetes::BuiltIn,
            ..ApiKind::BASE
        }],
        receivers: Receivers::ClusterNodes,
        // With a listing, `get` and `sysdump` would read passwords.
        listing: None,
    };
    type Stored = Self;

    fn faults(&self) -> Vec<(String, Fault)> {
        let fits = (1..=PASSWORD_BYTES_MAX).contains(&self.spec.password.len());
        Vec::from_iter((!fits).then(|| {
            (
                "spec.password".to_owned(),
                Fault::Check("must have 1 to 80 bytes"),
            )
        }))
    }

    fn details(_: &Self) -> impl Serialize {
        json!({})
    }
}
