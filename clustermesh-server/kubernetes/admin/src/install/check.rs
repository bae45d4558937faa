//! Runs the chart's check of new values. Only the new image knows which settings its programs take.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use kube::api::{DeleteParams, ListParams, PostParams};
use serde_json::Value;

use super::Request;
use super::helm::Helm;
use super::rollout::{first_trouble, pending};
use crate::access::{Installation, wait_until_ready};

/// Includes the pull of the image. It is below the Job's own deadline, which deletes the pod.
const WAIT_MAX: Duration = Duration::from_secs(270);
const WHAT: &str = "the check of the values";

pub(super) async fn run(
    request: &Request,
    helm: &Helm,
    cluster: &Installation,
    values: &Value,
    say: impl Fn(&str),
) -> Result<()> {
    let Some(mut job) = helm.rehearse(request, values).await? else {
        say("note: the values are not checked, because the release has upgradeCheck=false");
        return Ok(());
    };
    job.metadata.generate_name = job.metadata.name.take().map(|name| name + "-");
    let (jobs, params) = (cluster.api::<Job>(), PostParams::default());
    let created = cluster.call("create jobs", "*", None, jobs.create(&params, &job));
    let name = created.await?.name_any();
    let limit = request.wait.unwrap_or(WAIT_MAX).min(WAIT_MAX);
    let checked = wait_until_ready(limit, say, || outcome(cluster, &name)).await;
    let params = DeleteParams::background();
    // Otherwise Kubernetes deletes it later.
    let _ = cluster
        .call("delete jobs", &name, None, jobs.delete(&name, &params))
        .await;
    checked.with_context(|| format!("{cluster} was not changed"))
}

async fn outcome(cluster: &Installation, job: &str) -> Result<()> {
    let (api, params) = (
        cluster.api::<Pod>(),
        ListParams::default().labels(&format!("job-name={job}")),
    );
    let pods = match cluster
        .call("list pods", "*", None, api.list(&params))
        .await
    {
        Ok(pods) => pods.items,
        Err(error) => return pending(cluster, WHAT, Err(error)),
    };
    let ended = pods.iter().find_map(|pod| {
        let containers = pod.status.as_ref()?.container_statuses.as_ref()?;
        containers.first()?.state.as_ref()?.terminated.as_ref()
    });
    match ended {
        Some(ended) if ended.exit_code == 0 => Ok(()),
        Some(ended) => {
            let said = ended
                .message
                .as_deref()
                .or(ended.reason.as_deref())
                .unwrap_or("the check has failed");
            bail!(
                "{}",
                said.trim().trim_start_matches("clustermesh-kubernetes: ")
            )
        }
        None => {
            let trouble = first_trouble(cluster, &pods).await;
            let state = trouble.unwrap_or_else(|| format!("Job {job} has not finished"));
            pending(cluster, WHAT, Ok(vec![state]))
        }
    }
}
