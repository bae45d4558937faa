//! Follows routes, Services and pods. The proxy gets each change before the kernel, so it knows all that is redirected.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_api::manifest::{ProxyRouteManifest, StoredManifest};
use clustermesh_conditions::catalogue::agent::KERNEL_WRITE_FAILS;
use clustermesh_conditions::catalogue::features::ROUTE_NOT_APPLIED;
use clustermesh_ebpf::abi::CONFIG_ROUTES;
use clustermesh_node_core::Snapshot;
use clustermesh_node_core::lb::routed::{Attachment, Consumer, Routed, in_use};
use clustermesh_node_core::records::ServiceName;
use clustermesh_process::feed::Entries;
use clustermesh_proxy_core::feed::{DEVICE, Device, Item};
use clustermesh_proxy_core::route;
use clustermesh_proxy_core::service_routes::{Client, frontend_key};
use nix::net::if_::if_nametoindex;
use tokio::time::sleep;

use super::{Applied, ServiceRoutesFeature};
use crate::base::state::StoredEndpoint;
use crate::base::ticks;
use crate::contract::inputs::Input;
use crate::endpoints::network_cookie;
use crate::gateway::{Backends, Served};

/// A VIP without routes is forgotten when two successive scans of conntrack find no connection to it.
const SCAN_EVERY: Duration = Duration::from_secs(30);
const RETRY_AFTER: Duration = Duration::from_secs(1);

type Pods = Arc<Vec<StoredEndpoint>>;

/// The task's state.
#[derive(Default)]
pub(super) struct Follower {
    /// The model's routing version when `routes` were read.
    version: Option<u64>,
    /// Those with a Service among their parents.
    routes: BTreeMap<ServiceName, Arc<StoredManifest>>,
    attachments: Vec<Attachment>,
    /// Of the network namespaces of consumers, by their interfaces.
    cookies: HashMap<u32, u64>,
    /// The frontends that may have open connections, and those of them in which the last scan found none.
    earlier: BTreeSet<SocketAddr>,
    unused: BTreeSet<SocketAddr>,
    routed: Routed,
    served: Served,
    /// The rest of the last publication; `None` while proxy or kernel lack a change of `routed`.
    published: Option<(Backends, Pods, Device)>,
}

fn as_route(record: &StoredManifest) -> Option<&ProxyRouteManifest> {
    match record {
        StoredManifest::ProxyRoute(route) => Some(route),
        _ => None,
    }
}

impl Follower {
    pub(super) fn new(earlier: BTreeSet<SocketAddr>) -> Self {
        Self {
            earlier,
            ..Self::default()
        }
    }

    pub(super) async fn run(mut self, feature: &ServiceRoutesFeature, mut input: Input) {
        let node = &feature.node;
        let (mut pods, mut underlay) = (node.pods.clone(), node.signals.underlay.subscribe());
        let mut scans = ticks::every(SCAN_EVERY);
        loop {
            tokio::select! {
                () = input.changed() => {}
                Ok(()) = pods.changed() => {}
                Ok(()) = underlay.changed() => {}
                () = scans.tick(), if !self.routed.retired.is_empty() => self.forget_unused(feature).await,
            }
            let pass = input.begin();
            let present = pods.borrow_and_update().clone();
            match self.pass(feature, present).await {
                // The end of a listing wakes this task again.
                Ok(false) => {}
                Ok(true) => {
                    feature.findings.set(&KERNEL_WRITE_FAILS, None);
                    input.finish(pass);
                }
                Err(error) => {
                    let cause = format!("cannot put routes between Services in force: {error}");
                    feature.findings.set(&KERNEL_WRITE_FAILS, Some(cause));
                    sleep(RETRY_AFTER).await;
                    input.retry();
                }
            }
        }
    }

    /// Returns false if the records have not been listed.
    async fn pass(&mut self, feature: &ServiceRoutesFeature, pods: Pods) -> anyhow::Result<bool> {
        let (node, config) = (&feature.node, &feature.node.config);
        let Some(are_routes_new) = node.reconciler.read(|model| self.read(model)) else {
            return Ok(false);
        };
        let mut applied = Applied::default();
        // The condition `excluded-features` reports this.
        if config.machine.is_some() || node.excludes_proxy() {
            self.attachments.clear();
        }
        let consumers = self.attachments.iter().filter_map(Attachment::consumer);
        applied.consumers = consumers.map(str::to_owned).collect();
        applied.pods = pods.iter().map(|pod| pod.ifindex).collect();
        let consumers = self.consumers(&pods, &applied).await;
        // Connections end with the proxy.
        if !self.earlier.is_empty() && if_nametoindex(DEVICE).is_err() {
            self.earlier.clear();
        }
        let routed = Routed::new(&self.attachments, &consumers, &self.earlier);
        self.earlier = routed.frontends.keys().copied().collect();
        let faults = BTreeSet::from_iter(routed.faults.iter().cloned());
        if are_routes_new || routed != self.routed {
            self.served = self.served(&routed);
            (self.routed, self.published) = (routed, None);
        }
        let Some(backends) = node.reconciler.read(|model| self.served.backends(model)) else {
            return Ok(false);
        };
        let device = Device {
            mtu_bytes: node.signals.underlay.borrow().pod_mtu,
            segments_max: feature.encryption.segments_max(),
        };
        let is_used = !self.routed.frontends.is_empty();
        let wanted = (
            backends,
            if is_used { pods } else { Pods::default() },
            device,
        );
        if self.published.as_ref() != Some(&wanted) {
            if !is_used {
                // A node without routes does not wait for the proxy to start its pods or its new programs.
                feature.applied.send_modify(|held| {
                    held.get_or_insert_default();
                });
            }
            let entries = self.entries(&wanted);
            feature
                .source
                .publish_to_running(entries, &config.run_dir)
                .await;
            if self.published.is_none() {
                self.write(feature)?;
            }
            self.published = Some(wanted);
        }
        feature.findings.set(&ROUTE_NOT_APPLIED, faults);
        feature.applied.send_replace(Some(applied));
        Ok(true)
    }

    /// Returns whether the routes have changed.
    fn read(&mut self, model: &Snapshot) -> bool {
        // Routes stay in force while a new store is being filled.
        if model.awaits_own_records() && self.version.is_some() {
            return false;
        }
        let mut are_new = false;
        let version = model.routing_version();
        if self.version.replace(version) != Some(version) {
            let records = model.routing_records().filter_map(|record| {
                let route = as_route(record)?;
                route.spec.parents.iter().find(|of| of.service.is_some())?;
                let name = ServiceName {
                    namespace: route.metadata.namespace.as_str().into(),
                    name: route.metadata.name.as_str().into(),
                };
                Some((name, Arc::clone(record)))
            });
            let before = std::mem::replace(&mut self.routes, records.collect());
            are_new = before != self.routes;
        }
        let mut routes = Vec::from_iter(self.routes.values().filter_map(|of| as_route(of)));
        routes.sort_by_key(|route| route.spec.order);
        let attach = |route| Attachment::of(route, |name| model.declared_service(name));
        self.attachments = routes.into_iter().flat_map(attach).collect();
        are_new
    }

    async fn consumers(&mut self, pods: &[StoredEndpoint], applied: &Applied) -> Vec<Consumer> {
        self.cookies
            .retain(|ifindex, _| applied.pods.contains(ifindex));
        let mut consumers = Vec::new();
        for pod in pods {
            if !applied.consumers.contains(&pod.namespace) {
                continue;
            }
            // Without its namespace the pod has ended.
            let cookie = match self.cookies.get(&pod.ifindex).copied() {
                Some(known) => known,
                None => match network_cookie(&pod.netns).await {
                    Ok(cookie) => cookie,
                    Err(_) if !Path::new(&pod.netns).exists() => continue,
                    Err(_) => 0,
                },
            };
            if cookie != 0 {
                self.cookies.insert(pod.ifindex, cookie);
            }
            consumers.push(Consumer {
                namespace: pod.namespace.clone(),
                ifindex: pod.ifindex,
                cookie,
            });
        }
        consumers
    }

    fn served(&self, routed: &Routed) -> Served {
        let routes = self.routes.iter().filter(|(name, _)| routed.applies(name));
        let routes = routes.filter_map(|(name, of)| Some(routed.for_proxy(name, as_route(of)?)));
        Served::of_routes(routes.chain(routed.stand_ins()))
    }

    fn entries(&self, (backends, pods, device): &(Backends, Pods, Device)) -> Entries<Item> {
        let mut entries = self.served.entries(backends);
        for (address, frontend) in &self.routed.frontends {
            let item = Item::Gateway(route::Item::Frontend(frontend.clone()));
            entries.insert(frontend_key(*address), item.into());
        }
        for pod in pods.iter() {
            let client = Item::Client(Client {
                ifindex: pod.ifindex,
                namespace: pod.namespace.clone(),
                identity: pod.identity,
                netns: pod.netns.clone(),
            });
            entries.insert(format!("pod/{}", pod.ifindex), client.into());
        }
        if !entries.is_empty() {
            entries.insert("device".to_owned(), Item::Device(*device).into());
        }
        entries
    }

    fn write(&self, feature: &ServiceRoutesFeature) -> anyhow::Result<()> {
        let (node, entries) = (&feature.node, &self.routed.entries);
        if !entries.is_empty() {
            // The proxy may just have created its device, which the agent would notice only a second later.
            if !node.excludes_proxy()
                && let Ok(device) = if_nametoindex(DEVICE)
            {
                feature.endpoints.attach_proxy(Some(device))?;
            }
            node.settings.set_flag(CONFIG_ROUTES, true)?;
        }
        node.maps.routed.replace_all(entries)?;
        Ok(node.settings.set_flag(CONFIG_ROUTES, !entries.is_empty())?)
    }

    async fn forget_unused(&mut self, feature: &ServiceRoutesFeature) {
        let connections = feature.node.maps.kept_connections.clone();
        let scan = tokio::task::spawn_blocking(move || connections.entries());
        // After an error the frontends stay until the next scan.
        let Ok(Ok(open)) = scan.await else { return };
        let unused = &self.routed.retired - &in_use(&open);
        self.earlier
            .retain(|vip| !unused.contains(vip) || !self.unused.contains(vip));
        self.unused = &unused - &self.unused;
    }
}
