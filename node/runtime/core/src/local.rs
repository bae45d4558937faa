//! Policies that root has given to this node alone, with `tetra tracingpolicy`. They cannot change those of the cluster.

use clustermesh_api::document::Document;
use clustermesh_api::limits::MAX_MANIFEST_BYTES;
use clustermesh_api::manifest::{Manifest, TracingPolicyManifest};
use clustermesh_api::tetragon::{
    ConfigureTracingPolicyRequest, TracingPolicyMode, TracingPolicyName, TracingPolicyState,
    TracingPolicyStatus,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const POLICIES_MAX: usize = 256;
const MODE_OPTION: &str = "policy-mode";

/// A refused change.
#[derive(Debug, thiserror::Error)]
pub enum LocalError {
    /// The server would refuse the manifest, too.
    #[error("{0}")]
    Invalid(String),
    /// The name is taken.
    #[error("TracingPolicy {0:?} exists already; delete it first")]
    Exists(String),
    /// No policy has the name.
    #[error("TracingPolicy {0:?} does not exist; a TracingPolicyNamespaced needs --namespace")]
    Unknown(String),
    /// A policy of the cluster has the name.
    #[error(
        "TracingPolicy {0:?} belongs to the cluster; change it with kubectl or `clustermesh apply`"
    )]
    OfCluster(String),
    /// More than the limit.
    #[error("a node can have {POLICIES_MAX} policies of its own; delete one")]
    TooMany,
}

fn invalid(error: impl ToString) -> LocalError {
    LocalError::Invalid(error.to_string())
}

/// A call of `tetra tracingpolicy`.
#[derive(Debug)]
pub enum Edit {
    /// With the manifest as YAML.
    Add(String),
    /// Also deletes a disabled policy.
    Delete(TracingPolicyName),
    /// Enables, disables, or sets the mode.
    Configure(ConfigureTracingPolicyRequest),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Local {
    manifest: TracingPolicyManifest,
    is_enabled: bool,
}

/// All of them, as they are stored.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LocalPolicies(Vec<Local>);

fn name_of(manifest: &TracingPolicyManifest) -> TracingPolicyName {
    TracingPolicyName {
        name: manifest.metadata.name.clone(),
        namespace: manifest.limited_to().unwrap_or_default().to_owned(),
    }
}

fn checked(object: &Value) -> Result<TracingPolicyManifest, LocalError> {
    match Manifest::from_json(object.to_string().as_bytes()).map_err(invalid)? {
        Manifest::TracingPolicy(manifest) => Ok(manifest),
        other => Err(invalid(format!(
            "kind {} is not a TracingPolicy",
            other.kind()
        ))),
    }
}

fn with_mode(
    manifest: &TracingPolicyManifest,
    mode: TracingPolicyMode,
) -> Result<TracingPolicyManifest, LocalError> {
    let mode = match mode {
        TracingPolicyMode::TpModeMonitor => "monitor",
        TracingPolicyMode::TpModeEnforce if !manifest.metadata.is_audited() => "enforce",
        _ => {
            return Err(invalid(
                "the mode must be monitor, or enforce for a policy without the audit annotation",
            ));
        }
    };
    let mut object = serde_json::to_value(manifest).map_err(invalid)?;
    let mut options = object["spec"]["options"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    options.retain(|option| option["name"] != MODE_OPTION);
    options.push(json!({"name": MODE_OPTION, "value": mode}));
    object["spec"]["options"] = options.into();
    checked(&object)
}

impl LocalPolicies {
    /// Makes a change, and returns the name of its policy.
    ///
    /// # Errors
    /// See [`LocalError`]. Nothing has changed then.
    pub fn edit(
        &mut self,
        edit: Edit,
        of_cluster: &[&TracingPolicyManifest],
    ) -> Result<TracingPolicyName, LocalError> {
        let find = |wanted: &TracingPolicyName| match self
            .0
            .iter()
            .position(|of| name_of(&of.manifest) == *wanted)
        {
            Some(index) => Ok(index),
            None if of_cluster.iter().any(|of| name_of(of) == *wanted) => {
                Err(LocalError::OfCluster(wanted.name.clone()))
            }
            None => Err(LocalError::Unknown(wanted.name.clone())),
        };
        match edit {
            Edit::Add(_) if self.0.len() >= POLICIES_MAX => Err(LocalError::TooMany),
            Edit::Add(yaml) if yaml.len() > MAX_MANIFEST_BYTES => Err(invalid(format!(
                "a manifest can have {MAX_MANIFEST_BYTES} bytes"
            ))),
            Edit::Add(yaml) => {
                let Document(object) = serde_saphyr::from_str(&yaml).map_err(invalid)?;
                let manifest = checked(&object)?;
                let name = name_of(&manifest);
                match find(&name) {
                    Ok(_) => return Err(LocalError::Exists(name.name)),
                    Err(LocalError::Unknown(_)) => self.0.push(Local {
                        manifest,
                        is_enabled: true,
                    }),
                    Err(error) => return Err(error),
                }
                Ok(name)
            }
            Edit::Delete(name) => {
                let index = find(&name)?;
                self.0.remove(index);
                Ok(name)
            }
            Edit::Configure(request) => {
                let mode = request.mode.map(|_| request.mode());
                let name = TracingPolicyName {
                    name: request.name,
                    namespace: request.namespace,
                };
                let index = find(&name)?;
                let local = &mut self.0[index];
                if let Some(mode) = mode {
                    local.manifest = with_mode(&local.manifest, mode)?;
                }
                local.is_enabled = request.enable.unwrap_or(local.is_enabled);
                Ok(name)
            }
        }
    }

    /// Returns the policies that the kernel must have.
    pub fn enabled(&self) -> impl Iterator<Item = &TracingPolicyManifest> {
        self.0
            .iter()
            .filter(|of| of.is_enabled)
            .map(|of| &of.manifest)
    }

    /// Returns the status of the others.
    pub fn disabled(&self) -> impl Iterator<Item = TracingPolicyStatus> {
        let names = self
            .0
            .iter()
            .filter(|of| !of.is_enabled)
            .map(|of| name_of(&of.manifest));
        names.map(
            |TracingPolicyName { name, namespace }| TracingPolicyStatus {
                name,
                namespace,
                state: TracingPolicyState::TpStateDisabled.into(),
                ..TracingPolicyStatus::default()
            },
        )
    }
}
