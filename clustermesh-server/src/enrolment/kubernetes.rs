//! Proofs of pods: the API server says whose a service-account token is, and on which node its pod runs (TokenReview).

use std::collections::BTreeMap;
use std::time::Duration;

use clustermesh_ca::Profile;
use clustermesh_jwt::Token;
use http::Uri;
use serde::Deserialize;
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::https::{self, Posted};
use crate::config::KubernetesSection;

const REVIEWS_PATH: &str = "/apis/authentication.k8s.io/v1/tokenreviews";
/// The API server notes here on which node the token's pod runs.
const NODE_NAME: &str = "authentication.kubernetes.io/node-name";
/// The same for the pod's own name.
const POD_NAME: &str = "authentication.kubernetes.io/pod-name";
/// Reviews at once. Anybody may cause one, and the API server must not be flooded.
const REVIEWS_MAX: usize = 16;
/// Time that a caller waits for its turn. The limits of the port say how many can.
const TURN_TIMEOUT: Duration = Duration::from_secs(15);
/// A user's certificate stays valid for this long after RBAC has taken the permission away.
const USER_LIFE_MAX: Duration = Duration::from_secs(3_600);

/// The bound of a certificate's `UID`.
const USER_LETTERS_MAX: usize = 253;

/// Why a pod gets no certificate.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("the API server cannot be asked whose the token is: {0}; try again")]
    NoAnswer(String),
    #[error(
        "Kubernetes does not know this token, or it is not for the audience {0}; use the projected token of the chart's pods"
    )]
    UnknownToken(String),
    #[error("{found} asks; only pods of {expected} get certificates of nodes")]
    Stranger { found: String, expected: String },
    #[error(
        "the token is not bound to a node; Kubernetes 1.32 or newer notes the node of each pod's token"
    )]
    Unbound,
    #[error("the token's pod runs on node {found}, so it gets no certificate for {wanted}")]
    OtherNode { found: String, wanted: String },
    #[error("the token is not bound to the pod {0}; a connector joins under its pod's name")]
    OtherPod(String),
    #[error(
        "user {0} is revoked; another operator can run `clustermesh ca revoke user --undo` with that name"
    )]
    RevokedUser(String),
}

/// The rights of a pod.
#[derive(Debug)]
pub enum Granted {
    /// A certificate of this kind and life.
    Certificate(Profile, Duration),
    /// The same for a person, under the name that the API server has authenticated.
    User(Profile, Duration, String),
    /// It joins as a machine of this namespace.
    Connector(String),
}

/// The parts of a TokenReview that count.
#[derive(Debug, Deserialize)]
struct Review {
    status: Reviewed,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Reviewed {
    authenticated: bool,
    audiences: Vec<String>,
    user: User,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct User {
    username: String,
    extra: BTreeMap<String, Vec<String>>,
}

/// The Kubernetes cluster of this server.
#[derive(Debug)]
pub struct Kubernetes {
    settings: KubernetesSection,
    url: Uri,
    turns: Semaphore,
}

impl Kubernetes {
    pub fn new(settings: KubernetesSection) -> Result<Self, http::uri::InvalidUri> {
        Ok(Self {
            url: format!("{}{REVIEWS_PATH}", settings.url.trim_end_matches('/')).parse()?,
            settings,
            turns: Semaphore::new(REVIEWS_MAX),
        })
    }

    /// Says which certificate the pod with this token gets, and for how long. An agent's pod must ask for its own `node`.
    pub async fn check(&self, token: &str, node: &str) -> Result<Granted, Refusal> {
        let reviewed = self
            .review(token)
            .await
            .map_err(|reason| Refusal::NoAnswer(format!("{}: {reason}", self.settings.url)))?;
        judge(&self.settings, reviewed, token, node)
    }

    async fn review(&self, token: &str) -> Result<Reviewed, String> {
        let turn = timeout(TURN_TIMEOUT, self.turns.acquire()).await;
        let _turn = turn.map_err(|_| "too many pods ask at once".to_owned())?;
        // The kubelet replaces it before it ends.
        let path = &self.settings.token_file;
        let own = tokio::fs::read_to_string(path).await;
        let own = own.map_err(|error| format!("{}: {error}", path.display()))?;
        let asked = json!({
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenReview",
            "spec": {"token": token, "audiences": [self.settings.audience]},
        });
        let posted = Posted {
            bearer: own.trim(),
            document: asked.to_string(),
        };
        // The API server is in the cluster, so the proxy for the internet is not used.
        let answer = https::ask(&self.url, &self.settings.ca, None, Some(posted)).await?;
        let review: Review = serde_json::from_slice(&answer).map_err(|error| error.to_string())?;
        Ok(review.status)
    }
}

/// The user who has asked for a reviewed token. The chart's admission policy lets nobody ask for the audience of another user.
fn user_of(settings: &KubernetesSection, token: &str) -> Option<String> {
    let (token, prefix) = (
        Token::read(token).ok()?,
        format!("{}/user/", settings.audience),
    );
    let name = token.audiences().find_map(|of| of.strip_prefix(&prefix))?;
    let letters = name.chars().filter(|letter| !letter.is_control());
    Some(letters.take(USER_LETTERS_MAX).collect())
}

fn judge(
    settings: &KubernetesSection,
    reviewed: Reviewed,
    token: &str,
    node: &str,
) -> Result<Granted, Refusal> {
    // An authenticator that knows no audiences takes tokens that are meant for the API server itself.
    if !reviewed.authenticated || !reviewed.audiences.contains(&settings.audience) {
        return Err(Refusal::UnknownToken(settings.audience.clone()));
    }
    let User { username, extra } = reviewed.user;
    let life = Duration::from_secs(settings.certificate_life_seconds.into());
    if settings.operator_account.as_ref() == Some(&username) {
        return Ok(Granted::Certificate(Profile::Operator, life));
    }
    for (account, profile) in [
        (&settings.cli_reader_account, Profile::Reader),
        (&settings.cli_responder_account, Profile::Responder),
        (&settings.cli_operator_account, Profile::Operator),
    ] {
        if account.as_ref() == Some(&username) {
            let name = user_of(settings, token).unwrap_or(username);
            return Ok(Granted::User(profile, life.min(USER_LIFE_MAX), name));
        }
    }
    if settings.connector_account.as_ref() == Some(&username) {
        // system:serviceaccount:NAMESPACE:NAME
        let namespace = username.split(':').nth(2).unwrap_or_default();
        return match extra.get(POD_NAME).map(Vec::as_slice) {
            Some([found]) if found == node => Ok(Granted::Connector(namespace.to_owned())),
            _ => Err(Refusal::OtherPod(node.to_owned())),
        };
    }
    if username != settings.node_account {
        return Err(Refusal::Stranger {
            found: username,
            expected: settings.node_account.clone(),
        });
    }
    match extra.get(NODE_NAME).map(Vec::as_slice) {
        Some([found]) if found == node => Ok(Granted::Certificate(Profile::Node, life)),
        Some([found]) => Err(Refusal::OtherNode {
            found: found.clone(),
            wanted: node.to_owned(),
        }),
        _ => Err(Refusal::Unbound),
    }
}
