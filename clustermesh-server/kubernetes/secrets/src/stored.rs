//! The Secrets of the cluster's CA and of its peers, and the ConfigMap that shows whether the cluster has had them.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use clustermesh_api::peer_secret::Peer;
use clustermesh_ca::Pair;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, Client, Error, ResourceExt as _};
use serde_json::json;

use crate::calls::{CONFLICT, Said as _};

/// Secret and ConfigMap of the cluster's CA.
pub const CA: &str = "clustermesh-ca";
/// Secret in which another tool, such as cert-manager, provides the cluster's CA.
pub const NEXT_CA: &str = "clustermesh-next-ca";
/// Secret of what `clustermesh connect` has agreed with other clusters.
pub const PEERS: &str = "clustermesh-peers";
/// Label of the Secrets that no chart owns. Without one, they look like leftovers.
const PART_OF: &str = "app.kubernetes.io/part-of";
/// Keys of a certificate and its key.
pub const CERTIFICATE: &str = "ca.crt";
const KEY: &str = "ca.key";
/// Key of the [`peer_names`] in the CA's ConfigMap.
pub const PEER_NAMES: &str = "peerNames";

/// A Secret is missing although the CA's ConfigMap shows that the cluster has had it.
#[derive(Debug, thiserror::Error)]
#[error("Secret {namespace}/{name} was deleted. Restore it from a backup. {}", self.without_backup())]
pub struct LostSecret {
    namespace: String,
    name: &'static str,
    /// The public part of its content: the CA's certificate, or the [`peer_names`].
    pub published: String,
}

impl LostSecret {
    fn without_backup(&self) -> String {
        let kubectl = format!("kubectl -n {}", self.namespace);
        match self.name {
            CA => format!(
                r#"A new CA cuts off all agents, VMs and peers; to create one, run `{kubectl} patch configmap {CA} -p '{{"data":{{"{CERTIFICATE}":null}}}}'`. See docs/operations/certificates.md#deleted-secrets"#
            ),
            _ => format!(
                "Or run `{kubectl} create secret generic {PEERS}`, and connect these peers again: {}",
                self.published
            ),
        }
    }
}

type SecretData = BTreeMap<String, ByteString>;

/// `None`: the cluster has never had the Secret. The key `witness` of the CA's ConfigMap is set once it has.
async fn read_secret(
    client: &Client,
    namespace: &str,
    name: &'static str,
    witness: &str,
) -> Result<Option<SecretData>> {
    let secrets = Api::<Secret>::namespaced(client.clone(), namespace);
    let read = || async {
        let secret = secrets.get_opt(name).await.said();
        let secret = secret.with_context(|| format!("cannot read Secret {namespace}/{name}"))?;
        anyhow::Ok(secret.map(|secret| secret.data.unwrap_or_default()))
    };
    if let Some(data) = read().await? {
        return Ok(Some(data));
    }
    let noted = published(client, namespace).await?.remove(witness);
    let Some(published) = noted.filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    // Another replica may have created both since the first read.
    let data = read().await?.ok_or_else(|| LostSecret {
        namespace: namespace.to_owned(),
        name,
        published,
    })?;
    Ok(Some(data))
}

/// The cluster's CA with its key; `None`: there is none yet.
///
/// # Errors
/// The API server does not answer, or the Secret is damaged or [lost](LostSecret).
pub async fn authority(client: &Client, namespace: &str) -> Result<Option<Pair>> {
    let Some(data) = read_secret(client, namespace, CA, CERTIFICATE).await? else {
        return Ok(None);
    };
    let text = |key: &str| -> Result<String> {
        let bytes = data
            .get(key)
            .with_context(|| format!("Secret {namespace}/{CA} lacks {key}"))?;
        Ok(String::from_utf8(bytes.0.clone())?)
    };
    Ok(Some(Pair {
        certificate: text(CERTIFICATE)?,
        key: text(KEY)?,
    }))
}

/// Stores the CA, unless its Secret exists.
///
/// # Errors
/// The API server does not answer or forbids it.
pub async fn store_authority(client: &Client, namespace: &str, pair: &Pair) -> Result<()> {
    create_secret(client, namespace, CA, authority_data(pair)).await
}

fn authority_data(pair: &Pair) -> SecretData {
    [(CERTIFICATE, &pair.certificate), (KEY, &pair.key)]
        .map(|(key, text)| (key.to_owned(), ByteString(text.clone().into_bytes())))
        .into()
}

/// Replaces the CA if its Secret still has `before`. Returns whether it had.
///
/// # Errors
/// The API server does not answer or forbids it.
pub async fn swap_authority(
    client: &Client,
    namespace: &str,
    [before, after]: [&Pair; 2],
) -> Result<bool> {
    let before = authority_data(before);
    let holds = |data: &SecretData| {
        before
            .iter()
            .all(|(key, value)| data.get(key) == Some(value))
    };
    swap(client, namespace, CA, holds, authority_data(after)).await
}

/// The same for a peer, so that a renewal neither undoes a `connect` nor a `disconnect`.
///
/// # Errors
/// The API server does not answer or forbids it.
pub async fn swap_peer(
    client: &Client,
    namespace: &str,
    name: &str,
    [before, after]: [&Peer; 2],
) -> Result<bool> {
    let holds = |data: &SecretData| {
        let stored = data
            .get(name)
            .and_then(|entry| serde_json::from_slice::<Peer>(&entry.0).ok());
        stored.as_ref() == Some(before)
    };
    let entry = (name.to_owned(), ByteString(serde_json::to_vec(after)?));
    swap(client, namespace, PEERS, holds, [entry].into()).await
}

async fn swap(
    client: &Client,
    namespace: &str,
    name: &str,
    holds: impl Fn(&SecretData) -> bool,
    data: SecretData,
) -> Result<bool> {
    let api = Api::<Secret>::namespaced(client.clone(), namespace);
    let failed = || format!("cannot update Secret {namespace}/{name}");
    let secret = api.get(name).await.said().with_context(failed)?;
    if !holds(&secret.data.unwrap_or_default()) {
        return Ok(false);
    }
    let patch =
        json!({"metadata": {"resourceVersion": secret.metadata.resource_version}, "data": data});
    match api
        .patch(name, &PatchParams::default(), &Patch::Merge(patch))
        .await
    {
        Err(Error::Api(status)) if status.code == CONFLICT => Ok(false),
        outcome => outcome.map(|_| true).said().with_context(failed),
    }
}

/// Stores all peers, unless their Secret exists.
///
/// # Errors
/// The API server does not answer or forbids it.
pub async fn store_peers(
    client: &Client,
    namespace: &str,
    peers: &BTreeMap<String, Peer>,
) -> Result<()> {
    let mut data = SecretData::new();
    for (name, peer) in peers {
        data.insert(name.clone(), ByteString(serde_json::to_vec(peer)?));
    }
    create_secret(client, namespace, PEERS, data).await
}

async fn create_secret(
    client: &Client,
    namespace: &str,
    name: &str,
    data: SecretData,
) -> Result<()> {
    let mut secret = Secret {
        data: Some(data),
        ..Secret::default()
    };
    secret.metadata.name = Some(name.to_owned());
    secret
        .labels_mut()
        .insert(PART_OF.to_owned(), "clustermesh".to_owned());
    let api = Api::<Secret>::namespaced(client.clone(), namespace);
    match api.create(&PostParams::default(), &secret).await {
        Err(Error::Api(status)) if status.code == CONFLICT => Ok(()),
        outcome => outcome
            .map(drop)
            .said()
            .with_context(|| format!("cannot create Secret {namespace}/{name}")),
    }
}

/// Publishes the CA's certificate, by which nodes know the server.
///
/// # Errors
/// The API server does not answer or forbids it.
pub async fn publish_ca(client: &Client, namespace: &str, certificate: &str) -> Result<()> {
    let data = [(CERTIFICATE, certificate.to_owned())];
    publish(client, namespace, "clustermesh", &data).await
}

/// The data of the CA's ConfigMap. It is empty before the server's first start.
///
/// # Errors
/// The API server does not answer.
pub async fn published(client: &Client, namespace: &str) -> Result<BTreeMap<String, String>> {
    let map = Api::<ConfigMap>::namespaced(client.clone(), namespace)
        .get_opt(CA)
        .await
        .said()
        .with_context(|| format!("cannot read ConfigMap {namespace}/{CA}"))?;
    Ok(map.and_then(|map| map.data).unwrap_or_default())
}

/// The published certificate; `None`: the server has not started yet.
///
/// # Errors
/// The API server does not answer.
pub async fn published_ca(client: &Client, namespace: &str) -> Result<Option<String>> {
    Ok(published(client, namespace).await?.remove(CERTIFICATE))
}

/// Each manager writes its own keys.
///
/// # Errors
/// The API server does not answer or forbids it.
pub async fn publish(
    client: &Client,
    namespace: &str,
    manager: &str,
    data: &[(&str, String)],
) -> Result<()> {
    let data: BTreeMap<_, _> = data.iter().cloned().collect();
    let patch = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": CA}, "data": data
    });
    Api::<ConfigMap>::namespaced(client.clone(), namespace)
        .patch(
            CA,
            &PatchParams::apply(manager).force(),
            &Patch::Apply(patch),
        )
        .await
        .said()
        .with_context(|| format!("cannot write ConfigMap {namespace}/{CA}"))?;
    Ok(())
}

/// Returns the clusters that `clustermesh connect` has written, by name. An unreadable entry is empty, so that it holds up no other.
/// The server reports it.
///
/// # Errors
/// The API server does not answer, or the Secret is [lost](LostSecret).
pub async fn peers(client: &Client, namespace: &str) -> Result<BTreeMap<String, Peer>> {
    let data = read_secret(client, namespace, PEERS, PEER_NAMES).await?;
    let entries = data.unwrap_or_default().into_iter();
    let parse = |value: ByteString| serde_json::from_slice(&value.0).unwrap_or_default();
    Ok(entries.map(|(name, value)| (name, parse(value))).collect())
}

/// The names of the peers, separated by commas.
pub fn peer_names(peers: &BTreeMap<String, Peer>) -> String {
    Vec::from_iter(peers.keys().map(String::as_str)).join(",")
}

/// Writes the entry of one cluster in the Secret of peers, or removes it.
///
/// # Errors
/// The API server does not answer or forbids it.
pub async fn write_peer(
    client: &Client,
    namespace: &str,
    name: &str,
    peer: Option<&Peer>,
) -> Result<()> {
    let (params, patch) = match peer {
        Some(peer) => {
            let data = json!({name: ByteString(serde_json::to_vec(peer)?)});
            let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": PEERS, "labels": {PART_OF: "clustermesh"}}, "data": data});
            // Each peer has a manager of its own, so that none takes away another's entry.
            let manager = PatchParams::apply(&format!("clustermesh-connect-{name}")).force();
            (manager, Patch::Apply(secret))
        }
        // In a restored Secret the entry has another manager, so applying none would leave it.
        None => (
            PatchParams::default(),
            Patch::Merge(json!({"data": {name: null}})),
        ),
    };
    Api::<Secret>::namespaced(client.clone(), namespace)
        .patch(PEERS, &params, &patch)
        .await
        .said()
        .with_context(|| format!("cannot write Secret {namespace}/{PEERS}"))?;
    Ok(())
}

/// Identifies the CA and the certificate with which a peer was connected, also after their renewal.
#[must_use]
pub fn origin(peer: &Peer) -> String {
    let present = || {
        Pair {
            certificate: [peer.ca.as_str(), &peer.certificate].concat(),
            key: String::new(),
        }
        .digest()
    };
    peer.renewed_from.clone().unwrap_or_else(present)
}
