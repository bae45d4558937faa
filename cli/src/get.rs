//! `get`: records of this cluster and of the copies of its peers, read with plain Range calls.

mod cells;
mod dump;
mod rows;
pub mod services;

use std::sync::LazyLock;

use anyhow::Result;
use clap::{Args, ValueEnum, builder::PossibleValue};
use clustermesh_api::{
    Kind,
    etcd::mvcc::KeyValue,
    keys::{CACHE_PREFIX, LOCAL_SLICES_PREFIX, STORED_SERVICES_PREFIX},
    manifest::{ManifestKind, StoredService},
};
use clustermesh_client::Client;

use crate::{
    connect::connect,
    evacuated,
    global::{GlobalArgs, Output},
    kind_names, output,
    selector::Selected,
};
use cells::table;
pub use dump::records;
pub use rows::ServiceRow;
use rows::{Row, read};

/// Most records that are read: a million is beyond what a mesh holds of one kind.
const MAX_RECORDS: usize = 1_000_000;
/// Services without backends that are explained.
const MAX_EMPTY_EXPLAINED: usize = 5;
/// Broken records that are named one by one.
const MAX_FAULTS_SHOWN: usize = 5;

#[derive(Debug, Args)]
pub struct GetArgs {
    /// Kind of records
    #[arg(value_enum)]
    pub kind: GetKind,
    /// Only of this cluster
    #[arg(long, value_name = "NAME")]
    pub cluster: Option<String>,
    /// Only of this namespace, for kinds that have one
    #[arg(short, long, value_name = "NAME")]
    pub namespace: Option<String>,
    /// Of all namespaces, which is the default. As in kubectl, it overrides --namespace
    #[arg(short = 'A', long)]
    pub all_namespaces: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GetKind {
    Nodes,
    Endpoints,
    Services,
    Identities,
    /// A kind whose descriptor has a listing.
    Manifest(ManifestKind),
}

impl GetKind {
    /// The kinds of manifests that have a table.
    pub fn manifests() -> impl Iterator<Item = Self> {
        let kinds = ManifestKind::ALL.iter().copied();
        kinds
            .filter(|kind| kind.descriptor().listing.is_some())
            .map(Self::Manifest)
    }

    /// Its name in commands.
    pub fn name(self) -> String {
        let value = self.to_possible_value();
        value.map_or_else(String::new, |value| value.get_name().to_owned())
    }
}

impl ValueEnum for GetKind {
    fn value_variants<'a>() -> &'a [Self] {
        static ALL: LazyLock<Vec<GetKind>> = LazyLock::new(|| {
            let records = [
                GetKind::Nodes,
                GetKind::Endpoints,
                GetKind::Services,
                GetKind::Identities,
            ];
            records.into_iter().chain(GetKind::manifests()).collect()
        });
        &ALL
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        let (name, aliases, help): (_, &[&str], _) = match self {
            Self::Nodes => ("nodes", &["node", "no"], "Machines"),
            Self::Endpoints => ("endpoints", &["endpoint", "ep"], "Addresses of workloads"),
            Self::Services => (
                "services",
                &["service", "svc"],
                "Services: own ones, and those that peers share",
            ),
            Self::Identities => ("identities", &["identity"], "Identities and their labels"),
            Self::Manifest(kind) => {
                let descriptor = kind.descriptor();
                let value = kind_names::value(descriptor.kinds.first()?.plural, descriptor.kinds);
                return Some(value.help(descriptor.listing.as_ref()?.summary));
            }
        };
        Some(
            PossibleValue::new(name)
                .aliases(aliases.iter().copied())
                .help(help),
        )
    }
}

pub async fn run(global: &GlobalArgs, args: &GetArgs) -> Result<()> {
    let client = connect(global).await?;
    // Keys of the own cluster's addresses and identities do not name it.
    let status = client.mesh_status().await?;
    let own = status.cluster;
    let mut kvs = Vec::new();
    for prefix in prefixes(args.kind, &own) {
        kvs.extend(client_list(&client, &prefix).await?);
    }
    let (mut rows, faults) = read(&kvs, &own);
    for row in &mut rows {
        if let Row::Service(row) = row {
            let (namespace, name) = (&row.namespace, &row.name);
            row.evacuation = evacuated::of_service(
                &status.evacuations,
                &row.cluster,
                namespace,
                name,
                row.global || row.shared,
            );
        }
    }
    let found = rows.len();
    let rows: Vec<Row> = rows.into_iter().filter(|row| row.matches(args)).collect();
    if rows.is_empty() {
        output::note(&nothing_found(args, found));
    }
    match global.output {
        Output::Json => output::json(&rows)?,
        Output::Table => output::print(&table(args.kind, &rows).render())?,
    }
    if args.kind == GetKind::Services {
        explain_empty(&client, &kvs, &rows, &own).await?;
    }
    for fault in faults.iter().take(MAX_FAULTS_SHOWN) {
        output::note(&format!("clustermesh: left out: {fault}"));
    }
    if faults.len() > MAX_FAULTS_SHOWN {
        output::note(&format!(
            "clustermesh: left out: {} more",
            faults.len() - MAX_FAULTS_SHOWN
        ));
    }
    Ok(())
}

/// Explains on standard error why services of this cluster have no backend in it.
async fn explain_empty(client: &Client, kvs: &[KeyValue], rows: &[Row], own: &str) -> Result<()> {
    let mut explained = 0;
    for row in rows {
        let Row::Service(row) = row else { continue };
        if row.cluster != own || row.total_backends > 0 || explained >= MAX_EMPTY_EXPLAINED {
            continue;
        }
        let key = ManifestKind::Service
            .key(&row.namespace, &row.name)
            .to_bytes();
        let Some(kv) = kvs.iter().find(|kv| kv.key == key) else {
            continue;
        };
        if let Ok(service) = StoredService::decode(&kv.value) {
            let selector = &service.object.spec.selector;
            let selected = Selected::count(client, &row.namespace, selector).await?;
            output::note(&selected.text(&service));
            explained += 1;
        }
    }
    Ok(())
}

/// Explains why the list is empty. It is for standard error, so that programs still read a list.
fn nothing_found(args: &GetArgs, found: usize) -> String {
    let kind = args.kind.name();
    match found {
        0 => format!("no {kind} are on record"),
        _ => format!(
            "no {kind} of this cluster or namespace are on record, {found} of others; see `clustermesh get {kind}`"
        ),
    }
}

async fn client_list(client: &Client, prefix: &str) -> Result<Vec<KeyValue>> {
    Ok(client.list_prefix(prefix).collect(MAX_RECORDS).await?.kvs)
}

fn prefixes(kind: GetKind, own: &str) -> Vec<String> {
    let kind = match kind {
        GetKind::Nodes => Kind::Nodes,
        GetKind::Endpoints => Kind::Ip,
        GetKind::Identities => Kind::Identities,
        GetKind::Services => Kind::Services,
        GetKind::Manifest(kind) => return vec![kind.prefix().to_owned()],
    };
    let mut prefixes = vec![kind.state_prefix(own), format!("{CACHE_PREFIX}{kind}/v1/")];
    if kind == Kind::Services {
        prefixes.push(STORED_SERVICES_PREFIX.to_owned());
        prefixes.push(Kind::EndpointSlices.state_prefix(own));
        prefixes.push(format!("{CACHE_PREFIX}{}/v1/", Kind::EndpointSlices));
        prefixes.push(LOCAL_SLICES_PREFIX.to_owned());
    }
    prefixes
}

#[cfg(test)]
mod tests;
