//! Remembers which agent of this machine had the last session. After a reboot, `leave` proves with it that the machine is no copy
//! of another one.

use std::collections::BTreeSet;
use std::path::Path;

use nix::ifaddrs::getifaddrs;
use serde::{Deserialize, Serialize};
use tracing::warn;

/// Id that the firmware or the hypervisor gives a machine. Containers and some boards have none.
const HARDWARE_ID: &str = "/sys/class/dmi/id/product_uuid";
/// Largest file that is read.
const FILE_BYTES_MAX: u64 = 4 << 10;

/// Marks of a machine that stay behind when its disk is copied.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Hardware {
    id: String,
    /// Addresses of network cards.
    cards: BTreeSet<String>,
}

/// The last session, as it is stored.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LastSession {
    instance_id: String,
    hardware: Hardware,
}

impl Hardware {
    /// The hardware of this machine. `is_wanted` chooses the devices by their names.
    fn read(is_wanted: impl Fn(&str) -> bool) -> Self {
        let cards = getifaddrs().into_iter().flatten().filter_map(|interface| {
            let card = interface.address?.as_link_addr()?.addr()?;
            let is_card = card != [0; 6] && is_wanted(&interface.interface_name);
            is_card.then(|| hex::encode(card))
        });
        let id = std::fs::read_to_string(HARDWARE_ID).unwrap_or_default();
        Self {
            id: id.trim().to_owned(),
            cards: cards.collect(),
        }
    }

    /// Whether both are of one machine. It may have got further cards.
    fn is_of(&self, other: &Self) -> bool {
        self.id == other.id && !self.cards.is_disjoint(&other.cards)
    }
}

/// Stores that the agent `instance_id` has a session. `devices` lead to other nodes.
pub fn remember_session(path: &Path, instance_id: &str, devices: &[String]) {
    let session = LastSession {
        instance_id: instance_id.to_owned(),
        hardware: Hardware::read(|name| devices.iter().any(|device| device == name)),
    };
    let written = serde_json::to_vec(&session)
        .map_err(std::io::Error::from)
        .and_then(|text| std::fs::write(path, text));
    if let Err(error) = written {
        warn!(path = %path.display(), %error, "after a reboot, a `leave` may not free this machine's name");
    }
}

/// The agent that had this machine's last session. `None` if it is not known, or was on another machine.
#[must_use]
pub fn last_session(path: &Path) -> Option<String> {
    let size = std::fs::metadata(path).ok()?.len();
    let text = (size <= FILE_BYTES_MAX).then(|| std::fs::read(path).ok())??;
    let session: LastSession = serde_json::from_slice(&text).ok()?;
    let is_here = session.hardware.is_of(&Hardware::read(|_| true));
    is_here.then_some(session.instance_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_of_the_disk_does_not_count_as_this_machine() {
        let hardware = |id: &str, cards: &[&str]| Hardware {
            id: id.to_owned(),
            cards: cards.iter().map(|card| (*card).to_owned()).collect(),
        };
        let own = hardware("u1", &["0a"]);
        assert!(own.is_of(&hardware("u1", &["0a", "0b"])));
        for other in [
            hardware("u1", &["0b"]),
            hardware("u2", &["0a"]),
            hardware("u1", &[]),
        ] {
            assert!(!own.is_of(&other), "{other:?}");
        }
        assert!(!hardware("", &[]).is_of(&hardware("", &[])));

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("session");
        assert_eq!(last_session(&path), None);
        // Loopback has no card, so nothing proves that this is the same machine.
        remember_session(&path, "i1", &["lo".to_owned()]);
        assert!(path.exists());
        assert_eq!(last_session(&path), None);
    }
}
