//! The node agent.
//!
//! A module uses only modules further down in this list; [`agent`] puts them together.
//!
//! * Programs: [`agent`] (`clustermesh-node run`), [`command`] and [`removal`] (its other subcommands).
//! * Connections: [`session`] (to the server, the only way in which a node writes), [`servers`] (addresses of servers),
//!   [`local_api`] (from the CNI plugin and local commands), [`hubble`] (from Hubble's clients).
//! * Ports for clients with a certificate of the mesh: [`tls_port`].
//! * State in the kernel:
//!   * [`records`]: maps of nodes, addresses and services.
//!   * [`endpoints`]: the pods of this node.
//!   * [`readiness`]: ports of pods.
//!   * [`reachability`]: dead nodes.
//!   * [`absent`]: ended pods of other nodes.
//!   * [`refusals`]: backends that refuse connections.
//!   * [`connected`]: UDP sockets whose backend is gone.
//!   * [`paths`]: packet sizes on the way to other nodes.
//!   * [`relay`]: ways to nodes that cannot be reached directly.
//!   * [`encryption`]: keys and WireGuard devices.
//!   * [`strict_mode`]: prefixes of the mesh.
//!   * [`policies`]: network policies.
//!   * [`host_policies`]: network policies for the node itself.
//!   * [`egress`]: gateways to outside networks.
//!   * [`balance`]: connections from outside to services.
//!   * [`host`]: underlay, addresses and routes.
//!   * [`masquerade`]: pods' addresses towards outside networks.
//!   * [`mesh_echo`]: echo requests on the path of pods' packets.
//!   * [`flows`]: flow records.
//!   * [`dns`]: names of services.
//! * Shared: [`context`] (what each task gets), [`signals`] (the newest facts about this node), [`settings_map`] (of the
//!   kernel programs), [`config`], [`state_files`], [`metrics`], [`ticks`] (timers).
//! * Machines whose kernel takes no programs: [`reduced`].
//! * The machine: [`netlink`], [`sockets`] (of programs), [`root_socket`], [`echo`], [`privileges`].

pub mod absent;
pub mod agent;
pub mod balance;
pub mod command;
pub mod config;
pub mod connected;
pub mod context;
pub mod dns;
pub mod echo;
pub mod egress;
pub mod encryption;
pub mod endpoints;
#[cfg(test)]
mod fixture;
pub mod flows;
pub mod host;
pub mod host_policies;
pub mod hubble;
pub mod local_api;
pub mod masquerade;
pub mod mesh_echo;
pub mod metrics;
pub mod paths;
pub mod policies;
pub mod privileges;
pub mod reachability;
pub mod readiness;
pub mod records;
pub mod reduced;
pub mod refusals;
pub mod relay;
pub mod removal;
pub mod root_socket;
pub mod servers;
pub mod session;
pub mod settings_map;
pub mod signals;
pub mod sockets;
pub mod state_files;
pub mod strict_mode;
pub mod ticks;
pub mod tls_port;

pub use clustermesh_netlink as netlink;
