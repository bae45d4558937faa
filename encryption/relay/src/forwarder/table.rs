//! The devices of peers' nodes, and what happens to each datagram from and to them.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use clustermesh_process::clock::since_epoch;
use clustermesh_relay_core::chooser::{Chooser, Link, NARROW_BYTES, Path, Size};
use clustermesh_relay_core::frame::Frame;
use clustermesh_relay_core::probe::{Probe, Sender, sender_of};
use clustermesh_relay_core::shape::Shape;
use clustermesh_relay_core::wire::runs;
use clustermesh_rpc::v1::RelayDatagram;
use tokio::sync::{Notify, mpsc};

use super::feed::{ALIAS_MASK, ALIASES, Chosen, Counts, Device, Event};
use super::network::Network;
use crate::udp::{Batch, Flow, Socket};

/// Probes to idle devices in one tick. It spreads the first search in a large mesh.
const IDLE_PROBES_MAX: usize = 64;
/// Interval of reports that change no path.
const REPORT_EVERY: Duration = Duration::from_secs(1);
const BINDINGS_EVERY: Duration = Duration::from_secs(10);

/// Cluster, node and port of a device.
type Name = (String, String, u32);

struct Remote {
    key: String,
    device: Device,
    chooser: Chooser,
    /// Its public endpoint by its own word, and by the source of its last probe.
    claimed: Option<SocketAddr>,
    observed: Option<SocketAddr>,
    /// The times of the probes that have set those two, by its clock. Replays change neither.
    stamps: [Duration; 2],
    /// `None` until this agent has had a report.
    reported: Option<Option<(Path, Duration)>>,
    is_filtered: bool,
}

impl Remote {
    /// Ends the table's sleep if this device now needs probes.
    fn ring(&self, alarm: &mut Option<Arc<Notify>>, now: Duration) {
        if let Some(alarm) = alarm.take_if(|_| !self.chooser.is_asleep(now)) {
            alarm.notify_one();
        }
    }

    fn path_to(&self, address: SocketAddr) -> Path {
        if self.device.direct == Some(address) {
            Path::Direct(address)
        } else {
            Path::Public(address)
        }
    }

    fn renew_paths(&mut self, network: &Network, now: Duration) {
        // A replayed probe from elsewhere must not displace the endpoint in use.
        let used = self.chooser.working().and_then(|(path, _)| path.address());
        let addresses = [self.device.direct, self.claimed, self.observed, used];
        let mut paths = network.paths_to(&self.device);
        paths.extend(addresses.into_iter().flatten().map(|to| self.path_to(to)));
        self.chooser.set_paths(&paths, now);
    }

    fn probe(
        &self,
        network: &mut Network,
        path: Path,
        shape: Shape,
        is_pong: bool,
        sent: Duration,
        bytes: usize,
    ) {
        let probe = Probe {
            is_pong,
            sent,
            public: network.public_for(&self.device),
        };
        let datagram = shape.wrap(is_pong, bytes, |bytes| self.device.keys.seal(probe, bytes));
        network.send(&self.device, path, &datagram, datagram.len());
    }

    fn take_probe(&mut self, network: &mut Network, path: Path, datagram: &[u8], now: Duration) {
        let (shape, sealed) = Shape::of(datagram);
        let Some(probe) = self.device.keys.open(sealed) else {
            return;
        };
        let known = (self.claimed, self.observed);
        // Its clock may have been set back while it was away.
        if self.chooser.working().is_none() {
            self.stamps = [Duration::ZERO; 2];
        }
        if !probe.is_pong && probe.sent > self.stamps[0] {
            (self.claimed, self.stamps[0]) = (probe.public, probe.sent);
        }
        if let Path::Public(source) = path
            && !probe.is_pong
            && probe.sent > self.stamps[1]
        {
            (self.observed, self.stamps[1]) = (Some(source), probe.sent);
        }
        if known != (self.claimed, self.observed) {
            self.renew_paths(network, now);
        }
        if probe.is_pong && path.address().is_some() && shape != Shape::Transport {
            self.chooser.note_shape_passed(path, probe.sent, shape, now);
        } else if probe.is_pong {
            let size = match datagram.len() {
                bytes if bytes >= network.settings.probe_bytes.min(NARROW_BYTES + 1) => Size::Full,
                NARROW_BYTES => Size::Narrow,
                _ => Size::Small,
            };
            let was_narrow = self.chooser.is_narrow();
            self.chooser.note_pong(path, probe.sent, size, now);
            if was_narrow != self.chooser.is_narrow() {
                self.reported = None;
            }
        } else if !self.chooser.is_banned(path, now) {
            self.chooser.note_ping(path, now);
            self.probe(network, path, shape, true, probe.sent, datagram.len());
        }
    }
}

/// The forwarder's place in a handover. The agent points a device at the forwarder that has reported last.
#[derive(Clone, Copy, Debug)]
pub enum Role {
    Sole,
    /// It reports only the devices that it can reach already.
    Successor,
    /// It reports none.
    Predecessor,
}

impl Role {
    fn may_report(self, remote: &Remote, network: &Network) -> bool {
        match self {
            Self::Sole => true,
            Self::Successor => {
                remote.chooser.working().is_some() || !network.paths_to(&remote.device).is_empty()
            }
            Self::Predecessor => false,
        }
    }
}

pub struct Table {
    pub role: Role,
    pub network: Network,
    loopback: Arc<Socket>,
    loopback_port: u16,
    /// By alias. The other three maps lead here.
    remotes: BTreeMap<IpAddr, Remote>,
    by_key: HashMap<String, IpAddr>,
    by_sender: HashMap<Sender, IpAddr>,
    by_name: HashMap<Name, IpAddr>,
    last_alias: u32,
    /// The first idle device that the last tick had no probes left for.
    resume_at: Option<IpAddr>,
    counts: Counts,
    /// Time continues that of earlier runs, so that their probes count as replays.
    begun: (Instant, Duration),
    /// The last tick that found datagrams of a device counted.
    carried_at: Duration,
    report_at: Duration,
    bindings_at: Duration,
    /// Ends the sleep between two ticks.
    alarm: Option<Arc<Notify>>,
}

fn name_of(device: &Device) -> Name {
    let port = device.port.into();
    (device.cluster.clone(), device.node.clone(), port)
}

impl Table {
    pub fn new(network: Network, loopback: Arc<Socket>) -> std::io::Result<Self> {
        Ok(Self {
            role: Role::Sole,
            network,
            loopback_port: loopback.port()?,
            loopback,
            remotes: BTreeMap::new(),
            by_key: HashMap::new(),
            by_sender: HashMap::new(),
            by_name: HashMap::new(),
            last_alias: 0,
            resume_at: None,
            counts: Counts::default(),
            begun: (Instant::now(), since_epoch(SystemTime::now())),
            carried_at: Duration::ZERO,
            report_at: Duration::ZERO,
            bindings_at: Duration::ZERO,
            alarm: None,
        })
    }

    fn now(&self) -> Duration {
        self.begun.1 + self.begun.0.elapsed()
    }

    /// Returns the time until the next tick if no path is being probed. `alarm` is notified if that must come sooner.
    pub fn fall_asleep(&mut self, alarm: &Arc<Notify>) -> Option<Duration> {
        let now = self.now();
        let is_asleep = |remote: &Remote| {
            !remote.device.is_busy && remote.reported.is_some() && remote.chooser.is_asleep(now)
        };
        (self.resume_at.is_none() && self.remotes.values().all(is_asleep)).then(|| {
            self.alarm = Some(Arc::clone(alarm));
            self.report_at.saturating_sub(now)
        })
    }

    fn wake(&mut self) {
        if let Some(alarm) = self.alarm.take() {
            alarm.notify_one();
        }
    }

    /// Time since the last datagram from or to a device, up to a second too short.
    pub fn idle_for(&self) -> Duration {
        self.now().saturating_sub(self.carried_at)
    }

    /// Adds, changes or removes a device. Its path is reported anew.
    pub fn set(&mut self, key: &str, device: Option<&Device>) {
        self.wake();
        let alias = self.by_key.remove(key);
        let known = alias.and_then(|alias| self.remotes.remove(&alias));
        if let Some(known) = &known {
            self.by_sender.remove(&known.device.keys.other());
            // The node's new key may have the name already.
            let name = name_of(&known.device);
            if self.by_name.get(&name) == alias.as_ref() {
                self.by_name.remove(&name);
            }
        }
        let Some(device) = device else { return };
        let known = known.filter(|known| known.device.uses_node_relays == device.uses_node_relays);
        let mut remote = known.unwrap_or_else(|| Remote {
            key: key.to_owned(),
            device: device.clone(),
            chooser: if device.uses_node_relays {
                Chooser::with_fallback()
            } else if device.is_on_demand {
                Chooser::on_demand()
            } else {
                Chooser::default()
            },
            claimed: None,
            observed: None,
            stamps: [Duration::ZERO; 2],
            reported: None,
            is_filtered: false,
        });
        if device.unanswered_bytes > remote.device.unanswered_bytes {
            remote.chooser.note_unanswered(self.now());
        } else if device.unanswered_bytes == 0 {
            remote.chooser.note_answered(self.now());
        }
        remote.chooser.set_resting(device.is_resting);
        (remote.device, remote.reported) = (device.clone(), None);
        remote.renew_paths(&self.network, self.now());
        let alias = alias.unwrap_or_else(|| self.free_alias());
        self.by_key.insert(key.to_owned(), alias);
        self.by_sender.insert(device.keys.other(), alias);
        self.by_name.insert(name_of(device), alias);
        self.remotes.insert(alias, remote);
    }

    /// There are far more aliases than two WireGuard devices can have peers.
    fn free_alias(&mut self) -> IpAddr {
        loop {
            self.last_alias = (self.last_alias + 1) & ALIAS_MASK;
            let alias = IpAddr::V4((ALIASES | self.last_alias).into());
            if !self.remotes.contains_key(&alias) {
                return alias;
            }
        }
    }

    /// Reports all paths anew. Returns whether each device has one.
    pub fn report_again(&mut self) -> bool {
        self.wake();
        self.remotes
            .values_mut()
            .for_each(|remote| remote.reported = None);
        self.remotes
            .values()
            .all(|remote| remote.chooser.working().is_some() || remote.device.uses_node_relays)
    }

    /// Call this after a change of streams or links.
    pub fn renew_paths(&mut self) {
        self.wake();
        let now = self.now();
        for remote in self.remotes.values_mut() {
            remote.renew_paths(&self.network, now);
        }
        self.bindings_at = now;
    }

    /// Sends on what a device of this node has sent to an alias.
    ///
    /// A device answers where it last heard its peer, so relayed datagrams that are still under way undo a new endpoint.
    /// After a move up, its datagrams therefore leave here by the raw socket, until both devices have followed.
    pub fn take_from_device(&mut self, batch: Batch<'_>) {
        let (now, from) = (self.now(), batch.flow.remote);
        let remote = batch.flow.local.and_then(|to| self.remotes.get_mut(&to));
        // Other programs of this machine may send here, too.
        let remote = remote.filter(|remote| remote.device.own_port == from.port());
        let is_sent = remote.and_then(|remote| {
            remote.chooser.note_datagrams(batch.data, now);
            remote.ring(&mut self.alarm, now);
            let (network, paths) = (&mut self.network, remote.chooser.paths_for(batch.data, now));
            let sent =
                paths.map(|path| network.send(&remote.device, path, batch.data, batch.segment));
            sent.reduce(|one, other| one || other)
        });
        *match is_sent {
            Some(true) => &mut self.counts.sent,
            Some(false) => &mut self.counts.full,
            None => &mut self.counts.unknown,
        } += batch.data.len().div_ceil(batch.segment) as u64;
    }

    pub fn take_from_relay(&mut self, stream: u64, batch: RelayDatagram) {
        let (segment, id) = (batch.segment.max(1) as usize, batch.link);
        let path = if batch.udp {
            Path::RelayUdp(Link { stream, id })
        } else {
            Path::RelayTcp(Link { stream, id })
        };
        let name = (batch.cluster, batch.from_node, batch.from_port);
        self.take_relayed(path, &name, &batch.data, segment);
    }

    /// Sends a stream's heartbeat, and counts what its queue has dropped.
    pub fn heartbeat(&mut self, stream: u64) {
        if let Some(open) = self.network.streams.get(&stream) {
            let drops = open.hop.queue.take_drops();
            self.counts.full += drops.full + drops.delay;
            open.hop.queue.tell(Default::default());
        }
    }

    pub fn take_from_node_relay(&mut self, number: usize, frame: &[u8]) {
        let Some(frame) = Frame::decode(frame) else {
            self.counts.malformed += 1;
            return;
        };
        let cluster = self.network.settings.cluster.clone();
        let name = (cluster, frame.node.to_owned(), frame.from_port.into());
        self.take_relayed(
            Path::NodeRelay(number),
            &name,
            frame.datagram,
            frame.datagram.len(),
        );
    }

    fn take_relayed(&mut self, path: Path, from: &Name, data: &[u8], segment: usize) {
        let (now, alias) = (self.now(), self.by_name.get(from).copied());
        let Some(remote) = alias.and_then(|alias| self.remotes.get_mut(&alias)) else {
            self.counts.unknown += data.len().div_ceil(segment) as u64;
            return;
        };
        let flow = Flow {
            remote: (Ipv4Addr::LOCALHOST, remote.device.own_port).into(),
            local: alias,
        };
        for (are_probes, run) in runs(data, segment, |one| sender_of(one).is_some()) {
            if are_probes {
                for probe in run.chunks(segment) {
                    remote.take_probe(&mut self.network, path, probe, now);
                }
                remote.ring(&mut self.alarm, now);
                continue;
            }
            remote.chooser.note_heard(path, run, now);
            remote.ring(&mut self.alarm, now);
            let count = run.len().div_ceil(segment) as u64;
            if self.loopback.send(flow, run, segment) {
                self.counts.received += count;
            } else {
                self.counts.full += count;
            }
        }
    }

    /// Takes a probe or a binding response that has come to a device's port.
    pub fn take_from_network(&mut self, from: SocketAddr, port: u16, datagram: &[u8]) {
        let Some(sender) = sender_of(Shape::of(datagram).1) else {
            return self.network.take_binding(port, datagram);
        };
        let (now, alias) = (self.now(), self.by_sender.get(&sender));
        if let Some(remote) = alias.and_then(|alias| self.remotes.get_mut(alias))
            && remote.device.own_port == port
        {
            let path = remote.path_to(from);
            remote.take_probe(&mut self.network, path, datagram, now);
            remote.ring(&mut self.alarm, now);
        }
    }

    /// Sends the probes and reports that are due. A report that finds the queue full is sent later.
    pub fn tick(&mut self, events: &mpsc::Sender<Event>) {
        let now = self.now();
        if self.counts.sent > 0 || self.counts.received > 0 {
            self.carried_at = now;
        }
        self.network.greet();
        if now >= self.bindings_at {
            self.bindings_at = now + BINDINGS_EVERY;
            self.network.ask_for_bindings();
        }
        let reports_all = now >= self.report_at;
        if reports_all {
            self.report_at = now + REPORT_EVERY;
            if events.try_send(Event::Counted(self.counts)).is_ok() {
                self.counts = Counts::default();
            }
            if !self.network.node_relays.is_empty() {
                let _ = events.try_send(Event::RelayFaults(self.network.relay_faults()));
            }
            if self.network.settings.is_entry_point {
                let _ = events.try_send(Event::Replicas {
                    reached: self.network.streams.len(),
                    running: self.network.running_replicas(),
                });
            }
        }
        let (mut idle_probes, full) = (0, self.network.settings.probe_bytes);
        let first = self.resume_at.take();
        for (alias, remote) in &mut self.remotes {
            let is_busy = remote.device.is_busy;
            if !is_busy && Some(*alias) < first {
                continue;
            }
            if !is_busy && idle_probes >= IDLE_PROBES_MAX {
                self.resume_at.get_or_insert(*alias);
                continue;
            }
            let current = remote.chooser.current();
            if is_busy && current.is_none_or(|path| path.address().is_some()) {
                remote.chooser.note_traffic(now);
            }
            for ping in remote.chooser.poll(now) {
                idle_probes += usize::from(!is_busy);
                let bytes = if ping.is_full_size { full } else { 0 };
                remote.probe(&mut self.network, ping.path, ping.shape, false, now, bytes);
                if bytes > NARROW_BYTES && self.network.settings.can_narrow {
                    remote.probe(
                        &mut self.network,
                        ping.path,
                        ping.shape,
                        false,
                        now,
                        NARROW_BYTES,
                    );
                }
            }
            let (working, is_filtered) =
                (remote.chooser.working(), remote.chooser.is_filtered(now));
            if remote.is_filtered != is_filtered {
                (remote.is_filtered, remote.reported) = (is_filtered, None);
            }
            let is_news = remote.reported.is_none_or(|before| {
                before.unzip().0 != working.unzip().0 || (reports_all && before != working)
            });
            if is_news
                && self.role.may_report(remote, &self.network)
                && let Ok(place) = events.try_reserve()
            {
                let relayed = SocketAddr::new(*alias, self.loopback_port);
                let chosen = working.map(|(path, round_trip)| Chosen {
                    kind: path.name().to_owned(),
                    is_narrow: remote.chooser.is_narrow(),
                    is_filtered,
                    endpoint: path.address().unwrap_or(relayed),
                    round_trip_micros: round_trip.as_micros().try_into().unwrap_or(u32::MAX),
                });
                let chosen = chosen.or_else(|| {
                    remote.chooser.is_guessing().then(|| Chosen {
                        kind: String::new(),
                        is_narrow: false,
                        is_filtered: false,
                        endpoint: relayed,
                        round_trip_micros: 0,
                    })
                });
                place.send(Event::Path(remote.key.clone(), chosen));
                remote.reported = Some(working);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_process::budget::Budget;
    use clustermesh_rpc::v1::{RelayLink, RelayLinks, RelayMessage};

    use super::*;
    use crate::forwarder::feed::{Keys, Settings};
    use crate::forwarder::network::Stream;
    use crate::hop::Hop;
    use crate::stream::Queue;

    fn table_with_one_device() -> Table {
        let settings = Settings {
            cluster: "a".to_owned(),
            node_relays: BTreeMap::new(),
            servers: Vec::new(),
            is_entry_point: true,
            server_name: None,
            proxy: None,
            tls: None,
            interfaces: Vec::new(),
            ports: [1, 2],
            mark: 0,
            control_mark: 0,
            probe_bytes: NARROW_BYTES,
            can_narrow: false,
            has_channels: false,
            public_address: None,
        };
        let device = Device {
            cluster: "a".to_owned(),
            node: "n1".to_owned(),
            port: 1,
            own_port: 1,
            keys: Keys::agree(&[1; 32], &[2; 32]),
            direct: None,
            is_busy: false,
            is_resting: false,
            unanswered_bytes: 0,
            is_on_demand: true,
            uses_node_relays: false,
        };
        let loopback = Socket::bind((Ipv4Addr::LOCALHOST, 0).into(), None).unwrap();
        let network = Network::new(settings, [None, None]);
        let mut table = Table::new(network, Arc::new(loopback)).unwrap();
        table.set("key", Some(&device));
        table
    }

    fn reports_path(table: &mut Table, role: Role) -> bool {
        let (events, mut queued) = mpsc::channel(8);
        table.role = role;
        table.report_again();
        table.tick(&events);
        std::iter::from_fn(|| queued.try_recv().ok()).any(|event| matches!(event, Event::Path(..)))
    }

    #[tokio::test]
    async fn in_a_handover_only_a_successor_with_a_relay_attracts_traffic() {
        let mut table = table_with_one_device();
        assert!(reports_path(&mut table, Role::Sole));
        assert!(!reports_path(&mut table, Role::Successor));
        let (queue, _queued) = Queue::new(&Budget::new(1 << 20));
        let mut stream = Stream::new(Hop::new(queue));
        let links = vec![RelayLink {
            cluster: "a".to_owned(),
            ..RelayLink::default()
        }];
        stream.take(RelayMessage {
            links: Some(RelayLinks { links, replicas: 1 }),
            ..RelayMessage::default()
        });
        table.network.streams.insert(1, stream);
        table.renew_paths();
        assert!(reports_path(&mut table, Role::Successor));
        assert!(!reports_path(&mut table, Role::Predecessor));
    }
}
