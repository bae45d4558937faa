//! `clustermesh install`, `upgrade` and `uninstall`. The user's Helm applies the chart that this program carries.
//!
//! The result is an ordinary Helm release. Every command can be interrupted and run again.

mod check;
mod choose;
mod footprint;
mod foreign;
mod helm;
mod ports;
mod remove;
mod rollout;
mod survey;
mod trial;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clustermesh_process::release::{Stamp, VERSION, numbers};
use k8s_openapi::api::authorization::v1::SelfSubjectAccessReview;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::Api;
use kube::api::{ObjectMeta, PostParams};
use serde::Serialize;
use serde_json::{Value, json};

use crate::access::{
    ApiError, Context, Installation, NotInstalled, Target, USUAL_NAMESPACE, wait_until_ready,
};
use crate::chart::{self, LOCAL_REPOSITORY};
pub use choose::Choice;
use footprint::Footprint;
pub use foreign::{unread_policies, unread_warning};
use helm::Helm;
pub use remove::Removal;
pub use rollout::agents_wanted;

/// Name of the Helm release that `install` makes.
const RELEASE: &str = "clustermesh";
const GUIDE: &str = "docs/guides/cni-chaining.md";
/// Objects that one message names.
const NAMED_MAX: usize = 10;

/// The user's wishes for `install` and `upgrade`.
#[derive(Debug)]
pub struct Request {
    /// The cluster.
    pub target: Target,
    /// Files of values, as Helm's `--values`.
    pub files: Vec<PathBuf>,
    /// Further flags of Helm that set values, such as `--set=ui.enabled=true`.
    pub flags: Vec<String>,
    /// Change nothing.
    pub is_dry_run: bool,
    /// A first installation checks the ports between the nodes.
    pub checks_ports: bool,
    /// The name is from an invitation, so it must not rename an earlier installation.
    pub is_name_implied: bool,
    /// Longest wait for the pods; `None`: no wait.
    pub wait: Option<Duration>,
}

/// Outcome of `install` and `upgrade`.
#[derive(Debug, Serialize)]
pub struct Applied {
    /// Context of the cluster.
    pub context: String,
    /// Namespace of the chart.
    pub namespace: String,
    /// Version of the chart.
    pub version: &'static str,
    /// Values that the command has chosen.
    pub chosen: Vec<Choice>,
    /// Findings that the user may have to act on.
    pub notes: Vec<String>,
    /// The user has named a cloud provider to `install`.
    #[serde(skip)]
    pub has_cloud_addresses: bool,
}

/// Installs the chart, or finishes an earlier installation. `say` gets lines for the user.
///
/// # Errors
/// The cluster does not fit, the user lacks a permission, Helm fails, or the pods do not get ready.
pub async fn install(request: &Request, say: impl Fn(&str)) -> Result<Applied> {
    let context = Context::load(&request.target).await?;
    let asked = request.target.namespace.as_deref();
    let cluster = match find(&context, None).await? {
        Some(found) => {
            ensure!(
                asked.is_none_or(|asked| asked == found.namespace()),
                "{found} has Clustermesh already, in namespace {}",
                found.namespace()
            );
            ensure!(
                found.setting("version") == Some(VERSION),
                "{found} has {} of Clustermesh already, and this command is {VERSION}: use `clustermesh upgrade`",
                version_text(&found)
            );
            found
        }
        None => Installation::empty(context, asked.unwrap_or(USUAL_NAMESPACE)),
    };
    check_may(&cluster, "create").await?;
    let helm = Helm::new(&request.target, &cluster)?;
    let given = helm.given_values(request).await?;
    check_given(&given).with_context(|| format!("{cluster} was not changed"))?;
    let mut applied = Applied::nothing(&cluster);
    applied.has_cloud_addresses = choose::has_cloud_addresses(&given);
    let is_there = helm.settle(request.is_dry_run, &say).await?;
    let (mut values, nodes);
    if is_there {
        let is_kept = given.get("image").is_none();
        let image = cluster.setting("image").filter(|_| is_kept);
        (values, nodes) = (helm.image_values(image).await?, Vec::new());
        applied.chosen = entry_point(&helm, &cluster, &given, &mut values).await?;
        say(&format!(
            "{cluster} has Clustermesh already; its values stay, unless you name others"
        ));
    } else {
        let survey = survey::take(&cluster).await?;
        let plan = choose::choose(&survey, &given);
        let mut plan = plan.with_context(|| format!("{cluster} was not changed"))?;
        if let Some(earlier) = plan.values()["cluster"]["replaces"].as_str() {
            ensure!(
                !request.is_name_implied,
                "{cluster} has the data of cluster {earlier}, and the invitation is for another name. Nothing was changed. \
                 To begin with an empty store, add --cluster-name"
            );
        }
        // Only agents enforce Cilium's kinds.
        let all = [given.clone(), plan.values()];
        if !all.iter().any(|of| of["connector"]["enabled"] == true) {
            plan.chosen.extend(cilium_crds(&cluster, &given).await?);
        }
        (values, nodes) = (plan.values(), survey.nodes);
        (applied.chosen, applied.notes) = (plan.chosen, plan.notes);
    }
    let was_chained = is_there && cluster.setting("chaining") == Some("true");
    if was_chained
        || [&given, &values]
            .iter()
            .any(|of| of["cni"]["chaining"] == true)
    {
        applied.notes.extend(match unread_policies(&cluster).await {
            Ok(policies) => unread_warning(&policies),
            Err(error) => Some(format!(
                "traffic with other clusters bypasses the first CNI plugin's own policies, and they cannot be listed: {error}"
            )),
        });
    }
    say_choices(&applied.chosen, &say);
    let say_note = |note: &String| say(&format!("note: {note}"));
    applied.notes.iter().for_each(say_note);
    if !is_there {
        // Wrong values are found before anything is created.
        let manifests = helm.check(request, &values).await?;
        let notes = ports::check(request, &cluster, &manifests, &nodes, &say).await?;
        notes.iter().for_each(say_note);
        applied.notes.extend(notes);
    }
    if request.is_dry_run {
        check::run(request, &helm, &cluster, &values, &say).await?;
    } else {
        apply_or_undo(request, &helm, &cluster, &values, is_there, &say).await?;
    }
    Ok(applied)
}

/// Checks and applies the chart. After a failure it removes what it has added, as far as no node can depend on that.
async fn apply_or_undo(
    request: &Request,
    helm: &Helm,
    cluster: &Installation,
    values: &Value,
    is_there: bool,
    say: impl Fn(&str),
) -> Result<()> {
    let mut footprint = Footprint::default();
    if !is_there {
        footprint.prepare_namespace(cluster).await?;
    }
    let mut is_released = is_there;
    let outcome = async {
        footprint.objects = check::run(request, helm, cluster, values, &say).await?;
        apply(request, helm, cluster, values, &say).await?;
        is_released = true;
        wait(request, cluster, &say).await
    };
    let Err(error) = outcome.await else {
        return Ok(());
    };
    let undone = match is_released {
        true => footprint.remove_load_balancer(cluster, &say).await,
        false => footprint.remove(helm, cluster, &say).await,
    };
    if let Err(error) = undone {
        say(&format!(
            "note: objects of this command may be left, even a load balancer; `clustermesh uninstall` removes the release: {error:#}"
        ));
    }
    Err(error)
}

/// Removes the pods of an [`install`] that was interrupted in its check of the ports.
///
/// # Errors
/// The API server does not answer or refuses.
pub async fn remove_port_check(target: &Target) -> Result<()> {
    ports::remove(&Context::load(target).await?).await
}

/// Replaces the chart by this program's, and keeps its values.
///
/// # Errors
/// As [`install`]; or the cluster has no Helm release, or a newer one.
pub async fn upgrade(request: &Request, say: impl Fn(&str)) -> Result<Applied> {
    let cluster = Installation::find(&request.target).await?;
    check_may(&cluster, "patch").await?;
    let helm = Helm::new(&request.target, &cluster)?;
    let given = helm.given_values(request).await?;
    let (installed, running) = (cluster.setting("version"), cluster.setting("image"));
    let has_image = given.get("image").is_some();
    let image = check_given(&given)
        .and_then(|()| next_image(installed, running, has_image, Stamp::own()))
        .with_context(|| format!("{cluster} was not changed"))?;
    ensure!(
        helm.settle(request.is_dry_run, &say).await?,
        "the installation in {cluster} was interrupted: run `clustermesh install` again"
    );
    let image = image.as_deref();
    if let Some(image) = image.filter(|_| image != running) {
        say(&format!(
            "image={image}: that of this release; --image names another"
        ));
    }
    let mut values = helm.image_values(image).await?;
    let mut applied = Applied::nothing(&cluster);
    applied.chosen = entry_point(&helm, &cluster, &given, &mut values).await?;
    say_choices(&applied.chosen, &say);
    check::run(request, &helm, &cluster, &values, &say).await?;
    if !request.is_dry_run {
        apply(request, &helm, &cluster, &values, &say).await?;
        wait(request, &cluster, say).await?;
    }
    Ok(applied)
}

/// Adds to `values` what the provider demands, if the user gives an existing release its first load balancer.
async fn entry_point(
    helm: &Helm,
    cluster: &Installation,
    given: &Value,
    values: &mut Value,
) -> Result<Vec<Choice>> {
    if given["entryPoint"]["type"] != "LoadBalancer" {
        return Ok(Vec::new());
    }
    let (survey, kept) = (survey::nodes(cluster).await?, helm.kept_values().await?);
    let plan = choose::for_new_load_balancer(&survey, &kept, given);
    if let Some(chosen) = plan.values().get("entryPoint") {
        values["entryPoint"] = chosen.clone();
    }
    Ok(plan.chosen)
}

fn say_choices(chosen: &[Choice], say: impl Fn(&str)) {
    for Choice { key, value, reason } in chosen {
        let shown = value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned);
        say(&format!("{key}={shown}: {reason}"));
    }
}

impl Applied {
    fn nothing(cluster: &Installation) -> Self {
        Self {
            context: cluster.context().name.clone(),
            namespace: cluster.namespace().to_owned(),
            version: VERSION,
            chosen: Vec::new(),
            notes: Vec::new(),
            has_cloud_addresses: false,
        }
    }
}

async fn apply(
    request: &Request,
    helm: &Helm,
    cluster: &Installation,
    values: &Value,
    say: impl Fn(&str),
) -> Result<()> {
    remove::delete_cleanup_pods(cluster).await?;
    say(&format!(
        "applying chart {VERSION} to {cluster}, namespace {}",
        cluster.namespace()
    ));
    helm.apply(request, values).await
}

async fn wait(request: &Request, cluster: &Installation, say: impl Fn(&str)) -> Result<()> {
    if let Some(limit) = request.wait {
        let ready = wait_until_ready(limit, &say, || rollout::advance(cluster)).await;
        ready.context("the chart is applied, and the same command waits again")?;
        if let Some(note) = rollout::outdated_agents(cluster).await? {
            say(&note);
        }
    }
    Ok(())
}

async fn find(context: &Context, namespace: Option<&str>) -> Result<Option<Installation>> {
    match Installation::find_in(context.clone(), namespace).await {
        Err(error) if error.is::<NotInstalled>() => Ok(None),
        found => found.map(Some),
    }
}

fn first_names(names: &[String]) -> String {
    match names.split_at_checked(NAMED_MAX) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

fn version_text(cluster: &Installation) -> &str {
    cluster.setting("version").unwrap_or("an earlier release")
}

/// The image after an upgrade, unless the user has named it. Chart and image must be of one release, and stored data cannot go back.
fn next_image(
    installed: Option<&str>,
    running: Option<&str>,
    has_image: bool,
    stamp: Stamp,
) -> Result<Option<String>> {
    if let Some(newer) = installed.filter(|installed| numbers(installed) > numbers(VERSION)) {
        bail!(
            "it has Clustermesh {newer}, which is newer than this command, {VERSION}. Use the command of that release"
        );
    }
    if has_image {
        return Ok(None);
    }
    // Only values change. The image may be from a mirror, or a command of another build may have chosen it.
    if installed == Some(VERSION) {
        return Ok(running.map(str::to_owned));
    }
    let is_local = running
        .and_then(|image| image.rsplit_once(':'))
        .is_some_and(|(repository, _)| repository == LOCAL_REPOSITORY);
    ensure!(
        is_local || stamp.image_repository.is_some(),
        "its image is of an earlier release than this command's chart. Name the image of {VERSION} with --image"
    );
    Ok(Some(chart::image(stamp)))
}

/// Refuses values that Helm may let pass. It takes TOML as text, and an upgrade takes a null for the chart's default.
fn check_given(given: &Value) -> Result<()> {
    ensure!(
        given
            .pointer("/cluster/name")
            .is_none_or(|name| !name.is_null() && name != ""),
        "cluster.name is empty. Give the cluster a name, or leave the value out"
    );
    for part in ["node", "server"] {
        let text = given[part]["config"].as_str().unwrap_or_default();
        text.parse::<toml::Table>()
            .with_context(|| format!("{part}.config is not TOML"))?;
    }
    Ok(())
}

/// Asks first, so that a user with some permissions leaves no half of a release.
async fn check_may(cluster: &Installation, verb: &str) -> Result<()> {
    let reviews = Api::<SelfSubjectAccessReview>::all(cluster.client().clone());
    for (group, resource, namespace) in [
        ("rbac.authorization.k8s.io", "clusterroles", ""),
        ("apps", "daemonsets", cluster.namespace()),
    ] {
        let asked =
            json!({"verb": verb, "group": group, "resource": resource, "namespace": namespace});
        let review = serde_json::from_value(json!({"spec": {"resourceAttributes": asked}}))?;
        let params = PostParams::default();
        let answer = reviews.create(&params, &review);
        let answer = cluster
            .context()
            .call("create selfsubjectaccessreviews", None, answer)
            .await?;
        ensure!(
            answer.status.is_some_and(|status| status.allowed),
            "{cluster} lacks the permission to {verb} {resource}, and was not changed. This command needs a cluster administrator"
        );
    }
    Ok(())
}

/// The CRD of CiliumNetworkPolicy, which stands for all of Cilium's.
async fn policy_crd(cluster: &Installation) -> Result<Option<ObjectMeta>, ApiError> {
    let crds = Api::<CustomResourceDefinition>::all(cluster.client().clone());
    let found = crds.get_metadata_opt("ciliumnetworkpolicies.cilium.io");
    let found = cluster
        .context()
        .call("get customresourcedefinitions", None, found)
        .await?;
    Ok(found.map(|crd| crd.metadata))
}

/// Turns on our CRDs for Cilium's kinds, unless the user has decided or the cluster has Cilium's own.
async fn cilium_crds(cluster: &Installation, given: &Value) -> Result<Option<Choice>> {
    let key = "ciliumCRDs";
    let is_absent = policy_crd(cluster)
        .await?
        .is_none_or(|crd| crate::cluster::is_our_crd(&crd));
    Ok((is_absent && given.get(key).is_none()).then(|| Choice {
        key,
        value: true.into(),
        reason: "the cluster lacks Cilium's own CRDs, so the controller defines those kinds"
            .to_owned(),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_are_not_toml_are_refused() {
        check_given(&json!({"node": {"config": "routing = \"srv6\""}})).unwrap();
        let error = check_given(&json!({"node": {"config": "routing = srv6"}})).unwrap_err();
        assert_eq!(error.to_string(), "node.config is not TOML");
    }

    #[test]
    fn an_empty_name_is_refused() {
        check_given(&json!({"cluster": {"name": "east"}})).unwrap();
        for name in [Value::Null, json!("")] {
            let error = check_given(&json!({"cluster": {"name": name}})).unwrap_err();
            assert!(error.to_string().starts_with("cluster.name is empty"));
        }
    }

    #[test]
    fn an_upgrade_keeps_chart_and_image_together_and_never_goes_back() {
        let built = Stamp::default();
        let released = Stamp {
            commit: None,
            image_repository: Some("team/mesh"),
        };
        let mirror = Some("mirror/clustermesh:1");
        for stamp in [built, released] {
            let kept = next_image(Some(VERSION), mirror, false, stamp).unwrap();
            assert_eq!(kept.as_deref(), mirror);
            let error = next_image(Some("100.0.0-rc.1"), mirror, true, stamp).unwrap_err();
            assert!(error.to_string().contains("newer than"), "{error}");
        }
        for (earlier, running) in [(None, None), (Some("0.1.0"), mirror)] {
            assert_eq!(next_image(earlier, running, true, released).unwrap(), None);
            let own = next_image(earlier, running, false, released).unwrap();
            assert_eq!(own, Some(format!("team/mesh:{VERSION}")));
            let error = next_image(earlier, running, false, built).unwrap_err();
            assert!(error.to_string().contains("--image"), "{error}");
        }
        let local = next_image(Some("0.1.0"), Some("clustermesh:latest"), false, built);
        assert_eq!(local.unwrap(), Some(format!("clustermesh:{VERSION}")));
    }
}
