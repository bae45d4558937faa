//! A server reads its peers when it starts. If they change later, its pod starts again.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clustermesh_process::LastFault;
use k8s_openapi::api::core::v1::Pod;
use kube::api::EvictParams;
use kube::{Api, Client, Error};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::{ServerArgs, replace};
use crate::cluster::{self, Said as _};
use crate::peers::Peer;

/// Interval at which the Secret of peers is read.
const LOOK_INTERVAL: Duration = Duration::from_secs(5);
/// Time limit of one look.
const LOOK_TIMEOUT: Duration = Duration::from_secs(30);
/// Looks in a row that must find a change: `clustermesh connect` restarts the server itself.
const LOOKS: u32 = 2;
/// HTTP status: another replica is not ready, so this one has to stay.
const TOO_MANY: u16 = 429;

fn path(args: &ServerArgs) -> PathBuf {
    args.out.join("peers.json")
}

/// Notes the peers with which the server starts.
pub(super) fn note(args: &ServerArgs, peers: &BTreeMap<String, Peer>) -> Result<()> {
    replace(&path(args), &serde_json::to_vec(peers)?, 0o600)
}

/// Restarts this pod when the peers have changed since it started. Does not end, unless the pod's name is not known.
pub(super) async fn follow(client: &Client, args: &ServerArgs) {
    let Some(pod) = &args.pod else {
        return;
    };
    let mut last = LastFault::default();
    let mut looks = 0;
    loop {
        sleep(LOOK_INTERVAL).await;
        let looked = timeout(LOOK_TIMEOUT, is_changed(client, args)).await;
        let looked = looked.context("the API server does not answer").flatten();
        let acted = match looked {
            Ok(false) => {
                looks = 0;
                Ok(())
            }
            Ok(true) => {
                looks += 1;
                if looks >= LOOKS {
                    restart(client, args, pod).await
                } else {
                    Ok(())
                }
            }
            Err(error) => Err(error),
        };
        match acted {
            Ok(()) => _ = last.clear(),
            Err(error) if last.raise(&error) => warn!(
                error = last.current(),
                "cannot watch the clusters that this one is connected with; trying again"
            ),
            Err(_) => {}
        }
    }
}

async fn is_changed(client: &Client, args: &ServerArgs) -> Result<bool> {
    let path = path(args);
    let used = std::fs::read(&path).with_context(|| path.display().to_string())?;
    let used: BTreeMap<String, Peer> =
        serde_json::from_slice(&used).with_context(|| path.display().to_string())?;
    Ok(used != cluster::peers(client, &args.namespace).await?)
}

/// The disruption budget lets one replica go after the other.
async fn restart(client: &Client, args: &ServerArgs, pod: &str) -> Result<()> {
    let pods = Api::<Pod>::namespaced(client.clone(), &args.namespace);
    match pods.evict(pod, &EvictParams::default()).await {
        Err(Error::Api(status)) if status.code == TOO_MANY => Ok(()),
        Err(error) => Err(error).said().with_context(|| {
            format!("cannot restart pod {pod}, which has to read its peers again")
        }),
        Ok(_) => {
            info!(
                "the clusters that this one is connected with have changed; the server starts again"
            );
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use clap::Parser as _;
    use http::{Method, Request, Response};
    use k8s_openapi::ByteString;
    use kube::client::Body;
    use serde_json::json;

    use super::*;

    #[derive(clap::Parser)]
    struct Arguments {
        #[command(flatten)]
        server: ServerArgs,
    }

    /// An API server with one peer. It refuses the first eviction, as if another replica were not ready.
    fn client(evictions: &Arc<AtomicU32>) -> Client {
        let peer = serde_json::to_vec(&Peer::default()).unwrap();
        let secret = json!({"metadata": {}, "data": {"west": ByteString(peer)}});
        let evictions = Arc::clone(evictions);
        let service = tower::service_fn(move |request: Request<Body>| {
            let (status, body) = if request.method() == Method::GET {
                (200, secret.clone())
            } else {
                assert!(request.uri().path().ends_with("/server-0/eviction"));
                let is_first = evictions.fetch_add(1, Ordering::Relaxed) == 0;
                let status = if is_first { TOO_MANY } else { 201 };
                (status, json!({"code": status, "message": "", "reason": ""}))
            };
            let response = Response::builder().status(status);
            let body = Body::from(body.to_string().into_bytes());
            async move { Ok::<_, Infallible>(response.body(body).unwrap()) }
        });
        Client::new(service, "default")
    }

    #[tokio::test(start_paused = true)]
    async fn a_pod_restarts_only_when_its_peers_have_changed() {
        let dir = tempfile::tempdir().unwrap();
        let flags = "x --cluster east --cluster-id 1 --pod-cidr 10.1.0.0/16 --namespace mesh --node n1 --pod server-0 --out";
        let flags = flags.split(' ').map(Into::into);
        let mut args =
            Arguments::parse_from(flags.chain([dir.path().as_os_str().to_owned()])).server;
        let west = BTreeMap::from([("west".to_owned(), Peer::default())]);
        for (known, looks, expected) in [
            (west, 9, 0),
            (BTreeMap::new(), LOOKS - 1, 0),
            (BTreeMap::new(), LOOKS + 1, 2),
        ] {
            note(&args, &known).unwrap();
            let evictions = Arc::default();
            let time = LOOK_INTERVAL * looks + LOOK_INTERVAL / 2;
            let _ = timeout(time, follow(&client(&evictions), &args)).await;
            assert_eq!(evictions.load(Ordering::Relaxed), expected, "{looks} looks");
        }
        args.pod = None;
        follow(&client(&Arc::default()), &args).await;
    }
}
