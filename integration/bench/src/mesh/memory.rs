//! Memory of an agent that holds the records of a mesh. This process lists them as `clustermesh-node` does, and keeps them in
//! the same model. No kernel follows it.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail};
use clustermesh_client::{Client, ClientConfig};
use clustermesh_ebpf_abi::IdentitySplit;
use clustermesh_node_core::decode::Decoder;
use clustermesh_node_core::kernel::tables::Tables;
use clustermesh_node_core::policy::RemoteSet;
use clustermesh_node_core::progress::Position;
use clustermesh_node_core::records::ClusterName;
use clustermesh_node_core::{
    EncryptionSettings, IPCACHE_WANTED_MAX, Model, Settings, UnderlayPath,
};
use clustermesh_rpc::v1::AgentWatchRequest;
use clustermesh_rpc::v1::agent_watch_response::Message;

use super::records::{Cluster, OWN_ID};
use super::site::CLUSTER;

/// Largest packet on the underlay inside the tunnel, bytes.
const MTU_BYTES: u16 = 1_450;

fn empty_model() -> Result<Model> {
    let settings = Settings {
        cluster: CLUSTER.into(),
        cluster_id: u16::try_from(OWN_ID)?,
        node: "w0".into(),
        underlay: vec![Cluster::new(OWN_ID, 0, 0).node_address(0).into()],
        split: IdentitySplit::CLUSTERS_255,
        direct_routing: false,
        path_v4: Some(UnderlayPath {
            mtu_bytes: MTU_BYTES,
            ..UnderlayPath::default()
        }),
        path_v6: None,
        ipcache_wanted_max: IPCACHE_WANTED_MAX,
        encryption: EncryptionSettings::default(),
    };
    Ok(Model::new(settings, Tables::default()))
}

/// Lists all records as an agent that takes so many pods of other clusters (0 = all). Returns the bytes by which the memory of
/// this process has grown once a kernel would have everything.
///
/// # Errors
/// When the server ends the stream before.
pub async fn of_agent(config: &ClientConfig, remote_pods_max: u32) -> Result<u64> {
    let client = Client::new(config)?;
    let request = AgentWatchRequest {
        remote_pods_max,
        takes_watermarks: true,
        ..AgentWatchRequest::default()
    };
    let mut stream = client.watch_records(request).await?;
    let decoder = Decoder::new(CLUSTER.into(), clustermesh_api::IdentitySplit::Clusters255);
    let mut model = empty_model()?;
    let before = resident_bytes()?;
    // Clusters whose records are not complete yet.
    let mut missing: BTreeSet<String> = BTreeSet::new();
    let mut is_listed = false;
    while !is_listed || !missing.is_empty() {
        let response = stream.next().await?;
        match response.context("the server ended the stream")?.message {
            Some(Message::Start(start)) => {
                model.begin_listing();
                if start.lacks_remote_pods {
                    model.set_remote_pods(RemoteSet::EMPTY);
                }
                missing.extend(start.peers);
            }
            Some(Message::Listing(mut listing)) => {
                listing.unpack()?;
                for kv in &listing.kvs {
                    match decoder.decode(&kv.key, Some(&kv.value)) {
                        Ok(change) => model.apply(change),
                        Err(refusal) => bail!("refused: {refusal:?}"),
                    }
                }
                if listing.last {
                    model.end_listing();
                    is_listed = true;
                }
            }
            Some(Message::Watermarks(all)) => {
                for mark in all.watermarks {
                    missing.remove(&mark.cluster);
                    let position = Position {
                        store_id: mark.store_id,
                        revision: mark.revision,
                    };
                    model.progress(&ClusterName::from(mark.cluster.as_str()), position);
                }
            }
            Some(Message::Events(_) | Message::Progress(_)) | None => {}
        }
    }
    let plan = model.plan();
    for step in &plan {
        model.commit(step);
    }
    drop(plan);
    model.finish();
    let after = resident_bytes()?;
    drop(model);
    Ok(after.saturating_sub(before))
}

fn resident_bytes() -> Result<u64> {
    let path = "/proc/self/status";
    let status = std::fs::read_to_string(path).context(path)?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|rest| rest.split_whitespace().next());
    let kib: u64 = kib.context("no VmRSS in /proc/self/status")?.parse()?;
    Ok(kib * 1_024)
}
