//! Answers the CNI plugin's calls, with errors in the specification's form.

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_node_core::endpoints::cni::{CniError, code, host_ports};
use clustermesh_node_core::endpoints::ipam::{Attachment, Ipam, IpamError};
use clustermesh_node_core::records::WorkloadName;
use clustermesh_rpc::v1::cni_server::Cni;
use clustermesh_rpc::v1::{
    CniAddResponse, CniAddress, CniBandwidth, CniCheckRequest, CniCheckResponse, CniDelResponse,
    CniError as WireError, CniGcRequest, CniGcResponse, CniRequest, CniRoute, CniStatusRequest,
    CniStatusResponse,
};
use prost::Message as _;
use tonic::{Code, Request, Response, Status};
use tracing::{info, warn};

use crate::base::metrics::labels;
use crate::base::state::{NodeFacts, StoredEndpoint};
use crate::contract::feature::Admission;
use crate::contract::inputs::Topic;
use crate::contract::node::Node;
use crate::control::workloads::{KnownWorkload, WORKLOAD_WAIT, Workloads};
use crate::endpoints::{AddRequest, DelQueue, EndpointError, Endpoints, Limits};
use crate::netlink::Rate;

/// Time that ADD waits for the maps of a new layout to be filled.
const TAKE_OVER_WAIT: Duration = Duration::from_secs(5);

/// Answers the CNI plugin.
#[derive(Clone)]
pub struct CniService {
    pub node: Node,
    pub workloads: Workloads,
    pub endpoints: Arc<Endpoints>,
    /// DELs that came while no agent answered.
    pub queue: Arc<DelQueue>,
}

impl CniService {
    /// Logs and counts the outcome of a call, and converts it to its wire form.
    fn outcome<T>(
        &self,
        command: &'static str,
        container: &str,
        result: Result<T, CniError>,
    ) -> Result<Response<T>, Status> {
        let code = result.as_ref().map_or_else(|error| error.code, |_| 0);
        let labels = labels(&[("command", command), ("code", &code.to_string())]);
        self.node.metrics.cni_calls.get_or_create(&labels).inc();
        result.map(Response::new).map_err(|error| {
            warn!(
                command,
                container,
                code = error.code,
                details = error.details,
                "{}",
                error.msg
            );
            status(&error)
        })
    }

    /// Completes a change even if the plugin disconnects meanwhile. Half of one would contradict the state directory.
    async fn to_its_end<T: Send + 'static>(
        change: impl Future<Output = Result<T, EndpointError>> + Send + 'static,
    ) -> Result<T, CniError> {
        match tokio::spawn(change).await {
            Ok(result) => result.map_err(|error| cni_error(&error)),
            Err(error) => Err(CniError::new(
                code::TRY_AGAIN_LATER,
                "the agent ended in the middle of the call",
                error.to_string(),
            )),
        }
    }

    fn facts(&self) -> Result<NodeFacts, CniError> {
        self.node.signals.facts.borrow().clone().ok_or_else(|| {
            CniError::new(
                code::TRY_AGAIN_LATER,
                "this node has no pod CIDR yet",
                "it gets one with its first session to the cluster's server; see `clustermesh-node status`",
            )
        })
    }

    pub(super) async fn attach(&self, request: &CniRequest) -> Result<CniAddResponse, CniError> {
        let facts = self.facts()?;
        let chained = addresses(&request.chained_addresses)?;
        if facts.is_chained == chained.is_empty() {
            return Err(CniError::new(
                code::INVALID_CONFIG,
                "the CNI configuration and the agent disagree about chaining",
                format!(
                    "the agent has chaining.enabled = {}; the plugin's \"chained\" must be the same",
                    facts.is_chained
                ),
            ));
        }
        let host_ports = host_ports(&request.port_mappings_json)?;
        let workload = WorkloadName {
            namespace: request.namespace.as_str().into(),
            name: request.name.as_str().into(),
        };
        let is_connected = *self.node.signals.connected.borrow();
        let Some(known) = self.workloads.find(&workload, is_connected).await else {
            let note = match is_connected {
                true => "",
                false => " (the server cannot be reached at present)",
            };
            let seconds = WORKLOAD_WAIT.as_secs();
            return Err(CniError::new(
                code::TRY_AGAIN_LATER,
                format!("Workload {workload} is not known"),
                format!("waited {seconds} s; store it with `clustermesh apply`{note}"),
            ));
        };
        let KnownWorkload {
            identity,
            labels,
            has_sidecar,
        } = known;
        let features = self.node.features.all();
        let mut pod = Admission {
            workload: workload.clone(),
            container_id: request.container_id.clone(),
            pod_uid: request.pod_uid.clone(),
            identity,
            labels,
            host_ports,
            segments_max: None,
            dns: None,
            held: Vec::new(),
        };
        for feature in &features {
            feature.admit(&mut pod).await?;
        }
        // A pod should start on maps that are full. If that takes too long, it starts anyway.
        let mut is_taking_over = self.node.signals.is_taking_over.subscribe();
        let over = is_taking_over.wait_for(|is_taking_over| !is_taking_over);
        let _ = tokio::time::timeout(TAKE_OVER_WAIT, over).await;
        let request = AddRequest {
            network: request.network.clone(),
            limits: limits(request.bandwidth),
            host_ports: pod.host_ports,
            attachment: attachment(request),
            netns: request.netns.clone(),
            pod_uid: request.pod_uid.clone(),
            workload: workload.clone(),
            identity,
            has_sidecar,
            mtu: self.node.signals.underlay.borrow().pod_mtu,
            segments_max: pod.segments_max,
        };
        let (queue, endpoints) = (Arc::clone(&self.queue), Arc::clone(&self.endpoints));
        let endpoint = Self::to_its_end(async move {
            queue.drop_before_add(&request.attachment).await;
            match chained.is_empty() {
                true => endpoints.add(request).await,
                false => endpoints.adopt(request, chained).await,
            }
        })
        .await?;
        // The labels may have changed during the waits above, when this pod was no endpoint yet.
        let now = self.workloads.get(&workload);
        let now = now.map(|known| (known.identity, known.has_sidecar));
        if now.is_some_and(|now| now != (identity, has_sidecar)) {
            self.node.inputs.notify(Topic::Workloads);
        }
        for feature in &features {
            feature.attached(&endpoint).await;
        }
        info!(
            %workload,
            container = endpoint.attachment.container_id,
            addresses = ?endpoint.addresses,
            "endpoint attached"
        );
        Ok(CniAddResponse {
            dns: pod.dns,
            ..response(&endpoint, &facts)
        })
    }
}

fn attachment(request: &CniRequest) -> Attachment {
    Attachment {
        container_id: request.container_id.clone(),
        ifname: request.ifname.clone(),
    }
}

fn response(endpoint: &StoredEndpoint, facts: &NodeFacts) -> CniAddResponse {
    let mut ipam = Ipam::default();
    ipam.set_ranges(facts.pod_cidr_v4, facts.pod_cidr_v6);
    let routers = ipam.routers();
    let router_of = |ip: &IpAddr| {
        let router = routers.iter().find(|r| r.is_ipv4() == ip.is_ipv4());
        router.map(ToString::to_string).unwrap_or_default()
    };
    CniAddResponse {
        addresses: endpoint
            .addresses
            .iter()
            .map(|ip| CniAddress {
                address: format!("{ip}/{}", if ip.is_ipv4() { 32 } else { 128 }),
                gateway: router_of(ip),
            })
            .collect(),
        host_interface: endpoint.host_interface.clone(),
        host_mac: mac(endpoint.host_mac),
        container_mac: mac(endpoint.pod_mac),
        mtu: endpoint.mtu,
        routes: endpoint
            .addresses
            .iter()
            .map(|ip| CniRoute {
                destination: if ip.is_ipv4() { "0.0.0.0/0" } else { "::/0" }.to_owned(),
                gateway: router_of(ip),
            })
            .collect(),
        dns: None,
    }
}

/// Parses the addresses of a `prevResult`, which may have prefix lengths.
fn addresses(texts: &[String]) -> Result<Vec<IpAddr>, CniError> {
    let parse = |text: &String| text.split('/').next().unwrap_or_default().parse::<IpAddr>();
    let parsed: Result<Vec<IpAddr>, _> = texts.iter().map(parse).collect();
    parsed.map_err(|error| {
        CniError::new(
            code::INVALID_CONFIG,
            "prevResult has an invalid address",
            format!("{error}: {texts:?}"),
        )
    })
}

/// Parses a hardware address; `None` if the text is not one.
fn bytes_of_mac(text: &str) -> Option<[u8; 6]> {
    let bytes: Result<Vec<u8>, _> = text
        .split(':')
        .map(|byte| u8::from_str_radix(byte, 16))
        .collect();
    bytes.ok()?.try_into().ok()
}

fn limits(bandwidth: Option<CniBandwidth>) -> Limits {
    let wanted = bandwidth.unwrap_or_default();
    let rate = |bits_per_second: u64, burst_bits: u64| {
        (bits_per_second != 0).then(|| Rate {
            bytes_per_second: (bits_per_second / 8).max(1),
            burst_bytes: burst_bits / 8,
        })
    };
    Limits {
        sends: rate(wanted.egress_bits_per_second, wanted.egress_burst_bits),
        receives: rate(wanted.ingress_bits_per_second, wanted.ingress_burst_bits),
    }
}

fn mac(bytes: [u8; 6]) -> String {
    bytes.map(|byte| format!("{byte:02x}")).join(":")
}

/// Converts one of our errors to the specification's code.
fn cni_error(error: &EndpointError) -> CniError {
    let (code, msg) = match error {
        EndpointError::Ipam(IpamError::Exhausted { .. }) => {
            (code::ADDRESSES_EXHAUSTED, "no address is left")
        }
        EndpointError::Ipam(IpamError::Undelivered { .. }) => {
            (code::TRY_AGAIN_LATER, "no cloud address is free")
        }
        EndpointError::Ipam(IpamError::NoRange) => {
            (code::TRY_AGAIN_LATER, "this node has no pod CIDR yet")
        }
        EndpointError::Netlink(_) | EndpointError::Datapath(_) => {
            (code::KERNEL, "the container's network cannot be set up")
        }
        EndpointError::State(_) => (code::IO_FAILURE, "the agent's state cannot be stored"),
        EndpointError::PortTaken { .. } => (code::PORT_TAKEN, "a port of the host is taken"),
        EndpointError::Unchainable(_) => (
            code::INVALID_CONFIG,
            "Clustermesh cannot be chained to the first plugin's interface",
        ),
        EndpointError::Unknown(_) => (code::UNKNOWN_CONTAINER, "the container is not attached"),
        EndpointError::Changed(_) => (
            code::CHECK_FAILED,
            "the container's network was changed after the ADD",
        ),
    };
    CniError::new(code, msg, error.to_string())
}

fn status(error: &CniError) -> Status {
    let details = WireError {
        code: error.code,
        msg: error.msg.clone(),
        details: error.details.clone(),
    };
    let code = match error.code {
        code::TRY_AGAIN_LATER | code::NOT_AVAILABLE => Code::Unavailable,
        _ => Code::Internal,
    };
    Status::with_details(code, error.to_string(), details.encode_to_vec().into())
}

#[tonic::async_trait]
impl Cni for CniService {
    async fn add(&self, request: Request<CniRequest>) -> Result<Response<CniAddResponse>, Status> {
        let request = request.into_inner();
        let result = self.attach(&request).await;
        self.outcome("ADD", &request.container_id, result)
    }

    async fn del(&self, request: Request<CniRequest>) -> Result<Response<CniDelResponse>, Status> {
        let attachment = attachment(&request.into_inner());
        let gone = attachment.clone();
        let endpoints = Arc::clone(&self.endpoints);
        let result = Self::to_its_end(async move { endpoints.del(&gone).await }).await;
        if result.is_ok() {
            info!(container = attachment.container_id, "endpoint detached");
        }
        let result = result.map(|()| CniDelResponse {});
        self.outcome("DEL", &attachment.container_id, result)
    }

    async fn check(
        &self,
        request: Request<CniCheckRequest>,
    ) -> Result<Response<CniCheckResponse>, Status> {
        let request = request.into_inner();
        let call = request.attachment.unwrap_or_default();
        let attachment = attachment(&call);
        let result = match addresses(&request.addresses) {
            Ok(addresses) => self
                .endpoints
                .check(
                    &attachment,
                    &call.netns,
                    &addresses,
                    bytes_of_mac(&request.mac),
                )
                .await
                .map(|()| CniCheckResponse {})
                .map_err(|error| cni_error(&error)),
            Err(error) => Err(error),
        };
        self.outcome("CHECK", &attachment.container_id, result)
    }

    async fn gc(&self, request: Request<CniGcRequest>) -> Result<Response<CniGcResponse>, Status> {
        let CniGcRequest {
            valid_attachments,
            network,
        } = request.into_inner();
        let valid: HashSet<Attachment> = valid_attachments
            .into_iter()
            .map(|a| Attachment {
                container_id: a.container_id,
                ifname: a.ifname,
            })
            .collect();
        let endpoints = Arc::clone(&self.endpoints);
        let result = Self::to_its_end(async move { endpoints.gc(&network, &valid).await })
            .await
            .map(|removed| CniGcResponse { removed });
        self.outcome("GC", "", result)
    }

    async fn status(
        &self,
        _: Request<CniStatusRequest>,
    ) -> Result<Response<CniStatusResponse>, Status> {
        let result = self
            .facts()
            .map(|_| CniStatusResponse {})
            .map_err(|error| CniError::new(code::NOT_AVAILABLE, error.msg, error.details));
        self.outcome("STATUS", "", result)
    }
}
