//! Notes for operators about their objects.

use std::collections::BTreeSet;

use clustermesh_api::manifest::{
    ApiKind, KIND_CILIUM_CLUSTERWIDE_POLICY, KIND_CILIUM_POLICY, KIND_LOAD_BALANCER_IP,
    KIND_NETWORK_POLICY, KIND_SERVICE, KIND_TRACING_POLICY, KIND_WORKLOAD, Manifest,
};

use super::{Instead, Key, Objects};
use crate::custom;
use crate::events::Note;
use crate::translate;

/// Fields of one policy that a note names.
const FIELDS_NAMED_MAX: usize = 8;

impl Objects {
    /// The mesh has the object now, or has it not.
    pub(super) fn look_for_ignored(&mut self, key: &Key, is_in_mesh: bool) {
        let ignored = match key.kind {
            _ if !is_in_mesh => None,
            KIND_SERVICE => {
                let name = key.name();
                let service = self.services.get(&name);
                service.and_then(|of| {
                    translate::ignored(of, &self.backends(&name), self.is_global(&name))
                })
            }
            KIND_CILIUM_POLICY | KIND_CILIUM_CLUSTERWIDE_POLICY => self.unenforced(key),
            KIND_TRACING_POLICY => {
                let policy = self.source(key).map(|(_, policy)| &policy.data["spec"]);
                let note = "it applies to pods only: not to processes of the host, and not to pods with hostNetwork";
                policy
                    .filter(|spec| spec["podSelector"].is_null())
                    .map(|_| note.to_owned())
            }
            _ => self.shadowed(key),
        };
        match ignored {
            None => drop(self.ignoring.remove(key)),
            Some(ignored) => drop(self.ignoring.insert(key.clone(), ignored)),
        }
    }

    /// Names the fields of a policy that allow nothing, because the mesh does not enforce them.
    fn unenforced(&self, key: &Key) -> Option<String> {
        let (kind, object) = self.source(key)?;
        let policy = translate::custom(kind, object).ok()?;
        let Manifest::CiliumPolicy(policy) = policy else {
            return None;
        };
        let mut subjects = policy
            .lowered(&self.cluster)
            .filter_map(|rule| rule.endpoint_selector);
        if subjects.any(|pods| !pods.fits_cluster(&self.cluster)) {
            return Some(format!(
                "an endpointSelector names another cluster, so it selects no pod here: this cluster is {}",
                self.cluster
            ));
        }
        let mut fields = policy.dropped();
        fields.extend(translate::unmatched_peers(&policy));
        for (rule, spec) in policy.rules().filter(|_| self.lacks_proxy) {
            let needed = spec
                .proxied()
                .into_iter()
                .filter(|ports| !ports.is_optional);
            let places = needed.map(|ports| ports.place);
            let remedy = "needs the Helm value proxy.enabled";
            fields.extend(places.map(|place| format!("{rule}.{place} ({remedy})")));
        }
        if fields.is_empty() {
            return None;
        }
        if fields.len() > FIELDS_NAMED_MAX {
            fields.truncate(FIELDS_NAMED_MAX);
            fields.push("and more".to_owned());
        }
        Some(format!(
            "the mesh does not enforce all of it; traffic that only these fields allow is dropped: {}",
            fields.join(", ")
        ))
    }

    /// All that there is to say now.
    #[must_use]
    pub fn notes(&self) -> BTreeSet<Note> {
        let left_out = self.left_out.iter().map(|(key, lack)| {
            let reason = match lack.instead {
                Instead::Nothing => "NotInMesh",
                Instead::Ordinary => "NotGlobal",
                Instead::Closed | Instead::NothingVisible | Instead::Before => "NotEnforced",
            };
            self.note(key, reason, format!("it {lack}"))
        });
        let ignoring = self.ignoring.iter().map(|(key, message)| {
            let reason = match key.kind {
                KIND_CILIUM_POLICY | KIND_CILIUM_CLUSTERWIDE_POLICY | KIND_TRACING_POLICY => {
                    "PartlyEnforced"
                }
                _ => "Ignored",
            };
            self.note(key, reason, message.clone())
        });
        left_out.chain(ignoring).collect()
    }

    /// Returns the note for an object that the server refuses for this cause.
    #[must_use]
    pub fn refusal(&self, key: &Key, cause: &str) -> Note {
        let reason = match key.kind {
            KIND_SERVICE | KIND_WORKLOAD => "NotInMesh",
            _ => "NotEnforced",
        };
        self.note(key, reason, format!("the server refuses it: {cause}"))
    }

    pub(super) fn note(&self, key: &Key, reason: &'static str, message: String) -> Note {
        let name = key.name();
        let (api_version, kind, metadata) = match key.kind {
            KIND_SERVICE | KIND_LOAD_BALANCER_IP => {
                let service = self.services.get(&name);
                ("v1", "Service", service.map(|service| &service.metadata))
            }
            KIND_WORKLOAD => ("v1", "Pod", None),
            KIND_NETWORK_POLICY => {
                let policy = self.policies.get(&name);
                let metadata = policy.map(|policy| &policy.metadata);
                ("networking.k8s.io/v1", key.kind, metadata)
            }
            _ => match self.source(key) {
                Some((kind, object)) => (kind.version, kind.name, Some(&object.metadata)),
                // It was deleted after the server refused it.
                None => {
                    let kind = custom::sources(key.kind).next().unwrap_or(&ApiKind::BASE);
                    (kind.version, kind.name, None)
                }
            },
        };
        Note {
            api_version,
            kind,
            namespace: name.0,
            name: name.1,
            uid: metadata.and_then(|metadata| metadata.uid.clone()),
            reason,
            message,
        }
    }
}
