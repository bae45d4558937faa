//! Keeps the server's `[[peers]]` equal to the Secret of peers. The server reloads them from its configuration file.
//! The server renews the peers' certificates in their files, and this saves them in the Secret.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use clustermesh_kubernetes_admin::certificates::{check_pair, origin};
use clustermesh_kubernetes_admin::cluster::{
    self, LostSecret, PEER_NAMES, PEERS, Said as _, peer_names,
};
use clustermesh_kubernetes_core::peers::{Peer, server_name, shared_ca_name};
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client};
use toml::{Table, Value};
use tracing::{info, warn};

use super::{ServerArgs, path_value, replace};
use crate::reconciler::{RESYNC_INTERVAL, Reconciler, of_files, of_objects};

/// The section that `advertise.rs` writes.
pub(super) const ADVERTISE: &str = "advertise";
/// The configuration before the Secret's peers are added.
pub(super) const BASE: &str = "without-peers.toml";

/// Writes the first configuration, and keeps `base` for later ones.
pub(super) fn begin(args: &ServerArgs, base: &Table, peers: &BTreeMap<String, Peer>) -> Result<()> {
    replace(&args.out.join(BASE), base.to_string().as_bytes(), 0o600)?;
    write(args, peers, None)
}

/// The files of a peer that is the same in `written` stay, because the server may just have renewed them.
fn write(
    args: &ServerArgs,
    peers: &BTreeMap<String, Peer>,
    written: Option<&BTreeMap<String, Peer>>,
) -> Result<()> {
    let base = args.out.join(BASE);
    let text = std::fs::read_to_string(&base).with_context(|| base.display().to_string())?;
    let mut table: Table = text.parse()?;
    add_peers(args, &mut table, peers)?;
    for (name, peer) in peers {
        if written.and_then(|written| written.get(name)) == Some(peer) {
            continue;
        }
        let file = |suffix: &str| file(args, name, peer, suffix);
        replace(&file("ca"), peer.ca.as_bytes(), 0o600)?;
        replace(&file("crt"), peer.certificate.as_bytes(), 0o600)?;
        replace(&file("key"), peer.key.as_bytes(), 0o600)?;
        if let Some(key) = peer.pending_key() {
            replace(&file("next.key"), key.as_bytes(), 0o600)?;
        }
    }
    let path = args.out.join("server.toml");
    if let Some(section) = super::settings(&path)?.remove(ADVERTISE) {
        table.entry(ADVERTISE).or_insert(section);
    }
    replace(&path, table.to_string().as_bytes(), 0o600)
}

/// The peers of the shared CA have one certificate in common.
fn file(args: &ServerArgs, name: &str, peer: &Peer, suffix: &str) -> PathBuf {
    if peer.shared_ca {
        args.out.join(format!("shared.{suffix}"))
    } else {
        args.out.join(format!("peer-{name}.{suffix}"))
    }
}

/// The name in the certificate of the peer's servers, unless that is the dialled host.
pub(super) fn expected_name(name: &str, peer: &Peer) -> Option<String> {
    if peer.shared_ca {
        Some(shared_ca_name(name))
    } else {
        peer.relay.then(|| server_name(name))
    }
}

/// Adds the peers to the server's configuration.
pub(super) fn add_peers(
    args: &ServerArgs,
    table: &mut Table,
    peers: &BTreeMap<String, Peer>,
) -> Result<()> {
    let list = table
        .entry("peers")
        .or_insert_with(|| Value::Array(Vec::new()))
        .as_array_mut()
        .context("peers is not a list")?;
    for (name, peer) in peers {
        let file = |suffix: &str| path_value(&file(args, name, peer, suffix));
        let endpoints = peer.endpoints.iter().cloned().map(Value::String).collect();
        let pod_cidrs = peer.pod_cidrs.iter().map(|cidr| cidr.to_string().into());
        let entry = [
            ("name", Value::String(name.clone())),
            ("endpoints", Value::Array(endpoints)),
            ("pod_cidrs", Value::Array(pod_cidrs.collect())),
            ("search_nodes", Value::Boolean(!peer.relay)),
            ("ca", file("ca")),
            ("cert", file("crt")),
            ("key", file("key")),
        ];
        let overlap = ("allow_overlap", Value::Boolean(peer.allow_overlap));
        let overlap = (peer.allow_overlap || peer.relay).then_some(overlap);
        let relay = peer.relay.then_some(("relay", Value::Boolean(true)));
        let shared = peer
            .shared_ca
            .then_some(("shared_ca", Value::Boolean(true)));
        let expected = expected_name(name, peer).map(|name| ("server_name", Value::String(name)));
        let via = peer.via.clone().map(|via| ("via", Value::String(via)));
        let accepted = peer.accepted_pod_cidrs.as_ref().map(|ranges| {
            let ranges = ranges.iter().map(|cidr| cidr.to_string().into());
            ("accepted_pod_cidrs", Value::Array(ranges.collect()))
        });
        // The change of this path makes the server reconnect with the new key, before the peer revokes the old one.
        let next_key = peer.pending_key().map_or("key", |_| "next.key");
        let next_key = peer.next_key.as_ref().map(|_| ("next_key", file(next_key)));
        let optional = [next_key, overlap, accepted, relay, shared, expected, via];
        let entry = entry.into_iter().chain(optional.into_iter().flatten());
        let entry = entry.map(|(key, value)| (key.to_owned(), value));
        let is_it = |held: &&mut Value| held.get("name").and_then(Value::as_str) == Some(name);
        match list.iter_mut().find(is_it).and_then(Value::as_table_mut) {
            // The operator says more of this one.
            Some(held) => held.extend(entry),
            None => list.push(Value::Table(entry.collect())),
        }
    }
    // The operator's additions to a cluster that is not connected are no peer.
    list.retain(|peer| peer.get("endpoints").is_some());
    Ok(())
}

/// Writes the configuration again whenever the Secret changes, and restores a deleted Secret. Does not end.
pub(super) async fn follow(client: &Client, args: &ServerArgs) {
    let changes = [
        of_objects(
            Api::<Secret>::namespaced(client.clone(), &args.namespace),
            Some(PEERS),
        ),
        of_files(args.out.clone(), |name| name.starts_with("peer-")),
    ];
    let mut reconciler = Reconciler::new(
        "cannot follow the Secret of peers",
        RESYNC_INTERVAL,
        changes,
    );
    let mut written = None;
    loop {
        reconciler
            .round(reconcile(client, args, &mut written))
            .await;
    }
}

async fn save_renewed(
    client: &Client,
    args: &ServerArgs,
    peers: &BTreeMap<String, Peer>,
) -> Result<()> {
    for (name, peer) in peers.iter().filter(|(_, peer)| !peer.shared_ca) {
        let read = |suffix| std::fs::read_to_string(file(args, name, peer, suffix));
        // The server writes the CA first, so this order never pairs a new certificate with an old CA.
        let (certificate, ca) = (read("crt")?, read("ca")?);
        // A new key is used only once the Secret has it, because its first use revokes the old one.
        let next = peer.pending_key().and_then(|key| {
            let certificate = read("next.crt").ok()?;
            check_pair(&certificate, key).ok()?;
            Some((certificate, key))
        });
        let (certificate, key) = next.unwrap_or((certificate, &peer.key));
        if ca != peer.ca || certificate != peer.certificate {
            let renewed = Peer {
                ca,
                certificate,
                key: key.to_owned(),
                renewed_from: Some(origin(peer)),
                ..peer.clone()
            };
            cluster::swap_peer(client, &args.namespace, name, [peer, &renewed]).await?;
        }
    }
    Ok(())
}

/// Without the CA's ConfigMap, a deleted Secret reads like that of a cluster without peers. `disconnect` leaves an empty one.
async fn check_disconnected(client: &Client, namespace: &str) -> Result<()> {
    let secrets = Api::<Secret>::namespaced(client.clone(), namespace);
    let is_disconnected = match secrets.get_opt(PEERS).await.said()? {
        Some(secret) => secret.data.unwrap_or_default().is_empty(),
        None => cluster::published(client, namespace)
            .await?
            .get(PEER_NAMES)
            .is_some_and(String::is_empty),
    };
    ensure!(
        is_disconnected,
        "Secret {namespace}/{PEERS} was deleted; the server keeps its peers"
    );
    Ok(())
}

async fn reconcile(
    client: &Client,
    args: &ServerArgs,
    written: &mut Option<BTreeMap<String, Peer>>,
) -> Result<()> {
    let namespace = &args.namespace;
    match cluster::peers(client, namespace).await {
        Ok(peers) if written.as_ref() == Some(&peers) => save_renewed(client, args, &peers).await?,
        Ok(peers) => {
            if peers.is_empty() && written.is_some() {
                check_disconnected(client, namespace).await?;
            }
            // If a call fails, the earlier peers must count neither as written nor as worth restoring.
            write(args, &peers, written.take().as_ref())?;
            let names = [(PEER_NAMES, peer_names(&peers))];
            cluster::publish(client, namespace, "clustermesh-peers", &names).await?;
            info!(peers = ?Vec::from_iter(peers.keys()), "wrote the server's peers");
            // The server may have renewed another peer's files meanwhile, and nothing else would wake this.
            save_renewed(client, args, written.insert(peers)).await?;
        }
        Err(error) => match (error.downcast_ref::<LostSecret>(), written) {
            // A pod that was cut off may hold a peer that has been disconnected since.
            (Some(lost), Some(peers)) if lost.published == peer_names(peers) => {
                cluster::store_peers(client, namespace, peers).await?;
                warn!(
                    "Secret {namespace}/{PEERS} was deleted; restored it. To remove a peer, run `clustermesh disconnect`"
                );
            }
            _ => return Err(error),
        },
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use clap::Parser as _;
    use http::{Method, Request, Response};
    use k8s_openapi::ByteString;
    use kube::client::Body;
    use serde_json::json;
    use tokio::time::timeout;

    use super::*;

    #[derive(clap::Parser)]
    struct Arguments {
        #[command(flatten)]
        server: ServerArgs,
    }

    /// An API server whose only peer is `west`.
    fn client() -> Client {
        let peer = serde_json::to_vec(&Peer::default()).unwrap();
        let secret = json!({"metadata": {}, "data": {"west": ByteString(peer)}});
        let service = tower::service_fn(move |request: Request<Body>| {
            assert!(
                request.method() == Method::GET || request.uri().path().contains("/configmaps/")
            );
            let body = Body::from(secret.to_string().into_bytes());
            async move { Ok::<_, !>(Response::new(body)) }
        });
        Client::new(service, "default")
    }

    #[tokio::test(start_paused = true)]
    async fn the_configuration_follows_the_secret_and_keeps_the_rest() {
        let dir = tempfile::tempdir().unwrap();
        let flags = "x --cluster east --cluster-id 1 --pod-cidr 10.1.0.0/16 --namespace mesh --node n1 --out";
        let flags = flags.split(' ').map(Into::into);
        let args = Arguments::parse_from(flags.chain([dir.path().as_os_str().to_owned()])).server;
        let north = BTreeMap::from([("north".to_owned(), Peer::default())]);
        begin(&args, &"quota_bytes = 1".parse().unwrap(), &north).unwrap();
        let _ = timeout(Duration::from_secs(3), follow(&client(), &args)).await;
        let table = crate::setup::settings(&dir.path().join("server.toml")).unwrap();
        assert_eq!(table["quota_bytes"].as_integer(), Some(1));
        assert_eq!(table["peers"].as_array().unwrap().len(), 1);
        assert_eq!(table["peers"][0]["name"].as_str(), Some("west"));
        assert!(dir.path().join("peer-west.key").exists());
    }
}
