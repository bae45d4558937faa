//! From a kubeconfig to a client of the API server, and its failures in words that name the remedy.

use std::error::Error as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use clustermesh_process::said_once;
use kube::client::AuthError;
use kube::config::{KubeConfigOptions, Kubeconfig, KubeconfigError};
use kube::{Client, Config, Error};
use tokio::time::timeout;

use crate::cluster::reason;

/// Time limit for one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
const UNAUTHORIZED: u16 = 401;
const FORBIDDEN: u16 = 403;

/// A cluster, as the user names it.
#[derive(Clone, Debug, Default)]
pub struct Target {
    /// kubeconfig file; `None`: as kubectl finds it.
    pub kubeconfig: Option<PathBuf>,
    /// Context in it; `None`: the current one.
    pub context: Option<String>,
    /// Namespace of the chart; `None`: wherever it is found.
    pub namespace: Option<String>,
}

/// The user has named no kubeconfig, and there is none in the usual place.
#[derive(Debug, thiserror::Error)]
#[error("there is no kubeconfig at ~/.kube/config: name one with --kubeconfig or KUBECONFIG")]
pub struct NoKubeconfig;

/// A call to the API server that has failed.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct ApiError {
    code: Option<u16>,
    text: String,
}

/// The code of a call without an answer.
const TIMED_OUT: u16 = 504;

impl ApiError {
    /// For a call that the API server only passes on. It waits for a dead node longer than we do.
    pub(super) fn through_kubelet(mut self) -> Self {
        if self.code == Some(TIMED_OUT) {
            self.text = format!(
                "no answer through the kubelet within {} s, so its node is probably down or cut off from the API server",
                CALL_TIMEOUT.as_secs()
            );
        }
        self
    }

    pub(crate) fn is_forbidden(&self) -> bool {
        self.code == Some(FORBIDDEN)
    }

    /// Whether the fault lies with the user's credentials or permissions.
    pub(crate) fn is_refusal(&self) -> bool {
        matches!(self.code, Some(UNAUTHORIZED | FORBIDDEN))
    }
}

/// A client of one context.
#[derive(Clone)]
pub(crate) struct Context {
    pub name: String,
    pub url: String,
    pub client: Client,
}

impl Context {
    pub async fn load(target: &Target) -> Result<Self> {
        let kubeconfig = read(target)?;
        let known = kubeconfig.contexts.iter().map(|known| known.name.as_str());
        let known: Vec<&str> = known.collect();
        let choice = match known.is_empty() {
            true => "it has no contexts".to_owned(),
            false => format!("--context takes one of {}", known.join(", ")),
        };
        let name = target
            .context
            .clone()
            .or(kubeconfig.current_context.clone());
        let Some(name) = name.filter(|name| !name.is_empty()) else {
            bail!("the kubeconfig has no current context; {choice}");
        };
        if !known.contains(&name.as_str()) {
            bail!("the kubeconfig has no context {name}; {choice}");
        }
        let options = KubeConfigOptions {
            context: Some(name.clone()),
            ..KubeConfigOptions::default()
        };
        let config = Config::from_custom_kubeconfig(kubeconfig, &options)
            .await
            .with_context(|| format!("context {name} of the kubeconfig"))?;
        let url = config.cluster_url.to_string();
        let plugin = config.auth_info.exec.clone();
        let client = Client::try_from(config).map_err(|error| match (&error, plugin) {
            (Error::Auth(AuthError::AuthExecStart(cause)), Some(plugin)) => anyhow!(
                "context {name}: cannot run its exec plugin {}: {cause}. {}",
                plugin.command.unwrap_or_default(),
                plugin
                    .install_hint
                    .as_deref()
                    .unwrap_or("Install it, or correct the kubeconfig")
                    .trim()
            ),
            (Error::Auth(cause), _) => anyhow!("context {name}: {}", credentials_failure(cause)),
            _ => anyhow!("context {name}: {}", reason(&error)),
        })?;
        Ok(Self { name, url, client })
    }

    /// Makes a call. `permission` is what it needs, such as `get pods`, and `role` the chart's ClusterRole that has it.
    pub async fn call<T>(
        &self,
        permission: &str,
        role: Option<&str>,
        call: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, ApiError> {
        self.call_to(permission, permission, role, call).await
    }

    /// The same for a call whose permission does not describe it. Failures other than a refusal name its `purpose`.
    pub async fn call_to<T>(
        &self,
        purpose: &str,
        permission: &str,
        role: Option<&str>,
        call: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, ApiError> {
        let Self { name, url, .. } = self;
        let (code, text) = match timeout(CALL_TIMEOUT, call).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(Error::Api(status))) if status.code == UNAUTHORIZED => (
                Some(UNAUTHORIZED),
                format!(
                    "the API server does not accept the credentials of context {name}: its token or client certificate has \
                     expired or is invalid. Log in again, or get a new kubeconfig"
                ),
            ),
            Ok(Err(Error::Api(status))) if status.code == FORBIDDEN => {
                let remedy = role.map_or_else(String::new, |role| {
                    format!(". An administrator grants it by binding the ClusterRole {role}")
                });
                let text = format!(
                    "context {name} lacks the permission to {permission} ({}){remedy}",
                    status.message
                );
                (Some(FORBIDDEN), text)
            }
            Ok(Err(error @ Error::Api(_))) => (
                None,
                format!("context {name}: cannot {purpose}: {}", reason(&error)),
            ),
            Ok(Err(error)) => {
                // An exec plugin runs again when its token expires.
                let mut causes = std::iter::successors(error.source(), |cause| (*cause).source());
                match causes.find_map(|cause| cause.downcast_ref::<AuthError>()) {
                    Some(cause) => (
                        Some(UNAUTHORIZED),
                        format!("context {name}: {}", credentials_failure(cause)),
                    ),
                    None => {
                        let causes =
                            std::iter::successors(error.source(), |cause| (*cause).source());
                        let cause = causes
                            .last()
                            .map_or_else(|| reason(&error), ToString::to_string);
                        (
                            None,
                            format!("cannot reach the API server {url} of context {name}: {cause}"),
                        )
                    }
                }
            }
            Err(_) => {
                let seconds = CALL_TIMEOUT.as_secs();
                (
                    Some(TIMED_OUT),
                    format!(
                        "the API server {url} of context {name} did not answer within {seconds} s to `{purpose}`"
                    ),
                )
            }
        };
        Err(ApiError { code, text })
    }
}

/// Reads the kubeconfig as kubectl does, which skips the files in `KUBECONFIG` that do not exist.
fn read(target: &Target) -> Result<Kubeconfig> {
    let from = |path: &PathBuf| {
        Kubeconfig::read_from(path).map_err(|error| match error {
            KubeconfigError::ReadConfig(cause, _) => {
                anyhow!("cannot read the kubeconfig {}: {cause}", path.display())
            }
            // The parser's message quotes lines of the file, which may hold credentials.
            _ => anyhow!(
                "{} is not a valid kubeconfig; `kubectl config view` says why",
                path.display()
            ),
        })
    };
    if let Some(path) = &target.kubeconfig {
        return from(path);
    }
    let Some(list) = std::env::var_os("KUBECONFIG").filter(|list| !list.is_empty()) else {
        let path = std::env::home_dir().map(|home| home.join(".kube/config"));
        return from(&path.filter(|path| path.exists()).ok_or(NoKubeconfig)?);
    };
    let paths: Vec<PathBuf> = std::env::split_paths(&list)
        .filter(|path| path.exists())
        .collect();
    if paths.is_empty() {
        bail!(
            "there is no kubeconfig at {}, which KUBECONFIG names",
            list.display()
        );
    }
    paths
        .iter()
        .try_fold(Kubeconfig::default(), |merged, path| {
            Ok(merged.merge(from(path)?)?)
        })
}

/// Leaves out the standard output of an exec plugin, which may hold a token.
fn credentials_failure(error: &AuthError) -> String {
    match error {
        AuthError::AuthExecRun { cmd, out } => {
            // Empty for interactive plugins, which write to the terminal.
            let said = String::from_utf8_lossy(&out.stderr);
            let separator = if said.trim().is_empty() { "" } else { ": " };
            format!(
                "its exec plugin {cmd} failed ({}){separator}{}. Log in again, or correct the kubeconfig",
                out.status,
                said.trim()
            )
        }
        AuthError::AuthExecParse(_) | AuthError::ExecPluginFailed => {
            "its exec plugin printed no valid ExecCredential".to_owned()
        }
        other => format!("cannot get its credentials: {}", said_once(other)),
    }
}
