//! Notes in the CA's ConfigMap, which outlives chart and store, whether VMs join by the entry point.
//!
//! An upgrade must not open enrolment to the internet, so only a new cluster has that by default.

use anyhow::Result;
use clustermesh_kubernetes_admin::cluster;
use kube::Client;

use super::ServerArgs;
use super::record::Record;

const ENTRY_POINT_KEY: &str = "vm_entry_point";
/// Without this note, the agents of 0.3.0 would stop encrypting after a rollback.
const ENCRYPTION_KEY: &str = "inter_cluster_encryption";

/// Decides whether the cluster's VMs join by the entry point. Call it before anything else is published.
pub(super) async fn uses_entry_point(client: &Client, args: &ServerArgs) -> Result<bool> {
    let record = Record::read(client, &args.namespace).await?;
    let noted = record.0.get(ENTRY_POINT_KEY);
    let uses_entry_point = record.0.is_empty() || noted.is_some_and(|text| text == "true");
    let notes = [
        (ENCRYPTION_KEY, true.to_string()),
        (ENTRY_POINT_KEY, uses_entry_point.to_string()),
    ];
    cluster::publish(client, &args.namespace, "clustermesh-defaults", &notes).await?;
    Ok(uses_entry_point)
}
