//! The VMs of the mesh. They may be in any network, so their traffic with their own cluster needs encryption where that between
//! nodes does not.

use super::Model;
use super::sources::{OWN, SourceId};
use crate::connector::CONNECTOR_LABEL;
use crate::dns::VmNames;
use crate::records::NodeRecord;
use crate::settings::EncryptionSettings;

/// A connector also joins as a machine, but is a pod.
fn is_of_vm(record: &NodeRecord) -> bool {
    record.machine_key.is_some() && record.labels.get(CONNECTOR_LABEL).is_none()
}

impl Model {
    /// The addresses of all VMs in the mesh, this one included.
    #[must_use]
    pub fn vm_names(&self) -> VmNames {
        let mut names = VmNames::new();
        for ((source, name), node) in self.nodes.by_name.iter() {
            if node.index.is_some() && is_of_vm(&node.record) {
                let cluster = names.entry(self.sources.name(*source).to_owned());
                let addresses = node.record.routers.clone();
                cluster.or_default().insert(name.to_string(), addresses);
            }
        }
        names
    }

    pub(super) fn is_vm(&self) -> bool {
        self.nodes.is_machine && !self.is_connector()
    }

    fn exempts_own_cluster(&self, settings: &EncryptionSettings) -> bool {
        settings.clusters.get(&*self.settings.cluster) == Some(&false)
    }

    /// Whether it is a VM of this cluster that encrypts to this node, which then does the same in any mode.
    pub(super) fn is_encrypting_vm(&self, source: SourceId, record: &NodeRecord) -> bool {
        source == OWN
            && is_of_vm(record)
            && self.have_devices(record)
            && self.covering_settings(source, record).is_some()
            && !self.exempts_own_cluster(&self.settings.encryption)
    }

    /// Whether a VM of this cluster talks in clear although nobody has asked for that.
    pub(super) fn leaves_vm_in_clear(&self, source: SourceId, record: &NodeRecord) -> bool {
        let theirs = record.sending.as_ref().map(|sending| &sending.encryption);
        source == OWN
            && (self.is_vm() || is_of_vm(record))
            && !self.is_covered(source, record)
            && !self.exempts_own_cluster(&self.settings.encryption)
            && !theirs.is_some_and(|settings| self.exempts_own_cluster(settings))
    }
}
