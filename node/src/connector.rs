//! Makes a machine in reduced mode a [connector](clustermesh_node_core::connector).
//!
//! It proxies in user space. DNAT would not do, because some CNI plugins translate ClusterIPs only in `connect`.
//! Every socket is tied to the device of its side, so the cluster's own addresses may equal those of a peer.

mod proxy;
mod tcp;
mod udp;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::agent::KERNEL_WRITE_FAILS;
use clustermesh_conditions::catalogue::features::CONNECTOR_PORT_CLOSED;
use clustermesh_nftables::End::Destination;
use clustermesh_nftables::Protocol::{Tcp, Udp};
use clustermesh_nftables::{Chain, Hook, Ip, Rule, Table, TableId, ct, priority};
use clustermesh_node_core::Snapshot;
use clustermesh_node_core::connector::{PORTS, Route, routes};
use clustermesh_process::{Drain, ReadyToken, readiness};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use crate::base::config::section::{Section, SectionReader};
use crate::base::ticks;
use crate::contract::feature::Feature;
use crate::contract::findings::Findings;
use crate::contract::inputs::{Input, Topic};
use crate::contract::lifecycle::{Lifecycle, Setup, Uninstall};
use crate::contract::node::Node;
use crate::dns::imports::ImportResolver;
use crate::kernel::host::ipam_of;
use crate::netlink::{self, Keeper, Wanted};
use proxy::{ConnectorMetrics, Limits, Place, Proxy};

const TABLE: TableId = TableId::inet("clustermesh_connector");
/// Interval at which a port that could not be opened is tried again.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The tunnel and the WireGuard devices.
const MESH_DEVICES: &str = "cm_*";
/// Echo reply and echo request, for the probes of nodes.
const ECHOES: [u8; 2] = [0, 8];

/// All settings.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Connector {
    pub enabled: bool,
    ready_socket: PathBuf,
}

impl Section for Connector {
    const NAME: &str = "connector";
    const HELP: &str = r#"  [connector]                  # `clustermesh-vm connector` writes this table; see docs/guides/connectors.md
  enabled = false              # true: this machine carries its cluster's exported and imported Services
  ready_socket = ""            # Unix socket for `clustermesh-kubernetes check-ready`; "" = none"#;

    fn check(&self) -> anyhow::Result<()> {
        Ok(())
    }
}

/// The connector's ports.
pub struct ConnectorFeature {
    node: Node,
    /// `None` while it is off.
    metrics: Option<ConnectorMetrics>,
    findings: Findings,
}

/// Lets other clusters reach the ports of Services and nothing else. A pod inherits IP forwarding from its node.
fn guard(tunnel_port: u16) -> Table {
    let from_mesh = || Rule::new().iif(MESH_DEVICES);
    let admitted = [
        from_mesh().ports(&[Udp], Destination, &[tunnel_port]),
        from_mesh().port_range(&[Tcp, Udp], Destination, PORTS),
        from_mesh().ct_state(ct::ESTABLISHED | ct::RELATED),
        from_mesh().icmp(Ip::V4, &ECHOES),
    ];
    let filter = |name, hook| Chain::filter(name, hook, priority::FILTER);
    Table {
        id: TABLE,
        sets: Vec::new(),
        chains: vec![
            filter("arriving", Hook::Input)
                .with(admitted.map(Rule::accept))
                .with([from_mesh().drop()]),
            filter("passing", Hook::Forward).with([Rule::new().drop()]),
        ],
    }
}

impl ConnectorFeature {
    pub(crate) const fn is_on(&self) -> bool {
        self.metrics.is_some()
    }
}

#[tonic::async_trait(?Send)]
impl Lifecycle for ConnectorFeature {
    const SECTION: Option<SectionReader> = Some(SectionReader::of::<Connector>());

    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        let (node, mut metrics) = (setup.node.clone(), None);
        if node.config.section::<Connector>().enabled {
            // eBPF programs would lead its connections to a ClusterIP back to itself.
            ensure!(
                node.signals.reduced.borrow().is_some(),
                "a connector must run in reduced mode: take CAP_SYS_ADMIN from it"
            );
            // The tunnel has no routes yet.
            let table = guard(node.config.tunnel_port);
            Keeper::new(TABLE).keep(Wanted::Table(&table)).await?;
            let devices = node.signals.underlay.borrow().device_names();
            for device in devices {
                netlink::loosen_reverse_path(&netlink::connect()?, &device).await?;
            }
            clustermesh_process::raise_file_limit().context("the limit of open files")?;
            metrics = Some(ConnectorMetrics::register(setup.registry));
        }
        Ok(Self {
            node,
            metrics,
            findings: Findings::new(&setup.node.inputs),
        })
    }

    async fn uninstall(_: &Uninstall<'_>) -> anyhow::Result<()> {
        Ok(netlink::delete_table(TABLE).await?)
    }
}

impl Feature for ConnectorFeature {
    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()> {
        let Some(metrics) = self.metrics.clone() else {
            return Ok(());
        };
        let socket = self.node.config.section::<Connector>().ready_socket.clone();
        let socket = Some(socket).filter(|path| !path.as_os_str().is_empty());
        let probes = readiness::serve(socket, self.node.signals.startup.clone());
        let token = self.node.signals.startup.token("the connector's ports");
        let input = self.node.inputs.track("connector", &[Topic::Services]);
        let ending = drain.clone();
        drain.spawn("connector", async move {
            tokio::select! {
                ended = probes => ended,
                () = self.run(input, metrics, token) => Ok(()),
                () = ending.draining() => Ok(()),
            }
        });
        Ok(())
    }

    fn conditions(&self, found: &mut Vec<Condition>) {
        self.findings.add_to(found);
    }
}

impl ConnectorFeature {
    /// Keeps a listener for each route. A route that ends takes its connections along.
    async fn run(&self, mut input: Input, metrics: ConnectorMetrics, token: ReadyToken) {
        let (mut token, limits) = (Some(token), Limits::default());
        let (mut keeper, table) = (Keeper::new(TABLE), guard(self.node.config.tunnel_port));
        let (mut resolver, mut checks) = (ImportResolver::default(), ticks::every(CHECK_EVERY));
        let mut open: BTreeMap<(Route, Place), JoinSet<()>> = BTreeMap::new();
        let (mut wanted, mut pass) = (None, None);
        loop {
            tokio::select! {
                () = input.changed() => {
                    // The end of a listing is another change.
                    let begun = input.begin();
                    if let Some(model) = self.node.reconciler.read(Snapshot::clone) {
                        wanted = Some(routes(model.declared_services()));
                        resolver.follow(&model);
                        pass = Some(begun);
                    }
                }
                () = checks.tick() => {
                    let kept = keeper.keep(Wanted::Table(&table)).await;
                    self.findings.note(&KERNEL_WRITE_FAILS, &kept, "cannot restore the connector's firewall");
                }
            }
            let (Some(wanted), Some(place)) = (&wanted, self.place()) else {
                continue;
            };
            open.retain(|(route, at), tasks| {
                wanted.contains(route) && *at == place && tasks.try_join_next().is_none()
            });
            let mut faults = Vec::from_iter(resolver.listen(place.pod, &place.device));
            for route in wanted {
                let Entry::Vacant(entry) = open.entry((route.clone(), place.clone())) else {
                    continue;
                };
                let proxy = Proxy {
                    route: route.clone(),
                    place: place.clone(),
                    reconciler: Arc::clone(&self.node.reconciler),
                    limits: limits.clone(),
                    metrics: metrics.clone(),
                };
                match listen(proxy) {
                    Ok(tasks) => _ = entry.insert(tasks),
                    Err(error) => faults.push(format!(
                        "the connector does not carry service {} at port {}, and retries: {error:#}",
                        route.service, route.port
                    )),
                }
            }
            self.findings.set(&CONNECTOR_PORT_CLOSED, faults);
            drop(token.take());
            if let Some(pass) = pass.take() {
                input.finish(pass);
            }
        }
    }

    /// `None` until the server has given this machine its address.
    fn place(&self) -> Option<Place> {
        let facts = self.node.signals.facts.borrow().clone()?;
        let underlay = self.node.signals.underlay.borrow().clone();
        let mut routers = ipam_of(&facts).routers().into_iter();
        Some(Place {
            cluster_id: facts.cluster_id,
            mesh: routers.find(|address| address.is_ipv4())?,
            pod: underlay.device_address.or(underlay.of_family(true))?,
            device: underlay.names.first()?.as_str().into(),
        })
    }
}

/// The listener and its connections end when the result is dropped.
fn listen(proxy: Proxy) -> anyhow::Result<JoinSet<()>> {
    ensure!(
        PORTS.contains(&proxy.route.port),
        "give it a targetPort from {} to {}",
        PORTS.start(),
        PORTS.end()
    );
    let mut tasks = JoinSet::new();
    if proxy.is_udp() {
        let socket = udp::listen(&proxy)?;
        tasks.spawn(udp::serve(Arc::new(proxy), socket));
    } else {
        let socket = tcp::listen(&proxy)?;
        tasks.spawn(tcp::serve(Arc::new(proxy), socket));
    }
    Ok(tasks)
}
