//! Stateful mocks of EC2, Compute Engine and Azure Resource Manager, with their token and metadata services.
//!
//! They are written from the API references, and share no code with the drivers. They verify signatures and tokens,
//! refuse taken addresses, enforce limits, and return small pages. One model of the network lies behind all three.
#![expect(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test that misuses a mock fails there"
)]

mod aws;
mod azure;
mod dispatch;
mod gcp;
mod identity;
mod network;
mod server;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, TcpListener};
use std::sync::Arc;

use clustermesh_cloud::{Delivery, Endpoints, Provider, Settings};
pub use identity::{CLIENT_SECRET, SERVICE_ACCOUNT_TOKEN, STATIC_KEYS};
use ipnetwork::IpNetwork;
use parking_lot::Mutex;

use crate::dispatch::Server;
use crate::network::{Network, Subnet};
use crate::server::State;

/// A way in which the cloud misbehaves until it is switched off.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// Every call is over the rate limit. Azure asks for a pause of one second.
    Throttled,
    /// Every call gets a 503.
    Down,
    /// Subnets take no new address or interface.
    SubnetFull,
    /// The credentials may only read.
    Denied,
    /// The next calls do not see a change yet, and its operation still runs.
    Lagging,
    /// A change takes effect, but its answer is a 503.
    AnswersLost,
    /// All credentials are rejected, also new ones.
    Revoked,
    /// Azure accepts the update of a NIC, even with a taken address, but its operation fails, and leaves the NIC in the state `Failed`.
    UpdatesFail,
    /// Azure: the machine has several managed identities, so a request for a token must name `client`.
    SeveralIdentities,
    /// GCP: zone `b` does not answer. A listing of all zones fails too, unless it accepts partial success.
    ZoneDown,
    /// Changes are over their rate limit, and reads are not.
    ChangesThrottled,
    /// GCP: an update of an interface fails, because that instance has had too many operations.
    InstanceThrottled,
    /// Azure: the credentials may read and change single routes, but no whole table.
    TablesDenied,
    /// Azure: no operation ends.
    OperationsHang,
}

/// A machine to create.
#[derive(Debug, Clone)]
pub struct MachineSpec {
    /// Letters, digits and dashes.
    pub name: String,
    /// The name of its primary interface's subnet.
    pub subnet: String,
    /// Of its primary interface.
    pub address: Ipv4Addr,
    /// Of its primary interface.
    pub mac: [u8; 6],
    /// AWS only.
    pub interfaces_max: usize,
    /// AWS only.
    pub addresses_per_interface: usize,
    /// AWS: whether it takes prefixes.
    pub nitro: bool,
    /// AWS: the primary ENI's connection tracking timeouts in seconds, for TCP, UDP streams and other UDP.
    pub timeouts: [Option<u32>; 3],
    /// Azure: whether it is in a Uniform scale set.
    pub scale_set: bool,
    /// Whether it may forward from the start. `None`: only where no call can switch that on.
    pub forwards: Option<bool>,
}

impl MachineSpec {
    /// With the limits of an m5.large.
    #[must_use]
    pub fn new(name: &str, subnet: &str, address: Ipv4Addr) -> Self {
        let [a, b, c, d] = address.octets();
        Self {
            name: name.into(),
            subnet: subnet.into(),
            address,
            mac: [2, 0, a, b, c, d],
            interfaces_max: 3,
            addresses_per_interface: 10,
            nitro: true,
            timeouts: [None; 3],
            scale_set: false,
            forwards: None,
        }
    }
}

/// A prefix whose packets reach a machine.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Delivered {
    /// Assigned to the interface, or routed to it.
    pub prefix: IpNetwork,
    /// The machine's name.
    pub machine: String,
    /// Of the interface.
    pub mac: [u8; 6],
    /// The interface's device index; 0 is the primary one.
    pub index: usize,
}

/// One provider's API. It serves on a thread of its own until it is dropped.
pub struct Mock {
    state: Arc<Mutex<State>>,
    _server: Server,
}

impl Mock {
    /// # Errors
    /// The listener is not on loopback, or no thread can be started.
    pub fn start(provider: Provider, listener: TcpListener) -> std::io::Result<Self> {
        let address = listener.local_addr()?;
        if !address.ip().is_loopback() {
            return Err(std::io::Error::other("a mock listens only on loopback"));
        }
        let state = Arc::new(Mutex::new(State::new(
            provider,
            format!("http://{address}"),
        )));
        Ok(Self {
            _server: Server::start(listener, Arc::clone(&state))?,
            state,
        })
    }

    /// Changes the network as an administrator would, visibly at once.
    fn edit<T>(&self, edit: impl FnOnce(&mut Network, Provider) -> T) -> T {
        let state = &mut *self.state.lock();
        state.stale = None;
        edit(&mut state.network, state.provider)
    }

    /// Adds a subnet in a `zone` such as `a`, and returns its ID. On GCP, CIDRs after the first are secondary ranges.
    pub fn add_subnet(&self, name: &str, zone: &str, cidrs: &[IpNetwork]) -> String {
        self.edit(|network, provider| {
            network.subnets.push(Subnet {
                name: name.into(),
                zone: zone.into(),
                cidrs: cidrs.to_vec(),
            });
            subnet_id(provider, name)
        })
    }

    /// Returns the machine's provider ID.
    pub fn add_machine(&self, spec: MachineSpec) -> String {
        self.edit(|network, provider| {
            let zone = network
                .subnet(&spec.subnet)
                .expect("the subnet exists")
                .zone
                .clone();
            let nic = network.add_nic(&spec.subnet, spec.address);
            nic.mac = spec.mac;
            nic.timeouts = spec.timeouts;
            nic.attachment = Some((spec.name.clone(), 0));
            nic.dies_with_machine = provider != Provider::Azure || spec.scale_set;
            nic.forwards = spec
                .forwards
                .unwrap_or(provider == Provider::Gcp || spec.scale_set);
            let id = match provider {
                Provider::Aws => format!("aws:///{}{zone}/i-{}", aws::REGION, spec.name),
                Provider::Gcp => format!(
                    "gce://{}/{}-{zone}/{}",
                    gcp::PROJECT,
                    gcp::REGION,
                    spec.name
                ),
                Provider::Azure => format!("azure://{}", azure::vm_id(&spec)),
            };
            network.machines.push(spec);
            id
        })
    }

    /// Its routes stay, and so do the interfaces that the provider would keep.
    pub fn remove_machine(&self, name: &str) {
        self.edit(|network, _| {
            network.machines.retain(|machine| machine.name != name);
            network
                .nics
                .retain(|nic| !(nic.is_on(name) && nic.dies_with_machine));
            for nic in network.nics.iter_mut().filter(|nic| nic.is_on(name)) {
                nic.attachment = None;
            }
        });
    }

    /// Gives `address` to someone else's interface.
    pub fn occupy(&self, address: impl Into<std::net::IpAddr>) {
        let std::net::IpAddr::V4(address) = address.into() else {
            panic!("the mocks have only IPv4");
        };
        self.edit(|network, _| {
            let subnet = network
                .subnets
                .iter()
                .find(|subnet| subnet.contains(network::single(address)));
            let subnet = subnet.expect("a subnet has the address").name.clone();
            network.add_nic(&subnet, address).is_managed = true;
        });
    }

    /// AWS: attaches an EFA-only interface, which has no address, at device index 1 of a network card.
    pub fn attach_efa(&self, machine: &str, card: usize) {
        let mut state = self.state.lock();
        let network = state.change();
        let subnet = network.primary(machine).unwrap().subnet.clone();
        let nic = network.add_nic(&subnet, Ipv4Addr::UNSPECIFIED);
        (nic.attachment, nic.card) = (Some((machine.into(), 1)), card);
    }

    /// AWS: attaches a service's interface to the machine. Listings show neither its attachment's ID nor its device index.
    pub fn attach_managed(&self, machine: &str, address: Ipv4Addr) {
        self.edit(|network, _| {
            let subnet = network.primary(machine).unwrap().subnet.clone();
            let nic = network.add_nic(&subnet, address);
            (nic.attachment, nic.is_managed) = (Some((machine.into(), 9)), true);
        });
    }

    /// AWS: the [`MachineSpec::timeouts`] of each of the machine's interfaces.
    #[must_use]
    pub fn timeouts(&self, machine: &str) -> Vec<[Option<u32>; 3]> {
        let state = self.state.lock();
        let nics = state.network.nics.iter().filter(|nic| nic.is_on(machine));
        nics.map(|nic| nic.timeouts).collect()
    }

    /// Adds someone else's route for `prefix` to the last table, with a gateway as its next hop.
    pub fn occupy_route(&self, prefix: IpNetwork) {
        self.edit(|network, provider| {
            network.add_foreign_route(tables(provider).last().unwrap(), prefix);
        });
    }

    /// Someone else adds `address` to the machine's primary interface, right before the next change that a driver asks for.
    pub fn interfere(&self, machine: &str, address: Ipv4Addr) {
        self.state.lock().interference = Some((machine.into(), address));
    }

    /// As [`Self::occupy_route`], right before the next change of that table that a driver asks for.
    pub fn interfere_with_route(&self, prefix: IpNetwork) {
        self.state.lock().late_route = Some(prefix);
    }

    /// Settings that name this mock as every endpoint. Without further environment, credentials come from its metadata service.
    #[must_use]
    pub fn settings(&self, delivery: Delivery, ranges: &[IpNetwork]) -> Settings {
        let state = self.state.lock();
        let (provider, url) = (state.provider, &state.url);
        let only = |wanted, value: &str| {
            if provider == wanted {
                value.to_owned()
            } else {
                String::new()
            }
        };
        let route_tables = match (delivery, provider) {
            (Delivery::Routes, Provider::Aws) => tables(provider)
                .iter()
                .map(|table| format!("rtb-{table}"))
                .collect(),
            (Delivery::Routes, Provider::Azure) => tables(provider)
                .iter()
                .map(|table| azure::table_id(table))
                .collect(),
            _ => Vec::new(),
        };
        Settings {
            provider,
            delivery,
            ranges: ranges.to_vec(),
            subnets: state
                .network
                .subnets
                .iter()
                .map(|subnet| subnet_id(provider, &subnet.name))
                .collect(),
            route_tables,
            region: only(Provider::Aws, aws::REGION),
            security_groups: Vec::new(),
            project: only(Provider::Gcp, gcp::PROJECT),
            resource_group: only(Provider::Azure, azure::GROUP),
            ca_file: "/nonexistent".into(),
            https_proxy: None,
            no_proxy: None,
            endpoints: Some(Endpoints {
                api: url.clone(),
                token: Some(format!("{url}/token")),
                metadata: Some(format!("{url}/metadata-service")),
                pod_identity: Some(format!("{url}/pod-identity/v1/credentials")),
            }),
        }
    }

    /// The prefixes that the network delivers now, sorted. A route counts if it is in all tables, and its target forwards.
    #[must_use]
    pub fn delivered(&self) -> Vec<Delivered> {
        let state = self.state.lock();
        let (routes, tables) = (&state.network.routes, tables(state.provider));
        let mut delivered = BTreeSet::new();
        for nic in &state.network.nics {
            let Some((machine, index)) = &nic.attachment else {
                continue;
            };
            let own = || {
                routes
                    .iter()
                    .filter(|route| nic.forwards && route.nic == Some(nic.number))
            };
            let routed = own().map(|route| route.prefix).filter(|prefix| {
                own().filter(|route| route.prefix == *prefix).count() == tables.len()
            });
            let prefixes = nic.held.iter().copied().chain(routed);
            delivered.extend(prefixes.map(|prefix| Delivered {
                prefix,
                machine: machine.clone(),
                mac: nic.mac,
                index: *index,
            }));
        }
        delivered.into_iter().collect()
    }

    /// The MAC and own address of each of the machine's interfaces, by device index.
    #[must_use]
    pub fn interfaces(&self, machine: &str) -> Vec<([u8; 6], Ipv4Addr)> {
        let mut nics: Vec<_> = self.state.lock().network.nics.clone();
        nics.retain(|nic| nic.is_on(machine));
        nics.sort_by(|a, b| a.attachment.cmp(&b.attachment));
        nics.iter().map(|nic| (nic.mac, nic.address)).collect()
    }

    /// How many things drivers have left in the cloud: addresses, prefixes, routes and interfaces. Also counts those
    /// that deliver nothing.
    #[must_use]
    pub fn leftovers(&self) -> usize {
        let network = &self.state.lock().network;
        let on_nics: usize = network
            .nics
            .iter()
            .map(|nic| nic.held.len() + usize::from(!nic.tags.is_empty()))
            .sum();
        on_nics
            + network
                .routes
                .iter()
                .filter(|route| route.nic.is_some())
                .count()
    }

    /// Switches a fault on or off.
    pub fn set(&self, fault: Fault, is_on: bool) {
        let faults = &mut self.state.lock().faults;
        if is_on {
            faults.insert(fault);
        } else {
            faults.remove(&fault);
        }
    }

    /// The next `calls` do not see the last change.
    pub fn hide_last_change(&self, calls: usize) {
        let mut state = self.state.lock();
        state.stale = Some((state.previous.clone(), calls));
    }

    /// Makes Azure's links to pages and operations lead to another mock.
    pub fn link_to(&self, other: &Self) {
        let url = other.state.lock().url.clone();
        self.state.lock().links = url;
    }

    /// All tokens and temporary keys handed out so far expire.
    pub fn expire_credentials(&self) {
        self.state.lock().generation += 1;
    }

    /// The number of calls of the API, without those for credentials.
    #[must_use]
    pub fn calls(&self) -> usize {
        self.state.lock().requests.len()
    }

    /// The method and path of each of those calls.
    #[must_use]
    pub fn requests(&self) -> Vec<String> {
        self.state.lock().requests.clone()
    }

    /// The number of calls that have changed something.
    #[must_use]
    pub fn changes(&self) -> usize {
        self.state.lock().changes
    }

    /// Azure: the number of changes of routes that were refused because another operation ran.
    #[must_use]
    pub fn conflicts(&self) -> usize {
        self.state.lock().conflicts
    }

    /// The service that has handed out each set of credentials: `metadata-service`, `token` or `pod-identity`.
    #[must_use]
    pub fn logins(&self) -> Vec<String> {
        self.state.lock().logins.clone()
    }
}

fn subnet_id(provider: Provider, name: &str) -> String {
    match provider {
        Provider::Aws => format!("subnet-{name}"),
        Provider::Gcp => gcp::subnet_id(name),
        Provider::Azure => azure::subnet_id(name),
    }
}

fn tables(provider: Provider) -> &'static [&'static str] {
    match provider {
        Provider::Gcp => &["vpc"],
        Provider::Aws | Provider::Azure => &["one", "two"],
    }
}
