//! A single server takes its data along when its node is drained. Unlike the copy, that includes the history and other programs' keys.
//!
//! The pod that ends puts a last snapshot into a Secret. The next pod restores it on its own node, and deletes the Secret
//! before the server starts.

use std::io::{Read as _, Write as _};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clustermesh_kubernetes_admin::cluster::{self, Said as _, unless_absent};
use clustermesh_kubernetes_core::group::{Disk, State};
use clustermesh_kubernetes_core::placement::is_leaving;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Node, Pod, Secret};
use kube::api::{DeleteParams, PostParams};
use kube::{Api, Client, ResourceExt as _};
use tokio::time::timeout;
use tracing::info;

use super::{ServerArgs, data_dir, pod_certificates, replace, seats, snapshots};

const SECRET: &str = "clustermesh-handover";
const SNAPSHOT: &str = "snapshot.gz";
/// Annotations of the Secret: the node that is left, and the cluster's name and id.
const FROM: &str = "clustermesh.io/from-node";
const CLUSTER: &str = "clustermesh.io/cluster";
/// A pod that is deleted by force may write the Secret after the next generation has started.
const GENERATION: &str = "clustermesh.io/generation";
/// Kubernetes' limit for a Secret.
const SECRET_BYTES_MAX: usize = 1 << 20;
/// Sizes of the change history that are tried until the snapshot fits. Entries compress well.
const HISTORY_BYTES: [usize; 3] = [4 << 20, 256 << 10, 0];
/// Time limit for the decision. Every stop of the server waits for it.
const LOOK_TIMEOUT: Duration = Duration::from_secs(5);

fn cluster_mark(args: &ServerArgs) -> String {
    format!("{}-{}", args.cluster, args.cluster_id)
}

/// Stores a snapshot for the next pod, if this one is a single server that leaves a drained node.
///
/// # Errors
/// The API server or the server does not answer, or the data is too large. It then stays on this node.
pub async fn hand_over(client: &Client, args: &ServerArgs) -> Result<()> {
    let Some(pod) = args.pod.as_ref().filter(|_| args.replicas == 1) else {
        return Ok(());
    };
    let pods = Api::<Pod>::namespaced(client.clone(), &args.namespace);
    let nodes = Api::<Node>::all(client.clone());
    let looked = async { tokio::try_join!(pods.get(pod), nodes.get_opt(&args.node)) };
    let looked = timeout(LOOK_TIMEOUT, looked).await;
    let (pod, node) = looked.context("the API server does not answer")?.said()?;
    // A container that is only restarted goes on with its data, and the snapshot would get old.
    if pod.metadata.deletion_timestamp.is_none() || !node.as_ref().is_none_or(is_leaving) {
        return Ok(());
    }
    let path = args.out.join("handover.db");
    let mut packed = Vec::new();
    for history_bytes in HISTORY_BYTES {
        snapshots::save(args, path.clone(), Some(history_bytes)).await?;
        let mut packer = GzEncoder::new(Vec::new(), Compression::default());
        packer.write_all(&std::fs::read(&path)?)?;
        packed = packer.finish()?;
        if packed.len() <= SECRET_BYTES_MAX {
            break;
        }
    }
    ensure!(
        packed.len() <= SECRET_BYTES_MAX,
        "the server's data stays on {}: compressed it has {} bytes, and a Secret holds {SECRET_BYTES_MAX}. Uncordon the node, and set \
         server.replicas=3 before it is removed",
        args.node,
        packed.len()
    );
    let mut secret = Secret {
        data: Some([(SNAPSHOT.to_owned(), ByteString(packed))].into()),
        ..Secret::default()
    };
    secret.metadata.name = Some(SECRET.to_owned());
    let generation = pod_certificates::generation(args).map(|own| own.number.to_string());
    let notes = [
        (GENERATION, generation.unwrap_or_default()),
        (FROM, args.node.clone()),
        (CLUSTER, cluster_mark(args)),
    ];
    secret.metadata.annotations = Some(notes.map(|(key, text)| (key.to_owned(), text)).into());
    let secrets = Api::<Secret>::namespaced(client.clone(), &args.namespace);
    let created = secrets.create(&PostParams::default(), &secret).await.said();
    created.with_context(|| format!("cannot create Secret {}/{SECRET}", args.namespace))?;
    Ok(())
}

/// Restores the data that the last pod has handed over, unless this node has it. Returns whether it did.
pub(super) async fn unpack(client: &Client, args: &ServerArgs) -> Result<bool> {
    let secrets = Api::<Secret>::namespaced(client.clone(), &args.namespace);
    let shown = || format!("Secret {}/{SECRET}", args.namespace);
    let Some(secret) = secrets.get_opt(SECRET).await.said().with_context(shown)? else {
        return Ok(false);
    };
    if let Some(before) = secret.annotations().get(CLUSTER)
        && *before != cluster_mark(args)
    {
        // The Secret may be the only copy of the data.
        super::record::check_replaces(args, before)?;
    }
    let is_ours =
        args.replicas == 1 && secret.annotations().get(CLUSTER) == Some(&cluster_mark(args));
    let from = secret.annotations().get(FROM);
    let group = seats::stored(&cluster::published(client, &args.namespace).await?)?;
    let generation = secret
        .annotations()
        .get(GENERATION)
        .and_then(|text| text.parse::<u64>().ok());
    if let Some((group, generation)) = group.as_ref().zip(generation)
        && group.generation > generation
        && group
            .seats
            .values()
            .all(|seat| seat.state != State::Founding)
    {
        return Ok(false);
    }
    // A new machine may have the name of the old one. Or a pod elsewhere has taken the seat, and has failed before its server started.
    let is_home = group.is_none_or(|group| group.is_home(&args.node))
        && matches!(data_dir::inspect(&args.data_dir), Disk::Replica(_));
    let is_needed = |from: &&String| **from != args.node || !is_home;
    let Some(from) = from.filter(is_needed).filter(|_| is_ours) else {
        return Ok(false);
    };
    restore(args, &secret).await.with_context(shown)?;
    info!(from, "the server moves to this node with its data");
    Ok(true)
}

/// Deletes the Secret, which the server's start makes outdated.
pub(super) async fn discard(client: &Client, args: &ServerArgs) -> Result<()> {
    let secrets = Api::<Secret>::namespaced(client.clone(), &args.namespace);
    let deleted = unless_absent(secrets.delete(SECRET, &DeleteParams::default())).await;
    deleted
        .said()
        .map(drop)
        .with_context(|| format!("cannot delete Secret {}/{SECRET}", args.namespace))
}

async fn restore(args: &ServerArgs, secret: &Secret) -> Result<()> {
    let packed = secret.data.as_ref().and_then(|data| data.get(SNAPSHOT));
    let packed = packed.context("it has no snapshot; delete it")?;
    let mut snapshot = Vec::new();
    let unpacked = GzDecoder::new(packed.0.as_slice()).read_to_end(&mut snapshot);
    unpacked.context("its snapshot is damaged; delete it")?;
    let path = args.out.join("handover.db");
    replace(&path, &snapshot, 0o600)?;
    data_dir::clear(&args.data_dir, "handover")?;
    snapshots::restore(args, &path).await?;
    Ok(std::fs::remove_file(&path)?)
}
