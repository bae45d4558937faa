//! The devices in a large mesh. All nodes stay their peers, because a device drops the first handshake of a stranger. But an idle
//! peer gets no packet, and is not read again.

use std::collections::HashSet;
use std::time::SystemTime;

use clustermesh_encryption::DeviceError;
use clustermesh_encryption_core::config::{Change, DeviceConfig, PeerChange};
use clustermesh_encryption_core::control::PeerStatus;
use clustermesh_encryption_core::difference::difference;
use clustermesh_encryption_core::key::PublicKey;
use clustermesh_node_core::encryption::pairing::peers_of_device;
use clustermesh_node_core::{PeerState, WireguardPeer};
use clustermesh_process::clock::since_epoch;

use super::{Encryption, Inner, OpenDevice};
use crate::encryption::peers;
use crate::encryption::report::Report;

impl Encryption {
    /// As [`Self::configure`], for some peers that the devices have as `old`.
    pub(in crate::encryption) fn change_peers(
        &self,
        old: &[WireguardPeer],
        new: &[WireguardPeer],
        is_settled: bool,
    ) -> anyhow::Result<()> {
        let epochs = self.epochs();
        let recorded: HashSet<PublicKey> = new.iter().map(|peer| PublicKey(peer.key.key)).collect();
        for (place, open) in self.devices().iter().enumerate() {
            let [old, new] = [old, new].map(|all| {
                let config = |peer: &WireguardPeer| {
                    peers::config(peer, !peer.dials_in, self.keepalive_seconds(peer))
                };
                let peers = peers_of_device(open.key.epoch, &epochs, all)
                    .map(config)
                    .collect();
                DeviceConfig {
                    peers,
                    ..DeviceConfig::default()
                }
            });
            let mut changes = difference(&old, &new)?;
            changes.retain(|change| match change {
                Change::RemovePeer(key) => is_settled || recorded.contains(key),
                _ => true,
            });
            if !changes.is_empty() {
                open.device.apply(&changes)?;
            }
            for change in &changes {
                self.lock().note(change, place, open.ifindex);
            }
        }
        Ok(())
    }

    const fn keepalive_seconds(&self, peer: &WireguardPeer) -> u16 {
        peers::keepalive_seconds(peer, self.settings.keepalive_seconds)
    }

    /// The peers with a session, by the last reading.
    pub(in crate::encryption) fn talking(&self) -> HashSet<PublicKey> {
        let (inner, now) = (self.lock(), since_epoch(SystemTime::now()));
        let all = inner
            .report
            .devices
            .iter()
            .flat_map(|device| &device.status.peers);
        all.filter(|(_, status)| peers::has_session(status, now))
            .map(|(key, _)| *key)
            .collect()
    }

    /// Starts a handshake under the next key with each node that has a session under the present one only.
    pub(in crate::encryption) fn greet_next(&self) -> Result<(), DeviceError> {
        let Some(next) = self.devices().get(1).cloned() else {
            return Ok(());
        };
        let (talking, report) = (self.talking(), self.report());
        let unanswered = PeerState {
            ifindex: next.ifindex,
            has_answered: false,
        };
        let nodes = report.peers.chunk_by(|a, b| a.node_index == b.node_index);
        let due = nodes
            .filter(|keys| {
                keys.iter()
                    .any(|of| talking.contains(&PublicKey(of.key.key)))
            })
            .flatten();
        self.greet(
            &next,
            due.filter(|peer| report.state.peers.get(&peer.key.key) == Some(&unanswered)),
        )
    }

    /// Makes a device shake hands with those of these peers that have no session.
    pub(in crate::encryption) fn greet<'a>(
        &self,
        open: &OpenDevice,
        due: impl Iterator<Item = &'a WireguardPeer>,
    ) -> Result<(), DeviceError> {
        let mut changes = Vec::new();
        for peer in due {
            // A device sends one keepalive as soon as they are turned on.
            changes.extend([peers::GREETING_SECONDS, self.keepalive_seconds(peer)].map(
                |seconds| {
                    Change::Peer(PeerChange {
                        update_only: true,
                        persistent_keepalive_seconds: Some(seconds),
                        ..PeerChange::new(PublicKey(peer.key.key))
                    })
                },
            ));
        }
        if changes.is_empty() {
            Ok(())
        } else {
            open.device.apply(&changes)
        }
    }

    /// Adds the idle peers to a report.
    pub(in crate::encryption) fn read_all(&self, report: &mut Report) -> Result<(), DeviceError> {
        let devices = self
            .devices()
            .into_iter()
            .map(|open| open.device.status().map(|status| open.report(status)));
        report.set_devices(report.state.clone(), devices.collect::<Result<_, _>>()?);
        Ok(())
    }
}

impl Inner {
    /// Follows a change that a device has taken.
    fn note(&mut self, change: &Change, place: usize, ifindex: u32) {
        let known = &mut self.report.state.peers;
        let has = |key: &PublicKey| known.get(&key.0).is_some_and(|of| of.ifindex == ifindex);
        match change {
            Change::RemovePeer(key) if has(key) => {
                known.remove(&key.0);
                self.given.remove(key);
            }
            &Change::Peer(PeerChange {
                public_key: key,
                endpoint,
                ..
            }) => {
                self.given.extend(endpoint.map(|endpoint| (key, endpoint)));
                if !has(&key) {
                    known.insert(
                        key.0,
                        PeerState {
                            ifindex,
                            has_answered: false,
                        },
                    );
                    if let Some(device) = self.report.devices.get_mut(place) {
                        device.status.peers.push((
                            key,
                            PeerStatus {
                                endpoint,
                                ..PeerStatus::default()
                            },
                        ));
                    }
                } else if let Some(endpoint) = endpoint {
                    self.report.set_endpoint(&key, endpoint);
                }
            }
            _ => {}
        }
    }
}
