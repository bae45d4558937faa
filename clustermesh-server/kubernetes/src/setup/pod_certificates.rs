//! The certificates of the server's pod: the server's own, and an operator's for `clustermesh` in that pod.

use std::net::IpAddr;

use anyhow::Result;
use clustermesh_ca::{Profile, Subject};
use clustermesh_kubernetes_admin::certificates::{Pair, issue_for_pod};
use clustermesh_kubernetes_admin::cluster;
use clustermesh_kubernetes_core::peers::server_name;
use kube::Client;

use super::{ServerArgs, replace, replicas};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Keys {
    New,
    /// Open connections outlast the old CA only if their key has a certificate of the new one.
    Keep,
}

pub(super) async fn issue(client: &Client, args: &ServerArgs, ca: &Pair, keys: Keys) -> Result<()> {
    let node = replicas::own_node(client, args).await?;
    write(args, ca, &cluster::internal_addresses(&node), keys)
}

pub(super) fn write(args: &ServerArgs, ca: &Pair, addresses: &[IpAddr], keys: Keys) -> Result<()> {
    let mut names = vec![
        args.node.clone(),
        "localhost".to_owned(),
        "127.0.0.1".to_owned(),
    ];
    names.extend(addresses.iter().map(IpAddr::to_string));
    names.extend(args.machines.machines_host.clone());
    names.push(server_name(&args.cluster));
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
