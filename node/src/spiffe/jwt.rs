//! JWT SVIDs: follows their bundles, and requests tokens when a workload asks.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clustermesh_client::Client;
use clustermesh_node_core::spiffe::jwt::{
    Jwt, NAMESPACE_REQUESTS_PER_MINUTE_MAX, REQUESTS_PER_MINUTE_MAX, Tokens,
};
use clustermesh_node_core::spiffe::{Bundles, Cache, Holder, by_domain};
use clustermesh_process::clock::unix_ms;
use clustermesh_rpc::v1::SignJwtRequest;
use prost_types::value::Kind;
use prost_types::{ListValue, Struct};
use serde_json::{Map, Value};
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::metrics::SpiffeMetrics;
use crate::contract::inputs::Input;
use crate::contract::node::Node;

/// A call waits so long for the server if an older token could answer it, and otherwise for the longer time.
const SHORT_WAIT: Duration = Duration::from_secs(1);
const LONG_WAIT: Duration = Duration::from_secs(10);

/// Follows the JWT bundles once the records are listed.
pub(super) async fn follow(node: Node, cache: watch::Sender<Cache>, mut input: Input) {
    loop {
        let pass = input.begin();
        let bundles = node.reconciler.read(|model| {
            if model.spiffe_bundles().contains_key(&*node.config.cluster) {
                by_domain(model.jwt_bundles(), &model.trust_domains())
            } else {
                Bundles::new()
            }
        });
        if let Some(bundles) = bundles {
            cache.send_if_modified(|cache| cache.set_jwt_bundles(bundles));
            input.finish(pass);
        }
        input.changed().await;
    }
}

/// The metric's label, and the answer.
pub(super) type Refusal = (&'static str, Status);

/// The source of tokens; clones share those that are kept.
#[derive(Clone)]
pub(super) struct Jwts {
    client: Client,
    connected: watch::Receiver<bool>,
    tokens: Arc<Mutex<Tokens>>,
    metrics: SpiffeMetrics,
}

impl Jwts {
    pub(super) fn new(node: &Node, client: Client, metrics: SpiffeMetrics) -> Self {
        Self {
            client,
            connected: node.signals.connected.subscribe(),
            tokens: Arc::default(),
            metrics,
        }
    }

    fn tokens(&self) -> MutexGuard<'_, Tokens> {
        self.tokens.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a fresh token. If the server gives none, an older one serves until it expires.
    pub(super) async fn fetch(
        &self,
        cache: &watch::Receiver<Cache>,
        holder: &Holder,
        audiences: Vec<String>,
    ) -> Result<Jwt, Refusal> {
        let now_ms = unix_ms();
        let kept = {
            let mut tokens = self.tokens();
            tokens.prune(&cache.borrow());
            tokens.get(holder, &audiences, now_ms).cloned()
        };
        let wait = match kept {
            Some(jwt) if jwt.is_fresh(now_ms) => return Ok(jwt),
            Some(_) => SHORT_WAIT,
            None => LONG_WAIT,
        };
        match self.request(holder, &audiences, wait).await {
            Ok(jwt) => {
                self.tokens().insert(holder, audiences, jwt.clone());
                Ok(jwt)
            }
            Err(refusal) if refusal.1.code() == Code::PermissionDenied => {
                self.tokens().withdraw(holder);
                Err(refusal)
            }
            Err(refusal) => {
                let tokens = self.tokens();
                tokens
                    .get(holder, &audiences, unix_ms())
                    .cloned()
                    .ok_or(refusal)
            }
        }
    }

    async fn request(
        &self,
        holder: &Holder,
        audiences: &[String],
        wait: Duration,
    ) -> Result<Jwt, Refusal> {
        let unavailable = |text: &str| ("no-svid", Status::unavailable(text));
        // Without a session, requests would only delay the agent's attempts to connect.
        if !*self.connected.borrow() {
            return Err(unavailable(
                "the agent is not connected to the server, and has no token for these audiences",
            ));
        }
        let asked_ms = unix_ms();
        if !self.tokens().admit(holder, asked_ms) {
            let text = format!(
                "too many new tokens in this minute: a workload gets {REQUESTS_PER_MINUTE_MAX}, and its namespace {NAMESPACE_REQUESTS_PER_MINUTE_MAX} on each node"
            );
            return Err(("jwt-rate", Status::resource_exhausted(text)));
        }
        let asked = SignJwtRequest {
            namespace: holder.namespace.clone(),
            name: holder.name.clone(),
            pod_uid: holder.pod_uid.clone(),
            audiences: audiences.to_vec(),
        };
        let refusal = match timeout(wait, self.client.sign_jwt(asked)).await {
            Ok(Ok(signed)) => {
                // A token's times are whole seconds.
                let life_ms = u64::from(signed.life_seconds.saturating_sub(1)) * 1_000;
                return Ok(Jwt {
                    id: signed.spiffe_id,
                    token: signed.token,
                    asked_ms,
                    expires_ms: asked_ms + life_ms,
                });
            }
            Ok(Err(error)) if error.code() == Some(Code::PermissionDenied) => {
                ("no-svid", Status::permission_denied(error.to_string()))
            }
            Ok(Err(error)) => unavailable(&error.to_string()),
            Err(_) => unavailable("the server has not answered in time"),
        };
        self.metrics.request_failures.inc();
        Err(refusal)
    }
}

/// Converts claims. The JSON parser has limited their depth.
pub(super) fn to_struct(members: Map<String, Value>) -> Struct {
    let fields = members
        .into_iter()
        .map(|(name, value)| (name, to_value(value)));
    Struct {
        fields: fields.collect(),
    }
}

fn to_value(value: Value) -> prost_types::Value {
    let kind = match value {
        Value::Null => Kind::NullValue(0),
        Value::Bool(value) => Kind::BoolValue(value),
        Value::Number(number) => Kind::NumberValue(number.as_f64().unwrap_or_default()),
        Value::String(text) => Kind::StringValue(text),
        Value::Array(all) => Kind::ListValue(ListValue {
            values: all.into_iter().map(to_value).collect(),
        }),
        Value::Object(members) => Kind::StructValue(to_struct(members)),
    };
    prost_types::Value { kind: Some(kind) }
}
