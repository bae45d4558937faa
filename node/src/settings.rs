//! Settings that the members of a mesh change one at a time.

mod follow;
mod mismatches;
pub mod restart;
pub mod strict;

use std::path::PathBuf;
use std::sync::Arc;

use clustermesh_api::v1::{Condition, Hello};
use clustermesh_process::Drain;
use tokio::sync::{Notify, watch};

use crate::base::config::{Config, shared};
use crate::contract::feature::Feature;
use crate::contract::lifecycle::{Lifecycle, Setup};
use crate::contract::node::Node;

/// Publishes this node's settings, and reports what holds a change up. On a machine it also follows the shared settings.
pub struct SettingsFeature {
    node: Node,
    /// The conditions of the shared settings.
    found: watch::Sender<Vec<Condition>>,
    /// New settings are stored, and need a new run of the agent.
    pub restart: Notify,
}

#[tonic::async_trait(?Send)]
impl Lifecycle for SettingsFeature {
    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        Ok(Self {
            node: setup.node.clone(),
            found: watch::Sender::default(),
            restart: Notify::new(),
        })
    }

    fn paths(config: &Config) -> Vec<PathBuf> {
        vec![config.state_dir.join(shared::FILE), strict::path(config)]
    }
}

impl Feature for SettingsFeature {
    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()> {
        if self.node.config.machine.is_some() {
            restart::confirm(&self.node.config.state_dir)?;
            let ending = drain.clone();
            drain.spawn("shared-settings", async move {
                let follow = async {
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
        found.extend_from_slice(&self.found.borrow());
    }
}
