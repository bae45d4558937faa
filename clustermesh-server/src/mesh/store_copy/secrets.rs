//! The Secrets that hold the copy.
//!
//! The *head* has a [`Header`] and the changes since the [`Base`]. The parts of a new base go to one of two *slots* in turn. The
//! head is written last, by compare-and-swap, so a crash or a backup at any moment finds a complete copy.

use std::time::Duration;

use clustermesh_decisions::store_copy::Stamp;
use clustermesh_decisions::store_copy::layout::{
    DATA_KEY, HEAD, HEADER, HISTORY, ORIGINAL_GONE, ORIGINAL_SEEN, PART_BYTES, PARTS_MAX,
    part_names,
};
use clustermesh_kubernetes_secrets::calls::{CONFLICT, reason, unless_absent};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{ObjectMeta, Patch, PatchParams, PostParams};
use kube::{Api, Client, Error};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::CopyError;
use super::content::{Packed, Summary};

pub(super) const BYTES_MAX: usize = PARTS_MAX * PART_BYTES;
/// The annotation that ties the parts to one write.
const WRITE: &str = "clustermesh.io/write";
const HISTORY_KEY: &str = "entries.pb";
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

/// Describes the copy.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Header {
    pub stamp: Stamp,
    #[serde(flatten)]
    pub summary: Summary,
    /// Of the compressed base and changes together.
    pub bytes: usize,
    #[serde(flatten)]
    pub base: Base,
    /// The head's UID when it was written. A restore from a backup changes the UID.
    uid: String,
}

/// Describes the copy's base. The default stands for none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Base {
    /// Each of its parts has this as its annotation [`WRITE`].
    #[serde(rename = "baseWrite")]
    write: String,
    #[serde(rename = "baseBytes")]
    bytes: usize,
    slot: Option<char>,
}

impl Base {
    fn parts(&self) -> impl Iterator<Item = String> + use<> {
        part_names(self.slot.unwrap_or('a'), self.bytes)
    }
}

/// One version of the head.
#[derive(Debug)]
pub(super) struct Head {
    metadata: ObjectMeta,
    /// `None`: there is no copy.
    pub header: Option<Header>,
}

impl Head {
    pub fn is_backup(&self) -> bool {
        self.header
            .as_ref()
            .is_some_and(|header| self.metadata.uid.as_ref() != Some(&header.uid))
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Secrets(Api<Secret>);

async fn answer<T>(call: impl Future<Output = Result<T, Error>>) -> Result<T, CopyError> {
    match timeout(ANSWER_TIMEOUT, call).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(Error::Api(status))) if status.code == CONFLICT => Err(CopyError::Conflict),
        Ok(Err(error)) => Err(CopyError::Api(reason(&error))),
        Err(_) => Err(CopyError::Api("it does not answer".to_owned())),
    }
}

fn annotation<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a String> {
    metadata.annotations.as_ref()?.get(key)
}

impl Secrets {
    pub fn new(client: Client) -> Self {
        Self(Api::default_namespaced(client))
    }

    /// Creates the Secret if it is missing.
    async fn open(&self, name: &str) -> Result<ObjectMeta, CopyError> {
        if let Some(found) = answer(self.0.get_metadata_opt(name)).await? {
            return Ok(found.metadata);
        }
        let mut secret = Secret::default();
        secret.metadata.name = Some(name.to_owned());
        let label = (
            "app.kubernetes.io/part-of".to_owned(),
            "clustermesh".to_owned(),
        );
        secret.metadata.labels = Some([label].into());
        let created = answer(self.0.create(&PostParams::default(), &secret)).await;
        Ok(created?.metadata)
    }

    async fn entry(&self, name: &str, key: &str) -> Result<Option<Vec<u8>>, CopyError> {
        let secret = answer(self.0.get_opt(name)).await?;
        Ok(secret.and_then(|secret| Some(secret.data?.remove(key)?.0)))
    }

    async fn patch(&self, name: &str, patch: Value) -> Result<ObjectMeta, CopyError> {
        let (params, patch) = (PatchParams::default(), Patch::Merge(patch));
        let patched = answer(unless_absent(self.0.patch_metadata(name, &params, &patch))).await?;
        Ok(patched.ok_or(CopyError::Conflict)?.metadata)
    }

    /// Changes the Secret, unless it has changed since it was `seen`.
    async fn swap(
        &self,
        seen: &ObjectMeta,
        annotations: Value,
        part: Option<&[u8]>,
    ) -> Result<ObjectMeta, CopyError> {
        let mut patch = json!({"metadata": {"resourceVersion": seen.resource_version, "annotations": annotations}});
        if let Some(part) = part {
            patch["data"] = json!({DATA_KEY: ByteString(part.to_vec())});
        }
        self.patch(seen.name.as_deref().unwrap_or_default(), patch)
            .await
    }

    pub(super) async fn head(&self) -> Result<Head, CopyError> {
        let metadata = self.open(HEAD).await?;
        let header = annotation(&metadata, HEADER).map(|text| serde_json::from_str(text));
        let header = header
            .transpose()
            .map_err(|error| CopyError::Damaged(format!("annotation {HEADER}: {error}")))?;
        Ok(Head { metadata, header })
    }

    /// Whether none of the parts was deleted or replaced.
    pub(super) async fn has_parts(&self, base: &Base) -> Result<bool, CopyError> {
        for name in base.parts() {
            if annotation(&self.open(&name).await?, WRITE) != Some(&base.write) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the compressed base, and with `has_head` the changes behind it.
    pub(super) async fn read(&self, base: &Base, has_head: bool) -> Result<Vec<u8>, CopyError> {
        let mut packed = Vec::new();
        for name in base.parts().chain(has_head.then(|| HEAD.to_owned())) {
            let part = self.entry(&name, DATA_KEY).await?;
            packed.extend(
                part.ok_or_else(|| {
                    CopyError::Damaged(format!("Secret {name} is missing or empty"))
                })?,
            );
        }
        Ok(packed)
    }

    /// The stored part of the change history; empty if there is none.
    pub async fn read_history(&self) -> Result<Vec<u8>, CopyError> {
        Ok(self.entry(HISTORY, HISTORY_KEY).await?.unwrap_or_default())
    }

    /// Replaces it. Every leader writes a superset of what it has read there, so the last writer may win.
    pub async fn write_history(&self, entries: &[u8]) -> Result<(), CopyError> {
        self.open(HISTORY).await?;
        let patch = json!({"data": {HISTORY_KEY: ByteString(entries.to_vec())}});
        self.patch(HISTORY, patch).await.map(drop)
    }

    /// Notes that the copy is incomplete, so that no empty store starts from it without consent.
    pub(super) async fn note_lack(&self, head: Head, lack: &str) -> Result<(), CopyError> {
        if let Some(mut header) = head.header
            && header.summary.lacks.insert(lack.to_owned())
        {
            self.swap(
                &head.metadata,
                json!({HEADER: json!(header).to_string()}),
                None,
            )
            .await?;
        }
        Ok(())
    }

    /// Replaces the copy that `head` describes. Returns the new size.
    pub(super) async fn write(
        &self,
        head: Head,
        stamp: Stamp,
        summary: Summary,
        packed: &Packed,
    ) -> Result<usize, CopyError> {
        let Head {
            mut metadata,
            header: before,
        } = head;
        let mut base = before.map(|before| before.base).unwrap_or_default();
        if let Some(records) = &packed.base {
            base = Base {
                write: format!("{:x}-{}", stamp.writer.store_id, stamp.revision),
                bytes: records.len(),
                slot: Some(if base.slot == Some('a') { 'b' } else { 'a' }),
            };
            let (mut parts, write) = (Vec::new(), json!({WRITE: base.write}));
            for name in base.parts() {
                parts.push(self.open(&name).await?);
            }
            // Two writers may want the same slot. Each reads the parts' versions, and then claims the head. The earlier one can then
            // neither commit, nor overwrite a part that the later one has written.
            metadata = self.swap(&metadata, write.clone(), None).await?;
            for (part, chunk) in parts.iter().zip(records.chunks(PART_BYTES)) {
                self.swap(part, write.clone(), Some(chunk)).await?;
            }
        }
        let header = Header {
            stamp,
            summary,
            bytes: base.bytes + packed.changes.len(),
            base,
            uid: metadata.uid.clone().unwrap_or_default(),
        };
        let annotations = json!({HEADER: json!(header).to_string(), WRITE: null, ORIGINAL_SEEN: null, ORIGINAL_GONE: null});
        self.swap(&metadata, annotations, Some(&packed.changes))
            .await?;
        Ok(header.bytes)
    }
}
