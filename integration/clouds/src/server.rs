//! HTTP for all mocks, and the faults that they have in common.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, TcpListener};
use std::sync::Arc;
use std::thread::JoinHandle;

use bytes::Bytes;
use clustermesh_cloud::Provider;
use http::{HeaderMap, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use ipnetwork::IpNetwork;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::oneshot;

use crate::network::{Network, single};
use crate::{Fault, aws, azure, gcp, identity};

/// Items on a page.
const PAGE: usize = 2;
/// How many calls miss a change with [`Fault::Lagging`].
const LAG_CALLS: usize = 2;

pub struct State {
    pub provider: Provider,
    pub url: String,
    /// The base of links in answers.
    pub links: String,
    pub network: Network,
    /// The network that listings show instead, and for how many more calls.
    pub stale: Option<(Network, usize)>,
    /// The network before the last change.
    pub previous: Network,
    pub faults: BTreeSet<Fault>,
    pub interference: Option<(String, Ipv4Addr)>,
    pub late_route: Option<IpNetwork>,
    /// Only credentials of this generation are valid.
    pub generation: u32,
    pub logins: Vec<String>,
    pub requests: Vec<String>,
    pub changes: usize,
    pub conflicts: usize,
    /// The error of each operation, or null.
    pub operations: Vec<Value>,
    /// EC2's client tokens, each with its request and answer.
    pub client_tokens: BTreeMap<String, (String, String)>,
}

pub struct Request {
    pub method: String,
    pub path: String,
    /// Those of the query, and of a form.
    pub parameters: BTreeMap<String, String>,
    pub headers: HeaderMap,
    pub body: String,
}

impl Request {
    pub fn header(&self, name: &str) -> &str {
        self.headers
            .get(name)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
    }

    pub fn get(&self, name: &str) -> &str {
        self.parameters.get(name).map_or("", String::as_str)
    }

    pub fn json(&self) -> Value {
        let is_json = self.header("content-type") == "application/json";
        serde_json::from_str(&self.body)
            .ok()
            .filter(|_| is_json)
            .unwrap_or_default()
    }
}

pub struct Reply {
    pub status: u16,
    pub headers: Vec<(&'static str, String)>,
    pub body: String,
}

impl Reply {
    pub fn new(status: u16, body: impl ToString) -> Self {
        Self {
            status,
            headers: Vec::new(),
            body: body.to_string(),
        }
    }

    pub fn header(mut self, name: &'static str, value: impl ToString) -> Self {
        self.headers.push((name, value.to_string()));
        self
    }
}

/// Refusals that each provider words in its own way.
#[derive(Clone, Copy)]
pub enum Refusal {
    Unauthenticated,
    Throttled,
    Down,
    Denied,
}

/// The page that `token` names, and the token of the next.
pub fn page<T>(mut items: Vec<T>, token: &str) -> (Vec<T>, Option<String>) {
    let start = token
        .strip_prefix("page+/=")
        .map_or(0, |start| start.parse().unwrap());
    assert!(
        start > 0 || token.is_empty(),
        "a page's token came back as {token}"
    );
    let next = (start + PAGE < items.len()).then(|| format!("page+/={}", start + PAGE));
    items.truncate(start + PAGE);
    (items.into_iter().skip(start).collect(), next)
}

impl State {
    pub fn new(provider: Provider, url: String) -> Self {
        Self {
            provider,
            links: url.clone(),
            url,
            network: Network::default(),
            stale: None,
            previous: Network::default(),
            faults: BTreeSet::new(),
            interference: None,
            late_route: None,
            generation: 1,
            logins: Vec::new(),
            requests: Vec::new(),
            changes: 0,
            conflicts: 0,
            operations: Vec::new(),
            client_tokens: BTreeMap::new(),
        }
    }

    pub fn has(&self, fault: Fault) -> bool {
        self.faults.contains(&fault)
    }

    /// The network as listings show it.
    pub fn listed(&self) -> &Network {
        self.stale
            .as_ref()
            .map_or(&self.network, |(network, _)| network)
    }

    /// The network, to change it. A call has passed all its checks by now.
    pub fn change(&mut self) -> &mut Network {
        self.changes += 1;
        self.previous = self.network.clone();
        if self.has(Fault::Lagging) {
            self.stale = Some((self.listed().clone(), LAG_CALLS + 1));
        }
        &mut self.network
    }

    fn answer(&mut self, request: &Request) -> Reply {
        if let Some(reply) = identity::answer(self, request) {
            return reply;
        }
        self.requests
            .push(format!("{} {}", request.method, request.path));
        let refuse = match self.provider {
            Provider::Aws => aws::refuse,
            Provider::Gcp => gcp::refuse,
            Provider::Azure => azure::refuse,
        };
        let is_change = request.method != "GET" && !request.get("Action").starts_with("Describe");
        let refusals = [
            (self.has(Fault::Down), Refusal::Down),
            (
                self.has(Fault::Revoked) || !identity::is_authentic(self, request),
                Refusal::Unauthenticated,
            ),
            (self.has(Fault::Throttled), Refusal::Throttled),
            (
                self.has(Fault::ChangesThrottled) && is_change,
                Refusal::Throttled,
            ),
            (self.has(Fault::Denied) && is_change, Refusal::Denied),
        ];
        if let Some((_, refusal)) = refusals.into_iter().find(|(applies, _)| *applies) {
            return refuse(refusal, request);
        }
        if let Some((machine, address)) = self.interference.take_if(|_| is_change) {
            let number = self.network.primary(&machine).unwrap().number;
            self.network.nic_mut(number).held.push(single(address));
        }
        let is_of_last_table = is_change && request.path.contains("/two");
        if let Some(prefix) = self.late_route.take_if(|_| is_of_last_table) {
            self.network.add_foreign_route("two", prefix);
        }
        let changes = self.changes;
        let (Ok(reply) | Err(reply)) = match self.provider {
            Provider::Aws => aws::answer(self, request),
            Provider::Gcp => gcp::answer(self, request),
            Provider::Azure => azure::answer(self, request),
        };
        self.stale.take_if(|(_, calls)| {
            *calls -= 1;
            *calls == 0
        });
        if self.has(Fault::AnswersLost) && self.changes > changes {
            return refuse(Refusal::Down, request);
        }
        reply
    }
}

pub struct Server {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Server {
    pub fn start(listener: TcpListener, state: Arc<Mutex<State>>) -> std::io::Result<Self> {
        listener.set_nonblocking(true)?;
        let (stop, stopped) = oneshot::channel();
        let thread = std::thread::Builder::new()
            .name("cloud-mock".into())
            .spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build()
                    .unwrap();
                runtime.spawn(async move {
                    let listener = tokio::net::TcpListener::from_std(listener).unwrap();
                    while let Ok((stream, _)) = listener.accept().await {
                        let state = Arc::clone(&state);
                        let service = service_fn(move |request| serve(Arc::clone(&state), request));
                        tokio::spawn(
                            http1::Builder::new().serve_connection(TokioIo::new(stream), service),
                        );
                    }
                });
                runtime.block_on(stopped).ok();
            })?;
        Ok(Self {
            stop: Some(stop),
            thread: Some(thread),
        })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop.take();
        self.thread.take().map(JoinHandle::join);
    }
}

async fn serve(
    state: Arc<Mutex<State>>,
    request: http::Request<Incoming>,
) -> Result<Response<Full<Bytes>>, hyper::Error> {
    let (head, body) = request.into_parts();
    let body = body.collect().await?.to_bytes();
    let mut parameters: BTreeMap<_, _> =
        form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes())
            .into_owned()
            .collect();
    if head
        .headers
        .get("content-type")
        .is_some_and(|value| value == "application/x-www-form-urlencoded")
    {
        parameters.extend(form_urlencoded::parse(&body).into_owned());
    }
    let request = Request {
        method: head.method.to_string(),
        path: head.uri.path().into(),
        parameters,
        headers: head.headers,
        body: String::from_utf8_lossy(&body).into(),
    };
    let reply = state.lock().answer(&request);
    let response = reply
        .headers
        .into_iter()
        .fold(Response::builder(), |response, (name, value)| {
            response.header(name, value)
        });
    Ok(response
        .status(reply.status)
        .body(reply.body.into())
        .unwrap())
}
