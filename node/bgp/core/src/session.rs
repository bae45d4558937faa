//! The state machine of one session.

use std::collections::BTreeSet;
use std::net::IpAddr;

use clustermesh_api::bgp::{ESTABLISHED, Neighbor, SessionReport, SessionSettings};
use clustermesh_api::manifest::IpFamily;
use ipnetwork::IpNetwork;

use crate::fault::Fault;
use crate::wire::{self, Message, Open, PREFIXES_PER_UPDATE_MAX, Path};

/// Pause after the first failure, milliseconds. Each further one doubles it.
const RETRY_MS_MIN: u64 = 1_000;
/// Longest pause, milliseconds. A session that has lasted so long starts again with the shortest one.
const RETRY_MS_MAX: u64 = 30_000;
/// Time limit of the TCP handshake, and then of the router's OPEN.
const OPEN_SECONDS_MAX: u16 = 10;

/// The states of RFC 4271. `Active` is missing, because the speaker accepts no connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// It waits for the next attempt. The caller sends the last bytes, and closes the connection.
    Idle,
    /// The caller opens a TCP connection.
    Connect,
    /// It waits for the router's OPEN.
    OpenSent,
    /// It waits for the router's KEEPALIVE.
    OpenConfirm,
    /// It announces routes.
    Established,
}

/// The state that ends with a TCP connection.
#[derive(Debug, Default)]
struct Connection {
    /// One for each family that is offered. After the router's OPEN, only for those that it offers too.
    next_hops: Vec<IpAddr>,
    path: Option<Path>,
    /// The start of a message that is not complete.
    input: Vec<u8>,
    /// Prefixes whose present state the router has not got yet.
    pending: BTreeSet<IpNetwork>,
    owes_end_of_rib: bool,
    keepalive_ms: Option<u64>,
    established_ms: Option<u64>,
}

/// One session, over any number of TCP connections. Times are milliseconds of a monotonic clock.
#[derive(Debug)]
pub struct Session {
    neighbor: Neighbor,
    state: State,
    connection: Connection,
    /// Messages that [`Self::transmit`] returns first.
    output: Vec<u8>,
    /// When the state ends: by the next attempt if it is idle, else by the hold timer.
    expires_ms: Option<u64>,
    hold_seconds: u16,
    retry_ms: u64,
    /// No connection of this process has been established yet.
    has_restarted: bool,
    fault: Option<Fault>,
}

impl Session {
    /// Creates a session that connects at once.
    #[must_use]
    pub fn new(neighbor: Neighbor) -> Self {
        Self {
            neighbor,
            state: State::Idle,
            connection: Connection::default(),
            output: Vec::new(),
            expires_ms: Some(0),
            hold_seconds: OPEN_SECONDS_MAX,
            retry_ms: RETRY_MS_MIN,
            has_restarted: true,
            fault: None,
        }
    }

    /// The state, which tells the caller what to do with the connection.
    #[must_use]
    pub const fn state(&self) -> State {
        self.state
    }

    /// The present settings.
    #[must_use]
    pub const fn settings(&self) -> &SessionSettings {
        &self.neighbor.settings
    }

    /// Takes new routes or settings. Only other settings reset the session.
    pub fn configure(&mut self, neighbor: Neighbor, now_ms: u64) {
        if neighbor.settings != self.neighbor.settings {
            self.retry_ms = RETRY_MS_MIN;
            self.fail(Fault::Reconfigured, now_ms);
        } else if self.state == State::Established {
            self.connection
                .pending
                .extend(&neighbor.prefixes ^ &self.neighbor.prefixes);
        }
        self.neighbor = neighbor;
    }

    /// Ends the session for good, so that the router drops its routes at once.
    pub fn delete(&mut self, now_ms: u64) {
        self.fail(Fault::Deleted, now_ms);
        self.expires_ms = None;
    }

    /// The TCP connection is open, from the address `local`.
    pub fn connected(&mut self, local: IpAddr, now_ms: u64) {
        let next_hops = Vec::from_iter([local].into_iter().chain(self.settings().other_next_hop));
        let families = Vec::from_iter(next_hops.iter().copied().map(IpFamily::of));
        self.connection.next_hops = next_hops;
        self.state = State::OpenSent;
        self.restart_hold_timer(now_ms);
        match wire::open(self.settings(), &families, self.has_restarted) {
            Ok(open) => self.output = open,
            Err(fault) => self.fail(fault, now_ms),
        }
    }

    /// The TCP connection has ended, or could not be opened.
    pub fn disconnected(&mut self, cause: String, now_ms: u64) {
        self.fail(Fault::Connection(cause), now_ms);
    }

    /// Takes bytes from the router.
    pub fn received(&mut self, bytes: &[u8], now_ms: u64) {
        if matches!(self.state, State::Idle | State::Connect) {
            return;
        }
        let mut input = std::mem::take(&mut self.connection.input);
        input.extend(bytes);
        let mut rest = &input[..];
        while let Some(message) = wire::take(&mut rest).transpose() {
            if let Err(fault) = message.and_then(|message| self.handle(message, now_ms)) {
                return self.fail(fault, now_ms);
            }
        }
        self.connection.input = rest.to_vec();
    }

    fn handle(&mut self, message: Message, now_ms: u64) -> Result<(), Fault> {
        match (self.state, message) {
            (_, Message::Notification(code, subcode)) => {
                return Err(Fault::Notified(code, subcode));
            }
            (State::OpenSent, Message::Open(open)) => self.accept(&open, now_ms)?,
            (State::OpenConfirm, Message::Keepalive) => {
                (self.state, self.fault, self.has_restarted) = (State::Established, None, false);
                self.connection.pending = self.neighbor.prefixes.clone();
                self.connection.owes_end_of_rib = true;
                self.connection.established_ms = Some(now_ms);
            }
            (State::Established, Message::Keepalive | Message::Update) => {}
            (State::Established, Message::RouteRefresh) => {
                self.connection.pending.extend(&self.neighbor.prefixes)
            }
            (_, message) => return Err(Fault::Unexpected(message.kind())),
        }
        self.restart_hold_timer(now_ms);
        Ok(())
    }

    fn accept(&mut self, open: &Open, now_ms: u64) -> Result<(), Fault> {
        let settings = &self.neighbor.settings;
        let is_internal = settings.asn == settings.local_asn;
        if open.asn != settings.asn {
            return Err(Fault::Asn {
                found: open.asn,
                expected: settings.asn,
            });
        }
        if open.router_id.is_unspecified() || (is_internal && open.router_id == settings.router_id)
        {
            return Err(Fault::Identifier);
        }
        let connection = &mut self.connection;
        connection
            .next_hops
            .retain(|ip| open.families.contains(&IpFamily::of(*ip)));
        if connection.next_hops.is_empty() {
            return Err(Fault::NoFamily(IpFamily::of(settings.address.ip())));
        }
        connection.path = Some(if is_internal {
            Path::Internal
        } else if open.has_four_byte_asn {
            Path::External(settings.local_asn)
        } else {
            Path::ExternalShort(
                settings
                    .local_asn
                    .try_into()
                    .map_err(|_| Fault::NoFourByteAsn)?,
            )
        });
        connection.keepalive_ms = Some(now_ms);
        self.hold_seconds = open.hold_seconds.min(settings.hold_seconds);
        self.state = State::OpenConfirm;
        Ok(())
    }

    /// A hold time of 0 turns the timers off, but only once the session is established.
    fn restart_hold_timer(&mut self, now_ms: u64) {
        self.expires_ms = match (self.hold_seconds, self.state) {
            (0, State::Established) => None,
            (0, _) => Some(now_ms + u64::from(OPEN_SECONDS_MAX) * 1_000),
            (seconds, _) => Some(now_ms + u64::from(seconds) * 1_000),
        };
    }

    fn fail(&mut self, fault: Fault, now_ms: u64) {
        if !matches!(self.state, State::Idle | State::Connect) {
            self.output = fault
                .notification()
                .map(|body| wire::notification(&body))
                .unwrap_or_default();
        }
        let ended = std::mem::take(&mut self.connection);
        if ended
            .established_ms
            .is_some_and(|since_ms| now_ms.saturating_sub(since_ms) >= RETRY_MS_MAX)
        {
            self.retry_ms = RETRY_MS_MIN;
        }
        // Nodes differ by up to a quarter, so that a router that restarts does not get all of them at once.
        let jitter_ms = self.retry_ms * u64::from(self.settings().router_id.octets()[3]) / 1_024;
        self.expires_ms = Some(now_ms + self.retry_ms - jitter_ms);
        self.retry_ms = RETRY_MS_MAX.min(self.retry_ms * 2);
        (self.state, self.fault) = (State::Idle, Some(fault));
    }

    /// When [`Self::tick`] has something to do.
    #[must_use]
    pub fn deadline_ms(&self) -> Option<u64> {
        self.expires_ms
    }

    /// When [`Self::transmit`] has a KEEPALIVE.
    #[must_use]
    pub fn keepalive_ms(&self) -> Option<u64> {
        self.connection.keepalive_ms
    }

    /// Lets time pass.
    pub fn tick(&mut self, now_ms: u64) {
        if self.expires_ms.is_none_or(|expires_ms| now_ms < expires_ms) {
            return;
        }
        match self.state {
            State::Idle => {
                (self.state, self.hold_seconds) = (State::Connect, OPEN_SECONDS_MAX);
                self.output.clear();
                self.restart_hold_timer(now_ms);
            }
            State::Connect => {
                self.disconnected("the TCP connection gets no answer".to_owned(), now_ms)
            }
            _ => self.fail(Fault::HoldTimer(self.hold_seconds), now_ms),
        }
    }

    /// Returns the next bytes to send; empty if there are none. UPDATEs are built only here, so a slow router fills no queue.
    pub fn transmit(&mut self, now_ms: u64) -> Vec<u8> {
        if self
            .connection
            .keepalive_ms
            .is_some_and(|due_ms| due_ms <= now_ms)
        {
            self.output.extend(wire::keepalive());
            let interval_ms = u64::from(self.hold_seconds) * 1_000 / 3;
            self.connection.keepalive_ms = (interval_ms > 0).then_some(now_ms + interval_ms);
        }
        if let Err(fault) = self.write_updates() {
            self.fail(fault, now_ms);
        }
        std::mem::take(&mut self.output)
    }

    fn write_updates(&mut self) -> Result<(), Fault> {
        let Connection {
            next_hops,
            pending,
            owes_end_of_rib,
            path: Some(path),
            ..
        } = &mut self.connection
        else {
            return Ok(());
        };
        while self.output.is_empty() && !pending.is_empty() {
            let batch = Vec::from_iter(
                std::iter::from_fn(|| pending.pop_first()).take(PREFIXES_PER_UPDATE_MAX),
            );
            for next_hop in &*next_hops {
                let of_family = batch
                    .iter()
                    .filter(|prefix| prefix.is_ipv4() == next_hop.is_ipv4());
                let (wanted, gone): (Vec<IpNetwork>, _) =
                    of_family.partition(|of| self.neighbor.prefixes.contains(of));
                if !wanted.is_empty() {
                    self.output
                        .extend(wire::announce(*path, *next_hop, &wanted)?);
                }
                if !gone.is_empty() {
                    self.output
                        .extend(wire::withdraw(IpFamily::of(*next_hop), &gone)?);
                }
            }
        }
        if pending.is_empty() && std::mem::take(owes_end_of_rib) {
            for next_hop in &*next_hops {
                self.output
                    .extend(wire::withdraw(IpFamily::of(*next_hop), &[])?);
            }
        }
        Ok(())
    }

    /// The state for people.
    #[must_use]
    pub fn report(&self) -> SessionReport {
        let state = match self.state {
            State::Idle => "idle",
            State::Connect => "connect",
            State::OpenSent => "opensent",
            State::OpenConfirm => "openconfirm",
            State::Established => ESTABLISHED,
        };
        let mut report = SessionReport {
            state: state.to_owned(),
            problem: self
                .fault
                .as_ref()
                .map(Fault::to_string)
                .unwrap_or_default(),
            routes: 0,
        };
        if self.state == State::Established {
            let next_hops = &self.connection.next_hops;
            let has_next_hop =
                |prefix: &&IpNetwork| next_hops.iter().any(|ip| ip.is_ipv4() == prefix.is_ipv4());
            let prefixes = self.neighbor.prefixes.iter();
            report.routes = prefixes
                .clone()
                .filter(has_next_hop)
                .count()
                .try_into()
                .unwrap_or(u32::MAX);
            if let Some(prefix) = prefixes.clone().find(|prefix| !has_next_hop(prefix)) {
                let family = IpFamily::of(prefix.ip()).name();
                report.problem = match self.settings().other_next_hop {
                    None => format!(
                        "no {family} routes: this node has no {family} address as their next hop"
                    ),
                    Some(_) => {
                        format!("no {family} routes: the router does not offer {family} unicast")
                    }
                };
            }
        }
        report
    }
}

#[cfg(test)]
mod tests;
