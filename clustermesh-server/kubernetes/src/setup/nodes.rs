//! The Nodes as the server's sidecar knows them, from one watch.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::{Context as _, Result};
use clustermesh_kubernetes_admin::cluster::{
    SERVER_LABEL, Said as _, USERSPACE_LABEL, internal_addresses, public_addresses, unless_absent,
};
use clustermesh_kubernetes_core::group::Host;
use clustermesh_kubernetes_core::placement::host;
use clustermesh_kubernetes_secrets::reconciler::{Changes, events};
use futures_util::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use kube::runtime::watcher::Event;
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;
use tokio::sync::watch;

/// The forwarder's DaemonSet selects it.
pub(super) const FORWARDER_LABEL: &str = "clustermesh.io/forwarder";

/// The parts of a Node that the sidecar needs. A kubelet's periodic report changes none of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Facts {
    /// The state and the addresses of a Node with a server's data.
    pub server: Option<(Host, Vec<IpAddr>)>,
    pub public_addresses: Vec<String>,
    /// Those of the labels that the sidecar sets.
    labels: Vec<&'static str>,
}

impl Facts {
    fn of(node: &Node) -> Self {
        let has = |label: &&str| node.labels().contains_key(*label);
        Self {
            server: has(&SERVER_LABEL).then(|| (host(node), internal_addresses(node))),
            public_addresses: public_addresses(node).into_iter().cloned().collect(),
            labels: [FORWARDER_LABEL, USERSPACE_LABEL]
                .into_iter()
                .filter(has)
                .collect(),
        }
    }
}

/// By name. It is empty until the first listing has ended.
#[derive(Default)]
pub(super) struct Nodes(watch::Sender<BTreeMap<String, Facts>>);

impl Nodes {
    /// Does not end.
    pub async fn follow(&self, client: &Client) {
        let mut events = events(Api::<Node>::all(client.clone()), None);
        let mut listing = BTreeMap::new();
        while let Some(event) = events.next().await {
            match event {
                None => {}
                Some(Event::Init) => listing.clear(),
                Some(Event::InitApply(node)) => {
                    _ = listing.insert(node.name_any(), Facts::of(&node))
                }
                Some(Event::InitDone) => _ = self.0.send_replace(std::mem::take(&mut listing)),
                Some(Event::Delete(node)) => {
                    self.0.send_modify(|all| _ = all.remove(&node.name_any()))
                }
                Some(Event::Apply(node)) => {
                    let facts = Facts::of(&node);
                    self.0.send_if_modified(|all| {
                        all.insert(node.name_any(), facts.clone()) != Some(facts)
                    });
                }
            }
        }
    }

    /// The first listing has at least this pod's Node.
    pub fn is_listed(&self) -> bool {
        !self.0.borrow().is_empty()
    }

    /// Changes of the `part` of any Node that has one.
    pub fn changes<T: PartialEq + Send + 'static>(&self, part: fn(&Facts) -> Option<T>) -> Changes {
        stream::unfold(
            (self.0.subscribe(), None),
            move |(mut nodes, last)| async move {
                loop {
                    let parts = Some(Vec::from_iter(
                        (nodes.borrow_and_update().iter())
                            .filter_map(|(name, facts)| Some((name.clone(), part(facts)?))),
                    ));
                    if parts != last {
                        return Some(((), (nodes, parts)));
                    }
                    nodes.changed().await.ok()?;
                }
            },
        )
        .boxed()
    }

    /// Sets or removes `label` on each Node, as `is_wanted` says of its name. With `None`, the Node stays as it is.
    pub async fn label(
        &self,
        client: &Client,
        label: &str,
        is_wanted: impl Fn(&str) -> Option<bool>,
    ) -> Result<()> {
        let wrong = Vec::from_iter(self.0.borrow().iter().filter_map(|(name, facts)| {
            let is_wanted = is_wanted(name)?;
            (facts.labels.contains(&label) != is_wanted).then(|| (name.clone(), is_wanted))
        }));
        let (api, params) = (Api::<Node>::all(client.clone()), PatchParams::default());
        for (name, is_wanted) in wrong {
            let patch =
                Patch::Merge(json!({"metadata": {"labels": {label: is_wanted.then_some("true")}}}));
            let patched = unless_absent(api.patch_metadata(&name, &params, &patch)).await;
            patched.said().with_context(|| format!("node {name}"))?;
        }
        Ok(())
    }
}
