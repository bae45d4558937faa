//! The same routes for `clustermesh apply`. No API server has checked them and they get no status, so each fault is an error.

use std::collections::BTreeSet;

use clustermesh_api::manifest::{
    API_VERSION, BackendProtocol, DEFAULT_NAMESPACE, KIND_PROXY_ROUTE, Reference, RouteBackend,
    ServiceParent,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{NO_HOSTNAMES, manifest_name, spec, target};
use crate::gateway::api::{Custom, GROUP, ObjectRef, Route, RouteKind, at};
use crate::gateway::rules::translate_rules;
use crate::gateway::status::Problem;
use crate::gateway::target::Target;

/// An HTTPRoute or GRPCRoute as a ProxyRoute.
#[derive(Debug)]
pub struct Standalone {
    /// The ProxyRoute, which has not been checked as a whole.
    pub manifest: Value,
    /// About a field that has no effect.
    pub note: Option<&'static str>,
}

/// Translates an HTTPRoute or GRPCRoute whose parents are Services, or returns its faults. `None` for other objects.
#[must_use]
pub fn standalone(object: &Value) -> Option<Result<Standalone, Vec<String>>> {
    let mut kinds = [RouteKind::Http, RouteKind::Grpc].into_iter();
    let kind = kinds.find(|kind| object["kind"] == kind.name())?;
    let (group, _) = object["apiVersion"].as_str()?.split_once('/')?;
    (group == GROUP).then(|| translate(kind, object))
}

fn translate(kind: RouteKind, object: &Value) -> Result<Standalone, Vec<String>> {
    let text = |field: &str| object["metadata"][field].as_str();
    let namespace = text("namespace").unwrap_or(DEFAULT_NAMESPACE);
    let name = text("name").ok_or_else(|| vec!["metadata.name is missing".to_owned()])?;
    let route: Custom<Route> = Custom {
        types: None,
        metadata: ObjectMeta {
            namespace: Some(namespace.to_owned()),
            name: Some(name.to_owned()),
            annotations: strictly("metadata.annotations", &object["metadata"]["annotations"])
                .map_err(|text| vec![text])?,
            ..ObjectMeta::default()
        },
        spec: strictly("spec", &object["spec"]).map_err(|text| vec![text])?,
        status: Value::Null,
    };
    let mut faults = Vec::new();
    if route.spec.parent_refs.is_empty() {
        faults.push("spec.parentRefs: name a Service".to_owned());
    }
    let mut parents = Vec::new();
    for (index, written) in route.spec.parent_refs.iter().enumerate() {
        let place = format!("spec.parentRefs[{index}]");
        let read = |written| parent(written, namespace).map_err(|text| format!("{place}: {text}"));
        match strictly(&place, written).and_then(read) {
            Ok(parent) => parents.push(parent),
            Err(text) => faults.push(text),
        }
    }
    let backend = |written: &ObjectRef, _: &mut BTreeSet<Target>| backend(kind, written);
    let translated = translate_rules(kind, &route, &backend);
    let problems = translated.invalid.into_iter().chain(translated.references);
    faults.extend(
        problems
            .map(|problem| problem.message)
            .chain(translated.ignored),
    );
    if !faults.is_empty() {
        return Err(faults);
    }
    Ok(Standalone {
        manifest: json!({"apiVersion": API_VERSION, "kind": KIND_PROXY_ROUTE,
            "metadata": {"namespace": namespace, "name": manifest_name(kind, name)},
            "spec": spec(parents, 0, translated.rules)}),
        note: route.spec.hostnames.first().map(|_| NO_HOSTNAMES),
    })
}

/// A misspelt condition would otherwise match every request.
fn strictly<T: DeserializeOwned>(place: &str, value: &Value) -> Result<T, String> {
    let mut unknown: Vec<String> = Vec::new();
    let mut note = |path: serde_ignored::Path<'_>| unknown.push(path.to_string().replace(".?", ""));
    let reader = serde_ignored::Deserializer::new(value, &mut note);
    let read = serde_path_to_error::deserialize(reader).map_err(|error| at(place, &error))?;
    // The translation tells the type of a new path by the field that has it.
    unknown.retain(|field| !field.ends_with(".path.type"));
    match unknown.is_empty() {
        true => Ok(read),
        false => Err(format!("{place}: unknown fields: {}", unknown.join(", "))),
    }
}

fn parent(written: ObjectRef, own: &str) -> Result<ServiceParent, String> {
    let found = target(&written, own).filter(|_| written.kind.as_deref() == Some("Service"));
    let found = found
        .ok_or("without Kubernetes a parent must be a Service; write a ProxyRoute for a gateway")?;
    found.map_err(|problem| problem.message)?;
    if written.section_name.is_some() {
        return Err("sectionName needs Kubernetes; write the port's number as `port`".to_owned());
    }
    Ok(ServiceParent {
        namespace: written.namespace,
        name: written.name,
        port: written.port,
        cluster_ips: Vec::new(),
    })
}

fn backend(kind: RouteKind, written: &ObjectRef) -> Result<RouteBackend, Problem> {
    let port = written.port.filter(|_| written.is("", "Service"));
    let port = port.ok_or_else(|| {
        let text = format!("backend {} must be a Service with a port", written.name);
        Problem::new("InvalidKind", text)
    })?;
    Ok(RouteBackend {
        service: Some(Reference {
            namespace: written.namespace.clone(),
            name: written.name.clone(),
        }),
        port,
        protocol: match kind {
            RouteKind::Grpc => BackendProtocol::Http2,
            _ => BackendProtocol::Http1,
        },
        ..RouteBackend::INVALID
    })
}
