//! A NAT in front of a node of the lab. The node has a private address, and only connections that it opens itself pass.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::Lab;
use super::host::{command_in, ip_batch, patience, run};
use super::node::Node;

/// The node's address. There is no route to it from outside.
pub const PRIVATE_ADDRESS: &str = "192.168.77.2";
/// The NAT's address on the node's side.
const GATEWAY: &str = "192.168.77.1";
/// Time limit for the node's new link.
const LINK_SECONDS_MAX: u64 = crate::wait::WAIT_SECONDS_MAX;

/// How WireGuard's datagrams pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ports {
    /// Their ports stay the same, as behind most NATs at home.
    Kept,
    /// Their ports change, as behind those of providers.
    Changed,
    /// No datagram passes, only TCP 443, as in the networks of many companies.
    Closed,
}

impl Ports {
    /// Rules of the NAT. It drops all packets from outside that nobody has asked for, even those to itself.
    fn rules(self) -> String {
        let changed = match self {
            Self::Kept | Self::Closed => "",
            Self::Changed => "oifname wan0 udp sport 51871-51872 masquerade to :40000-40999",
        };
        let closed = match self {
            Self::Kept | Self::Changed => "",
            Self::Closed => "iifname lan0 tcp dport 443 accept; iifname lan0 drop",
        };
        format!(
            "table ip translation {{
    chain out {{
        type nat hook postrouting priority srcnat
        {changed}
        oifname wan0 masquerade
    }}
    chain through {{
        type filter hook forward priority filter; policy drop;
        {closed}
        iifname lan0 accept
        ct state established,related accept
    }}
    chain own {{
        type filter hook input priority filter; policy accept;
        iifname wan0 ct state new drop
    }}
}}"
        )
    }
}

/// A NAT. It is removed with the lab.
#[derive(Debug)]
pub struct Nat {
    netns: String,
    /// First three parts of its outside address. The cluster's router has the same.
    network: String,
}

impl Nat {
    /// Puts a NAT between a node that runs no agent and its cluster. The NAT gets the node's address as its outside
    /// one.
    ///
    /// # Errors
    /// When a command fails.
    pub async fn before(lab: &Lab, node: &Node, ports: Ports) -> Result<Self> {
        let netns = format!("{}-{}-{}-nat", lab.prefix(), node.cluster(), node.name());
        let (outside, _) = node.underlay_addresses();
        let (network, host) = outside.rsplit_once('.').context("address of the node")?;
        ip_batch(None, &format!("netns add {netns}\n")).await?;
        let handed_over = format!("link set eth0 netns {netns}\n");
        ip_batch(Some(node.netns()), &handed_over).await?;
        let inside = format!(
            "link set lo up\nlink set eth0 name wan0\nlink add lan0 type veth peer name eth0 netns {}\n\
             address add {GATEWAY}/24 dev lan0\nlink set lan0 up\n",
            node.netns()
        );
        ip_batch(Some(&netns), &inside).await?;
        let of_node = format!(
            "address add {PRIVATE_ADDRESS}/24 dev eth0\nlink set eth0 up\nroute add default via {GATEWAY}\n"
        );
        ip_batch(Some(node.netns()), &of_node).await?;
        let mut forward = command_in(&netns, None, Path::new("sysctl"));
        run(forward.args(["-qw", "net.ipv4.ip_forward=1"])).await?;
        let mut nft = command_in(&netns, None, Path::new("nft"));
        run(nft.arg(ports.rules())).await?;
        let nat = Self {
            netns,
            network: network.to_owned(),
        };
        nat.move_to(host).await?;
        until_link_is_ready(node).await?;
        Ok(nat)
    }

    /// Lets datagrams pass from now on, with their ports. Existing translations stay.
    ///
    /// # Errors
    /// When a command fails.
    pub async fn open(&self) -> Result<()> {
        let rules = format!("delete table ip translation\n{}", Ports::Kept.rules());
        let mut nft = command_in(&self.netns, None, Path::new("nft"));
        run(nft.arg(rules)).await?;
        Ok(())
    }

    /// Gives the node behind it another private address, as when it moves to another network.
    ///
    /// # Errors
    /// When a command fails.
    pub async fn move_node(&self, node: &Node, address: &str) -> Result<()> {
        let lines = format!(
            "address flush dev eth0\naddress add {address}/24 dev eth0\nroute add default via {GATEWAY}\n"
        );
        ip_batch(Some(node.netns()), &lines).await
    }

    /// Gives the NAT an outside address with this last part. Existing translations are forgotten, as when a provider
    /// changes a customer's address.
    ///
    /// # Errors
    /// When a command fails.
    pub async fn move_to(&self, host: &str) -> Result<()> {
        let network = &self.network;
        let lines = format!(
            "link set wan0 down\naddress flush dev wan0\naddress add {network}.{host}/24 dev wan0\nlink set wan0 up\n\
             route add default via {network}.1\n"
        );
        ip_batch(Some(&self.netns), &lines).await
    }
}

/// Waits until the kernel has given the node's new link its link-local address. It does so after the link has a carrier.
async fn until_link_is_ready(node: &Node) -> Result<()> {
    let begun = Instant::now();
    loop {
        let mut show = command_in(node.netns(), None, Path::new("ip"));
        show.args(["-6", "-o", "address", "show", "dev", "eth0"]);
        let shown = run(show.args(["scope", "link", "-tentative"])).await?;
        if !shown.stdout.is_empty() {
            return Ok(());
        }
        let is_late = begun.elapsed() > patience(LINK_SECONDS_MAX);
        ensure!(!is_late, "the link of {} has no carrier", node.name());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
