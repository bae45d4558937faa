//! Settings that the members of a mesh change one at a time.

mod follow;
mod mismatches;
mod native_routes;
pub mod restart;
pub mod strict;

use std::path::PathBuf;
use std::sync::Arc;

use clustermesh_process::Drain;
use clustermesh_rpc::v1::{Condition, Hello};
use tokio::sync::{Notify, watch};

use crate::base::config::{Config, Routing, shared};
use crate::contract::feature::Feature;
use crate::contract::findings::Findings;
use crate::contract::lifecycle::{Lifecycle, Setup};
use crate::contract::node::Node;

/// Publishes this node's settings, and reports what holds a change up. On a machine it also follows the shared settings.
pub struct SettingsFeature {
    node: Node,
    awaited_routes: Findings,
    /// The conditions of the shared settings.
    found: watch::Sender<Vec<Condition>>,
    /// New settings, map sizes or a new program are stored, and need a new run of the agent.
    pub restart: Notify,
    /// True while an upgraded agent is unconfirmed. A restart would count as its failure, so new settings wait.
    pub on_trial: watch::Sender<bool>,
}

#[tonic::async_trait(?Send)]
impl Lifecycle for SettingsFeature {
    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        Ok(Self {
            node: setup.node.clone(),
            awaited_routes: Findings::new(&setup.node.inputs),
            found: watch::Sender::default(),
            restart: Notify::new(),
            on_trial: watch::Sender::new(false),
        })
    }

    fn paths(config: &Config) -> Vec<PathBuf> {
        vec![config.state_dir.join(shared::FILE), strict::path(config)]
    }
}

impl Feature for SettingsFeature {
    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()> {
        if self.node.config.routing == Routing::Direct {
            let probes = native_routes::run(
                self.node.clone(),
                self.awaited_routes.clone(),
                drain.clone(),
            );
            drain.spawn("native-routes", probes);
        }
        if self.node.config.machine.is_some() {
            restart::confirm(&self.node.config.state_dir)?;
            let ending = drain.clone();
            drain.spawn("shared-settings", async move {
                let follow = async {
                    let mut on_trial = self.on_trial.subscribe();
                    // This feature owns the sender, so the channel stays open.
                    let _ = on_trial.wait_for(|on_trial| !on_trial).await.map(drop);
                    follow::until_changed(&self.node, &self.found).await;
                    self.restart.notify_one();
                    std::future::pending::<()>().await;
                };
                tokio::select! {
                    () = follow => {}
                    () = ending.draining() => {}
                }
            });
        }
        Ok(())
    }

    fn hello(&self, hello: &mut Hello) {
        hello.sending = Some(self.node.config.sending());
    }

    fn conditions(&self, found: &mut Vec<Condition>) {
        let of_pairs = self.node.reconciler.read(mismatches::conditions);
        found.extend(of_pairs.unwrap_or_default());
        self.awaited_routes.add_to(found);
        found.extend_from_slice(&self.found.borrow());
    }
}
