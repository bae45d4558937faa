//! `clustermesh check`: what the controller would make of some objects. It runs the controller's own translations, and writes nothing.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Namespace, Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::fabric::FabricArgs;
use crate::note::Note;
use crate::objects::{Objects, Seen};
use crate::{custom, gateway};

/// Kinds with routes, policies or addresses that the controller does not read, by the ends of their groups.
const UNREAD: [(&str, &str); 9] = [
    (
        "cilium.io",
        "CiliumClusterwideEnvoyConfig CiliumEnvoyConfig CiliumLocalRedirectPolicy",
    ),
    ("extensions", "Ingress"),
    ("k8s.nginx.org", "TransportServer VirtualServer"),
    ("metallb.io", "AddressPool"),
    (
        "policy.networking.k8s.io",
        "AdminNetworkPolicy BaselineAdminNetworkPolicy",
    ),
    ("projectcalico.org", "GlobalNetworkPolicy NetworkPolicy"),
    ("projectcontour.io", "HTTPProxy"),
    (
        "traefik.containo.us",
        "IngressRoute IngressRouteTCP IngressRouteUDP",
    ),
    ("traefik.io", "IngressRoute IngressRouteTCP IngressRouteUDP"),
];

/// The objects, and the installation that is assumed.
#[derive(Default)]
pub struct Input {
    /// Objects of any kinds.
    pub objects: Vec<Value>,
    /// They are all that a cluster has. Otherwise missing Services and Gateways are assumed to exist.
    pub is_complete: bool,
    /// The same for Secrets.
    pub has_secrets: bool,
    /// The cluster's name, which policies can select.
    pub cluster: String,
    /// The chart's namespace.
    pub namespace: String,
    /// `NAMESPACE/NAME` of the ConfigMap with the settings of classes. `None` takes the chart's, or else ingress-nginx's.
    pub config: Option<String>,
    /// Keys that override it.
    pub settings: BTreeMap<String, String>,
}

/// How an object would be served.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// As it is written.
    #[default]
    Full,
    /// Without a part, or with another meaning.
    Differently,
    /// Not at all, in whole or in part.
    Refused,
}

/// The result for one object.
#[derive(Debug, Default, Serialize)]
pub struct Finding {
    /// Its kind.
    pub kind: String,
    /// Empty if its kind has no namespaces.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// The worst outcome of its parts.
    pub result: Verdict,
    /// How it differs, or why it is refused.
    pub reasons: BTreeSet<String>,
}

/// The results for all objects.
#[derive(Debug, Default)]
pub struct Report {
    /// By kind, namespace and name.
    pub findings: BTreeMap<[String; 3], Finding>,
    /// Assumptions, and differences that concern many objects.
    pub notes: BTreeSet<String>,
}

pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Kind, namespace and name.
pub(crate) fn identity(object: &Value) -> [&str; 3] {
    [
        &object["kind"],
        &object["metadata"]["namespace"],
        &object["metadata"]["name"],
    ]
    .map(text)
}

fn group_of(version: &str) -> &str {
    version.split_once('/').unwrap_or_default().0
}

/// Group and kind.
pub(crate) fn type_of(object: &Value) -> (&str, &str) {
    (group_of(text(&object["apiVersion"])), text(&object["kind"]))
}

fn is_unread((group, kind): (&str, &str)) -> bool {
    UNREAD
        .iter()
        .any(|(end, kinds)| group.ends_with(end) && kinds.split(' ').any(|of| of == kind))
}

fn fabric_args(metallb: &str) -> FabricArgs {
    FabricArgs {
        metallb_namespace: Some(metallb.to_owned()),
        cilium_namespace: Some("kube-system".to_owned()),
        ..FabricArgs::default()
    }
}

/// Whether [`check`] needs the objects of this group and kind, which a CRD defines.
pub fn is_input(kind: (&str, &str)) -> bool {
    scope(kind).is_some()
        || is_unread(kind)
        || ["GatewayClass", "ReferenceGrant", "ServiceImport"].contains(&kind.1)
}

/// Whether objects of a kind get a result, and if so, whether they have namespaces.
fn scope(of: (&str, &str)) -> Option<bool> {
    let is = |version: &str, name: &str| (group_of(version), name) == of;
    if let Some(kind) = custom::kinds().find(|kind| is(kind.version, kind.name)) {
        return Some(kind.scope == clustermesh_api::manifest::Scope::Namespace);
    }
    match of {
        ("networking.k8s.io", "Ingress" | "NetworkPolicy") => Some(true),
        _ if gateway::preview::is_checked(of) => Some(true),
        _ => fabric_args("")
            .kinds()
            .iter()
            .any(|kind| is(kind.version, kind.name))
            .then_some(of.0 == "metallb.io"),
    }
}

impl Report {
    pub(crate) fn add(&mut self, object: [&str; 3], verdict: Verdict, reason: &str) {
        let key = object.map(str::to_owned);
        let [kind, namespace, name] = key.clone();
        let finding = self.findings.entry(key).or_insert(Finding {
            kind,
            namespace,
            name,
            ..Finding::default()
        });
        finding.result = finding.result.max(verdict);
        finding
            .reasons
            .extend((!reason.is_empty()).then(|| reason.to_owned()));
    }

    pub(crate) fn has(&self, object: [&str; 3]) -> bool {
        self.findings.contains_key(&object.map(str::to_owned))
    }

    /// Adds an event of the controller, if its object gets a result.
    pub(crate) fn note(&mut self, note: &Note, verdict: Verdict) {
        let object = [note.kind, note.namespace.as_str(), note.name.as_str()];
        if self.has(object) {
            self.add(object, verdict, &note.message);
        }
    }

    /// The objects of one kind. An API server would refuse those that cannot be read.
    pub(crate) fn read<K: DeserializeOwned>(
        &mut self,
        objects: &[Value],
        of: (&str, &str),
    ) -> Vec<K> {
        let mut all = Vec::new();
        for object in objects.iter().filter(|object| type_of(object) == of) {
            match serde_path_to_error::deserialize(object) {
                Ok(read) => all.push(read),
                Err(error) if self.has(identity(object)) => self.add(
                    identity(object),
                    Verdict::Refused,
                    &format!("it does not fit its schema: {error}"),
                ),
                // The error could quote a Secret.
                Err(_) => {
                    _ = self.notes.insert(format!(
                        "{} does not fit its schema, and is left out",
                        identity(object).join(" ")
                    ))
                }
            }
        }
        all
    }
}

/// Translates the objects as if they all were meant for Clustermesh, with every optional part turned on.
///
/// # Errors
/// The ConfigMap with the settings is missing, or there are several.
pub fn check(mut input: Input, check_pair: gateway::PairCheck) -> anyhow::Result<Report> {
    let mut report = Report::default();
    admit(&mut input.objects, &mut report);
    policies_and_addresses(&input, &mut report);
    gateway::preview::check(input, check_pair, &mut report)?;
    Ok(report)
}

/// Unknown kinds get no result, so a misspelling of these would pass the check.
const COMMON_KINDS: &str = "CiliumNetworkPolicy GRPCRoute Gateway HTTPRoute Ingress List NetworkPolicy Service TracingPolicy";

/// Fills in what an API server would, and lists the objects that get a result.
fn admit(objects: &mut Vec<Value>, report: &mut Report) {
    for object in objects.iter().map(identity) {
        let letters = object[0].trim_matches(|of: char| !of.is_alphabetic());
        let is_meant = |kind: &&str| *kind != object[0] && kind.eq_ignore_ascii_case(letters);
        if let Some(kind) = COMMON_KINDS.split(' ').find(is_meant) {
            report.add(
                object,
                Verdict::Refused,
                &format!("its kind must be spelt {kind}"),
            );
        }
    }
    objects.retain(|of| of["metadata"].is_object());
    let mut namespaces = BTreeSet::new();
    for object in objects.iter_mut() {
        let (scope, kind) = (scope(type_of(object)), text(&object["kind"]));
        let is_service = type_of(object) == ("", "Service") && object["spec"].is_object();
        if scope == Some(false) || kind == "Namespace" || kind.ends_with("Class") {
            object["metadata"]["namespace"] = Value::Null;
        } else if text(&object["metadata"]["namespace"]).is_empty() {
            object["metadata"]["namespace"] = json!("default");
        }
        object["status"] = Value::Null;
        namespaces.insert(text(&object["metadata"]["namespace"]).to_owned());
        if is_service
            && object["spec"]["type"] != "ExternalName"
            && text(&object["spec"]["clusterIP"]).is_empty()
        {
            object["spec"]["clusterIP"] = json!(gateway::preview::CLUSTER_IP);
            object["spec"]["clusterIPs"] = json!([gateway::preview::CLUSTER_IP]);
        }
        if scope.is_some() || (is_service && object["spec"]["type"] == "LoadBalancer") {
            match report.has(identity(object)) {
                true => report.add(
                    identity(object),
                    Verdict::Differently,
                    "it occurs more than once, and only the last one was checked",
                ),
                false => report.add(identity(object), Verdict::Full, ""),
            }
        } else if is_unread(type_of(object)) {
            let [kind, namespace, name] = identity(object);
            let kind = format!("{kind}.{}", type_of(object).0);
            report.add(
                [kind.as_str(), namespace, name],
                Verdict::Refused,
                "the controller does not read this kind",
            );
        }
    }
    namespaces.remove("");
    let implied = namespaces
        .into_iter()
        .map(|name| json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}));
    // Of two objects with one name, the later one counts.
    *objects = implied.chain(std::mem::take(objects)).collect();
}

fn policies_and_addresses(input: &Input, report: &mut Report) {
    let (all, mut objects) = (&input.objects[..], Objects::default());
    objects.cluster.clone_from(&input.cluster);
    let metallb = all.iter().find(|of| type_of(of).0 == "metallb.io");
    let args = fabric_args(metallb.map_or("metallb-system", |of| identity(of)[1]));
    objects.set_fabric(args.clone());
    // The controller leaves MetalLB's and Cilium's kinds alone while it sees their pods.
    objects.see(Seen::<Pod>::All(Vec::new()));
    objects.see(Seen::<Node>::All(Vec::new()));
    objects.see(Seen::<Namespace>::All(report.read(all, ("", "Namespace"))));
    objects.see(Seen::<Service>::All(report.read(all, ("", "Service"))));
    objects.see(Seen::<EndpointSlice>::All(
        report.read(all, ("discovery.k8s.io", "EndpointSlice")),
    ));
    objects.see(Seen::<NetworkPolicy>::All(
        report.read(all, ("networking.k8s.io", "NetworkPolicy")),
    ));
    for kind in custom::kinds() {
        let found = report.read(all, (group_of(kind.version), kind.name));
        if custom::is_tracing_policy(kind) && !found.is_empty() {
            report.notes.insert("TracingPolicies also depend on the kernel; each node reports its own result after the installation".to_owned());
        }
        objects.see_custom(kind, Seen::All(found));
    }
    for kind in args.kinds() {
        objects.see_fabric(
            kind,
            Seen::All(report.read(all, (group_of(kind.version), kind.name))),
        );
    }
    objects.set_stored(BTreeMap::new());
    objects.take_difference();
    for note in objects.proxy_notes() {
        report.note(&note, Verdict::Full);
    }
    for note in objects.notes() {
        let is_refused = ["NotEnforced", "NotInMesh"].contains(&note.reason)
            || note.message.starts_with("the mesh ignores it,");
        report.note(
            &note,
            if is_refused {
                Verdict::Refused
            } else {
                Verdict::Differently
            },
        );
    }
}
