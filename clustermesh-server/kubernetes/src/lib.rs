//! Clustermesh on Kubernetes: pods, services and namespaces become manifests of the mesh.
//!
//! [`translate`], [`labels`], [`objects`] and [`peers`] are pure. The [`controller`] follows an API server ([`watch`]).
//! It writes what differs by the same call as `clustermesh apply` ([`writer`]). Of several controllers, one works
//! ([`lease`]). [`setup`] runs before and beside server and agent in their pods.
//! [`access`] lets `clustermesh` reach the server with a kubeconfig.
//! [`install`] installs, upgrades and removes the chart. [`upkeep`] does what Helm cannot.
//! [`connectivity`] tests an installation with probe pods.
//! [`connect`] introduces two clusters to each other. [`connections`] does the same for manifests
//! that declare it. [`chart`] prints what the Helm chart would. [`custom`] has the kinds that only some API servers know.
//! [`gateway`] translates Ingress and Gateway API. [`fabric`] translates MetalLB's and Cilium's pools and BGP kinds.
//! [`crds`] generates the definitions of ours. [`events`] tells people what the mesh does not do.
//! [`cloud`] has a cloud deliver the addresses of pods. [`check`] runs the translations before anything is installed.

pub mod access;
pub mod certificates;
pub mod chart;
pub mod check;
pub mod cloud;
pub mod cluster;
pub mod connect;
pub mod connections;
pub mod connectivity;
pub mod controller;
pub mod crds;
pub mod custom;
pub mod events;
pub mod fabric;
mod fronts;
pub mod gateway;
pub mod install;
mod key;
pub mod labels;
pub mod lease;
pub mod load_balancer;
pub mod multicluster;
pub mod objects;
pub mod peers;
pub mod program;
mod replace;
pub mod setup;
pub mod statuses;
mod store;
mod threads;
pub mod translate;
pub mod upkeep;
pub mod watch;
pub mod writer;

/// The first pause after a failed call to the API server or the store.
const FIRST_PAUSE: std::time::Duration = std::time::Duration::from_millis(250);
/// The usual backoff for such calls.
const BACKOFF: clustermesh_process::Backoff =
    clustermesh_process::Backoff::new(FIRST_PAUSE, std::time::Duration::from_secs(15));
