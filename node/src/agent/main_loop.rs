//! The main loop. It keeps programs, their settings, addresses and routes in step with the server's facts about this
//! node, the underlay and the encryption devices.

mod checks;
mod devices;
mod host_routes;
mod kill_switch;
mod reduced;
mod repair;
mod routes;
mod underlay;
mod vpn;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::PoisonError;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use clustermesh_api::IdentitySplit as ApiSplit;
use clustermesh_api::stand_in::tunnel_address;
use clustermesh_conditions::catalogue::wireguard::KILL_SWITCH_MISSING;
use clustermesh_ebpf::Datapath;
use clustermesh_ebpf::abi::{IdentitySplit, LAYOUT_VERSION};
use clustermesh_node_core::decode::Decoder;
use clustermesh_node_core::host_routes::HostRoute;
use clustermesh_process::step::{Purpose, Step};

use clustermesh_node_core::{
    ABSENCE_GRACE_MS, IPCACHE_WANTED_MAX, Model, Observation, Settings, Snapshot,
};
use clustermesh_process::{Drain, Heartbeats, ReadyToken, Startup, memory, shutdown_signal};
use ipnetwork::IpNetwork;
use tokio::sync::watch;
use tracing::{info, warn};

use super::handles::Handles;
use super::program_settings::node_config;
use super::tasks::spawn_until_drain;
use crate::base::config::Routing;
use crate::base::state::NodeFacts;
use crate::base::ticks;
use crate::contract::inputs::{Input, Topic};
use crate::contract::node::Node;
use crate::contract::reconciler::RETRY_AFTER;
use crate::control::relabel;
use crate::control::stream::Follower;
use crate::endpoints::{Vanished, work_off_queue};
use crate::flows::config::Hubble;
use crate::kernel::host::{self, HostPair, KillSwitch, TunnelTables, Underlay};
use crate::kernel::maps::read_tables;
use crate::nat64::Nat64Feature;
use crate::netlink::{self, Table, Tunnel};

static STORE_FACTS: Step = Step::new(
    Purpose::Store,
    "cannot store this node's settings from the server; the agent tries again when it restarts",
);

/// Each map layout numbers its backend lists from another place. The upper half of the numbers is for ports of pods.
const LISTS_AFTER: u32 = (LAYOUT_VERSION % 127) << 24;
/// Interval at which the machine's network is checked while anything changes, and while nothing does.
const NETWORK_CHECKED_EVERY: Duration = Duration::from_secs(5);
const QUIET_NETWORK_CHECKED_EVERY: Duration = Duration::from_secs(30);
/// Shortest time between two checks when the kernel reports changes.
const NETWORK_CHECKED_APART: Duration = Duration::from_millis(500);
/// A check may list all routes, so in a large mesh both intervals grow with its duration: these are the factors and the limits.
const CHECKED_EVERY_SCALED: (u32, Duration) = (300, Duration::from_secs(300));
const CHECKED_APART_SCALED: (u32, Duration) = (10, Duration::from_secs(10));
/// Interval for sysctls, tables and attachments while anything changes, and while nothing does. The kernel reports no detached
/// eBPF link. Each poll also shows that the main loop is not stuck.
const HOST_POLLED_EVERY: Duration = Duration::from_millis(500);
const QUIET_HOST_POLLED_EVERY: Duration = Duration::from_secs(5);
const REPAIR_RETRIED_AFTER: Duration = Duration::from_secs(1);

static ATTACH_WIREGUARD: Step = Step::new(
    Purpose::KernelWrite,
    "cannot attach the eBPF programs to the new WireGuard device",
);
static WRITE_ROUTES: Step = Step::new(
    Purpose::KernelWrite,
    "cannot update the routes to other nodes' pods",
);

/// The state of the main loop, and what is still missing before the agent is ready.
pub(super) struct MainLoop {
    node: Node,
    handles: Handles,
    underlay: Underlay,
    /// An underlay with other addresses that a check has found, and when the agent is to follow it.
    underlay_next: Option<(Underlay, Instant)>,
    /// True if a change of the underlay has failed halfway. The kernel may then have parts of either one.
    is_underlay_mixed: bool,
    vpn: vpn::Vpn,
    /// Devices by which packets can leave, besides those of the underlay.
    ways_out: Vec<u32>,
    /// Devices that have an address. Only an egress gateway asks.
    addressed: BTreeSet<u32>,
    /// True if the devices were last given the programs of an egress gateway.
    has_gateway_programs: bool,
    /// The faults of the last check that keep the agent from being ready.
    unrepaired: Vec<String>,
    /// Number of attachments that the last check has found behind another program.
    overtaken: usize,
    /// Pods whose interfaces are gone.
    vanished: Vanished,
    heartbeats: Heartbeats,
    pair: HostPair,
    /// True while old programs run on old maps, until the new maps are full.
    layout_changed: bool,
    facts: Option<NodeFacts>,
    server_token: Option<ReadyToken>,
    sync_token: Option<ReadyToken>,
    takeover_token: Option<ReadyToken>,
    /// Held while the underlay that the datapath uses is gone or down.
    underlay_token: Option<ReadyToken>,
    /// Held while devices, routes, sysctls, tables or attachments cannot be restored.
    repair_token: Option<ReadyToken>,
    startup: Startup,
    /// Changes of the WireGuard devices, also those before the loop starts.
    wireguard: watch::Receiver<()>,
    routes: Input,
    /// Pod CIDRs of other nodes. They stay during a listing.
    remote_cidrs: host::RemoteCidrs,
    /// On a VM, other programs' routes when all routes were last compared.
    host_routes: Vec<HostRoute>,
    /// The snapshot that the routes match.
    routed: Option<Snapshot>,
    /// The tunnels of routes as they were last written, in reduced mode.
    routes_written: BTreeMap<(Table, IpNetwork), Option<Tunnel>>,
    /// When all routes were last compared; `None` if another program has changed one since.
    routes_listed: Option<Instant>,
    /// Some of their destinations.
    routes_sampled: Vec<IpNetwork>,
    /// The connection that writes them, and its port.
    route_writer: (rtnetlink::Handle, u32),
    /// Rules for the tunnel as they were last written, where the kernel takes no programs.
    tunnel_tables: TunnelTables,
    kill_switch: KillSwitch,
}

impl MainLoop {
    /// Creates the host's devices. The server's facts about this node come later.
    pub(super) async fn new(
        handles: Handles,
        heartbeats: Heartbeats,
        startup: &Startup,
    ) -> anyhow::Result<Self> {
        let config = &handles.node.config;
        // The agent's device is missing only after a boot.
        if config.encryption.is_on() && nix::net::if_::if_nametoindex(host::HOST_DEVICE).is_err() {
            let armed = host::arm_at_boot(&config.state_dir, config.machine.is_some());
            let failure = "cannot restore the kill switch of the last run";
            handles
                .node
                .findings
                .note(&KILL_SWITCH_MISSING, &armed, failure);
        }
        let pair = handles.ensure_devices().await?;
        let underlay = handles.node.signals.underlay.borrow().clone();
        // In reduced mode, the tunnel's nftables rules stand in for network policies.
        let topics: &[Topic] = match handles.is_reduced() {
            true => &[Topic::PodCidrs, Topic::Policies],
            false => &[Topic::PodCidrs],
        };
        let mut this = Self {
            routes: handles.node.inputs.track("routes", topics),
            wireguard: handles.encryption.signals.changed.subscribe(),
            node: handles.node.clone(),
            handles,
            underlay,
            underlay_next: None,
            is_underlay_mixed: false,
            vpn: vpn::Vpn::default(),
            ways_out: Vec::new(),
            addressed: BTreeSet::new(),
            has_gateway_programs: false,
            unrepaired: Vec::new(),
            overtaken: 0,
            vanished: Vanished::default(),
            heartbeats,
            pair,
            layout_changed: false,
            facts: None,
            server_token: Some(startup.token("pod CIDR from the server")),
            sync_token: Some(startup.token("first complete listing in the kernel")),
            takeover_token: None,
            underlay_token: None,
            repair_token: None,
            startup: startup.clone(),
            routes_written: BTreeMap::new(),
            routed: None,
            routes_listed: None,
            routes_sampled: Vec::new(),
            route_writer: netlink::connect_with_port()?,
            remote_cidrs: host::RemoteCidrs::default(),
            host_routes: Vec::new(),
            tunnel_tables: TunnelTables::default(),
            kill_switch: KillSwitch::default(),
        };
        this.guard_ways_out().await?;
        if this.handles.layout_changed {
            this.set_layout_changed(true);
            this.takeover_token = Some(startup.token("switch to the new map layout"));
        }
        Ok(this)
    }

    /// Follows signals, the underlay and the records until SIGTERM or SIGINT.
    pub(super) async fn follow(&mut self, drain: &Drain) -> anyhow::Result<()> {
        let mut facts = self.node.signals.facts.subscribe();
        let mut ready = self.node.reconciler.ready.subscribe();
        let node = self.node.clone();
        let mut nodes = self.node.inputs.subscribe(&[Topic::Nodes]);
        let mut wireguard = self.wireguard.clone();
        let mut gateway = self.handles.egress.is_fast_gateway.subscribe();
        let mut endpoints = self.handles.endpoints.watch();
        let is_reduced = self.is_reduced();
        let heartbeat = self.heartbeats.watch("the main loop");
        let mut polls =
            ticks::after_changes(HOST_POLLED_EVERY).with_backstop(QUIET_HOST_POLLED_EVERY);
        if self.facts.is_none() {
            facts.mark_changed();
        }
        let (mut network, mut route_events) = (netlink::changes_by_others(self.route_writer.1)?, 0);
        let mut checked = Instant::now();
        let (mut check_at, mut begun, mut every) = (checked, checked, NETWORK_CHECKED_EVERY);
        let (mut apart, mut is_large) = (NETWORK_CHECKED_APART, false);
        let stop = shutdown_signal();
        tokio::pin!(stop);
        loop {
            tokio::select! {
                signal = &mut stop => {
                    // A large mesh stores it only every ten minutes.
                    self.store_kill_switch(node.reconciler.snapshot().as_ref());
                    return signal.context("signals");
                }
                failed = drain.failed() => return Err(failed.into()),
                () = polls.tick() => {
                    heartbeat.beat();
                    if self.poll_host().await {
                        check_at = check_at.min(checked + apart);
                    } else if !ticks::is_quiet_at(begun.into()) || !self.vanished.is_empty() {
                        check_at = check_at.min(checked + every);
                    }
                }
                () = tokio::time::sleep_until(check_at.into()) => {
                    begun = Instant::now();
                    self.check_network().await;
                    checked = Instant::now();
                    is_large = self.routed.as_ref().is_some_and(|now| now.is_large_mesh());
                    let took = (checked - begun) * u32::from(is_large);
                    let scaled = |least, (factor, most): (u32, Duration)| (took * factor).clamp(least, most);
                    apart = scaled(NETWORK_CHECKED_APART, CHECKED_APART_SCALED);
                    every = scaled(NETWORK_CHECKED_EVERY, CHECKED_EVERY_SCALED);
                    check_at = match self.underlay_next {
                        Some((_, due)) => due,
                        None if !self.unrepaired.is_empty() => checked + REPAIR_RETRIED_AFTER,
                        None => checked + every.max(QUIET_NETWORK_CHECKED_EVERY),
                    };
                }
                Ok(()) = network.changed() => {
                    if std::mem::replace(&mut route_events, *network.borrow()) != route_events {
                        self.routes_listed = None;
                    }
                    check_at = check_at.min(checked + apart);
                }
                // Only the MTUs of encrypted host traffic cannot wait for the periodic check.
                Ok(()) = nodes.changed(), if !is_large || is_reduced || node.config.encryption.nodes => {
                    check_at = check_at.min(checked + apart);
                }
                Ok(()) = gateway.changed() => check_at = checked,
                // Routes name this machine's identity.
                Ok(()) = endpoints.changed(), if is_reduced => {
                    check_at = check_at.min(checked + apart);
                }
                Ok(()) = facts.changed() => {
                    let new = facts.borrow_and_update().clone();
                    if let Some(new) = new && self.facts.as_ref() != Some(&new) {
                        self.take_facts(new, drain).await?;
                    }
                }
                Ok(()) = wireguard.changed() => {
                    wireguard.mark_unchanged();
                    let attached = self.follow_wireguard().await;
                    ATTACH_WIREGUARD.note(&attached);
                    if attached.is_err() {
                        tokio::time::sleep(RETRY_AFTER).await;
                        wireguard.mark_changed();
                    }
                }
                () = self.routes.changed() => {
                    let pass = self.routes.begin();
                    let written = self.follow_routes().await;
                    WRITE_ROUTES.note(&written);
                    match written {
                        Ok(()) => self.routes.finish(pass),
                        Err(_) => {
                            tokio::time::sleep(RETRY_AFTER).await;
                            self.routes.retry();
                        }
                    }
                }
                Ok(_) = ready.wait_for(|is| *is), if self.sync_token.is_some() => {
                    self.sync_token = None;
                    // The kernel's type information and the first listing took much that is free now.
                    tokio::task::spawn_blocking(memory::give_back);
                    if self.layout_changed && !*self.node.reconciler.trusted.borrow() {
                        warn!(
                            "still using the previous version's programs and eBPF maps: the server has a new store \
                             and does not have all records yet. The switch waits {} s, and until every peer is \
                             synced or removed from the server's configuration",
                            ABSENCE_GRACE_MS / 1000
                        );
                    }
                }
                () = wait_filled(&node), if self.layout_changed => {
                    self.activate().await?;
                    self.lock_datapath().finish_takeover()?;
                    self.set_layout_changed(false);
                    self.takeover_token = None;
                    info!("switched to this version's programs and eBPF maps");
                }
            }
        }
    }

    /// Applies the server's facts about this node: addresses, routes, settings, endpoints. The first time it also
    /// starts programs and records.
    pub(super) async fn take_facts(
        &mut self,
        facts: NodeFacts,
        drain: &Drain,
    ) -> anyhow::Result<()> {
        let first = self.facts.is_none();
        if let Some(held) = &self.facts
            && (held.cluster_id, held.max_connected_clusters)
                != (facts.cluster_id, facts.max_connected_clusters)
        {
            bail!(
                "the server has cluster id {} and max_connected_clusters {}; this node was set up with {} and {}. \
                 Run `clustermesh-node cleanup`, then start the agent again",
                facts.cluster_id,
                facts.max_connected_clusters,
                held.cluster_id,
                held.max_connected_clusters
            );
        }
        let split = split_of(&facts);
        STORE_FACTS.note(&tokio::task::block_in_place(|| {
            self.node.files.store_facts(&facts)
        }));
        self.facts = Some(facts.clone());
        self.routes_written.clear();
        self.ensure_routes().await?;
        // The routes have their new source address first, or the kernel would delete them with the old one.
        if self.node.config.machine.is_some() {
            host::drop_earlier_addresses(&self.handles.netlink, self.pair, &facts).await?;
        }
        self.put_back().await;
        // This comes before the programs, and before the settings that ask for them.
        self.handles.encryption.write_prefixes(&facts)?;
        self.write_settings(&facts)?;
        self.handles.endpoints.restore(&facts, self.pair).await?;
        let has_kube_proxy = !self.node.config.kube_proxy_replacement;
        if has_kube_proxy {
            self.node
                .reconciler
                .observe(Observation::ServiceRanges(facts.service_cidrs.clone()));
        }
        if first {
            // This comes before the plugin gets answers: an ADD must not meet pods that ended while no agent ran.
            self.handles.queue.work_off(&self.handles.endpoints).await;
            let Handles {
                queue, endpoints, ..
            } = self.handles.clone();
            drain.spawn(
                "cni-del-queue",
                work_off_queue(queue, endpoints, drain.clone()),
            );
            let bits = split.local_bits();
            self.find_vpn_routes().await?;
            self.reroute_unlisted_nodes()?;
            let model = self.model(&facts, bits)?;
            let over_entries = self.layout_changed || !model.actual().is_empty();
            self.node.reconciler.start(model)?;
            let Handles {
                node, endpoints, ..
            } = self.handles.clone();
            let input = node.inputs.track("identities", &[Topic::Workloads]);
            spawn_until_drain(drain, "relabel", relabel::run(node, endpoints, input));
            if !self.layout_changed {
                self.activate().await?;
            }
            // With another map layout, the earlier programs guard the node until the new maps are full.
            self.handles.encryption.set_enforced();
            let decoder = Decoder::new(self.node.config.cluster.as_str().into(), split)
                .with_pod_names(self.node.config.section::<Hubble>().enabled);
            let follower = Follower::new(
                self.node.clone(),
                self.handles.client.clone(),
                decoder,
                over_entries,
                self.heartbeats.watch("the record stream"),
            )?;
            spawn_until_drain(drain, "state-files", follower.hold_revision_until_stored());
            drain.spawn("records", follower.run(drain.clone()));
            self.server_token = None;
        }
        Ok(())
    }

    fn model(&self, facts: &NodeFacts, local_bits: u8) -> anyhow::Result<Model> {
        let split =
            IdentitySplit::from_local_bits(local_bits).context("identity split of the cluster")?;
        let settings = Settings {
            ipcache_wanted_max: IPCACHE_WANTED_MAX,
            cluster: self.node.config.cluster.as_str().into(),
            cluster_id: facts.cluster_id,
            node: self.node.config.node.as_str().into(),
            underlay: self.underlay.addresses.clone(),
            split,
            direct_routing: self.node.config.routing == Routing::Direct,
            path_v4: self.underlay.path_v4,
            path_v6: self.underlay.path_v6,
            encryption: self.node.config.encryption.for_model(),
        };
        let mut model = Model::new(settings, read_tables(&self.node.maps)?);
        crate::control::selection::inherit(&self.node, model.remote_pods_in_kernel());
        model.scale_maps(self.node.config.map_scale);
        if self.layout_changed {
            // Sockets and connections remember the earlier layout's lists by number, and check their backend only if that changes.
            model.number_lists_after(LISTS_AFTER);
        }
        if let Some(block) = self.node.config.srv6_block() {
            model.set_srv6(block);
        }
        if facts.is_chained {
            model.set_chained();
        }
        if let Some(prefix) = self.node.features.get::<Nat64Feature>()?.prefix() {
            model.set_nat64(prefix);
        }
        if self.node.config.path_probe_seconds == 0 {
            model.forget_measured();
        }
        if !self.node.config.kube_proxy_replacement {
            model.set_service_ranges(&facts.service_cidrs);
        }
        let encryption = &self.node.config.encryption;
        if encryption.nodes {
            model.set_host_encrypted();
        }
        if self.node.config.machine.is_some() {
            model.set_machine();
        }
        if self.is_reduced() {
            model.set_reduced();
        }
        if !crate::settings::strict::note_change(&self.node.config) {
            model.set_strict_settled();
        }
        let fails_closed = encryption.strict || encryption.nodes;
        model.guard_local_networks(self.node.files.local_facts()?, fails_closed);
        model.set_vpn_routes(self.vpn.routes.clone());
        model.set_wireguard(self.handles.encryption.wireguard_state());
        Ok(model)
    }

    /// Tells the programs the present WireGuard devices.
    async fn follow_wireguard(&mut self) -> anyhow::Result<()> {
        self.update_programs().await?;
        self.handles.encryption.signals.attached.send_replace(());
        self.node.signals.hello_changes.send_replace(());
        Ok(())
    }

    /// Gives the programs their present settings and devices, once the server's facts are known.
    async fn update_programs(&mut self) -> anyhow::Result<()> {
        if let Some(facts) = &self.facts {
            self.write_settings(facts)?;
            if !self.layout_changed {
                self.activate().await?;
            }
        }
        Ok(())
    }

    fn write_settings(&self, facts: &NodeFacts) -> anyhow::Result<()> {
        let bits = split_of(facts).local_bits();
        let mut settings = node_config(facts, &self.underlay, self.pair, bits, &self.node.config);
        self.handles.encryption.add_settings(&mut settings);
        if let Some(IpAddr::V4(own)) = self.underlay.of_family(true) {
            let address = tunnel_address(&self.node.config.cluster, own);
            self.node
                .maps
                .tunnel_address
                .upsert(&[(0, address.to_bits().to_be())])?;
        }
        Ok(self.node.settings.set_node(settings)?)
    }

    fn set_layout_changed(&mut self, changed: bool) {
        self.layout_changed = changed;
        self.node.signals.is_taking_over.send_replace(changed);
        self.node.metrics.takeover_pending.set(i64::from(changed));
    }

    fn lock_datapath(&self) -> std::sync::MutexGuard<'_, Datapath> {
        self.handles
            .datapath
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    async fn activate(&mut self) -> anyhow::Result<()> {
        self.lock_datapath()
            .activate(self.pair.net_ifindex, &self.underlay.devices)
            .context("attach the eBPF programs")?;
        if self.node.config.routing == Routing::Direct {
            self.underlay.ask_by_own_addresses()?;
        }
        self.attach_to_devices()?;
        self.ensure_translator().await?;
        self.handles.endpoints.attach_all().await?;
        Ok(())
    }
}

/// Waits until the maps of this layout lack nothing that the earlier ones have.
async fn wait_filled(node: &Node) {
    let _ = node.reconciler.trusted.subscribe().wait_for(|is| *is).await;
    for feature in node.features.all() {
        feature.wait_filled().await;
    }
}

/// Returns how the cluster's identities are split into cluster and local part.
fn split_of(facts: &NodeFacts) -> ApiSplit {
    match facts.max_connected_clusters {
        511 => ApiSplit::Clusters511,
        _ => ApiSplit::Clusters255,
    }
}
