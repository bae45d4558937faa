//! Reading manifests from YAML or JSON.

// Tests with random bytes include this file by its path.
#[path = "manifests/repository.rs"]
pub mod repository;
#[path = "manifests/tidy.rs"]
mod tidy;

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use clustermesh_api::{
    document::Document,
    limits::{MAX_MANIFEST_BYTES, MAX_MANIFESTS_PER_APPLY},
    manifest::{DEFAULT_NAMESPACE, Manifest},
};
use clustermesh_kubernetes_core::gateway::{Standalone, standalone};
use serde_json::Value;
use serde_saphyr::budget::BudgetBreach::{Documents, Events, Nodes};

use crate::output;

/// Largest file: the largest manifests, some of them.
const MAX_FILE_BYTES: u64 = 16 * MAX_MANIFEST_BYTES as u64;

/// Reads a file, or standard input for `-`.
///
/// # Errors
/// When it cannot be read, is too large, or holds what is no manifest; the file is named.
pub fn read(path: &Path) -> Result<Vec<Manifest>> {
    let (name, text) = read_text(path)?;
    parse(&text).context(name)
}

/// Returns the file's name for messages, and its text.
///
/// # Errors
/// When it cannot be read, or is too large.
pub fn read_text(path: &Path) -> Result<(String, String)> {
    let (name, bytes) = (name_of_file(path), read_bytes(path, MAX_FILE_BYTES)?);
    let text = tidy::decode(&bytes).map_err(|fault| anyhow!("cannot read {name}: {fault}"))?;
    Ok((name, text))
}

/// A file's name for messages.
pub fn name_of_file(path: &Path) -> String {
    match path == Path::new("-") {
        true => "standard input".to_owned(),
        false => path.display().to_string(),
    }
}

/// Reads a file, or standard input for `-`.
///
/// # Errors
/// When it cannot be read, or is too large.
pub fn read_bytes(path: &Path, bytes_max: u64) -> Result<Vec<u8>> {
    let name = name_of_file(path);
    let source: Box<dyn Read> = if path == Path::new("-") {
        Box::new(io::stdin())
    } else {
        Box::new(File::open(path).with_context(|| format!("cannot open {name}"))?)
    };
    let mut bytes = Vec::new();
    source
        .take(bytes_max + 1)
        .read_to_end(&mut bytes)
        .with_context(|| format!("cannot read {name}"))?;
    ensure!(
        bytes.len() as u64 <= bytes_max,
        "{name} is larger than {bytes_max} bytes"
    );
    Ok(bytes)
}

/// The objects of several documents, of lists, of JSON.
///
/// # Errors
/// When a document is not YAML.
pub fn objects(text: &str) -> Result<Vec<Value>> {
    let documents = documents(text)?.into_iter();
    Ok(documents.flat_map(tidy::objects).collect())
}

/// Reads and checks every object: of several documents, of lists, of JSON.
///
/// # Errors
/// When a document is not YAML, or there are too many objects; else the faults of all objects, one on each line.
pub fn parse(text: &str) -> Result<Vec<Manifest>> {
    let objects = objects(text)?;
    if objects.is_empty() {
        bail!("there is no manifest in it");
    }
    ensure!(
        objects.len() <= MAX_MANIFESTS_PER_APPLY,
        "{} manifests, at most {MAX_MANIFESTS_PER_APPLY} go at once",
        objects.len()
    );
    let mut manifests = Vec::with_capacity(objects.len());
    let mut faults = Vec::new();
    for (index, mut object) in objects.into_iter().enumerate() {
        if faults.len() >= tidy::FAULTS_MAX {
            faults.push("there may be more faults; correct these first".to_owned());
            break;
        }
        if tidy::is_needless(&object) {
            continue;
        }
        let name = name_of(&object);
        let place = format!("document {}", index + 1);
        match standalone(&object) {
            None => {}
            Some(Ok(Standalone { manifest, note })) => {
                if let Some(note) = note {
                    output::note(&format!("clustermesh: {name}: {note}"));
                }
                object = manifest;
            }
            Some(Err(found)) => {
                faults.extend(
                    found
                        .iter()
                        .map(|fault| format!("{place}: {name}: {fault}")),
                );
                continue;
            }
        }
        let (found, is_known) = match tidy::tidy(&mut object, text) {
            Ok(found) => (found, true),
            Err(unknown) => (vec![unknown], false),
        };
        let is_tidy = found.is_empty();
        let found = found.into_iter();
        faults.extend(found.map(|fault| format!("{place}: {name}: {fault}")));
        if !is_known {
            continue;
        }
        // `tidy` has corrected the faults that it found in the object, so that the next ones are found too.
        match Manifest::read_all_faults(&serde_json::to_vec(&object)?) {
            Ok(manifest) if is_tidy => manifests.push(manifest),
            Ok(_) => {}
            Err(errors) => {
                let said = errors.iter().map(|error| for_people(&error.to_string()));
                faults.extend(said.map(|said| format!("{place}: {said}")));
            }
        }
    }
    ensure!(faults.is_empty(), "{}", faults.join("\n"));
    ensure!(
        !manifests.is_empty(),
        "there is nothing but namespaces in it, which need no manifest"
    );
    Ok(manifests)
}

/// The documents of JSON or YAML, or the parser's message.
fn values(text: &str, options: serde_saphyr::Options) -> Result<Vec<Value>, serde_saphyr::Error> {
    // One JSON object after the other is no YAML.
    if text.trim_start().starts_with(['{', '[']) {
        let values = serde_json::Deserializer::from_str(text).into_iter::<Value>();
        if let Ok(values) = values.collect::<Result<Vec<_>, _>>() {
            return Ok(values);
        }
    }
    let documents = serde_saphyr::from_multiple_with_options(text, options)?;
    Ok(documents.into_iter().map(|Document(value)| value).collect())
}

/// The parser adds a picture of the place; line and column are enough for one line.
fn first_line(error: &str) -> &str {
    let first = error.lines().next().unwrap_or_default();
    // The rest is advice for programmers who call the parser.
    let first = first.split(", set ").next().unwrap_or_default();
    first.trim_start_matches("error: ")
}

fn documents(text: &str) -> Result<Vec<Value>> {
    values(text, serde_saphyr::Options::default()).map_err(|error| {
        if let Some(Documents { .. } | Nodes { .. } | Events { .. }) = error.budget_breach() {
            return anyhow!(
                "too much at once: at most {MAX_MANIFESTS_PER_APPLY} manifests go at once, and fewer large ones; split the file"
            );
        }
        let hint = if text.contains("{{") {
            "; `{{` is a template's: render it first, for example with `helm template`"
        } else {
            ""
        };
        anyhow!("not YAML: {}{hint}", first_line(&error.to_string()))
    })
}

/// Kind, namespace and name, as far as they are there.
fn name_of(object: &Value) -> String {
    let text = |place: &str| object.pointer(place).and_then(Value::as_str);
    format!(
        "{} {}/{}",
        text("/kind").unwrap_or_default(),
        text("/metadata/namespace").unwrap_or(DEFAULT_NAMESPACE),
        text("/metadata/name").unwrap_or_default()
    )
}

/// Removes the position, which refers to JSON that was made from the document, and names of Rust types.
fn for_people(error: &str) -> String {
    let error = match error.rsplit_once(" at line ") {
        Some((said, place)) if place.contains(" column ") => said,
        _ => error,
    };
    error.replace("expected u16", "expected 0 to 65535")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_out_of_range_is_named_without_the_place_in_what_is_read_inside() {
        let error = format!(
            "{:#}",
            parse(&TWO.replace("port: 80,", "port: 80000,")).unwrap_err()
        );
        assert!(
            error.contains("spec.ports[0].port") && error.ends_with("expected 0 to 65535"),
            "{error}"
        );
    }

    const TWO: &str = "\
# a comment
apiVersion: clustermesh.io/v1
kind: Service
metadata:
  name: cart
  namespace: shop
  annotations:
    service.cilium.io/global: \"true\"
spec:
  selector: {app: cart}
  ports:
  - {name: http, port: 80, targetPort: 8080}
---
apiVersion: clustermesh.io/v1
kind: Workload
metadata: {name: cart-0, namespace: shop, labels: {app: cart}}
spec: {}
---
";

    #[test]
    fn documents_of_one_file_are_read_in_order() {
        let manifests = parse(TWO).unwrap();
        let kinds: Vec<&str> = manifests.iter().map(Manifest::kind).collect();
        assert_eq!(kinds, ["Service", "Workload"]);
        assert_eq!(manifests[0].metadata().name, "cart");
    }

    #[test]
    fn too_many_manifests_and_faults_meet_our_limits_first() {
        let error = parse(&TWO.repeat(5_000)).unwrap_err().to_string();
        assert!(error.contains("at most 1000"), "{error}");
        let labels: Vec<_> = (0..8_000).map(|n| format!("l{n}: 1.10")).collect();
        let text = TWO.replace(
            "labels: {app: cart}",
            &format!("labels: {{{}}}", labels.join(", ")),
        );
        let error = parse(&text).unwrap_err().to_string();
        assert_eq!(error.matches("as \"1.10\"").count(), tidy::FAULTS_MAX);
    }

    #[test]
    fn a_long_comment_may_stand_before_the_first_item_of_a_list() {
        let comment = "  # an explanation\n".repeat(500);
        let commented = TWO.replace("  ports:\n", &format!("  ports:\n{comment}"));
        assert_eq!(parse(&commented).unwrap(), parse(TWO).unwrap());
    }

    #[test]
    fn json_is_read_too() {
        let json = parse(TWO).unwrap()[0].to_json();
        assert_eq!(
            parse(std::str::from_utf8(&json).unwrap()).unwrap()[0],
            parse(TWO).unwrap()[0]
        );
    }

    #[test]
    fn errors_say_which_document_and_field() {
        let error = format!(
            "{:#}",
            parse(&TWO.replace("spec: {}", "spec: {acount: a}")).unwrap_err()
        );
        assert_eq!(
            error,
            "document 2: Workload shop/cart-0: unknown field spec.acount"
        );
        let error = format!("{:#}", parse(&TWO.replace("\"true\"", "true")).unwrap_err());
        assert!(
            error.starts_with(
                "document 1: Service shop/cart: metadata.annotations.service.cilium.io/global: true is no text"
            ),
            "{error}"
        );
        let error = format!("{:#}", parse("a: [").unwrap_err());
        assert!(
            error.starts_with("not YAML: line 1 column") && !error.contains('\n'),
            "{error}"
        );
        assert!(
            parse("---\n---\n")
                .unwrap_err()
                .to_string()
                .contains("no manifest")
        );
    }

    #[test]
    fn a_yaml_bomb_is_refused() {
        let mut text = "a: &a [x,x,x,x,x,x,x,x,x]\n".to_owned();
        for (name, previous) in ('b'..='k').zip('a'..) {
            let items = vec![format!("*{previous}"); 9].join(",");
            text.push_str(&format!("{name}: &{name} [{items}]\n"));
        }
        assert!(parse(&text).is_err());
    }

    #[test]
    fn a_file_that_is_not_there_is_named() {
        let error = format!(
            "{:#}",
            read(Path::new("/nonexistent/shop.yaml")).unwrap_err()
        );
        assert!(
            error.starts_with("cannot open /nonexistent/shop.yaml: "),
            "{error}"
        );
    }

    #[test]
    fn files_that_people_have_are_taken_where_the_meaning_is_clear() {
        let names = |text: &str| -> Vec<String> {
            let manifests = parse(text).unwrap_or_else(|error| panic!("{text}: {error:#}"));
            let names = manifests.iter().map(|m| m.metadata().name.clone());
            names.collect()
        };
        let object = |name: &str| {
            format!(
                r#"{{"apiVersion":"clustermesh.io/v1","kind":"Workload","metadata":{{"name":"{name}"}}}}"#
            )
        };
        let (a, b) = (object("a"), object("b"));
        assert_eq!(names(&format!("{a}\n{b}")), ["a", "b"]);
        assert_eq!(names(&format!("[{a},{b}]")), ["a", "b"]);
        let list = format!("apiVersion: v1\nkind: List\nitems:\n- {a}\n- {b}\n");
        assert_eq!(names(&list), ["a", "b"]);
        let from_kubectl = "\
apiVersion: v1
kind: Service
metadata:
  name: orders
  uid: 0c2f3b7a
  resourceVersion: \"12\"
  creationTimestamp: \"2025-01-01T00:00:00Z\"
  managedFields: []
  labels:
spec:
  internalTrafficPolicy: Cluster
  ipFamilyPolicy: SingleStack
  sessionAffinity: None
  type: ClusterIP
  selector: {app: w}
  ports: [{name: http, port: 80, protocol: TCP, targetPort: 8080}]
status: {loadBalancer: {}}
";
        assert_eq!(names(from_kubectl), ["orders"]);
        for ip in ["10.96.0.7", "None"] {
            let with = format!("spec:\n  clusterIP: {ip}\n  clusterIPs: [{ip}]\n");
            assert_eq!(names(&from_kubectl.replace("spec:\n", &with)), ["orders"]);
        }
        let policy = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: database, namespace: shop, uid: 0c2f3b7a}
spec: {podSelector: {matchLabels: {app: db}}, policyTypes: [Ingress]}
";
        assert_eq!(names(policy), ["database"]);
        let policy = "\
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: metrics, namespace: shop, resourceVersion: '7'}
spec: {endpointSelector: {}, ingress: [{fromEntities: [cluster]}]}
";
        assert_eq!(names(policy), ["metrics"]);
    }

    #[test]
    fn all_faults_are_named_at_once_with_what_to_write() {
        let text = "\
apiVersion: apps/v1
kind: Deployment
metadata: {name: orders, namespace: shop}
---
apiVersion: v1
kind: Service
metadata: {name: cart, labels: {version: 2}}
spec: {type: ExternalName, selector: {app: w}, ports: [{port: 80, targetPort: http}, {port: 81}]}
";
        let error = parse(text).unwrap_err().to_string();
        for fault in [
            "document 1: Deployment shop/orders: kind Deployment of apps/v1 is not known here",
            "metadata.labels.version: 2 is no text",
            "spec.type: \"ExternalName\" is not served here",
            "spec.ports[0].targetPort: \"http\" names a port",
            "spec.ports[1]: a service with several ports needs a name for each",
        ] {
            assert!(error.contains(fault), "{fault} is not in\n{error}");
        }
    }

    #[test]
    fn a_clusterwide_policy_may_name_a_namespace_as_in_kubernetes() {
        let text = "\
apiVersion: cilium.io/v2
kind: CiliumClusterwideNetworkPolicy
metadata: {name: all, namespace: kube-system}
spec: {endpointSelector: {}, ingress: [{}]}
";
        assert_eq!(parse(text).unwrap()[0].namespace(), "");
    }

    #[test]
    fn words_that_yaml_takes_for_others_are_named_as_they_were_written() {
        let workload = |labels: &str, name: &str| {
            format!(
                "apiVersion: clustermesh.io/v1\nkind: Workload\nmetadata:\n  name: {name}\n  labels: {{{labels}}}\n"
            )
        };
        for (label, written) in [
            ("version: 1.10", "1.10"),
            ("commit: 12e4 ", "12e4"),
            ("canary: yes", "yes"),
            ("rel: 0123", "0123"),
            ("version: 2", "2"),
        ] {
            let fault = parse(&workload(label, "web")).unwrap_err().to_string();
            let expected = format!("write it in quotes, as \"{written}\"");
            assert!(fault.ends_with(&expected), "{label}: {fault}");
        }
        let fault = parse(&workload("app: web", "no")).unwrap_err().to_string();
        assert!(fault.contains("metadata.name: no is no text"), "{fault}");
    }

    #[test]
    fn every_broken_rule_of_a_service_is_named_and_clear_words_are_taken() {
        let service = "\
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: clustermesh.io/v1
kind: Service
metadata: {name: web, namespace: shop}
spec:
  selector: {app: web}
  ports: [{name: http, port: '80', targetPort: '8080', protocol: tcp}]
";
        let [Manifest::Service(read)] = &parse(service).unwrap()[..] else {
            panic!("one service");
        };
        assert_eq!(
            (read.spec.ports[0].port, read.spec.ports[0].target_port),
            (80, Some(8080))
        );
        let wrong = service
            .replace("name: web", "name: Web")
            .replace("'80'", "0")
            .replace("app: web", "'a b': 2")
            .replace("spec:", "spec:\n  type: ExternalName");
        let error = parse(&wrong).unwrap_err().to_string();
        for fault in [
            "spec.type: \"ExternalName\" is not served here",
            "spec.selector.a b: 2 is no text",
            "metadata.name: name \"Web\"",
            "spec.selector: label \"a b=2\"",
            "spec.ports[0].port: must be 1 to 65535",
        ] {
            assert!(error.contains(fault), "{fault} is not in\n{error}");
        }
        let typo = service.replace("selector", "selectors");
        let error = parse(&typo).unwrap_err().to_string();
        assert!(error.contains("unknown field spec.selectors"), "{error}");
        let template = service.replace("name: web", "name: {{ .Values.name }}");
        let error = parse(&template).unwrap_err().to_string();
        assert!(error.contains("helm template"), "{error}");
        let twice = service.replace("namespace: shop}", "name: cart}");
        let error = parse(&twice).unwrap_err().to_string();
        assert!(error.ends_with("duplicate mapping key: name"), "{error}");
    }

    #[test]
    fn scalars_keep_their_types_and_a_number_of_any_size_is_read() {
        let text = "{id: 112233445566778899001, below: -100000000000000000000, port: '80', y: [yes, 1.10, ~, 0x1F]}";
        let expected = serde_json::json!({
            "id": 1.122_334_455_667_789e20, "below": -1e20, "port": "80", "y": [true, 1.1, null, 31],
        });
        assert_eq!(documents(text).unwrap(), [expected]);
    }

    #[test]
    fn text_of_other_systems_is_read() {
        let words = TWO.encode_utf16();
        let little: Vec<u8> = [0xff, 0xfe]
            .into_iter()
            .chain(words.clone().flat_map(u16::to_le_bytes))
            .collect();
        let big: Vec<u8> = [0xfe, 0xff]
            .into_iter()
            .chain(words.flat_map(u16::to_be_bytes))
            .collect();
        let marked = [&[0xef, 0xbb, 0xbf], TWO.as_bytes()].concat();
        let (unmarked, unmarked_big) = (little[2..].to_vec(), big[2..].to_vec());
        for bytes in [
            little.clone(),
            big,
            unmarked,
            unmarked_big,
            marked,
            TWO.into(),
        ] {
            assert_eq!(tidy::decode(&bytes).unwrap(), TWO);
        }
        assert!(tidy::decode(&little[..little.len() - 1]).is_err());
        assert!(tidy::decode(&[0xc0]).is_err());
    }
}
