//! This node's keys and WireGuard devices. The agent finds or starts the devices, configures them and reads their
//! state.

mod large;
mod lockout;

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use anyhow::Context as _;
use clustermesh_ebpf::abi::{WIREGUARD_DEVICES_MAX, WIREGUARD_MARK};
use clustermesh_encryption::kernel::{self, KernelDevice};
use clustermesh_encryption::process::{ProcessDevice, ProcessOptions, end_silent};
use clustermesh_encryption::{Backend, Device, DeviceError, DeviceStatus, Origin, Others};
use clustermesh_encryption_core::config::{Change, DeviceConfig, PeerChange, PeerConfig};
use clustermesh_encryption_core::control::PeerStatus;
use clustermesh_encryption_core::control_client::AnswerError;
use clustermesh_encryption_core::key::PublicKey;
use clustermesh_node_core::encryption::pairing::peers_of_device;
use clustermesh_node_core::shared::SharedMap;
use clustermesh_node_core::{PeerState, WireguardPeer, WireguardState};
use clustermesh_process::clock::since_epoch;
use clustermesh_rpc::v1::{WireguardKey as KeyMessage, WireguardKeys};
use rtnetlink::Handle;
use tokio::sync::Semaphore;
use tracing::{info, warn};

use super::keys::{self, StoredKey};
use super::nat_endpoints::NatEndpoints;
use super::report::{self, Report};
use super::{link, peers};
use crate::base::config::Config;
use crate::base::config::encryption::{BackendChoice, Encryption as Settings};
use crate::base::ticks;
use crate::netlink::{self, NetlinkError};

/// Names of the devices. The next key gets the one that is free.
pub const DEVICE_NAMES: [&str; WIREGUARD_DEVICES_MAX] = ["cm_wg0", "cm_wg1"];
/// Time without an answer after which a device is ended and started again.
pub(super) const SILENT_MAX: Duration = Duration::from_secs(15);
/// Interval of attempts until then.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Interval of keepalives on the next key's device while keys change.
const CHANGE_KEEPALIVE_SECONDS: u16 = 2;

/// A running device.
#[derive(Debug)]
pub(super) struct OpenDevice {
    pub(super) device: Box<dyn Device>,
    pub(super) ifindex: u32,
    pub(super) key: StoredKey,
    public_key: PublicKey,
    pub(super) port: u16,
}

impl OpenDevice {
    fn report(&self, status: DeviceStatus) -> report::DeviceReport {
        report::DeviceReport {
            name: self.device.name().to_owned(),
            backend: self.device.backend(),
            epoch: self.key.epoch,
            status,
        }
    }
}

/// The device of an old key. It accepts what other nodes still send to it, until it is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Leaving {
    pub(super) slot: usize,
    pub(super) ifindex: u32,
}

/// This node's keys and devices.
#[derive(Debug)]
pub struct Encryption {
    settings: Settings,
    pub(super) backend: Backend,
    /// For the task that changes the devices.
    pub(super) netlink: Handle,
    /// Calico must not take a device's dummy address for the node's.
    pub(super) has_calico: bool,
    inner: Mutex<Inner>,
    /// Permits one verification at a time.
    pub(super) verifications: Arc<Semaphore>,
    /// True if an operator has asked for new keys.
    pub(super) is_change_asked: AtomicBool,
}

#[derive(Debug, Default)]
pub(super) struct Inner {
    /// The present key's device, and while keys change also the next key's.
    pub(super) devices: Vec<Arc<OpenDevice>>,
    pub(super) leaving: Option<Leaving>,
    /// A next key of an earlier run whose device could not be opened yet.
    pub(super) unopened: Option<StoredKey>,
    /// Peer addresses that the devices were given. A peer that has moved since is not moved back.
    pub(super) given: SharedMap<PublicKey, SocketAddr>,
    pub(super) report: Report,
}

pub(super) fn name_of(slot: usize) -> &'static str {
    let [first, second] = DEVICE_NAMES;
    if slot == 0 { first } else { second }
}

impl Encryption {
    /// Reads or makes the key, and finds or starts its device. Returns `None` if nothing is to be encrypted.
    pub async fn start(config: &Config, mtu: u32) -> anyhow::Result<Option<Arc<Self>>> {
        let settings = &config.encryption;
        if !settings.is_on() {
            return Ok(None);
        }
        let current = keys::read_or_make(&config.state_dir)?;
        let next = keys::read_next(&config.state_dir, &current)?;
        let mut encryption = Self::new(settings)?;
        encryption.has_calico = config.chaining.calico;
        if next.is_none() {
            // This device is left from a change of keys that was cut off at its end. The kernel may still send to it.
            let slot = 1 - current.slot;
            let link = netlink::link_by_name(&encryption.netlink, name_of(slot)).await?;
            encryption.lock().leaving = link.map(|link| Leaving {
                slot,
                ifindex: link.index,
            });
        }
        let device = encryption.open_patiently(current, mtu).await;
        let device = device.context("encryption")?;
        encryption.lock().devices.push(Arc::new(device));
        if let Some(next) = next {
            let epoch = next.epoch;
            match encryption.open_patiently(next.clone(), mtu).await {
                Ok(device) => encryption.lock().devices.push(Arc::new(device)),
                // The present key works. Other nodes may know the next key, so it is kept, and its device is tried
                // again.
                Err(error) => {
                    warn!(
                        epoch,
                        error = format!("{error:#}"),
                        "key rotation: cannot open the WireGuard device of the new key; the present key stays in \
                         use; retrying"
                    );
                    encryption.lock().unopened = Some(next);
                }
            }
        }
        tokio::task::block_in_place(|| encryption.poll(true, |_| true))?;
        Ok(Some(Arc::new(encryption)))
    }

    /// Creates the state without a device.
    pub(super) fn new(settings: &Settings) -> anyhow::Result<Self> {
        Ok(Self {
            settings: settings.clone(),
            backend: choose(settings)?,
            netlink: netlink::connect()?,
            has_calico: false,
            inner: Mutex::default(),
            verifications: Arc::new(Semaphore::new(1)),
            is_change_asked: AtomicBool::new(false),
        })
    }

    /// The lock is held only briefly and never during a call to a device. Other tasks wait for it, and a device that
    /// hangs must not block them.
    pub(super) fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn devices(&self) -> Vec<Arc<OpenDevice>> {
        self.lock().devices.clone()
    }

    /// Returns the epochs of the devices' keys, the present one first.
    pub(super) fn epochs(&self) -> Vec<u32> {
        let inner = self.lock();
        inner.devices.iter().map(|open| open.key.epoch).collect()
    }

    /// Like [`Self::open`], but waits up to [`SILENT_MAX`] for a device that gives no answer, and then replaces it.
    pub(super) async fn open_patiently(
        &self,
        key: StoredKey,
        mtu: u32,
    ) -> anyhow::Result<OpenDevice> {
        let begun = Instant::now();
        loop {
            match self.open(key.clone(), mtu).await {
                Err(error) if is_silent(&error) => {
                    warn!(
                        error = format!("{error:#}"),
                        "the WireGuard device does not answer; retrying"
                    );
                    if begun.elapsed() >= SILENT_MAX {
                        self.end_silent(key.slot)?;
                    }
                    // A device with a full queue of connections fails at once, without a timeout.
                    tokio::time::sleep(RETRY_AFTER).await;
                }
                other => return other,
            }
        }
    }

    /// Ends the process of a device that gives no answer.
    pub(super) fn end_silent(&self, slot: usize) -> anyhow::Result<()> {
        warn!(
            device = name_of(slot),
            "the WireGuard device gave no answer for too long, ending it"
        );
        let socket_dir = &self.settings.socket_dir;
        tokio::task::block_in_place(|| end_silent(name_of(slot), socket_dir))?;
        Ok(())
    }

    /// Returns the UDP port of a device.
    fn port_of(&self, slot: usize) -> u16 {
        self.settings.port + u16::from(slot != 0)
    }

    /// Finds or starts the device for a key, gives it the key, and sets it up.
    pub(super) async fn open(&self, key: StoredKey, mtu: u32) -> anyhow::Result<OpenDevice> {
        let port = self.port_of(key.slot);
        let opened = self.find_or_start(key, mtu).await;
        opened.map_err(|error| {
            if is_port_taken(&error) {
                error.context(format!(
                    "UDP port {port} is taken: `ss -ulnp` or `ip -d link show type wireguard` shows by whom, perhaps by a \
                     device that another mesh has left behind; remove that, or give this node another `port` in [encryption]"
                ))
            } else {
                error
            }
        })
    }

    async fn find_or_start(&self, key: StoredKey, mtu: u32) -> anyhow::Result<OpenDevice> {
        let name = name_of(key.slot);
        let port = self.port_of(key.slot);
        let (device, origin) = tokio::task::block_in_place(|| {
            let (device, origin) = open_device(&self.settings, self.backend, key.slot, mtu)?;
            let wanted = device_config(&key, port, Vec::new());
            device.configure(&wanted, Others::Kept)?;
            anyhow::Ok((device, origin))
        })?;
        let ifindex = link::set_up(&self.netlink, name, mtu, self.has_calico).await?;
        info!(device = name, backend = %device.backend(), port, mtu, adopted = origin == Origin::Adopted,
            public_key = %key.private.public(), epoch = key.epoch, "WireGuard device is ready");
        Ok(OpenDevice {
            device,
            ifindex,
            public_key: key.private.public(),
            key,
            port,
        })
    }

    /// Returns the interfaces of the devices: the present key's first, also one that is about to be removed.
    pub fn ifindexes(&self) -> Vec<u32> {
        let inner = self.lock();
        let leaving = inner.leaving.map(|leaving| leaving.ifindex);
        let open = inner.devices.iter().map(|open| open.ifindex);
        open.chain(leaving).collect()
    }

    /// Returns the UDP ports of the devices, in the same order.
    pub fn ports(&self) -> Vec<u16> {
        let inner = self.lock();
        let leaving = inner.leaving.map(|leaving| self.port_of(leaving.slot));
        let open = inner.devices.iter().map(|open| open.port);
        open.chain(leaving).collect()
    }

    /// Returns the keys to announce.
    pub fn announcement(&self) -> WireguardKeys {
        let boot_id =
            std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        let boot = boot_id
            .get(..8)
            .and_then(|digits| u32::from_str_radix(digits, 16).ok());
        let inner = self.lock();
        let mut keys = inner.devices.iter().map(|device| KeyMessage {
            public_key: device.key.private.public().to_string(),
            port: device.port.into(),
            epoch: device.key.epoch,
            // The kernel reuses no index within one boot. Zero means that a record names no device.
            device_id: (boot.unwrap_or(0) ^ device.ifindex).max(1),
        });
        WireguardKeys {
            current: keys.next(),
            next: keys.next(),
            nodes: self.settings.nodes,
        }
    }

    /// Asks for new keys. Returns the epoch that they will have, or `None` if there is no key yet.
    pub fn ask_for_change(&self) -> Option<u32> {
        let inner = self.lock();
        let epochs = inner.devices.iter().map(|open| &open.key);
        let epochs = epochs.chain(&inner.unopened).map(|key| key.epoch);
        match *epochs.collect::<Vec<_>>().as_slice() {
            // A change is already under way.
            [_, next, ..] => Some(next),
            [current] => {
                self.is_change_asked.store(true, Ordering::Relaxed);
                ticks::note_change();
                Some(current.saturating_add(1))
            }
            [] => None,
        }
    }

    /// Returns what the devices are ready for, by the last reading.
    pub fn state(&self) -> WireguardState {
        self.lock().report.state.clone()
    }

    /// Returns what is known of devices and peers, by the last reading.
    pub fn report(&self) -> Report {
        self.lock().report.clone()
    }

    /// Makes the device that knows this peer send to `endpoint`, until it hears the peer from another address.
    pub fn send_to(&self, peer: &PublicKey, endpoint: SocketAddr) -> Result<(), DeviceError> {
        let known = self.lock().report.state.peers.get(&peer.0).copied();
        let Some(known) = known else {
            return Ok(());
        };
        let change = PeerChange {
            update_only: true,
            endpoint: Some(endpoint),
            ..PeerChange::new(*peer)
        };
        let devices = self.devices();
        let device = devices.iter().find(|open| open.ifindex == known.ifindex);
        device.map_or(Ok(()), |open| open.device.apply(&[Change::Peer(change)]))?;
        self.lock().report.set_endpoint(peer, endpoint);
        Ok(())
    }

    /// Gives a new device the paths that are known to work. A handshake on any other one is lost for five seconds.
    fn keep_paths(&self, peers: &mut [PeerConfig]) {
        let paths = &self.lock().report.paths;
        for peer in peers {
            let path = paths.get(&peer.public_key);
            let working = path.filter(|path| !path.kind.is_empty());
            peer.endpoint = working.map(|path| path.endpoint).or(peer.endpoint);
        }
    }

    /// Reads the state of all peers, or only of those with recent traffic. The report keeps an idle peer if it `is_watched`.
    pub(super) fn poll(
        &self,
        is_whole: bool,
        is_watched: impl Fn(&PublicKey) -> bool,
    ) -> anyhow::Result<()> {
        let (open_devices, before) = (self.devices(), self.state().peers);
        let mut state = WireguardState {
            epoch: open_devices.first().map_or(0, |open| open.key.epoch),
            ..WireguardState::default()
        };
        if !is_whole {
            state.peers = before.clone();
        }
        let now = since_epoch(SystemTime::now());
        let stays = |key: &PublicKey, peer: &PeerStatus| {
            peer.endpoint.as_ref().is_some_and(report::is_relayed) || is_watched(key)
        };
        let mut devices = Vec::new();
        for (place, open) in open_devices.iter().enumerate() {
            let mut status = if is_whole {
                open.device.status()?
            } else {
                open.device.recent_status()?
            };
            state.own_keys.insert(open.public_key.0);
            for (key, peer) in &status.peers {
                let peer = PeerState {
                    ifindex: open.ifindex,
                    has_answered: peer.last_handshake.is_some(),
                };
                if state.peers.get(&key.0) != Some(&peer) {
                    state.peers.insert(key.0, peer);
                }
            }
            if !is_whole {
                let fresh: HashSet<PublicKey> = status.peers.iter().map(|(key, _)| *key).collect();
                let inner = self.lock();
                let earlier = inner
                    .report
                    .devices
                    .get(place)
                    .into_iter()
                    .flat_map(|device| &device.status.peers);
                status.peers.extend(earlier.filter(|(key, peer)| {
                    !fresh.contains(key) && state.peers.contains_key(&key.0) && stays(key, peer)
                }));
            }
            status.peers.retain(|(key, peer)| {
                peers::has_session(peer, now)
                    || (peer.last_handshake.is_none() && peer.tx_bytes > 0)
                    || stays(key, peer)
            });
            status.peers.shrink_to_fit();
            devices.push(open.report(status));
        }
        state.peers.share_with(&before);
        self.lock().report.set_devices(state, devices);
        Ok(())
    }

    /// Gives the devices the wanted peers. `is_settled`: all other peers are gone and are removed.
    pub(super) fn configure(
        &self,
        wanted: &[WireguardPeer],
        nat_endpoints: &NatEndpoints,
        is_settled: bool,
        is_large: bool,
    ) -> anyhow::Result<usize> {
        let (devices, given) = {
            let inner = self.lock();
            (inner.devices.clone(), inner.given.clone())
        };
        let others = if is_settled {
            Others::Removed
        } else {
            Others::Kept
        };
        // A wrong clock must not keep a peer out.
        let now = since_epoch(SystemTime::now());
        let mut steps = 0;
        // A map that grew in the loop would lie between its garbage, and keep those pages.
        let mut given_now = Vec::new();
        let epochs = self.epochs();
        for (place, open) in devices.iter().enumerate() {
            let is_present = place == 0;
            // Under a new key, one side has to begin. A large mesh leaves that to `greet_next`.
            let chosen_seconds = if is_present || is_large {
                self.settings.keepalive_seconds
            } else {
                CHANGE_KEEPALIVE_SECONDS
            };
            let described = open.device.describe()?;
            let mut actual = described.config;
            let held = actual.peers.iter().map(|peer| peer.public_key);
            let known: HashMap<PublicKey, PeerStatus> = held.zip(described.peers).collect();
            let mut peers: Vec<PeerConfig> = peers_of_device(open.key.epoch, &epochs, wanted)
                .map(|peer| {
                    let keepalive_seconds = peers::keepalive_seconds(peer, chosen_seconds);
                    let key = PublicKey(peer.key.key);
                    if peer.dials_in {
                        let heard = known.get(&key).and_then(|status| status.endpoint);
                        return PeerConfig {
                            endpoint: nat_endpoints.get(&key).filter(|_| heard.is_none()),
                            ..peers::config(peer, false, keepalive_seconds)
                        };
                    }
                    let endpoint = peers::endpoint(peer);
                    given_now.push((key, endpoint));
                    let (given, known) = (given.get(&key).copied(), known.get(&key));
                    let has_moved = peers::has_moved(endpoint, given, known, now);
                    peers::config(peer, has_moved, keepalive_seconds)
                })
                .collect();
            // The device is new and has no sessions. Without a greeting, peers would continue for a while with the
            // sessions of the one before.
            if known.is_empty() {
                self.keep_paths(&mut peers);
                let talking = self.talking();
                let greeted = peers
                    .iter()
                    .filter(|peer| !is_large || talking.contains(&peer.public_key))
                    .map(peers::greeted)
                    .collect();
                let greeting = device_config(&open.key, open.port, greeted);
                open.device
                    .configure_from(&actual, &greeting, Others::Kept)?;
                actual = open.device.describe()?.config;
            }
            if !is_settled {
                // A missing peer may only be late, but a recorded key must not stay in a device that it has left.
                let paired: HashSet<PublicKey> = peers.iter().map(|peer| peer.public_key).collect();
                let recorded = wanted.iter().map(|peer| PublicKey(peer.key.key));
                let moved = recorded.filter(|key| known.contains_key(key) && !paired.contains(key));
                let removals: Vec<Change> = moved.map(Change::RemovePeer).collect();
                if !removals.is_empty() {
                    open.device.apply(&removals)?;
                    actual = open.device.describe()?.config;
                }
            }
            let wanted = device_config(&open.key, open.port, peers);
            steps += open.device.configure_from(&actual, &wanted, others)?;
        }
        let given_now = SharedMap::from_iter(given_now);
        self.lock().given = given_now;
        Ok(steps)
    }
}

/// Returns whether another program has the device's UDP port.
fn is_port_taken(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| {
        let refused = cause.downcast_ref::<AnswerError>();
        let by_kernel = cause.downcast_ref::<NetlinkError>();
        refused == Some(&AnswerError::Refused(libc::EADDRINUSE))
            || by_kernel.and_then(NetlinkError::errno) == Some(libc::EADDRINUSE)
    })
}

/// Returns whether a device gave no answer at all.
fn is_silent(error: &anyhow::Error) -> bool {
    matches!(
        error.downcast_ref::<DeviceError>(),
        Some(DeviceError::Silent { .. })
    )
}

fn device_config(key: &StoredKey, port: u16, peers: Vec<PeerConfig>) -> DeviceConfig {
    DeviceConfig {
        private_key: Some(key.private.clone()),
        listen_port: port,
        fwmark: WIREGUARD_MARK,
        peers,
    }
}

/// Selects the kernel or a process of ours to run the devices.
fn choose(settings: &Settings) -> anyhow::Result<Backend> {
    match (settings.backend, kernel::probe()) {
        (BackendChoice::Userspace, _) => Ok(Backend::Userspace),
        (_, Ok(())) => Ok(Backend::Kernel),
        (BackendChoice::Auto, Err(error)) => {
            info!(%error, "this kernel has no WireGuard: the device runs in user space");
            Ok(Backend::Userspace)
        }
        (BackendChoice::Kernel, Err(source)) => {
            Err(DeviceError::NoKernelDevice { source }).context("encryption.backend")
        }
    }
}

fn open_device(
    settings: &Settings,
    backend: Backend,
    slot: usize,
    mtu: u32,
) -> Result<(Box<dyn Device>, Origin), DeviceError> {
    let name = name_of(slot);
    if backend == Backend::Kernel {
        let (device, origin) = KernelDevice::open(name)?;
        return Ok((Box::new(device), origin));
    }
    let options = ProcessOptions {
        program: settings.program(),
        socket_dir: settings.socket_dir.clone(),
        mtu,
        follows: Some(name_of(1 - slot).to_owned()),
    };
    let (device, origin) = ProcessDevice::open(name, &options)?;
    Ok((Box::new(device), origin))
}

/// Removes all devices, and with them the processes that run them.
pub async fn remove_devices(handle: &Handle) -> anyhow::Result<()> {
    for name in DEVICE_NAMES {
        remove_device(handle, name).await?;
    }
    Ok(())
}

/// Removes a device of either backend. The kernel's has a faster way than deleting its link.
pub(super) async fn remove_device(handle: &Handle, name: &'static str) -> anyhow::Result<()> {
    let of_kernel = move || KernelDevice::find(name).map_or(Ok(()), |device| device.remove());
    tokio::task::spawn_blocking(of_kernel).await??;
    netlink::delete_link(handle, name).await?;
    Ok(())
}
