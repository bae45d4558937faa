//! Paths of the agent's files on the machine, and the configuration that `join` writes.

use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clustermesh_api::stand_in::POOL_OCTETS;
use clustermesh_client::TlsPaths;
use clustermesh_process::dial;
use clustermesh_rpc::v1::EnrolResponse;
use serde::Serialize;

/// The agent's configuration.
pub const CONFIG_FILE: &str = "/etc/clustermesh/vm.toml";
/// The agent's folder: its state and its certificate.
pub const STATE_DIR: &str = "/var/lib/clustermesh/vm";

/// A configuration of the node agent. Settings that are missing here have their defaults.
#[derive(Serialize)]
struct Written<'a> {
    node: &'a str,
    cluster: &'a str,
    state_dir: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    underlay_devices: Option<[&'a str; 1]>,
    server: Server<'a>,
    machine: Machine<'a>,
}

#[derive(Serialize)]
struct Server<'a> {
    endpoints: &'a [String],
    #[serde(skip_serializing_if = "Option::is_none")]
    https_proxy: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    no_proxy: Option<String>,
    tls: Tls,
}

#[derive(Serialize)]
struct Tls {
    ca: PathBuf,
    cert: PathBuf,
    key: PathBuf,
}

#[derive(Serialize)]
struct Machine<'a> {
    namespace: &'a str,
    name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    tunnel_address: Option<Ipv4Addr>,
}

/// Settings for this machine's address. Both are empty if the agent finds the right address by itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Place {
    /// Address that is valid in the tunnel only.
    pub tunnel_address: Option<Ipv4Addr>,
    /// The device that leads to other nodes.
    pub device: Option<String>,
}

/// Files of the machine's certificate.
pub fn tls_files() -> TlsPaths {
    let file = |name| Path::new(STATE_DIR).join("tls").join(name);
    TlsPaths {
        ca: file("ca.crt"),
        cert: file("node.crt"),
        key: file("node.key"),
    }
}

/// An address that is valid in the tunnel only, from a range that no network uses (240.0.0.0/4). The server refuses one
/// that another machine has. Among 1,000 machines, the chance that this happens at all is 1 in 370.
pub fn tunnel_address(seed: &impl Hash) -> Ipv4Addr {
    let mut hasher = DefaultHasher::new();
    seed.hash(&mut hasher);
    let [first, rest @ ..] = hasher.finish().to_be_bytes();
    // 255 begins the broadcast address.
    let free = (240..255).filter(|octet| !POOL_OCTETS.contains(octet));
    let first = free.cycle().nth(first.into()).unwrap_or(240);
    Ipv4Addr::new(first, rest[0], rest[1], rest[2])
}

/// Dumps recognise a password only in a URL that has a scheme.
fn with_scheme(proxy: String) -> String {
    if proxy.contains("://") {
        proxy
    } else {
        format!("http://{proxy}")
    }
}

/// Makes the configuration from the server's answer. The cluster's settings for all machines cannot change this
/// machine's identity.
///
/// # Errors
/// Those settings are no TOML.
pub fn text(member: &EnrolResponse, place: &Place) -> anyhow::Result<String> {
    let TlsPaths { ca, cert, key } = tls_files();
    let (https_proxy, no_proxy) = dial::proxy()
        .map(|proxy| (with_scheme(proxy.url), proxy.exceptions))
        .unzip();
    let written = Written {
        node: &member.node,
        cluster: &member.cluster,
        state_dir: STATE_DIR,
        underlay_devices: place.device.as_deref().map(|device| [device]),
        server: Server {
            endpoints: &member.servers,
            https_proxy,
            no_proxy,
            tls: Tls { ca, cert, key },
        },
        machine: Machine {
            namespace: &member.namespace,
            name: &member.workload,
            tunnel_address: place.tunnel_address,
        },
    };
    let mut all: toml::Table = member
        .settings
        .parse()
        .context("enrolment.agent_settings of the server")?;
    all.extend(toml::Table::try_from(written).context("the configuration")?);
    toml::to_string(&all).context("the configuration")
}

#[cfg(test)]
mod tests {
    use clustermesh_node::agent;

    use super::*;

    #[test]
    fn the_agent_takes_the_configuration_that_is_written_for_it() {
        let member = EnrolResponse {
            node: "db-1".to_owned(),
            cluster: "c1".to_owned(),
            servers: vec!["https://192.0.2.1:2379".to_owned()],
            namespace: "shop".to_owned(),
            workload: "db-1".to_owned(),
            settings: "node = \"other\"\n[encryption]\nmode = \"all\"\n".to_owned(),
            ..EnrolResponse::default()
        };
        let tunnel = tunnel_address(&member.certificate);
        assert!((240..255).contains(&tunnel.octets()[0]), "{tunnel}");
        let place = Place {
            tunnel_address: Some(tunnel),
            device: Some("eth1".to_owned()),
        };
        let config = agent::parse_config(&text(&member, &place).unwrap()).unwrap();
        assert_eq!(config.underlay_devices, ["eth1"]);
        let machine = config.machine.unwrap();
        assert_eq!(machine.tunnel_address, Some(tunnel));
        assert_eq!(
            (machine.namespace.as_str(), machine.name.as_str()),
            ("shop", "db-1")
        );
        assert_eq!(config.server.endpoints, member.servers);
        assert_eq!(config.node, "db-1");
        assert!(config.encryption.is_on());
    }
}
