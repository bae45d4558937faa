//! The local API for people and tools: status, flow records, and for encryption its status, a change of keys and a
//! verification.

use std::collections::BTreeMap;
use std::sync::Arc;

use clustermesh_ebpf::abi::LAYOUT_VERSION;
use clustermesh_process::Drain;
use clustermesh_rpc::v1::agent_server::Agent;
use clustermesh_rpc::v1::egress_drain_request::Order;
use clustermesh_rpc::v1::{
    AgentStatusRequest, AgentStatusResponse, BgpRoute, BgpRoutesRequest, EgressDrainRequest,
    EgressDrainResponse, EncryptionProof, EncryptionStatusRequest, EncryptionStatusResponse, Flow,
    FlowsRequest, LocalEndpoint, RotateKeysRequest, RotateKeysResponse, TrafficCounter,
    VerifyEncryptionRequest,
};
use futures_util::stream::{self, BoxStream};
use tonic::{Request, Response, Status};

use crate::announce::AnnounceFeature;
use crate::base::channels::ClientStream;
use crate::contract::node::Node;
use crate::control::conditions::Collector;
use crate::egress::EgressFeature;
use crate::encryption::EncryptionFeature;
use crate::endpoints::readiness::{Prober, port_readiness};
use crate::flows::FlowsFeature;
use crate::health::HealthFeature;
use crate::kernel::reduced::MISSING;

/// Answers people and tools: the agent's status, flows, and the state of encryption.
pub struct AgentService {
    pub node: Node,
    pub collector: Collector,
    /// How programs are attached.
    pub attach_mode: &'static str,
    /// Readiness of their ports.
    pub prober: Arc<Prober>,
    pub encryption: Arc<EncryptionFeature>,
    pub health: Arc<HealthFeature>,
    pub flows: Arc<FlowsFeature>,
    /// This node as a gateway.
    pub egress: Arc<EgressFeature>,
    /// Ends streams.
    pub drain: Drain,
}

fn internal(error: impl std::fmt::Display) -> Status {
    Status::internal(format!("{error:#}"))
}

#[tonic::async_trait]
impl Agent for AgentService {
    async fn status(
        &self,
        _: Request<AgentStatusRequest>,
    ) -> Result<Response<AgentStatusResponse>, Status> {
        let Node {
            config,
            maps,
            signals,
            ..
        } = &self.node;
        let drops = maps.drops().map_err(internal)?;
        let traffic = maps.traffic().map_err(internal)?;
        let mut map_entries = BTreeMap::new();
        for (name, entries) in [
            ("nodes", maps.nodes.len()),
            ("node_addresses", maps.node_addresses.len()),
            ("ipcache", maps.ipcache.len()),
            ("mesh", maps.mesh.len()),
            ("endpoints", maps.endpoints.len()),
            ("interfaces", maps.interfaces.len()),
            ("frontends", maps.frontends.len()),
            ("backends", maps.backends.len()),
            ("policed", maps.policed.len()),
            ("policies", maps.policies.len()),
        ] {
            let entries = entries.map_err(internal)?;
            map_entries.insert(name.to_owned(), entries as u64);
        }
        let applied = self.node.inputs.applied().borrow().clone();
        let registered = signals.registered.borrow().clone();
        let endpoints = self.node.pods.borrow().clone();
        let reduced = signals.reduced.borrow().clone();
        let missing = reduced.iter().flat_map(|_| MISSING);
        let mut response = AgentStatusResponse {
            node: config.node.clone(),
            cluster: config.cluster.clone(),
            applied: applied.source_revisions(),
            attach_mode: self.attach_mode.to_owned(),
            routing_mode: config.routing.name().to_owned(),
            map_layout_version: LAYOUT_VERSION,
            endpoints: endpoints
                .iter()
                .map(|endpoint| LocalEndpoint {
                    namespace: endpoint.namespace.clone(),
                    name: endpoint.name.clone(),
                    addresses: endpoint.addresses.iter().map(ToString::to_string).collect(),
                    identity: endpoint.identity,
                    interface: endpoint.host_interface.clone(),
                    container_id: endpoint.attachment.container_id.clone(),
                    // Both families have the same ports, so the first address is enough.
                    ports: endpoint
                        .addresses
                        .first()
                        .map(|ip| port_readiness(&self.prober.ports_of(*ip)))
                        .unwrap_or_default(),
                    registered: registered.contains(&endpoint.attachment),
                })
                .collect(),
            drops: drops
                .into_iter()
                .map(|(reason, count)| (reason.name().to_owned(), count))
                .collect(),
            traffic: traffic
                .into_iter()
                .map(|(path, value)| {
                    let counter = TrafficCounter {
                        packets: value.packets,
                        bytes: value.bytes,
                    };
                    (path.name().to_owned(), counter)
                })
                .collect(),
            map_entries,
            pod_cidrs: signals
                .facts
                .borrow()
                .iter()
                .flat_map(|facts| [facts.pod_cidr_v4, facts.pod_cidr_v6])
                .flatten()
                .map(|cidr| cidr.to_string())
                .collect(),
            underlay_addresses: signals.underlay.borrow().address_texts(),
            missing: missing.map(str::to_owned).collect(),
            reduced: reduced.unwrap_or_default(),
            lagging_features: applied.lagging,
            ..AgentStatusResponse::default()
        };
        // No signal is borrowed any more: whoever has the model may wait for one.
        for feature in self.node.features.all() {
            feature.status(&mut response);
        }
        let collected = self.collector.collect().await.map_err(internal)?;
        collected.fill_status(&mut response);
        Ok(Response::new(response))
    }

    async fn encryption_status(
        &self,
        _: Request<EncryptionStatusRequest>,
    ) -> Result<Response<EncryptionStatusResponse>, Status> {
        let mut collected = self.collector.collect().await.map_err(internal)?;
        let mut response = self
            .encryption
            .describe(&mut collected.found)
            .map_err(internal)?;
        collected.fill_encryption_status(&mut response);
        response.black_holes = self.health.paths.black_holes();
        Ok(Response::new(response))
    }

    async fn rotate_keys(
        &self,
        _: Request<RotateKeysRequest>,
    ) -> Result<Response<RotateKeysResponse>, Status> {
        Ok(Response::new(RotateKeysResponse {
            epoch: self.encryption.rotate_keys()?,
            waits_for_server: !*self.node.signals.connected.borrow(),
        }))
    }

    type VerifyEncryptionStream = ClientStream<EncryptionProof>;

    async fn verify_encryption(
        &self,
        _: Request<VerifyEncryptionRequest>,
    ) -> Result<Response<Self::VerifyEncryptionStream>, Status> {
        Ok(Response::new(self.encryption.verify()?.into()))
    }

    async fn egress_drain(
        &self,
        request: Request<EgressDrainRequest>,
    ) -> Result<Response<EgressDrainResponse>, Status> {
        let egress = &self.egress;
        match request.get_ref().order() {
            Order::None => {}
            Order::Drain => egress.set_draining(true),
            Order::Undo => egress.set_draining(false),
        }
        let connections = tokio::task::block_in_place(|| {
            clustermesh_egress_gw::open_connections(&self.node.maps)
        });
        let problem = connections.as_ref().err().map(|error| format!("{error:#}"));
        Ok(Response::new(EgressDrainResponse {
            draining: egress.is_draining(),
            connections: connections.unwrap_or_default(),
            problem: problem.unwrap_or_default(),
        }))
    }

    type BgpRoutesStream = BoxStream<'static, Result<BgpRoute, Status>>;

    async fn bgp_routes(
        &self,
        _: Request<BgpRoutesRequest>,
    ) -> Result<Response<Self::BgpRoutesStream>, Status> {
        let announce = self.node.features.get::<AnnounceFeature>();
        let routes = announce.map_err(internal)?.bgp_routes();
        Ok(Response::new(Box::pin(stream::iter(
            routes.into_iter().map(Ok),
        ))))
    }

    type FlowsStream = ClientStream<Flow>;

    async fn flows(&self, _: Request<FlowsRequest>) -> Result<Response<Self::FlowsStream>, Status> {
        Ok(Response::new(
            self.flows.stream(&self.drain).map_err(internal)?,
        ))
    }
}
