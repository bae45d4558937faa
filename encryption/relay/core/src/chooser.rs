//! Chooses the path to one WireGuard device of a peer's node, and decides when to probe.
//!
//! Probes follow traffic. The path in use is probed every 150 ms. At the first late answer all others are probed too, so that a
//! successor is known when the path is given up.
//!
//! The agents' own slow probes are no traffic. A relayed pair with only those *checks* its better paths now and then, with one small
//! probe each. An answer starts the ordinary search.
//!
//! A firewall may pass other UDP and drop WireGuard. So probes between the nodes take each [`Shape`] in turn, and only answers of the
//! last one count. If WireGuard still gets no answer, the path is banned.
//!
//! Within a cluster, a direct path must work while the other node runs no forwarder, and so answers no probes. Until one is answered,
//! WireGuard chooses: it gets each datagram on all paths, and answers on the first.

mod ban;

use std::net::SocketAddr;
use std::time::Duration;

use crate::shape::Shape;
use ban::Ban;

const PROBE_EVERY: Duration = Duration::from_millis(150);
/// A path is down after this time without an answer, plus two round trips.
///
/// TCP retransmits about 0.2, 0.4, 0.8 and 1.7 s after a loss. Traffic must have moved before the third attempt.
const DOWN_AFTER: Duration = Duration::from_millis(450);
/// An older answer does not show that a path works now.
const FRESH_FOR: Duration = Duration::from_secs(1);
/// After this time, a node may have left the relay on which it was heard. Nodes behind a NAT send every 25 seconds.
const HEARD_FOR: Duration = Duration::from_secs(30);
const KEEPALIVE_BYTES: usize = 32;
/// At rest, a device sends fewer datagrams than this in a row before it hears the other one, keepalives aside.
const UNHEARD_MAX: u8 = 4;
/// Better paths are looked for until this long after the last traffic.
const AWAKE_FOR: Duration = Duration::from_secs(30);
/// Shortest time between two checks. Each follows a datagram, and the agents send those every six seconds, which makes 30.
const CHECK_EVERY: Duration = Duration::from_secs(27);
/// A path that is down gets a new attempt after a second for each failure. These are the limits, with and without a working path.
const RETRY_SECONDS_MAX: u32 = 10;
const RETRY_SECONDS_MAX_IN_DOUBT: u32 = 2;
/// Answers in a row before traffic leaves a working path for a better one.
const ANSWERS_TO_MOVE_UP: u32 = 3;
/// Answers in a row after which earlier failures are forgotten.
const ANSWERS_TO_FORGET: u32 = 50;
/// So many attempts in a row that pass only in part show a filter.
const FILTERED_ATTEMPTS_MIN: u32 = 2;
/// The first probe has full size, and then one in so many. It comes with a twin of [`NARROW_BYTES`]. A path that loses both counts as down.
const FULL_SIZE_EVERY: u32 = 16;
/// Datagrams on a narrow path. They fit an MTU of 1,420 over IPv4, and leave pods the 1,280 bytes that IPv6 needs.
pub const NARROW_BYTES: usize = 1_392;

/// A link, as a node knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Link {
    /// The node's stream to the server that has the link.
    pub stream: u64,
    /// That server's number for it.
    pub id: u64,
}

/// A path, from the best kind to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Path {
    /// To the address in the node's record.
    Direct(SocketAddr),
    /// To an address of its NAT.
    Public(SocketAddr),
    /// Through servers that exchange datagrams.
    RelayUdp(Link),
    /// Through their stream.
    RelayTcp(Link),
    /// Through a node of the own cluster, by its place in `relay.servers`.
    NodeRelay(usize),
}

impl Path {
    /// The name of its kind, as in status and metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Direct(_) => "direct",
            Self::Public(_) => "public",
            Self::RelayUdp(_) => "relay-udp",
            Self::RelayTcp(_) | Self::NodeRelay(_) => "relay-tcp",
        }
    }

    /// The endpoint, unless the path is relayed.
    #[must_use]
    pub const fn address(self) -> Option<SocketAddr> {
        match self {
            Self::Direct(address) | Self::Public(address) => Some(address),
            Self::RelayUdp(_) | Self::RelayTcp(_) | Self::NodeRelay(_) => None,
        }
    }

    const fn rank(self) -> u8 {
        match self {
            Self::Direct(_) => 0,
            Self::Public(_) => 1,
            Self::RelayUdp(_) => 2,
            Self::RelayTcp(_) | Self::NodeRelay(_) => 3,
        }
    }

    const fn is_tcp(self) -> bool {
        matches!(self, Self::RelayTcp(_) | Self::NodeRelay(_))
    }
}

/// The size of an answer, which is that of its probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Size {
    /// Not padded.
    Small,
    /// [`NARROW_BYTES`].
    Narrow,
    /// That of the device's datagrams.
    Full,
}

/// A probe to send now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ping {
    /// The path to probe.
    pub path: Path,
    /// It must be as large as the device's datagrams.
    pub is_full_size: bool,
    /// Its header and size on the wire.
    pub shape: Shape,
}

#[derive(Debug)]
struct Candidate {
    path: Path,
    /// Times of the last probe, and of the last one that was answered.
    sent: Option<Duration>,
    answered: Option<Duration>,
    waiting_since: Option<Duration>,
    round_trip: Duration,
    /// Answers since it was last down.
    answers: u32,
    failures: u32,
    /// Full-size probes in a row of which only the twin was answered.
    narrow_answers: u32,
    /// The other node's probe has arrived on it, so it may work again.
    is_triggered: bool,
    /// Of its next probes.
    shape: Shape,
    /// Attempts in a row that have failed after a plain probe had passed.
    filtered_attempts: u32,
}

impl Candidate {
    const fn new(path: Path) -> Self {
        Self {
            path,
            sent: None,
            answered: None,
            waiting_since: None,
            round_trip: Duration::ZERO,
            answers: 0,
            failures: 0,
            narrow_answers: 0,
            is_triggered: false,
            shape: Shape::Plain,
            filtered_attempts: 0,
        }
    }

    fn fail(&mut self) {
        let is_filtered = self.shape != Shape::Plain && self.answers < ANSWERS_TO_MOVE_UP;
        self.filtered_attempts = if is_filtered {
            self.filtered_attempts.saturating_add(1)
        } else {
            0
        };
        (self.waiting_since, self.answers, self.shape) = (None, 0, Shape::Plain);
        self.failures = self.failures.saturating_add(1);
    }

    /// Whether an answer to the probe of time `sent` is neither a replay nor stale.
    fn awaits(&self, sent: Duration, now: Duration) -> bool {
        self.answered < Some(sent)
            && Some(sent) <= self.sent
            && now.saturating_sub(sent) <= AWAKE_FOR
    }

    fn has_waited(&self, now: Duration, limit: Duration) -> bool {
        let limit = limit + 2 * self.round_trip;
        self.waiting_since.is_some_and(|since| now >= since + limit)
    }

    fn is_under_way(&self) -> bool {
        self.waiting_since.is_some() || (self.sent.is_none() && self.shape != Shape::Plain)
    }

    fn is_measuring(&self) -> bool {
        (1..ANSWERS_TO_MOVE_UP).contains(&self.narrow_answers)
    }

    fn is_sound(&self, now: Duration) -> bool {
        self.answers > 0 && !self.has_waited(now, PROBE_EVERY)
    }

    fn is_fresh(&self, now: Duration) -> bool {
        let limit = FRESH_FOR + self.round_trip;
        self.is_sound(now) && self.answered.is_some_and(|at| now < at + limit)
    }

    fn is_due(&self, now: Duration, retry_seconds_max: u32) -> bool {
        let pause = if self.answers > 0 || self.waiting_since.is_some() || self.is_triggered {
            PROBE_EVERY
        } else {
            Duration::from_secs(self.failures.min(retry_seconds_max).into())
        };
        self.sent.is_none_or(|sent| now >= sent + pause)
    }
}

/// The paths to one device.
#[derive(Debug, Default)]
pub struct Chooser {
    candidates: Vec<Candidate>,
    current: Option<Path>,
    /// There was traffic since the last probe of the current path.
    is_used: bool,
    awake_until: Duration,
    ban: Ban,
    waits_for_traffic: bool,
    /// The other node may answer no probes.
    may_be_mute: bool,
    /// The path and time of its last relayed datagram.
    heard: Option<(Path, Duration)>,
    is_resting: bool,
    /// Datagrams of this node's device since then.
    unheard: u8,
    is_check_due: bool,
    checked_at: Duration,
}

impl Chooser {
    /// Searches no path before there is traffic. Otherwise thousands of VMs would all probe each other through the servers.
    #[must_use]
    pub fn on_demand() -> Self {
        Self {
            waits_for_traffic: true,
            ..Self::default()
        }
    }

    /// The same for a node that may answer no probes.
    #[must_use]
    pub fn with_fallback() -> Self {
        Self {
            may_be_mute: true,
            ..Self::on_demand()
        }
    }

    /// The paths for a datagram of the device.
    pub fn paths_for(&self, datagram: &[u8], now: Duration) -> impl Iterator<Item = Path> {
        let all = self.candidates.iter().map(|candidate| candidate.path);
        let only = if self.may_be_mute {
            // Handshakes take all paths, and so lead back to a direct one.
            let is_handshake = matches!(datagram, [1 | 2, 0, 0, 0, ..]);
            let heard = self.heard.filter(|(path, at)| {
                !is_handshake && now < *at + HEARD_FOR && all.clone().any(|known| known == *path)
            });
            self.working().or(heard).map(|(path, _)| path)
        } else {
            self.current.or_else(|| self.first_guess())
        };
        let takes_all = self.may_be_mute && only.is_none();
        only.into_iter().chain(all.filter(move |_| takes_all))
    }

    /// Whether the device should send to the forwarder, although no path is known to work.
    #[must_use]
    pub fn is_guessing(&self) -> bool {
        self.working().is_none()
            && (self.may_be_mute || (self.waits_for_traffic && self.current.is_none()))
    }

    /// A relay for traffic before any probe is answered, if it searches on demand. It prefers the path on which the other one was heard.
    fn first_guess(&self) -> Option<Path> {
        let heard = self.heard.map(|(path, _)| path);
        if !self.waits_for_traffic {
            return heard;
        }
        let paths = self.candidates.iter().map(|candidate| candidate.path);
        let relays = paths.filter(|path| path.address().is_none());
        // Datagrams can reach a new stream before its list of links.
        relays.max_by_key(|path| Some(*path) == heard).or(heard)
    }

    /// Sets the possible paths.
    pub fn set_paths(&mut self, paths: &[Path], now: Duration) {
        let had = self.candidates.len();
        self.candidates.retain(|known| paths.contains(&known.path));
        let mut is_changed = had != self.candidates.len();
        for path in paths {
            if self.candidates.iter().all(|known| known.path != *path) {
                is_changed = true;
                self.candidates.push(Candidate::new(*path));
            }
        }
        self.current = self.current.filter(|path| paths.contains(path));
        if is_changed && !self.waits_for_traffic {
            self.awake_until = now + AWAKE_FOR;
        }
    }

    /// Notes traffic in either direction.
    pub fn note_traffic(&mut self, now: Duration) {
        self.is_used = true;
        self.awake_until = now + AWAKE_FOR;
    }

    /// Says whether the agent knows of no use. It may have ended since, so datagrams that show a failed path count all the same.
    pub const fn set_resting(&mut self, is_resting: bool) {
        self.is_resting = is_resting;
    }

    /// Notes datagrams of this node's device.
    pub fn note_datagrams(&mut self, data: &[u8], now: Duration) {
        if data.len() != KEEPALIVE_BYTES {
            self.unheard = self.unheard.saturating_add(1);
        }
        self.note_data(data, self.unheard >= UNHEARD_MAX, now);
    }

    /// A node behind NAT sends keepalives to all, so those start no search while traffic has a way.
    fn note_data(&mut self, data: &[u8], is_in_doubt: bool, now: Duration) {
        let is_pathless = self.working().is_none() && !self.is_guessing();
        if is_pathless || (data.len() != KEEPALIVE_BYTES && (is_in_doubt || !self.is_resting)) {
            self.note_traffic(now);
        } else if data.len() != KEEPALIVE_BYTES {
            // The warning must last as long as the filter.
            if self.is_filtered(now) {
                self.awake_until = now + AWAKE_FOR;
            }
            self.is_check_due = now >= self.awake_until.max(self.checked_at + CHECK_EVERY);
        }
    }

    /// The answer to a check proves nothing about large datagrams, so it only starts the search.
    fn note_check_passed(&mut self, sent: Duration) {
        if sent == self.checked_at {
            self.awake_until = self.awake_until.max(sent + AWAKE_FOR);
        }
    }

    fn take_checks(&mut self, now: Duration) -> Vec<Ping> {
        if !std::mem::take(&mut self.is_check_due) || now < self.awake_until {
            return Vec::new();
        }
        self.checked_at = now;
        let rank = self.working().map_or(0, |(path, _)| path.rank());
        let paths = self.candidates.iter().map(|candidate| candidate.path);
        let better = paths.filter(|path| path.rank() < rank && !self.ban.covers(*path, now));
        let check = |path| Ping {
            path,
            is_full_size: false,
            shape: Shape::Plain,
        };
        better.map(check).collect()
    }

    /// Whether [`Self::poll`] has nothing to do until something is noted.
    #[must_use]
    pub fn is_asleep(&self, now: Duration) -> bool {
        now >= self.awake_until
            && !self.is_check_due
            && !self.candidates.iter().any(Candidate::is_under_way)
    }

    /// Notes relayed datagrams of the other device.
    pub fn note_heard(&mut self, path: Path, data: &[u8], now: Duration) {
        // The other node may have left a path that this one still takes.
        let has_moved = self.heard.is_some_and(|(before, _)| before != path)
            || self.current.is_some_and(|own| own.address().is_some());
        (self.heard, self.unheard) = (Some((path, now)), 0);
        self.note_data(data, has_moved, now);
    }

    /// Notes that the device has sent again, although an answer of the other one is overdue.
    pub fn note_unanswered(&mut self, now: Duration) {
        let has_relay = self
            .candidates
            .iter()
            .any(|candidate| candidate.path.address().is_none());
        if has_relay && let Some((path, _)) = self.working() {
            self.ban.note_unanswered(path, now);
        }
        for candidate in &mut self.candidates {
            if self.ban.covers(candidate.path, now) {
                *candidate = Candidate::new(candidate.path);
            }
        }
    }

    /// Notes that the device has heard the other one since.
    pub fn note_answered(&mut self, now: Duration) {
        self.ban.note_answered(now);
    }

    /// Whether probes on this path must get no answer. The other node then leaves it too.
    #[must_use]
    pub fn is_banned(&self, path: Path, now: Duration) -> bool {
        self.ban.covers(path, now)
    }

    /// Whether traffic is relayed because a better path passes other UDP, but not WireGuard.
    #[must_use]
    pub fn is_filtered(&self, now: Duration) -> bool {
        let shows_filter =
            |candidate: &Candidate| candidate.filtered_attempts >= FILTERED_ATTEMPTS_MIN;
        now < self.awake_until
            && self
                .working()
                .is_some_and(|(path, _)| path.address().is_none())
            && (self.ban.is_repeated(now) || self.candidates.iter().any(shows_filter))
    }

    /// Notes the answer to a probe whose shape is not the last. The next shape follows at once.
    pub fn note_shape_passed(&mut self, path: Path, sent: Duration, shape: Shape, now: Duration) {
        self.note_check_passed(sent);
        if let Some(candidate) = self.find(path)
            && candidate.shape == shape
            && candidate.awaits(sent, now)
        {
            candidate.shape = match shape {
                Shape::Plain => Shape::Handshake,
                Shape::Handshake | Shape::Transport => Shape::Transport,
            };
            (candidate.answered, candidate.round_trip) = (Some(sent), now.saturating_sub(sent));
            (candidate.sent, candidate.waiting_since) = (None, None);
        }
    }

    /// Notes a probe of the other node. As with ICE's triggered checks, that path is tried at once, while both NATs are open.
    pub fn note_ping(&mut self, path: Path, now: Duration) {
        if let Some(candidate) = self.find(path) {
            candidate.is_triggered = candidate.answers == 0;
        }
        // The other node has traffic, or has just started. One attempt is enough, because it asks again.
        if self.working().is_none() {
            self.awake_until = self.awake_until.max(now + PROBE_EVERY);
        }
    }

    /// Notes the answer to the probe of time `sent`. Replays are ignored.
    pub fn note_pong(&mut self, path: Path, sent: Duration, size: Size, now: Duration) {
        self.note_check_passed(sent);
        // The twin's answer may have come first.
        if let (Size::Full, Some(candidate)) = (size, self.find(path))
            && candidate.answered <= Some(sent)
        {
            candidate.narrow_answers = 0;
        }
        let sample = now.saturating_sub(sent);
        let Some(candidate) = self
            .find(path)
            .filter(|candidate| candidate.awaits(sent, now))
        else {
            return;
        };
        candidate.round_trip = match candidate.answers {
            0 => sample,
            _ => (3 * candidate.round_trip + sample) / 4,
        };
        candidate.answered = Some(sent);
        candidate.waiting_since = None;
        if size == Size::Narrow && candidate.narrow_answers < ANSWERS_TO_MOVE_UP {
            candidate.narrow_answers += 1;
        }
        candidate.answers = candidate.answers.saturating_add(1);
        if candidate.answers >= ANSWERS_TO_FORGET {
            candidate.failures = 0;
        }
        self.choose(now);
    }

    /// Advances the time, and returns the probes to send. Call it several times in 150 ms.
    pub fn poll(&mut self, now: Duration) -> Vec<Ping> {
        for candidate in &mut self.candidates {
            if candidate.has_waited(now, DOWN_AFTER) {
                candidate.fail();
            }
        }
        let has_path = self.working().is_some();
        self.ban.follow(has_path, now);
        self.choose(now);
        let sound = self.chosen().filter(|chosen| chosen.is_sound(now));
        let sound = sound.map(|chosen| chosen.path);
        let retry = sound.map_or(RETRY_SECONDS_MAX_IN_DOUBT, |_| RETRY_SECONDS_MAX);
        let mut pings = self.take_checks(now);
        for candidate in &mut self.candidates {
            let path = candidate.path;
            let is_wanted = match sound {
                Some(sound) if sound == path => self.is_used || candidate.is_measuring(),
                Some(sound) => path.rank() < sound.rank(),
                None => true,
            };
            let is_wanted = is_wanted && now < self.awake_until && !self.ban.covers(path, now);
            if !(is_wanted || candidate.is_under_way()) || !candidate.is_due(now, retry) {
                continue;
            }
            self.is_used &= self.current != Some(path);
            (candidate.sent, candidate.is_triggered) = (Some(now), false);
            candidate.waiting_since.get_or_insert(now);
            let is_full_size = (candidate.is_measuring()
                || candidate.answers.is_multiple_of(FULL_SIZE_EVERY))
                && !path.is_tcp()
                && candidate.shape != Shape::Handshake;
            pings.push(Ping {
                path,
                is_full_size,
                shape: candidate.shape,
            });
        }
        pings
    }

    /// The path for traffic. It stays while no other one answers.
    #[must_use]
    pub const fn current(&self) -> Option<Path> {
        self.current
    }

    /// The current path and its round trip, unless it is down.
    #[must_use]
    pub fn working(&self) -> Option<(Path, Duration)> {
        let chosen = self.chosen().filter(|chosen| chosen.answers > 0)?;
        Some((chosen.path, chosen.round_trip))
    }

    /// Whether the current path takes only [`NARROW_BYTES`]. That is known before traffic moves up to it.
    #[must_use]
    pub fn is_narrow(&self) -> bool {
        self.chosen()
            .is_some_and(|of| of.narrow_answers == ANSWERS_TO_MOVE_UP)
    }

    fn find(&mut self, path: Path) -> Option<&mut Candidate> {
        self.candidates.iter_mut().find(|known| known.path == path)
    }

    fn chosen(&self) -> Option<&Candidate> {
        let path = self.current?;
        self.candidates.iter().find(|known| known.path == path)
    }

    /// Never moves between working paths of one kind, because each move can reorder packets.
    fn choose(&mut self, now: Duration) {
        let working = self.working();
        // A direct path needs three shapes. Traffic may be on it already, and a relay that answers sooner must not take that away.
        let is_direct_near = self
            .candidates
            .iter()
            .any(|other| other.shape != Shape::Plain && other.answers == 0);
        let better = self.candidates.iter().filter(|other| {
            let is_proven = other.answers >= ANSWERS_TO_MOVE_UP;
            let must_wait =
                self.may_be_mute && other.path.is_tcp() && (!is_proven || is_direct_near);
            other.is_fresh(now)
                && !must_wait
                && working.is_none_or(|(path, _)| is_proven && other.path.rank() < path.rank())
        });
        if let Some(best) = better.min_by_key(|other| (other.path.rank(), other.round_trip)) {
            self.current = Some(best.path);
        }
    }
}

#[cfg(test)]
mod tests;
