//! Reads a file of a repository for `check`: its objects, and why its other documents give none. A bad document costs only itself.

use serde_json::Value;

use super::{first_line, tidy, values};

/// Nodes that aliases may add to a document, beyond one for each of its bytes.
const ALIASED_NODES_MAX: usize = 10_000;

/// Why a document gives no object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// It is something else, such as Helm's values.
    NoManifest,
    /// It must be rendered first.
    Template,
    /// SOPS has encrypted it.
    Encrypted,
    /// Kubernetes could not read it either.
    Broken,
}

/// A document that gives no object.
#[derive(Debug)]
pub struct Gap {
    /// Why.
    pub cause: Cause,
    /// The kinds that its text names.
    pub kinds: Vec<String>,
    /// Its `apiVersion`. Empty if it has none, or cannot be parsed.
    pub version: String,
    /// For people.
    pub reason: String,
}

impl Gap {
    fn new(cause: Cause, text: &str, reason: String) -> Self {
        Self {
            cause,
            kinds: kinds(text),
            version: String::new(),
            reason,
        }
    }
}

/// Decodes a file.
///
/// # Errors
/// It is no text.
pub fn decode(bytes: &[u8]) -> Result<String, Gap> {
    match tidy::decode(bytes) {
        // `cat` leaves the byte order marks of later files in a stream.
        Ok(text) => Ok(text.replace('\u{feff}', "")),
        Err(fault) => {
            let text = String::from_utf8_lossy(bytes).replace('\0', "");
            Err(Gap::new(Cause::Broken, &text, fault.to_owned()))
        }
    }
}

/// Splits a stream as kubectl does. Each document comes with the number of lines before it.
pub fn split(text: &str) -> Vec<(usize, &str)> {
    let (mut documents, mut start, mut lines_before, mut end) = (Vec::new(), 0, 0, 0);
    let mut follows_directive = false;
    for (number, line) in text.split_inclusive('\n').enumerate() {
        let is_marker = line
            .strip_prefix("---")
            .is_some_and(|rest| rest.chars().next().is_none_or(char::is_whitespace));
        if is_marker && !follows_directive && end > start {
            documents.push((lines_before, &text[start..end]));
            (start, lines_before) = (end, number);
        }
        follows_directive = line.starts_with('%');
        end += line.len();
    }
    documents.push((lines_before, &text[start..]));
    documents
}

/// Whether a text is worth parsing. Repositories have large files of other data.
pub fn may_have_objects(text: &str) -> bool {
    text.contains("apiVersion") || (text.contains("kind") && text.contains("metadata"))
}

/// Reads all documents of a file.
pub fn read(text: &str) -> (Vec<Value>, Vec<Gap>) {
    let (mut objects, mut gaps) = (Vec::new(), Vec::new());
    for (lines_before, document) in split(text) {
        match parse(document).or_else(|error| parse_with_variables(document).ok_or(error)) {
            Ok(parsed) => {
                for object in parsed.into_iter().map(type_items).flat_map(tidy::objects) {
                    match gap_of(&object, lines_before + 1) {
                        None => objects.push(object),
                        Some(gap) => gaps.push(gap),
                    }
                }
            }
            Err(_) if is_template(document) => {
                let reason = "it is a template: render it first, for example with `helm template`";
                gaps.push(Gap::new(Cause::Template, document, reason.to_owned()));
            }
            Err(error) => {
                let reason = format!("not YAML: {}", moved(first_line(&error), lines_before));
                gaps.push(Gap::new(Cause::Broken, document, reason));
            }
        }
    }
    (objects, gaps)
}

/// The fields of a kustomization that change how other files are read.
pub struct Kustomization {
    /// The namespace of its objects.
    pub namespace: Option<String>,
    /// The files that it names as patches. They look like manifests, but lack most fields.
    pub patches: Vec<String>,
}

/// Reads a kustomization, or a file with Kustomize's patch transformers. A broken one has neither namespace nor patches.
pub fn kustomization(text: &str) -> Kustomization {
    let (mut namespace, mut patches) = (None, Vec::new());
    for fields in parse(text).unwrap_or_default() {
        let is_transformer = fields["apiVersion"] == "builtin";
        if is_transformer
            && !fields["kind"]
                .as_str()
                .is_some_and(|kind| kind.starts_with("Patch"))
        {
            continue;
        }
        let lists: &[&str] = match is_transformer {
            true => &["paths"],
            false => &["patches", "patchesStrategicMerge", "patchesJson6902"],
        };
        let lists = lists.iter().filter_map(|list| fields[*list].as_array());
        let entries = lists.flatten().chain(is_transformer.then_some(&fields));
        let paths = entries.filter_map(|entry| entry.as_str().or(entry["path"].as_str()));
        patches.extend(paths.map(str::to_owned));
        namespace = namespace.or(fields["namespace"].as_str().map(str::to_owned));
    }
    Kustomization { namespace, patches }
}

/// Whether an object has a directive of a strategic merge patch.
pub fn is_patch(value: &Value) -> bool {
    match value {
        Value::Object(fields) => fields.contains_key("$patch") || fields.values().any(is_patch),
        Value::Array(items) => items.iter().any(is_patch),
        _ => false,
    }
}

/// The limits grow with the document, because one List can hold a whole cluster.
fn parse(document: &str) -> Result<Vec<Value>, String> {
    let nodes = document.len() + ALIASED_NODES_MAX;
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_nodes: nodes,
            max_events: 2 * nodes,
            max_total_scalar_bytes: 16 * nodes,
            enforce_alias_anchor_ratio: false,
        },
    };
    values(document, options).map_err(|error| error.to_string())
}

/// The brace of `[${NET}]` is no YAML until Flux has filled it in. `check` knows `$(NET)` as a variable too, and that is YAML.
fn parse_with_variables(document: &str) -> Option<Vec<Value>> {
    let (first, rest) = document.split_once("${")?;
    let mut text = first.to_owned();
    for part in rest.split("${") {
        if part.starts_with(|letter: char| letter.is_ascii_uppercase()) {
            text.extend(["$(", &part.replacen('}', ")", 1)]);
        } else {
            text.extend(["${", part]);
        }
    }
    parse(&text).ok()
}

/// An API server names the type of a list's items only once, as in `NetworkPolicyList`.
fn type_items(mut document: Value) -> Value {
    let version = document["apiVersion"].clone();
    let list_kind = document["kind"].as_str().unwrap_or_default();
    let kind = list_kind
        .strip_suffix("List")
        .unwrap_or_default()
        .to_owned();
    if !kind.is_empty()
        && version.is_string()
        && let Some(Value::Array(items)) = document.get_mut("items")
    {
        for item in items.iter_mut().filter_map(Value::as_object_mut) {
            item.entry("apiVersion").or_insert_with(|| version.clone());
            item.entry("kind").or_insert_with(|| kind.as_str().into());
        }
    }
    document
}

fn gap_of(object: &Value, line: usize) -> Option<Gap> {
    let version = object["apiVersion"].as_str().unwrap_or_default();
    let marks = [
        object["apiVersion"].is_string(),
        object["metadata"].is_object(),
    ];
    let (cause, fault) = if object["sops"]["mac"].is_string() {
        (Cause::Encrypted, "is encrypted by SOPS")
    } else if object["kind"].is_string() && marks.contains(&true) {
        return None;
    } else if marks == [true; 2] {
        (Cause::Broken, "has no kind")
    } else {
        return Some(Gap {
            version: version.to_owned(),
            ..Gap::new(Cause::NoManifest, "", NO_MANIFEST.to_owned())
        });
    };
    let fields = object.as_object().into_iter().flatten();
    let kinds = fields.filter(|(key, _)| key.eq_ignore_ascii_case("kind"));
    Some(Gap {
        cause,
        kinds: Vec::from_iter(kinds.filter_map(|(_, kind)| Some(kind.as_str()?.to_owned()))),
        version: version.to_owned(),
        reason: format!("the document at line {line} {fault}"),
    })
}

/// The reason for [`Cause::NoManifest`].
pub const NO_MANIFEST: &str = "it is no manifest of Kubernetes";

/// The lines that are neither blank nor the text of a block scalar.
fn outside_block_scalars(document: &str) -> Vec<&str> {
    let mut lines = Vec::new();
    let (mut header_indent, mut text_indent) = (None::<usize>, None::<usize>);
    for line in document.lines().filter(|line| !line.trim().is_empty()) {
        let indent = line.len() - line.trim_start_matches(' ').len();
        if header_indent.take().is_some_and(|header| indent > header) {
            text_indent = Some(indent);
        }
        text_indent = text_indent.filter(|text| indent >= *text);
        if text_indent.is_none() {
            let code = line.split('#').next().unwrap_or_default();
            let word = code.split_whitespace().next_back().unwrap_or_default();
            let style = word.trim_end_matches(|sign: char| "+-123456789".contains(sign));
            header_indent = matches!(style, "|" | ">").then_some(indent);
            lines.push(line);
        }
    }
    lines
}

/// Whether a template's syntax explains why a document is no YAML. Braces in quotes, comments and block scalars cannot.
fn is_template(document: &str) -> bool {
    let has_action = outside_block_scalars(document).into_iter().any(|line| {
        let starts = ["{{", "{%", "<%"].into_iter();
        let start = starts.filter_map(|start| line.find(start)).min();
        start.is_some_and(|start| {
            let before = &line[..start];
            // An action's own quotes end those around it.
            let quotes = ['"', '\''].map(|quote| before.matches(quote).count() % 2 == 1);
            let action = line[start..].split("}}").next().unwrap_or_default();
            !before.contains('#') && (quotes == [false; 2] || (quotes[0] && action.contains('"')))
        })
    });
    // The brace of a variable ends a list or a map in one line.
    let without_braces = || {
        let mut parts = document.split("${");
        let first = parts.next().unwrap_or_default().to_owned();
        parts.fold(first, |text, part| text + &part.replacen('}', "", 1))
    };
    has_action || (document.contains("${") && parse(&without_braces()).is_ok())
}

/// The values of `kind` in a text that cannot be parsed. Those of references count only if the document's own is not found.
fn kinds(text: &str) -> Vec<String> {
    let word = |behind_key: &str| {
        let value = behind_key.trim_start_matches(['"', '\'', ':', ' ', '\t']);
        let end = value.find(|letter: char| !letter.is_ascii_alphanumeric());
        value[..end.unwrap_or(value.len())].to_owned()
    };
    let own = text.lines().filter_map(|line| line.strip_prefix("kind:"));
    let mut kinds = Vec::from_iter(own.map(word).filter(|kind| !kind.ends_with("List")));
    if kinds.is_empty() && text.contains("apiVersion") {
        kinds.extend(text.split("kind").skip(1).map(word));
    }
    kinds
}

/// Makes the parser's line number count from the beginning of the file.
fn moved(error: &str, lines: usize) -> String {
    let place = error.strip_prefix("line ").and_then(|rest| {
        let (line, rest) = rest.split_once(' ')?;
        Some((line.parse::<usize>().ok()?, rest))
    });
    match place {
        Some((line, rest)) => format!("line {} {rest}", line + lines),
        None => format!("{error}, in the document at line {}", lines + 1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: &str =
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata:\n  name: deny\n";

    #[test]
    fn a_bad_document_costs_only_itself_and_has_a_cause() {
        for (addition, cause) in [
            ("{{- if .Values.on }}\nspec: {}\n", Cause::Template),
            ("spec: \"{{ include \"a\" . }}\"\n", Cause::Template),
            ("spec: {ports: [${port}]}\n", Cause::Template),
            ("sops: {mac: 'ENC[a]'}\n", Cause::Encrypted),
            ("spec: [\n", Cause::Broken),
            ("a: |-\n  b\n\n  {{ c }}\nspec: [\n", Cause::Broken),
            ("a: |\n  b\n{{- if .on }}\nspec: {}\n", Cause::Template),
            ("a: '{{ b }}' # {{\nc: ${D}\nspec: [\n", Cause::Broken),
        ] {
            let text = format!("{POLICY}---\n{POLICY}{addition}--- # next\r\n{POLICY}");
            let (objects, gaps) = read(&text);
            assert_eq!(objects.len(), 2, "{addition}");
            let [gap] = &gaps[..] else { panic!("{gaps:?}") };
            assert_eq!(gap.cause, cause, "{addition}");
            assert_eq!(gap.kinds, ["NetworkPolicy"], "{addition}");
        }
        assert_eq!(read("replicas: 2\n").1[0].cause, Cause::NoManifest);
    }

    #[test]
    fn a_variable_in_a_list_of_one_line_stays_a_variable() {
        let (objects, gaps) = read(&format!("{POLICY}spec: {{cidrs: [${{NET}}, a]}}\n"));
        assert!(gaps.is_empty(), "{gaps:?}");
        assert_eq!(objects[0]["spec"]["cidrs"][0], "$(NET)");
    }

    #[test]
    fn the_items_of_a_typed_list_get_its_type() {
        let list = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicyList\nitems: [{metadata: {name: deny}}]\n";
        let (objects, gaps) = read(list);
        assert!(gaps.is_empty(), "{gaps:?}");
        assert_eq!(objects, read(POLICY).0);
        assert!(read(&list.replace("NetworkPolicy", "")).0.is_empty());
    }

    #[test]
    fn an_error_has_the_line_in_the_file() {
        let (_, gaps) = read(&format!("{POLICY}---\n{POLICY}  name: again\n"));
        assert!(gaps[0].reason.starts_with("not YAML: line 10 "), "{gaps:?}");
    }

    #[test]
    fn long_streams_and_directives_are_read_and_a_bomb_is_not() {
        let stream = format!("---\n{POLICY}").repeat(1_100);
        let (objects, gaps) = read(&format!("%YAML 1.2\n{stream}"));
        assert_eq!((objects.len(), gaps.len()), (1_100, 0));
        let mut bomb = "a: &a [x,x,x,x,x,x,x,x,x]\n".to_owned();
        for (name, previous) in ('b'..='k').zip('a'..) {
            let items = vec![format!("*{previous}"); 9].join(",");
            bomb.push_str(&format!("{name}: &{name} [{items}]\n"));
        }
        assert_eq!(read(&bomb).1[0].cause, Cause::Broken);
    }
}
