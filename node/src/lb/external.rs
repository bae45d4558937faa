//! Node ports, external and VIPs of services, and ports of this node that lead to pods
//! (`kube_proxy_replacement`). The eBPF programs forward such packets to backends.
//!
//! The programs use the backend lists that the reconciler keeps. This task adds the addresses and ports to which
//! clients connect, and a Maglev table for each list. It watches the records on its own. Until a new list has its
//! table, the programs choose a backend by the connection's hash and the number of backends.

pub(super) mod health_check;
mod host_ports;
mod maglev;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use clustermesh_conditions::catalogue::agent::KERNEL_WRITE_FAILS;
use clustermesh_conditions::catalogue::in_force::MAP_FULL;
use clustermesh_ebpf::abi::{FrontendKey, OutsideValue, SourceRangeKey};
use clustermesh_ebpf::{Error, Maps};
use clustermesh_node_core::kernel::plan::changes;
use clustermesh_node_core::lb::external::{
    EXTERNAL_WANTED_MAX, ExternalAddresses, LocalBackends, NODE_HEALTH_PORT, Outside, health_ports,
    is_of_pod, outside,
};
use clustermesh_process::Drain;
use clustermesh_process::step::{Purpose, Step};
use tracing::{info, warn};

use super::LbFeature;
use super::config::LoadBalancer;
use crate::base::metrics::label;
use crate::base::state::StoredEndpoint;
use crate::contract::inputs::Input;
use crate::contract::node::Node;
use crate::kernel::host::{HOST_DEVICE, ipam_of};
use crate::kernel::maps::write;
use crate::netlink;
use health_check::HealthPorts;

/// Pause after each pass, so that further changes are handled together.
const REST: Duration = Duration::from_millis(100);
/// Interval of passes without a change. They retry a `healthCheckNodePort` that was taken, and failed writes.
const COMPARED_EVERY: Duration = Duration::from_secs(5);

/// The entries that services and pods need.
#[derive(Default)]
struct Wanted {
    outside: Outside,
    /// `None` until the services have been listed.
    health: Option<BTreeMap<u16, LocalBackends>>,
    /// True if entries of services that `outside` does not name must stay. They are not listed yet, or a new store that
    /// lacks services was not told to delete them.
    keeps_all: bool,
}

/// The entries that the maps hold.
#[derive(Default)]
struct Held {
    frontends: HashMap<FrontendKey, OutsideValue>,
    source_ranges: BTreeSet<SourceRangeKey>,
    tables: maglev::Keys,
    /// True if the tables are of an earlier run. A list can have the number of one that is gone, whose table is still there.
    are_tables_old: bool,
}

impl Held {
    fn read(maps: &Maps) -> Result<Self, Error> {
        Ok(Self {
            frontends: maps.outside.entries()?.into_iter().collect(),
            source_ranges: maps
                .source_ranges
                .entries()?
                .into_iter()
                .map(|(key, _)| key)
                .collect(),
            tables: maglev::Keys::read(maps)?,
            are_tables_old: true,
        })
    }
}

/// Reconciles the maps with services and pods until the drain.
pub async fn run(lb: Arc<LbFeature>, mut input: Input, drain: Drain) {
    let node = &lb.node;
    let mut pods = node.pods.clone();
    let mut underlay = node.signals.underlay.subscribe();
    let mut facts = node.signals.facts.subscribe();
    let mut held = None;
    let mut left_out = 0;
    let mut health = HealthPorts::default();
    let sysctl = Step::new(
        Purpose::Task,
        "external IPv4 datagrams that are larger than the pods' MTU do not reach other nodes",
    );
    loop {
        let pass = input.begin();
        // The host fragments clients' packets that are too big for the path to their backend. They have its own address by then.
        sysctl.note(&netlink::write_sysctl(
            &format!("net/ipv4/conf/{HOST_DEVICE}/accept_local"),
            "1",
        ));
        // Read first: it then holds for the records that are read next.
        let is_trusted = *node.reconciler.trusted.borrow();
        let present = pods.borrow_and_update().clone();
        if let Some(wanted) = wanted(node, &present) {
            if let Some(ports) = &wanted.health {
                health.reconcile(ports, &drain).await;
                node.metrics.set_map_usage(&wanted.outside.usage());
                let cause = "its NodePorts, external IPs or source ranges do not fit; remove some in its namespace";
                let incomplete = wanted.outside.incomplete.iter();
                lb.findings.replace(
                    "external frontends",
                    incomplete.map(|name| MAP_FULL.raise(format!("service {name}"), cause)),
                );
                if left_out != wanted.outside.left_out {
                    left_out = wanted.outside.left_out;
                    log_left_out(left_out);
                }
            }
            let is_listed = wanted.health.is_some();
            held = reconcile(node, held, wanted);
            let cause =
                "cannot write all NodePorts and external IPs; the agent's log has the error";
            lb.findings.set(
                &KERNEL_WRITE_FAILS,
                held.is_none().then(|| cause.to_owned()),
            );
            if held.is_some() && is_listed {
                lb.is_filled.send_replace(is_trusted);
                input.finish(pass);
            }
        }
        tokio::time::sleep(REST).await;
        tokio::select! {
            () = drain.draining() => return,
            () = input.changed() => {}
            Ok(()) = pods.changed() => {}
            Ok(()) = underlay.changed() => {}
            Ok(()) = facts.changed() => {}
            () = tokio::time::sleep(COMPARED_EVERY) => {}
        }
    }
}

/// Answers the probes of cloud load balancers until the drain.
///
/// The answer depends on no server. Otherwise an outage of the servers would take all nodes out of the load balancer.
pub async fn answer_probes(lb: Arc<LbFeature>, drain: Drain) {
    // The entries of an earlier run work, too.
    let serves = || *lb.is_filled.borrow() || matches!(lb.node.maps.outside.is_empty(), Ok(false));
    tokio::select! {
        () = drain.draining() => {}
        () = health_check::answer_for_node(NODE_HEALTH_PORT, serves) => {}
    }
}

/// Removes the entries of an earlier run that replaced kube-proxy.
pub async fn clear(lb: Arc<LbFeature>) {
    while reconcile(&lb.node, None, Wanted::default()).is_none() {
        tokio::time::sleep(COMPARED_EVERY).await;
    }
}

fn log_left_out(count: usize) {
    if count == 0 {
        info!("all NodePorts and external IPs of services fit into the eBPF map again");
    } else {
        warn!(
            count,
            "more than {EXTERNAL_WANTED_MAX} NodePorts and external IPs, or too many source ranges: the eBPF programs do not serve the rest"
        );
    }
}

/// Returns `None` until the server's facts about this node are known.
fn wanted(node: &Node, pods: &[StoredEndpoint]) -> Option<Wanted> {
    // The host sends only echo requests from these addresses, nothing that has ports.
    let facts = node.signals.facts.borrow().clone()?;
    let sources = ipam_of(&facts).health();
    let pod_cidrs = [facts.pod_cidr_v4, facts.pod_cidr_v6]
        .into_iter()
        .flatten()
        .collect();
    let addresses = node.signals.underlay.borrow().addresses.clone();
    let entrance = ExternalAddresses {
        addresses,
        sources,
        pod_cidrs,
        forwarding: node.config.section::<LoadBalancer>().forwarding(),
    };
    let model = node.reconciler.snapshot();
    let mut wanted = match model.as_ref().filter(|model| model.is_listed()) {
        Some(model) => Wanted {
            outside: outside(model.declared_services(), model.actual(), &entrance),
            health: Some(health_ports(model.declared_services(), model.actual())),
            keeps_all: model.is_distrusted(),
        },
        None => Wanted {
            keeps_all: true,
            ..Wanted::default()
        },
    };
    let pods = pods.iter().map(|pod| (&*pod.addresses, &*pod.host_ports));
    wanted.outside.add_host_ports(pods, &entrance);
    if let Some(model) = model.filter(|_| node.config.machine.is_none()) {
        let services = model.declared_services().map(|(_, service)| service);
        wanted.outside.add_localhost(services, &entrance);
    }
    Some(wanted)
}

/// Returns the new entries of the maps; `None` after a failure, when it is unknown which ones the kernel has accepted.
fn reconcile(node: &Node, held: Option<Held>, wanted: Wanted) -> Option<Held> {
    let written = write_all(node, held, wanted);
    static WRITE: Step = Step::new(
        Purpose::KernelWrite,
        "cannot write all NodePorts and external IPs to the kernel",
    );
    WRITE.note(&written);
    if written.is_err() {
        let failures = &node.metrics.map_failures;
        failures.get_or_create(&label("map", "outside")).inc();
    }
    written.ok()
}

/// Adds Maglev tables before the frontends that use them, and deletes them afterwards.
fn write_all(node: &Node, held: Option<Held>, wanted: Wanted) -> Result<Held, Error> {
    let maps = &node.maps;
    let is_read_anew = held.is_none();
    let mut held = held.map_or_else(|| Held::read(maps), Ok)?;
    let mut frontends = HashMap::from_iter(wanted.outside.frontends);
    let mut tables = maglev::Keys {
        lists: wanted.outside.lists,
        pages: wanted.outside.pages,
    };
    let mut source_ranges = wanted.outside.source_ranges;
    if wanted.keeps_all {
        let named: BTreeSet<_> = frontends
            .values()
            .map(|value: &OutsideValue| value.service.address)
            .collect();
        source_ranges.extend(
            held.source_ranges
                .iter()
                .filter(|key| !named.contains(&key.service)),
        );
        // If the maps cannot hold both, wanted entries go first.
        let of_services = held.frontends.iter();
        for (key, value) in of_services.filter(|(_, value)| !is_of_pod(&value.service)) {
            if frontends.len() >= EXTERNAL_WANTED_MAX {
                break;
            }
            let frontend = frontends.entry(*key).or_insert(*value);
            if is_of_pod(&frontend.service) {
                *frontend = *value;
            }
        }
        tables.keep(&held.tables);
    }
    let rewrites_all = wanted.health.is_some() && std::mem::take(&mut held.are_tables_old);
    let [upserts, deletes] = changes(&frontends, &held.frontends);
    let [had, wants] = [&held.frontends, &frontends].map(host_ports::behind);
    host_ports::remove(maps, had.difference(&wants))?;
    held.tables.add(node, &tables, rewrites_all)?;
    // Ranges come before the frontends that they restrict, and go after them.
    let new_ranges: Vec<_> = source_ranges
        .difference(&held.source_ranges)
        .map(|key| (*key, 1))
        .collect();
    maps.source_ranges.upsert(&new_ranges)?;
    // Deletions come first, because new entries need the capacity.
    write(&maps.outside, &deletes)?;
    write(&maps.outside, &upserts)?;
    let old_ranges: Vec<_> = held
        .source_ranges
        .difference(&source_ranges)
        .copied()
        .collect();
    maps.source_ranges.delete(&old_ranges)?;
    let known = if is_read_anew { BTreeSet::new() } else { had };
    host_ports::add(maps, wants.difference(&known))?;
    held.tables.retain(maps, &tables)?;
    Ok(Held {
        frontends,
        source_ranges,
        ..held
    })
}

#[cfg(test)]
mod tests {
    use clustermesh_ebpf::abi::{MAGLEV_ROOM, MaglevValue, OUTSIDE_MAX, v4_mapped};
    use clustermesh_node_core::change::Change;
    use clustermesh_node_core::lb::external::HostPort;
    use clustermesh_node_core::records::{
        BackendEndpoint, BackendPort, Condition, EndpointGroup, NodePort, ServiceDeclaration,
        ServiceName, ServicePort, SliceRecord, Zone,
    };
    use clustermesh_process::drain;
    use tokio::sync::watch;

    use super::*;
    use crate::fixture::{Fixture, stored_pod};
    use crate::kernel::maps::read_tables;

    const TCP: u8 = 6;

    /// A service with a node port, and enough backends for a table of four pages.
    fn changes() -> [Change; 2] {
        let service = ServiceName {
            namespace: "shop".into(),
            name: "cart".into(),
        };
        let declaration = ServiceDeclaration {
            addresses: vec![[10, 101, 0, 7].into()],
            ports: vec![ServicePort {
                name: "http".into(),
                protocol: TCP,
                port: 80,
                target_port: 8_080,
            }],
            node_ports: vec![NodePort {
                node_port: 30_080,
                port: 80,
                protocol: TCP,
            }],
            ..ServiceDeclaration::default()
        };
        let group = EndpointGroup {
            ports: vec![BackendPort {
                name: "http".into(),
                protocol: TCP,
                port: 8_080,
            }],
            endpoints: (4..64)
                .map(|host| BackendEndpoint {
                    address: [10, 1, 1, host].into(),
                    condition: Condition::Ready,
                    zone: Zone::default(),
                })
                .collect(),
            hostnames: Vec::new(),
            is_by_nodes: false,
            host: None,
        };
        [
            Change::Service {
                service: service.clone(),
                declaration: Some(Box::new(declaration)),
            },
            Change::Slice {
                cluster: "a".into(),
                name: "shop/cart".into(),
                slice: Some(Box::new(SliceRecord { service, group })),
            },
        ]
    }

    fn start(fixture: &Fixture, node: Node, drain: Drain) -> tokio::task::JoinHandle<()> {
        let input = node.inputs.track("lb", &[]);
        let lb = LbFeature {
            node,
            liveness: fixture.lb.liveness.clone(),
            is_filled: watch::Sender::default(),
            without_xdp: watch::Sender::default(),
            findings: fixture.lb.findings.clone(),
            ignored_settings: crate::contract::findings::ServiceFindings::new(&fixture.inputs),
            refusals: fixture.lb.refusals.clone(),
            metrics: fixture.lb.metrics.clone(),
        };
        tokio::spawn(run(Arc::new(lb), input, drain))
    }

    /// To a service that is gone.
    fn stale_frontend(number: u32) -> (FrontendKey, OutsideValue) {
        let [a, b, c, d] = number.to_be_bytes();
        let key = FrontendKey {
            address: v4_mapped([100 + a, b, c, d]),
            port_be: 80_u16.to_be_bytes(),
            protocol: TCP,
            reserved: 0,
        };
        let value = OutsideValue {
            frontend_tag: key.tag(),
            service: key,
            source: key.address,
            flags: 0,
        };
        (key, value)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_port_is_in_the_kernel_from_its_revision_on_while_it_is_wanted() {
        let fixture = Fixture::new("");
        fixture.signals.facts.send_replace(Some(Fixture::facts()));
        fixture.know_all();
        for change in changes() {
            fixture.apply(change);
        }
        assert!(fixture.round());
        // An earlier run has had lists with the same numbers.
        let slots = [7; MAGLEV_ROOM];
        let left: Vec<_> = (1..9).map(|id| (id, MaglevValue { slots })).collect();
        fixture.maps.maglev.upsert(&left).unwrap();
        // And as many frontends as fit.
        let external: Vec<_> = (0..OUTSIDE_MAX).map(stale_frontend).collect();
        fixture.maps.outside.upsert(&external).unwrap();
        let (trigger, ending) = drain();
        let task = start(&fixture, fixture.node.clone(), ending);
        let mut applied = fixture.inputs.applied();
        let applied = applied.wait_for(|applied| applied.vector.get("a").is_some());
        drop(
            tokio::time::timeout(Duration::from_secs(60), applied)
                .await
                .unwrap(),
        );
        // The node port at the node's address and at 127.0.0.1, and the VIP.
        assert_eq!(fixture.maps.outside.len().unwrap(), 3);
        let frontends = fixture.maps.frontends.entries().unwrap();
        let (service, list) = frontends.first().unwrap();
        let external = fixture.maps.outside.entries().unwrap();
        let port = 30_080_u16.to_be_bytes();
        let (_, value) = external
            .iter()
            .find(|(key, _)| key.port_be == port)
            .unwrap();
        assert_eq!(value.service, *service);
        let table = fixture.maps.maglev.get(&list.list_id).unwrap();
        assert_eq!(
            BTreeSet::from(table.unwrap().slots),
            BTreeSet::from_iter(0..60)
        );
        assert_eq!(fixture.maps.maglev_pages.len().unwrap(), 4);
        assert!(trigger.drain(Duration::from_secs(60)).await);
        task.await.unwrap();

        // The next run has the feature switched off.
        clear(Arc::clone(&fixture.lb)).await;
        assert!(fixture.maps.outside.is_empty().unwrap());
        assert!(fixture.maps.maglev.is_empty().unwrap());
        assert!(fixture.maps.maglev_pages.is_empty().unwrap());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_port_of_the_node_leads_to_a_pod_until_that_is_gone() {
        let fixture = Fixture::new("");
        fixture.signals.facts.send_replace(Some(Fixture::facts()));
        let port = HostPort {
            protocol: TCP,
            port: 8_080,
            pod_port: 80,
            address: None,
        };
        let pod = StoredEndpoint {
            addresses: vec![[10, 1, 1, 4].into()],
            host_ports: vec![port],
            ..stored_pod("web-0")
        };
        let pods = watch::Sender::new(Arc::new(vec![pod]));
        let (_trigger, ending) = drain();
        start(
            &fixture,
            Node {
                pods: pods.subscribe(),
                ..fixture.node.clone()
            },
            ending,
        );
        let maps = &fixture.maps;
        let held = async |count| {
            let held = async {
                while maps.backends.len().unwrap() != count {
                    tokio::time::sleep(REST).await;
                }
            };
            let held = tokio::time::timeout(Duration::from_secs(60), held);
            held.await.unwrap();
        };
        held(1).await;
        // Before it all frontends for it are there.
        let external = maps.outside.entries().unwrap();
        assert!(
            external
                .iter()
                .all(|(key, _)| key.port_be == 8_080_u16.to_be_bytes())
        );
        assert!(!external.is_empty());
        let tables = read_tables(maps).unwrap();
        assert!(tables.frontends.is_empty() && tables.lists.is_empty());
        pods.send_replace(Arc::default());
        held(0).await;
        assert!(maps.frontends.is_empty().unwrap());
    }
}
