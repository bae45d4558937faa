//! Logs connections through this egress gateway: the pod, the address and port that the receiver saw, and the time.
//! Abuse reports from outside can be traced with it. It also counts connections by policy and address.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::Context as _;
use clustermesh_api::records::Timestamp;
use clustermesh_ebpf::abi::{
    EGRESS_BASE_BITS, EGRESS_EXCEPTION, EGRESS_SERVED, ENDPOINT_HOST, EgressKey, EgressValue,
    Notice,
};
use clustermesh_ebpf::{Error, Maps, RingReader};
use clustermesh_egress_gw::shares::{Shares, Way, scarce_from};
use clustermesh_node_core::egress::deciding;
use clustermesh_node_core::kernel::tables::{address, host_key};
use clustermesh_process::Drain;
use serde::Serialize;
use serde_json::{Value, json};
use tracing::warn;

use super::LOG_DIR;
use super::outwards::entries::{all_translations, seconds};
use super::outwards::watched::{Event, Watched};
use super::shares::Limits;
use crate::base::metrics::Labels;
use crate::base::ticks;
use crate::egress::EgressFeature;
use crate::flows::hubble::{Export, Lines};
use crate::netlink::{Translation, Translations, translations};

/// Interval at which the kernel's messages are read.
const READ_EVERY: Duration = Duration::from_millis(100);
/// Pause between readings of all connections, after the kernel has dropped messages.
const READ_ANEW_AFTER: Duration = Duration::from_secs(10);
/// Interval at which the connection table is searched for ends of which no notice tells.
const SWEEP_EVERY: Duration = Duration::from_secs(10);
/// Limit of the programs' notices that are read at once. Their ring holds no more.
const NOTICES_MAX: usize = 20_000;
/// Pause before the log continues after a failure.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// Limit of open connections that are remembered. For others only the beginning is sure to be logged.
const OPEN_MAX: usize = 1 << 17;
/// Limit of cached answers from the records.
const KNOWN_MAX: usize = 4_096;
/// Age at which the cache is emptied.
const KNOWN_FOR: Duration = Duration::from_secs(5);
/// Ports that netfilter chooses from if a connection's own port is 1024 or higher, and services have none.
const PORTS: u32 = 64_512;
const FILE_NAME: &str = "connections.json";

/// Writes the log while this node is a gateway, until the drain.
pub async fn run(egress: Arc<EgressFeature>, drain: Drain) {
    let mut duties = egress.duty.subscribe();
    let mut told = false;
    loop {
        let is_gateway = duties
            .borrow_and_update()
            .as_ref()
            .is_some_and(|duty| duty.is_gateway);
        if is_gateway {
            let followed = tokio::select! {
                followed = follow(&egress) => followed,
                () = drain.draining() => return,
            };
            match followed {
                Ok(()) => told = false,
                Err(error) => {
                    if !std::mem::replace(&mut told, true) {
                        warn!(
                            error = format!("{error:#}"),
                            "cannot follow the connections through this egress gateway; its log and metrics lack \
                             them; retrying"
                        );
                    }
                    tokio::select! {
                        () = tokio::time::sleep(RETRY_AFTER) => {}
                        () = drain.draining() => return,
                    }
                }
            }
            continue;
        }
        tokio::select! {
            Ok(()) = duties.changed() => {}
            () = drain.draining() => return,
        }
    }
}

/// Logs the kernel's messages until this node is no longer a gateway.
async fn follow(egress: &EgressFeature) -> anyhow::Result<()> {
    let settings = &egress.config;
    let export = Export {
        path: egress.node.config.state_dir.join(LOG_DIR).join(FILE_NAME),
        bytes_max: u64::from(settings.log_mb) * 1_000_000,
        files_max: settings.log_files,
    };
    let mut log = tokio::task::block_in_place(|| Log::open(egress, &export))?;
    let mut limits = Limits::default();
    let mut reads = ticks::every(READ_EVERY);
    let duty = &egress.duty;
    while duty.borrow().as_ref().is_some_and(|duty| duty.is_gateway) {
        reads.tick().await;
        tokio::task::block_in_place(|| log.read())?;
        let ports = log.book.ports();
        limits
            .follow(&log.book.shares, ports, &egress.metrics)
            .await;
    }
    Ok(())
}

/// The file, and where its lines come from.
struct Log<'a> {
    egress: &'a EgressFeature,
    netfilter: Translations,
    /// `None` where the programs translate nothing.
    programs: Option<RingReader<Notice>>,
    watched: Watched,
    swept: Instant,
    book: Book<'a>,
    /// `None` = no file is wanted.
    lines: Option<Lines<'a>>,
    /// When all of netfilter's connections were last read, and whether messages were dropped since.
    read_at: Instant,
    has_missed: bool,
}

impl<'a> Log<'a> {
    /// Begins with what has happened while no agent ran.
    fn open(egress: &'a EgressFeature, export: &'a Export) -> anyhow::Result<Self> {
        let mut lines = None;
        if export.bytes_max > 0 {
            let folder = egress.node.config.state_dir.join(LOG_DIR);
            std::fs::create_dir_all(&folder).with_context(|| folder.display().to_string())?;
            lines = Some(Lines::open(export)?);
        }
        let is_fast = egress.may_be_fast();
        let mut log = Self {
            egress,
            netfilter: Translations::listen()?,
            programs: is_fast.then(|| egress.node.maps.notices()).transpose()?,
            watched: Watched::default(),
            swept: Instant::now(),
            book: Book::new(egress),
            lines,
            read_at: Instant::now(),
            has_missed: false,
        };
        log.read()?;
        if is_fast {
            log.watched.add_earlier(&egress.node.maps)?;
        }
        log.read_anew()?;
        Ok(log)
    }

    fn read(&mut self) -> anyhow::Result<()> {
        let (found, is_incomplete) = self.netfilter.read()?;
        if is_incomplete {
            self.egress.metrics.log_gaps.inc();
            self.has_missed = true;
        }
        let now = seconds();
        let fresh = |found| Event {
            found,
            seconds: now,
        };
        let mut events: Vec<Event> = found.into_iter().map(fresh).collect();
        let of_netfilter = events.len();
        if let Some(programs) = &mut self.programs {
            for notice in std::iter::from_fn(|| programs.next_record()).take(NOTICES_MAX) {
                self.watched.note(&notice, &mut events);
            }
        }
        if self.swept.elapsed() >= SWEEP_EVERY {
            self.watched
                .sweep(&self.egress.node.maps, now, &mut events)?;
            self.swept = Instant::now();
        }
        self.book.forget_strangers();
        let mut time = (0, time_before(0));
        for (place, Event { found, seconds }) in events.iter().enumerate() {
            // The programs tell only of pods' connections, also if the pod is gone by now.
            let owner = self.book.note(found)?;
            let owner = owner.or_else(|| (place >= of_netfilter).then(Arc::default));
            if let (Some(owner), Some(lines)) = (owner, &mut self.lines) {
                // Notices may have waited for the agent. They say the second only.
                let age = now.saturating_sub(*seconds).saturating_sub(1);
                if age != time.0 {
                    time = (age, time_before(age));
                }
                let event = if found.is_over { "end" } else { "begin" };
                lines.add(&line(event, found, &owner, &time.1)?)?;
            }
        }
        if let Some(lines) = &mut self.lines
            && !events.is_empty()
        {
            lines.flush()?;
        }
        if self.has_missed && self.read_at.elapsed() >= READ_ANEW_AFTER {
            self.read_anew()?;
        }
        Ok(())
    }

    /// Logs connections whose beginning this run has not seen.
    fn read_anew(&mut self) -> anyhow::Result<()> {
        let unknown = self.book.read_anew(&self.watched)?;
        (self.read_at, self.has_missed) = (Instant::now(), false);
        let Some(lines) = &mut self.lines else {
            return Ok(());
        };
        let time = time_before(0);
        for (found, owner) in &unknown {
            lines.add(&line("found", found, owner, &time)?)?;
        }
        Ok(lines.flush()?)
    }
}

/// Returns how many open connections this node translates as a gateway.
///
/// # Errors
/// The kernel does not say.
pub fn open_connections(maps: &Maps) -> anyhow::Result<u64> {
    let mut count = 0;
    for found in all_translations(maps)? {
        if !found.is_closing && served_identity(maps, &found)?.is_some() {
            count += 1;
        }
    }
    Ok(count)
}

/// Returns the pod's identity if this node is the gateway of the connection.
fn served_identity(maps: &Maps, found: &Translation) -> Result<Option<u32>, Error> {
    let found = entry(maps, found)?;
    Ok(found.and_then(|(identity, entry)| (entry.flags & EGRESS_SERVED != 0).then_some(identity)))
}

/// Returns whether it is a connection of a pod that a policy sends through gateways, whichever they are.
pub(super) fn is_meant(maps: &Maps, found: &Translation) -> bool {
    let found = entry(maps, found).ok().flatten();
    found.is_some_and(|(_, entry)| entry.flags & EGRESS_EXCEPTION == 0)
}

/// Returns the identity of the pod that has opened the connection, and the policies' word on it.
fn entry(maps: &Maps, found: &Translation) -> Result<Option<(u32, EgressValue)>, Error> {
    let pod = maps.endpoints.get(&address(found.from.ip()))?;
    let identity = match pod {
        Some(pod) if pod.flags & ENDPOINT_HOST == 0 => pod.identity,
        Some(_) => return Ok(None),
        None => match maps.ipcache.get(&host_key(found.from.ip()))? {
            Some(owner) => owner.identity,
            None => return Ok(None),
        },
    };
    let key = EgressKey {
        prefix_len_bits: EGRESS_BASE_BITS + 128,
        identity,
        address: address(found.to.ip()),
    };
    let entry = maps.egress.get(&key)?;
    Ok(entry.map(|entry| (identity, entry)))
}

/// The pod and the policy behind a connection.
#[derive(Debug, Default)]
struct Owner {
    policy: String,
    /// Namespace, labels and, if it is known, name of the pod.
    pod: Value,
}

/// The open connections.
struct Book<'a> {
    egress: &'a EgressFeature,
    open: HashMap<(u8, SocketAddr, SocketAddr), Arc<Owner>>,
    /// By the addresses of pod and receiver; `None` if this gateway does not serve the connection.
    known: HashMap<(IpAddr, IpAddr), Option<Arc<Owner>>>,
    known_since: Instant,
    /// Ports that open connections have.
    shares: Shares,
    /// False while connections are read that an earlier run has already counted.
    counts_new: bool,
    /// Number of open connections by policy and gateway address.
    counts: BTreeMap<(String, IpAddr), i64>,
}

impl<'a> Book<'a> {
    fn new(egress: &'a EgressFeature) -> Self {
        egress.metrics.connections.clear();
        Self {
            egress,
            open: HashMap::new(),
            known: HashMap::new(),
            known_since: Instant::now(),
            shares: Shares::default(),
            counts_new: false,
            counts: BTreeMap::new(),
        }
    }

    /// Starts again with the connections that the kernel has now. One whose end was missed would hold its port for ever,
    /// and pods would be kept from ports that are free. Returns those that were not known.
    fn read_anew(
        &mut self,
        of_programs: &Watched,
    ) -> anyhow::Result<Vec<(Translation, Arc<Owner>)>> {
        let before = std::mem::replace(self, Self::new(self.egress)).open;
        let mut unknown = Vec::new();
        for found in translations()?.iter().chain(of_programs.open()) {
            if let Some(owner) = self.note(found)?
                && !before.contains_key(&(found.protocol, found.from, found.to))
            {
                unknown.push((*found, owner));
            }
        }
        self.counts_new = true;
        Ok(unknown)
    }

    /// A policy may have come for ends that had none. Their next connection belongs in the log.
    fn forget_strangers(&mut self) {
        self.known.retain(|_, owner| owner.is_some());
    }

    /// Notes that a connection has begun or ended, and returns whose it is; `None` if it belongs to no policy.
    fn note(&mut self, found: &Translation) -> Result<Option<Arc<Owner>>, Error> {
        let key = (found.protocol, found.from, found.to);
        let held = if found.is_over {
            self.open.remove(&key)
        } else {
            None
        };
        let was_open = held.is_some();
        let owner = match held {
            Some(owner) => owner,
            None => match self.owner(found)? {
                Some(owner) => owner,
                None => return Ok(None),
            },
        };
        let metrics = &self.egress.metrics;
        let place = (owner.policy.clone(), found.seen_as.ip());
        let labels = labels(&place);
        let change = if found.is_over {
            metrics.bytes.get_or_create(&labels).inc_by(found.bytes);
            -i64::from(was_open)
        } else {
            let translated = metrics.translated.get_or_create(&labels);
            translated.inc_by(self.counts_new.into());
            let has_room = self.open.len() < OPEN_MAX;
            let is_new = has_room && self.open.insert(key, Arc::clone(&owner)).is_none();
            i64::from(is_new)
        };
        self.count_port(found, change);
        let count = self.counts.entry(place.clone()).or_default();
        *count += change;
        if *count == 0 {
            self.counts.remove(&place);
            metrics.connections.remove(&labels);
        } else {
            metrics.connections.get_or_create(&labels).set(*count);
        }
        Ok(Some(owner))
    }

    /// Returns how many ports there are for the connections from one address to one receiver.
    fn ports(&self) -> u32 {
        let free = self.egress.source_ports();
        let free = free.and_then(|free| u32::try_from(free.len()).ok());
        free.unwrap_or(PORTS)
    }

    /// Warns before an address runs out of ports towards a receiver.
    fn count_port(&mut self, found: &Translation, change: i64) {
        let way = Way {
            address: found.seen_as.ip(),
            protocol: found.protocol,
            to: found.to,
        };
        let (pod, ports) = (found.from.ip(), self.ports());
        if change < 0 {
            self.shares.end(way, pod, ports);
        } else if change > 0 && self.shares.begin(way, pod, ports) {
            warn!(
                address = %way.address,
                to = %way.to,
                "an egress gateway has {} of {ports} ports in use from one address to one receiver; pods with more than \
                 their share get no new ones there; spread the pods over several gateways",
                scarce_from(ports)
            );
        }
    }

    fn owner(&mut self, found: &Translation) -> Result<Option<Arc<Owner>>, Error> {
        if self.known.len() >= KNOWN_MAX || self.known_since.elapsed() >= KNOWN_FOR {
            self.known.clear();
            self.known_since = Instant::now();
        }
        let ends = (found.from.ip(), found.to.ip());
        if let Some(known) = self.known.get(&ends) {
            return Ok(known.clone());
        }
        let owner = match served_identity(&self.egress.node.maps, found)? {
            Some(identity) => self.look_up(identity, ends),
            None => None,
        };
        let owner = owner.map(Arc::new);
        self.known.insert(ends, owner.clone());
        Ok(owner)
    }

    fn look_up(&self, identity: u32, (from, to): (IpAddr, IpAddr)) -> Option<Owner> {
        let model = self.egress.node.reconciler.model();
        let model = model.as_ref()?;
        let subject = model.policies().subjects.get(&identity)?;
        let node = model.node_of_pod(from);
        let pods = (identity, subject);
        let policy = deciding(model.egress_policies(), pods, node.as_ref(), to)?;
        let labels: BTreeMap<&str, &str> = subject.labels().collect();
        let mut pod = json!({"namespace": subject.namespace(), "labels": labels});
        if let Some(name) = model.pod_at(from) {
            pod["name"] = json!(*name.name);
            pod["cluster"] = json!(*name.cluster);
        }
        Some(Owner {
            policy: policy.to_string(),
            pod,
        })
    }
}

fn labels((policy, address): &(String, IpAddr)) -> Labels {
    vec![
        ("policy".to_owned(), policy.clone()),
        ("address".to_owned(), address.to_string()),
    ]
}

/// The time so many seconds ago, as lines have it.
fn time_before(seconds: u32) -> String {
    let since_1970 =
        SystemTime::now().duration_since(UNIX_EPOCH + Duration::from_secs(seconds.into()));
    let unix_ms = i64::try_from(since_1970.unwrap_or_default().as_millis());
    Timestamp::from_unix_ms(unix_ms.unwrap_or(i64::MAX)).0
}

/// A line of the log. A busy gateway writes thousands a second, so nothing is copied for it.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Line<'a> {
    time: &'a str,
    event: &'static str,
    protocol: u8,
    address: IpAddr,
    port: u16,
    destination: IpAddr,
    destination_port: u16,
    pod_address: IpAddr,
    pod_port: u16,
    pod: &'a Value,
    policy: &'a str,
    bytes: u64,
}

fn line(
    event: &'static str,
    found: &Translation,
    owner: &Owner,
    time: &str,
) -> serde_json::Result<String> {
    serde_json::to_string(&Line {
        time,
        event,
        protocol: found.protocol,
        address: found.seen_as.ip(),
        port: found.seen_as.port(),
        destination: found.to.ip(),
        destination_port: found.to.port(),
        pod_address: found.from.ip(),
        pod_port: found.from.port(),
        pod: &owner.pod,
        policy: &owner.policy,
        bytes: found.bytes,
    })
}

#[cfg(test)]
mod tests {
    use super::super::tests::{BILLING, tell, tell_all};
    use super::*;
    use crate::fixture::Fixture;
    use crate::netlink::test_support::in_own_namespace;
    use clustermesh_ebpf::abi::{EGRESS_OPEN, EndpointValue};
    use clustermesh_node_core::change::Change;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_line_says_who_left_under_which_address_and_counters_follow() {
        let fixture = Fixture::new("");
        tell(
            &fixture,
            Change::Node {
                cluster: "a".into(),
                name: "n1".into(),
                node: Some(Box::default()),
            },
        );
        tell_all(&fixture, &["n1"]);
        let pod = EndpointValue {
            ifindex: 9,
            identity: BILLING,
            pod_mac: [0; 6],
            host_mac: [0; 6],
            flags: 0,
        };
        let from: SocketAddr = "10.1.1.4:4000".parse().unwrap();
        fixture
            .maps
            .endpoints
            .upsert(&[(address(from.ip()), pod)])
            .unwrap();
        assert!(fixture.reconciler.round());
        let mut entries = fixture.maps.egress.entries().unwrap();
        for (_, value) in &mut entries {
            value.flags |= EGRESS_OPEN | EGRESS_SERVED;
        }
        fixture.maps.egress.upsert(&entries).unwrap();
        let begun = Translation {
            is_over: false,
            is_closing: false,
            protocol: 6,
            from,
            to: "203.0.113.9:443".parse().unwrap(),
            seen_as: "198.51.100.7:40000".parse().unwrap(),
            bytes: 0,
        };
        let mut book = Book::new(&fixture.egress);
        let mut line_of = |found: &Translation| -> Option<Value> {
            let owner = book.note(found).unwrap()?;
            let line = line("begin", found, &owner, "2026-01-01T00:00:00Z").unwrap();
            Some(serde_json::from_str(&line).unwrap())
        };
        let line = line_of(&begun).unwrap();
        assert_eq!(
            (&line["policy"], &line["port"]),
            (&json!("shop/billing"), &json!(40_000))
        );
        assert_eq!(line["pod"]["labels"]["app"], "billing");
        let metrics = &fixture.egress.metrics;
        let labels = labels(&("shop/billing".to_owned(), begun.seen_as.ip()));
        let open = || metrics.connections.get(&labels).map(|gauge| gauge.get());
        assert_eq!(open(), Some(1));
        // The pod may already be gone when its connection ends.
        fixture
            .maps
            .endpoints
            .delete(&[address(from.ip())])
            .unwrap();
        let ended = Translation {
            is_over: true,
            bytes: 70,
            ..begun
        };
        let line = line_of(&ended).unwrap();
        assert_eq!(line["bytes"], 70);
        assert_eq!(open(), None);
        // The host's other translated connections are not logged.
        let other = Translation {
            to: "192.0.2.77:443".parse().unwrap(),
            ..begun
        };
        assert_eq!(line_of(&other), None);

        // The kernel has dropped the message of an end. The port is not held for ever.
        fixture
            .maps
            .endpoints
            .upsert(&[(address(from.ip()), pod)])
            .unwrap();
        book.note(&begun).unwrap();
        assert_eq!(book.open.len(), 1);
        in_own_namespace(async { drop(book.read_anew(&Watched::default()).unwrap()) });
        assert!(book.open.is_empty());
        assert_eq!(open(), None);
    }
}
