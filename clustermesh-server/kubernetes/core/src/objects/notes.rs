//! Notes for operators about their objects.

use std::collections::BTreeSet;
use std::collections::btree_map::Range;

use clustermesh_api::manifest::{
    ApiKind, CiliumPolicyManifest, CiliumService, CiliumSide, KIND_CILIUM_CLUSTERWIDE_POLICY,
    KIND_CILIUM_POLICY, KIND_LOAD_BALANCER_IP, KIND_NETWORK_POLICY, KIND_SERVICE,
    KIND_TRACING_POLICY, KIND_WORKLOAD, Manifest, PolicyType, VISIBILITY_ANNOTATION, Visibility,
    cilium_label_key,
};
use k8s_openapi::api::core::v1::Service;

use super::{Instead, Key, Name, Objects};
use crate::custom;
use crate::note::Note;
use crate::translate;

/// Fields of one policy that a note names.
const FIELDS_NAMED_MAX: usize = 8;
const NEEDS_PROXY: &str = "needs the Helm value proxy.enabled";
const OWN_NODE: &str =
    "ingressDeny holds for a pod's own node only where the agent has policies_for_node = true";

/// The note for a policy that denies ingress from its pods' own nodes.
#[must_use]
pub fn own_node_note(policy: &CiliumPolicyManifest) -> Option<&'static str> {
    let denies = |side: &CiliumSide<'_>| {
        side.is_deny && side.direction == PolicyType::Ingress && side.includes_own_node()
    };
    let mut rules = policy.rules();
    rules
        .any(|(_, rule)| rule.node_selector.is_none() && rule.sides().iter().any(denies))
        .then_some(OWN_NODE)
}

/// The fields that allow nothing without the proxy.
fn needing_proxy(policy: &CiliumPolicyManifest) -> Vec<String> {
    let mut places = Vec::new();
    for (rule, spec) in policy.rules() {
        let needed = spec
            .proxied()
            .into_iter()
            .filter(|ports| !ports.is_optional);
        places.extend(needed.map(|ports| format!("{rule}.{}", ports.place)));
    }
    places
}

fn is_named(wanted: &CiliumService, name: &Name, service: &Service) -> bool {
    let is_within = |namespace: &str| namespace.is_empty() || namespace == name.0;
    if let Some(named) = &wanted.k8s_service {
        return named.service_name == name.1 && is_within(&named.namespace);
    }
    let labels = service.metadata.labels.as_ref();
    wanted.k8s_service_selector.as_ref().is_some_and(|wanted| {
        is_within(&wanted.namespace)
            && wanted
                .selector
                .matches(|key| labels?.get(cilium_label_key(key)).map(String::as_str))
    })
}

impl Objects {
    /// The mesh has the object now, or has it not.
    pub(super) fn look_for_ignored(&mut self, key: &Key, is_in_mesh: bool) {
        let ignored = match key.kind {
            KIND_SERVICE if self.is_confined(&key.name()) => Some(format!(
                "it is served in this cluster only: {}",
                translate::local_namespace::CAUSE
            )),
            _ if !is_in_mesh => None,
            KIND_SERVICE => {
                let name = key.name();
                let service = self.services.get(&name);
                service.and_then(|service| {
                    let mut backends = self.backends(&name);
                    // Connectors call the Service's own VIP, and so reach its hosts too.
                    backends.has_others &= self.connectors.is_none();
                    translate::ignored(service, &backends, self.is_global(&name))
                })
            }
            KIND_CILIUM_POLICY | KIND_CILIUM_CLUSTERWIDE_POLICY => self.unenforced(key),
            KIND_WORKLOAD => self.ignored_visibility(key).or_else(|| {
                let error = self.pods.get(&key.name())?.socket_lb().err()?;
                Some(format!("{error}; correct it on the pod"))
            }),
            KIND_TRACING_POLICY => {
                let policy = self.source(key).map(|(_, policy)| &policy.data["spec"]);
                let note = "it applies to pods only: not to processes of the host, and not to pods with hostNetwork";
                policy
                    .filter(|spec| spec["podSelector"].is_null())
                    .map(|_| note.to_owned())
            }
            _ => self.shadowed(key),
        };
        match ignored.or_else(|| self.group.note(key).filter(|_| is_in_mesh)) {
            None => drop(self.ignoring.remove(key)),
            Some(ignored) => drop(self.ignoring.insert(key.clone(), ignored)),
        }
    }

    /// Says why the annotation for L7 visibility does nothing for a pod.
    fn ignored_visibility(&self, key: &Key) -> Option<String> {
        let own = &self.pods.get(&key.name())?.metadata.annotations;
        match translate::visibility::chosen(own, self.visibility(&key.namespace)) {
            Err(error) => Some(format!("{error}; correct it on the pod or its namespace")),
            Ok(found) => (self.lacks_proxy && found != Visibility::default()).then(|| {
                format!("annotation {VISIBILITY_ANNOTATION} needs the Helm value proxy.enabled")
            }),
        }
    }

    /// Names the fields of a policy that allow nothing, because the mesh does not enforce them.
    fn unenforced(&self, key: &Key) -> Option<String> {
        let policy = self.translation(key)?.clone().ok()?;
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
        let mut fields = policy.invalid_rules();
        fields.extend(policy.dropped());
        fields.extend(translate::unmatched_peers(&policy));
        fields.extend(self.absent_services(&policy));
        if self.lacks_proxy {
            let places = needing_proxy(&policy).into_iter();
            fields.extend(places.map(|place| format!("{place} ({NEEDS_PROXY})")));
        }
        let of_node = own_node_note(&policy);
        if fields.is_empty() {
            return of_node.map(str::to_owned);
        }
        if fields.len() > FIELDS_NAMED_MAX {
            fields.truncate(FIELDS_NAMED_MAX);
            fields.push("and more".to_owned());
        }
        let of_node = of_node.map(|note| format!("; {note}")).unwrap_or_default();
        Some(format!(
            "the mesh does not enforce all of it; traffic that only these fields allow is dropped: {}{of_node}",
            fields.join(", ")
        ))
    }

    /// The `toServices` that name a Service which the mesh lacks, such as a headless one. The periodic comparison notices a
    /// Service that is newer than the policy.
    fn absent_services(&self, policy: &CiliumPolicyManifest) -> Vec<String> {
        let is_absent =
            |name: &Name| matches!(self.wanted(&Key::new(KIND_SERVICE, name)), Some(Err(_)));
        let mut found = Vec::new();
        for (place, rule) in policy.rules() {
            for (index, egress) in rule.egress.iter().enumerate() {
                for wanted in egress.to_services.iter().flatten() {
                    let mut all = self.candidates(wanted);
                    let absent = all.find(|&(name, service)| {
                        is_named(wanted, name, service) && is_absent(name)
                    });
                    if let Some(((namespace, name), _)) = absent {
                        found.push(format!(
                            "{place}.egress[{index}].toServices (the mesh lacks the Service {namespace}/{name}: select its pods by toEndpoints)"
                        ));
                    }
                }
            }
        }
        found
    }

    /// The Services that a `toServices` can mean. A pass over all for each policy would grow with the square.
    fn candidates(&self, wanted: &CiliumService) -> Range<'_, Name, Service> {
        let (namespace, name) = match (&wanted.k8s_service, &wanted.k8s_service_selector) {
            (Some(named), _) => (named.namespace.as_str(), Some(&named.service_name)),
            (None, Some(selected)) => (selected.namespace.as_str(), None),
            (None, None) => ("", None),
        };
        let first = (namespace.to_owned(), name.cloned().unwrap_or_default());
        match name {
            _ if namespace.is_empty() => self.services.range(Name::default()..),
            Some(_) => self.services.range(first.clone()..=first),
            None => self
                .services
                .range(first..(format!("{namespace}\0"), String::new())),
        }
    }

    /// Names the fields of policies that a cluster without the proxy would not enforce.
    pub fn proxy_notes(&self) -> impl Iterator<Item = Note> {
        self.translated.iter().flat_map(move |(key, manifest)| {
            let places = match manifest {
                Ok(Manifest::CiliumPolicy(policy)) => needing_proxy(policy),
                _ => Vec::new(),
            };
            let message = |place| format!("{place} {NEEDS_PROXY}, which is off by default");
            places
                .into_iter()
                .map(move |place| self.note(key, "PartlyEnforced", message(place)))
        })
    }

    /// All that there is to say now.
    #[must_use]
    pub fn notes(&self) -> BTreeSet<Note> {
        let left_out = self.left_out.keys().filter_map(|key| self.lack_note(key));
        let ignoring = self
            .ignoring
            .keys()
            .filter_map(|key| self.ignoring_note(key));
        left_out
            .chain(ignoring)
            .chain(self.connector_notes())
            .chain(self.fabric.output.notes.iter().cloned())
            .collect()
    }

    pub(super) fn lack_note(&self, key: &Key) -> Option<Note> {
        let lack = self.left_out.get(key)?;
        let reason = match lack.instead {
            Instead::Nothing => "NotInMesh",
            Instead::Ordinary => "NotGlobal",
            Instead::EarlierAnnotations => "EditRefused",
            Instead::Closed | Instead::NothingVisible | Instead::NoPeer | Instead::Before => {
                "NotEnforced"
            }
        };
        Some(self.note(key, reason, format!("it {lack}")))
    }

    pub(super) fn ignoring_note(&self, key: &Key) -> Option<Note> {
        let reason = match key.kind {
            KIND_CILIUM_POLICY | KIND_CILIUM_CLUSTERWIDE_POLICY | KIND_TRACING_POLICY => {
                "PartlyEnforced"
            }
            _ => "Ignored",
        };
        Some(self.note(key, reason, self.ignoring.get(key)?.clone()))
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
        if let Some(translated) = self.fabric.output.manifests.get(key) {
            return translated.origin.note(reason, message);
        }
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
