//! `spiffe`: the cluster's trust domain, as its configuration record describes it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use clap::{Args, Subcommand};
use clustermesh_api::RecordKey;
use clustermesh_api::records::{ClusterConfig, Published, SpiffeRoot, SpiffeTrust, Timestamp};
use clustermesh_client::Client;
use clustermesh_process::clock::unix_ms;
use clustermesh_process::files::install;
use serde::Serialize;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::connect::connect;
use crate::global::{GlobalArgs, Output};
use crate::output::{self, Table};

/// Paths below the issuer's URL.
const DISCOVERY: &str = ".well-known/openid-configuration";
const KEYS: &str = "keys.json";

#[derive(Debug, Args)]
pub struct SpiffeArgs {
    #[command(subcommand)]
    pub command: SpiffeCommand,
}

#[derive(Debug, Subcommand)]
pub enum SpiffeCommand {
    /// List the roots and JWT keys in the cluster's bundle, and what a new one waits for
    Status,
    /// Write the OIDC discovery document and the JWKS; publish the directory at the URL of spiffe.jwt_issuer
    Oidc {
        /// Directory for the two files; made when it does not exist
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
}

async fn trust(client: &Client, cluster: &str) -> Result<SpiffeTrust> {
    let key = RecordKey::ClusterConfig {
        cluster: cluster.to_owned(),
    };
    let config = client.get(key.to_bytes()).await?;
    let config = config
        .map(|kv| ClusterConfig::decode(&kv.value))
        .transpose()?;
    Ok(config.unwrap_or_default().into_spiffe())
}

pub async fn run(global: &GlobalArgs, args: &SpiffeArgs) -> Result<()> {
    let client = connect(global).await?;
    let status = client.mesh_status().await?;
    let cluster = &status.cluster;
    let own = trust(&client, cluster).await?;
    ensure!(
        !own.roots.is_empty(),
        "cluster {cluster} issues no SVIDs; enable SPIFFE, or see the server's log for a refused CA"
    );
    if let SpiffeCommand::Oidc { out } = &args.command {
        return write(&own, out, global.output);
    }
    let mut peers = BTreeMap::new();
    for peer in &status.peers {
        peers.insert(peer.cluster.clone(), trust(&client, &peer.cluster).await?);
    }
    for peer in sharing_a_root(&own, &peers) {
        output::note(&format!(
            "clustermesh: cluster {peer} has a root of this cluster, so each can issue the other's SVIDs; give each a root of its own"
        ));
    }
    let keys = keys(cluster, &own, &peers, unix_ms().cast_signed());
    if global.output == Output::Json {
        return output::json(
            &json!({"trustDomain": own.domains.of(cluster), "jwtIssuer": own.jwt_issuer, "keys": keys}),
        );
    }
    let mut table = Table::new(&["KIND", "ID", "PUBLISHED", "KEPT UNTIL", "STATE"]);
    for key in keys {
        table.row(vec![
            key.kind.to_owned(),
            key.id,
            key.published,
            key.kept_until,
            key.state,
        ]);
    }
    output::print(&table.render())
}

fn sharing_a_root<'a>(
    own: &SpiffeTrust,
    peers: &'a BTreeMap<String, SpiffeTrust>,
) -> Vec<&'a String> {
    let is_ours = |root: &Published<SpiffeRoot>| own.roots.iter().any(|ours| ours.key == root.key);
    let sharing = peers
        .iter()
        .filter(|(_, peer)| peer.roots.iter().any(is_ours));
    sharing.map(|(name, _)| name).collect()
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Key {
    kind: &'static str,
    /// A root's SHA-256 fingerprint, or a JWT key's `kid`.
    id: String,
    published: String,
    kept_until: String,
    state: String,
}

fn keys(
    cluster: &str,
    own: &SpiffeTrust,
    peers: &BTreeMap<String, SpiffeTrust>,
    now_ms: i64,
) -> Vec<Key> {
    fn times<K>(key: &Published<K>) -> (i64, Option<i64>, i64) {
        (key.since_unix_ms, key.signs_from_unix_ms, key.until_unix_ms)
    }
    let roots = own.roots.iter().map(|root| {
        (
            "root",
            hex::encode(Sha256::digest(root.key.der())),
            times(root),
        )
    });
    let jwt_keys = own
        .jwt_keys
        .iter()
        .map(|jwt| ("jwt", jwt.key.kid.clone(), times(jwt)));
    let shown = |ms: i64| Timestamp::from_unix_ms(ms).0;
    let describe = |(kind, id, (since_ms, signs_from_ms, until_ms))| {
        let state = match signs_from_ms {
            Some(ms) if ms <= now_ms => "trusted".to_owned(),
            Some(ms) => format!("waits for nodes until {}", shown(ms)),
            None => {
                let lacks = |peer: &SpiffeTrust| {
                    !peer.roots.is_empty() && !peer.has_confirmed(cluster, since_ms)
                };
                let names = peers
                    .iter()
                    .filter(|(_, peer)| lacks(peer))
                    .map(|(name, _)| name.as_str());
                format!("waits for peers: {}", Vec::from_iter(names).join(", "))
            }
        };
        Key {
            kind,
            id,
            published: shown(since_ms),
            kept_until: shown(until_ms),
            state,
        }
    };
    roots.chain(jwt_keys).map(describe).collect()
}

/// Returns the documents of OpenID Connect Discovery 1.0 with their paths.
fn documents(own: &SpiffeTrust) -> Result<[(&'static str, Value); 2]> {
    let issuer = own.jwt_issuer.as_deref().context(
        "the cluster's JWTs name no issuer; set spiffe.jwt_issuer, or the chart's spiffe.jwtIssuer",
    )?;
    let mut keys: Vec<Value> = own.jwt_keys.iter().map(|jwt| json!(jwt.key)).collect();
    keys.iter_mut().for_each(|key| key["use"] = "sig".into());
    // It names both algorithms, so that it stays the same when the keys change.
    let discovery = json!({
        "issuer": issuer,
        "jwks_uri": format!("{issuer}/{KEYS}"),
        "authorization_endpoint": "",
        "response_types_supported": ["id_token"],
        "subject_types_supported": ["public"],
        "id_token_signing_alg_values_supported": ["RS256", "ES256"],
        "claims_supported": ["iss", "sub", "aud", "iat", "exp"],
    });
    Ok([(KEYS, json!({ "keys": keys })), (DISCOVERY, discovery)])
}

fn write(own: &SpiffeTrust, out: &Path, form: Output) -> Result<()> {
    let mut urls = BTreeMap::new();
    for (name, document) in documents(own)? {
        let path = out.join(name);
        install(&path, format!("{document:#}\n").as_bytes(), 0o644)
            .with_context(|| format!("cannot write {}", path.display()))?;
        let issuer = own.jwt_issuer.as_deref().unwrap_or_default();
        urls.insert(path.display().to_string(), format!("{issuer}/{name}"));
    }
    if form == Output::Json {
        return output::json(&urls);
    }
    let mut table = Table::new(&["FILE", "PUBLISH AT"]);
    urls.into_iter()
        .for_each(|(file, url)| table.row(vec![file, url]));
    output::print(&table.render())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(trust: Value) -> SpiffeTrust {
        serde_json::from_value(trust).unwrap()
    }

    #[test]
    fn status_names_the_peers_that_a_key_waits_for_or_that_share_it() {
        let own = parse(json!({
            "roots": [{"signsFromUnixMs": 0}, {"sinceUnixMs": 5_000}],
            "jwtKeys": [{"signsFromUnixMs": 60_500}],
        }));
        let peers = [
            (
                "north",
                json!({"roots": [{"key": "AA=="}], "confirms": {"east": 5_000}}),
            ),
            ("south", json!({})),
            ("west", json!({"roots": [{}], "confirms": {"east": 4_000}})),
        ];
        let peers = peers
            .map(|(name, trust)| (name.to_owned(), parse(trust)))
            .into();
        assert_eq!(sharing_a_root(&own, &peers), ["west"]);
        let states = Vec::from_iter(
            keys("east", &own, &peers, 9_000)
                .into_iter()
                .map(|key| key.state),
        );
        assert_eq!(
            states,
            [
                "trusted",
                "waits for peers: west",
                "waits for nodes until 1970-01-01T00:01:00Z"
            ]
        );
    }

    #[test]
    fn the_discovery_document_needs_an_issuer_and_points_to_the_keys() {
        assert!(documents(&SpiffeTrust::default()).is_err());
        let own = parse(
            json!({"jwtIssuer": "https://id.example.net/east", "jwtKeys": [{"key": {"kid": "k"}}]}),
        );
        let [(path, keys), (_, discovery)] = documents(&own).unwrap();
        assert_eq!(
            discovery["jwks_uri"],
            format!("https://id.example.net/east/{path}")
        );
        assert_eq!(
            [&keys["keys"][0]["kid"], &keys["keys"][0]["use"]],
            ["k", "sig"]
        );
    }
}
