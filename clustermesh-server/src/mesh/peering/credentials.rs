//! Follows a peer's CA, and renews the certificate that the peer has given to this cluster. Every replica does so for itself.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use clustermesh_ca::Bundle;
use clustermesh_client::trust::{Follower, read};
use clustermesh_client::{Client, ClientConfig};
use clustermesh_process::Pem;
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::tick::tick;
use clustermesh_process::tls::certified_key;
use tokio::sync::watch;

use super::timing::{IDLE_INTERVAL, slow_interval};
use super::{Shared, client_config};
use crate::config::{Config, Origin, PeerConfig};

/// Limits of what a peer may put into our files. On Kubernetes, all peers share one Secret.
const FILES_BYTES_MAX: usize = 64 << 10;
const CERTIFICATES_MAX: usize = 32;
const CHAIN_BYTES_MAX: usize = 16 << 10;

/// Whether the peer's files serve nothing else. Otherwise its bundle would decide who is a member here, or who is another peer.
fn has_own_files(config: &Config, peer: &PeerConfig) -> bool {
    if peer.origin != Origin::File {
        return !peer.shared_ca;
    }
    let real = |path: &Path| std::fs::canonicalize(path).ok();
    let tls = config
        .all_tls()
        .into_iter()
        .flat_map(|paths| [paths.ca, paths.cert, paths.key])
        .filter_map(|pem| pem.file().map(Path::to_owned));
    // `all_paths` has the peer's own entry, and `all_tls` has it again.
    let used = Vec::from_iter(tls.chain(config.all_paths()).filter_map(|path| real(&path)));
    let is_own = |pem: Option<&Pem>| {
        pem.and_then(|pem| real(pem.file()?))
            .is_some_and(|path| used.iter().filter(|other| **other == path).count() == 2)
    };
    !peer.shared_ca && is_own(peer.ca.as_ref()) && is_own(peer.cert.as_ref())
}

fn accept(config: &Config, peer: &PeerConfig, bundle: &Bundle, chain: &str) -> Result<(), String> {
    if !has_own_files(config, peer) {
        return Err(format!(
            "the files of peer {} have another use now",
            peer.name
        ));
    }
    if bundle.pem().len() + chain.len() > FILES_BYTES_MAX
        || bundle.authorities.len() + bundle.cross.len() > CERTIFICATES_MAX
    {
        return Err(format!(
            "it exceeds {FILES_BYTES_MAX} bytes or {CERTIFICATES_MAX} CAs"
        ));
    }
    // This server refuses to start with such a file.
    let workloads = config
        .spiffe
        .as_ref()
        .and_then(|section| Bundle::parse(&read(&section.ca_cert).ok()?).ok());
    if workloads
        .unwrap_or_default()
        .authorities
        .iter()
        .any(|ca| bundle.trusts(&ca.key_id))
    {
        return Err("it has the CA of this cluster's workloads".to_owned());
    }
    Ok(())
}

/// Takes one step of the move to the next key, unless `asked` shows that the step is done.
async fn change_key(
    client: &Client,
    [key, cert]: &[Pem; 2],
    asked: &mut String,
) -> anyhow::Result<()> {
    let key = read(key)?;
    if key == *asked {
        return Ok(());
    }
    if let Some(chain) = client.change_key(&key).await? {
        anyhow::ensure!(
            chain.len() <= CHAIN_BYTES_MAX,
            "its certificate exceeds {CHAIN_BYTES_MAX} bytes"
        );
        certified_key(&chain, &key)?;
        cert.write(&chain)?;
    }
    *asked = key;
    Ok(())
}

/// Runs until it is dropped.
pub(super) async fn follow(
    shared: Arc<Shared>,
    mut current: watch::Receiver<Arc<Config>>,
    peer: PeerConfig,
) {
    if current
        .wait_for(|config| has_own_files(config, &peer))
        .await
        .is_err()
    {
        return std::future::pending().await;
    }
    let (files, name) = (current.borrow().peer_tls(&peer), peer.name.clone());
    let next_key = peer.next_key.clone().map(|key| {
        let beside = key.place().with_extension("crt").into();
        [key, peer.next_cert.clone().unwrap_or(beside)]
    });
    let mut asked = String::new();
    let key_change = Step::new(
        Purpose::Task,
        "cannot move to the next key, so a peer still accepts the present one",
    );
    let moving = peer
        .search_nodes
        .then(|| client_config(&current.borrow(), &peer));
    let mut follower = Follower::new(files).accepting(Box::new(move |bundle, chain| {
        accept(&current.borrow(), &peer, bundle, chain)
    }));
    let mut interval = IDLE_INTERVAL;
    loop {
        tick(interval).await;
        let Some(client) = shared.statuses.client(&name) else {
            continue;
        };
        let version = client.trust_version().await;
        let peers = shared.terms().configured.len();
        interval = version
            .as_ref()
            .map_or(IDLE_INTERVAL, |_| slow_interval(peers));
        // The link's search finds a moved server also with a lapsed certificate, but cannot learn its address for good.
        let reached = shared
            .statuses
            .take_reached(&name)
            .filter(|_| version.is_none());
        let moved = moving.clone().zip(reached).and_then(|(config, url)| {
            Client::new(&ClientConfig {
                endpoints: vec![url],
                ..config
            })
            .ok()
        });
        let client = moved.unwrap_or(client);
        follower.look(&client, version.as_deref()).await;
        if let (Some(next), Some(_)) = (&next_key, version) {
            let changed = change_key(&client, next, &mut asked).await;
            key_change.note(&changed.with_context(|| format!("peer {name}")));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_never_writes_a_file_that_vouches_for_somebody_else() {
        let folder = tempfile::tempdir().unwrap();
        for name in ["ca", "cert", "key", "b.ca", "b.crt", "c.ca"] {
            std::fs::write(folder.path().join(name), "").unwrap();
        }
        std::os::unix::fs::symlink("ca", folder.path().join("alias")).unwrap();
        for (files, expected) in [
            ("ca = 'b.ca', cert = 'b.crt'", true),
            ("cert = 'b.crt'", false),
            ("ca = 'ca', cert = 'b.crt'", false),
            ("ca = 'alias', cert = 'b.crt'", false),
            ("ca = 'c.ca', cert = 'b.crt'", false),
            ("ca = 'b.ca', cert = 'cert'", false),
        ] {
            let text = format!(
                "tls = {{ca = 'ca', cert = 'cert', key = 'key'}}
                cluster = {{name = 'a', id = 1, pod_cidr_v4 = '10.1.0.0/16', service_cidr_v4 = '10.2.0.0/16'}}
                peers = [{{name = 'b', endpoints = ['b:1'], key = 'key', {files}}}, {{name = 'c', endpoints = ['c:1'], ca = 'c.ca'}}]"
            );
            let config = Config::parse(&text, &folder.path().join("server.toml")).unwrap();
            assert_eq!(
                has_own_files(&config, &config.peers[0]),
                expected,
                "{files}"
            );
        }
    }
}
