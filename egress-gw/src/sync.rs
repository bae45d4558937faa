//! Conntrack sync for addresses that gateways share. The gateway that has such an address sends its connections to the next
//! ones. The one that gets the address gives them to its kernel, so they survive the death of the first one.
//!
//! Gateways know each other by their nodes' certificates. A message is its length in four bytes, and JSON.

pub mod client;
pub mod server;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::ensure;
use clustermesh_netlink::Translation;
use clustermesh_node_core::records::{PROTOCOL_TCP, PROTOCOL_UDP};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// Limit of connections that one gateway sends.
const CONNECTIONS_MAX: usize = 1 << 16;
/// Limit of connections that one gateway keeps of all others, and the part of it that one of them may use up.
const COPIES_MAX: usize = PARTS * CONNECTIONS_MAX;
const PARTS: usize = 4;
/// Stands for this node itself among those whose connections are kept. No node has that name.
const OWN: &str = "";
/// Limit of connections in one message.
const BATCH_MAX: usize = 2_000;
/// Limit of a message's size, bytes. A batch needs a third of it.
const MESSAGE_BYTES_MAX: u32 = 2 << 20;
/// Pause between two messages.
const SEND_EVERY: Duration = Duration::from_secs(1);
/// Time limit for each step of the protocol.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which copies are kept after the last message. The next gateway gets the address long before.
const KEPT_FOR: Duration = Duration::from_secs(60);

/// A connection for which a gateway does SNAT.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Connection {
    protocol: u8,
    from: SocketAddr,
    to: SocketAddr,
    seen_as: SocketAddr,
}

impl Connection {
    /// Returns `None` if the connection is ending, or has no ports.
    fn of(found: &Translation) -> Option<Self> {
        let connection = Self {
            protocol: found.protocol,
            from: found.from,
            to: found.to,
            seen_as: found.seen_as,
        };
        let is_open = !found.is_over && !found.is_closing;
        (is_open && connection.is_sound()).then_some(connection)
    }

    /// Returns whether it can be a connection through a gateway.
    fn is_sound(&self) -> bool {
        matches!(self.protocol, PROTOCOL_TCP | PROTOCOL_UDP)
            && self.from.is_ipv4() == self.to.is_ipv4()
            && self.from.is_ipv4() == self.seen_as.is_ipv4()
    }

    const fn translation(&self) -> Translation {
        Translation {
            is_over: false,
            is_closing: false,
            protocol: self.protocol,
            from: self.from,
            to: self.to,
            seen_as: self.seen_as,
            bytes: 0,
        }
    }
}

/// Changes since the last message. The first one on a TCP connection begins the list anew.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Update {
    begun: Vec<Connection>,
    ended: Vec<Connection>,
}

/// Returns the messages that turn `sent` into `now`, for those under `addresses`. There is always one, as a sign of life.
fn changes<'a>(
    sent: &'a BTreeSet<Connection>,
    now: &'a BTreeSet<Connection>,
    addresses: &'a BTreeSet<IpAddr>,
) -> impl Iterator<Item = Update> + 'a {
    let is_meant = |connection: &&Connection| addresses.contains(&connection.seen_as.ip());
    let mut ended = sent.difference(now).filter(is_meant).copied();
    let mut begun = now.difference(sent).filter(is_meant).copied();
    let mut is_first = true;
    std::iter::from_fn(move || {
        let ended: Vec<Connection> = ended.by_ref().take(BATCH_MAX).collect();
        let begun: Vec<Connection> = begun.by_ref().take(BATCH_MAX - ended.len()).collect();
        let has_changes = !ended.is_empty() || !begun.is_empty();
        (std::mem::take(&mut is_first) || has_changes).then_some(Update { begun, ended })
    })
}

async fn send(stream: &mut (impl AsyncWrite + Unpin), update: &Update) -> anyhow::Result<()> {
    let text = serde_json::to_vec(update)?;
    stream.write_u32(u32::try_from(text.len())?).await?;
    stream.write_all(&text).await?;
    stream.flush().await?;
    Ok(())
}

async fn receive(stream: &mut (impl AsyncRead + Unpin)) -> anyhow::Result<Update> {
    let length = stream.read_u32().await?;
    ensure!(
        length <= MESSAGE_BYTES_MAX,
        "a message of {length} bytes is too long"
    );
    let mut text = vec![0; usize::try_from(length)?];
    stream.read_exact(&mut text).await?;
    Ok(serde_json::from_slice(&text)?)
}

/// Connections of other gateways, by the gateway's node.
#[derive(Debug)]
pub struct Copies {
    most: usize,
    all: Mutex<BTreeMap<String, Copied>>,
}

impl Default for Copies {
    fn default() -> Self {
        Self::new(COPIES_MAX)
    }
}

#[derive(Debug)]
struct Copied {
    heard: Instant,
    connections: BTreeSet<Connection>,
}

impl Copies {
    const fn new(most: usize) -> Self {
        Self {
            most,
            all: Mutex::new(BTreeMap::new()),
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Copied>> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes an update of a gateway that has these `addresses`. Returns the number of connections beyond the limit.
    fn note(
        &self,
        gateway: &str,
        addresses: &BTreeSet<IpAddr>,
        update: &Update,
        is_first: bool,
    ) -> u64 {
        let mut all = self.lock();
        let others = all.iter().filter(|(of, _)| *of != gateway);
        let of_others: usize = others.map(|(_, copied)| copied.connections.len()).sum();
        let capacity = self.most.saturating_sub(of_others).min(self.most / PARTS);
        let copied = all.entry(gateway.to_owned()).or_insert_with(|| Copied {
            heard: Instant::now(),
            connections: BTreeSet::new(),
        });
        copied.heard = Instant::now();
        if is_first {
            copied.connections.clear();
        }
        for connection in &update.ended {
            copied.connections.remove(connection);
        }
        let mut left_out = 0;
        for connection in &update.begun {
            if !connection.is_sound() || !addresses.contains(&connection.seen_as.ip()) {
                continue;
            }
            if copied.connections.len() < capacity {
                copied.connections.insert(*connection);
            } else {
                left_out += 1;
            }
        }
        left_out
    }

    /// Takes this node's own connections.
    pub fn note_own(&self, addresses: &BTreeSet<IpAddr>, found: &[Translation]) {
        let update = Update {
            begun: found.iter().filter_map(Connection::of).collect(),
            ended: Vec::new(),
        };
        self.note(OWN, addresses, &update, true);
    }

    /// Forgets copies that are too old, and returns the number of the others.
    fn forget_old(&self) -> usize {
        let mut all = self.lock();
        all.retain(|_, copied| copied.heard.elapsed() < KEPT_FOR);
        all.values().map(|copied| copied.connections.len()).sum()
    }

    /// Returns the connections under an address, those of its last gateway first.
    pub fn under(&self, ip: IpAddr) -> Vec<Translation> {
        let all = self.lock();
        let copied = all.values();
        let copied = copied.filter(|copied| copied.heard.elapsed() < KEPT_FOR);
        let mut copied: Vec<&Copied> = copied.collect();
        copied.sort_by_key(|copied| std::cmp::Reverse(copied.heard));
        let connections = copied.into_iter().flat_map(|copied| &copied.connections);
        connections
            .filter(|connection| connection.seen_as.ip() == ip)
            .map(Connection::translation)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connection(port: u16, seen_as: &str) -> Connection {
        Connection {
            protocol: PROTOCOL_TCP,
            from: SocketAddr::from(([10, 1, 1, 4], port)),
            to: "203.0.113.9:443".parse().unwrap(),
            seen_as: SocketAddr::new(seen_as.parse().unwrap(), port),
        }
    }

    #[tokio::test]
    async fn the_next_gateway_has_what_the_first_one_sends_in_bounded_messages() {
        const SHARED: &str = "198.51.100.7";
        let ip: IpAddr = SHARED.parse().unwrap();
        let (mut near, mut far) = tokio::io::duplex(1 << 10);
        let count = u16::try_from(BATCH_MAX).unwrap() + 1;
        let first: BTreeSet<Connection> =
            (1..=count).map(|port| connection(port, SHARED)).collect();
        let second: BTreeSet<Connection> = first.iter().skip(1).copied().collect();
        let (addresses, none) = (BTreeSet::from([ip]), BTreeSet::new());
        let updates: Vec<Update> = changes(&none, &first, &addresses)
            .chain(changes(&first, &second, &addresses))
            .chain(changes(&second, &second, &addresses))
            .collect();
        let sizes = updates
            .iter()
            .map(|update| (update.begun.len(), update.ended.len()));
        let sizes: Vec<(usize, usize)> = sizes.collect();
        assert_eq!(sizes, [(BATCH_MAX, 0), (1, 0), (0, 1), (0, 0)]);
        let total = updates.len();
        let sending = async {
            for update in &updates {
                send(&mut near, update).await.unwrap();
            }
        };
        let copies = Copies::default();
        let receiving = async {
            for number in 0..total {
                let update = receive(&mut far).await.unwrap();
                let left_out = copies.note("n1", &addresses, &update, number == 0);
                assert_eq!(left_out, 0);
            }
        };
        tokio::join!(sending, receiving);
        let expected: Vec<Translation> = second.iter().map(Connection::translation).collect();
        assert_eq!(copies.under(ip), expected);
        assert_eq!(copies.forget_old(), second.len());
        // Another TCP connection begins anew.
        copies.note("n1", &addresses, &Update::default(), true);
        assert!(copies.under(ip).is_empty());
        // It does not get what it may not know.
        let nothing = BTreeSet::new();
        let mut other = changes(&none, &first, &nothing);
        assert!(other.next().unwrap().begun.is_empty() && other.next().is_none());
    }

    #[test]
    fn a_gateway_speaks_only_for_its_own_addresses() {
        let copies = Copies::default();
        let own: IpAddr = "198.51.100.7".parse().unwrap();
        let other: IpAddr = "198.51.100.8".parse().unwrap();
        let mixed = Connection {
            to: "[2001:db8::9]:443".parse().unwrap(),
            ..connection(2, "198.51.100.7")
        };
        let update = Update {
            begun: vec![
                connection(1, "198.51.100.7"),
                connection(1, "198.51.100.8"),
                mixed,
            ],
            ended: Vec::new(),
        };
        copies.note("n1", &[own].into(), &update, true);
        assert_eq!(copies.under(own).len(), 1);
        assert_eq!(copies.under(other), []);
    }

    #[test]
    fn a_gateway_that_was_cut_off_for_a_moment_continues_its_own_connections() {
        let copies = Copies::default();
        let own: IpAddr = "198.51.100.7".parse().unwrap();
        let found = ["198.51.100.7", "198.51.100.8"].map(|ip| connection(1, ip).translation());
        copies.note_own(&[own].into(), &found);
        assert_eq!(copies.under(own), found[..1]);
    }

    #[test]
    fn copies_have_a_limit_for_each_gateway_and_one_for_all() {
        const SHARED: &str = "198.51.100.7";
        let copies = Copies::new(4 * 2);
        let addresses = BTreeSet::from([SHARED.parse().unwrap()]);
        let update = Update {
            begun: (1..=3).map(|port| connection(port, SHARED)).collect(),
            ended: Vec::new(),
        };
        for gateway in ["n1", "n2", "n3", "n4"] {
            assert_eq!(copies.note(gateway, &addresses, &update, true), 1);
        }
        assert_eq!(copies.note("n5", &addresses, &update, true), 3);
        assert_eq!(copies.forget_old(), 8);
    }

    #[tokio::test]
    async fn a_message_that_is_too_long_is_refused() {
        let (mut near, mut far) = tokio::io::duplex(64);
        near.write_u32(MESSAGE_BYTES_MAX + 1).await.unwrap();
        let error = receive(&mut far).await.unwrap_err().to_string();
        assert!(error.contains("too long"), "{error}");
    }
}
