//! The certificates of the server's pod: the server's own, and an operator's for `clustermesh` in that pod.

use std::net::IpAddr;

use anyhow::{Context as _, Result};
use clustermesh_api::Endpoint;
use clustermesh_api::peer_secret::server_name;
use clustermesh_ca::{Profile, Subject};
use clustermesh_kubernetes_admin::certificates::{Pair, issue_for_pod};
use clustermesh_kubernetes_admin::cluster;
use clustermesh_process::generation::Generation;
use kube::Client;

use super::{ServerArgs, replace, seats};

/// The hosts of the entry point that the server's certificate names, one in each line.
pub(super) const ENTRY_HOSTS: &str = "entry-hosts";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Keys {
    New,
    /// Open connections outlast the old CA only if their key has a certificate of the new one.
    Keep,
}

pub(super) async fn issue(client: &Client, args: &ServerArgs, ca: &Pair, keys: Keys) -> Result<()> {
    let node = seats::own_node(client, args).await?;
    write(
        args,
        ca,
        &cluster::internal_addresses(&node),
        keys,
        generation(args),
    )
}

/// Whether the server's configuration has `enrolment.KEY = true`.
pub(super) fn enrolment_has(server: &toml::Table, key: &str) -> bool {
    server
        .get("enrolment")
        .and_then(|table| table.get(key)?.as_bool())
        == Some(true)
}

/// The hosts of the entry point, if machines join by it. They verify the host that they dial.
pub(super) fn entry_hosts(server: &toml::Table) -> Vec<String> {
    let endpoints = server
        .get("advertise")
        .filter(|_| enrolment_has(server, "entry_point"));
    let endpoints = endpoints.and_then(|table| table.get("endpoints")?.as_array());
    let host = |text: &toml::Value| Some(Endpoint::parse(text.as_str()?)?.host.to_owned());
    endpoints.into_iter().flatten().filter_map(host).collect()
}

/// Reads [`ENTRY_HOSTS`].
pub(super) fn certified_hosts(args: &ServerArgs) -> Vec<String> {
    let text = std::fs::read_to_string(args.out.join(ENTRY_HOSTS)).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

/// The generation in the server's certificate.
pub(super) fn generation(args: &ServerArgs) -> Option<Generation> {
    Generation::of_file(&args.out.join("server.crt"))
}

/// Changes that generation.
pub(super) async fn enter(
    client: &Client,
    args: &ServerArgs,
    generation: Generation,
) -> Result<()> {
    let node = seats::own_node(client, args).await?;
    let ca = cluster::authority(client, &args.namespace)
        .await?
        .context("the Secret of the CA is gone")?;
    write(
        args,
        &ca,
        &cluster::internal_addresses(&node),
        Keys::Keep,
        Some(generation),
    )
}

pub(super) fn write(
    args: &ServerArgs,
    ca: &Pair,
    addresses: &[IpAddr],
    keys: Keys,
    generation: Option<Generation>,
) -> Result<()> {
    let mut names = vec![
        args.node.clone(),
        "localhost".to_owned(),
        "127.0.0.1".to_owned(),
    ];
    names.extend(addresses.iter().map(IpAddr::to_string));
    names.extend(args.machines.machines_host.clone());
    names.extend(certified_hosts(args));
    names.push(server_name(&args.cluster));
    names.extend(generation.map(Generation::host_name));
    let subject = |profile| Subject::new(profile, &args.cluster, &args.node);
    let server = Subject {
        hosts: &names,
        ..subject(Profile::Server)
    };
    for (name, subject) in [("server", server), ("operator", subject(Profile::Operator))] {
        let file = |suffix: &str| args.out.join(format!("{name}.{suffix}"));
        let key = std::fs::read_to_string(file("key"))
            .ok()
            .filter(|_| keys == Keys::Keep);
        let pair = issue_for_pod(ca, key.as_deref(), subject)?;
        replace(&file("crt"), pair.certificate.as_bytes(), 0o644)?;
        replace(&file("key"), pair.key.as_bytes(), 0o600)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_entry_point_is_certified_only_for_machines() {
        let advertised = "advertise.endpoints = ['https://lb.example:443', '[2001:db8::1]:443']";
        let hosts = |more: &str| entry_hosts(&format!("{advertised}\n{more}").parse().unwrap());
        assert_eq!(
            hosts("enrolment.entry_point = true"),
            ["lb.example", "2001:db8::1"]
        );
        assert!(hosts("enrolment.machines = true").is_empty());
    }
}
