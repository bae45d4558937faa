//! How `clustermesh` reaches the server from a machine that has only a kubeconfig.
//!
//! The user asks the API server for a token of the operator's service account, or else of the responder's or the reader's. RBAC decides.
//! The server exchanges that token for a short-lived certificate, whose key stays in this process. All connections
//! are port-forwards: an operator's to the server's pods, and those of the other roles to the access pods. The server tunnels them to
//! agents, so a user needs no access to their pods.

mod exec;
mod forward;
mod hop;
mod installation;
mod kubeconfig;
mod pods;
mod private_file;
#[cfg(test)]
mod tests;
mod user;

use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Error, Result, bail};
use clustermesh_client::enrolment::{EnrolError, Enrolling, enrol_over, new_key};
use clustermesh_client::{Client, ClientConfig, Opening, Route, Transport};
use clustermesh_process::{KnownAuthority, TlsPaths};
use clustermesh_rpc::v1::EnrolResponse;
use clustermesh_rpc::v1::enrol_request::Proof;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use k8s_openapi::api::authentication::v1::{TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::{ConfigMap, ServiceAccount};
use kube::api::PostParams;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use crate::cluster::{AUDIENCE, CA, CERTIFICATE, OPERATOR, READER, RESPONDER, SERVER};
pub(crate) use exec::AGENT_CONTAINER;
pub use exec::{Ended, Pods};
pub use hop::{HopArgs, serve_hop};
pub(crate) use installation::USUAL_NAMESPACE;
pub use installation::{Installation, NotInstalled, NotReady, wait_until_ready};
pub(crate) use kubeconfig::{ApiError, Context};
pub use kubeconfig::{NoKubeconfig, Target};
use pods::ServerPod;

/// A name in every server's certificate.
const SERVER_NAME: &str = "localhost";
/// The shortest life that Kubernetes gives a token.
const TOKEN_SECONDS: i64 = 600;
/// Time limit for one replica to issue a certificate, port-forward included.
const ENROL_TIMEOUT: Duration = Duration::from_secs(15);
/// The next replica is asked after this pause. Kubernetes calls a pod ready for a while after its node has died.
const NEXT_REPLICA_PAUSE: Duration = Duration::from_millis(500);

/// A user's certificate for a cluster, and the way to its server.
pub struct Access {
    issuer: Issuer,
    port: u16,
    /// The server's pods, beginning with the one that has answered.
    pods: Vec<String>,
    /// Why the user is no operator.
    refusal: Option<String>,
    /// By the wall clock, which goes on while a laptop sleeps.
    renewal: Mutex<SystemTime>,
}

/// Everything that it takes to get the next certificate.
struct Issuer {
    installation: Installation,
    /// The service account whose tokens the user gets.
    account: &'static str,
    /// The audience of the user's tokens that names the user.
    user: Option<String>,
    port: u16,
    key: String,
    files: TlsPaths,
    /// Keeps `files` in existence.
    _holders: [private_file::Holder; 3],
}

impl fmt::Debug for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Access")
            .field("pods", &self.pods)
            .finish_non_exhaustive()
    }
}

impl Access {
    /// Gets a certificate with the highest role that the user may have.
    ///
    /// # Errors
    /// The user lacks a permission, the chart's ConfigMap is incomplete, or the server is [`NotReady`].
    pub async fn open(installation: Installation) -> Result<Self> {
        let (Some(port), Some(enrolment_port)) = (
            installation.port("port"),
            installation.port("enrolmentPort"),
        ) else {
            bail!(
                "{installation} names no ports in its ConfigMap, so it cannot be reached with a kubeconfig. Apply its chart again, or run \
                 `kubectl {} exec {SERVER}-0 -- clustermesh COMMAND`",
                installation.flags()
            );
        };
        let as_operator = async {
            let user = user::audience(&installation).await;
            (token(&installation, OPERATOR, user.as_deref()).await, user)
        };
        let (pods, ca, (operator, user)) = tokio::join!(
            installation.server_pods(),
            published_ca(&installation),
            as_operator
        );
        let (account, token, refusal) = match operator {
            Ok(token) => (OPERATOR, token, None),
            Err(error) if error.is_forbidden() => {
                match token(&installation, RESPONDER, user.as_deref()).await {
                    Ok(token) => (RESPONDER, token, Some(error.to_string())),
                    Err(_) => (
                        READER,
                        token(&installation, READER, user.as_deref()).await?,
                        Some(error.to_string()),
                    ),
                }
            }
            Err(error) => return Err(error.into()),
        };
        let (pods, ca) = (pods?, ca?);
        let Some(ca) = ca else {
            return Err(installation.not_ready(&pods::describe(&pods)).into());
        };
        let issuer = Issuer::new(installation, account, user, enrolment_port, &ca)?;
        let (first, renewal) = issuer.enrol(&pods, &token).await?;
        let mut pods: Vec<String> = pods.into_iter().map(|pod| pod.name).collect();
        pods.sort_by_key(|pod| *pod != first);
        Ok(Self {
            issuer,
            port,
            pods,
            refusal,
            renewal: Mutex::new(renewal),
        })
    }

    /// Settings for a client that has this access as its [`Route`]. The endpoints' hosts are pods.
    #[must_use]
    pub fn config(&self) -> ClientConfig {
        let url = |pod| format!("https://{pod}:{}", self.port);
        ClientConfig {
            endpoints: self.pods.iter().map(url).collect(),
            tls: Some((&self.issuer.files).into()),
            server_name: Some(SERVER_NAME.to_owned()),
        }
    }

    /// The route to the agent of `node`, through `server`.
    #[must_use]
    pub fn to_agent(self: &Arc<Self>, server: &Client, node: &str) -> Arc<dyn Route> {
        Arc::new(ToAgent {
            access: Arc::clone(self),
            server: server.clone(),
            node: node.to_owned(),
        })
    }

    /// The cluster.
    #[must_use]
    pub fn installation(&self) -> &Installation {
        &self.issuer.installation
    }

    /// Whether the user may evacuate and drill, but is no operator.
    #[must_use]
    pub fn is_responder(&self) -> bool {
        self.issuer.account == RESPONDER
    }

    /// The permission that the user lacks for changes. `None` for an operator.
    #[must_use]
    pub fn missing_permission(&self) -> Option<&str> {
        self.refusal.as_deref()
    }

    /// Replaces a certificate whose life is half over. Clients read the file again for their next connection.
    ///
    /// # Errors
    /// Kubernetes or the server issues no new one.
    pub async fn renew(&self) -> Result<()> {
        let mut renewal = self.renewal.lock().await;
        if SystemTime::now() >= *renewal {
            let installation = self.installation();
            let (pods, token) = tokio::try_join!(
                installation.server_pods(),
                token(
                    installation,
                    self.issuer.account,
                    self.issuer.user.as_deref()
                )
            )?;
            *renewal = self.issuer.enrol(&pods, &token).await?.1;
        }
        Ok(())
    }

    /// `host` is a pod's name, or its address as the store's member list has it.
    async fn forward(&self, host: &str, port: u16) -> Result<Box<dyn Transport>> {
        self.renew().await?;
        let pod = match host.parse() {
            Ok(address) => {
                let mut pods = self.installation().server_pods().await?.into_iter();
                let pod = pods.find(|pod| pod.addresses.contains(&address));
                pod.with_context(|| format!("no pod of the server runs at {host}"))?
                    .name
            }
            Err(_) => host.to_owned(),
        };
        self.issuer
            .reach(&pod, port)
            .await
            .map_err(|failure| match failure {
                Failure::Final(error) => error,
                Failure::OfReplica(reason) => Error::msg(reason),
            })
    }
}

impl Route for Access {
    fn open<'a>(&'a self, host: &'a str, port: u16) -> Opening<'a> {
        Box::pin(async move { self.forward(host, port).await.map_err(io_error) })
    }
}

#[derive(Debug)]
struct ToAgent {
    access: Arc<Access>,
    server: Client,
    node: String,
}

impl Route for ToAgent {
    fn open<'a>(&'a self, _: &'a str, _: u16) -> Opening<'a> {
        Box::pin(async move {
            self.access.renew().await.map_err(io_error)?;
            let tunnel = self.server.tunnel(&self.node).await;
            let tunnel: Box<dyn Transport> = Box::new(tunnel.map_err(io::Error::other)?);
            Ok(tunnel)
        })
    }
}

fn io_error(error: Error) -> io::Error {
    io::Error::other(format!("{error:#}"))
}

impl Issuer {
    fn new(
        installation: Installation,
        account: &'static str,
        user: Option<String>,
        port: u16,
        ca: &str,
    ) -> Result<Self> {
        let key = new_key()?;
        let (ca_holder, ca_path) = private_file::create(ca)?;
        let (cert_holder, cert_path) = private_file::create("")?;
        let (key_holder, key_path) = private_file::create(&key)?;
        Ok(Self {
            installation,
            account,
            user,
            port,
            key,
            files: TlsPaths {
                ca: ca_path,
                cert: cert_path,
                key: key_path,
            },
            _holders: [ca_holder, cert_holder, key_holder],
        })
    }

    /// Gets a certificate. Returns the pod that has issued it, and when to renew it.
    async fn enrol(&self, pods: &[ServerPod], token: &str) -> Result<(String, SystemTime)> {
        let asked = first_answer(&self.installation, pods, |pod| self.ask(pod, token));
        let (pod, answer) = asked.await?;
        std::fs::write(&self.files.ca, &answer.ca)?;
        std::fs::write(&self.files.cert, &answer.certificate)?;
        // Both times are the server's, so this machine's clock may be wrong.
        let life_ms = answer.expires_unix_ms.saturating_sub(answer.now_unix_ms);
        let half = Duration::from_millis(u64::try_from(life_ms / 2).unwrap_or(0));
        Ok((pod, SystemTime::now() + half))
    }

    /// An operator needs no access pod, and so reaches the server while the pods' network is broken.
    async fn reach(&self, pod: &str, port: u16) -> Result<Box<dyn Transport>, Failure> {
        if self.account != OPERATOR {
            return self.installation.hop(pod, port).await;
        }
        let stream = self.installation.forward(pod, port).await;
        stream.map_err(|error| match error.is_refusal() {
            true => Failure::Final(error.into()),
            false => Failure::OfReplica(error.to_string()),
        })
    }

    async fn ask(&self, pod: String, token: &str) -> Result<EnrolResponse, Failure> {
        let stream = self.reach(&pod, self.port).await?;
        let asking = Enrolling {
            url: format!("port {}", self.port),
            authority: KnownAuthority::Pem((&self.files.ca).into()),
            // The request needs a name, but the certificate gets that in the token.
            node: "cli".to_owned(),
            proof: Proof::ServiceAccountToken(token.to_owned()),
        };
        let answer = enrol_over(stream, SERVER_NAME, &asking, &self.key).await;
        answer.map_err(|error| match error {
            EnrolError::Call(call)
                if call.is_denied() && call.to_string().contains(" is revoked") =>
            {
                Failure::Final(call.into())
            }
            EnrolError::Call(call) if call.is_denied() => Failure::OfReplica(format!(
                "it gives users no certificates, so its image may be older than the chart ({call})"
            )),
            other => Failure::OfReplica(other.to_string()),
        })
    }
}

/// Why a replica cannot be reached, or has issued no certificate.
enum Failure {
    /// Another replica may, or this one later.
    OfReplica(String),
    /// The user lacks a permission.
    Final(Error),
}

/// Asks the running pods, ready ones first, each a little after the one before. Returns the first answer with its pod.
async fn first_answer<T, F>(
    installation: &Installation,
    pods: &[ServerPod],
    ask: impl Fn(String) -> F,
) -> Result<(String, T)>
where
    F: Future<Output = Result<T, Failure>>,
{
    let (mut running, stopped): (Vec<_>, Vec<_>) =
        pods.iter().cloned().partition(|pod| pod.is_running);
    if running.is_empty() {
        return Err(installation.not_ready(&pods::describe(pods)).into());
    }
    // A replica without a quorum is not ready, but it still answers `status`.
    running.sort_by_key(|pod| !pod.is_ready);
    let mut asking = FuturesUnordered::new();
    for (place, pod) in (0..).zip(running) {
        let answer = ask(pod.name.clone());
        asking.push(async move {
            sleep(NEXT_REPLICA_PAUSE.saturating_mul(place)).await;
            (pod, timeout(ENROL_TIMEOUT, answer).await)
        });
    }
    let mut reasons: Vec<String> = stopped.iter().map(ToString::to_string).collect();
    while let Some((pod, answer)) = asking.next().await {
        match answer {
            Ok(Ok(answer)) => return Ok((pod.name, answer)),
            Ok(Err(Failure::Final(error))) => return Err(error),
            Ok(Err(Failure::OfReplica(reason))) => reasons.push(pod.explain(&reason)),
            Err(_) => reasons
                .push(pod.explain(&format!("no answer within {} s", ENROL_TIMEOUT.as_secs()))),
        }
    }
    reasons.sort();
    Err(installation.not_ready(&reasons.join("; ")).into())
}

/// A token that only the server's enrolment service accepts.
async fn token(
    installation: &Installation,
    account: &'static str,
    user: Option<&str>,
) -> Result<String, ApiError> {
    let request = TokenRequest {
        spec: TokenRequestSpec {
            audiences: [AUDIENCE]
                .into_iter()
                .chain(user)
                .map(str::to_owned)
                .collect(),
            expiration_seconds: Some(TOKEN_SECONDS),
            ..TokenRequestSpec::default()
        },
        ..TokenRequest::default()
    };
    let (accounts, params) = (installation.api::<ServiceAccount>(), PostParams::default());
    let made = accounts.create_token_request(account, &params, &request);
    // Each account has the name of the ClusterRole that grants its tokens.
    let made = installation.call("create serviceaccounts/token", account, Some(account), made);
    Ok(made
        .await?
        .status
        .map(|status| status.token)
        .unwrap_or_default())
}

async fn published_ca(installation: &Installation) -> Result<Option<String>, ApiError> {
    let maps = installation.api::<ConfigMap>();
    let map = installation.call("get configmaps", CA, Some(READER), maps.get_opt(CA));
    Ok(map.await?.and_then(|map| map.data?.remove(CERTIFICATE)))
}
