//! The Secrets that hold the copy.
//!
//! The *head* has a [`Header`] and the changes since the [`Base`]. The parts of a new base go to one of two *slots* in turn. The
//! head is written last, by compare-and-swap, so a crash or a backup at any moment finds a complete copy.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use clustermesh_decisions::store_copy::Stamp;
use clustermesh_decisions::store_copy::layout::{
    DATA_KEY, HEAD, HEADER, HISTORY, ORIGINAL_GONE, ORIGINAL_SEEN, PART_BYTES, PARTS_MAX,
    part_names,
};
use clustermesh_https::{Client, Limits};
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE};
use http::{Method, Request, StatusCode};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::CopyError;
use super::content::{Packed, Summary};
use crate::config::StoreCopySection;

pub(super) const BYTES_MAX: usize = PARTS_MAX * PART_BYTES;
/// The annotation that ties the parts to one write.
const WRITE: &str = "clustermesh.io/write";
const HISTORY_KEY: &str = "entries.pb";
const JSON: &str = "application/json";
const METADATA_ONLY: &str =
    "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json";
const LIMITS: Limits = Limits {
    connect_timeout: Duration::from_secs(3),
    answer_timeout: Duration::from_secs(15),
    answer_bytes_max: 3 << 20,
};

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

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Secret {
    metadata: Metadata,
    data: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    name: String,
    uid: String,
    resource_version: String,
    annotations: BTreeMap<String, String>,
}

/// One version of the head.
#[derive(Debug)]
pub(super) struct Head {
    metadata: Metadata,
    /// `None`: there is no copy.
    pub header: Option<Header>,
}

impl Head {
    pub fn is_backup(&self) -> bool {
        self.header
            .as_ref()
            .is_some_and(|header| header.uid != self.metadata.uid)
    }
}

#[derive(Debug)]
pub(crate) struct Secrets(pub StoreCopySection);

fn api_error(error: impl std::fmt::Display) -> CopyError {
    CopyError::Api(error.to_string())
}

impl Secrets {
    /// Returns `None` if the Secret does not exist.
    async fn call(
        &self,
        method: Method,
        path: &str,
        accept: &str,
        body: Option<Value>,
    ) -> Result<Option<Secret>, CopyError> {
        let StoreCopySection {
            url,
            namespace,
            account_dir,
            ..
        } = &self.0;
        let content_type = if method == Method::PATCH {
            "application/merge-patch+json"
        } else {
            JSON
        };
        let mut request = Request::builder()
            .method(method)
            .uri(format!(
                "{}/api/v1/namespaces/{namespace}/secrets{path}",
                url.trim_end_matches('/')
            ))
            .header(ACCEPT, accept)
            .header(CONTENT_TYPE, content_type);
        // The kubelet replaces token and CA, so each call reads them.
        if url.starts_with("https://") {
            let path = account_dir.join("token");
            let token = tokio::fs::read_to_string(&path).await;
            let token = token.map_err(|error| api_error(format!("{}: {error}", path.display())))?;
            request = request.header(AUTHORIZATION, format!("Bearer {}", token.trim()));
        }
        let body = body.map_or_else(Bytes::new, |body| body.to_string().into());
        let request = request.body(body).map_err(api_error)?;
        let client = Client::new(account_dir.join("ca.crt"), None, LIMITS);
        let answer = client.send(request).await.map_err(api_error)?;
        match answer.status() {
            StatusCode::NOT_FOUND if !path.is_empty() => Ok(None),
            StatusCode::CONFLICT => Err(CopyError::Conflict),
            status if status.is_success() => {
                serde_json::from_slice(answer.body()).map_err(api_error)
            }
            status => {
                let refusal: Value = serde_json::from_slice(answer.body()).unwrap_or_default();
                let message = refusal["message"].as_str().unwrap_or_default();
                Err(api_error(format!("{status}: {message:.300}")))
            }
        }
    }

    /// Creates the Secret if it is missing.
    async fn open(&self, name: &str) -> Result<Metadata, CopyError> {
        let mut found = self
            .call(Method::GET, &format!("/{name}"), METADATA_ONLY, None)
            .await?;
        if found.is_none() {
            let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name, "labels": {"app.kubernetes.io/part-of": "clustermesh"}}});
            found = self.call(Method::POST, "", JSON, Some(secret)).await?;
        }
        Ok(found.ok_or(CopyError::Conflict)?.metadata)
    }

    /// Changes the Secret, unless it has changed since it was `seen`.
    async fn swap(
        &self,
        seen: &Metadata,
        annotations: Value,
        part: Option<&[u8]>,
    ) -> Result<Metadata, CopyError> {
        let mut patch = json!({"metadata": {"resourceVersion": seen.resource_version, "annotations": annotations}});
        if let Some(part) = part {
            patch["data"] = json!({DATA_KEY: STANDARD.encode(part)});
        }
        let changed = self
            .call(Method::PATCH, &format!("/{}", seen.name), JSON, Some(patch))
            .await?;
        Ok(changed.ok_or(CopyError::Conflict)?.metadata)
    }

    pub(super) async fn head(&self) -> Result<Head, CopyError> {
        let metadata = self.open(HEAD).await?;
        let header = metadata
            .annotations
            .get(HEADER)
            .map(|text| serde_json::from_str(text));
        let header = header
            .transpose()
            .map_err(|error| CopyError::Damaged(format!("annotation {HEADER}: {error}")))?;
        Ok(Head { metadata, header })
    }

    /// Whether none of the parts was deleted or replaced.
    pub(super) async fn has_parts(&self, base: &Base) -> Result<bool, CopyError> {
        for name in base.parts() {
            if self.open(&name).await?.annotations.get(WRITE) != Some(&base.write) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the compressed base, and with `has_head` the changes behind it.
    pub(super) async fn read(&self, base: &Base, has_head: bool) -> Result<Vec<u8>, CopyError> {
        let mut packed = Vec::new();
        for name in base.parts().chain(has_head.then(|| HEAD.to_owned())) {
            let secret = self
                .call(Method::GET, &format!("/{name}"), JSON, None)
                .await?;
            let part = secret.and_then(|secret| STANDARD.decode(secret.data.get(DATA_KEY)?).ok());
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
        let secret = self
            .call(Method::GET, &format!("/{HISTORY}"), JSON, None)
            .await?;
        let stored = secret.and_then(|secret| STANDARD.decode(secret.data.get(HISTORY_KEY)?).ok());
        Ok(stored.unwrap_or_default())
    }

    /// Replaces it. Every leader writes a superset of what it has read there, so the last writer may win.
    pub async fn write_history(&self, entries: &[u8]) -> Result<(), CopyError> {
        self.open(HISTORY).await?;
        let patch = json!({"data": {HISTORY_KEY: STANDARD.encode(entries)}});
        let written = self
            .call(Method::PATCH, &format!("/{HISTORY}"), JSON, Some(patch))
            .await?;
        written.map(drop).ok_or(CopyError::Conflict)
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
            uid: metadata.uid.clone(),
        };
        let annotations = json!({HEADER: json!(header).to_string(), WRITE: null, ORIGINAL_SEEN: null, ORIGINAL_GONE: null});
        self.swap(&metadata, annotations, Some(&packed.changes))
            .await?;
        Ok(header.bytes)
    }
}
