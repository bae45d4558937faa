//! `[spiffe]`: the CA of the cluster's trust domain.

use std::ops::RangeInclusive;
use std::path::PathBuf;

use serde::Deserialize;

use super::fault;

/// No SVID can be revoked, so none lasts longer than a week.
const SVID_LIFE_SECONDS: RangeInclusive<u32> = 10..=7 * 24 * 3600;

/// `[spiffe]`. With it, all agents of the cluster serve the Workload API.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SpiffeSection {
    /// PEM file with the roots of the trust domain. The first one signs.
    pub ca_cert: PathBuf,
    /// PEM file with the key of the first root, readable for its owner only.
    pub ca_key: PathBuf,
    /// Life of an SVID; agents renew it at half time.
    #[serde(default = "default_svid_life_seconds")]
    pub svid_life_seconds: u32,
}

fn default_svid_life_seconds() -> u32 {
    24 * 3600
}

impl SpiffeSection {
    pub(super) fn check(&self, has_cluster: bool) -> Result<(), (String, String)> {
        if !has_cluster {
            let reason = "a server without [cluster] has no workloads; add [cluster]";
            return Err(fault("spiffe", reason));
        }
        let seconds = self.svid_life_seconds;
        if !SVID_LIFE_SECONDS.contains(&seconds) {
            let (low, high) = SVID_LIFE_SECONDS.into_inner();
            let reason = format!("{seconds} is outside {low} to {high}");
            return Err(fault("spiffe.svid_life_seconds", reason));
        }
        Ok(())
    }
}
