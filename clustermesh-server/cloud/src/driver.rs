//! The interface of all drivers, and the part of the cloud that they may touch.

use ipnetwork::IpNetwork;
use sha2::{Digest as _, Sha256};

use crate::error::invalid;
use crate::prefix::{is_ipv4_cidr, is_within};
use crate::{Assigned, Error, Machine, Settings};

/// The purpose of addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Claim<'a> {
    /// They may land on any interface, and are never taken from another machine.
    Pods,
    /// It lands on the primary interface, and is taken from the machine that has it. The caller suspects these provider IDs.
    Floating(&'a [String]),
}

/// Prefixes that the cloud is to deliver to the machine with the provider ID `id`.
pub(crate) struct Order<'a> {
    pub id: &'a str,
    pub asked: &'a [IpNetwork],
    pub claim: Claim<'a>,
}

/// The methods of [`crate::Cloud`], for prefixes that [`Scope::admit`] has passed.
pub(crate) trait Driver {
    async fn inspect(&self, id: &str) -> Result<Machine, Error>;
    async fn assign(&self, order: Order<'_>) -> Result<Assigned, Error>;
    async fn unassign(&self, id: &str, prefixes: &[IpNetwork]) -> Result<(), Error>;
}

/// The part of the cloud that belongs to this cluster.
#[derive(Clone)]
pub(crate) struct Scope {
    pub settings: Settings,
    pub cluster: String,
}

impl Scope {
    pub fn admit(&self, prefixes: &[IpNetwork]) -> Result<(), Error> {
        let is_ours = |prefix| is_ipv4_cidr(prefix) && is_within(prefix, &self.settings.ranges);
        match prefixes.iter().find(|prefix| !is_ours(**prefix)) {
            Some(prefix) => Err(invalid(format!(
                "{prefix} is not a CIDR within the cloud's `ranges`"
            ))),
            None => Ok(()),
        }
    }

    /// Those within the ranges, sorted.
    pub fn ours(&self, prefixes: impl IntoIterator<Item = IpNetwork>) -> Vec<IpNetwork> {
        let ours = prefixes
            .into_iter()
            .filter(|prefix| is_within(*prefix, &self.settings.ranges));
        let mut ours: Vec<_> = ours.collect();
        ours.sort_unstable();
        ours.dedup();
        ours
    }
}

/// Reads a MAC address with colons (AWS) or dashes (Azure).
pub(crate) fn mac(text: &str) -> Option<[u8; 6]> {
    let bytes = text
        .split([':', '-'])
        .map(|byte| u8::from_str_radix(byte, 16).ok());
    bytes.collect::<Option<Vec<u8>>>()?.try_into().ok()
}

/// In hexadecimal.
pub(crate) fn sha256(text: &str) -> String {
    hex::encode(Sha256::digest(text))
}
