//! `apply` and `delete`.

use std::{path::PathBuf, sync::LazyLock};

use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueEnum, builder::PossibleValue};
use clustermesh_api::{
    manifest::{ApiKind, DEFAULT_NAMESPACE, KIND_NODE, Manifest, ManifestKind, Scope},
    names::{check_cluster_name, check_dns_label, check_dns_subdomain},
};
use clustermesh_kubernetes_core::objects::own_node_note;
use clustermesh_rpc::v1::{ObjectOutcome, ObjectRef, object_outcome::Action};
use serde_json::{Value, json};

use crate::{
    connect::connect,
    global::{GlobalArgs, Output},
    kind_names, manifests,
    output::{self, printable},
};

#[derive(Debug, Args)]
pub struct ApplyArgs {
    /// YAML (several documents) or JSON; - reads standard input
    #[arg(short, long, value_name = "FILE")]
    pub file: PathBuf,
    /// Let the server check, store nothing
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Args)]
pub struct DeleteArgs {
    /// Delete what these manifests name; - reads standard input
    #[arg(short, long, value_name = "FILE", conflicts_with_all = ["kind", "object"])]
    pub file: Option<PathBuf>,
    /// Kind of the object
    #[arg(value_enum, required_unless_present = "file", requires = "object")]
    pub kind: Option<ObjectKind>,
    /// NAMESPACE/NAME, or NAME in namespace default; NAME alone for kinds without a namespace
    pub object: Option<String>,
}

#[derive(Debug, Clone, Copy)]
pub enum ObjectKind {
    Manifest(&'static ApiKind),
    Node,
}

impl ValueEnum for ObjectKind {
    fn value_variants<'a>() -> &'a [Self] {
        static ALL: LazyLock<Vec<ObjectKind>> = LazyLock::new(|| {
            let kinds = ManifestKind::api_kinds().map(|(_, kind)| kind);
            let stored = kinds.filter(|kind| kind.translated_to.is_none());
            stored
                .map(ObjectKind::Manifest)
                .chain([ObjectKind::Node])
                .collect()
        });
        &ALL
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        let Self::Manifest(kind) = self else {
            let help =
                "A machine that is gone for good, with its endpoints; it must not be connected";
            return Some(
                PossibleValue::new("node")
                    .aliases(["nodes", KIND_NODE])
                    .help(help),
            );
        };
        let all = ManifestKind::api_kinds().map(|(_, other)| other);
        let same = all.filter(|other| other.stored_name() == kind.name);
        let hint = match kind.scope {
            Scope::Namespace => "",
            Scope::Cluster => ": NAME alone",
            Scope::NamedCluster => ": NAME alone, that of the other cluster",
        };
        let value = kind_names::value(kind_names::singular(kind), same);
        Some(value.help(format!("{}{hint}", kind.summary)))
    }
}

pub async fn apply(global: &GlobalArgs, args: &ApplyArgs) -> Result<()> {
    let manifests = manifests::read(&args.file)?;
    let client = connect(global).await?;
    let json = manifests.iter().map(Manifest::to_json).collect();
    let response = client.apply(json, args.dry_run).await?;
    manifests.iter().for_each(note_dropped);
    print(global, &response.objects, response.revision, args.dry_run)
}

/// Says which parts of a policy allow nothing yet.
fn note_dropped(manifest: &Manifest) {
    if let Manifest::CiliumPolicy(policy) = manifest {
        let name = &policy.metadata.name;
        if let Some(note) = own_node_note(policy) {
            output::note(&format!("clustermesh: {} {name}: {note}", policy.kind));
        }
        let invalid = policy.invalid_rules();
        for field in &invalid {
            output::note(&format!(
                "clustermesh: {} {name}: {field} allows nothing; correct it",
                policy.kind
            ));
        }
        for field in policy.dropped() {
            let is_invalid = invalid.iter().any(|part| part.starts_with(&field));
            let state = if is_invalid {
                "invalid"
            } else {
                "not supported yet"
            };
            output::note(&format!(
                "clustermesh: {} {name}: {field} is {state}; traffic that only this field allows is dropped",
                policy.kind
            ));
        }
    }
}

pub async fn delete(global: &GlobalArgs, args: &DeleteArgs) -> Result<()> {
    let objects = references(args)?;
    let client = connect(global).await?;
    let response = client.delete(objects).await?;
    print(global, &response.objects, response.revision, false)
}

fn references(args: &DeleteArgs) -> Result<Vec<ObjectRef>> {
    if let Some(file) = &args.file {
        let reference = |manifest: &Manifest| ObjectRef {
            kind: manifest.kind().to_owned(),
            namespace: manifest.namespace().to_owned(),
            name: manifest.metadata().name.clone(),
        };
        return Ok(manifests::read(file)?.iter().map(reference).collect());
    }
    let object = args.object.as_deref().unwrap_or_default();
    let (kind, scope) = match args.kind.context("name a kind, or a file with -f")? {
        ObjectKind::Manifest(kind) => (kind.name, kind.scope),
        ObjectKind::Node => (KIND_NODE, Scope::Cluster),
    };
    let (namespace, name) = match scope {
        Scope::NamedCluster => check_cluster_name(object).map(|()| ("", object))?,
        Scope::Cluster => check_dns_subdomain(object).map(|()| ("", object))?,
        Scope::Namespace => {
            let (namespace, name) = object
                .split_once('/')
                .unwrap_or((DEFAULT_NAMESPACE, object));
            ensure!(!name.is_empty(), "{object:?} is not NAMESPACE/NAME");
            check_dns_label(namespace)?;
            check_dns_subdomain(name)?;
            (namespace, name)
        }
    };
    Ok(vec![ObjectRef {
        kind: kind.to_owned(),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
    }])
}

pub fn print(
    global: &GlobalArgs,
    objects: &[ObjectOutcome],
    revision: i64,
    dry_run: bool,
) -> Result<()> {
    match global.output {
        Output::Json => {
            let objects: Vec<Value> = objects.iter().map(to_json).collect();
            output::json(&json!({ "revision": revision, "dryRun": dry_run, "objects": objects }))
        }
        Output::Table => {
            let lines: String = objects
                .iter()
                .map(|object| to_line(object, dry_run))
                .collect();
            output::print(&lines)
        }
    }
}

fn action(object: &ObjectOutcome) -> &'static str {
    match object.action() {
        Action::Unchanged => "unchanged",
        Action::Created => "created",
        Action::Configured => "configured",
        Action::Deleted => "deleted",
        Action::NotFound => "not found",
    }
}

fn to_json(object: &ObjectOutcome) -> Value {
    let mut json = json!({
        "kind": object.kind,
        "namespace": object.namespace,
        "name": object.name,
        "action": action(object),
    });
    if !object.addresses.is_empty() {
        json["addresses"] = json!(object.addresses);
    }
    if object.identity != 0 {
        json["identity"] = json!(object.identity);
    }
    json
}

fn to_line(object: &ObjectOutcome, dry_run: bool) -> String {
    let kind = object.kind.to_lowercase();
    let place = if object.namespace.is_empty() {
        String::new()
    } else {
        format!("{}/", object.namespace)
    };
    let mut line = format!("{kind} {place}{} {}", object.name, action(object));
    if !object.addresses.is_empty() {
        line.push_str(&format!(", addresses {}", object.addresses.join(" ")));
    }
    if object.identity != 0 {
        line.push_str(&format!(", identity {}", object.identity));
    }
    if dry_run {
        line.push_str(" (dry run)");
    }
    let mut line = printable(&line);
    line.push('\n');
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delete_args(object: &str) -> DeleteArgs {
        DeleteArgs {
            file: None,
            kind: ObjectKind::from_str("workload", false).ok(),
            object: Some(object.to_owned()),
        }
    }

    #[test]
    fn an_object_is_named_with_or_without_namespace() {
        let named = |object| references(&delete_args(object)).map(|mut list| list.remove(0));
        let reference = named("shop/cart").unwrap();
        assert_eq!(
            (reference.kind.as_str(), reference.namespace.as_str()),
            ("Workload", "shop")
        );
        assert_eq!(named("cart").unwrap().namespace, "default");
        for bad in ["", "shop/", "/cart", "a/b/c", "Shop/cart"] {
            assert!(named(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn each_word_for_a_kind_names_the_kind_that_is_stored() {
        for (words, kind, namespace) in [
            ("service services Service", "Service", "default"),
            ("peerview peerviews PeerView", "PeerView", ""),
            ("networkpolicy netpol", "NetworkPolicy", "default"),
            (
                "ciliumnetworkpolicies cnp",
                "CiliumNetworkPolicy",
                "default",
            ),
            ("ccnp", "CiliumClusterwideNetworkPolicy", ""),
            ("ciliumcidrgroup CiliumCIDRGroup ccg", "CiliumCIDRGroup", ""),
            ("egp", "EgressGatewayPolicy", "default"),
            (
                "clusteregressgatewaypolicy ciliumegressgatewaypolicy cegp",
                "ClusterEgressGatewayPolicy",
                "",
            ),
            ("egressippool EgressIPPool", "EgressIPPool", ""),
            ("node nodes Node", "Node", ""),
        ] {
            for word in words.split(' ') {
                let (_, args) = crate::global::parse(&[word, "west"]).unwrap();
                let found = references(&args).unwrap().remove(0);
                assert_eq!((&*found.kind, &*found.namespace), (kind, namespace));
            }
        }
    }

    #[test]
    fn a_node_has_no_namespace() {
        let args = |object: &str| DeleteArgs {
            kind: Some(ObjectKind::Node),
            ..delete_args(object)
        };
        let reference = references(&args("w3")).unwrap().remove(0);
        assert_eq!(
            (reference.kind.as_str(), reference.namespace.as_str()),
            ("Node", "")
        );
        assert!(references(&args("shop/w3")).is_err());
    }

    #[test]
    fn outcomes_are_printed_with_what_the_server_decided() {
        let object = ObjectOutcome {
            kind: "Service".to_owned(),
            namespace: "shop".to_owned(),
            name: "cart".to_owned(),
            action: Action::Created.into(),
            addresses: vec!["10.96.0.7".to_owned(), "fd00::7".to_owned()],
            identity: 0,
        };
        assert_eq!(
            to_line(&object, true),
            "service shop/cart created, addresses 10.96.0.7 fd00::7 (dry run)\n"
        );
        assert_eq!(
            to_json(&object)["addresses"],
            json!(["10.96.0.7", "fd00::7"])
        );
        assert!(to_json(&object).get("identity").is_none());
    }
}
