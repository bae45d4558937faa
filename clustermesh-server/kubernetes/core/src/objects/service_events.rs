//! Turns the mesh's conditions of Services into their events.

use std::collections::BTreeMap;
use std::time::Duration;

use clustermesh_api::facts::Condition;

use super::Objects;
use crate::note::Note;

/// Each new note is a new event. So a note stays this long, even if its cause changes or its condition flaps.
const HELD_FOR: Duration = Duration::from_secs(300);
/// Limit of all notes. The server lists the worst conditions first.
const NOTES_MAX: usize = 256;
/// Limit of one namespace's notes, so that it leaves room for the others.
const NAMESPACE_NOTES_MAX: usize = 32;

/// By object and code, with the time at which each was made.
pub(super) type ServiceEvents = BTreeMap<(String, String), (Note, Duration)>;

impl Objects {
    /// Takes the cluster's list. `now` is the time since any fixed moment.
    pub fn see_conditions(&mut self, entries: &[Condition], now: Duration) {
        let held = &mut self.service_events;
        held.retain(|_, (_, made)| now < *made + HELD_FOR);
        for entry in entries.iter().filter(|entry| !entry.pending) {
            let named = entry.object.strip_prefix("service ");
            let Some((namespace, name)) = named.and_then(|name| name.split_once('/')) else {
                continue;
            };
            let Some(service) = self.services.get(&(namespace.to_owned(), name.to_owned())) else {
                continue;
            };
            let neighbours = held
                .values()
                .filter(|(note, _)| note.namespace == namespace);
            if held.len() >= NOTES_MAX || neighbours.count() >= NAMESPACE_NOTES_MAX {
                continue;
            }
            let note = Note {
                api_version: "v1",
                kind: "Service",
                namespace: namespace.to_owned(),
                name: name.to_owned(),
                uid: service.metadata.uid.clone(),
                reason: if entry.is_fault() {
                    "MeshFailing"
                } else {
                    "MeshWarning"
                },
                message: format!("{}: {}. Remedy: {}", entry.code, entry.cause, entry.remedy),
            };
            held.entry((entry.object.clone(), entry.code.clone()))
                .or_insert((note, now));
        }
    }

    /// The notes for those conditions.
    pub fn condition_notes(&self) -> impl Iterator<Item = Note> {
        self.service_events.values().map(|(note, _)| note.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failing(objects: &mut Objects, namespace: usize, name: usize) -> Condition {
        objects
            .services
            .entry((namespace.to_string(), name.to_string()))
            .or_default();
        Condition {
            object: format!("service {namespace}/{name}"),
            ..Condition::default()
        }
    }

    #[test]
    fn a_flapping_condition_makes_one_event_in_five_minutes() {
        let mut objects = Objects::default();
        let mut entry = failing(&mut objects, 0, 0);
        let mut seen = Vec::new();
        for second in 0..900_u64 {
            entry.cause = format!("{second} calls fail");
            entry.pending = second % 2 == 1 || second >= 600;
            objects.see_conditions(std::slice::from_ref(&entry), Duration::from_secs(second));
            seen.push(Vec::from_iter(objects.condition_notes()));
        }
        seen.dedup();
        assert_eq!(Vec::from_iter(seen.iter().map(Vec::len)), [1, 1, 0]);
    }

    #[test]
    fn the_events_of_a_namespace_and_of_the_cluster_are_limited() {
        for (namespaces, expected) in [(2, 2 * NAMESPACE_NOTES_MAX), (20, NOTES_MAX)] {
            let mut objects = Objects::default();
            let entries = Vec::from_iter(
                (0..namespaces * 100).map(|name| failing(&mut objects, name / 100, name)),
            );
            objects.see_conditions(&entries, Duration::ZERO);
            assert_eq!(objects.condition_notes().count(), expected);
        }
    }
}
