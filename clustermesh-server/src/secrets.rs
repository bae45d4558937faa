//! On Kubernetes, the server watches the Secrets of its installation, and saves its own changes there.
//!
//! The pod's set-up leaves a first copy of them in the pod's memory, and these tasks keep that current. So a server that
//! restarts needs no API server. The cluster's CA stays in files there, because the pod's CLI and sidecar read it too.

mod authority;
mod peers;
mod spiffe;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clustermesh_process::TaskGroup;
use kube::Client;
use tokio::sync::watch;

use crate::config::{Config, PeerConfig, StoreCopySection};
use crate::trust::Files;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Calls nobody yet. The client reads token and CA again, because the kubelet replaces them.
pub(crate) fn client(section: &StoreCopySection) -> Result<Client> {
    let mut config = kube::Config::new(section.url.parse().context("store_copy.url")?);
    config.default_namespace.clone_from(&section.namespace);
    // Otherwise the library loads the host's CAs, of which the image has none.
    config.root_cert = Some(Vec::new());
    config.connect_timeout = Some(CONNECT_TIMEOUT);
    // Each caller has its own backoff, and some must fail quickly.
    config.default_retry = false;
    if section.url.starts_with("https://") {
        config.root_cert_file = Some(section.account_dir.join("ca.crt"));
        config.auth_info.token_file = Some(section.account_dir.join("token").display().to_string());
    }
    config.try_into().context("store_copy.account_dir")
}

/// Starts the tasks, and returns the Secret's peers. Without `[secrets]` there are none.
pub(crate) async fn start(
    config: &Config,
    client: Option<&Client>,
    files: &Arc<Files>,
    tasks: &mut TaskGroup,
) -> Result<watch::Receiver<Vec<PeerConfig>>> {
    let (sender, receiver) = watch::channel(Vec::new());
    let Some(section) = &config.secrets else {
        return Ok(receiver);
    };
    let (client, enrolment) = client
        .zip(config.enrolment.clone())
        .context("[secrets] needs [store_copy] and [enrolment]")?;
    let peers = peers::Peers::open(client.clone(), config, section, sender)?;
    tasks.spawn("peers-secret", peers.follow());
    tasks.spawn(
        "ca-secret",
        authority::follow(client.clone(), enrolment, Arc::clone(files)),
    );
    if let Some(keys) = spiffe::Keys::of(client, config, section) {
        keys.fetch_missing().await;
        tasks.spawn("spiffe-secrets", keys.follow());
    }
    Ok(receiver)
}
