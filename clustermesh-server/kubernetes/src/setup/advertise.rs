//! Keeps the server's `[advertise]` equal to the addresses of the entry point, so that peers, the roster and VMs follow them.

use anyhow::{Context as _, Result};
use clustermesh_kubernetes_admin::cluster::{CONFIG, Said as _, authority};
use clustermesh_kubernetes_admin::connect::advertised;
use clustermesh_kubernetes_core::entry_point::SERVICE;
use clustermesh_kubernetes_secrets::reconciler::{RESYNC_INTERVAL, Reconciler, of_objects};
use k8s_openapi::api::core::v1::{ConfigMap, Service};
use kube::{Api, Client};
use toml::{Table, Value};

use super::nodes::Nodes;
use super::pod_certificates::{self, ENTRY_HOSTS, Keys, certified_hosts, entry_hosts};
use super::{ServerArgs, replace, settings};

const ADVERTISE: &str = "advertise";
const CERTIFIED_HOSTS_MAX: usize = 32;

/// Does not end.
pub(super) async fn follow(client: &Client, args: &ServerArgs, nodes: &Nodes) {
    let namespace = &args.namespace;
    let changes = [
        of_objects(
            Api::<ConfigMap>::namespaced(client.clone(), namespace),
            Some(CONFIG),
        ),
        of_objects(
            Api::<Service>::namespaced(client.clone(), namespace),
            Some(SERVICE),
        ),
        nodes.changes(|node| {
            let addresses = node.public_addresses.clone();
            (!addresses.is_empty()).then_some((addresses, node.server.is_some()))
        }),
    ];
    let mut reconciler = Reconciler::new(
        "cannot find the entry point's addresses, so peers and VMs keep the last ones",
        RESYNC_INTERVAL,
        changes,
    );
    let mut certified = Vec::new();
    loop {
        let both = async {
            reconcile(client, args).await?;
            certify(client, args, &mut certified).await
        };
        reconciler.round(both).await;
    }
}

/// Issues the server's certificate anew when VMs get a host that is not `certified`. Earlier ones stay, because VMs may still dial them.
async fn certify(client: &Client, args: &ServerArgs, certified: &mut Vec<String>) -> Result<()> {
    let mut hosts = entry_hosts(&settings(&args.out.join("server.toml"))?);
    if hosts.iter().any(|host| !certified.contains(host)) {
        let mut earlier = certified_hosts(args);
        earlier.retain(|host| !hosts.contains(host));
        hosts.extend(earlier);
        hosts.truncate(CERTIFIED_HOSTS_MAX);
        replace(
            &args.out.join(ENTRY_HOSTS),
            hosts.join("\n").as_bytes(),
            0o600,
        )?;
        let ca = authority(client, &args.namespace).await?;
        let ca = ca.context("the Secret of the CA is gone")?;
        pod_certificates::issue(client, args, &ca, Keys::Keep).await?;
        *certified = hosts;
    }
    Ok(())
}

async fn reconcile(client: &Client, args: &ServerArgs) -> Result<()> {
    let maps = Api::<ConfigMap>::namespaced(client.clone(), &args.namespace);
    let Some(chart) = maps.get_opt(CONFIG).await.said()?.and_then(|map| map.data) else {
        return Ok(());
    };
    // The operator's own section wins.
    let given = chart
        .get("server.toml")
        .and_then(|text| text.parse::<Table>().ok());
    if given.is_some_and(|given| given.contains_key(ADVERTISE)) {
        return Ok(());
    }
    let (endpoints, is_stable) = advertised(client, &args.namespace, &chart, args.port).await?;
    let section = Value::Table(Table::from_iter([
        ("endpoints".to_owned(), endpoints.into()),
        ("ephemeral".to_owned(), (!is_stable).into()),
    ]));
    let path = args.out.join("server.toml");
    let mut table = settings(&path)?;
    if table.insert(ADVERTISE.to_owned(), section.clone()) != Some(section) {
        replace(&path, table.to_string().as_bytes(), 0o600)?;
    }
    Ok(())
}
