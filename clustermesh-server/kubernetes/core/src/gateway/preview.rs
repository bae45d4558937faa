//! The part of `clustermesh check` for Ingress and Gateway API: one plan, whose events and statuses become results.

mod assumed;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use bytes::Bytes;
use clustermesh_api::manifest::{KIND_PROXY_GATEWAY, KIND_PROXY_ROUTE};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube_core::{ApiResource, DynamicObject, GroupVersionKind};
use serde::Deserialize as _;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::Exposure;
use super::api::{Custom, GROUP, RouteKind, at};
use super::authorities::bundle;
use super::foreign::kinds::is_policy;
use super::ingress::traefik;
use super::names::{Name, PREFIX, name_of, reference};
use super::plan::Verb;
use super::planner::Planner;
use super::policy::Policy;
use super::secrets::{PairCheck, SecretParts};
use super::settings::{DEFAULT_CONFIG, Settings};
use super::state::State;
use super::status::list;
use crate::check::{Input, Report, Verdict, identity, text, type_of};
use crate::objects::Key;

/// For Services that no API server has given an address.
pub const CLUSTER_IP: &str = "192.0.2.1";
const NETWORKING: &str = "networking.k8s.io";
const SETTINGS: [&str; 3] = ["Settings", "", DEFAULT_CONFIG];

/// Whether objects of this group and kind get a result.
pub fn is_checked((group, kind): (&str, &str)) -> bool {
    group == GROUP
        && (kind.ends_with("Route")
            || ["Gateway", "ListenerSet", "BackendTLSPolicy"].contains(&kind))
}

pub fn check(mut input: Input, check_pair: PairCheck, report: &mut Report) -> Result<()> {
    if !input
        .objects
        .iter()
        .map(type_of)
        .any(|of| is_checked(of) || of == (NETWORKING, "Ingress"))
    {
        return Ok(());
    }
    let settings = settings(&input, report)?;

    if !input.is_complete {
        assumed::services_and_gateways(&mut input.objects, report);
    }
    assumed::imports(&mut input.objects, report);
    let of_traefik = traefik_classes(&input.objects);
    assumed::classes(&mut input.objects, report);
    let mut state = load(&input, check_pair, report);
    let is_traefik = |class: Option<&str>| {
        class.is_some_and(|name| name.contains("traefik"))
            || of_traefik.contains(&class.map(str::to_owned))
    };
    for ((namespace, name), ingress) in state.ingresses.all() {
        for reason in traefik::differences(ingress, is_traefik, &settings.defaults) {
            let object = ["Ingress", namespace.as_str(), name.as_str()];
            report.add(object, Verdict::Differently, &reason);
        }
    }
    if !input.has_secrets {
        assumed::secrets(
            &input.objects,
            settings.certificate.clone(),
            &mut state,
            report,
        );
    }
    state.configs.set(
        (input.namespace.clone(), DEFAULT_CONFIG.to_owned()),
        Some(settings),
    );
    for host in state.external_names() {
        report.notes.insert(format!("{host} was not looked up"));
        state.resolved.set((String::new(), host), Some(Vec::new()));
    }
    let mut planner = Planner::default();
    let round = planner.update(&mut state, "");
    ensure!(
        round.is_some() && state.is_complete(),
        "the translation has not run; this is a bug, please report it"
    );
    for note in &planner.notes {
        match note.reason {
            "InvalidCertificateRef" if note.kind == "IngressClass" => {
                report.add(SETTINGS, Verdict::Refused, &note.message)
            }
            // No proxy runs yet.
            "NoResources" | "AddressNotAssigned" => {}
            "UnknownAnnotation" => report.note(note, Verdict::Full),
            // The path is left out or closed.
            "Ignored" if note.message.starts_with("path ") => report.note(note, Verdict::Refused),
            "Ignored" | "NotEnforced" | "ClientAddressHidden" | "NoCertificate" => {
                report.note(note, Verdict::Differently)
            }
            _ => report.note(note, Verdict::Refused),
        }
    }
    let (of_gateways, mut statuses) = (planner.gateways(), BTreeMap::new());
    for action in planner.actions().chain(&of_gateways.actions) {
        if let Verb::Status(patch) = &action.verb {
            statuses.insert(
                [&action.resource.kind, &action.name.0, &action.name.1].map(String::as_str),
                &patch["status"],
            );
        }
    }
    let manifests = round.unwrap_or_default().update.manifests;
    for object in input
        .objects
        .iter()
        .filter(|of| is_checked(type_of(of)))
        .map(identity)
    {
        match statuses.get(&object) {
            _ if !report.has(object) || report.is_unreadable(object) => {}
            Some(status) => add_conditions(object, status, report),
            None if object[0] == "BackendTLSPolicy" => {}
            None => report.add(object, Verdict::Refused, "none of its parents exists"),
        }
        add_closed_listeners(object, &manifests, report);
    }
    Ok(())
}

/// The names of Traefik's IngressClasses, and `None` if one of them is the default.
fn traefik_classes(objects: &[Value]) -> BTreeSet<Option<String>> {
    let mut names = BTreeSet::new();
    for class in objects.iter().filter(|object| {
        type_of(object) == (NETWORKING, "IngressClass")
            && text(&object["spec"]["controller"]).starts_with("traefik.io/")
    }) {
        names.insert(Some(identity(class)[2].to_owned()));
        if assumed::is_default(class) {
            names.insert(None);
        }
    }
    names
}

/// `NAMESPACE/NAME` of the ConfigMap that has the settings of classes, if it exists.
fn wanted_settings(input: &Input) -> String {
    let of_chart = || format!("{}/{DEFAULT_CONFIG}", input.namespace);
    input.config.clone().unwrap_or_else(of_chart)
}

/// Whether an object is that ConfigMap, or one of ingress-nginx that may stand in for it.
pub fn is_settings(object: &Value, input: &Input) -> bool {
    let [_, namespace, name] = identity(object);
    let is_of_nginx = object["metadata"]["labels"]["app.kubernetes.io/name"] == "ingress-nginx"
        && name.ends_with("controller");
    type_of(object) == ("", "ConfigMap")
        && (format!("{namespace}/{name}") == wanted_settings(input)
            || (is_of_nginx && input.config.is_none()))
}

fn settings(input: &Input, report: &mut Report) -> Result<Settings> {
    let (name, wanted) = (
        |of: &Value| identity(of)[1..].join("/"),
        wanted_settings(input),
    );
    let mut found = Vec::from_iter(input.objects.iter().filter(|of| is_settings(of, input)));
    if found.iter().any(|of| name(of) == wanted) {
        found.retain(|of| name(of) == wanted);
    } else {
        ensure!(input.config.is_none(), "there is no ConfigMap {wanted}");
    }
    let names = Vec::from_iter(found.iter().map(|of| name(of))).join(", ");
    ensure!(
        found.len() < 2,
        "choose one of the ConfigMaps {names} by --config"
    );
    report.notes.extend(
        found
            .first()
            .map(|_| format!("the settings of classes come from ConfigMap {names}")),
    );
    let mut map = found
        .pop()
        .map(ConfigMap::deserialize)
        .transpose()?
        .unwrap_or_default();
    map.data
        .get_or_insert_default()
        .extend(input.settings.clone());
    let settings = Settings::read(map);
    for (verdict, reason) in [
        (Verdict::Refused, &settings.refusal),
        (Verdict::Differently, &settings.ignored),
    ] {
        reason
            .iter()
            .for_each(|reason| report.add(SETTINGS, verdict, reason));
    }
    let (own, has) = (&settings.gateway, |key: &str| {
        settings.defaults.contains_key(key)
    });
    let lacks = [
        (
            settings.certificate.is_some(),
            "default-ssl-certificate (HTTPS fails for hosts without spec.tls)",
        ),
        (own.hsts.is_some(), "hsts"),
        (own.preserve_header_case, "preserve-header-case"),
        (own.access_log, "disable-access-log=false"),
        (own.buffer_requests, "proxy-request-buffering"),
        (has("proxy-body-size"), "proxy-body-size"),
        (has("proxy-read-timeout"), "proxy-read-timeout"),
    ];
    let lacks = Vec::from_iter(
        lacks
            .into_iter()
            .filter_map(|(is_set, key)| (!is_set).then_some(key)),
    )
    .join(", ");
    if !lacks.is_empty() && input.objects.iter().any(|of| of["kind"] == "Ingress") {
        report.notes.insert(format!(
            "ingress-nginx has other defaults for these settings, which are not set: {lacks}"
        ));
    }
    Ok(settings)
}

fn named<K: kube_core::Resource, T>(
    all: Vec<K>,
    read: impl Fn(K) -> Option<T>,
) -> BTreeMap<Name, T> {
    all.into_iter()
        .filter_map(|of| Some((name_of(of.meta()), read(of)?)))
        .collect()
}

fn custom<Spec: DeserializeOwned + Default>(
    objects: &[Value],
    kind: &str,
    report: &mut Report,
) -> BTreeMap<Name, Custom<Spec>> {
    for object in objects.iter().filter(|of| type_of(of) == (GROUP, kind)) {
        if let Err(error) = serde_path_to_error::deserialize::<_, Spec>(&object["spec"]) {
            let error = at("spec", &error);
            report.add(
                identity(object),
                Verdict::Refused,
                &format!("it does not fit its schema: {error}"),
            );
        }
    }
    named(report.read(objects, (GROUP, kind)), |of: DynamicObject| {
        Some(Custom::read(of))
    })
}

/// The state after all watches have listed these objects.
fn load(input: &Input, check_pair: PairCheck, report: &mut Report) -> State {
    let (all, mut state) = (
        &input.objects[..],
        State::new(input.namespace.clone(), Exposure::LoadBalancer),
    );
    state.namespaces.replace(named(
        report.read(all, ("", "Namespace")),
        |of: Namespace| {
            let mut labels = of.metadata.labels.unwrap_or_default();
            labels.insert("kubernetes.io/metadata.name".to_owned(), of.metadata.name?);
            Some(labels)
        },
    ));
    state
        .secrets
        .replace(named(report.read(all, ("", "Secret")), |mut of: Secret| {
            let plain = of.string_data.take().into_iter().flatten();
            of.data
                .get_or_insert_default()
                .extend(plain.map(|(key, text)| (key, ByteString(text.into_bytes()))));
            SecretParts::read(of, check_pair)
        }));
    state
        .services
        .replace(named(report.read(all, ("", "Service")), Some));
    state.configs.replace(named(
        report.read(all, ("", "ConfigMap")),
        |of: ConfigMap| Some(Settings::read(of)),
    ));
    state
        .bundles
        .replace(named(report.read(all, ("", "ConfigMap")), bundle));
    state.imports.replace(named(
        report.read(all, (crate::multicluster::api::GROUP, "ServiceImport")),
        Some,
    ));
    state
        .ingress_classes
        .replace(named(report.read(all, (NETWORKING, "IngressClass")), Some));
    state
        .ingresses
        .replace(named(report.read(all, (NETWORKING, "Ingress")), Some));
    state.classes.replace(custom(all, "GatewayClass", report));
    state.gateways.replace(custom(all, "Gateway", report));
    state
        .listener_sets
        .replace(custom(all, "ListenerSet", report));
    state.grants.replace(custom(all, "ReferenceGrant", report));
    state
        .tls_policies
        .replace(custom(all, "BackendTLSPolicy", report));
    for kind in RouteKind::ALL {
        state.routes[kind as usize].replace(custom(all, kind.name(), report));
    }
    state
        .foreign
        .replace(all.iter().filter_map(foreign_policy).collect());
    for is_listed in [
        &mut state.slices.is_listed,
        &mut state.opaque_secrets.is_listed,
        &mut state.proxies.is_listed,
        &mut state.foreign_kinds.is_listed,
    ] {
        *is_listed = true;
    }
    state
}

/// Files have no CRDs, whose labels would tell the kinds of policies.
fn foreign_policy(object: &Value) -> Option<(Name, Policy)> {
    let (group, kind) = Some(type_of(object)).filter(|of| !is_checked(*of))?;
    let of = ApiResource::from_gvk(&GroupVersionKind::gvk(group, "v1", kind));
    let crd = ObjectMeta {
        name: Some(format!("{}.{group}", of.plural)),
        ..ObjectMeta::default()
    };
    if !kind.ends_with("Policy") && !is_policy(&crd) {
        return None;
    }
    let policy = Policy::read(&of, &DynamicObject::deserialize(object).ok()?)?;
    Some(((crd.name?, identity(object)[1..].join("/")), policy))
}

fn add_conditions(object: [&str; 3], status: &Value, report: &mut Report) {
    for condition in list(&status["conditions"]) {
        if matches!(
            (text(&condition["type"]), text(&condition["status"])),
            ("Accepted" | "ResolvedRefs", "False") | ("PartiallyInvalid", "True")
        ) {
            let listener = status["name"]
                .as_str()
                .map(|name| format!("listener {name}: "));
            report.add(
                object,
                Verdict::Refused,
                &(listener.unwrap_or_default() + text(&condition["message"])),
            );
        }
    }
    for part in ["listeners", "parents", "ancestors"]
        .into_iter()
        .flat_map(|field| list(&status[field]))
    {
        add_conditions(object, part, report);
    }
}

/// A route's status says that it is accepted, even if its listener is refused.
fn add_closed_listeners(
    route: [&str; 3],
    manifests: &BTreeMap<Key, Option<Bytes>>,
    report: &mut Report,
) {
    let spec = |kind, namespace: &str, name: &str| {
        let json = manifests.get(&Key {
            kind,
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        })?;
        Some(serde_json::from_slice::<Value>(json.as_ref()?).ok()?["spec"].take())
    };
    let [kind, namespace, name] = route;
    let name = reference(namespace, format!("{}.{name}", kind.to_ascii_lowercase())).name;
    let own = spec(KIND_PROXY_ROUTE, namespace, &name).unwrap_or_default();
    for parent in list(&own["parents"]) {
        let [namespace, name] = ["namespace", "name"].map(|field| text(&parent["gateway"][field]));
        let gateway = spec(KIND_PROXY_GATEWAY, namespace, name).unwrap_or_default();
        for listener in list(&parent["listeners"]) {
            if list(&gateway["listeners"])
                .iter()
                .all(|of| of["name"] != *listener)
            {
                let name = name.trim_prefix(PREFIX);
                report.add(
                    route,
                    Verdict::Refused,
                    &format!(
                        "listener {} of Gateway {namespace}/{name} is not served",
                        text(listener)
                    ),
                );
            }
        }
    }
}
