//! Turns the failing [`Step`]s of this process into conditions: through the store, or in an agent's pod through the agent.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clustermesh_api::etcd::rpc::PutRequest;
use clustermesh_client::Client;
use clustermesh_decisions::kubernetes_faults::{CONTROLLER, EXPECTED_KEY, PREFIX, encode};
use clustermesh_kubernetes_admin::replace::replace;
use clustermesh_process::LastFault;
use clustermesh_process::step;
use clustermesh_process::tick::tick;
use tokio::time::timeout;
use tracing::warn;

use crate::store::Store;

const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// A report outlives its program by this time.
const LEASE_SECONDS: i64 = 30;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

fn causes() -> String {
    encode(step::failing().into_iter().map(|(_, cause)| cause))
}

/// Never returns.
pub(crate) async fn of_controller(mut store: Store) {
    let mut last = LastFault::default();
    loop {
        if let Err(error) = report(store.client(), CONTROLLER).await
            && last.raise(&error)
        {
            warn!(
                error = last.current(),
                "cannot report to the server; trying again"
            );
        }
        tick(REPORT_INTERVAL).await;
        store.look_again().await;
    }
}

/// Reports under the name of the server's node. Never returns.
pub(crate) async fn of_server_sidecar(node: &str, server: impl Fn() -> Result<Client>) {
    let (program, mut last) = (format!("sidecar {node}"), LastFault::default());
    loop {
        tick(REPORT_INTERVAL).await;
        if !causes().is_empty()
            && let Err(error) = async { report(&server()?, &program).await }.await
            && last.raise(&error)
        {
            warn!(
                error = last.current(),
                "cannot report faults to the server; trying again"
            );
        }
    }
}

/// Keeps the program's key equal to its causes. Only the controller's stays when there are none.
async fn report(store: &Client, program: &str) -> Result<()> {
    if program == CONTROLLER {
        let request = PutRequest {
            key: EXPECTED_KEY.into(),
            ..PutRequest::default()
        };
        store.put(request).await?;
    }
    let lease = store.lease_grant(LEASE_SECONDS, 0).await?.id;
    let (mut alive, mut written) = (store.lease_keep_alive(lease).await?, None);
    loop {
        let answer = timeout(ANSWER_TIMEOUT, alive.next()).await;
        let answer = answer.context("the server does not answer")??;
        ensure!(
            answer.is_some_and(|answer| answer.ttl > 0),
            "the lease has ended"
        );
        let causes = causes();
        if causes.is_empty() && program != CONTROLLER {
            store.lease_revoke(lease).await?;
            return Ok(());
        }
        if written.as_ref() != Some(&causes) {
            let request = PutRequest {
                key: format!("{PREFIX}{program}").into(),
                value: causes.clone().into(),
                lease,
                ..PutRequest::default()
            };
            store.put(request).await?;
            written = Some(causes);
        }
        tick(REPORT_INTERVAL).await;
        alive.keep_alive(lease).await?;
    }
}

/// Keeps the file that the agent reads. Never returns.
pub(crate) async fn of_node_sidecar(state_dir: &Path) {
    let (path, mut last) = (state_dir.join(step::SIDECAR_FILE), LastFault::default());
    loop {
        let causes = causes();
        if std::fs::read_to_string(&path).unwrap_or_default() != causes
            && let Err(error) = replace(&path, causes.as_bytes(), 0o600)
            && last.raise(&error)
        {
            warn!(
                error = last.current(),
                "cannot report faults to the agent; trying again"
            );
        }
        tick(REPORT_INTERVAL).await;
    }
}
