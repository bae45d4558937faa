//! The server process.
//!
//! | to learn about | read |
//! |---|---|
//! | how the parts are started and stopped | [`server`], [`config`], [`certificates`] |
//! | what happens to a client's connection and request | [`client_port`], [`connections`], [`auth`] |
//! | etcd's API | [`etcd`] |
//! | records, agents' sessions and other clusters | [`mesh`] |
//! | how machines outside Kubernetes get a certificate | [`enrolment`] |
//! | how certificates are renewed, and the CA is replaced | [`trust`] |
//! | how workloads get a SPIFFE certificate | [`spiffe`] |
//! | how the records outlive all replicas on Kubernetes | [`mesh::store_copy`] |
//! | who changed what | [`history`] |
//! | the Raft replica as the others use it | [`store`], [`replication`], [`disk`] |

pub mod auth;
pub mod certificates;
pub mod check_data;
pub mod client_port;
pub mod config;
pub mod connections;
pub mod disk;
pub mod enrolment;
pub mod etcd;
mod generation;
pub mod history;
mod inspection;
#[cfg(target_env = "gnu")]
mod mallopt;
pub mod mesh;
pub mod metrics;
pub mod program;
pub mod replication;
pub mod response_budget;
mod retried;
mod secrets;
pub mod server;
pub mod spiffe;
mod status;
pub mod store;
pub mod trust;
pub mod version;
