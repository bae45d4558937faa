//! A namespace's label turns mTLS on, as in the guide.

use anyhow::{Context as _, Result};

use super::manifests::{NAMESPACE, PORT};
use super::rows::{CLIENT, REQUESTS, ask, ask_until, clusters, service_address};
use super::{Scene, family};
use crate::demo::Measured;
use crate::scenario::until;

pub async fn mtls(scene: &Scene) -> Result<Measured> {
    let [a, b] = clusters(scene)?;
    let pods = b.get("pods --selector=app=web").await?;
    let address = pods["items"][0]["status"]["podIP"].as_str();
    let address = family::with_port(address.context("no backend")?, PORT);
    let service = service_address(b, "near").await?;
    // Each step changes the outcome, which shows that it is in force.
    for (cluster, change, passes) in [
        (b, "=strict", false),
        (a, "=strict", true),
        (a, "-", false),
        (b, "-", true),
    ] {
        let label = format!("label namespace {NAMESPACE} clustermesh.io/mtls{change}");
        cluster.kubectl(&label).await?;
        let what = format!(
            "A reaches B after `{label}` in {}: {passes}",
            cluster.name()
        );
        until(&what, || async {
            let has_passed = ask(a, CLIENT, &address, 1).await?["ok"] == 1;
            Ok((has_passed == passes).then_some(()))
        })
        .await?;
        if passes {
            // The Service has backends only while their probes pass.
            for (from, to) in [(a, &address), (b, &service)] {
                ask_until(from, CLIENT, to, |report| report["ok"] == REQUESTS).await?;
            }
        }
    }
    Ok(Measured::statement(format!(
        "{REQUESTS} connections with mTLS across clusters, and as many by a Service"
    )))
}
