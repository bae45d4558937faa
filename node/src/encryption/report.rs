//! Facts about encryption for the local API and the metrics.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime};

use clustermesh_conditions::{Condition, node_state};
use clustermesh_ebpf::Maps;
use clustermesh_ebpf::abi::SentValue;
use clustermesh_encryption::{Backend, DeviceStatus};
use clustermesh_encryption_core::control::PeerStatus;
use clustermesh_encryption_core::key::PublicKey;
use clustermesh_node_core::encryption::census::Census;
use clustermesh_node_core::{
    KeylessNode, Protection, WireguardNodes, WireguardPeer, WireguardState,
};
use clustermesh_process::clock::since_epoch;
use clustermesh_relay::forwarder::feed::Chosen;
use clustermesh_rpc::v1::{
    EncryptionReport, EncryptionStatusResponse, PathReport, WireguardDevice, WireguardPeerStatus,
};

use super::handshakes::Handshakes;
use super::metrics::DeviceMetrics;
use super::peers::has_session;
use crate::base::config::encryption::Encryption as Settings;
use crate::base::metrics::{Gauges, labels};

/// Devices renew sessions every two minutes while there is traffic. A session older than this has ended
/// (`REJECT_AFTER_TIME` of the protocol).
const SESSION_SECONDS_MAX: u64 = 180;

/// Time after which a missing handshake is reported. A reachable peer answers sooner, because it is asked every five
/// seconds.
const HANDSHAKE_WAIT: Duration = Duration::from_secs(30);

/// Devices, peers and nodes without a key. In a large mesh it has only the peers with recent traffic, and those that may use a relay.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// State of the devices as the model gets it.
    pub state: WireguardState,
    pub devices: Vec<DeviceReport>,
    /// The nodes of the records are known.
    pub is_listed: bool,
    /// Peers with `relay`, and the working paths to their nodes.
    pub relayed: Vec<String>,
    pub paths: HashMap<PublicKey, Chosen>,
    pub lacks_forwarder: bool,
    /// Round trips to clusters by the health probes, milliseconds.
    pub round_trips: BTreeMap<Box<str>, u64>,
    /// Of all other nodes.
    pub census: Census,
    handshakes: Handshakes,
    pub peers: Vec<WireguardPeer>,
    without_key: Vec<KeylessNode>,
    /// Bytes sent to nodes, by their index.
    sent: HashMap<u32, SentValue>,
}

/// One device.
#[derive(Clone, Debug)]
pub struct DeviceReport {
    pub name: String,
    /// The program that runs it: the kernel or a process of ours.
    pub backend: Backend,
    /// Epoch of its key.
    pub epoch: u32,
    /// Its own status report.
    pub status: DeviceStatus,
}

/// A device of another node, as the choice between direct path and relay needs it.
#[derive(Clone, Debug)]
pub struct RelayablePeer {
    pub cluster: Box<str>,
    pub node: Box<str>,
    pub key: PublicKey,
    /// UDP port of its device.
    pub port: u16,
    /// Epoch of this node's device for it.
    pub own_epoch: u32,
    /// Address at which it may be reached directly; `None` = only its own datagrams show where it is.
    pub direct: Option<SocketAddr>,
    /// See [`WireguardPeer::is_relayed`].
    pub is_relayed: bool,
    /// State of this node's device.
    pub status: PeerStatus,
}

fn protection_name(protection: Protection) -> &'static str {
    match protection {
        Protection::Clear => "clear",
        Protection::Withheld => "withheld",
        Protection::Encrypted { .. } => "encrypted",
    }
}

impl Report {
    /// Sets the facts from the devices.
    pub fn set_devices(&mut self, state: WireguardState, devices: Vec<DeviceReport>) {
        let peers = devices.iter().flat_map(|device| &device.status.peers);
        let wall = since_epoch(SystemTime::now());
        self.handshakes.note(peers, wall, Instant::now());
        self.state = state;
        self.devices = devices;
    }

    /// Sets the facts from the records.
    pub fn set_nodes(&mut self, nodes: WireguardNodes) {
        (self.peers, self.without_key, self.is_listed) = (nodes.peers, nodes.keyless, true);
    }

    /// Returns the indexes of all other nodes.
    pub fn node_indexes(&self) -> Vec<u32> {
        self.nodes().into_keys().collect()
    }

    /// Reads the kernel's counters of bytes sent to each node.
    pub fn read_sent(&mut self, maps: &Maps) -> Result<(), clustermesh_ebpf::Error> {
        let sent = self
            .node_indexes()
            .into_iter()
            .map(|index| maps.sent_to(index).map(|sent| (index, sent)));
        self.sent = sent.collect::<Result<_, _>>()?;
        Ok(())
    }

    /// Notes a new endpoint, because a large mesh does not read idle peers again.
    pub fn set_endpoint(&mut self, key: &PublicKey, endpoint: SocketAddr) {
        let mut peers = self
            .devices
            .iter_mut()
            .flat_map(|device| &mut device.status.peers);
        if let Some((_, status)) = peers.find(|(held, _)| held == key) {
            status.endpoint = Some(endpoint);
        }
    }

    fn sent_to(&self, node_index: u32) -> SentValue {
        self.sent.get(&node_index).copied().unwrap_or_default()
    }

    fn statuses(&self) -> HashMap<PublicKey, (&DeviceReport, PeerStatus)> {
        self.devices
            .iter()
            .flat_map(|device| {
                let peers = device.status.peers.iter();
                peers.map(move |(key, status)| (*key, (device, *status)))
            })
            .collect()
    }

    /// Returns the devices of all other nodes that this node's devices know.
    pub fn relayable_peers(&self) -> Vec<RelayablePeer> {
        let statuses = self.statuses();
        let known = self.peers.iter().filter_map(|peer| {
            let key = PublicKey(peer.key.key);
            let (device, status) = statuses.get(&key)?;
            Some(RelayablePeer {
                cluster: peer.cluster.clone(),
                node: peer.node.clone(),
                key,
                port: peer.key.port,
                own_epoch: device.epoch,
                direct: (!peer.dials_in).then(|| super::peers::endpoint(peer)),
                is_relayed: peer.is_relayed,
                status: *status,
            })
        });
        known.collect()
    }

    /// Returns how long the first handshake under this key has been awaited; `None` if it is not.
    pub fn awaited(&self, key: &PublicKey, now: Instant) -> Option<Duration> {
        self.handshakes.awaited(key, now)
    }

    /// Returns the nodes, sorted, to which encrypted packets were sent for a while and that never shook hands.
    pub fn unanswered(&self, now: Instant) -> Vec<String> {
        let mut nodes: BTreeMap<(&str, &str), bool> = BTreeMap::new();
        // A device dials these at a former endpoint of their NAT, where silence shows no fault.
        let behind_nat = self.peers_behind_nat().into_iter();
        let unheard: HashSet<_> = behind_nat
            .filter(|(_, _, status)| {
                status.rx_bytes == 0 && !status.endpoint.as_ref().is_some_and(is_relayed)
            })
            .map(|(peer, ..)| peer.key.key)
            .collect();
        for peer in &self.peers {
            let key = PublicKey(peer.key.key);
            let waited = self.awaited(&key, now).unwrap_or_default();
            let is_encrypted = matches!(peer.protection, Protection::Encrypted { .. });
            let is_unanswered =
                is_encrypted && waited >= HANDSHAKE_WAIT && !unheard.contains(&key.0);
            // While keys change, a handshake under one of two keys is enough.
            *nodes.entry((&peer.cluster, &peer.node)).or_insert(true) &= is_unanswered;
        }
        let unanswered = nodes
            .into_iter()
            .filter(|(_, is_unanswered)| *is_unanswered);
        unanswered
            .map(|((cluster, node), _)| format!("{cluster}/{node}"))
            .collect()
    }

    /// The peers that dial in, each with the place of its device and its status there.
    pub fn peers_behind_nat(&self) -> Vec<(&WireguardPeer, usize, &PeerStatus)> {
        let behind_nat = self.peers.iter().filter(|peer| peer.dials_in);
        let behind_nat: HashMap<_, _> = behind_nat.map(|peer| (peer.key.key, peer)).collect();
        let mut found = Vec::new();
        for (place, device) in self.devices.iter().enumerate() {
            let peers = device.status.peers.iter();
            found.extend(
                peers.filter_map(|(key, status)| Some((*behind_nat.get(&key.0)?, place, status))),
            );
        }
        found
    }

    /// Formats the report for the local API.
    pub fn to_message(&self, settings: &Settings) -> EncryptionStatusResponse {
        let (statuses, now) = (self.statuses(), Instant::now());
        let with_key = self.peers.iter().map(|peer| {
            let key = PublicKey(peer.key.key);
            let found = statuses.get(&key);
            let status = found.map(|(_, status)| *status).unwrap_or_default();
            let age = self.handshakes.age(&key, now);
            let device = found.map(|(device, _)| device.name.clone());
            let endpoint = match status.endpoint {
                Some(heard) => heard.to_string(),
                // The address is unknown until the peer has been heard.
                None if peer.dials_in => String::new(),
                None => super::peers::endpoint(peer).to_string(),
            };
            let (path, round_trip_micros) = self.path_to(peer, &status).unwrap_or_default();
            let sent = self.sent_to(peer.node_index);
            WireguardPeerStatus {
                cluster: peer.cluster.to_string(),
                node: peer.node.to_string(),
                public_key: key.to_string(),
                epoch: peer.key.epoch,
                endpoint,
                path: path.to_owned(),
                round_trip_micros,
                allowed_ips: peer.allowed_ips.iter().map(ToString::to_string).collect(),
                device: device.unwrap_or_default(),
                last_handshake_age_seconds: age.map(|age| age.as_secs()),
                received_bytes: status.rx_bytes,
                sent_bytes: status.tx_bytes,
                traffic: protection_name(peer.protection).to_owned(),
                session: session_name(found.is_some(), age).to_owned(),
                encrypted_bytes: sent.encrypted_bytes,
                clear_bytes: sent.clear_bytes,
            }
        });
        let without = self.without_key.iter().map(|node| {
            let sent = self.sent_to(node.node_index);
            WireguardPeerStatus {
                cluster: node.cluster.to_string(),
                node: node.node.to_string(),
                traffic: protection_name(node.protection).to_owned(),
                session: "no-key".to_owned(),
                encrypted_bytes: sent.encrypted_bytes,
                clear_bytes: sent.clear_bytes,
                ..Default::default()
            }
        });
        EncryptionStatusResponse {
            mode: settings.mode.name().to_owned(),
            strict: settings.strict,
            nodes: settings.nodes,
            clusters: settings
                .for_model()
                .clusters
                .into_iter()
                .map(|(name, on)| (name.into(), on))
                .collect(),
            devices: self
                .devices
                .iter()
                .map(|device| WireguardDevice {
                    name: device.name.clone(),
                    backend: device.backend.name().to_owned(),
                    public_key: device
                        .status
                        .public_key
                        .map(|key| key.to_string())
                        .unwrap_or_default(),
                    port: device.status.listen_port.into(),
                    epoch: device.epoch,
                    counters: device.status.counters.iter().cloned().collect(),
                })
                .collect(),
            peers: with_key.chain(without).collect(),
            ..Default::default()
        }
    }

    /// Returns every other node once: its index, cluster and name, and how packets to it travel.
    fn nodes(&self) -> BTreeMap<u32, (&str, &str, Protection)> {
        let with_key = self.peers.iter().map(|peer| {
            (
                peer.node_index,
                (&*peer.cluster, &*peer.node, peer.protection),
            )
        });
        let without = self.without_key.iter().map(|node| {
            (
                node.node_index,
                (&*node.cluster, &*node.node, node.protection),
            )
        });
        with_key.chain(without).collect()
    }

    /// One condition for each cluster to whose nodes packets are withheld. A large mesh only counts those nodes, and gets one for all.
    pub fn withheld(&self, own_cluster: &str) -> Vec<Condition> {
        let Some(all) = node_state::withheld(self.census.withheld) else {
            return Vec::new();
        };
        let mut counts = BTreeMap::<&str, u32>::new();
        for (cluster, _, protection) in self.nodes().into_values() {
            *counts.entry(cluster).or_default() +=
                u32::from(matches!(protection, Protection::Withheld));
        }
        if counts.values().sum::<u32>() != self.census.withheld {
            return vec![all];
        }
        let raise = |(cluster, count): (&str, u32)| {
            let object = (cluster != own_cluster).then(|| format!("peer {cluster}"));
            Some(Condition {
                object: object.unwrap_or_default(),
                ..node_state::withheld(count)?
            })
        };
        counts.into_iter().filter_map(raise).collect()
    }

    /// Returns the kind of path and its round trip in microseconds. Without `relay`, that is the median of the node's cluster.
    fn path_to(&self, peer: &WireguardPeer, status: &PeerStatus) -> Option<(&str, u32)> {
        if peer.is_relayed || self.relayed.iter().any(|name| **name == *peer.cluster) {
            let chosen = self.paths.get(&PublicKey(peer.key.key));
            let chosen =
                chosen.filter(|chosen| !self.lacks_forwarder && !chosen.kind.is_empty())?;
            return Some((chosen.kind.as_str(), chosen.round_trip_micros));
        }
        status.last_handshake?;
        if is_relayed(&status.endpoint?) {
            // An idle peer waits at the forwarder, whatever its path will be.
            return has_session(status, since_epoch(SystemTime::now())).then_some(("relay-tcp", 0));
        }
        let micros = self
            .round_trips
            .get(&peer.cluster)
            .map_or(0, |ms| (*ms).max(1) * 1_000);
        Some(("direct", micros.try_into().unwrap_or(u32::MAX)))
    }

    /// Counts the nodes by their paths. In the cluster `own`, only relayed ones count.
    fn path_reports(&self, own: &str) -> Vec<PathReport> {
        let statuses = self.statuses();
        // A node has two keys during a rotation.
        let mut nodes = BTreeMap::new();
        for peer in &self.peers {
            if let Protection::Encrypted { .. } = peer.protection
                && let Some((_, status)) = statuses.get(&PublicKey(peer.key.key))
                && let Some(path) = self.path_to(peer, status)
                && (*peer.cluster != *own || path.0 != "direct")
            {
                nodes.insert(peer.node_index, (&*peer.cluster, path));
            }
        }
        let mut reports = BTreeMap::new();
        for (cluster, (path, micros)) in nodes.into_values() {
            let report = reports
                .entry((cluster, path))
                .or_insert_with(|| PathReport {
                    cluster: cluster.to_owned(),
                    path: path.to_owned(),
                    ..PathReport::default()
                });
            report.nodes += 1;
            report.round_trip_micros = report.round_trip_micros.max(micros);
        }
        reports.into_values().collect()
    }

    /// Counts the devices of other nodes to which this node sends through a relay.
    pub fn relayed_devices(&self) -> usize {
        let peers = self.devices.iter().flat_map(|device| &device.status.peers);
        let now = since_epoch(SystemTime::now());
        let is_unsearched =
            |key: &PublicKey| self.paths.get(key).is_some_and(|path| path.kind.is_empty());
        peers
            .filter(|(key, status)| has_session(status, now) || !is_unsearched(key))
            .filter_map(|(_, status)| status.endpoint)
            .filter(is_relayed)
            .count()
    }

    /// Formats the summary for the server.
    pub fn summary(&self, own_cluster: &str) -> EncryptionReport {
        let backend = self.devices.first().map(|device| device.backend.name());
        EncryptionReport {
            backend: backend.unwrap_or_default().to_owned(),
            encrypted: self.census.encrypted,
            clear: self.census.clear,
            withheld: self.census.withheld,
            paths: self.path_reports(own_cluster),
        }
    }

    /// Updates the metrics.
    pub fn publish(&self, metrics: &DeviceMetrics, is_small: bool) {
        let (statuses, now) = (self.statuses(), Instant::now());
        let set = |family: &Gauges, of: &[(&str, &str)], number: u64| {
            let number = i64::try_from(number).unwrap_or(i64::MAX);
            family.get_or_create(&labels(of)).set(number);
        };
        let nodes = self.nodes();
        // `clustermesh encryption status` has the figures of each node in any mesh.
        if !is_small {
            metrics.clear_peers();
        }
        for peer in self.peers.iter().take_while(|_| is_small) {
            let key = PublicKey(peer.key.key);
            let Some((_, status)) = statuses.get(&key) else {
                continue;
            };
            let (cluster, node, epoch) = (&*peer.cluster, &*peer.node, peer.key.epoch.to_string());
            let of = [("cluster", cluster), ("node", node), ("epoch", &epoch)];
            let age = self.handshakes.age(&key, now);
            let age = age.map_or(-1, |age| i64::try_from(age.as_secs()).unwrap_or(i64::MAX));
            let ages = &metrics.peer_last_handshake_seconds;
            ages.get_or_create(&labels(&of)).set(age);
            for (family, number) in [
                (&metrics.peer_received_bytes, Some(status.rx_bytes)),
                (&metrics.peer_sent_bytes, Some(status.tx_bytes)),
                (&metrics.peer_handshakes, status.handshakes),
                (&metrics.peer_errors, status.errors),
            ] {
                if let Some(number) = number {
                    set(family, &of, number);
                }
            }
        }
        for (index, (cluster, node, _)) in nodes.into_iter().take_while(|_| is_small) {
            let sent = self.sent_to(index);
            let of = |traffic| [("cluster", cluster), ("node", node), ("traffic", traffic)];
            set(
                &metrics.node_sent_bytes,
                &of("encrypted"),
                sent.encrypted_bytes,
            );
            set(&metrics.node_sent_bytes, &of("clear"), sent.clear_bytes);
        }
        for (name, count) in [
            ("clear", self.census.clear),
            ("withheld", self.census.withheld),
            ("encrypted", self.census.encrypted),
        ] {
            set(&metrics.nodes, &[("traffic", name)], count.into());
        }
        for device in &self.devices {
            for (name, number) in &device.status.counters {
                let of = [("device", device.name.as_str()), ("event", name)];
                set(&metrics.device_events, &of, *number);
            }
        }
    }
}

/// Returns whether a device with this endpoint sends through a relay.
pub fn is_relayed(endpoint: &SocketAddr) -> bool {
    endpoint.ip().to_canonical().is_loopback()
}

/// Returns the name of the session's state.
fn session_name(is_programmed: bool, age: Option<Duration>) -> &'static str {
    match age {
        _ if !is_programmed => "not-programmed",
        None => "no-handshake",
        Some(age) if age.as_secs() > SESSION_SECONDS_MAX => "idle",
        Some(_) => "established",
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clustermesh_node_core::records::NodeKey;

    use super::*;

    #[test]
    fn a_node_that_is_sent_to_and_never_shook_hands_is_named_after_a_while() {
        let peer = |node: &str, key: u8, protection| WireguardPeer {
            cluster: "b".into(),
            node: node.into(),
            key: NodeKey {
                epoch: key.into(),
                key: [key; 32],
                port: 51_871,
                device_id: 0,
            },
            endpoint: [192, 0, 2, key].into(),
            dials_in: key == 6,
            is_held_open: false,
            is_relayed: false,
            allowed_ips: BTreeSet::new(),
            protection,
            node_index: key.into(),
        };
        let encrypted = Protection::Encrypted { ifindex: 7 };
        // n1 never answers, n2 answers under one of two keys, n3 gets no packets, and n4 gets them in clear.
        // n5 is behind NAT, and was never heard.
        let peers = [
            peer("n1", 1, encrypted),
            peer("n2", 2, encrypted),
            peer("n2", 3, encrypted),
            peer("n3", 4, encrypted),
            peer("n4", 5, Protection::Clear),
            peer("n5", 6, encrypted),
        ];
        let status = |key: u8| PeerStatus {
            tx_bytes: if key == 4 { 0 } else { 148 },
            last_handshake: (key == 2).then_some(Duration::from_secs(1)),
            ..PeerStatus::default()
        };
        let device = DeviceReport {
            name: "cm_wg0".to_owned(),
            backend: Backend::Userspace,
            epoch: 0,
            status: DeviceStatus {
                peers: (1..=6)
                    .map(|key| (PublicKey([key; 32]), status(key)))
                    .collect(),
                ..DeviceStatus::default()
            },
        };
        let mut report = Report::default();
        report.set_nodes(WireguardNodes {
            peers: peers.to_vec(),
            keyless: Vec::new(),
        });
        report.set_devices(WireguardState::default(), vec![device]);
        let now = Instant::now();
        assert_eq!(report.unanswered(now), Vec::<String>::new());
        assert_eq!(report.unanswered(now + HANDSHAKE_WAIT), ["b/n1"]);
    }
}
