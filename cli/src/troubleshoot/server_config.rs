//! The part of a server's configuration that says how it reaches its peers.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use clustermesh_api::Endpoint;
use clustermesh_api::peer_secret;
use clustermesh_process::{Pem, TlsMaterial};
use serde::Deserialize;

use super::probe::Target;

/// The server's own limit.
const FILE_BYTES_MAX: u64 = 1 << 20;
const MAX_CONNECTED_CLUSTERS_DEFAULT: u32 = 255;

/// Other keys are the server's business: it checks them.
#[derive(Debug, Deserialize)]
pub struct ServerConfig {
    cluster: Option<Cluster>,
    tls: Files,
    #[serde(default)]
    pub peers: Vec<Peer>,
    secrets: Option<Secrets>,
}

#[derive(Debug, Deserialize)]
struct Secrets {
    peers_cache: PathBuf,
}

#[derive(Debug, Deserialize)]
struct Cluster {
    id: u32,
    max_connected_clusters: Option<u32>,
}

#[derive(Debug, Deserialize)]
struct Files {
    ca: PathBuf,
    cert: PathBuf,
    key: PathBuf,
}

/// `[[peers]]`.
#[derive(Debug, Deserialize)]
pub struct Peer {
    pub name: String,
    #[serde(default)]
    pub endpoints: Vec<String>,
    ca: Option<Pem>,
    cert: Option<Pem>,
    key: Option<Pem>,
    pub server_name: Option<String>,
}

impl ServerConfig {
    pub fn load(path: &Path) -> Result<Self> {
        let shown = path.display();
        let read = || format!("cannot read {shown}, which --server-config names");
        let bytes = std::fs::metadata(path).with_context(read)?.len();
        ensure!(
            bytes <= FILE_BYTES_MAX,
            "{shown}: {bytes} bytes is more than {FILE_BYTES_MAX}"
        );
        let text = std::fs::read_to_string(path).with_context(read)?;
        let folder = path.parent().unwrap_or(Path::new(""));
        Self::parse(&text, folder)
            .with_context(|| format!("{shown} is no configuration of clustermesh-server"))
    }

    /// Relative names of files are relative to `folder`.
    fn parse(text: &str, folder: &Path) -> Result<Self> {
        let mut config: Self = toml::from_str(text)?;
        let own = [
            &mut config.tls.ca,
            &mut config.tls.cert,
            &mut config.tls.key,
        ];
        let peers = config
            .peers
            .iter_mut()
            .flat_map(|peer| [&mut peer.ca, &mut peer.cert, &mut peer.key])
            .filter_map(|pem| pem.as_mut()?.file_mut());
        for file in own.into_iter().chain(peers) {
            *file = folder.join(&*file);
        }
        if let Some(Secrets { peers_cache }) = &config.secrets {
            let text =
                std::fs::read(peers_cache).with_context(|| peers_cache.display().to_string())?;
            for (name, peer) in
                serde_json::from_slice::<BTreeMap<String, peer_secret::Peer>>(&text)?
            {
                let TlsMaterial { ca, cert, key } =
                    TlsMaterial::of_texts(&peer.ca, &peer.certificate, &peer.key);
                config.peers.retain(|added| added.name != name);
                config.peers.push(Peer {
                    server_name: peer.expected_name(&name),
                    name,
                    endpoints: peer.endpoints,
                    ca: Some(ca),
                    cert: Some(cert),
                    key: Some(key),
                });
            }
        }
        Ok(config)
    }

    /// Cluster id and `max_connected_clusters`.
    pub fn own(&self) -> Option<(u32, u32)> {
        let cluster = self.cluster.as_ref()?;
        let size = cluster.max_connected_clusters;
        Some((cluster.id, size.unwrap_or(MAX_CONNECTED_CLUSTERS_DEFAULT)))
    }

    /// The files that the server uses towards `peer`.
    pub fn files(&self, peer: &Peer) -> TlsMaterial {
        let or = |own: &Option<Pem>, default: &Path| own.clone().unwrap_or_else(|| default.into());
        TlsMaterial {
            ca: or(&peer.ca, &self.tls.ca),
            cert: or(&peer.cert, &self.tls.cert),
            key: or(&peer.key, &self.tls.key),
        }
    }

    /// The addresses at which the server connects to `peer`.
    pub fn targets(&self, peer: &Peer) -> Vec<Target> {
        let target = |url| Target {
            url,
            tls: Some(self.files(peer)),
            server_name: peer.server_name.clone(),
            large_page: "/version",
            route: None,
        };
        peer.urls().into_iter().map(target).collect()
    }
}

impl Peer {
    /// The server takes `HOST:PORT` too.
    pub fn urls(&self) -> Vec<String> {
        let url = |text: &String| Endpoint::parse(text).map_or_else(|| text.clone(), Endpoint::url);
        self.endpoints.iter().map(url).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_are_reached_with_their_own_files_or_with_those_of_the_server() {
        let text = r#"
            data_dir = "/var/lib/x"
            [cluster]
            name = "east"
            id = 1
            [tls]
            ca = "ca.crt"
            cert = "/pki/s1.crt"
            key = "s1.key"
            [[peers]]
            name = "west"
            endpoints = ["w1.example:2379", "https://w2.example:2379"]
            ca = "west-ca.crt"
        "#;
        let config = ServerConfig::parse(text, Path::new("/etc/clustermesh")).unwrap();
        assert_eq!(config.own(), Some((1, 255)));
        let targets = config.targets(&config.peers[0]);
        let urls: Vec<&str> = targets.iter().map(|target| target.url.as_str()).collect();
        assert_eq!(urls, ["https://w1.example:2379", "https://w2.example:2379"]);
        assert_eq!(targets[0].host_and_port(), Some(("w1.example", 2_379)));
        let files = targets[0].tls.clone().unwrap();
        assert_eq!(files.ca.place(), Path::new("/etc/clustermesh/west-ca.crt"));
        assert_eq!(files.cert.place(), Path::new("/pki/s1.crt"));
        assert_eq!(files.key.place(), Path::new("/etc/clustermesh/s1.key"));
        assert!(ServerConfig::parse("peers = 1", Path::new("")).is_err());
    }
}
