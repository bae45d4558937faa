//! Listings and watches of the played API server. Each watch ends with its first event, and the client goes on from there.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use super::Objects;

type Selection = BTreeMap<String, Value>;

#[derive(Default)]
pub(super) struct Seen {
    /// At each `resourceVersion`: the objects that a client had, and how many deletions lay behind it.
    versions: Mutex<Vec<(Selection, usize)>>,
    /// An object may come and go between two polls of a watch, and its deletion is still an event.
    pub deleted: Mutex<Vec<(String, Value)>>,
    pub requests: Mutex<Vec<String>>,
}

impl Seen {
    fn note(&self, selection: Selection, deletions: usize) -> String {
        let mut versions = self.versions.lock().unwrap();
        versions.push((selection, deletions));
        versions.len().to_string()
    }
}

impl Objects {
    pub(super) async fn list_or_watch(&self, path: &str, query: &str) -> Value {
        let parameter = |start| query.split('&').find_map(|pair| pair.strip_prefix(start));
        let name = parameter("fieldSelector=metadata.name%3D");
        let is_selected =
            |of: &str| name.map_or(of.starts_with(path), |name| of == format!("{path}/{name}"));
        let read = || {
            let objects = self.0.lock().unwrap();
            let mut selection = objects.clone();
            selection.retain(|of, _| is_selected(of));
            (selection, self.1.deleted.lock().unwrap().clone())
        };
        if parameter("watch=").is_none() {
            let (found, deleted) = read();
            let items = Vec::from_iter(found.values().cloned());
            return json!({"metadata": {"resourceVersion": self.1.note(found, deleted.len())}, "items": items});
        }
        let version: usize = parameter("resourceVersion=").unwrap().parse().unwrap();
        let (mut known, mut deletions) = self.1.versions.lock().unwrap()[version - 1].clone();
        loop {
            let (present, deleted) = read();
            let gone = deleted
                .iter()
                .enumerate()
                .skip(deletions)
                .find(|(_, (path, _))| is_selected(path));
            let changed = present
                .iter()
                .find(|(path, object)| known.get(*path) != Some(object));
            let (kind, mut object) = if let Some((place, (path, object))) = gone {
                known.remove(path);
                deletions = place + 1;
                ("DELETED", object.clone())
            } else if let Some((path, object)) = changed {
                known.insert(path.clone(), object.clone());
                ("MODIFIED", object.clone())
            } else {
                sleep(Duration::from_millis(50)).await;
                continue;
            };
            object["metadata"]["resourceVersion"] = self.1.note(known, deletions).into();
            return json!({"type": kind, "object": object});
        }
    }
}
