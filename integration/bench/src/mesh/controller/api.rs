//! A mock API server that makes its objects up. It accepts every write, and has no custom kinds.
//!
//! For each Node there is an application with 30 Pods, a Service, its EndpointSlice and a NetworkPolicy.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use crate::mesh::records::Cluster;
use crate::mesh::site::Site;

pub(super) const PODS_PER_NODE: u32 = 30;
/// A larger cluster has larger namespaces, which is the harder case.
const NAMESPACES: u32 = 10;
const TIME: &str = "2026-01-01T00:00:00Z";

pub(super) struct Api {
    cluster: Cluster,
    server: Ipv4Addr,
    secret: Value,
    /// The number of Pods, which is also the resource version.
    pods: watch::Sender<u32>,
}

fn metadata(app: u32) -> Value {
    json!({"namespace": format!("team-{}", app % NAMESPACES), "name": format!("app-{app}")})
}

fn node(number: u32, address: Ipv4Addr) -> Value {
    json!({"metadata": {"name": format!("n{number}")}, "status": {"addresses": [{"type": "InternalIP", "address": address}]}})
}

impl Api {
    pub(super) fn new(site: &Site, server: Ipv4Addr) -> Self {
        let [certificate, key] =
            [&site.ca.certificate, &site.ca.key].map(|pem| BASE64_STANDARD.encode(pem));
        Self {
            cluster: site.own.clone(),
            server,
            secret: json!({"metadata": {}, "data": {"ca.crt": certificate, "ca.key": key}}),
            pods: watch::Sender::new(site.own.endpoints()),
        }
    }

    /// Returns the number of Pods.
    pub(super) fn add_pod(&self) -> u32 {
        self.pods.send_modify(|count| *count += 1);
        *self.pods.borrow()
    }

    fn address(&self, pod: u32) -> Ipv4Addr {
        self.cluster
            .pod(pod % self.cluster.nodes, pod / self.cluster.nodes)
    }

    fn pod(&self, number: u32) -> Value {
        let app = metadata(number / PODS_PER_NODE % self.cluster.nodes);
        let labels = json!({"app": app["name"], "pod-template-hash": "7d4b9c6f5d"});
        let fields = json!([{"manager": "kubelet", "time": TIME, "fieldsV1": {"f:status": {"f:phase": {}, "f:podIP": {}}}}]);
        let container = json!({"name": "app", "image": "shop/app:1", "ports": [{"name": "http", "containerPort": 8080}],
            "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}}, "readinessProbe": {"httpGet": {"port": 8080}}});
        json!({
            "metadata": {"namespace": app["namespace"], "name": format!("pod-{number}"), "uid": format!("{number:036}"),
                "resourceVersion": (number + 1).to_string(), "labels": labels, "managedFields": fields},
            "spec": {"nodeName": format!("n{}", number % self.cluster.nodes), "serviceAccountName": "default", "containers": [container]},
            "status": {"phase": "Running", "podIP": self.address(number),
                "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": TIME}]},
        })
    }

    fn object(&self, kind: &str, number: u32) -> Option<Value> {
        let mut metadata = metadata(number);
        let selector = json!({"app": metadata["name"]});
        Some(match kind {
            "pods" => self.pod(number),
            "nodes" => node(number, self.cluster.node_address(number)),
            "namespaces" => {
                json!({"metadata": {"name": metadata["namespace"], "labels": {"kubernetes.io/metadata.name": metadata["namespace"]}}})
            }
            "networkpolicies" => {
                json!({"metadata": metadata, "spec": {"podSelector": {"matchLabels": selector},
                "policyTypes": ["Ingress"], "ingress": [{"from": [{"podSelector": {}}]}]}})
            }
            "services" => {
                let address = Ipv4Addr::from_bits(0xc612_0010 + number);
                json!({"metadata": metadata, "spec": {"type": "ClusterIP", "clusterIP": address, "clusterIPs": [address], "ipFamilies": ["IPv4"],
                    "selector": selector, "ports": [{"name": "http", "protocol": "TCP", "port": 80, "targetPort": 8080}]}})
            }
            "endpointslices" => {
                metadata["labels"] = json!({"kubernetes.io/service-name": metadata["name"],
                    "endpointslice.kubernetes.io/managed-by": "endpointslice-controller.k8s.io"});
                let endpoints = Vec::from_iter((number * PODS_PER_NODE..(number + 1) * PODS_PER_NODE).map(|pod| {
                    json!({"addresses": [self.address(pod)], "conditions": {"ready": true}, "nodeName": format!("n{}", pod % self.cluster.nodes),
                        "targetRef": {"kind": "Pod", "namespace": metadata["namespace"], "name": format!("pod-{pod}")}})
                }));
                json!({"metadata": metadata, "addressType": "IPv4", "endpoints": endpoints, "ports": [{"name": "http", "protocol": "TCP", "port": 8080}]})
            }
            _ => return None,
        })
    }

    fn page(&self, kind: &str, first: u32, limit: Option<u32>) -> Option<Value> {
        let pods = *self.pods.borrow();
        let count = match kind {
            "pods" => pods,
            "namespaces" => NAMESPACES,
            _ => self.cluster.nodes,
        };
        let end = limit.map_or(count, |limit| count.min(first + limit));
        let items: Vec<Value> = (first..end)
            .map(|number| self.object(kind, number))
            .collect::<Option<_>>()?;
        let next = (end < count).then(|| end.to_string());
        Some(
            json!({"metadata": {"resourceVersion": pods.to_string(), "continue": next}, "items": items}),
        )
    }

    pub(super) async fn serve(self: Arc<Self>, listener: TcpListener) -> Result<()> {
        let mut requests = JoinSet::new();
        loop {
            requests.spawn(Arc::clone(&self).answer(listener.accept().await?.0));
            while requests.try_join_next().is_some() {}
        }
    }

    /// A connection has one request, and its end is that of the answer.
    async fn answer(self: Arc<Self>, stream: TcpStream) -> Result<()> {
        stream.set_nodelay(true)?;
        let (mut stream, mut head) = (BufReader::new(stream), String::new());
        while stream.read_line(&mut head).await? > "\r\n".len() {}
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: "));
        let mut written = vec![0; length.unwrap_or("0").parse()?];
        stream.read_exact(&mut written).await?;
        let target = head.split(' ').nth(1).context("no request")?;
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let number = |key: &str| {
            query
                .split('&')
                .find_map(|pair| pair.strip_prefix(key)?.parse::<u32>().ok())
        };
        let kind = path.rsplit('/').next().unwrap_or_default();
        let begin = |status: u16| format!("HTTP/1.1 {status} -\r\nconnection: close\r\n\r\n");
        if query.contains("watch=true") {
            stream.write_all(begin(200).as_bytes()).await?;
            let end = Instant::now()
                + Duration::from_secs(number("timeoutSeconds=").unwrap_or(60).into());
            let (mut pods, mut next) = (
                self.pods.subscribe(),
                number("resourceVersion=").unwrap_or(0),
            );
            while timeout_at(end, pods.wait_for(|count| kind == "pods" && *count > next))
                .await
                .is_ok()
            {
                let event = json!({"type": "ADDED", "object": self.pod(next)});
                stream.write_all(format!("{event}\n").as_bytes()).await?;
                next += 1;
            }
            return Ok(());
        }
        let body = match kind {
            _ if !head.starts_with("GET") => serde_json::from_slice(&written).ok(),
            "clustermesh-ca" => Some(self.secret.clone()),
            "nodes" if query.contains("labelSelector") => {
                Some(json!({"metadata": {}, "items": [node(0, self.server)]}))
            }
            _ => self.page(kind, number("continue=").unwrap_or(0), number("limit=")),
        };
        let answer = match body {
            Some(body) => begin(200) + &body.to_string(),
            None => begin(404) + r#"{"status":"Failure","reason":"NotFound","code":404}"#,
        };
        Ok(stream.write_all(answer.as_bytes()).await?)
    }
}
