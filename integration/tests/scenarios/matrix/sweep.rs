//! Compares responses and captured packets with the oracle.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::Path;
use std::time::Instant;

use anyhow::{Result, ensure};
use clustermesh_integration::lab::Lab;
use clustermesh_integration::lab::capture::WIREGUARD;
use clustermesh_integration::lab::host::{command_in, run};
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::promise::is_untimed;
use clustermesh_integration::scenario::outside::NETWORKS;
use clustermesh_integration::scenario::{WAIT, until};
use clustermesh_integration::traffic::requests::{Message, Outcome};

use super::cells::{Cell, Feature, WORLD};
use super::manifests::host_addresses;
use super::oracle::{is_chosen, promise, survivors};
use super::scene::{ENTRY_PORT, Scene};

/// A client waits so long for a response before its next request. With less, a slow machine gets requests faster than it serves them.
pub const GAP_MS: u64 = 2_000;
pub const TIMEOUT_MS: u64 = 20_000;
const WORD_START: &str = "cell-";
const WORD_DIGITS: usize = 16;

/// The same for GET and DELETE.
pub fn word(cell: Cell) -> String {
    let protocol = (cell.is_http(), cell.message == Message::DnsUdp);
    let key = (
        cell.client,
        cell.server,
        cell.way,
        cell.family,
        cell.failure,
        protocol,
    );
    let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(key);
    format!("{WORD_START}{hash:0WORD_DIGITS$x}")
}

pub fn chosen(mut cells: Vec<Cell>) -> Vec<Cell> {
    let only = std::env::var("MATRIX_ONLY").unwrap_or_default();
    cells.retain(|cell| {
        only.split_whitespace()
            .all(|word| cell.to_string().contains(word))
    });
    cells
}

pub fn deleting(cell: Cell) -> Cell {
    let message = if cell.is_http() {
        Message::Delete
    } else {
        cell.message
    };
    Cell { message, ..cell }
}

pub struct Report {
    pub wrong: usize,
    groups: BTreeMap<String, Vec<Cell>>,
    begun: Instant,
}

impl Report {
    pub fn new() -> Self {
        Self {
            wrong: 0,
            groups: BTreeMap::new(),
            begun: Instant::now(),
        }
    }

    pub fn add(&mut self, cell: Cell, fault: &str) {
        let group = format!("{fault}: {} {:?} {:?}", cell.client, cell.way, cell.message);
        self.groups.entry(group).or_default().push(cell);
        self.wrong += 1;
    }

    pub async fn end_stage(&mut self, scene: &Scene<'_>, name: &str) -> Result<()> {
        println!("after {} s: {name}", self.begun.elapsed().as_secs());
        let groups = std::mem::take(&mut self.groups);
        for (group, cells) in &groups {
            let servers = BTreeSet::from_iter(
                cells
                    .iter()
                    .map(|of| format!("{}/{:?}", of.server, of.family)),
            );
            let (servers, example) = (
                Vec::from_iter(servers).join(" "),
                scene.request(cells[0]).to,
            );
            println!("  WRONG {group} to {servers} (such as {example})");
        }
        if !groups.is_empty() && std::env::var_os("MATRIX_KEEP").is_some() {
            println!("{}Ctrl-C goes on", scene.lab.how_to_enter());
            tokio::signal::ctrl_c().await?;
        }
        Ok(())
    }
}

pub enum Fault {
    /// A policy has not held. Nothing excuses that.
    Passed,
    Failed(String),
    Altered(String),
}

impl Fault {
    pub fn text(&self) -> &str {
        match self {
            Self::Passed => "not denied",
            Self::Failed(text) | Self::Altered(text) => text,
        }
    }
}

pub fn judge(scene: &Scene<'_>, mut cell: Cell, got: &Outcome) -> Option<Fault> {
    if cell.is_balanced() {
        let mut replicas = cell.server.replicas().into_iter();
        cell.server = replicas
            .find(|of| of.to_string() == got.server)
            .unwrap_or(cell.server);
        if got.status == "200" && !is_chosen(scene.plan, cell, cell.server) {
            return Some(Fault::Altered(format!("answered by {}", got.server)));
        }
    }
    let promise = promise(scene.plan, cell);
    let is_refused = promise.has_http_rules && cell.message == Message::Delete;
    if got.status != "200" {
        let is_right = !promise.works() || is_refused && got.status == "403";
        return (!is_right).then(|| Fault::Failed(got.status.clone()));
    }
    if !promise.connects || is_refused {
        return Some(Fault::Passed);
    }
    if !cell.is_http() {
        return None;
    }
    let is_source = |end| {
        got.source
            .is_some_and(|ip| scene.addresses(end, cell.server.place).contains(&ip))
    };
    let names_world = got
        .forwarded_for
        .is_some_and(|ip| host_addresses(WORLD).contains(&ip));
    Some(Fault::Altered(if got.server != cell.server.to_string() {
        format!("answered by {}", got.server)
    } else if !promise.source.is_none_or(is_source) {
        format!("source {:?}", got.source)
    } else if cell.has_gateway() && cell.client == WORLD && !names_world {
        format!("X-Forwarded-For {:?}", got.forwarded_for)
    } else if promise.works() && got.is_rewritten != promise.is_rewritten {
        format!("rewritten is {}", got.is_rewritten)
    } else {
        return None;
    }))
}

/// Repeats the cells whose fault `may_end`, until none has come right for a minute. Returns the right ones.
pub async fn settle(
    scene: &Scene<'_>,
    mut left: Vec<Cell>,
    may_end: fn(&Fault) -> bool,
    report: &mut Report,
) -> Result<Vec<Cell>> {
    let (mut right, mut progress) = (Vec::new(), Instant::now());
    while !left.is_empty() {
        let (sent, before) = (std::mem::take(&mut left), right.len());
        let outcomes = scene.send(&sent, GAP_MS, TIMEOUT_MS / 2).await?;
        let faults = Vec::from_iter(
            outcomes
                .iter()
                .map(|(cell, got)| (*cell, judge(scene, *cell, got))),
        );
        right.extend(
            faults
                .iter()
                .filter(|(_, fault)| fault.is_none())
                .map(|(cell, _)| *cell),
        );
        if right.len() > before {
            progress = Instant::now();
            println!(
                "  {} of {} requests are right",
                right.len() - before,
                sent.len()
            );
        } else {
            tokio::time::sleep(WAIT / 60).await;
        }
        for (cell, fault) in faults {
            match fault {
                Some(fault) if may_end(&fault) && progress.elapsed() < WAIT => left.push(cell),
                Some(fault) => report.add(cell, fault.text()),
                None => {}
            }
        }
    }
    Ok(right)
}

/// Health checks, handshakes and egress gateways get ready after the nodes have reported their revisions.
pub fn while_starting(fault: &Fault) -> bool {
    !matches!(fault, Fault::Passed)
}

pub async fn check(scene: &Scene<'_>, cells: &[Cell], report: &mut Report) -> Result<()> {
    let (open, closed): (Vec<Cell>, Vec<Cell>) = cells
        .iter()
        .partition(|cell| promise(scene.plan, **cell).works());
    let working = settle(scene, open, while_starting, report).await?;
    // From now on the first try counts, unless the machine is so busy that the product's own timeouts pass.
    let under_load = |fault: &Fault| is_untimed() && matches!(fault, Fault::Failed(_));
    settle(
        scene,
        working.into_iter().map(deleting).collect(),
        under_load,
        report,
    )
    .await?;
    // These servers have just answered others. A slow machine can hide a fault here, but cannot invent one.
    let forbidden = |cell| {
        if promise(scene.plan, cell).connects {
            deleting(cell)
        } else {
            cell
        }
    };
    let closed = Vec::from_iter(closed.into_iter().map(forbidden));
    for (cell, got) in scene.send(&closed, 30, 3_000).await? {
        if let Some(fault) = judge(scene, cell, &got) {
            report.add(cell, fault.text());
        }
    }
    Ok(())
}

/// Captures of the networks of `a` and `b`, without the traffic of outside hosts.
pub struct Wire(Vec<Process>);

impl Wire {
    pub async fn tap(lab: &Lab) -> Result<Self> {
        let [v4, v6] = NETWORKS;
        let mut taps = Vec::new();
        for cluster in &lab.clusters()[..2] {
            let log = lab.folder().join(format!("wire-{}.log", cluster.name()));
            let mut command = command_in(cluster.router_netns(), None, Path::new("tcpdump"));
            command.args([
                "-Z", "root", "-nU", "-s", "400", "-B", "32768", "-i", "br0", "-w",
            ]);
            command.arg(log.with_extension("pcap"));
            command.arg(format!(
                "not (net {v4} or net {v6} or tcp port 2379 or tcp port {ENTRY_PORT} or {WIREGUARD})"
            ));
            let tap = Process::start("tcpdump", &mut command, &log)?;
            until("tcpdump listens", || async {
                Ok(tap.log_tail().contains("listening on").then_some(()))
            })
            .await?;
            taps.push(tap);
        }
        Ok(Self(taps))
    }

    async fn words(self, lab: &Lab) -> Result<HashSet<String>> {
        let last = format!("{WORD_START}{}", "0".repeat(WORD_DIGITS));
        let mut words = HashSet::new();
        for (cluster, tap) in lab.clusters().iter().zip(&self.0) {
            let send = format!("echo {last} > /dev/udp/{}/9", cluster.replica(0).address());
            let text = until("the last packet", || async {
                run(command_in(cluster.router_netns(), None, Path::new("bash")).args(["-c", &send])).await?;
                let text =
                    String::from_utf8_lossy(&std::fs::read(tap.log().with_extension("pcap"))?)
                        .into_owned();
                Ok(text.contains(&last).then_some(text))
            });
            let text = text.await?;
            let found = text
                .match_indices(WORD_START)
                .filter_map(|(at, _)| text.get(at..at + last.len()));
            words.extend(found.map(str::to_owned));
        }
        Ok(words)
    }

    pub async fn check(self, scene: &Scene<'_>, cells: &[Cell], report: &mut Report) -> Result<()> {
        let (plan, words) = (scene.plan, self.words(scene.lab).await?);
        let is_secret = |cell: Cell| promise(plan, cell).is_secret();
        let failing = plan.failures.iter().flat_map(|of| survivors(plan, *of));
        // Any replica may have got those.
        let failing = failing.filter(|&cell| {
            !cell.is_balanced()
                || cell
                    .server
                    .replicas()
                    .into_iter()
                    .all(|server| is_secret(Cell { server, ..cell }))
        });
        for cell in failing.chain(cells.iter().copied()) {
            if is_secret(cell) && words.contains(&word(cell)) {
                report.add(cell, "clear text");
            }
        }
        // With WireGuard, the last packet may be the only proof that the capture works.
        let clear = cells
            .iter()
            .filter(|of| words.contains(&word(**of)))
            .count();
        println!("  {clear} cells were in clear text");
        ensure!(
            clear > 0 || plan.has(Feature::WireGuard) || cells.len() < plan.cells().len(),
            "the capture sees no request"
        );
        Ok(())
    }
}
