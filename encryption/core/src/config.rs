//! The configuration of a device: peers by key, prefixes by owner, and how changes affect them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;

use ipnetwork::IpNetwork;

use crate::allowed_ips::PREFIXES_MAX;
use crate::key::{PresharedKey, PrivateKey, PublicKey};

/// Peers that one device can have.
pub const PEERS_MAX: usize = 1 << 18;

/// One peer as it is wanted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerConfig {
    /// Its public key, which identifies it.
    pub public_key: PublicKey,
    /// A secret beside the key pairs.
    pub preshared_key: Option<PresharedKey>,
    /// Its endpoint, if known. It may change.
    pub endpoint: Option<SocketAddr>,
    /// Seconds between unconditional keepalives; `None`: never.
    pub persistent_keepalive_seconds: Option<u16>,
    /// Addresses that may come from this peer, and that go to it.
    pub allowed_ips: BTreeSet<IpNetwork>,
}

impl PeerConfig {
    /// A peer with nothing but its key.
    #[must_use]
    pub const fn new(public_key: PublicKey) -> Self {
        Self {
            public_key,
            preshared_key: None,
            endpoint: None,
            persistent_keepalive_seconds: None,
            allowed_ips: BTreeSet::new(),
        }
    }
}

/// The complete wanted configuration of a device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeviceConfig {
    /// Our key. Without one nothing is sent.
    pub private_key: Option<PrivateKey>,
    /// UDP port; 0: the kernel chooses.
    pub listen_port: u16,
    /// Mark of outgoing datagrams (`SO_MARK`); 0: none.
    pub fwmark: u32,
    /// Peers by key.
    pub peers: Vec<PeerConfig>,
}

/// A change of one peer. Fields with `None` stay as they are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerChange {
    /// The peer, which is added if it does not exist.
    pub public_key: PublicKey,
    /// Does nothing if the peer does not exist.
    pub update_only: bool,
    /// A new preshared key, or `Some(None)` to remove it.
    pub preshared_key: Option<Option<PresharedKey>>,
    /// A new endpoint.
    pub endpoint: Option<SocketAddr>,
    /// A new interval, seconds; 0 turns it off.
    pub persistent_keepalive_seconds: Option<u16>,
    /// Forget all prefixes first.
    pub replace_allowed_ips: bool,
    /// Prefixes to remove from this peer. Other peers keep theirs.
    pub remove_allowed_ips: Vec<IpNetwork>,
    /// Prefixes to add. They are taken from other peers that have them.
    pub add_allowed_ips: Vec<IpNetwork>,
}

impl PeerChange {
    /// A change without content. It does nothing, or adds a peer with only a key.
    #[must_use]
    pub const fn new(public_key: PublicKey) -> Self {
        Self {
            public_key,
            update_only: false,
            preshared_key: None,
            endpoint: None,
            persistent_keepalive_seconds: None,
            replace_allowed_ips: false,
            remove_allowed_ips: Vec::new(),
            add_allowed_ips: Vec::new(),
        }
    }
}

/// One step of a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Another private key, or none. All sessions end.
    PrivateKey(Option<PrivateKey>),
    /// Another UDP port.
    ListenPort(u16),
    /// Another mark.
    Fwmark(u32),
    /// Removes all peers.
    RemoveAllPeers,
    /// Removes a peer.
    RemovePeer(PublicKey),
    /// Adds or changes a peer.
    Peer(PeerChange),
}

/// Why a change is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// Too many peers.
    #[error("a device has at most {PEERS_MAX} peers")]
    TooManyPeers,
    /// Too many prefixes.
    #[error("a device has at most {PREFIXES_MAX} allowed IPs")]
    TooManyPrefixes,
}

/// A [`PeerConfig`] in less than half the memory, because a device may have tens of thousands. Most have one or two prefixes, and a
/// tree's smallest node has room for eleven.
#[derive(Clone, Debug)]
struct StoredPeer {
    preshared_key: Option<Box<PresharedKey>>,
    endpoint: Option<SocketAddr>,
    persistent_keepalive_seconds: Option<u16>,
    allowed_ips: Box<[IpNetwork]>,
}

impl StoredPeer {
    fn new(peer: PeerConfig) -> Self {
        Self {
            preshared_key: peer.preshared_key.map(Box::new),
            endpoint: peer.endpoint,
            persistent_keepalive_seconds: peer.persistent_keepalive_seconds,
            // Collecting into the box would allocate for four and shrink, which leaves a gap in the heap.
            allowed_ips: Vec::from_iter(peer.allowed_ips).as_slice().into(),
        }
    }

    fn config(&self, public_key: PublicKey) -> PeerConfig {
        PeerConfig {
            public_key,
            preshared_key: self.preshared_key.as_deref().cloned(),
            endpoint: self.endpoint,
            persistent_keepalive_seconds: self.persistent_keepalive_seconds,
            allowed_ips: self.allowed_ips.iter().copied().collect(),
        }
    }
}

/// The current configuration.
#[derive(Clone, Debug, Default)]
pub struct Config {
    private_key: Option<PrivateKey>,
    public_key: Option<PublicKey>,
    listen_port: u16,
    fwmark: u32,
    peers: BTreeMap<PublicKey, StoredPeer>,
    owners: HashMap<IpNetwork, PublicKey>,
}

impl Config {
    /// Our key.
    #[must_use]
    pub const fn private_key(&self) -> Option<&PrivateKey> {
        self.private_key.as_ref()
    }

    /// The requested UDP port.
    #[must_use]
    pub const fn listen_port(&self) -> u16 {
        self.listen_port
    }

    /// Mark of outgoing datagrams.
    #[must_use]
    pub const fn fwmark(&self) -> u32 {
        self.fwmark
    }

    /// A peer.
    #[must_use]
    pub fn peer(&self, key: &PublicKey) -> Option<PeerConfig> {
        self.peers.get(key).map(|peer| peer.config(*key))
    }

    /// All peers, by key.
    pub fn peers(&self) -> impl Iterator<Item = PeerConfig> + '_ {
        self.peers.iter().map(|(key, peer)| peer.config(*key))
    }

    /// Every prefix and its owner.
    pub fn prefixes(&self) -> impl Iterator<Item = (IpNetwork, PublicKey)> + '_ {
        self.owners.iter().map(|(prefix, owner)| (*prefix, *owner))
    }

    /// The complete configuration, for comparing it with the wanted one.
    #[must_use]
    pub fn to_device(&self) -> DeviceConfig {
        DeviceConfig {
            private_key: self.private_key.clone(),
            listen_port: self.listen_port,
            fwmark: self.fwmark,
            peers: self.peers().collect(),
        }
    }

    /// Applies one step.
    ///
    /// # Errors
    /// When a limit would be exceeded. Earlier parts of the same step stay applied.
    pub fn apply(&mut self, change: &Change) -> Result<(), ConfigError> {
        match change {
            Change::PrivateKey(key) => {
                self.private_key.clone_from(key);
                self.public_key = key.as_ref().map(PrivateKey::public);
                // A device is not its own peer. The kernel's device removes it too.
                if let Some(own) = self.public_key {
                    self.remove(&own);
                }
            }
            Change::ListenPort(port) => self.listen_port = *port,
            Change::Fwmark(mark) => self.fwmark = *mark,
            Change::RemoveAllPeers => {
                self.peers.clear();
                self.owners.clear();
            }
            Change::RemovePeer(key) => self.remove(key),
            Change::Peer(change) => return self.change_peer(change),
        }
        Ok(())
    }

    fn remove(&mut self, key: &PublicKey) {
        if let Some(peer) = self.peers.remove(key) {
            for prefix in &peer.allowed_ips {
                self.owners.remove(prefix);
            }
        }
    }

    fn change_peer(&mut self, change: &PeerChange) -> Result<(), ConfigError> {
        let key = change.public_key;
        let is_own = self.public_key == Some(key);
        let is_new = !self.peers.contains_key(&key);
        if is_own || (is_new && change.update_only) {
            return Ok(());
        }
        if is_new && self.peers.len() >= PEERS_MAX {
            return Err(ConfigError::TooManyPeers);
        }
        if self.owners.len() + change.add_allowed_ips.len() > PREFIXES_MAX {
            return Err(ConfigError::TooManyPrefixes);
        }
        let mut losers = BTreeSet::new();
        for prefix in &change.add_allowed_ips {
            let owner = self.owners.insert(*prefix, key);
            losers.extend(owner.filter(|owner| *owner != key));
        }
        for loser in losers {
            if let Some(other) = self.peers.get_mut(&loser) {
                let held = other.allowed_ips.iter().copied();
                let kept = held.filter(|prefix| self.owners.get(prefix) == Some(&loser));
                other.allowed_ips = kept.collect();
            }
        }
        let mut peer = self.peer(&key).unwrap_or_else(|| PeerConfig::new(key));
        if let Some(preshared_key) = &change.preshared_key {
            peer.preshared_key.clone_from(preshared_key);
        }
        if change.endpoint.is_some() {
            peer.endpoint = change.endpoint;
        }
        if let Some(seconds) = change.persistent_keepalive_seconds {
            peer.persistent_keepalive_seconds = (seconds > 0).then_some(seconds);
        }
        let gone: Vec<IpNetwork> = if change.replace_allowed_ips {
            peer.allowed_ips.iter().copied().collect()
        } else {
            change.remove_allowed_ips.clone()
        };
        for prefix in gone {
            let stays = change.add_allowed_ips.contains(&prefix);
            if peer.allowed_ips.remove(&prefix) && !stays {
                self.owners.remove(&prefix);
            }
        }
        peer.allowed_ips.extend(&change.add_allowed_ips);
        self.peers.insert(key, StoredPeer::new(peer));
        Ok(())
    }
}

/// The prefix without host bits, so that equal prefixes compare equal.
#[must_use]
pub fn canonical(prefix: IpNetwork) -> IpNetwork {
    IpNetwork::new(prefix.network(), prefix.prefix()).unwrap_or(prefix)
}
