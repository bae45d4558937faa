//! Settings of the node's DNS resolver.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, bail};
use clustermesh_api::names::check_dns_subdomain;
use clustermesh_node_core::dns::MESH_DOMAIN;
use serde::{Deserialize, Serialize};

use crate::base::config::section::Section;

/// Port of DNS.
pub const PORT_DEFAULT: u16 = 53;
/// Port of the stand-by resolver. Whoever answers there gets the pods' queries, so it is one that only root may take.
const STANDBY_PORT_DEFAULT: u16 = 153;
/// Largest number of upstream resolvers.
const UPSTREAMS_MAX: usize = 8;

/// All settings.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Dns {
    /// Whether names are answered at all.
    pub enabled: bool,
    /// UDP and TCP port on the router addresses.
    pub port: u16,
    /// The same for `clustermesh-node resolver`, which answers while the agent is down.
    pub standby_port: u16,
    /// Resolvers for names outside the mesh; empty = those of the machine's `resolv.conf`.
    pub upstreams: Vec<Upstream>,
    /// On a VM, the domain in which its cluster's Services have names too; empty = none.
    pub cluster_domain: String,
}

impl Default for Dns {
    fn default() -> Self {
        Self {
            enabled: true,
            port: PORT_DEFAULT,
            standby_port: STANDBY_PORT_DEFAULT,
            upstreams: Vec::new(),
            cluster_domain: "cluster.local".to_owned(),
        }
    }
}

/// An address, with or without port.
#[derive(Clone, Copy, Debug, Deserialize, Serialize, PartialEq, Eq)]
#[serde(untagged)]
pub enum Upstream {
    /// At another port.
    WithPort(SocketAddr),
    /// At the port of DNS.
    Address(IpAddr),
}

impl Upstream {
    /// Returns the address and port of the resolver.
    #[must_use]
    pub fn address(self) -> SocketAddr {
        match self {
            Self::WithPort(address) => address,
            Self::Address(address) => SocketAddr::new(address, PORT_DEFAULT),
        }
    }
}

impl Section for Dns {
    const NAME: &str = "dns";
    const HELP: &str = r#"  [dns]                        # DNS for services of every cluster, for pods and this machine; see docs/guides/dns.md
  enabled = true               # false: the agent runs no resolver
  port = 53                    # UDP and TCP, on the node's router addresses
  standby_port = 153           # the same for `clustermesh-node resolver`, which answers while the agent is down
  upstreams = []               # resolvers for all other names; none: those of /etc/resolv.conf
  cluster_domain = "cluster.local" # on a VM, NAME.NAMESPACE.svc in this domain resolves too; "" = the host keeps the whole domain"#;

    fn check(&self) -> anyhow::Result<()> {
        if self.port == 0 {
            bail!("dns.port is 0: pods must know the port, and resolvers in programs know only 53");
        }
        if self.standby_port == 0 {
            bail!("dns.standby_port is 0: the agent must know where the standby resolver listens");
        }
        if self.upstreams.len() > UPSTREAMS_MAX {
            bail!("dns.upstreams has more than {UPSTREAMS_MAX} resolvers");
        }
        if !self.cluster_domain.is_empty() {
            check_dns_subdomain(&self.cluster_domain).context("dns.cluster_domain")?;
        }
        if self.cluster_domain == MESH_DOMAIN {
            bail!(
                "dns.cluster_domain is {MESH_DOMAIN}, which holds the global Services: name the cluster's own domain"
            );
        }
        Ok(())
    }
}
