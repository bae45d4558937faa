//! Connections that are still in their handshake. Their number is limited, so that clients that never finish keep
//! nobody out.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::oneshot;
use tracing::warn;

/// Interval for logging that connections were closed.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Unfinished handshakes on a port. Past the limit, the oldest one from the address with the most is closed. So a
/// single host only closes its own, and ordinary clients are not affected.
#[derive(Debug, Clone)]
pub struct PendingConnections {
    state: Arc<Mutex<State>>,
    port: &'static str,
    most: usize,
    evicted: Counter,
    is_random: bool,
}

#[derive(Debug, Default)]
struct State {
    next: u64,
    count: usize,
    /// By address, in order of arrival.
    open: HashMap<IpAddr, BTreeMap<u64, oneshot::Sender<()>>>,
    warned: Option<Instant>,
}

impl State {
    fn remove(&mut self, address: IpAddr, number: u64) -> Option<oneshot::Sender<()>> {
        let open = self.open.get_mut(&address)?;
        let told = open.remove(&number)?;
        if open.is_empty() {
            self.open.remove(&address);
        }
        self.count -= 1;
        Some(told)
    }

    /// The connection to close, and the number of its address's connections.
    fn next_to_go(&self) -> Option<(IpAddr, u64, usize)> {
        let oldest = self.open.iter().filter_map(|(address, open)| {
            let (number, _) = open.first_key_value()?;
            Some((*address, *number, open.len()))
        });
        oldest.max_by_key(|(_, number, count)| (*count, Reverse(*number)))
    }

    fn is_warning_due(&mut self, now: Instant) -> bool {
        let due = self
            .warned
            .is_none_or(|before| now.duration_since(before) >= WARNING_INTERVAL);
        if due {
            self.warned = Some(now);
        }
        due
    }
}

/// One unfinished handshake, counted until it is dropped.
#[derive(Debug)]
pub struct PendingConnection {
    address: IpAddr,
    number: u64,
    state: Arc<Mutex<State>>,
}

/// Reports that a connection was closed to make room.
#[derive(Debug)]
pub struct Evicted(oneshot::Receiver<()>);

impl PendingConnections {
    /// Allows `most` at once on `port`, which is the name for the log. `evicted` counts closed ones.
    #[must_use]
    pub fn new(port: &'static str, most: usize, evicted: Counter) -> Self {
        Self {
            state: Arc::default(),
            port,
            most,
            evicted,
            is_random: false,
        }
    }

    /// Closes a random connection of that address in place of the oldest. Behind a proxy all clients have one address.
    /// A flood that renews the pool within a round trip would there close every handshake; now a retry can succeed.
    #[must_use]
    pub fn with_random_drop(self) -> Self {
        Self {
            is_random: true,
            ..self
        }
    }

    /// One more, from `address`.
    #[must_use]
    pub fn begin(&self, address: IpAddr) -> (PendingConnection, Evicted) {
        let address = address.to_canonical();
        let (told, evicted) = oneshot::channel();
        let mut state = self.state.lock();
        if state.count >= self.most {
            self.make_room(&mut state);
        }
        let number = state.next;
        state.next += 1;
        state.count += 1;
        state.open.entry(address).or_default().insert(number, told);
        let connection = PendingConnection {
            address,
            number,
            state: Arc::clone(&self.state),
        };
        (connection, Evicted(evicted))
    }

    fn make_room(&self, state: &mut State) {
        let Some((address, mut number, count)) = state.next_to_go() else {
            return;
        };
        if self.is_random
            && let Some(open) = state.open.get(&address)
            && let Some(drawn) = open.keys().nth(rand::random_range(0..count))
        {
            number = *drawn;
        }
        self.evicted.inc();
        if state.is_warning_due(Instant::now()) {
            warn!(
                port = self.port,
                %address,
                of_this_address = count,
                limit = self.most,
                "too many unfinished handshakes; closed one from the address with the most"
            );
        }
        if let Some(told) = state.remove(address, number) {
            // The connection may have ended already.
            let _gone = told.send(());
        }
    }
}

impl Drop for PendingConnection {
    fn drop(&mut self) {
        self.state.lock().remove(self.address, self.number);
    }
}

impl Evicted {
    /// Returns when the connection must close. Never returns if it has ended otherwise.
    pub async fn told(&mut self) {
        if (&mut self.0).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const ONE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));
    const OTHER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 2));

    #[test]
    fn the_oldest_makes_room_and_those_that_ended_need_none() {
        let count = Counter::default();
        let pending = PendingConnections::new("test", 2, count.clone());
        let (first, mut first_told) = pending.begin(ONE);
        let (second, mut second_told) = pending.begin(ONE);
        drop(first);
        assert_eq!(first_told.told().now_or_never(), None);
        let (_third, mut third_told) = pending.begin(OTHER);
        assert_eq!(count.get(), 0);
        let (_fourth, mut fourth_told) = pending.begin(OTHER);
        assert_eq!(second_told.told().now_or_never(), Some(()));
        assert_eq!(third_told.told().now_or_never(), None);
        assert_eq!(fourth_told.told().now_or_never(), None);
        assert_eq!(count.get(), 1);
        drop(second);
    }

    #[test]
    fn a_flood_from_one_address_ends_no_other_addresss_beginning() {
        let count = Counter::default();
        let pending = PendingConnections::new("test", 16, count.clone());
        let (replica, mut told) = pending.begin(OTHER);
        let mapped = IpAddr::V6("::ffff:192.0.2.1".parse().unwrap());
        let mut flood: Vec<_> = (0..200)
            .map(|n| pending.begin(if n % 2 == 0 { ONE } else { mapped }))
            .collect();
        // One that comes into the flood has its place, too.
        let (late, mut late_told) = pending.begin(OTHER);
        flood.extend((0..200).map(|_| pending.begin(ONE)));
        assert_eq!(told.told().now_or_never(), None);
        assert_eq!(late_told.told().now_or_never(), None);
        assert_eq!(count.get(), 402 - 16);
        let ended = flood
            .iter_mut()
            .filter_map(|(_, told)| told.told().now_or_never())
            .count();
        assert_eq!(ended, 402 - 16);
        drop((replica, late, flood));
        let state = pending.state.lock();
        assert_eq!((state.count, state.open.len()), (0, 0));
    }

    #[test]
    fn a_flood_is_told_now_and_then() {
        let (mut state, start) = (State::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let told = [0, 1, 59, 60, 61, 121].map(|seconds| state.is_warning_due(at(seconds)));
        assert_eq!(told, [true, false, false, true, false, true]);
    }

    #[test]
    fn with_random_drop_a_retry_outlasts_a_flood_from_its_own_address() {
        let address = IpAddr::from([192, 0, 2, 1]);
        // One attempt in eight survives, so all fail less than once in 10^50 runs.
        let survives = |pool: PendingConnections| {
            let mut flood = Vec::new();
            (0..1_000).any(|_| {
                let (_attempt, mut evicted) = pool.begin(address);
                flood.extend((0..32).map(|_| pool.begin(address)));
                evicted.0.try_recv().is_err()
            })
        };
        let pool = || PendingConnections::new("port", 16, Counter::default());
        assert!(!survives(pool()));
        assert!(survives(pool().with_random_drop()));
    }
}
