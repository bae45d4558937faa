//! Settings that the members of a mesh change one at a time.

mod mismatches;

use std::sync::Arc;

use clustermesh_api::v1::{Condition, Hello};
use clustermesh_process::Drain;

use crate::contract::feature::Feature;
use crate::contract::lifecycle::{Lifecycle, Setup};
use crate::contract::node::Node;

/// Publishes this node's settings, and reports what holds a change up.
pub struct SettingsFeature {
    node: Node,
}

#[tonic::async_trait(?Send)]
impl Lifecycle for SettingsFeature {
    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        Ok(Self {
            node: setup.node.clone(),
        })
    }
}

impl Feature for SettingsFeature {
    fn start(self: Arc<Self>, _: &Drain) -> anyhow::Result<()> {
        Ok(())
    }

    fn hello(&self, hello: &mut Hello) {
        hello.sending = Some(self.node.config.sending());
    }

    fn conditions(&self, found: &mut Vec<Condition>) {
        let of_pairs = self.node.reconciler.read(mismatches::conditions);
        found.extend(of_pairs.unwrap_or_default());
    }
}
