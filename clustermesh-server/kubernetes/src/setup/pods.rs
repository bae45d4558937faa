//! Tells the agent of pods of its node that no server has told it of. Server or controller may be away when a pod
//! starts.
//!
//! The API server is asked for single pods, and only then.

use std::io;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use clustermesh_api::names::PODS_SOCKET;
use clustermesh_process::{LastFault, Listener};
use k8s_openapi::api::core::v1::{Namespace, Pod};
use kube::{Api, Client};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::NodeArgs;
use crate::cluster::Said as _;
use crate::translate;

/// Names of a pod and its namespace are far shorter.
const REQUEST_BYTES_MAX: u64 = 512;
/// Questions that are answered at once; others wait.
const ANSWERS_MAX: usize = 16;
/// Time limit of one answer. The agent waits a little longer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(4);
/// Pause between two attempts to listen.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// Answers the agent. Does not end.
pub(super) async fn tell(client: &Client, args: &NodeArgs) {
    let path = args.state_dir.join(PODS_SOCKET);
    let mut last = LastFault::default();
    let socket = loop {
        match listen(&path) {
            Ok(socket) => break socket,
            Err(error) if last.raise(&error) => {
                warn!(path = %path.display(), error = last.current(), "cannot report pods to the agent; new ones wait while the server is down");
            }
            Err(_) => {}
        }
        sleep(RETRY_PAUSE).await;
    };
    let connection = |socket, _| {
        let (client, node) = (client.clone(), args.node.clone());
        async move {
            let answered = timeout(ANSWER_TIMEOUT, answer(&client, &node, socket)).await;
            if let Err(error) = answered.context("no answer").flatten() {
                let error = format!("{error:#}");
                warn!(error, "cannot report a pod to the agent");
            }
        }
    };
    let listener = Listener::queueing("the socket for pods", socket, ANSWERS_MAX);
    listener.serve_until_dropped(connection).await;
}

/// An earlier run has left its socket.
fn listen(path: &Path) -> io::Result<UnixListener> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    UnixListener::bind(path)
}

async fn answer(client: &Client, node: &str, socket: UnixStream) -> Result<()> {
    let (asking, mut answering) = socket.into_split();
    let mut line = String::new();
    let mut request = BufReader::new(asking.take(REQUEST_BYTES_MAX));
    request.read_line(&mut line).await?;
    let (namespace, name) = line.trim_end().split_once('/').context("no pod's name")?;
    let pods = Api::<Pod>::namespaced(client.clone(), namespace);
    let pod = pods.get_opt(name).await.said()?;
    let namespaces = Api::<Namespace>::all(client.clone());
    if let Some(pod) = pod
        && let Some(namespace) = namespaces.get_opt(namespace).await.said()?
        && let Some(manifest) = manifest(pod, namespace, node)
    {
        answering.write_all(&manifest).await?;
    }
    Ok(())
}

/// The pod as the controller would write it, if it is one of this node.
fn manifest(pod: Pod, namespace: Namespace, node: &str) -> Option<Bytes> {
    let workload = translate::workload(pod)?;
    if workload.spec.node.as_deref() != Some(node) {
        return None;
    }
    let visibility = translate::visibility::value(&namespace.metadata);
    let labels = namespace.metadata.labels.unwrap_or_default();
    let manifest = translate::in_namespace(workload, &labels, visibility.as_deref()).ok()?;
    Some(manifest.to_json())
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use http::{Request, Response};
    use kube::client::Body;
    use serde_json::{Value, json};

    use super::*;

    /// An API server with one namespace and one pod, on node `n1`.
    fn client() -> Client {
        let service = tower::service_fn(|request: Request<Body>| {
            let body = match request.uri().path() {
                "/api/v1/namespaces/shop" => {
                    json!({"metadata": {"name": "shop", "labels": {"team": "a"}}})
                }
                "/api/v1/namespaces/shop/pods/cart-0" => json!({
                    "metadata": {"namespace": "shop", "name": "cart-0", "labels": {"app": "cart"}},
                    "spec": {"nodeName": "n1", "serviceAccountName": "cart", "containers": []}
                }),
                _ => Value::Null,
            };
            let status = if body.is_null() { 404 } else { 200 };
            let response = Response::builder().status(status);
            let body = Body::from(body.to_string().into_bytes());
            async move { Ok::<_, Infallible>(response.body(body).unwrap()) }
        });
        Client::new(service, "default")
    }

    #[tokio::test]
    async fn the_agent_is_told_of_its_own_pods_only() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(PODS_SOCKET);
        for (node, pod, is_told) in [
            ("n1", "cart-0", true),
            ("n2", "cart-0", false),
            ("n1", "cart-1", false),
        ] {
            let listener = listen(&path).unwrap();
            let mut socket = UnixStream::connect(&path).await.unwrap();
            let asked = format!("shop/{pod}\n");
            socket.write_all(asked.as_bytes()).await.unwrap();
            let (other, _) = listener.accept().await.unwrap();
            // The outcome does not matter: the test looks at the bytes that were sent.
            let _ = answer(&client(), node, other).await;
            let mut told = Vec::new();
            socket.read_to_end(&mut told).await.unwrap();
            assert_eq!(!told.is_empty(), is_told, "{node} {pod}");
            if is_told {
                let told: Value = serde_json::from_slice(&told).unwrap();
                let labels = &told["metadata"]["labels"];
                assert_eq!(labels["app"], "cart");
                assert_eq!(labels["io.cilium.k8s.namespace.labels.team"], "a");
                assert_eq!(told["spec"]["serviceAccount"], "cart");
            }
        }
    }
}
