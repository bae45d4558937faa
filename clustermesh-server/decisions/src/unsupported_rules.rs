//! Finds the stored policies with rules that no node can enforce.

use clustermesh_api::manifest::{ManifestKind, StoredManifest};
use clustermesh_conditions::Condition;
use clustermesh_conditions::servers::rules_unsupported;

use crate::reader::Reader;

/// Parses the policies only after one has changed.
#[derive(Debug, Default)]
pub struct UnsupportedRules {
    /// The number of policies, and their newest revision. A deletion changes the first, and a write the second.
    version: (usize, Option<i64>),
    found: Vec<Condition>,
}

impl UnsupportedRules {
    /// One condition for each such policy.
    pub fn conditions(&mut self, reader: &dyn Reader) -> &[Condition] {
        let kind = ManifestKind::CiliumPolicy;
        let stored = reader.list(kind.prefix().as_bytes());
        let version = (stored.len(), stored.iter().map(|kv| kv.mod_revision).max());
        if std::mem::replace(&mut self.version, version) != version {
            self.found = Vec::from_iter(stored.iter().filter_map(|kv| {
                let Ok(StoredManifest::CiliumPolicy(policy)) = kind.decode(&kv.value) else {
                    return None;
                };
                let fields = policy.dropped();
                (!fields.is_empty())
                    .then(|| rules_unsupported(policy.namespace(), &policy.metadata.name, &fields))
            }));
        }
        &self.found
    }
}
