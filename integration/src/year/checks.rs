//! Observes the mesh after each step, and compares that with the oracle.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result};
use clustermesh_client::enrolment::validity;
use clustermesh_process::clock::unix_seconds;
use futures_util::future::{join_all, try_join_all};
use nix::sys::signal::{Signal, kill};
use serde_json::Value;

use super::facts::{
    ADMITTED, CLUSTERS, FIRST_NODES, Fact, Facts, MEMBERS, Name, Pair, VMS, cluster_of, pairs,
};
use super::mesh::Mesh;
use super::oracle::{Oracle, causes, failing_pairs, must_be_green};
use super::usage::{Resource, Usage};
use super::wires::Wire;
use super::{files, health};
use crate::promise;
use crate::traffic::resident::{self, Call, GUARDED_PORT, Heard, OPEN_PORT, Order, Outcome};

/// Longest silence of a pair that the guarantees cover. A jump expires all timeouts, so relays reconnect after each.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// The time limit of a call grows from the first to the second, so a lost packet costs little and a slow answer counts.
const CALL_LIMITS: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(10)];
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);
const FIRST_NEWS_PORT: u16 = 10_000;

/// A promise that can be broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Check {
    /// A new connection is answered.
    NewConnection,
    /// A connection lives as long as the guarantees cover its pair.
    EstablishedConnection,
    /// Datagrams arrive. Those of the admitted sender also show that the guarded port can be reached.
    Datagrams,
    /// A covered pair is never silent for long, also during an action. Untimed runs leave this out.
    NoSilence,
    /// A member learns a change of its own cluster, and of each peer.
    NewRecords,
    /// A VM that has its server has a valid certificate.
    Certificate,
    /// Payloads that must be encrypted cannot be read on a wire.
    NoClearText,
    /// The policy holds.
    NoDeniedSender,
    /// Nothing arrives from a revoked VM or a removed peer.
    NoRevokedSender,
    /// No view is green while calls fail: `status`, `troubleshoot`, the UI, the metrics and the history.
    StatusShowsFault,
    /// They are green again when all faults have ended.
    StatusRecovers,
    /// `status` names each absent member and each lost peer.
    RightCause,
    /// `troubleshoot FROM TO` fails for a pair that is cut, and passes when all faults have ended.
    Trace,
    /// `doctor` fails on a VM without its server, and passes when all faults have ended.
    Doctor,
    /// No daemon ends by itself.
    NoCrash,
    /// No daemon uses more and more.
    LevelsOff(Resource),
}

/// A check of one pair. Checks of a single host or cluster name it twice.
type Probe = (Check, Pair);
/// Probes that have not passed yet, with their last errors.
type Pending = BTreeMap<Probe, String>;

pub struct Checker {
    pub usage: Usage,
    /// Broken promises that the caller has not taken yet.
    pub findings: Vec<(Check, String)>,
    pub longest_silence: Duration,
    /// The probe that the last wait ended with.
    pub slowest: Option<Probe>,
    oracle: Oracle,
    /// The latest round whose action may have begun.
    acting_round: usize,
    patience: Duration,
    skipped_seconds: u32,
    /// VIPs by cluster and Service.
    services: BTreeMap<(Name, String), Ipv4Addr>,
    news_port: u16,
    wires: Vec<Wire>,
    /// Nobody waits for these or reports them again, until they have passed once.
    failing: BTreeSet<Probe>,
    /// The latest round that has arrived, by pair and port.
    arrived: BTreeMap<(Pair, u16), usize>,
}

fn member(name: &str) -> Option<Name> {
    MEMBERS.into_iter().find(|member| *member == name)
}

impl Checker {
    pub async fn new(mesh: &Mesh<'_>, oracle: Oracle, patience: Duration) -> Result<Self> {
        let mut services = BTreeMap::new();
        for cluster in CLUSTERS {
            mesh.apply(cluster, &files::news(FIRST_NEWS_PORT)).await?;
            let listed = crate::wait::until("all Services have addresses", || async {
                let mut listed: Vec<Value> =
                    serde_json::from_str(&mesh.cli(cluster, "get services -o json").await?)?;
                listed.retain(|service| {
                    service["cluster"] == cluster && service["addresses"][0].is_string()
                });
                Ok((listed.len() == MEMBERS.len() + FIRST_NODES.len()).then_some(listed))
            });
            for service in listed.await? {
                let name = service["name"]
                    .as_str()
                    .context("a Service without a name")?;
                services.insert(
                    (cluster, name.to_owned()),
                    serde_json::from_value(service["addresses"][0].clone())?,
                );
            }
        }
        let taps = mesh
            .lab
            .clusters()
            .iter()
            .map(|cluster| Wire::tap(mesh.lab, cluster));
        Ok(Self {
            usage: Usage::default(),
            findings: Vec::new(),
            longest_silence: Duration::ZERO,
            slowest: None,
            oracle,
            acting_round: 0,
            patience,
            skipped_seconds: 0,
            services,
            news_port: FIRST_NEWS_PORT,
            wires: try_join_all(taps).await?,
            failing: BTreeSet::new(),
            arrived: BTreeMap::new(),
        })
    }

    /// Tells the oracle and the workloads of the next round, before its action.
    pub async fn announce(&mut self, mesh: &mut Mesh<'_>, facts: Facts) -> Result<()> {
        self.oracle.advance(&facts);
        mesh.facts = facts;
        self.call(mesh, &mut Pending::new(), Duration::ZERO).await?;
        self.acting_round = self.oracle.round();
        Ok(())
    }

    /// Moves all clocks forward.
    ///
    /// In the skipped time, the workloads would have talked. So the agents pause while each pair does: otherwise an agent
    /// could read its counters just before and after the jump, and see days of silence.
    pub async fn jump(&mut self, mesh: &mut Mesh<'_>, time: u32) -> Result<()> {
        let agents: Vec<_> = MEMBERS
            .iter()
            .filter_map(|member| mesh.daemons.get(member).copied())
            .collect();
        let signal_all = |signal| {
            for agent in &agents {
                // The next check reports an agent that has ended.
                let _ = kill(*agent, signal);
            }
        };
        let mut calls = self.probes(mesh, false);
        calls.retain(|probe, _| {
            probe.0 == Check::EstablishedConnection && !self.failing.contains(probe)
        });
        signal_all(Signal::SIGSTOP);
        let called = self.call(mesh, &mut calls, PAUSE_MAX).await;
        let jumped = mesh.clock.set_skipped_seconds(time);
        signal_all(Signal::SIGCONT);
        self.skipped_seconds = time;
        called.and(jumped)
    }

    fn probes(&self, mesh: &Mesh<'_>, with_status: bool) -> Pending {
        let facts = &mesh.facts;
        let mut probes = Vec::new();
        for pair @ (from, to) in pairs().filter(|pair| self.oracle.must_talk(*pair)) {
            probes.extend([(Check::NewConnection, pair), (Check::Datagrams, pair)]);
            probes.extend((from < to).then_some((Check::EstablishedConnection, pair)));
            if FIRST_NODES.contains(&to) && facts.follows(from, to) && facts.follows(to, from) {
                probes.push((Check::NewRecords, pair));
            }
        }
        let connected = |member: &Name| facts.follows(member, member);
        probes.extend(
            FIRST_NODES
                .into_iter()
                .filter(connected)
                .map(|node| (Check::NewRecords, (node, node))),
        );
        probes.extend(
            VMS.into_iter()
                .filter(connected)
                .map(|vm| (Check::Certificate, (vm, vm))),
        );
        for cluster in CLUSTERS.into_iter().filter(|_| with_status) {
            probes.extend(self.probes_of_views(facts, cluster));
        }
        probes
            .into_iter()
            .map(|probe| (probe, String::new()))
            .collect()
    }

    fn probes_of_views(&self, facts: &Facts, cluster: Name) -> Vec<Probe> {
        let mut probes = Vec::new();
        let is_green = must_be_green(facts, cluster);
        if let Some(is_green) = is_green {
            let (check, traced): (_, Vec<Pair>) = match is_green {
                true => (
                    Check::StatusRecovers,
                    pairs()
                        .filter(|pair| cluster_of(pair.0) == cluster)
                        .collect(),
                ),
                false => (
                    Check::StatusShowsFault,
                    failing_pairs(facts, cluster).collect(),
                ),
            };
            probes.push((check, (cluster, cluster)));
            // A trace can take ten seconds, so the pairs take turns.
            probes.push((Check::Trace, traced[self.oracle.round() % traced.len()]));
        }
        if !causes(facts, cluster).is_empty() {
            probes.push((Check::RightCause, (cluster, cluster)));
        }
        for vm in VMS.into_iter().filter(|vm| cluster_of(vm) == cluster) {
            if is_green == Some(true) || !facts.has(Fact::Off, vm) && !facts.reaches_server(vm) {
                probes.push((Check::Doctor, (vm, vm)));
            }
        }
        probes
    }

    /// Waits until all that the oracle promises has been seen, and notes the rest as findings.
    pub async fn check(&mut self, mesh: &mut Mesh<'_>, with_status: bool) -> Result<()> {
        let begun = Instant::now();
        self.sample(mesh);
        self.news_port += 1;
        let news = files::news(self.news_port);
        let running = CLUSTERS
            .into_iter()
            .filter(|cluster| mesh.daemons.contains_key(cluster));
        try_join_all(running.map(|cluster| mesh.apply(cluster, &news))).await?;
        let mut pending = self.probes(mesh, with_status);
        let all = pending.clone();
        loop {
            let is_last = begun.elapsed() > self.patience;
            let limit = (begun.elapsed() / 5).clamp(CALL_LIMITS[0], CALL_LIMITS[1]);
            self.call(mesh, &mut pending, limit).await?;
            self.inspect(mesh, &mut pending)?;
            self.ask_views(mesh, &mut pending).await;
            let awaited = pending.keys().find(|probe| !self.failing.contains(probe));
            let Some(probe) = awaited.filter(|_| !is_last) else {
                break;
            };
            self.slowest = Some(*probe);
            tokio::time::sleep((begun.elapsed() / 10).clamp(PAUSE_MIN, PAUSE_MAX)).await;
        }
        self.failing
            .retain(|probe| pending.contains_key(probe) || !all.contains_key(probe));
        for (probe, error) in pending {
            self.fail(probe, &error);
        }
        self.read_wires()
    }

    fn fail(&mut self, probe @ (check, (from, to)): Probe, error: &str) {
        if self.failing.insert(probe) {
            let subject = if from == to {
                from.to_owned()
            } else {
                format!("{from} to {to}")
            };
            self.findings.push((check, format!("{subject}: {error}")));
        }
    }

    fn address(&self, service: &str, (from, to): Pair) -> Ipv4Addr {
        self.services[&(cluster_of(from), format!("{service}-{to}"))]
    }

    fn order(&self, from: Name, pending: &Pending, limit: Duration) -> (Vec<Probe>, Order) {
        let own = pending.keys().filter(|(_, pair)| pair.0 == from);
        let calls = own.filter_map(|&(check, pair)| {
            let address = match check {
                Check::NewConnection | Check::EstablishedConnection => {
                    (self.address("to", pair), OPEN_PORT)
                }
                Check::NewRecords => (self.address("news", pair), self.news_port),
                _ => return None,
            };
            let is_established = check == Check::EstablishedConnection;
            Some((
                (check, pair),
                Call {
                    to: pair.1.to_owned(),
                    address: address.into(),
                    is_established,
                },
            ))
        });
        let (probes, calls) = calls.unzip();
        let others = || pairs().filter(|pair| pair.0 == from);
        let order = Order {
            round: self.oracle.round(),
            others: others()
                .map(|pair| (pair.1.to_owned(), self.address("to", pair)))
                .collect(),
            keep: others()
                .filter(|pair| self.oracle.must_talk(*pair))
                .map(|pair| pair.1.to_owned())
                .collect(),
            calls,
            timeout_ms: promise::ms(limit),
        };
        (probes, order)
    }

    /// Makes the pending calls once, and judges the datagrams that have arrived.
    async fn call(
        &mut self,
        mesh: &mut Mesh<'_>,
        pending: &mut Pending,
        limit: Duration,
    ) -> Result<()> {
        let asked = mesh.workloads.iter_mut().map(|(&name, workload)| {
            let (probes, order) = self.order(name, pending, limit);
            async move { anyhow::Ok((name, probes, workload.ask(&order).await.context(name)?)) }
        });
        for (name, probes, report) in try_join_all(asked).await? {
            for (probe, outcome) in probes.into_iter().zip(report.outcomes) {
                match outcome {
                    Outcome::Answered => drop(pending.remove(&probe)),
                    Outcome::Failed(error) => drop(pending.insert(probe, error)),
                    Outcome::Broken(error) => self.fail(probe, &error),
                }
            }
            for heard in report.heard {
                self.judge(
                    (member(&heard.from).context("an unknown sender")?, name),
                    &heard,
                );
            }
        }
        Ok(())
    }

    fn judge(&mut self, pair: Pair, heard: &Heard) {
        let latest = self.arrived.entry((pair, heard.port)).or_default();
        *latest = heard.round.max(*latest);
        if self.oracle.is_barred(pair, heard.round, self.acting_round) {
            self.fail((Check::NoRevokedSender, pair), "a datagram has arrived");
        }
        if heard.port == GUARDED_PORT && pair.0 != ADMITTED {
            self.fail((Check::NoDeniedSender, pair), "a datagram has arrived");
        }
        if heard.port == OPEN_PORT
            && self
                .oracle
                .is_covered_since(pair, heard.round.min(heard.previous_round + 1))
        {
            self.longest_silence = self.longest_silence.max(heard.gap);
            if heard.gap > SILENCE_MAX && !promise::is_untimed() {
                self.fail((Check::NoSilence, pair), &format!("{:.0?}", heard.gap));
            }
        }
    }

    /// Tries the pending probes that are neither calls nor views.
    fn inspect(&self, mesh: &Mesh<'_>, pending: &mut Pending) -> Result<()> {
        for probe @ (check, pair @ (name, _)) in pending.keys().copied().collect::<Vec<_>>() {
            let error = match check {
                Check::Datagrams => {
                    let arrives =
                        |port| self.arrived.get(&(pair, port)) == Some(&self.oracle.round());
                    let is_missing =
                        !arrives(OPEN_PORT) || name == ADMITTED && !arrives(GUARDED_PORT);
                    is_missing.then(|| "none arrives".to_owned())
                }
                Check::Certificate => {
                    let (_, expiry) = validity(&mesh.state_folder(name).join("tls/node.crt"))?;
                    let now = unix_seconds(SystemTime::now()) + i64::from(self.skipped_seconds);
                    (expiry < now).then(|| "expired".to_owned())
                }
                _ => continue,
            };
            match error {
                Some(error) => pending.insert(probe, error),
                None => pending.remove(&probe),
            };
        }
        Ok(())
    }

    /// Asks the views for their pending probes, all at once.
    async fn ask_views(&self, mesh: &Mesh<'_>, pending: &mut Pending) {
        let asked = pending.keys().map(|&(check, pair)| async move {
            let name = pair.0;
            let result = match check {
                Check::StatusRecovers => health::is_green(mesh, name).await,
                Check::StatusShowsFault => health::shows_fault(mesh, name).await,
                Check::RightCause => health::names_causes(mesh, name).await,
                Check::Trace => health::traces(mesh, pair, self.oracle.must_talk(pair)).await,
                Check::Doctor => health::doctor(mesh, name, mesh.facts.is_calm()).await,
                _ => return None,
            };
            Some(((check, pair), result))
        });
        let results = join_all(asked).await;
        for (probe, result) in results.into_iter().flatten() {
            match result {
                Err(error) => pending.insert(probe, format!("{error:#}")),
                Ok(()) => pending.remove(&probe),
            };
        }
    }

    fn sample(&mut self, mesh: &Mesh<'_>) {
        for (&name, &pid) in &mesh.daemons {
            let has_ended = self
                .usage
                .sample(name, pid, &mesh.state_folder(name))
                .is_none();
            if has_ended && !mesh.facts.has(Fact::Removed, name) {
                self.fail((Check::NoCrash, (name, name)), "the daemon has ended");
            }
        }
    }

    fn read_wires(&mut self) -> Result<()> {
        let payloads: String = self
            .wires
            .iter_mut()
            .map(Wire::read)
            .collect::<Result<_>>()?;
        for (from, to, round) in payloads.lines().filter_map(resident::parse) {
            // An echo has the payload of its call, and the rules are the same in both directions.
            let pair = member(from).zip(member(to));
            if let Some(pair) = pair.filter(|pair| self.oracle.is_encrypted(*pair, round)) {
                self.fail((Check::NoClearText, pair), "a router can read the payload");
            }
        }
        Ok(())
    }

    /// The checks that need the whole run.
    pub async fn finish(&mut self, mesh: &Mesh<'_>) -> Result<()> {
        let wires = self.wires.iter().zip(mesh.lab.clusters());
        try_join_all(wires.map(|(wire, cluster)| wire.flush(cluster, "last"))).await?;
        self.findings.extend(
            self.usage
                .growing()
                .map(|(resource, text)| (Check::LevelsOff(resource), text)),
        );
        self.read_wires()
    }
}
