//! A mock server's state, requests and replies.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use clustermesh_cloud::Provider;
use http::HeaderMap;
use ipnetwork::IpNetwork;
use serde_json::Value;

use crate::Fault;
use crate::network::Network;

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
}
