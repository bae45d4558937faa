//! Logs connections through this egress gateway: the pod, the address and port that the receiver saw, and the time.
//! Abuse reports from outside can be traced with it. It also counts connections by policy and address.

mod book;
mod events;
mod limits;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clustermesh_api::records::Timestamp;
use clustermesh_ebpf::RingReader;
use clustermesh_ebpf::abi::Notice;
use clustermesh_netlink::{Translation, Translations};
use clustermesh_process::clock;
use clustermesh_process::step::{Purpose, Step};
use serde::Serialize;
use serde_json::Value;

use crate::aliases::pod_address;
use crate::conntrack::seconds;
use crate::{Gateway, LogFile, Owner, every};
use book::Book;
use events::{Event, Watched};
use limits::Limits;

/// Interval at which conntrack events are read.
const READ_EVERY: Duration = Duration::from_millis(100);
/// Pause between readings of all connections, after the kernel has dropped events.
const READ_ANEW_AFTER: Duration = Duration::from_secs(10);
/// Interval at which the conntrack table is searched for ends that have no event.
const SWEEP_EVERY: Duration = Duration::from_secs(10);
/// Limit of the eBPF programs' events that are read at once. Their ring holds no more.
const EVENTS_MAX: usize = 20_000;
/// Pause before the log continues after a failure.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// Writes the log while this node is a gateway. Does not end.
pub async fn run(gateway: Arc<Gateway>) {
    let step = Step::new(
        Purpose::Export,
        "cannot watch the connections through this egress gateway; its log and metrics lack them",
    );
    loop {
        if gateway.is_gateway() != Some(true) {
            step.clear();
        }
        gateway.wait_for(|duty| duty.is_gateway).await;
        if let Err(error) = watch(&gateway, &step).await {
            step.fail(error);
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }
}

/// Logs conntrack events until this node is no longer a gateway.
async fn watch(gateway: &Gateway, step: &Step) -> anyhow::Result<()> {
    let mut log = tokio::task::block_in_place(|| Log::open(gateway))?;
    let mut limits = Limits::default();
    let mut reads = every(READ_EVERY);
    while gateway.is_gateway() == Some(true) {
        reads.tick().await;
        tokio::task::block_in_place(|| log.read())?;
        step.clear();
        let (shares, ports) = (&log.book.shares, log.book.ports());
        limits.reconcile(shares, ports, &gateway.metrics).await;
    }
    Ok(())
}

/// The file, and where its lines come from.
struct Log<'a> {
    gateway: &'a Gateway,
    netfilter: Translations,
    /// `None` where the eBPF programs do no SNAT.
    programs: Option<RingReader<Notice>>,
    watched: Watched,
    swept: Instant,
    book: Book<'a>,
    /// `None` = no file is wanted.
    file: Option<Box<dyn LogFile + 'a>>,
    /// When all of netfilter's connections were last read, and whether events were dropped since.
    read_at: Instant,
    has_missed: bool,
}

impl<'a> Log<'a> {
    /// Begins with what has happened while no agent ran.
    fn open(gateway: &'a Gateway) -> anyhow::Result<Self> {
        let is_fast = gateway.config.is_fast;
        let mut log = Self {
            gateway,
            file: gateway.agent.open_log()?,
            netfilter: Translations::listen()?,
            programs: is_fast.then(|| gateway.maps.notices()).transpose()?,
            watched: Watched::default(),
            swept: Instant::now(),
            book: Book::new(gateway),
            read_at: Instant::now(),
            has_missed: false,
        };
        log.read()?;
        if is_fast {
            log.watched.add_earlier(&gateway.maps)?;
        }
        log.read_anew()?;
        Ok(log)
    }

    fn read(&mut self) -> anyhow::Result<()> {
        let (found, is_incomplete) = self.netfilter.read()?;
        if is_incomplete {
            self.gateway.metrics.log_gaps.inc();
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
            for notice in std::iter::from_fn(|| programs.next_record()).take(EVENTS_MAX) {
                self.watched.note(&notice, &mut events);
            }
        }
        if self.swept.elapsed() >= SWEEP_EVERY {
            self.watched.sweep(&self.gateway.maps, now, &mut events)?;
            self.swept = Instant::now();
        }
        self.book.forget_unselected();
        let mut time = (0, time_before(0));
        for (place, Event { found, seconds }) in events.iter().enumerate() {
            // The eBPF programs report only pods' connections, also if the pod is gone by now.
            let owner = self.book.note(found)?;
            let owner = owner.or_else(|| (place >= of_netfilter).then(Arc::default));
            if let (Some(owner), Some(file)) = (owner, &mut self.file) {
                // Events may have waited for the agent. Their time has whole seconds.
                let age = now.saturating_sub(*seconds).saturating_sub(1);
                if age != time.0 {
                    time = (age, time_before(age));
                }
                let event = if found.is_over { "end" } else { "begin" };
                let pod = pod_address(&self.gateway.maps, found);
                file.add(&line(event, found, (pod, &owner), &time.1)?)?;
            }
        }
        if let Some(file) = &mut self.file {
            file.flush()?;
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
        if let Some(file) = &mut self.file {
            let time = time_before(0);
            for (found, owner) in &unknown {
                let pod = pod_address(&self.gateway.maps, found);
                file.add(&line("found", found, (pod, owner), &time)?)?;
            }
            file.flush()?;
        }
        Ok(())
    }
}

/// The time so many seconds ago, as lines have it.
fn time_before(seconds: u32) -> String {
    let unix_ms = i64::try_from(clock::unix_ms().saturating_sub(u64::from(seconds) * 1_000));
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
    (pod_address, owner): (IpAddr, &Owner),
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
        pod_address,
        pod_port: found.from.port(),
        pod: &owner.pod,
        policy: &owner.policy,
        bytes: found.bytes,
    })
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use clustermesh_ebpf::abi::{
        EGRESS_BASE_BITS, EGRESS_OPEN, EGRESS_SERVED, EgressKey, EgressValue, EndpointValue,
        NODE_INDEX_LOCAL,
    };
    use clustermesh_netlink::test_support::in_own_namespace;
    use clustermesh_node_core::kernel::tables::address;
    use serde_json::json;

    use super::*;
    use crate::test_support::gateway;

    const BILLING: u32 = 65_537;

    #[test]
    fn a_line_says_who_left_under_which_address_and_counters_follow() {
        let gateway = gateway();
        let pod = EndpointValue {
            ifindex: 9,
            identity: BILLING,
            pod_mac: [0; 6],
            host_mac: [0; 6],
            flags: 0,
        };
        let from: SocketAddr = "10.1.1.4:4000".parse().unwrap();
        gateway
            .maps
            .endpoints
            .upsert(&[(address(from.ip()), pod)])
            .unwrap();
        let key = EgressKey {
            prefix_len_bits: EGRESS_BASE_BITS + 120,
            identity: BILLING,
            address: address([203, 0, 113, 0].into()),
        };
        let served = EgressValue {
            node_index: NODE_INDEX_LOCAL,
            flags: EGRESS_OPEN | EGRESS_SERVED,
        };
        gateway.maps.egress.upsert(&[(key, served)]).unwrap();
        let begun = Translation {
            is_over: false,
            is_closing: false,
            protocol: 6,
            from,
            to: "203.0.113.9:443".parse().unwrap(),
            seen_as: "198.51.100.7:40000".parse().unwrap(),
            bytes: 0,
        };
        let mut book = Book::new(&gateway);
        let mut line_of = |found: &Translation| -> Option<Value> {
            let owner = book.note(found).unwrap()?;
            let line = line(
                "begin",
                found,
                (found.from.ip(), &owner),
                "2026-01-01T00:00:00Z",
            )
            .unwrap();
            Some(serde_json::from_str(&line).unwrap())
        };
        let line = line_of(&begun).unwrap();
        assert_eq!(
            (&line["policy"], &line["port"]),
            (&json!("shop/billing"), &json!(40_000))
        );
        assert_eq!(line["pod"]["identity"], BILLING);
        let metrics = &gateway.metrics;
        let labels = book::labels("shop/billing", begun.seen_as.ip());
        let open = || metrics.connections.get(&labels).map(|gauge| gauge.get());
        assert_eq!(open(), Some(1));
        // The pod may already be gone when its connection ends.
        gateway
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
        gateway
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
