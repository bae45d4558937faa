//! The record of this node's cloud addresses.

use clustermesh_api::manifest::StoredCloudNode;

use super::Model;
use crate::shared::Shared;

#[derive(Clone, Default)]
pub(super) struct Cloud {
    record: Shared<Option<Box<StoredCloudNode>>>,
    /// Since somebody last asked.
    pub(super) has_changed: bool,
}

impl Model {
    pub(super) fn apply_cloud_node(&mut self, name: &str, record: Option<Box<StoredCloudNode>>) {
        if *name == *self.settings.node {
            (self.cloud.record, self.cloud.has_changed) = (Shared::new(record), true);
        }
    }

    /// This node's CloudNode.
    #[must_use]
    pub fn cloud_node(&self) -> Option<&StoredCloudNode> {
        self.cloud.record.as_deref()
    }

    /// True once after that has changed.
    pub fn take_cloud_changed(&mut self) -> bool {
        std::mem::take(&mut self.cloud.has_changed)
    }
}
