//! Services, for other commands than `get`.

use anyhow::Result;
use clustermesh_api::keys::STORED_SERVICES_PREFIX;
use clustermesh_api::manifest::StoredService;
use clustermesh_client::Client;
use clustermesh_rpc::v1::MeshStatusResponse;

use super::{Row, ServiceRow, client_list, prefixes, read};
use crate::evacuated;
use crate::get::GetKind;

/// The services that `get services` lists, and those of this cluster as they were applied.
pub async fn list(
    client: &Client,
    status: &MeshStatusResponse,
) -> Result<(Vec<ServiceRow>, Vec<StoredService>)> {
    let mut kvs = Vec::new();
    for prefix in prefixes(GetKind::Services, &status.cluster) {
        kvs.extend(client_list(client, &prefix).await?);
    }
    let applied = kvs
        .iter()
        .filter(|kv| kv.key.starts_with(STORED_SERVICES_PREFIX.as_bytes()))
        .filter_map(|kv| StoredService::decode(&kv.value).ok())
        .collect();
    let (rows, _) = read(&kvs, &status.cluster);
    let mut services = Vec::new();
    for row in rows {
        if let Row::Service(mut row) = row {
            row.evacuation = evacuated::of_service(
                &status.evacuations,
                &row.cluster,
                &row.namespace,
                &row.name,
                row.global || row.shared,
            );
            services.push(row);
        }
    }
    Ok((services, applied))
}
