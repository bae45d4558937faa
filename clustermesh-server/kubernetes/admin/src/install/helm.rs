//! Runs the user's Helm on the chart that this program carries.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use clustermesh_process::release::Stamp;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{DeleteParams, ListParams};
use kube::{Api, ResourceExt as _};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::{RELEASE, Request};
use crate::access::{Installation, Target};
use crate::chart::{FILES, image, stamped};
use crate::cluster::unless_absent;
use crate::replace::replace;

/// A Helm that is at work finishes within this time. After it, its record counts as abandoned.
const PENDING_WAIT: Duration = Duration::from_secs(60);
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// A chart that only prints the values that it is given.
const MIRROR: [(&str, &str); 2] = [
    (
        "Chart.yaml",
        "apiVersion: v2\nname: mirror\nversion: 0.0.0\n",
    ),
    ("templates/values.yaml", "given: {{ toJson .Values }}\n"),
];

/// The outcome of Helm's dry run.
pub(super) struct Rehearsal {
    /// The objects that Helm would write, with the CRDs that the cluster lacks.
    pub objects: Vec<Value>,
    /// The chart's hook, which the caller runs: Helm would not in a dry run.
    pub check: Option<Job>,
}

/// Helm, for one release in one cluster.
pub(super) struct Helm {
    cluster: Installation,
    kubeconfig: Option<PathBuf>,
    release: String,
    /// Holds the charts and the chosen values.
    directory: Arc<TempDir>,
}

impl Helm {
    pub fn new(target: &Target, cluster: &Installation) -> Result<Self> {
        ensure!(
            cluster.release.is_some() || cluster.setting("name").is_none(),
            "Clustermesh in {cluster} is no Helm release. Change it as it was installed: with `clustermesh-kubernetes manifest` and \
             kubectl, or by your GitOps tool"
        );
        let directory = tempfile::tempdir().context("cannot create a temporary directory")?;
        for (chart, files) in [("chart", FILES), ("mirror", &MIRROR[..])] {
            for (path, text) in files {
                let text = stamped(path, text, Stamp::own());
                let path = directory.path().join(chart).join(path);
                std::fs::create_dir_all(path.parent().unwrap_or(&path))?;
                std::fs::write(&path, text).with_context(|| path.display().to_string())?;
            }
        }
        Ok(Self {
            cluster: cluster.clone(),
            kubeconfig: target.kubeconfig.clone(),
            release: cluster.release.as_deref().unwrap_or(RELEASE).to_owned(),
            directory: Arc::new(directory),
        })
    }

    /// The user's values, as Helm reads their files and flags.
    pub async fn given_values(&self, request: &Request) -> Result<Value> {
        let words = self.words("template", "mirror", request, &json!({}))?;
        let mut printed: Value = serde_saphyr::from_str(&self.run(words).await?)?;
        Ok(printed
            .get_mut("given")
            .map(Value::take)
            .unwrap_or_default())
    }

    /// The values that make an existing release run `wanted`. Helm keeps them for later upgrades, so they leave out an image
    /// that is the default. It then follows the chart, also in an upgrade by Helm alone.
    pub async fn image_values(&self, wanted: Option<&str>) -> Result<Value> {
        let Some(wanted) = wanted else {
            return Ok(json!({}));
        };
        let kept = self.kept_values().await?;
        let is_default = kept["image"].is_null() && wanted == image(Stamp::own());
        Ok(match is_default {
            true => json!({}),
            false => json!({"image": wanted}),
        })
    }

    /// The values that an existing release was given.
    pub async fn kept_values(&self) -> Result<Value> {
        let words = ["get", "values", &self.release, "--output=json"];
        let printed = self.run(words.map(OsString::from).into()).await?;
        serde_json::from_str(&printed).context("the output of helm")
    }

    /// Checks the values against the chart, without the cluster. Returns the manifests.
    pub async fn check(&self, request: &Request, chosen: &Value) -> Result<String> {
        let mut words = self.words("template", "chart", request, chosen)?;
        // Helm would assume the version that it was built for. The installation checks the real one.
        words.push("--kube-version=1.99.0".into());
        self.run(words).await
    }

    /// Installs or upgrades. The user's values take precedence over `chosen`, and those over the release's.
    pub async fn apply(&self, request: &Request, chosen: &Value) -> Result<()> {
        self.upgrade(request, chosen, &["--no-hooks"])
            .await
            .map(drop)
    }

    /// Tries the same without a change. Helm then only reads from the API server, so admission sees nothing.
    pub async fn rehearse(&self, request: &Request, chosen: &Value) -> Result<Rehearsal> {
        let printed = self
            .upgrade(request, chosen, &["--dry-run=server", "--output=json"])
            .await?;
        let release: Value = serde_json::from_str(&printed).context("the output of helm")?;
        let manifest = release["manifest"]
            .as_str()
            .context("helm has printed no manifest")?;
        let mut objects = Vec::new();
        for text in manifest.split("\n---\n") {
            let mut object: Value = serde_saphyr::from_str(text).context("the output of helm")?;
            if object["metadata"].is_object() {
                // Helm adds this label when it writes, and admission may demand it.
                object["metadata"]["labels"]["app.kubernetes.io/managed-by"] = "Helm".into();
                objects.push(object);
            }
        }
        // Helm writes CRDs only in a first installation.
        if release["version"] == 1 {
            for (path, text) in FILES.iter().filter(|(path, _)| path.starts_with("crds/")) {
                if self.directory.path().join("chart").join(path).exists() {
                    objects.push(serde_saphyr::from_str(text)?);
                }
            }
        }
        let check = match release["hooks"][0]["manifest"].as_str() {
            Some(hook) => Some(serde_json::from_value(serde_saphyr::from_str(hook)?)?),
            None => None,
        };
        Ok(Rehearsal { objects, check })
    }

    async fn upgrade(&self, request: &Request, chosen: &Value, flags: &[&str]) -> Result<String> {
        self.leave_out_present_crds().await?;
        let mut words = self.words("upgrade", "chart", request, chosen)?;
        words.extend(["--install".into(), "--reset-then-reuse-values".into()]);
        words.extend(flags.iter().map(OsString::from));
        // A field that `kubectl scale` or `edit` has taken would stop Helm 4 halfway. Helm 3 overwrites it, too.
        if self.applies_on_server().await {
            words.push("--force-conflicts".into());
        }
        self.run(words).await
    }

    /// False with Helm 3, and for its releases. Helm refuses `--force-conflicts` for those.
    async fn applies_on_server(&self) -> bool {
        let words = ["get", "metadata", &self.release, "--output=json"];
        // It fails before the first installation.
        let printed = self
            .run(words.map(OsString::from).into())
            .await
            .unwrap_or_default();
        serde_json::from_str::<Value>(&printed).is_ok_and(|release| release["applyMethod"] == "ssa")
    }

    /// Helm 4 would overwrite these, or fail on them. The controller updates those that are ours.
    async fn leave_out_present_crds(&self) -> Result<()> {
        let api = Api::<CustomResourceDefinition>::all(self.cluster.client().clone());
        for (path, text) in FILES.iter().filter(|(path, _)| path.starts_with("crds/")) {
            let crd: Value = serde_saphyr::from_str(text)?;
            let found = api.get_metadata_opt(crd["metadata"]["name"].as_str().unwrap_or_default());
            let found = self
                .cluster
                .context()
                .call("get customresourcedefinitions", None, found);
            let file = self.directory.path().join("chart").join(path);
            if file.exists() && found.await?.is_some() {
                std::fs::remove_file(file)?;
            }
        }
        Ok(())
    }

    pub async fn check_present(&self) -> Result<()> {
        self.run(vec!["version".into()]).await.map(drop)
    }

    pub async fn uninstall(&self) -> Result<()> {
        let words = ["uninstall", &self.release, "--ignore-not-found"];
        self.run(words.map(OsString::from).into()).await.map(drop)
    }

    /// Selects the Secrets in which Helm records the release.
    pub fn records(&self) -> ListParams {
        ListParams::default().labels(&format!("owner=helm,name={}", self.release))
    }

    /// Waits for another Helm that works on the release, and deletes the record of one that was killed. Helm refuses to go on
    /// while that exists. Returns whether the release has been applied before.
    pub async fn settle(&self, is_dry_run: bool, say: impl Fn(&str)) -> Result<bool> {
        let (secrets, begun) = (self.cluster.api::<Secret>(), Instant::now());
        let params = self.records();
        let mut is_said = false;
        loop {
            let listed =
                self.cluster
                    .call("list secrets", "*", None, secrets.list_metadata(&params));
            let records = listed.await?.items;
            let has_status = |prefixes: &'static [&'static str]| {
                records.iter().find(move |record| {
                    let status = record.labels().get("status").map_or("", String::as_str);
                    prefixes.iter().any(|prefix| status.starts_with(prefix))
                })
            };
            let Some(pending) = has_status(&["pending"]).filter(|_| !is_dry_run) else {
                return Ok(has_status(&["deployed", "failed", "superseded"]).is_some());
            };
            if begun.elapsed() >= PENDING_WAIT {
                let (name, params) = (pending.name_any(), DeleteParams::default());
                say(&format!(
                    "deleting {name}, the record of a Helm that has not finished"
                ));
                let deleted = unless_absent(secrets.delete(&name, &params));
                self.cluster
                    .call("delete secrets", &name, None, deleted)
                    .await?;
            } else if !std::mem::replace(&mut is_said, true) {
                say(&format!(
                    "another Helm works on the release; waiting up to {} s",
                    PENDING_WAIT.as_secs()
                ));
            }
            sleep(LOOK_INTERVAL).await;
        }
    }

    fn words(
        &self,
        verb: &str,
        chart: &str,
        request: &Request,
        chosen: &Value,
    ) -> Result<Vec<OsString>> {
        let own = self.directory.path().join("chosen.json");
        replace(&own, chosen.to_string().as_bytes(), 0o600)?;
        let mut words = vec![
            verb.into(),
            self.release.clone().into(),
            self.directory.path().join(chart).into(),
        ];
        for file in std::iter::once(&own).chain(&request.files) {
            words.extend(["--values".into(), file.into()]);
        }
        words.extend(request.flags.iter().map(OsString::from));
        Ok(words)
    }

    /// Returns what Helm has printed.
    async fn run(&self, words: Vec<OsString>) -> Result<String> {
        let mut helm = Command::new("helm");
        helm.args(words)
            .args(["--namespace", self.cluster.namespace()])
            .args(["--kube-context", &self.cluster.context().name])
            // Ctrl-C must not reach it, or the release would stay pending.
            .process_group(0);
        if let Some(path) = &self.kubeconfig {
            helm.arg("--kubeconfig").arg(path);
        }
        let directory = Arc::clone(&self.directory);
        // The runtime waits for a blocking task before the process ends, also after Ctrl-C.
        let ended = tokio::task::spawn_blocking(move || {
            let _files = directory;
            helm.output()
        });
        let output = ended.await?.map_err(|error| match error.kind() {
            ErrorKind::NotFound => anyhow!("this command needs Helm 3.14 or newer, and there is no `helm` in PATH. Install it, and run the command again"),
            _ => anyhow!("cannot run helm: {error}"),
        })?;
        let said = String::from_utf8_lossy(&output.stderr);
        let hint = if said.contains("unknown flag") {
            ". This command needs Helm 3.14 or newer"
        } else {
            ""
        };
        ensure!(
            output.status.success(),
            "helm: {}{hint}",
            said.trim().trim_start_matches("Error: ")
        );
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}
