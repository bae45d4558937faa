//! `service status`: the backends of one service, and why each gets new connections or not.

pub mod activate;
mod backends;
pub mod excluded;
mod usage;

use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use clustermesh_api::{
    Kind, Record, RecordKey,
    etcd::mvcc::KeyValue,
    keys::{LOCAL_SLICES_PREFIX, Origin},
    manifest::{DEFAULT_NAMESPACE, Import, ManifestKind, StoredService},
    names::{NameError, check_dns_label, check_dns_subdomain},
    records::{ClusterService, EndpointSlice, HOST_BY_NODES, Readiness},
};
use clustermesh_client::Client;
use clustermesh_conditions::mesh::Silence;
use clustermesh_conditions::{Conditions, list};
use clustermesh_node_core::diagnosis::Backends;
use serde_json::Value;

use crate::{
    conditions,
    connect::connect,
    drill_notice,
    global::{GlobalArgs, Output},
    output,
    selector::Selected,
};
use backends::{Backend, Facts, Row};
use excluded::Excluded;
use usage::Usage;

/// Most slices of one namespace and cluster that are read.
const MAX_SLICES: usize = 100_000;
/// Number of backends whose pod is looked up.
const MAX_PODS: usize = 500;

#[derive(Debug, Args)]
pub struct ServiceArgs {
    #[command(subcommand)]
    pub command: ServiceCommand,
}

#[derive(Debug, Subcommand)]
pub enum ServiceCommand {
    /// Every backend with its cluster, node and health, and whether new connections of this cluster go there
    #[command(after_help = "\
Examples:
  clustermesh service status shop/cart")]
    Status(ServiceStatusArgs),
    /// Make a cluster the only one that serves an active-passive service, and reset the connections to all others
    #[command(after_help = "\
Run it in the service's active cluster or in a passive one. The others follow as soon as
they are connected. It does not fence a database: stop the old primary first.

Examples:
  clustermesh service activate shop/db b")]
    Activate(activate::ActivateArgs),
}

#[derive(Debug, Args)]
pub struct ServiceStatusArgs {
    /// NAMESPACE/NAME, or NAME in namespace default
    #[arg(value_name = "[NAMESPACE/]NAME")]
    pub service: String,
}

pub async fn status(global: &GlobalArgs, args: &ServiceStatusArgs) -> Result<()> {
    let (namespace, name) = checked_name(&args.service)?;
    let client = connect(global).await?;
    drill_notice::note(&client.mesh_status().await?);
    let found = Found::ask(global, &client, namespace, name).await?;
    match global.output {
        Output::Json => output::json(&found.to_json()),
        Output::Table => {
            let hint = found
                .hint()
                .map_or_else(String::new, |hint| format!("\n{hint}\n"));
            let table = backends::to_text(&found.own, &found.service, &found.rows);
            let conditions = match conditions::to_text(&found.conditions) {
                text if text.is_empty() => text,
                text => format!("\nConditions\n{text}"),
            };
            let source = match found.rows.is_empty() {
                true => String::new(),
                false => format!("\n{}\n", found.usage.source()),
            };
            let excluded = found.excluded.text();
            let excluded = excluded.map_or_else(String::new, |text| format!("\n{text}\n"));
            output::print(&(table + &excluded + &source + &hint + &conditions))
        }
    }
}

/// `NAMESPACE/NAME`, or `NAME` in the default namespace.
pub fn checked_name(service: &str) -> Result<(&str, &str), NameError> {
    let (namespace, name) = service
        .split_once('/')
        .unwrap_or((DEFAULT_NAMESPACE, service));
    check_dns_label(namespace)?;
    check_dns_subdomain(name)?;
    Ok((namespace, name))
}

/// A service with its backends in all clusters.
#[derive(Debug)]
pub struct Found {
    /// This cluster.
    own: String,
    service: StoredService,
    rows: Vec<Row>,
    usage: Usage,
    /// Only where this cluster has no backend, and something is amiss.
    selected: Option<Selected>,
    excluded: Excluded,
    conditions: Conditions,
}

impl Found {
    pub async fn ask(
        global: &GlobalArgs,
        client: &Client,
        namespace: &str,
        name: &str,
    ) -> Result<Self> {
        let mesh = client.mesh_status().await?;
        let own = mesh.cluster.as_str();
        let key = ManifestKind::Service.key(namespace, name);
        let Some(kv) = client.get(key.to_bytes()).await? else {
            bail!(
                "cluster {own} has no service {namespace}/{name}; `clustermesh get services` lists those that there are"
            );
        };
        let service = StoredService::decode(&kv.value)?;
        let object = format!("service {namespace}/{name}");
        let question = Backends {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        };
        let usage = Usage::ask(global, client, &mesh, question).await;
        let asked_name = name;
        // The backends of an import are those of the exported name.
        let import = Import::read(&service.object.metadata.annotations);
        let name = import.as_ref().map_or(name, |of| of.service.as_str());
        let mut slices = slices(client, LOCAL_SLICES_PREFIX.to_owned(), namespace, name).await?;
        let prefix = Kind::EndpointSlices.state_prefix(own);
        slices.extend(self::slices(client, prefix, namespace, name).await?);
        // Those are for other clusters' clients.
        slices.retain(|slice| !slice.is_of_host(HOST_BY_NODES));
        let mut facts = Facts {
            own: own.to_owned(),
            usage,
            silence: Silence::of(&mesh),
            translates: mesh
                .nodes
                .iter()
                .flat_map(|node| &node.sending)
                .any(|of| !of.nat64_prefix.is_empty()),
            evacuated: mesh
                .evacuations
                .iter()
                .map(|order| {
                    let percent =
                        crate::evacuated::percent_of(&mesh.evacuations, &order.cluster, namespace);
                    (order.cluster.clone(), percent)
                })
                .collect(),
            ..Facts::default()
        };
        let mut backends = backends::of_slices(own, &slices);
        if service.object.service_annotations().global {
            for peer in &mesh.peers {
                let prefix = Kind::EndpointSlices.cache_prefix(&peer.cluster);
                let slices = self::slices(client, prefix, namespace, name).await?;
                let mut found = backends::of_slices(&peer.cluster, &slices);
                if found.is_empty() {
                    found = older(client, &peer.cluster, namespace, name).await?;
                }
                backends.extend(found);
            }
        }
        if let Some(import) = &import {
            backends::keep_exported(&mut backends, import);
        }
        for backend in backends.iter_mut().take(MAX_PODS) {
            look_up(client, own, backend).await?;
            if backend.cluster == own && !backend.is_ready() && !backend.node.is_empty() {
                let readiness = readiness(client, backend).await?;
                facts.readiness.insert(backend.address, readiness);
            }
        }
        let rows = backends::judge(&service, backends, &facts);
        let mut entries = conditions::of_server(&mesh).entries;
        entries.retain(|entry| entry.object == object);
        // A cluster may only call the Service.
        let is_served = entries.is_empty() && rows.iter().any(|row| row.gets_connections);
        let selected = match is_served
            || import.is_some()
            || rows.iter().any(|row| row.cluster == own)
        {
            true => None,
            false => Some(Selected::count(client, namespace, &service.object.spec.selector).await?),
        };
        Ok(Self {
            excluded: Excluded::ask(client, &mesh, namespace, asked_name).await?,
            conditions: entries.into(),
            own: own.to_owned(),
            service,
            rows,
            usage: facts.usage,
            selected,
        })
    }

    pub fn to_json(&self) -> Value {
        let mut value = backends::to_json(&self.service, &self.rows, &self.usage);
        if let Some(value) = value.as_object_mut() {
            let entries = &self.conditions.entries;
            value.insert("conditions".to_owned(), list::to_json(entries));
            if !self.excluded.clusters.is_empty() {
                value.insert("excluded".to_owned(), serde_json::json!(self.excluded));
            }
        }
        value
    }

    /// Why this cluster has no backend.
    pub fn hint(&self) -> Option<String> {
        self.selected.map(|selected| selected.text(&self.service))
    }
}

/// The slices of a service below a prefix.
async fn slices(
    client: &Client,
    prefix: String,
    namespace: &str,
    name: &str,
) -> Result<Vec<EndpointSlice>> {
    let prefix = format!("{prefix}{namespace}/");
    let listing = client.list_prefix(&prefix).collect(MAX_SLICES).await?;
    let slice = |kv: KeyValue| EndpointSlice::decode(&kv.value).ok();
    let slices = listing.kvs.into_iter().filter_map(slice);
    Ok(slices
        .filter(|slice| slice.service_name() == Some(name))
        .collect())
}

/// Backends of a peer without slices: all that its service record names are ready.
async fn older(
    client: &Client,
    cluster: &str,
    namespace: &str,
    name: &str,
) -> Result<Vec<Backend>> {
    let prefix = Kind::Services.cache_prefix(cluster);
    let Some(kv) = client.get(format!("{prefix}{namespace}/{name}")).await? else {
        return Ok(Vec::new());
    };
    let service = ClusterService::decode(&kv.value)?;
    Ok(backends::of_service(cluster, &service))
}

/// Adds the pod that has the address, and its node.
async fn look_up(client: &Client, own: &str, backend: &mut Backend) -> Result<()> {
    let origin = match backend.cluster == own {
        true => Origin::Own,
        false => Origin::Copy(backend.cluster.clone()),
    };
    let key = RecordKey::Ip {
        origin,
        address: backend.address.into(),
    };
    let Some(kv) = client.get(key.to_bytes()).await? else {
        return Ok(());
    };
    if let Ok((_, Record::Ip(pair))) = Record::decode_pair(&kv.key, &kv.value) {
        if backend.node.is_empty() {
            backend.node = pair.node().unwrap_or_default().to_owned();
        }
        backend.pod = pair.k8s_pod_name;
    }
    Ok(())
}

async fn readiness(client: &Client, backend: &Backend) -> Result<Option<Readiness>> {
    let key = RecordKey::Readiness {
        node: backend.node.clone(),
        address: backend.address,
    };
    let kv = client.get(key.to_bytes()).await?;
    Ok(kv.and_then(|kv| Readiness::decode(&kv.value).ok()))
}
