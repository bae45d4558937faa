//! Keeps the agent's certificate and CA file current, and warns before the chain expires.

use std::sync::Arc;

use clustermesh_client::trust::{Follower, LOOK_INTERVAL, near_expiry};
use clustermesh_client::{Client, TlsPaths};
use clustermesh_conditions::catalogue::certificates::of_expiry;
use clustermesh_process::Drain;
use clustermesh_process::tick::coming_tick;
use clustermesh_rpc::v1::Condition;
use tokio::sync::watch;
use tokio::time::timeout_at;

use crate::contract::feature::Feature;
use crate::contract::lifecycle::{Lifecycle, Setup};
use crate::contract::node::Node;

/// The feature.
pub struct CertificateFeature {
    node: Node,
    client: Client,
    expiry: watch::Sender<Option<Condition>>,
}

#[tonic::async_trait(?Send)]
impl Lifecycle for CertificateFeature {
    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        Ok(Self {
            node: setup.node.clone(),
            client: setup.client.clone(),
            expiry: watch::Sender::default(),
        })
    }
}

impl Feature for CertificateFeature {
    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()> {
        if let Some(files) = self.node.config.tls_files() {
            let ending = drain.clone();
            drain.spawn("trust", async move {
                tokio::select! {
                    () = self.follow(files) => {}
                    () = ending.draining() => {}
                }
            });
        }
        Ok(())
    }

    fn conditions(&self, found: &mut Vec<Condition>) {
        found.extend(self.expiry.borrow().clone());
    }
}

impl CertificateFeature {
    async fn follow(&self, files: TlsPaths) {
        let signals = &self.node.signals;
        let (mut records, mut follower) =
            (signals.membership.subscribe(), Follower::new(files.clone()));
        loop {
            let version = records.borrow_and_update().trust_version.clone();
            let is_connected = *signals.connected.borrow();
            follower
                .look(&self.client, is_connected.then_some(&version))
                .await;
            let expiry =
                near_expiry(&files).map(|(is_past, cause)| of_expiry(is_past).raise("", cause));
            if self.expiry.send_replace(expiry.clone()) != expiry {
                self.node.inputs.report_again();
            }
            _ = timeout_at(coming_tick(LOOK_INTERVAL), records.changed()).await;
        }
    }
}
