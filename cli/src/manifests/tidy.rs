//! Accepts what people have: output of kubectl, lists, Kubernetes' own Services. If the meaning is not clear, it names
//! every fault with its place and with what to write.

use clustermesh_api::manifest::{
    API_VERSION, CILIUM_API_VERSION, CLUSTER_POLICY_API_VERSION, KIND_CILIUM_POLICY,
    KIND_CLUSTER_NETWORK_POLICY, KIND_NETWORK_POLICY, KIND_PEER_VIEW, KIND_SERVICE, KIND_WORKLOAD,
    ManifestKind, NETWORK_POLICY_API_VERSION, Scope,
};
use serde_json::{Map, Value};

/// Faults that are described. Each description searches the whole file.
pub(super) const FAULTS_MAX: usize = 100;
/// Metadata that an API server adds to each object.
const ADDED_METADATA: [&str; 9] = [
    "uid",
    "resourceVersion",
    "creationTimestamp",
    "generation",
    "managedFields",
    "selfLink",
    "finalizers",
    "ownerReferences",
    "deletionTimestamp",
];
/// The annotation that `kubectl apply` adds.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// Fields of a Kubernetes Service, with the values that describe how every Service works here.
const AS_HERE: [(&str, &[&str]); 2] = [
    ("type", &["ClusterIP"]),
    (
        "ipFamilyPolicy",
        &["SingleStack", "PreferDualStack", "RequireDualStack"],
    ),
];

/// The objects of a document: one, or those of a list.
pub(super) fn objects(document: Value) -> Vec<Value> {
    match document {
        Value::Null => Vec::new(),
        Value::Array(items) => items.into_iter().flat_map(objects).collect(),
        Value::Object(mut fields) => {
            let kind = fields.get("kind").and_then(Value::as_str);
            let is_list = kind.is_some_and(|kind| kind.ends_with("List"));
            match fields.remove("items") {
                Some(Value::Array(items)) if is_list => {
                    items.into_iter().flat_map(objects).collect()
                }
                Some(other) => {
                    fields.insert("items".to_owned(), other);
                    vec![Value::Object(fields)]
                }
                None => vec![Value::Object(fields)],
            }
        }
        other => vec![other],
    }
}

/// True for a Namespace: it exists as soon as something is in it.
pub(super) fn is_needless(object: &Value) -> bool {
    object.get("kind").is_some_and(|kind| kind == "Namespace")
}

/// Turns an object from the text `source` into a manifest. Returns the faults that the manifest's parser would not
/// describe well. Also corrects them in the object, so that the parser finds the remaining ones.
///
/// # Errors
/// Objects of this kind are not supported.
pub(super) fn tidy(object: &mut Value, source: &str) -> Result<Vec<String>, String> {
    let Some(fields) = object.as_object_mut() else {
        return Ok(Vec::new());
    };
    let text = |fields: &Map<String, Value>, name: &str| -> String {
        let value = fields.get(name).and_then(Value::as_str);
        value.unwrap_or_default().to_owned()
    };
    let (version, kind) = (text(fields, "apiVersion"), text(fields, "kind"));
    let is_known = ManifestKind::find(&kind).is_some_and(|(_, kind)| kind.has_version(&version));
    if version == "v1" && kind == KIND_SERVICE {
        fields.insert("apiVersion".to_owned(), API_VERSION.into());
    } else if !version.is_empty() && version != API_VERSION && !is_known {
        return Err(format!(
            "kind {kind} of {version} is not known here: write a {KIND_SERVICE}, {KIND_WORKLOAD} (one for each pod or machine) or \
             {KIND_PEER_VIEW} with apiVersion {API_VERSION}, a {KIND_NETWORK_POLICY} of {NETWORK_POLICY_API_VERSION}, \
             a {KIND_CLUSTER_NETWORK_POLICY} of {CLUSTER_POLICY_API_VERSION}, or a {KIND_CILIUM_POLICY} of {CILIUM_API_VERSION}"
        ));
    }
    fields.remove("status");
    let mut faults = Vec::new();
    if let Some(metadata) = fields.get_mut("metadata").and_then(Value::as_object_mut) {
        // Kubernetes ignores the namespace of such an object, and kustomize often adds one.
        let is_clusterwide =
            ManifestKind::find(&kind).is_some_and(|(_, kind)| kind.scope == Scope::Cluster);
        if is_clusterwide && version != API_VERSION {
            metadata.remove("namespace");
        }
        metadata.retain(|name, _| !ADDED_METADATA.contains(&name.as_str()));
        faults.extend(no_texts("metadata", metadata, source));
        for name in ["labels", "annotations"] {
            if let Some(texts) = metadata.get_mut(name).and_then(Value::as_object_mut) {
                texts.remove(LAST_APPLIED);
                faults.extend(no_texts(&format!("metadata.{name}"), texts, source));
            }
        }
    }
    if kind == KIND_SERVICE
        && let Some(spec) = fields.get_mut("spec").and_then(Value::as_object_mut)
    {
        faults.extend(tidy_service(spec, source));
    }
    Ok(faults)
}

/// YAML makes numbers and truth values of what is not quoted.
fn no_texts(place: &str, texts: &mut Map<String, Value>, source: &str) -> Vec<String> {
    let unquoted = texts
        .iter_mut()
        .filter(|(_, value)| value.is_number() || value.is_boolean());
    unquoted
        .enumerate()
        .filter_map(|(index, (key, value))| {
            if index >= FAULTS_MAX {
                *value = Value::String(value.to_string());
                return None;
            }
            let written = as_written(source, key, value);
            let written = written.map_or_else(|| value.to_string(), str::to_owned);
            *value = Value::String(written.clone());
            Some(format!(
                "{place}.{key}: {written} is no text: write it in quotes, as \"{written}\""
            ))
        })
        .collect()
}

/// How a value was written behind its key. YAML loses that: 1.10 is 1.1 there.
fn as_written<'a>(source: &'a str, key: &str, value: &Value) -> Option<&'a str> {
    source.split(key).skip(1).find_map(|behind| {
        let behind = behind.trim_start_matches(['"', '\'']).trim_start();
        let written = behind.strip_prefix(':')?;
        let written = written.split([',', '}', '\n', '#']).next()?.trim();
        let clustermesh_api::document::Document(read) = serde_saphyr::from_str(written).ok()?;
        (read == *value).then_some(written)
    })
}

fn tidy_service(spec: &mut Map<String, Value>, source: &str) -> Vec<String> {
    let mut faults = Vec::new();
    for (name, same) in AS_HERE {
        let is_same = |value: &Value| value.as_str().is_some_and(|value| same.contains(&value));
        if name == "type" && spec.get(name).is_some_and(|value| value == "LoadBalancer") {
            continue;
        }
        if spec.get(name).is_some_and(is_same) {
            spec.remove(name);
        } else if let Some(value) = spec.remove(name).filter(|value| !value.is_null()) {
            faults.push(format!(
                "spec.{name}: {value} is not served here: remove it"
            ));
        }
    }
    // Kubernetes says it twice: the first of `clusterIPs` is `clusterIP`.
    if spec.get("clusterIP").is_some_and(|ip| ip == "None") {
        spec.remove("clusterIPs");
    } else if spec.contains_key("clusterIPs") {
        spec.remove("clusterIP");
    }
    if let Some(selector) = spec.get_mut("selector").and_then(Value::as_object_mut) {
        if selector.get("matchLabels").is_some_and(Value::is_object)
            && let Some(Value::Object(labels)) = selector.remove("matchLabels")
        {
            faults.push(
                "spec.selector.matchLabels: labels stand directly below `selector` in a Service"
                    .to_owned(),
            );
            selector.extend(labels);
        }
        faults.extend(no_texts("spec.selector", selector, source));
    }
    let ports = spec.get_mut("ports").and_then(Value::as_array_mut);
    let ports = ports.map(Vec::as_mut_slice).unwrap_or_default();
    let are_several = ports.len() > 1;
    for (index, port) in ports.iter_mut().enumerate() {
        let place = format!("spec.ports[{index}]");
        if let Some(port) = port.as_object_mut() {
            faults.extend(tidy_port(port, &place));
            let is_unnamed = port.get("name").is_none_or(|name| name == "");
            if are_several && is_unnamed {
                let name = format!("port{index}");
                faults.push(format!(
                    "{place}: a service with several ports needs a name for each, such as `name: {name}`"
                ));
                port.insert("name".to_owned(), name.into());
            }
        }
    }
    faults
}

fn tidy_port(port: &mut Map<String, Value>, place: &str) -> Option<String> {
    // Templates put numbers in quotes.
    for name in ["port", "targetPort", "nodePort"] {
        if let Some(Value::String(text)) = port.get(name)
            && let Ok(number) = text.parse::<u16>()
        {
            port.insert(name.to_owned(), number.into());
        }
    }
    if let Some(Value::String(protocol)) = port.get_mut("protocol") {
        protocol.make_ascii_uppercase();
    }
    let Some(Value::String(name)) = port.get("targetPort") else {
        return None;
    };
    let fault = format!(
        "{place}.targetPort: {name:?} names a port of a container, which only Kubernetes knows: write its number"
    );
    port.remove("targetPort");
    Some(fault)
}

/// The text of a file, as editors of several systems write it.
///
/// # Errors
/// Neither UTF-8 nor UTF-16.
pub(super) fn decode(bytes: &[u8]) -> Result<String, &'static str> {
    let utf16 = |text: Result<String, _>| text.map_err(|_| "it begins as UTF-16, but is none");
    match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(String::from_utf16le(rest)),
        [0xfe, 0xff, rest @ ..] => utf16(String::from_utf16be(rest)),
        // Without a mark: a manifest begins with a letter of ASCII.
        [1..=u8::MAX, 0, ..] => utf16(String::from_utf16le(bytes)),
        [0, 1..=u8::MAX, ..] => utf16(String::from_utf16be(bytes)),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => {
            String::from_utf8(rest.to_vec()).map_err(|_| "it is no text in UTF-8")
        }
    }
}
