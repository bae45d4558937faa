//! Work in the chart's pods that Helm cannot do: CRDs that upgrade, the entry point's ports, nodes that accept pods, and metrics for Prometheus.

mod entry_point;
mod node_condition;

use std::collections::BTreeSet;
use std::future::pending;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use anyhow::{Context as _, Result};
use clustermesh_kubernetes_admin::chart::FILES;
use clustermesh_kubernetes_admin::cluster::{BACKOFF, Said as _};
use clustermesh_kubernetes_core::fabric::FabricArgs;
use clustermesh_kubernetes_secrets::reconciler::clearing_when_stable;
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::{Drain, LastFault, Listener};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client, ResourceExt as _};
use serde_json::Value;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::crds::cilium;
use crate::events;

/// Time limit for applying all CRDs, and for one scrape.
const WORK_TIMEOUT: Duration = Duration::from_secs(60);
/// Scrapes at a time; others wait.
const SCRAPES_MAX: usize = 16;

/// Further arguments of `controller`.
#[derive(Clone, Debug, clap::Args)]
pub struct UpkeepArgs {
    /// Create and update the chart's CRDs at the start
    #[arg(long)]
    update_crds: bool,
    /// Create the CRDs of Cilium's kinds at the start, where they are missing
    #[arg(long)]
    cilium_crds: bool,
    /// Clear the nodes' condition NetworkUnavailable, which keeps pods off them, and set it while their agent is down
    #[arg(long)]
    clear_network_unavailable: bool,
    /// Set that condition while a node's agent is down, but leave it alone where another program has set it
    #[arg(long, env = "SET_NETWORK_UNAVAILABLE")]
    set_network_unavailable: bool,
    /// Add or remove the UDP port of the entry point's Service, as its annotation clustermesh.io/udp says
    #[arg(long, env = "KEEP_ENTRY_POINT")]
    keep_entry_point: bool,
}

/// Starts the work that `args` asks for. Both controllers do it, because it can be repeated.
pub fn start(client: &Client, args: &UpkeepArgs, fabric: &FabricArgs, drain: &Drain) {
    if args.cilium_crds {
        let (client, with_fabric) = (client.clone(), fabric.cilium_namespace.is_some());
        drain.spawn_finite("cilium-crds", async move {
            let install =
                || async { timeout(WORK_TIMEOUT, cilium::install(&client, with_fabric)).await? };
            until_done("cannot create the CRDs of Cilium's kinds", install).await;
        });
    }
    if args.update_crds {
        let client = client.clone();
        drain.spawn_finite("crds", async move {
            let update = || async { timeout(WORK_TIMEOUT, update_crds(&client)).await? };
            until_done("cannot update the chart's CRDs", update).await;
        });
    }
    if args.keep_entry_point {
        let client = client.clone();
        drain.spawn("entry-point", async move {
            let (notes, for_events) = watch::channel(BTreeSet::new());
            let keep = || entry_point::keep(&client, &notes);
            tokio::join!(
                until_done("cannot update the ports of the entry point", keep),
                events::tell(client.clone(), for_events),
            );
        });
    }
    if args.clear_network_unavailable || args.set_network_unavailable {
        let (client, is_chained) = (client.clone(), !args.clear_network_unavailable);
        drain.spawn("node-conditions", async move {
            let keep = || node_condition::keep(&client, is_chained);
            until_done(
                "cannot update the nodes' condition NetworkUnavailable",
                keep,
            )
            .await;
        });
    }
}

pub(crate) async fn until_done<T, F: Future<Output = Result<T>>>(
    failure: &'static str,
    work: impl Fn() -> F,
) -> T {
    let (mut backoff, step) = (BACKOFF, Step::new(Purpose::Task, failure));
    loop {
        match clearing_when_stable(&step, work()).await {
            Ok(done) => return done,
            Err(error) => step.fail(error),
        }
        sleep(backoff.pause()).await;
    }
}

/// The chart's CRDs with their names.
fn crds() -> Result<Vec<(String, Value)>> {
    let files = FILES.iter().filter(|(path, _)| path.starts_with("crds/"));
    let read = |(path, text): &(&str, &str)| {
        let crd: Value = serde_saphyr::from_str(text).with_context(|| (*path).to_owned())?;
        let name = crd["metadata"]["name"].as_str().unwrap_or_default();
        Ok((name.to_owned(), crd))
    };
    files.map(read).collect()
}

/// Whether another project has installed a CRD of a shared API. Its generator or its release leaves marks, and ours has none.
fn is_foreign(crd: &CustomResourceDefinition) -> bool {
    let mut keys = crd.annotations().keys().chain(crd.labels().keys());
    let is_mark = |key: &String| {
        key.starts_with("controller-gen.")
            || key.contains("k8s.io/")
            || key.starts_with("api-approved.")
    };
    crd.spec.group != "clustermesh.io" && keys.any(is_mark)
}

async fn update_crds(client: &Client) -> Result<()> {
    let api = Api::<CustomResourceDefinition>::all(client.clone());
    // Under another manager's name, a later `helm install` of Helm 4 would fail with a conflict.
    let params = PatchParams::apply("helm").force();
    // One that is refused must not hold the others back.
    let mut outcome = Ok(());
    for (name, crd) in crds()? {
        if api
            .get_opt(&name)
            .await
            .said()?
            .as_ref()
            .is_some_and(is_foreign)
        {
            info!(
                crd = name,
                "another project has installed this CRD; it stays as it is"
            );
            continue;
        }
        let applied = api.patch(&name, &params, &Patch::Apply(crd)).await.said();
        outcome = outcome.and(applied.map(drop).context(name));
    }
    outcome
}

/// Serves a loopback port of metrics at `address` too, if there is one. Does not end.
pub async fn expose_metrics(address: Option<IpAddr>, port: u16) {
    let Some(address) = address else {
        return pending().await;
    };
    let (mut backoff, mut last) = (BACKOFF, LastFault::default());
    // Of two controllers on one node, only one gets the port, so this is no condition. Prometheus reports a failed scrape.
    let socket = loop {
        match TcpListener::bind((address, port)).await {
            Ok(socket) => break socket,
            Err(error) if last.raise(&error) => {
                warn!(%error, "cannot listen for Prometheus; trying again")
            }
            Err(_) => {}
        }
        sleep(backoff.pause()).await;
    };
    let relay = move |mut outside: TcpStream, _| async move {
        let relayed = async {
            let mut inside = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
            copy_bidirectional(&mut outside, &mut inside).await
        };
        // Prometheus reports a failed scrape itself, and connects again.
        _ = timeout(WORK_TIMEOUT * 10, relayed).await;
    };
    let listener = Listener::queueing("the port for Prometheus", socket, SCRAPES_MAX);
    listener.serve_until_dropped(relay).await;
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[test]
    fn the_controller_may_update_each_crd_and_leaves_those_of_others() {
        let chart = clustermesh_kubernetes_admin::chart::render("mesh", "", &[]).unwrap();
        for (name, crd) in crds().unwrap() {
            assert!(
                chart.contains(&format!("      - {name}\n")),
                "add {name} to rbac.yaml"
            );
            let mut crd: CustomResourceDefinition = serde_json::from_value(crd).unwrap();
            assert!(!is_foreign(&crd), "{name} would never be updated");
            crd.annotations_mut().insert(
                "controller-gen.kubebuilder.io/version".to_owned(),
                "v0.17".to_owned(),
            );
            assert_eq!(is_foreign(&crd), !name.ends_with(".clustermesh.io"));
        }
    }

    #[tokio::test]
    async fn a_loopback_port_is_served_at_the_given_address() {
        let inside = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, port) = (
            "127.0.0.2".parse().unwrap(),
            inside.local_addr().unwrap().port(),
        );
        tokio::spawn(expose_metrics(Some(address), port));
        let connect = || async { Ok(TcpStream::connect((address, port)).await?) };
        let mut outside = until_done("not yet", connect).await;
        inside
            .accept()
            .await
            .unwrap()
            .0
            .write_all(b"up 1")
            .await
            .unwrap();
        let mut text = String::new();
        outside.read_to_string(&mut text).await.unwrap();
        assert_eq!(text, "up 1");
    }
}
