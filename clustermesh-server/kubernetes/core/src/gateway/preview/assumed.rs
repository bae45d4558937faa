//! The objects that `clustermesh check` assumes: our classes, and what files refer to but do not have.

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_api::manifest::ProxyCertificateSpec;

use serde_json::{Value, json};

use super::{CLUSTER_IP, NETWORKING, is_checked};
use crate::check::{Report, Verdict, identity, text, type_of};
use crate::gateway::api::GROUP;
use crate::gateway::names::Name;
use crate::gateway::passwords::PasswordSecret;
use crate::gateway::policy::envoy;
use crate::gateway::secrets::SecretParts;
use crate::gateway::state::State;
use crate::gateway::status::list;
use crate::gateway::{CONTROLLER, external};

const DEFAULT_ANNOTATION: &str = "ingressclass.kubernetes.io/is-default-class";
/// Ports that references do not number count from here.
const FIRST_PORT: usize = 40_000;

/// Makes every class ours. Each keeps its name, so its hosts stay apart from those of the others.
pub fn classes(objects: &mut Vec<Value>, report: &mut Report) {
    let is_default = |of: &Value| of["metadata"]["annotations"][DEFAULT_ANNOTATION] == "true";
    let default = objects
        .iter()
        .find(|of| is_default(of))
        .map_or("clustermesh", |of| identity(of)[2])
        .to_owned();
    let mut wanted = BTreeSet::from([(NETWORKING, default.clone())]);
    for object in objects.iter() {
        let spec = &object["spec"];
        match type_of(object) {
            (NETWORKING, "Ingress") => {
                let names = [
                    &spec["ingressClassName"],
                    &object["metadata"]["annotations"]["kubernetes.io/ingress.class"],
                ];
                wanted.extend(
                    names
                        .into_iter()
                        .filter_map(|name| Some((NETWORKING, name.as_str()?.to_owned()))),
                );
            }
            (GROUP, "Gateway") => {
                _ = wanted.insert((GROUP, text(&spec["gatewayClassName"]).to_owned()))
            }
            _ => {}
        }
    }
    for (group, name) in wanted {
        let (kind, controller, parameters) = match group {
            GROUP => ("GatewayClass", "controllerName", "parametersRef"),
            _ => ("IngressClass", "controller", "parameters"),
        };
        let mut class = json!({"apiVersion": format!("{group}/v1"), "kind": kind, "spec": {controller: CONTROLLER},
            "metadata": {"name": name, "annotations": {DEFAULT_ANNOTATION: (name == default).to_string()}}});
        match objects
            .iter()
            .find(|of| identity(of) == [kind, "", name.as_str()])
        {
            Some(own) if own["spec"][controller] == CONTROLLER => {
                class["spec"] = own["spec"].clone()
            }
            Some(other) if other["spec"][parameters].is_object() => {
                let reason = format!(
                    "the settings in its {} are not read",
                    text(&other["spec"][parameters]["kind"])
                );
                report.add(identity(other), Verdict::Differently, &reason);
            }
            _ => {}
        }
        objects.push(class);
    }
}

/// The values of all fields with this name, at any depth. A list stands for its items.
fn fields<'a>(of: &'a Value, name: &str) -> Vec<&'a Value> {
    let mut found = match &of[name] {
        Value::Null => Vec::new(),
        Value::Array(items) => items.iter().collect(),
        one => vec![one],
    };
    let inner = of
        .as_object()
        .into_iter()
        .flat_map(|all| all.values())
        .chain(list(of));
    found.extend(inner.flat_map(|value| fields(value, name)));
    found
}

fn routes(objects: &[Value]) -> impl Iterator<Item = &Value> {
    objects
        .iter()
        .filter(|of| is_checked(type_of(of)) || type_of(of) == (NETWORKING, "Ingress"))
}

fn target(from: &Value, to: &Value) -> Name {
    (
        to["namespace"]
            .as_str()
            .unwrap_or(identity(from)[1])
            .to_owned(),
        text(&to["name"]).to_owned(),
    )
}

fn annotation<'a>(of: &'a Value, name: &str) -> Option<&'a str> {
    of["metadata"]["annotations"][format!("nginx.ingress.kubernetes.io/{name}")].as_str()
}

/// The Service and port of an `auth-url`.
fn auth_service(ingress: &Value) -> Option<Value> {
    let (scheme, rest) = annotation(ingress, "auth-url")?.trim().split_once("://")?;
    let authority = rest.split(['/', '$']).next()?;
    let (host, port) = authority
        .split_once(':')
        .unwrap_or((authority, if scheme == "https" { "443" } else { "80" }));
    let ((namespace, name), port) = (external::service(host)?, port.parse::<u16>().ok()?);
    Some(json!({"namespace": namespace, "name": name, "port": port}))
}

fn tell(kind: &str, names: &[Name], report: &mut Report) {
    if let Some((namespace, name)) = names.first() {
        report.notes.insert(format!(
            "missing {kind}s are assumed to be in order: {} in all, such as {namespace}/{name}",
            names.len()
        ));
    }
}

pub fn services_and_gateways(objects: &mut Vec<Value>, report: &mut Report) {
    let (mut services, mut gateways) = (
        BTreeMap::<Name, Vec<Value>>::new(),
        BTreeMap::<Name, Vec<Value>>::new(),
    );
    let policies = objects
        .iter()
        .filter(|of| type_of(of) == (envoy::GROUP, envoy::SECURITY));
    for route in routes(objects).chain(policies) {
        let (spec, auth) = (&route["spec"], auth_service(route));
        let protocol = text(&route["kind"])
            .trim_end_matches("Route")
            .replace("GRPC", "HTTP");
        let (meshed, parents): (Vec<&Value>, Vec<&Value>) = list(&spec["parentRefs"])
            .iter()
            .partition(|of| of["kind"] == "Service");
        let backends = ["service", "backendRefs", "backendRef"]
            .into_iter()
            .flat_map(|name| fields(spec, name));
        for to in backends
            .chain(meshed)
            .chain(&auth)
            .filter(|of| of.is_object())
        {
            let (ports, port) = (services.entry(target(route, to)).or_default(), &to["port"]);
            let number = port
                .as_u64()
                .or(port["number"].as_u64())
                .unwrap_or((FIRST_PORT + ports.len()) as u64);
            let transport = if protocol == "UDP" { "UDP" } else { "TCP" };
            ports.push(json!({"name": port["name"].as_str().or(to["sectionName"].as_str()), "port": number, "protocol": transport}));
        }
        for to in parents {
            let listeners = gateways.entry(target(route, to)).or_default();
            let name = to["sectionName"].as_str().map_or_else(
                || format!("{}-{}", protocol.to_lowercase(), to["port"]),
                str::to_owned,
            );
            let port = to["port"]
                .as_u64()
                .unwrap_or((FIRST_PORT + listeners.len()) as u64);
            if listeners.iter().all(|of| of["name"] != name) {
                listeners.push(json!({"name": name, "port": port, "protocol": protocol, "tls": {"mode": "Passthrough"},
                    "allowedRoutes": {"namespaces": {"from": "All"}}}));
            }
        }
    }
    for (group, kind, mut missing) in [("", "Service", services), (GROUP, "Gateway", gateways)] {
        for object in objects.iter().filter(|of| type_of(of) == (group, kind)) {
            missing.remove(&target(object, &object["metadata"]));
        }
        tell(kind, &Vec::from_iter(missing.keys().cloned()), report);
        objects.extend(missing.into_iter().map(|((namespace, name), ports)| {
let (version, spec) = match group {
GROUP => (format!("{GROUP}/v1"), json!({"gatewayClassName": "clustermesh", "listeners": ports})),
_ => ("v1".to_owned(), json!({"clusterIP": CLUSTER_IP, "ports": ports})),
};
json!({"apiVersion": version, "kind": kind, "metadata": {"namespace": namespace, "name": name}, "spec": spec})
}));
    }
}

/// `default` is the Secret of the default certificate.
pub fn secrets(objects: &[Value], default: Option<Name>, state: &mut State, report: &mut Report) {
    let mut missing = BTreeSet::from_iter(default);
    for of in routes(objects) {
        let references = ["certificateRefs", "clientCertificateRef"]
            .into_iter()
            .flat_map(|name| fields(&of["spec"], name));
        missing.extend(references.map(|to| target(of, to)));
        let annotated = ["auth-secret", "auth-tls-secret"]
            .into_iter()
            .filter_map(|name| annotation(of, name)?.rsplit('/').next());
        let names = fields(&of["spec"], "secretName")
            .into_iter()
            .map(text)
            .chain(annotated);
        missing.extend(names.map(|name| (identity(of)[1].to_owned(), name.to_owned())));
    }
    let missing = Vec::from_iter(
        missing
            .into_iter()
            .filter(|of| state.secret_parts(&of.0, &of.1).is_none()),
    );
    tell("Secret", &missing, report);
    // These pass the checks of manifests, and are good for nothing else.
    let (pem, hash) = (
        "-----BEGIN CERTIFICATE-----",
        "$apr1$assumed0$0000000000000000000000",
    );

    for name in missing {
        let parts = SecretParts {
            certificate: Some(Ok(ProxyCertificateSpec {
                chain: pem.to_owned(),
                private_key: "PRIVATE KEY-----".to_owned(),
            })),
            authorities: Some(Ok(pem.to_owned())),
            passwords: Some(PasswordSecret::with_user("user", hash)),
        };
        state.secrets.set(name, Some(parts));
    }
}
