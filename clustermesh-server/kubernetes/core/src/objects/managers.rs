//! Finds the field manager, such as `kubectl-edit` or `helm`, that has made a change. Only the audit log knows the user.

use std::collections::BTreeMap;

use clustermesh_api::manifest::{KIND_NETWORK_POLICY, KIND_SERVICE};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};

use super::{Key, Seen, Watched, name_of};

/// The managers of the objects that people write.
#[derive(Debug, Default)]
pub struct Managers {
    /// When each object was last written. Removing a field leaves no trace, and must not count for the previous manager.
    written: BTreeMap<Key, Time>,
    fresh: BTreeMap<Key, String>,
}

/// The latest write of more than the status, and its manager unless two share that second.
fn latest(meta: &ObjectMeta) -> Option<(Time, Option<String>)> {
    let writes = meta
        .managed_fields
        .iter()
        .flatten()
        .filter(|of| of.subresource.is_none());
    let time = writes.clone().filter_map(|of| of.time.as_ref()).max()?;
    let mut last = writes.filter(|of| of.time.as_ref() == Some(time));
    let manager = last.next()?.manager.clone();
    Some((time.clone(), manager.filter(|_| last.next().is_none())))
}

impl Managers {
    pub(super) fn see_built_in<K: Watched>(&mut self, seen: &Seen<K>) {
        match K::KIND {
            "services" => self.see(KIND_SERVICE, seen, K::meta),
            "networkpolicies" => self.see(KIND_NETWORK_POLICY, seen, K::meta),
            _ => {}
        }
    }

    pub(super) fn see<K>(
        &mut self,
        kind: &'static str,
        seen: &Seen<K>,
        meta: fn(&K) -> &ObjectMeta,
    ) {
        let key = |object: &K| Key::new(kind, &name_of(meta(object)));
        match seen {
            Seen::All(list) => {
                self.written.retain(|key, _| key.kind != kind);
                self.written.extend(
                    list.iter()
                        .filter_map(|of| Some((key(of), latest(meta(of))?.0))),
                );
            }
            Seen::Changed(object) => {
                if let Some((time, manager)) = latest(meta(object))
                    && self.written.insert(key(object), time.clone()) < Some(time)
                {
                    self.fresh.insert(key(object), manager.unwrap_or_default());
                }
            }
            Seen::Gone(object) => {
                self.written.remove(&key(object));
                self.fresh.remove(&key(object));
            }
            Seen::Hidden => {}
        }
    }

    /// The managers of the changes since the last call.
    pub fn take(&mut self) -> BTreeMap<Key, String> {
        std::mem::take(&mut self.fresh)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_manager_is_named_only_for_its_own_change() {
        let mut managers = Managers::default();
        let mut named = |writes: &[(&str, u8)]| {
            let fields = writes.iter().map(|(name, second)| json!({ "manager": name, "time": format!("2026-01-01T00:00:0{second}Z") }));
            let meta: ObjectMeta =
                serde_json::from_value(json!({ "managedFields": Vec::from_iter(fields) })).unwrap();
            managers.see(KIND_SERVICE, &Seen::Changed(meta), |meta| meta);
            String::from_iter(managers.take().into_values())
        };
        assert_eq!(named(&[("helm", 1)]), "helm");
        assert_eq!(named(&[("kubectl-edit", 2), ("helm", 1)]), "kubectl-edit");
        assert_eq!(named(&[("helm", 1)]), "");
        assert_eq!(named(&[("kubectl-edit", 3), ("helm", 3)]), "");
    }
}
