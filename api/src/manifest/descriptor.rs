//! The description of a kind. Keys, records, `apply`, `delete`, `get`, `sysdump`, the agents' stream and the
//! Kubernetes controller all follow from a [`Definition`].

use std::borrow::Borrow;

use schemars::{Schema, SchemaGenerator};
use serde::{Serialize, de::DeserializeOwned};

use super::{API_VERSION, Fault, ManifestError, check};

/// A type of manifest. It has the fields `kind` and `metadata`, as [`Object`](super::Object) has.
pub trait Definition: Serialize + DeserializeOwned {
    /// Its names, its place in the store, and its readers.
    const DESCRIPTOR: Descriptor;

    /// The stored value. With `Self`, the server stores the manifest as it is. A [`Stored`](super::Stored) needs a planner in
    /// the server, which decides the status.
    type Stored: Borrow<Self> + Into<Self> + Serialize + DeserializeOwned;

    /// The broken rules, each with the path of its field. Metadata and scope are checked for all kinds.
    fn faults(&self) -> Vec<(String, Fault)>;

    /// Reads a manifest that is written as `kind`. `object` names it in errors.
    ///
    /// # Errors
    /// A field is unknown, missing or of the wrong type.
    fn read(json: &[u8], kind: &ApiKind, object: String) -> Result<Self, ManifestError> {
        check::read_strictly(json, kind, object)
    }

    /// One cell for each of [`Listing::columns`].
    fn cells(_stored: &Self::Stored) -> Vec<String> {
        Vec::new()
    }

    /// The fields of `get -o json` that follow cluster, namespace and name. They are an interface.
    fn details(stored: &Self::Stored) -> impl Serialize {
        stored
    }

    /// `get` sorts by this, then by namespace and name.
    fn rank(&self) -> (u32, i32) {
        (0, 0)
    }
}

/// The constant facts about a type of manifest.
#[derive(Debug)]
pub struct Descriptor {
    /// Prefix of its keys: `clustermesh.io/NAME/v1/`.
    pub prefix: &'static str,
    /// The values of `kind` that are read as this type. The first one names it in `get`.
    pub kinds: &'static [ApiKind],
    /// The readers of its records.
    pub receivers: Receivers,
    /// Its table in `get` and its file in `sysdump`; `None`: it has neither, or the CLI joins it with other records.
    pub listing: Option<Listing>,
}

impl Descriptor {
    /// Whether one of its kinds has this scope.
    #[must_use]
    pub fn has_scope(&self, scope: Scope) -> bool {
        self.kinds.iter().any(|kind| kind.scope == scope)
    }
}

/// One value of `kind`.
#[derive(Debug)]
pub struct ApiKind {
    /// The value itself.
    pub name: &'static str,
    /// Its resource name in Kubernetes and in commands.
    pub plural: &'static str,
    /// Abbreviations for commands.
    pub short_names: &'static [&'static str],
    /// Its `apiVersion`. The controller watches this one.
    pub version: &'static str,
    /// Further values of `apiVersion` with the same fields.
    pub other_versions: &'static [&'static str],
    /// The scope in which its name is unique.
    pub scope: Scope,
    /// Its line in `delete --help`.
    pub summary: &'static str,
    /// Its source in Kubernetes.
    pub kubernetes: InKubernetes,
    /// Other objects select it by its labels, so the controller copies them.
    pub is_selected_by_labels: bool,
    /// [`Definition::read`] translates it to this other kind of the same type.
    pub translated_to: Option<&'static str>,
}

impl ApiKind {
    /// The defaults: a namespaced kind of ours that Kubernetes does not have. Each kind sets its own names.
    pub const BASE: Self = Self {
        name: "",
        plural: "",
        short_names: &[],
        version: API_VERSION,
        other_versions: &[],
        scope: Scope::Namespace,
        summary: "",
        kubernetes: InKubernetes::Absent,
        is_selected_by_labels: false,
        translated_to: None,
    };

    /// Whether it may be written with this `apiVersion`.
    #[must_use]
    pub fn has_version(&self, version: &str) -> bool {
        self.version == version || self.other_versions.contains(&version)
    }

    /// The `kind` that the store has for it.
    #[must_use]
    pub fn stored_name(&self) -> &'static str {
        self.translated_to.unwrap_or(self.name)
    }

    /// The namespace of its key: empty unless the kind is namespaced.
    #[must_use]
    pub fn namespace<'a>(&self, written: &'a str) -> &'a str {
        match self.scope {
            Scope::Namespace => written,
            Scope::Cluster | Scope::NamedCluster => "",
        }
    }
}

/// The scope in which the name of an object is unique.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Its namespace.
    Namespace,
    /// The cluster.
    Cluster,
    /// The cluster, and the object is named after a cluster of the mesh.
    NamedCluster,
}

/// The readers of the records of a kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Receivers {
    /// No agent.
    Servers,
    /// The agent of the node in `spec.node`, or all agents if it names none. A CloudNode has its node's name.
    OwnNode,
    /// All agents of the cluster.
    AllNodes,
    /// The agents of the nodes that a ProxyGateway names. The prefix of such a kind is below
    /// [`SECRETS_PREFIX`](crate::keys::SECRETS_PREFIX).
    GatewayNodes,
    /// All agents but those of machines that have joined by themselves. The prefix is as for [`Self::GatewayNodes`].
    ClusterNodes,
    /// All agents but those of machines that no ProxyGateway names.
    RoutingNodes,
}

/// The Kubernetes controller's source for the objects of a kind.
#[derive(Clone, Copy, Debug)]
pub enum InKubernetes {
    /// None: only `clustermesh apply` writes them.
    Absent,
    /// It translates them from resources that every API server has.
    BuiltIn,
    /// It watches a custom resource of another project, if its CRD is installed.
    ForeignCrd,
    /// It watches a custom resource of ours. The chart has the CRD, generated from this.
    OwnCrd(Crd),
}

/// The parts of a CRD besides its names.
#[derive(Clone, Copy, Debug)]
pub struct Crd {
    /// The text of `kubectl explain` for the whole object.
    pub description: &'static str,
    /// The schema of `spec`. Doc comments of the fields become their descriptions.
    pub spec: fn(&mut SchemaGenerator) -> Schema,
    /// Columns of `kubectl get`: heading and JSONPath.
    pub columns: &'static [(&'static str, &'static str)],
}

/// A table of `get`.
#[derive(Debug)]
pub struct Listing {
    /// Its line in `get --help`.
    pub summary: &'static str,
    /// The headings after `CLUSTER`.
    pub columns: &'static [&'static str],
}

/// One cell from several values.
pub(super) fn joined(items: impl IntoIterator<Item: ToString>, separator: &str) -> String {
    let texts: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    texts.join(separator)
}

/// Labels as `key=value`.
pub(super) fn label_texts<'a>(
    labels: impl IntoIterator<Item = (&'a String, &'a String)>,
) -> Vec<String> {
    let labels = labels.into_iter();
    labels
        .map(|(key, value)| format!("{key}={value}"))
        .collect()
}

/// The cell for one direction of a network policy.
pub(super) fn rules_cell(is_limited: bool, count: usize) -> String {
    match is_limited {
        true => format!("{count} rules"),
        false => "not limited".to_owned(),
    }
}
