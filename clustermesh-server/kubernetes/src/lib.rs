//! `clustermesh-kubernetes`, the program in the chart's pods. Its translations are in [`clustermesh_kubernetes_core`].
//!
//! The [`controller`] follows an API server ([`watch`]). It writes what differs by the same call as `clustermesh apply` ([`writer`]).
//! Of several controllers, one works ([`lease`]). [`gateway`] serves Ingress and Gateway API, and [`multicluster`] MCS-API.
//! [`connections`] connects the peers that manifests declare. [`cloud`] has a cloud deliver the addresses of pods.
//! [`events`] tells people what the mesh does not do. [`crds`] generates our definitions. [`upkeep`] does what Helm cannot.
//! [`setup`] runs before and beside server and agent in their pods.

pub mod cloud;
pub mod connections;
pub mod controller;
pub mod crds;
pub mod events;
mod faults;
mod fronts;
pub mod gateway;
mod group;
mod installation;
pub mod lease;
pub mod multicluster;
mod passwords;
pub mod program;
mod service_events;
pub mod setup;
pub mod statuses;
mod store;
mod threads;
pub mod upkeep;
pub mod watch;
pub mod writer;
