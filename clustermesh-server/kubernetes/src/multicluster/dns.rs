//! Gives `clusterset.local` one stable address in the cluster, and points CoreDNS at it.
//!
//! Agents answer on their nodes' router addresses, which no selector finds. So the controller keeps the slice of the chart's Service.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clustermesh_api::keys::{RecordKey, Tree};
use clustermesh_api::manifest::IpFamily;
use clustermesh_api::records::{AddressType, Node};
use clustermesh_kubernetes_admin::coredns::{COREDNS_NAMESPACE, restore_coredns};
use clustermesh_kubernetes_core::multicluster::api::MANAGER;
use clustermesh_kubernetes_core::multicluster::corefile::{self, CUSTOM, Data, MAIN};
use clustermesh_kubernetes_core::multicluster::slices::SLICE_MANAGER_LABEL;
use clustermesh_kubernetes_core::note::Note;
use clustermesh_kubernetes_core::translate::SERVICE_LABEL;
use clustermesh_process::step::{Purpose, Step};
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, Client, Resource as _};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::info;

use crate::store::Store;

/// Name of the Service, of its slice, and of that slice's manager.
const NAME: &str = "clustermesh-dns";
/// Selects the agents' pods.
const AGENTS: &str = "app.kubernetes.io/name=clustermesh-node";
/// Agents that are looked at. CoreDNS caches the answers, so a few resolvers serve any cluster.
const AGENTS_MAX: u32 = 32;
const LOOK_INTERVAL: Duration = Duration::from_secs(5);
/// Time limit for one look with all its changes.
const LOOK_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves one cluster.
pub struct Keeper {
    /// Its API server.
    pub client: Client,
    /// Its store.
    pub store: Store,
    /// Its name.
    pub cluster: String,
    /// Namespace of the chart.
    pub namespace: String,
    /// Whether the controller may edit the configuration of CoreDNS.
    pub configures_coredns: bool,
    /// The chart is being uninstalled, so the controller only undoes that edit.
    pub restores_coredns: bool,
    /// Becomes an event on the Service while CoreDNS needs an edit by hand.
    pub notes: watch::Sender<BTreeSet<Note>>,
}

impl Keeper {
    /// Does not end.
    pub async fn run(mut self) {
        let step = Step::new(Purpose::Task, "cannot update the DNS for clusterset.local");
        loop {
            let looked = timeout(LOOK_TIMEOUT, self.look()).await;
            let outcome = looked.context("no answer").flatten();
            step.note(&outcome);
            if outcome.is_err() {
                self.store.look_again().await;
            }
            sleep(LOOK_INTERVAL).await;
        }
    }

    async fn look(&self) -> Result<()> {
        if self.restores_coredns {
            return restore_coredns(&self.client).await;
        }
        let services = Api::<Service>::namespaced(self.client.clone(), &self.namespace);
        let service = services.get(NAME).await?;
        let address = service
            .spec
            .as_ref()
            .and_then(|of| of.cluster_ip.as_ref()?.parse().ok());
        let address: IpAddr =
            address.with_context(|| format!("Service {NAME} has no ClusterIP"))?;
        let family = IpFamily::of(address);
        // Connectors are pods, which the Service selects.
        if service.spec.as_ref().is_none_or(|of| of.selector.is_none()) {
            let resolvers = self.resolvers(family).await?;
            // While no agent is ready, the earlier ones are the best guess.
            if resolvers.is_empty() {
                return Ok(());
            }
            self.write_slice(&service, family, &resolvers).await?;
        }
        if self.configures_coredns {
            self.configure_coredns(&service, address).await?;
        }
        Ok(())
    }

    /// The router addresses of nodes whose agents are ready.
    async fn resolvers(&self, family: IpFamily) -> Result<BTreeSet<IpAddr>> {
        let pods = Api::<Pod>::namespaced(self.client.clone(), &self.namespace);
        let params = ListParams::default().labels(AGENTS).limit(AGENTS_MAX);
        let pods = pods
            .list(&params.fields("status.phase=Running"))
            .await?
            .items;
        let mut resolvers = BTreeSet::new();
        for name in pods.into_iter().filter_map(node_of_ready) {
            let key = RecordKey::Node {
                tree: Tree::State,
                cluster: self.cluster.clone(),
                name,
            };
            let record = self.store.client().get(key.to_bytes()).await?;
            let node = record.and_then(|record| Node::decode(&record.value).ok());
            let addresses = node.into_iter().flat_map(|node| node.ip_addresses);
            let routers = addresses.filter(|of| of.address_type == AddressType::CiliumInternalIP);
            resolvers.extend(
                routers
                    .map(|of| of.ip)
                    .filter(|ip| IpFamily::of(*ip) == family),
            );
        }
        Ok(resolvers)
    }

    async fn write_slice(
        &self,
        service: &Service,
        family: IpFamily,
        resolvers: &BTreeSet<IpAddr>,
    ) -> Result<()> {
        let slices = Api::<EndpointSlice>::namespaced(self.client.clone(), &self.namespace);
        let held = slices.get_opt(NAME).await?;
        let held = held.iter().flat_map(|slice| &slice.endpoints);
        let held = held.filter_map(|endpoint| endpoint.addresses.first()?.parse::<IpAddr>().ok());
        if held.eq(resolvers.iter().copied()) {
            return Ok(());
        }
        let endpoints = resolvers.iter();
        let endpoints =
            endpoints.map(|ip| json!({"addresses": [ip], "conditions": {"ready": true}}));
        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": {
                "name": NAME,
                "labels": {SERVICE_LABEL: NAME, SLICE_MANAGER_LABEL: NAME},
                "ownerReferences": [service.owner_ref(&())],
            },
            "addressType": family.name(),
            "endpoints": endpoints.collect::<Vec<Value>>(),
            "ports": [
                {"name": "dns", "protocol": "UDP", "port": 53},
                {"name": "dns-tcp", "protocol": "TCP", "port": 53},
            ],
        });
        let params = PatchParams::apply(MANAGER).force();
        slices.patch(NAME, &params, &Patch::Apply(slice)).await?;
        Ok(())
    }

    async fn configure_coredns(&self, service: &Service, address: IpAddr) -> Result<()> {
        let api = Api::<ConfigMap>::namespaced(self.client.clone(), COREDNS_NAMESPACE);
        let main = api.get_opt(MAIN).await?.unwrap_or_default();
        let custom = api.get_opt(CUSTOM).await?.unwrap_or_default();
        let data = |of: &ConfigMap| -> Data { of.data.clone().unwrap_or_default() };
        let edit = corefile::edit(&data(&main), &data(&custom), address);
        let note = edit.as_ref().err().map(|unfit| Note {
            api_version: "v1",
            kind: "Service",
            namespace: self.namespace.clone(),
            name: NAME.to_owned(),
            uid: service.metadata.uid.clone(),
            reason: "DNSNotConfigured",
            message: format!(
                "{unfit}; make the cluster's DNS server forward clusterset.local to {address}"
            ),
        });
        let notes: BTreeSet<Note> = note.into_iter().collect();
        self.notes
            .send_if_modified(|held| std::mem::replace(held, notes) != *held);
        let Ok(Some(edit)) = edit else {
            return Ok(());
        };
        let (name, data) = (edit.config_map, json!({edit.key: edit.text}));
        let (params, patch) = if name == MAIN {
            // The version keeps an edit that somebody has made meanwhile.
            let metadata = json!({"resourceVersion": main.metadata.resource_version});
            (
                PatchParams::default(),
                Patch::Merge(json!({"metadata": metadata, "data": data})),
            )
        } else {
            // This also creates the ConfigMap.
            let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data});
            (PatchParams::apply(MANAGER).force(), Patch::Apply(map))
        };
        api.patch(name, &params, &patch).await?;
        info!(%address, "updated the block for clusterset.local in ConfigMap {COREDNS_NAMESPACE}/{name}");
        Ok(())
    }
}

fn node_of_ready(pod: Pod) -> Option<String> {
    let conditions = pod.status?.conditions?;
    let is_ready = conditions
        .iter()
        .any(|of| of.type_ == "Ready" && of.status == "True");
    let node = pod.spec?.node_name;
    node.filter(|_| is_ready && pod.metadata.deletion_timestamp.is_none())
}
