//! Tries a release before it is applied: its objects by a dry run, and its image and values by the chart's Job.
//! Only the new image knows which settings its programs take.

use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Event, Pod};
use kube::ResourceExt as _;
use kube::api::{DeleteParams, ListParams, PostParams};
use serde_json::Value;
use tokio::time::Instant;

use super::Request;
use super::helm::Helm;
use super::rollout::{first_trouble, pending};
use super::trial::{self, Object};
use crate::access::{Installation, NotReady, wait_until_ready};

/// Includes the pull of the image. It is below the Job's own deadline, which deletes the pod.
const WAIT_MAX: Duration = Duration::from_secs(270);
/// The same for a first installation with `--no-wait`, which then goes on.
const SHORT_WAIT: Duration = Duration::from_secs(25);
/// The kubelet repeats a failed pull after ten seconds, so one failure of a registry stops nothing.
const PULL_PATIENCE: Duration = Duration::from_secs(15);
const WHAT: &str = "the check of the values";

/// Returns the objects that the release would add.
pub(super) async fn run(
    request: &Request,
    helm: &Helm,
    cluster: &Installation,
    values: &Value,
    say: impl Fn(&str),
) -> Result<Vec<Object>> {
    let checked = async {
        let rehearsal = helm.rehearse(request, values).await?;
        let added = trial::run(cluster, rehearsal.objects).await?;
        let skip = |reason| {
            say(&format!(
                "note: image and values are not checked, because {reason}"
            ))
        };
        match rehearsal.check {
            None => skip("the release has upgradeCheck=false"),
            Some(_) if request.is_dry_run && cluster.release.is_none() => {
                skip("that needs a pod, and --dry-run creates none");
            }
            Some(job) => run_job(request, cluster, job, &say).await?,
        }
        anyhow::Ok(added)
    };
    checked
        .await
        .with_context(|| format!("{cluster} was not changed"))
}

async fn run_job(
    request: &Request,
    cluster: &Installation,
    mut job: Job,
    say: impl Fn(&str),
) -> Result<()> {
    const SKIP: &str = "the check's Job has not run (--set upgradeCheck=false skips it)";
    job.metadata.generate_name = job.metadata.name.take().map(|name| name + "-");
    let (jobs, params) = (cluster.api::<Job>(), PostParams::default());
    let created = cluster.call("create jobs", "*", None, jobs.create(&params, &job));
    let name = created.await.context(SKIP)?.name_any();
    let is_hurried = request.wait.is_none() && cluster.release.is_none();
    let limit = match is_hurried {
        true => SHORT_WAIT,
        false => request.wait.unwrap_or(WAIT_MAX).min(WAIT_MAX),
    };
    let first_failed_pull = OnceLock::new();
    let look = || outcome(cluster, &name, &first_failed_pull);
    let checked = wait_until_ready(limit, &say, look).await;
    let params = DeleteParams::background();
    // Otherwise Kubernetes deletes it later.
    let _ = cluster
        .call("delete jobs", &name, None, jobs.delete(&name, &params))
        .await;
    match checked {
        Err(error) if !error.is::<NotReady>() => Err(error),
        Err(error) if is_hurried && first_failed_pull.get().is_none() => {
            say(&format!(
                "note: image and values are not checked: {error:#}"
            ));
            Ok(())
        }
        checked => checked.context(SKIP),
    }
}

/// Describes why the pod's node does not get its image.
fn failed_pull(pod: &Pod) -> Option<String> {
    let container = pod.status.as_ref()?.container_statuses.as_ref()?.first()?;
    let waiting = container.state.as_ref()?.waiting.as_ref()?;
    let reason = waiting.reason.as_deref()?;
    let known = [
        "ErrImagePull",
        "ImagePullBackOff",
        "ErrImageNeverPull",
        "InvalidImageName",
    ];
    let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
    known.contains(&reason).then(|| {
        format!(
            "node {} cannot pull the image {} ({}). Push the image, and name it with --image. A private registry needs imagePullSecrets, \
             whose Secrets must be in namespace {} beforehand",
            node.unwrap_or("?"),
            container.image,
            waiting.message.as_deref().unwrap_or(reason),
            pod.namespace().unwrap_or_default()
        )
    })
}

/// The reason why a Job has no pod, such as a refusal by admission.
async fn failed_creation(cluster: &Installation, job: &str) -> Option<String> {
    let fields = format!("involvedObject.name={job},reason=FailedCreate");
    let (events, params) = (
        cluster.api::<Event>(),
        ListParams::default().fields(&fields),
    );
    let listed = cluster.call("list events", "*", None, events.list(&params));
    listed.await.ok()?.items.pop()?.message
}

async fn outcome(
    cluster: &Installation,
    job: &str,
    first_failed_pull: &OnceLock<Instant>,
) -> Result<()> {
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
    if let Some(fault) = pods.iter().find_map(failed_pull)
        && first_failed_pull.get_or_init(Instant::now).elapsed() >= PULL_PATIENCE
    {
        bail!(fault);
    }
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
            let trouble = match pods.is_empty() {
                true => failed_creation(cluster, job).await,
                false => first_trouble(cluster, &pods).await,
            };
            let state = trouble.unwrap_or_else(|| format!("Job {job} has not finished"));
            pending(cluster, WHAT, Ok(vec![state]))
        }
    }
}
