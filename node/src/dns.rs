//! Answers DNS queries of pods and of this machine. Names of the mesh are answered from memory, all others by upstream
//! resolvers.
//!
//! The names come from the records. A copy in the state folder keeps them known on a node that starts while its server
//! is away.

mod away;
pub mod config;
mod feature;
mod forward;
mod listen;
mod metrics;
pub mod standby;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, Instant};

use clustermesh_node_core::dns::{Names, Reply, answer, failure, hidden};
use clustermesh_node_core::endpoints::ipam::Ipam;
use clustermesh_node_core::records::{ServiceDeclaration, ServiceName};
use clustermesh_process::Drain;
use clustermesh_process::permits::{Permit, Permits};
use tokio::sync::watch;
use tracing::{debug, info, warn};

use crate::base::metrics::label;
use crate::base::state::NodeFacts;
use crate::base::ticks;
use crate::contract::inputs::Input;
use crate::contract::node::Node;
use crate::dns::config::Dns;
use crate::flows::FlowsFeature;
use crate::flows::hubble::Outside;
use crate::policy::PolicyFeature;

pub use feature::DnsFeature;
use listen::{Listeners, Resolver};
use metrics::DnsMetrics;

/// Limit of forwarded queries and TCP connections at once, all clients together.
const PENDING_MAX: usize = 1_024;
/// The same limit for one client.
const PENDING_OF_ONE_MAX: usize = 128;
/// Interval at which a taken port is tried again. New names are stored at most this often.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The resolvers that `systemd-resolved` asks.
const RESOLVED_CONF: &str = "/run/systemd/resolve/resolv.conf";
/// The address at which it listens.
const RESOLVED_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 53);

/// The names of services, for a start without the server.
const NAMES_FILE: &str = "names.json";

/// The state that all listeners share.
struct OfAgent {
    node: Node,
    policy: Arc<PolicyFeature>,
    metrics: DnsMetrics,
    /// Addresses on which this node answers; `None` until it has tried to listen.
    resolvers: watch::Sender<Option<Vec<IpAddr>>>,
    /// Learns the names of addresses outside the mesh from the answers.
    outside: Option<Outside>,
    names: RwLock<Option<Arc<Names>>>,
    permits: Permits,
}

/// Answers until the drain.
async fn run(resolver: Arc<OfAgent>, mut input: Input, drain: Drain) {
    let mut facts = resolver.node.signals.facts.subscribe();
    facts.mark_changed();
    let mut listening = Listening::default();
    let mut looks = ticks::every(LOOK_EVERY);
    let mut is_stored = true;
    let is_reduced = resolver.node.signals.reduced.borrow().is_some();
    loop {
        tokio::select! {
            () = input.changed() => {
                let pass = input.begin();
                if let Some(has_changed) = resolver.refresh() {
                    is_stored &= !has_changed;
                    input.finish(pass);
                }
            }
            Ok(()) = facts.changed() => {
                let addresses = facts.borrow_and_update().as_ref().map(router_addresses);
                if let Some(addresses) = addresses {
                    listening.addresses = addresses;
                    listening.follow(&resolver);
                }
            }
            () = looks.tick() => {
                listening.follow(&resolver);
                // Names lead to backends there, whose changes are no changes of services.
                if is_reduced {
                    is_stored &= resolver.refresh() != Some(true);
                }
                if !is_stored {
                    is_stored = resolver.store();
                }
                let reconciler = &resolver.node.reconciler;
                let has_news = resolver.policy.hear_of(|| standby::take_heard(&resolver.node.files));
                // Until the switch to a new layout, the connections are in maps that nobody reads here.
                let may_forget = !*resolver.node.signals.is_taking_over.borrow();
                if resolver.policy.tend_names(may_forget) || has_news {
                    reconciler.round();
                }
            }
            () = drain.draining() => break,
        }
    }
    // Pods get answers until the process ends.
    listening.listeners.detach();
    if !is_stored {
        resolver.store();
    }
}

/// Returns the host's addresses towards pods.
fn router_addresses(facts: &NodeFacts) -> Vec<IpAddr> {
    let mut ipam = Ipam::default();
    ipam.set_ranges(facts.pod_cidr_v4, facts.pod_cidr_v6);
    ipam.routers()
}

/// Returns whether this machine's programs ask this node for names, and another resolver if nobody listens here.
pub fn machine_has_others(facts: &NodeFacts) -> bool {
    forward::has_others(Path::new(forward::RESOLV_CONF), &router_addresses(facts))
}

/// Returns the resolvers that this machine asks, by itself or through this agent or `systemd-resolved`. Returns `None` if another
/// program of the machine asks for it, such as dnsmasq.
#[must_use]
pub fn machines_resolvers(config: &Dns) -> Option<BTreeSet<IpAddr>> {
    let of_file = |path| forward::upstreams(&Dns::default(), Path::new(path), &[]);
    let of_files = [forward::RESOLV_CONF, RESOLVED_CONF].into_iter();
    let configured = config.upstreams.iter().map(|at| at.address());
    let all = of_files.flat_map(of_file).chain(configured);
    let known = |ip: IpAddr| (!ip.is_loopback() || ip == RESOLVED_ADDRESS).then_some(ip);
    all.map(|at| known(at.ip())).collect()
}

/// The service as if it had no virtual addresses. On a machine without kernel programs these lead nowhere.
fn led_to_backends(
    (name, declaration): (&ServiceName, &ServiceDeclaration),
) -> (ServiceName, ServiceDeclaration) {
    let led = ServiceDeclaration {
        addresses: Vec::new(),
        is_headless: true,
        ..declaration.clone()
    };
    (name.clone(), led)
}

impl OfAgent {
    fn new(node: Node, metrics: DnsMetrics) -> anyhow::Result<Self> {
        let names = match node.files.read::<Vec<_>>(NAMES_FILE) {
            Ok(names) => names.map(|services| Arc::new(Names::new(services))),
            Err(error) => {
                warn!(%error, "names of services are not known until the server has been reached");
                None
            }
        };
        Ok(Self {
            policy: node.features.get()?,
            outside: node.features.get::<FlowsFeature>()?.outside.clone(),
            node,
            metrics,
            resolvers: watch::Sender::new(None),
            names: RwLock::new(names),
            permits: Permits::new(PENDING_MAX, PENDING_OF_ONE_MAX),
        })
    }

    fn names(&self) -> Option<Arc<Names>> {
        let names = self.names.read().unwrap_or_else(PoisonError::into_inner);
        names.clone()
    }

    /// Takes the names from the records; true if they differ from the previous ones, `None` during a listing.
    fn refresh(&self) -> Option<bool> {
        let names = {
            let model = self.node.reconciler.model();
            let model = model.as_ref().filter(|model| model.is_listed())?;
            let backends = |name: &_, declaration: &_| model.named_backends(name, declaration);
            if self.node.signals.reduced.borrow().is_some() {
                let led = model.declared_services().map(led_to_backends);
                let led: Vec<(ServiceName, ServiceDeclaration)> = led.collect();
                Names::of_declared(led.iter().map(|(name, service)| (name, service)), backends)
            } else {
                Names::of_declared(model.declared_services(), backends)
            }
        };
        let mut held = self.names.write().unwrap_or_else(PoisonError::into_inner);
        if held.as_deref() == Some(&names) {
            return Some(false);
        }
        *held = Some(Arc::new(names));
        Some(true)
    }

    /// Stores the names for a start without a server; false if that failed.
    fn store(&self) -> bool {
        let Some(names) = self.names() else {
            return true;
        };
        let services: Vec<_> = names.services().collect();
        match self.node.files.write(NAMES_FILE, &services) {
            Ok(()) => true,
            Err(error) => {
                debug!(
                    %error,
                    "cannot store the names of services; a start without the server would answer from an older list"
                );
                false
            }
        }
    }

    fn count(&self, outcome: &str) {
        let queries = &self.metrics.queries;
        queries.get_or_create(&label("outcome", outcome)).inc();
    }
}

impl Resolver for OfAgent {
    const SHARES_PORT: bool = false;

    /// Only pods and nodes of this cluster are.
    fn serves(&self, client: IpAddr) -> bool {
        // This machine's own queries come from loopback, because the masquerade rules translate their source.
        if client.is_loopback() {
            return true;
        }
        let facts = self.node.signals.facts.borrow();
        let is_served = facts.as_ref().is_some_and(|facts| {
            let own = facts.pod_cidr_v4.iter().chain(&facts.pod_cidr_v6);
            own.chain(&facts.cluster_pod_cidrs)
                .any(|range| range.contains(client))
        });
        if !is_served {
            self.count("stranger");
        }
        is_served
    }

    fn told(&self, client: IpAddr, answer: &[u8]) {
        if let Some(outside) = &self.outside {
            outside.count(&self.node.reconciler, client, answer);
        }
    }

    fn permit(&self, client: IpAddr) -> Option<Permit> {
        let permit = self.permits.take(Some(client.to_string())).ok();
        if permit.is_none() {
            self.count("too_many");
        }
        permit
    }

    fn answer(&self, client: IpAddr, query: &[u8], by_udp: bool) -> Result<Option<Vec<u8>>, ()> {
        if !self.policy.may_ask(client, query) {
            self.count("policy_denied");
            return Ok(hidden(query));
        }
        match answer(self.names().as_deref(), query, by_udp) {
            Reply::Answer { bytes, outcome } => {
                self.count(outcome);
                Ok(Some(bytes))
            }
            Reply::Ignore => {
                self.count("ignored");
                Ok(None)
            }
            Reply::Forward => Err(()),
        }
    }

    async fn forward(&self, query: &[u8], by_udp: bool) -> Option<Vec<u8>> {
        let port = self.node.config.section::<Dns>().port;
        let own: Vec<SocketAddr> = {
            let addresses = self.resolvers.borrow();
            let addresses = addresses.iter().flatten();
            addresses.map(|ip| SocketAddr::new(*ip, port)).collect()
        };
        let config = &self.node.config.section::<Dns>();
        let upstreams = forward::upstreams(config, Path::new(forward::RESOLV_CONF), &own);
        let started = Instant::now();
        match forward::forward(&upstreams, query, by_udp).await {
            Ok(answer) => {
                let took = started.elapsed().as_secs_f64();
                self.metrics.forward_seconds.observe(took);
                self.count("forwarded");
                if let Some(outside) = &self.outside {
                    outside.learn(&answer);
                }
                let reconciler = &self.node.reconciler;
                if self.policy.hear(&answer) {
                    tokio::task::block_in_place(|| reconciler.round());
                }
                Some(answer)
            }
            Err(error) => {
                debug!(%error, "query not answered");
                self.count("forward_failed");
                failure(query)
            }
        }
    }
}

/// The agent's sockets, and what it has said of them.
#[derive(Default)]
struct Listening {
    addresses: Vec<IpAddr>,
    listeners: Listeners,
    fault: Option<String>,
}

impl Listening {
    fn follow(&mut self, resolver: &Arc<OfAgent>) {
        let port = resolver.node.config.section::<Dns>().port;
        let fault = self.listeners.follow(resolver, &self.addresses, port);
        if self.addresses.is_empty() {
            return;
        }
        let metrics = &resolver.metrics;
        metrics.fault.set(fault.is_some().into());
        if fault != self.fault {
            match &fault {
                Some(fault) => warn!(
                    fault,
                    "cannot listen for DNS; pods resolve no names of the mesh by this node; free the port or set dns.port; retrying"
                ),
                None => info!("DNS queries are answered again"),
            }
            self.fault = fault;
        }
        let served = self.listeners.served();
        let resolvers = &resolver.resolvers;
        resolvers.send_if_modified(|held| {
            let is_new = held.as_ref() != Some(&served);
            *held = Some(served);
            is_new
        });
    }
}
