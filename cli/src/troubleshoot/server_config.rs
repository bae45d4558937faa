//! The part of a server's configuration that says how it reaches its peers.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use clustermesh_api::Endpoint;
use clustermesh_process::TlsPaths;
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
    pub endpoints: Vec<String>,
    ca: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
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
            .flatten();
        for file in own.into_iter().chain(peers) {
            *file = folder.join(&*file);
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
    pub fn files(&self, peer: &Peer) -> TlsPaths {
        TlsPaths {
            ca: peer.ca.as_ref().unwrap_or(&self.tls.ca).clone(),
            cert: peer.cert.as_ref().unwrap_or(&self.tls.cert).clone(),
            key: peer.key.as_ref().unwrap_or(&self.tls.key).clone(),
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
        assert_eq!(files.ca, Path::new("/etc/clustermesh/west-ca.crt"));
        assert_eq!(files.cert, Path::new("/pki/s1.crt"));
        assert_eq!(files.key, Path::new("/etc/clustermesh/s1.key"));
        assert!(ServerConfig::parse("peers = 1", Path::new("")).is_err());
    }
}
