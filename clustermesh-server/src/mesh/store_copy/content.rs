//! Takes the copy's content from the replica's state, and compresses it. All of this blocks.

use std::collections::BTreeSet;
use std::io::Read as _;

use bytes::Bytes;
use clustermesh_api::keys::{CILIUM_PREFIX, OWN_PREFIX, SECRETS_PREFIX};
use clustermesh_core::{EventKind, KeyRange, State};
use clustermesh_decisions::store_copy::layout::PLAIN_BYTES_MAX;
use clustermesh_decisions::store_copy::{Position, Records, Selection, Writer, merge};
use clustermesh_decisions::{Reader as _, prefix_end};
use flate2::Compression;
use flate2::read::{GzEncoder, MultiGzDecoder};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::CopyError;
use super::secrets::BYTES_MAX;
use crate::mesh::reader::StateReader;
use crate::store::Store;

/// Larger changes become a new base. So one change among thousands of VMs writes about this much, and not megabytes.
const CHANGES_BYTES_MAX: usize = 100_000;

/// The compressed data of one write.
pub(super) struct Packed {
    /// `None` keeps the present one.
    pub base: Option<Vec<u8>>,
    pub changes: Vec<u8>,
}

/// A copy with an equal summary needs no write.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Summary {
    /// Of the records before compression.
    sha256: String,
    /// The kinds of data that the store has and the copy has not.
    pub lacks: BTreeSet<String>,
    /// The replicas' client URLs. A restored cluster looks for its original there.
    servers: BTreeSet<String>,
}

#[derive(Debug)]
pub(super) struct Content {
    cluster: String,
    selection: Selection,
    /// 0 before the first listing.
    revision: i64,
    sha256: String,
}

impl Content {
    pub fn new(cluster: &str) -> Self {
        Self {
            cluster: cluster.to_owned(),
            selection: Selection::new(cluster),
            revision: 0,
            sha256: String::new(),
        }
    }

    /// Advances to the store's present revision. Records are decoded outside the state's lock.
    pub fn catch_up(&mut self, store: &Store, writer: &Writer) -> (Position, Summary) {
        let (position, lacks, changes) = store.read(|state| {
            let reader = StateReader(state);
            let events = (self.revision > 0).then(|| state.history(self.revision, usize::MAX).ok());
            let changes = events
                .flatten()
                .ok_or_else(|| Selection::PREFIXES.map(|prefix| reader.list(prefix.as_bytes())));
            (
                Position::read(&reader, writer),
                lacks(state, &self.cluster),
                changes,
            )
        });
        let mut has_changed = changes.is_err();
        match changes {
            Ok(groups) => {
                for event in groups.iter().flat_map(|group| &group.events) {
                    let value = (event.kind() == EventKind::Put).then(|| event.kv().value());
                    has_changed |= self.selection.apply(event.key(), value);
                }
            }
            Err(listings) => {
                self.selection = Selection::new(&self.cluster);
                for kv in listings.into_iter().flatten() {
                    self.selection.apply(&kv.key, Some(kv.value));
                }
            }
        }
        self.revision = position.revision;
        if has_changed {
            self.sha256 = hex::encode(Sha256::digest(self.selection.encode()));
        }
        let members = store.replica().status().members.into_iter();
        let summary = Summary {
            sha256: self.sha256.clone(),
            lacks,
            servers: members.flat_map(|member| member.node.client_urls).collect(),
        };
        (position, summary)
    }

    /// Writes a new base if there is no usable `base`, or the changes have outgrown it. Returns `None` if the records are too large.
    pub fn pack(&self, base: Option<&Records>) -> Option<Packed> {
        let changes = base.map(|base| self.selection.encode_changes(base));
        let changes = changes.and_then(|plain| compress(&plain, CHANGES_BYTES_MAX));
        Some(match changes {
            Some(changes) => Packed {
                base: None,
                changes,
            },
            None => Packed {
                base: Some(compress(&self.selection.encode(), BYTES_MAX)?),
                changes: compress(b"{}", CHANGES_BYTES_MAX)?,
            },
        })
    }
}

fn compress(plain: &[u8], bytes_max: usize) -> Option<Vec<u8>> {
    let mut packed = Vec::new();
    GzEncoder::new(plain, Compression::new(3))
        .take(bytes_max as u64 + 1)
        .read_to_end(&mut packed)
        .ok()?;
    (packed.len() <= bytes_max && plain.len() as u64 <= PLAIN_BYTES_MAX / 2).then_some(packed)
}

pub(super) fn decompress(packed: &[u8]) -> Result<Records, CopyError> {
    let mut plain = Vec::new();
    if !packed.is_empty() {
        let mut limited = MultiGzDecoder::new(packed).take(PLAIN_BYTES_MAX);
        let read = limited.read_to_end(&mut plain);
        read.map_err(|error| CopyError::Damaged(error.to_string()))?;
    }
    merge(&plain).map_err(|error| CopyError::Damaged(error.to_string()))
}

pub(super) fn unpack(packed: &[u8], summary: &Summary) -> Result<Records, CopyError> {
    let records = decompress(packed)?;
    let plain = serde_json::to_vec(&records).unwrap_or_default();
    if hex::encode(Sha256::digest(&plain)) != summary.sha256 {
        return Err(CopyError::Damaged("its checksum is wrong".to_owned()));
    }
    Ok(records)
}

fn lacks(state: &State, cluster: &str) -> BTreeSet<String> {
    let (mut gaps, mut start) = (Vec::new(), Bytes::from_static(&[0]));
    for prefix in [CILIUM_PREFIX, OWN_PREFIX, SECRETS_PREFIX] {
        gaps.push(KeyRange::Between(start, prefix.into()));
        start = prefix_end(prefix.as_bytes());
    }
    gaps.push(KeyRange::From(start));
    let has_keys = gaps.iter().any(|gap| state.versions(gap).next().is_some());
    let seeded = crate::auth::seed(cluster).users;
    let has_users = state
        .auth()
        .users()
        .any(|name| !seeded.iter().any(|user| user.name == name));
    let found = [
        has_keys.then_some("other programs' keys"),
        has_users.then_some("etcd users"),
    ];
    found.into_iter().flatten().map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use serde_json::json;

    use super::*;

    /// Each VM has a record, a node record, readiness, a session, a Workload, two blocks and a certificate of 500 bytes, of which 250 are random.
    #[test]
    fn five_thousand_vms_fit_and_damage_is_noticed() {
        let mut content = Content::new("east");
        for number in 0..5_000 {
            let node = format!("vm-{number}");
            let random =
                Vec::from_iter((0..8).flat_map(|round| Sha256::digest(format!("{node}/{round}"))));
            let key = hex::encode(&random[..32]);
            let certificate = STANDARD.encode([&random[..250], &[7; 250][..]].concat());
            for (path, value) in [
                (
                    "alloc/enrolment/machines/",
                    json!({"keySha256": key, "joinedUnixMs": number * 7_919}),
                ),
                (
                    "alloc/trust/holders/node/",
                    json!([{"certificate": certificate, "key_id": key, "serial": hex::encode(&random[32..52])}]),
                ),
                ("alloc/podcidrs/4", json!({"node": node})),
                ("alloc/podcidrs/6", json!({"node": node})),
                (
                    "workloads/v1/shop/",
                    json!({"metadata": {"name": node}, "spec": {"node": node}}),
                ),
            ] {
                content.selection.apply(
                    format!("{OWN_PREFIX}{path}{node}").as_bytes(),
                    Some(value.to_string().into()),
                );
            }
            let (secret, address) = (
                Sha256::digest(&key),
                format!("10.{}.{}.1", number / 256, number % 256),
            );
            let record = json!({
                "Name": node, "IPAddresses": [{"Type": "InternalIP", "IP": address}], "WireguardPubKey": STANDARD.encode(secret),
                "BootID": hex::encode(&secret[..16]), "clustermesh.io": {"machine": {"keySha256": key}},
            });
            for (key, value) in [
                (format!("cilium/state/nodes/v1/east/{node}"), record),
                (
                    format!("{}{node}", clustermesh_api::keys::SESSIONS_PREFIX),
                    json!({}),
                ),
                (
                    format!(
                        "{}{node}/{address}",
                        clustermesh_api::keys::READINESS_PREFIX
                    ),
                    json!({"ports": []}),
                ),
            ] {
                content
                    .selection
                    .apply(key.as_bytes(), Some(value.to_string().into()));
            }
        }
        let base = content.pack(Some(&Records::new())).unwrap().base.unwrap();
        assert!(base.len() < 4_000_000, "{}", base.len());
        let revoked = format!("{OWN_PREFIX}alloc/enrolment/machines/vm-7");
        content.selection.apply(revoked.as_bytes(), None);
        let next = content.pack(Some(&decompress(&base).unwrap())).unwrap();
        assert!(next.base.is_none() && next.changes.len() < 1_000);
        let summary = Summary {
            sha256: hex::encode(Sha256::digest(content.selection.encode())),
            ..Summary::default()
        };
        let packed = [base.as_slice(), &next.changes].concat();
        assert_eq!(unpack(&packed, &summary).unwrap().len(), 39_995);
        assert!(unpack(&packed[..1_000], &summary).is_err());
        assert!(unpack(&base, &summary).is_err());
    }
}
