//! Administers an installation on Kubernetes: the commands of `clustermesh` that use a kubeconfig.
//!
//! [`access`] reaches the server. [`install`] installs, upgrades and removes the chart. [`connect`] introduces two clusters to each
//! other. [`connectivity`] tests an installation with probe pods. [`check`] lists a cluster's objects.
//!
//! The chart's pods use the same description of an installation: [`chart`], [`cluster`], [`certificates`], [`connections`] and [`settings`].

pub mod access;
pub mod certificates;
pub mod chart;
pub mod check;
pub mod cluster;
pub mod connect;
pub mod connections;
pub mod connectivity;
pub mod coredns;
pub mod install;
pub mod node_condition;
pub mod replace;
pub mod settings;
