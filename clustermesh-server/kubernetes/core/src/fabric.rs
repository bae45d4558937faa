//! Translates MetalLB's and Cilium's kinds for address pools, L2 announcements and BGP.
//!
//! One pool or neighbor of ours is made of several of their objects, so each change translates all of them again.

mod cilium;
mod metallb;
mod output;

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt as _;
use kube_core::{ApiResource, DynamicObject};

pub use cilium::{ALPHA_KINDS as CILIUM_ALPHA_KINDS, KINDS as CILIUM_KINDS};
pub(crate) use cilium::{CLASSES as CILIUM_CLASSES, L2 as CILIUM_L2, POOL as CILIUM_POOL};
pub(crate) use output::{Origin, Output};

/// Namespace and name.
type Name = (String, String);

/// The password in each Secret, or why it cannot be read.
pub type Passwords = BTreeMap<Name, Result<String, String>>;

/// The controller's flags for Services of type LoadBalancer.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct FabricArgs {
    /// Values of loadBalancerClass to serve besides clustermesh.io/load-balancer, separated by commas
    #[arg(long, value_name = "CLASSES", value_delimiter = ',')]
    pub load_balancer_classes: Vec<String>,
    /// Leave Services without a loadBalancerClass to another controller
    #[arg(long)]
    pub require_load_balancer_class: bool,
    /// Read MetalLB's kinds in this namespace, unless MetalLB runs there
    #[arg(long, value_name = "NAME")]
    pub metallb_namespace: Option<String>,
    /// Read Cilium's pool, L2 and BGP kinds, unless Cilium runs. Their Secrets are in this namespace
    #[arg(long, value_name = "NAME")]
    pub cilium_namespace: Option<String>,
}

/// The owner of some kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Project {
    MetalLb,
    Cilium,
}

/// One version of a kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Kind {
    pub(crate) name: &'static str,
    pub(crate) version: &'static str,
    project: Project,
}

impl Kind {
    /// The resource under which the API server has it.
    #[must_use]
    pub fn resource(self) -> ApiResource {
        let (group, version) = self.version.split_once('/').unwrap_or_default();
        ApiResource::from_gvk(&kube_core::GroupVersionKind::gvk(group, version, self.name))
    }
}

/// The objects of all kinds that have been listed.
pub(crate) type Listed = BTreeMap<Kind, BTreeMap<Name, DynamicObject>>;

impl FabricArgs {
    /// The kinds to watch. Cilium's CRDs have one or both of two versions, depending on its release.
    #[must_use]
    pub fn kinds(&self) -> Vec<Kind> {
        let mut kinds = Vec::new();
        if self.metallb_namespace.is_some() {
            kinds.extend(metallb::KINDS.map(|(name, version)| Kind {
                name,
                version,
                project: Project::MetalLb,
            }));
        }
        if self.cilium_namespace.is_some() {
            for version in ["cilium.io/v2", "cilium.io/v2alpha1"] {
                kinds.extend(cilium::KINDS.map(|name| Kind {
                    name,
                    version,
                    project: Project::Cilium,
                }));
            }
        }
        kinds
    }

    /// The project that a pod belongs to. Such a pod ends our announcements, so a label alone is not enough: it must be in the
    /// project's namespace.
    pub(crate) fn project_of(&self, pod: &Pod) -> Option<Project> {
        let phase = pod
            .status
            .as_ref()
            .and_then(|status| status.phase.as_deref());
        if matches!(phase, Some("Succeeded" | "Failed")) {
            return None;
        }
        let has =
            |key: &str, value: &str| pod.labels().get(key).is_some_and(|found| found == value);
        let mut containers = pod.spec.iter().flat_map(|spec| &spec.containers);
        let namespace = &pod.metadata.namespace;
        if *namespace == self.metallb_namespace
            && (has("app", "metallb")
                || has("app.kubernetes.io/name", "metallb")
                || containers.any(|one| {
                    one.image
                        .as_ref()
                        .is_some_and(|image| image.contains("metallb"))
                }))
        {
            return Some(Project::MetalLb);
        }
        // Cilium's kinds have no namespace, so it may run in any. The host's network is a privilege, too.
        let is_privileged = *namespace == self.cilium_namespace
            || pod
                .spec
                .as_ref()
                .is_some_and(|spec| spec.host_network == Some(true));
        (is_privileged && (has("k8s-app", "cilium") || has("io.cilium/app", "operator")))
            .then_some(Project::Cilium)
    }
}

/// The objects of one project, by kind and name.
type Input<'a> = BTreeMap<(&'static str, &'a str), (Origin, &'a DynamicObject)>;

/// Translates the objects of each project that has none of `pods`.
pub(crate) fn translate(
    args: &FabricArgs,
    listed: &Listed,
    pods: &BTreeMap<Name, Project>,
    output: &mut Output,
) {
    for (project, home) in [
        (Project::MetalLb, &args.metallb_namespace),
        (Project::Cilium, &args.cilium_namespace),
    ] {
        let home = home.as_deref().unwrap_or_default();
        let running = pods.iter().find(|(_, of)| **of == project);
        let mut input = Input::new();
        for (kind, objects) in listed.iter().filter(|(kind, _)| kind.project == project) {
            for ((namespace, name), object) in objects {
                let origin = Origin::new(kind.version, kind.name, object);
                if project == Project::MetalLb && namespace != home {
                    output.ignore(&origin, &format!("it, because it is not in the namespace {home}; see the Helm value loadBalancer.metallbNamespace"));
                } else {
                    // Of two versions, the stable one sorts first.
                    input.entry((kind.name, name)).or_insert((origin, object));
                }
            }
        }
        output.sources = input.keys().map(|(kind, _)| *kind).collect();
        match (running, project) {
            (Some(((namespace, name), _)), _) => {
                for (origin, _) in input.values() {
                    output.ignore(
                        origin,
                        &format!(
                            "it while its own controller runs, as in the pod {namespace}/{name}"
                        ),
                    );
                }
            }
            (None, Project::MetalLb) => metallb::translate(&input, home, output),
            (None, Project::Cilium) => cilium::translate(&input, home, output),
        }
    }
}
