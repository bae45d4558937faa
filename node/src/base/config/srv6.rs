//! `[srv6]`: the settings of `routing = "srv6"`.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use anyhow::ensure;
use clustermesh_api::srv6::{BLOCK_BITS, is_block};
use clustermesh_node_core::srv6::{BLOCK_DEFAULT, is_foreign_sid};
use ipnetwork::{IpNetwork, Ipv6Network};
use serde::{Deserialize, Serialize};

use super::{Config, Routing};

/// Limit of `routes`, of `routers`, and of `except`.
const PREFIXES_MAX: usize = 1_024;

/// Settings of SRv6.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Srv6 {
    /// The prefix of all nodes' locators.
    pub block: Ipv6Network,
    /// The source addresses of foreign routers that may send to this node's SIDs.
    pub routers: Vec<Ipv6Network>,
    /// Destinations that pods reach by the host's routes, whatever routes have a SID.
    pub except: Vec<IpNetwork>,
    /// The SIDs of foreign routers, by the prefixes behind them.
    pub routes: BTreeMap<IpNetwork, Ipv6Addr>,
}

impl Default for Srv6 {
    fn default() -> Self {
        Self {
            block: BLOCK_DEFAULT,
            routers: Vec::new(),
            except: Vec::new(),
            routes: BTreeMap::new(),
        }
    }
}

impl Config {
    /// Returns the block, if this node has SRv6.
    #[must_use]
    pub fn srv6_block(&self) -> Option<Ipv6Network> {
        (self.routing == Routing::Srv6).then_some(self.srv6.block)
    }
}

pub(super) fn check(config: &Config) -> anyhow::Result<()> {
    let Srv6 {
        block,
        routers,
        except,
        routes,
    } = &config.srv6;
    if config.routing != Routing::Srv6 {
        ensure!(
            routers.is_empty() && routes.is_empty(),
            "srv6.routers and srv6.routes need routing = \"srv6\""
        );
        return Ok(());
    }
    ensure!(
        is_block(*block),
        "srv6.block is {block}: name a routable IPv6 prefix of {BLOCK_BITS} bits, such as {BLOCK_DEFAULT}"
    );
    ensure!(
        routers.len().max(routes.len()).max(except.len()) <= PREFIXES_MAX,
        "srv6.routers, srv6.routes or srv6.except has more than {PREFIXES_MAX} prefixes"
    );
    ensure!(
        routes.is_empty() || !routers.is_empty(),
        "srv6.routes needs srv6.routers: list the addresses from which those routers send, or their replies are dropped"
    );
    for (to, sid) in routes {
        ensure!(
            is_foreign_sid(*sid, *block),
            "srv6.routes: {to} has the SID {sid}; name a routable address outside srv6.block"
        );
    }
    Ok(())
}
