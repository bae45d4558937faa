//! The translation. It reads all versions of SMI's kinds, and refuses what it cannot express.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clustermesh_api::manifest::{
    CILIUM_API_VERSION, DEFAULT_NAMESPACE, KIND_CILIUM_POLICY, Manifest,
};
use clustermesh_api::pattern::Pattern;
use clustermesh_api::records::{NAMESPACE_LABEL, SERVICE_ACCOUNT_LABEL};
use clustermesh_kubernetes_core::gateway::{may_be_http, standalone};
use serde_json::{Value, json};

const GROUP_SUFFIX: &str = ".smi-spec.io";
const SPECIAL_IN_REGEX: [char; 14] = [
    '\\', '.', '+', '*', '?', '(', ')', '|', '[', ']', '{', '}', '^', '$',
];

#[derive(Debug, Default)]
pub struct Converted {
    pub objects: Vec<Value>,
    /// About parts that are left out.
    pub notes: Vec<String>,
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn namespace(object: &Value) -> &str {
    let written = object["metadata"]["namespace"].as_str();
    written.unwrap_or(DEFAULT_NAMESPACE)
}

/// Early versions have their fields beside `metadata`.
fn spec(object: &Value) -> &Value {
    object.get("spec").unwrap_or(object)
}

fn is_smi(object: &Value) -> bool {
    let group = text(&object["apiVersion"]).split('/').next();
    group.is_some_and(|group| group.ends_with(GROUP_SUFFIX))
}

/// Translates the TrafficSplits and TrafficTargets. The other objects are only looked up.
///
/// # Errors
/// The first fault of each object, one on each line.
pub fn convert(all: &[Value]) -> Result<Converted> {
    let (mut converted, mut faults) = (Converted::default(), Vec::new());
    for object in all.iter().filter(|object| is_smi(object)) {
        let (kind, name) = (text(&object["kind"]), text(&object["metadata"]["name"]));
        let source = Source {
            all,
            object,
            name,
            title: format!("{kind} {}/{name}", namespace(object)),
        };
        let outcome = match kind {
            "TrafficSplit" => source.split(&mut converted),
            "TrafficTarget" => source.target().map(|policy| converted.objects.push(policy)),
            _ => Ok(()),
        };
        faults.extend(
            outcome
                .err()
                .map(|error| format!("{}: {error:#}", source.title)),
        );
    }
    ensure!(faults.is_empty(), "{}", faults.join("\n"));
    ensure!(
        !converted.objects.is_empty(),
        "there is no TrafficSplit or TrafficTarget in it"
    );
    Ok(converted)
}

struct Source<'a> {
    all: &'a [Value],
    object: &'a Value,
    name: &'a str,
    title: String,
}

/// One match of an HTTPRouteGroup, for one method.
struct Match<'a> {
    method: Option<&'a str>,
    /// For the whole path.
    path: Option<String>,
    /// Regular expressions.
    headers: BTreeMap<&'a str, &'a str>,
}

impl<'a> Source<'a> {
    fn find(&self, kind: &str, name: &str) -> Result<&'a Value> {
        let found = self.all.iter().find(|of| {
            of["kind"] == kind
                && of["metadata"]["name"] == name
                && namespace(of) == namespace(self.object)
                && is_smi(of) == (kind != "Service")
        });
        found.with_context(|| format!("{kind} {name} of its namespace is not in the file; add it"))
    }

    /// The matches of an HTTPRouteGroup that a reference means.
    fn matches(&self, reference: &Value) -> Result<Vec<Match<'a>>> {
        let (kind, name) = (text(&reference["kind"]), text(&reference["name"]));
        ensure!(
            kind == "HTTPRouteGroup",
            "the kind {kind:?} is not supported"
        );
        let all = list(&spec(self.find(kind, name)?)["matches"]);
        let named = list(&reference["matches"]);
        if let Some(unknown) = named
            .iter()
            .find(|name| all.iter().all(|of| of["name"] != **name))
        {
            bail!("{kind} {name} has no match {unknown}");
        }
        let mut matches = Vec::new();
        for written in all
            .iter()
            .filter(|of| named.is_empty() || named.contains(&of["name"]))
        {
            let methods = list(&written["methods"]);
            let mut methods = Vec::from_iter(methods.iter().map(|method| Some(text(method))));
            if methods.is_empty() || methods.contains(&Some("*")) {
                methods = vec![None];
            }
            // A map, or a list of maps.
            let maps = list(&written["headers"])
                .iter()
                .chain([&written["headers"]]);
            let pairs = maps.filter_map(Value::as_object).flatten();
            let mut headers = BTreeMap::new();
            for (name, value) in pairs {
                let value = value
                    .as_str()
                    .with_context(|| format!("write header {name}'s value in quotes"))?;
                headers.insert(name.as_str(), value);
            }
            matches.extend(methods.into_iter().map(|method| Match {
                method,
                path: whole_path(text(&written["pathRegex"])),
                headers: headers.clone(),
            }));
        }
        // No match at all would mean every request.
        ensure!(!matches.is_empty(), "{kind} {name} has no matches");
        Ok(matches)
    }

    /// One HTTPRoute for each port, because a `backendRef` needs a number.
    fn split(&self, into: &mut Converted) -> Result<()> {
        let (spec, own) = (spec(self.object), namespace(self.object));
        // Some meshes take a DNS name here.
        let root = text(&spec["service"]).split('.').next().unwrap_or_default();
        let mut matches = Vec::new();
        for reference in list(&spec["matches"]) {
            matches.extend(self.matches(reference)?.iter().map(Match::of_route));
        }
        let before = into.objects.len();
        for port in list(&self.find("Service", root)?["spec"]["ports"]) {
            let number = &port["port"];
            let is_tcp = port["protocol"].as_str().is_none_or(|name| name == "TCP");
            if !is_tcp || !may_be_http(port["name"].as_str(), port["appProtocol"].as_str()) {
                into.notes.push(format!(
                    "{}: port {number} is not HTTP, and is not split",
                    self.title
                ));
                continue;
            }
            let backends = list(&spec["backends"]).iter().map(|backend| {
                Ok(json!({"name": backend["service"], "port": number, "weight": self.weight(&backend["weight"])?}))
            });
            let mut rules = vec![json!({"backendRefs": backends.collect::<Result<Vec<_>>>()?})];
            if !matches.is_empty() {
                rules[0]["matches"] = json!(matches);
                rules.push(json!({"backendRefs": [{"name": root, "port": number}]}));
            }
            let route = json!({"apiVersion": "gateway.networking.k8s.io/v1", "kind": "HTTPRoute",
                "metadata": {"namespace": own, "name": format!("{}-{number}", self.name)},
                "spec": {"parentRefs": [{"group": "", "kind": "Service", "name": root, "port": number}], "rules": rules}});
            let checked = standalone(&route).transpose();
            checked.map_err(|faults| anyhow!(faults.join("; ")))?;
            into.objects.push(route);
        }
        ensure!(
            into.objects.len() > before,
            "Service {root} has no port for HTTP"
        );
        Ok(())
    }

    /// `v1alpha1` has quantities, such as `1` and `500m`.
    fn weight(&self, written: &Value) -> Result<u32> {
        let written = written
            .as_str()
            .map_or_else(|| written.to_string(), str::to_owned);
        let is_quantity = text(&self.object["apiVersion"]).ends_with("/v1alpha1");
        let (digits, factor) = match written.strip_suffix('m').filter(|_| is_quantity) {
            Some(digits) => (digits, 1),
            None => (&*written, if is_quantity { 1000 } else { 1 }),
        };
        let weight = digits
            .parse::<u32>()
            .ok()
            .and_then(|of| of.checked_mul(factor));
        weight.with_context(|| format!("the weight {written} is not a whole number"))
    }

    fn target(&self) -> Result<Value> {
        let (spec, own) = (spec(self.object), namespace(self.object));
        let account = |subject: &'a Value| {
            ensure!(
                subject["kind"] == "ServiceAccount",
                "only ServiceAccounts can be sources and destinations"
            );
            Ok((
                subject["namespace"].as_str().unwrap_or(own),
                text(&subject["name"]),
            ))
        };
        let (destination_namespace, destination) = account(&spec["destination"])?;
        ensure!(
            destination_namespace == own,
            "its destination must be in its own namespace"
        );
        let mut sources = Vec::new();
        for source in list(&spec["sources"]) {
            let (namespace, name) = account(source)?;
            sources.push(
                json!({"matchLabels": {NAMESPACE_LABEL: namespace, SERVICE_ACCOUNT_LABEL: name}}),
            );
        }
        let to_ports = self.ports()?;
        // An empty rule allows nothing, but a rule without one of its two lists would allow everybody or everything.
        let rule = match sources.is_empty() || to_ports.is_empty() {
            true => json!({}),
            false => json!({"fromEndpoints": sources, "toPorts": to_ports}),
        };
        let policy = json!({"apiVersion": CILIUM_API_VERSION, "kind": KIND_CILIUM_POLICY,
            "metadata": {"namespace": own, "name": self.name},
            "spec": {"endpointSelector": {"matchLabels": {SERVICE_ACCOUNT_LABEL: destination}}, "ingress": [rule]}});
        Manifest::from_json(&serde_json::to_vec(&policy)?)?;
        Ok(policy)
    }

    /// A TrafficTarget's `toPorts`. Its HTTPRouteGroups limit the requests on its TCP ports.
    fn ports(&self) -> Result<Vec<Value>> {
        let target = spec(self.object);
        let (mut tcp, mut udp, mut requests) = (Vec::new(), Vec::new(), Vec::new());
        for rule in list(&target["rules"]).iter().chain(list(&target["specs"])) {
            let (kind, name) = (text(&rule["kind"]), text(&rule["name"]));
            if kind == "TCPRoute" || kind == "UDPRoute" {
                let named = list(&spec(self.find(kind, name)?)["matches"]["ports"]);
                let into = if kind == "TCPRoute" {
                    &mut tcp
                } else {
                    &mut udp
                };
                into.extend(named.iter().map(Value::to_string));
                // Port 0 stands for all.
                into.extend(named.is_empty().then(|| "0".to_owned()));
            } else {
                for found in self.matches(rule)? {
                    requests.push(found.of_policy()?);
                }
            }
        }
        if let Some(port) = target["destination"].get("port") {
            let port = port
                .as_str()
                .map_or_else(|| port.to_string(), str::to_owned);
            tcp.extend((!requests.is_empty()).then(|| port.clone()));
            for ports in [&mut tcp, &mut udp] {
                let is_allowed = ports.iter().any(|of| *of == port || of == "0");
                *ports = Vec::from_iter(is_allowed.then(|| port.clone()));
            }
        }
        let has_ports = !tcp.is_empty() && tcp.iter().all(|port| port != "0");
        ensure!(
            requests.is_empty() || has_ports,
            "HTTP rules need their ports; add a TCPRoute with `matches.ports` to its rules"
        );
        let mut all = Vec::new();
        for (protocol, ports) in [("TCP", tcp), ("UDP", udp)] {
            let ports = ports
                .iter()
                .map(|port| json!({"port": port, "protocol": protocol}));
            let mut entry = json!({"ports": Vec::from_iter(ports)});
            if protocol == "TCP" && !requests.is_empty() {
                entry["rules"] = json!({"http": requests});
            }
            all.extend((!list(&entry["ports"]).is_empty()).then_some(entry));
        }
        Ok(all)
    }
}

/// SMI anchors an expression only at the beginning. `None` is every path.
fn whole_path(regex: &str) -> Option<String> {
    match regex.trim_start_matches('^') {
        "" | ".*" => None,
        regex if regex.contains('|') => Some(format!("(?:{regex}).*")),
        regex if regex.ends_with(".*") || regex.ends_with('$') => Some(regex.to_owned()),
        regex => Some(format!("{regex}.*")),
    }
}

impl Match<'_> {
    fn of_route(&self) -> Value {
        let regex = |value: &str| json!({"type": "RegularExpression", "value": value});
        let mut found = json!({"path": self.path.as_deref().map_or_else(|| json!({"type": "PathPrefix", "value": "/"}), regex)});
        if let Some(method) = self.method {
            found["method"] = method.into();
        }
        if !self.headers.is_empty() {
            let headers = self.headers.iter();
            let headers = headers.map(
                |(name, value)| json!({"type": "RegularExpression", "name": name, "value": value}),
            );
            found["headers"] = headers.collect();
        }
        found
    }

    fn of_policy(&self) -> Result<Value> {
        let (mut rule, mut headers) = (json!({}), Vec::new());
        for (name, value) in &self.headers {
            if name.eq_ignore_ascii_case("host") {
                rule["host"] = (*value).into();
            } else {
                let is_exact = !value.is_empty() && !value.contains(SPECIAL_IN_REGEX);
                ensure!(
                    is_exact,
                    "HTTP rules match header {name} only by an exact value, not by {value:?}"
                );
                headers.push(format!("{name}: {value}"));
            }
        }
        for (field, value) in [("method", self.method), ("path", self.path.as_deref())] {
            if let Some(value) = value {
                rule[field] = value.into();
            }
        }
        // `apply` only warns of an invalid expression.
        for field in ["host", "method", "path"] {
            if let Some(value) = rule[field].as_str() {
                Pattern::new(value).map_err(|error| anyhow!("the {field} {value:?} {error}"))?;
            }
        }
        if !headers.is_empty() {
            rule["headers"] = headers.into();
        }
        Ok(rule)
    }
}
