//! Compares the Workloads with the store page by page. All at once, they would hold up new pods for seconds.

use std::collections::BTreeMap;

use bytes::Bytes;
use clustermesh_api::manifest::KIND_WORKLOAD;

use super::{Key, Objects, keys};

impl Objects {
    /// Takes what the store holds apart from Workloads, and compares that again. The `refused` objects are written again.
    pub fn set_stored_others<'a>(
        &mut self,
        others: BTreeMap<Key, Bytes>,
        refused: impl Iterator<Item = &'a Key>,
    ) {
        let Some(mut pods) = self.stored.take() else {
            return;
        };
        pods.retain(|key, _| key.kind == KIND_WORKLOAD);
        for key in refused {
            // The store may have an earlier version, which must go with its pod.
            if let Some(json) = pods.get_mut(key) {
                json.clear();
                self.changed.insert(key.clone());
            }
        }
        self.compare_with(others);
        self.stored.get_or_insert_default().append(&mut pods);
    }

    /// Begins a sweep over the stored Workloads.
    pub fn begin_sweep(&mut self) {
        self.unswept = keys(KIND_WORKLOAD, &self.pods).collect();
    }

    /// Takes the next page, which must have been read after the last write.
    pub fn sweep(&mut self, page: impl Iterator<Item = (Key, Bytes)>, is_last: bool) {
        let Some(stored) = &mut self.stored else {
            return;
        };
        for (key, json) in page {
            self.unswept.remove(&key);
            self.changed.insert(key.clone());
            stored.insert(key, json);
        }
        if is_last {
            for key in std::mem::take(&mut self.unswept) {
                // It may have been written since its page was read, so it counts as different, and not as absent.
                stored.entry(key.clone()).and_modify(Bytes::clear);
                self.changed.insert(key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::json;

    use super::*;
    use crate::objects::{Difference, KINDS, Seen};

    #[test]
    fn a_sweep_repairs_what_others_have_changed_and_touches_only_its_page() {
        let mut objects = Objects::default();
        objects.listed.extend(
            KINDS
                .into_iter()
                .chain(crate::custom::kinds().map(|kind| kind.plural)),
        );
        objects
            .namespaces
            .insert("shop".to_owned(), BTreeMap::new());
        for name in ["a", "b", "c", "d"] {
            let pod = json!({"metadata": {"namespace": "shop", "name": name}, "spec": {"nodeName": "n1", "containers": []}});
            objects.see(Seen::Changed(serde_json::from_value::<Pod>(pod).unwrap()));
        }
        objects.set_stored(BTreeMap::new());
        let [same, edited, deleted, refused] =
            <[_; 4]>::try_from(objects.take_difference().apply).unwrap();

        objects.set_stored_others(BTreeMap::new(), [&refused.0].into_iter());
        assert_eq!(objects.changed.len(), 1);
        assert_eq!(
            objects.take_difference().apply,
            std::slice::from_ref(&refused)
        );

        objects.begin_sweep();
        objects.sweep([same, (edited.0.clone(), "{}".into())].into_iter(), false);
        assert_eq!(objects.changed.len(), 2);
        assert_eq!(objects.take_difference().apply, [edited]);
        let stray = Key {
            name: "e".to_owned(),
            ..refused.0.clone()
        };
        objects.sweep([refused, (stray.clone(), "{}".into())].into_iter(), true);
        let expected = Difference {
            delete: vec![stray],
            apply: vec![deleted],
            left_out: Vec::new(),
        };
        assert_eq!(objects.take_difference(), expected);
    }
}
