//! Asks programs on this machine about pods that the server has not reported, because it or its controller is down.

use std::io;
use std::path::Path;
use std::time::Duration;

use clustermesh_api::limits::MAX_MANIFEST_BYTES;
use clustermesh_api::manifest::{Manifest, WorkloadManifest};
use clustermesh_api::names::PODS_SOCKET;
use clustermesh_node_core::records::WorkloadName;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

/// Time limit for the whole answer.
const ANSWER_WAIT: Duration = Duration::from_secs(5);

/// Returns the manifest of a pod; `None` if no program answers or knows the pod.
pub async fn ask(folder: &Path, workload: &WorkloadName) -> Option<WorkloadManifest> {
    let answer = tokio::time::timeout(ANSWER_WAIT, read(folder, workload)).await;
    match Manifest::from_json(&answer.ok()?.ok()?) {
        Ok(Manifest::Workload(manifest)) if is_of(&manifest, workload) => Some(manifest),
        _ => None,
    }
}

async fn read(folder: &Path, workload: &WorkloadName) -> io::Result<Vec<u8>> {
    let mut socket = UnixStream::connect(folder.join(PODS_SOCKET)).await?;
    socket.write_all(format!("{workload}\n").as_bytes()).await?;
    let mut answer = Vec::new();
    let mut socket = socket.take(u64::try_from(MAX_MANIFEST_BYTES).unwrap_or(u64::MAX));
    socket.read_to_end(&mut answer).await?;
    Ok(answer)
}

fn is_of(manifest: &WorkloadManifest, workload: &WorkloadName) -> bool {
    let metadata = &manifest.metadata;
    metadata.namespace == *workload.namespace && metadata.name == *workload.name
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncBufReadExt as _;
    use tokio::net::UnixListener;

    use super::*;

    const CART: &str = r#"{"apiVersion": "clustermesh.io/v1", "kind": "Workload",
        "metadata": {"namespace": "shop", "name": "cart-0", "labels": {"app": "cart"}}}"#;

    #[tokio::test]
    async fn only_the_pod_that_was_asked_for_is_taken() {
        let dir = tempfile::tempdir().unwrap();
        let name = |name: &str| WorkloadName {
            namespace: "shop".into(),
            name: name.into(),
        };
        assert_eq!(ask(dir.path(), &name("cart-0")).await, None, "nobody there");
        let listener = UnixListener::bind(dir.path().join(PODS_SOCKET)).unwrap();
        tokio::spawn(async move {
            for answer in [CART, CART, "", "{"] {
                let (mut socket, _) = listener.accept().await.unwrap();
                let mut asked = String::new();
                let mut lines = tokio::io::BufReader::new(&mut socket);
                lines.read_line(&mut asked).await.unwrap();
                assert!(asked.starts_with("shop/cart-"), "{asked}");
                socket.write_all(answer.as_bytes()).await.unwrap();
            }
        });
        let manifest = ask(dir.path(), &name("cart-0")).await.unwrap();
        assert_eq!(manifest.metadata.labels["app"], "cart");
        for other in ["cart-1", "cart-0", "cart-0"] {
            assert_eq!(ask(dir.path(), &name(other)).await, None);
        }
    }
}
