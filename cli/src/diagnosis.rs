//! Calls the `Diagnosis` service of agents, through the server's tunnel.

use std::io;
use std::sync::Arc;

use anyhow::{Error, Result, anyhow, bail, ensure};
use clustermesh_api::names::hubble_server_name;
use clustermesh_client::{Client, ClientConfig, ClientError, Opening, Route, Transport};
use clustermesh_node_core::diagnosis::{Backends, Dial, Dialled, Resolve, Resolved, ServiceUse};
use clustermesh_rpc::v1::DiagnosisMessage;
use clustermesh_rpc::v1::diagnosis_client::DiagnosisClient;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::DuplexStream;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::connect::Way;
use crate::global::GlobalArgs;

/// The way to a cluster's agents.
#[derive(Clone)]
pub struct Agents {
    config: ClientConfig,
    cluster: String,
    /// Only one of them has a node's session.
    replicas: Vec<Client>,
}

/// A connection to one agent.
pub struct Agent(DiagnosisClient<Channel>);

/// Gives a client the stream that is open already.
#[derive(Debug)]
struct Opened(Mutex<Option<DuplexStream>>);

impl Route for Opened {
    fn open<'a>(&'a self, _: &'a str, _: u16) -> Opening<'a> {
        Box::pin(async move {
            let stream = self.0.lock().await.take();
            let stream: Box<dyn Transport> =
                Box::new(stream.ok_or_else(|| io::Error::other("the agent has hung up"))?);
            Ok(stream)
        })
    }
}

impl Agents {
    pub async fn of(global: &GlobalArgs, server: &Client, cluster: &str) -> Result<Self> {
        let way = Way::of(global).await?;
        ensure!(
            way.config.tls.is_some(),
            "agents want a certificate: give --ca, --cert and --key"
        );
        if let Some(access) = &way.access {
            // `ui` may outlive its certificate on one connection to the server.
            access.renew().await?;
        }
        // An etcd user may lack the right to these.
        let (store, members) = tokio::join!(server.store_status(), server.known_members());
        let connected = store
            .ok()
            .and_then(|store| store.header)
            .map(|header| header.member_id);
        let mut replicas = vec![server.clone()];
        for member in members.unwrap_or_default() {
            if Some(member.id) != connected {
                let mut way = way.clone();
                way.config.endpoints = member.client_ur_ls;
                replicas.extend(way.client().ok());
            }
        }
        Ok(Self {
            config: way.config,
            cluster: cluster.to_owned(),
            replicas,
        })
    }

    pub async fn connect(&self, node: &str) -> Result<Agent> {
        let route: Arc<dyn Route> = Arc::new(Opened(Mutex::new(Some(self.call_back(node).await?))));
        let config = ClientConfig {
            // The route dials nothing, so this appears only in errors.
            endpoints: vec!["https://agent:443".to_owned()],
            server_name: Some(hubble_server_name(&self.cluster, node)),
            ..self.config.clone()
        };
        let client = Client::connect_through(&config, Some(route)).await;
        let client = client.map_err(|error| anyhow!("TLS with the agent fails: {error}"))?;
        Ok(Agent(DiagnosisClient::new(client.channel())))
    }

    async fn call_back(&self, node: &str) -> Result<DuplexStream> {
        let mut asking = JoinSet::new();
        for replica in &self.replicas {
            let (replica, node) = (replica.clone(), node.to_owned());
            asking.spawn(async move { replica.call_back(&node).await });
        }
        let mut reason = anyhow!("the agent is not connected to a server");
        while let Some(opened) = asking.join_next().await {
            let error = match opened? {
                Ok(stream) => return Ok(stream),
                Err(error) => error,
            };
            match (error.code(), error) {
                (Some(Code::NotFound), _) => {}
                (
                    Some(Code::FailedPrecondition | Code::DeadlineExceeded),
                    ClientError::Status { status, .. },
                ) => {
                    bail!("{}", status.message())
                }
                (_, error) => {
                    reason = anyhow!("no replica that answers reaches the agent ({error})")
                }
            }
        }
        Err(reason)
    }
}

fn encode(question: &impl Serialize) -> Result<DiagnosisMessage> {
    Ok(DiagnosisMessage {
        json: serde_json::to_vec(question)?.into(),
    })
}

fn decode<T: DeserializeOwned>(answer: Result<Response<DiagnosisMessage>, Status>) -> Result<T> {
    Ok(serde_json::from_slice(&answer?.get_ref().json)?)
}

/// Whether an agent has refused the caller's role.
pub fn is_denied(error: &Error) -> bool {
    error
        .downcast_ref::<Status>()
        .is_some_and(|status| status.code() == Code::PermissionDenied)
}

impl Agent {
    pub async fn backends(&mut self, question: &Backends) -> Result<Option<ServiceUse>> {
        let question = encode(question)?;
        decode(self.0.backends(question).await)
    }

    pub async fn resolve(&mut self, question: &Resolve) -> Result<Resolved> {
        decode(self.0.resolve(encode(question)?).await)
    }

    pub async fn dial(&mut self, question: &Dial) -> Result<Dialled> {
        decode(self.0.dial(encode(question)?).await)
    }
}
