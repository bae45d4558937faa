//! The objects that the controller knows, the plan that follows from them, and the look-ups that both APIs need.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::rc::Rc;

use bytes::Bytes;

use clustermesh_api::manifest::{
    API_VERSION, KIND_PROXY_CERTIFICATE, Manifest, Metadata, Object, Reference,
};
use clustermesh_api::names::check_dns_subdomain;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::ApiResource;
use serde::Serialize;
use serde_json::Value;

use super::api::{
    BackendTlsPolicy, Custom, GROUP, Gateway, GatewayClass, ListenerSet, ObjectRef, ReferenceGrant,
    Route, RouteKind,
};
use super::authorities::Bundle;
use super::backend_tls::{self, Ancestor, Users};
use super::backends::HeadlessSlice;
use super::exposure::{Exposed, Exposure, Ports, Proxy, Wish, service_keys};
use super::foreign::{Policy, envoy, kinds::Reading};
use super::ingress::{self, Front, Settings};
use super::listed::{Listed, Trace};
use super::routes::Parent;
use super::secrets::SecretParts;
use super::status::Problem;
use crate::events::Note;
use crate::labels::Labels;
use crate::multicluster::api::ServiceImport;
use crate::objects::Key;
use crate::translate::OWNER;

/// Namespace and name.
pub type Name = (String, String);

pub struct State {
    pub trace: Rc<Trace>,
    /// The chart's namespace.
    pub namespace: String,
    /// For classes without an annotation.
    pub exposure: Exposure,
    pub namespaces: Listed<Labels>,
    pub services: Listed<Service>,
    pub slices: Listed<HeadlessSlice>,
    /// Those of type `kubernetes.io/tls`.
    pub secrets: Listed<SecretParts>,
    pub opaque_secrets: Listed<SecretParts>,
    /// The ConfigMaps of the chart's namespace.
    pub configs: Listed<Settings>,
    /// The addresses of ExternalName Services, by their DNS names.
    pub resolved: Listed<Vec<IpAddr>>,
    /// The pods of the chart's namespace.
    pub proxies: Listed<Option<Proxy>>,
    pub ingress_classes: Listed<IngressClass>,
    pub ingresses: Listed<Ingress>,
    pub classes: Listed<Custom<GatewayClass>>,
    pub gateways: Listed<Custom<Gateway>>,
    pub listener_sets: Listed<Custom<ListenerSet>>,
    /// In the order of `RouteKind`.
    pub routes: [Listed<Custom<Route>>; 5],
    pub grants: Listed<Custom<ReferenceGrant>>,
    pub tls_policies: Listed<Custom<BackendTlsPolicy>>,
    pub imports: Listed<ServiceImport>,
    /// The ConfigMaps that have the key `ca.crt`.
    pub bundles: Listed<Bundle>,
    /// The policies of other implementations, by their CRD and `NAMESPACE/NAME`.
    pub foreign: Listed<Policy>,
    /// By the names of their CRDs.
    pub foreign_kinds: Listed<Reading>,
    /// Why the API server has refused actions, by [`Action::object`].
    pub refusals: Listed<String>,
    /// Our IngressClasses. This list and the following ones are results of translations, which others read.
    pub fronts: Listed<Front>,
    /// The Gateways that need ports and addresses.
    pub wishes: Listed<Wish>,
    /// The ports and addresses that they have got.
    pub exposed: Listed<Exposed>,
    /// Our Gateways and their ListenerSets, by namespace and `KIND/NAME`.
    pub parents: Listed<Parent>,
    /// The number of routes of each listener, by `listener_key`.
    pub attached: Listed<u32>,
    /// The parents whose routes use a backend, with the number of those routes. The backend stands in place of the namespace.
    pub users: Listed<(Ancestor, u32)>,
}

/// A write to the API server.
#[derive(Clone, Debug, PartialEq)]
pub struct Action {
    pub resource: ApiResource,
    pub name: Name,
    pub verb: Verb,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Verb {
    Create(Value),
    /// Server-side apply, which leaves the fields of others alone.
    Apply(Value),
    /// A merge patch with the object's `resourceVersion`, so that it cannot overwrite another controller's entries.
    Status(Value),
    Delete,
}

impl Action {
    pub fn object(&self) -> String {
        format!("{} {}/{}", self.resource.kind, self.name.0, self.name.1)
    }
}

/// The result of one translation.
#[derive(Debug, Default)]
pub struct Plan {
    pub manifests: BTreeMap<Key, Bytes>,
    /// False while Gateway API's objects are not known. Their manifests and Services must then stay.
    pub is_complete: bool,
    pub actions: Vec<Action>,
    pub notes: BTreeSet<Note>,
    pub ports: Ports,
    /// RFC 3339, for conditions that change.
    pub now: String,
    /// This field and the following ones go into the lists of [`State`] with the same names.
    pub fronts: BTreeMap<Name, Front>,
    pub wish: Option<Wish>,
    pub exposed: BTreeMap<Name, Exposed>,
    pub parents: BTreeMap<Name, Parent>,
    pub attached: BTreeSet<Name>,
    pub users: Users,
}

impl Plan {
    /// Adds a manifest, and returns a reference to it.
    pub fn add(
        &mut self,
        kind: &'static str,
        namespace: &str,
        name: String,
        spec: impl Serialize,
    ) -> Result<Reference, String> {
        self.add_labelled(kind, (namespace, name), BTreeMap::new(), spec)
    }

    /// The same with labels.
    pub fn add_labelled(
        &mut self,
        kind: &'static str,
        (namespace, name): (&str, String),
        labels: BTreeMap<String, String>,
        spec: impl Serialize,
    ) -> Result<Reference, String> {
        let name = fitted(name);
        let object = Object {
            api_version: API_VERSION.to_owned(),
            kind: kind.to_owned(),
            metadata: Metadata {
                name: name.clone(),
                namespace: namespace.to_owned(),
                labels,
                owner: Some(OWNER.to_owned()),
                ..Metadata::default()
            },
            spec,
        };
        let json = serde_json::to_vec(&object).map_err(|error| error.to_string())?;
        let manifest = Manifest::from_json(&json).map_err(|error| error.to_string())?;
        let key = Key {
            kind,
            namespace: namespace.to_owned(),
            name: name.clone(),
        };
        self.manifests.insert(key, manifest.to_json());
        Ok(reference(namespace, name))
    }

    /// Adds an event.
    pub fn note(
        &mut self,
        kind: &'static str,
        of: &ObjectMeta,
        reason: &'static str,
        message: String,
    ) {
        let (namespace, name) = name_of(of);
        self.notes.insert(Note {
            api_version: if kind.starts_with("Ingress") {
                "networking.k8s.io/v1"
            } else {
                "gateway.networking.k8s.io/v1"
            },
            kind,
            namespace,
            name,
            uid: of.uid.clone(),
            reason,
            message,
        });
    }
}

pub fn name_of(metadata: &ObjectMeta) -> Name {
    let text = |text: &Option<String>| text.clone().unwrap_or_default();
    (text(&metadata.namespace), text(&metadata.name))
}

/// In seconds. Of two objects in conflict, the older one wins.
pub fn created(metadata: &ObjectMeta) -> i64 {
    metadata
        .creation_timestamp
        .as_ref()
        .map_or(0, |time| time.0.as_second())
}

pub fn annotation<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

/// The reference to the manifest that [`Plan::add`] makes under this name.
pub fn reference(namespace: &str, name: String) -> Reference {
    Reference {
        namespace: Some(namespace.to_owned()),
        name: fitted(name),
    }
}

/// A name can be too long with its prefix, or have a part that is too long.
fn fitted(name: String) -> String {
    if check_dns_subdomain(&name).is_ok() {
        return name;
    }
    let (prefix, rest) = name.split_once('.').unwrap_or_default();
    format!("{prefix}.{}", hashed(rest, rest))
}

/// A DNS label that begins like `readable` and is unique for `identity`.
pub fn hashed(readable: &str, identity: &str) -> String {
    let start: String = readable.replace('.', "-").chars().take(46).collect();
    format!("{start}-{:016x}", digest(identity))
}

pub fn digest(text: &str) -> u64 {
    let digest = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
    digest
        .as_ref()
        .first_chunk()
        .map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

impl State {
    pub fn new(namespace: String, exposure: Exposure) -> Self {
        let trace = Rc::<Trace>::default();
        Self {
            namespace,
            exposure,
            namespaces: Listed::new("Namespace", &trace),
            services: Listed::new("Service", &trace).indexed(service_keys),
            slices: Listed::new("EndpointSlice", &trace).indexed(HeadlessSlice::keys),
            secrets: Listed::new("Secret", &trace),
            opaque_secrets: Listed::new("opaque_secrets", &trace),
            configs: Listed::new("configs", &trace),
            resolved: Listed::new("resolved", &trace),
            wishes: Listed::new("wishes", &trace),
            exposed: Listed::new("exposed", &trace),
            proxies: Listed::new("Pod", &trace),
            ingress_classes: Listed::new("IngressClass", &trace),
            ingresses: Listed::new("Ingress", &trace)
                .indexed(ingress::keys)
                .alike(ingress::is_alike),
            classes: Listed::new("GatewayClass", &trace),
            gateways: Listed::new("Gateway", &trace),
            listener_sets: Listed::new("ListenerSet", &trace).indexed(super::gateways::set_keys),
            routes: RouteKind::ALL
                .map(|kind| Listed::new(kind.name(), &trace).alike(Custom::is_alike)),
            grants: Listed::new("ReferenceGrant", &trace),
            tls_policies: Listed::new(backend_tls::KIND, &trace)
                .indexed(backend_tls::keys)
                .alike(Custom::is_alike),
            imports: Listed::new("ServiceImport", &trace),
            bundles: Listed::new("ConfigMap", &trace),
            foreign: Listed::new("policies", &trace).indexed(Policy::keys),
            foreign_kinds: Listed::new("CustomResourceDefinition", &trace),
            refusals: Listed::new("refusals", &trace),
            fronts: Listed::new("fronts", &trace),
            parents: Listed::new("parents", &trace),
            attached: Listed::new("attached", &trace),
            users: Listed::new("users", &trace),
            trace,
        }
    }

    /// Whether the kinds that every API server has are listed.
    pub fn is_ready(&self) -> bool {
        self.namespaces.is_listed
            && self.services.is_listed
            && self.slices.is_listed
            && self.secrets.is_listed
            && self.opaque_secrets.is_listed
            && self.configs.is_listed
            && self.proxies.is_listed
            && self.ingress_classes.is_listed
            && self.ingresses.is_listed
    }

    /// Whether those of Gateway API are listed.
    pub fn is_complete(&self) -> bool {
        self.classes.is_listed
            && self.gateways.is_listed
            && self.listener_sets.is_listed
            && self.routes.iter().all(|of| of.is_listed)
            && self.grants.is_listed
            && self.tls_policies.is_listed
            && self.imports.is_listed
            && self.bundles.is_listed
            && self.foreign_kinds.is_listed
            && self
                .foreign_kinds
                .all()
                .values()
                .all(|of| matches!(of, Reading::Listed | Reading::Unreadable))
    }

    /// Checks that an object of Gateway API in namespace `from` may use its reference `to`. Returns the target's name.
    pub fn check_grant(
        &self,
        (from_kind, from): (&str, &str),
        (group, kind): (&str, &str),
        to: &ObjectRef,
    ) -> Result<Name, Problem> {
        let (namespace, name) = to.resolve(from);
        let from_group = if from_kind == envoy::SECURITY {
            envoy::GROUP
        } else {
            GROUP
        };
        let is_source =
            |of: &ObjectRef| of.is(from_group, from_kind) && of.namespace.as_deref() == Some(from);
        let is_target =
            |of: &ObjectRef| of.is(group, kind) && (of.name.is_empty() || of.name == name);
        let grants = |grant: &ReferenceGrant| {
            grant.from.iter().any(is_source) && grant.to.iter().any(is_target)
        };
        if namespace == from
            || self
                .grants
                .of(&namespace)
                .any(|(_, grant)| grants(&grant.spec))
        {
            return Ok((namespace, name));
        }
        let message = format!(
            "no ReferenceGrant in {namespace} lets a {from_kind} of {from} use {kind} {name}"
        );
        Err(Problem::new("RefNotPermitted", message))
    }

    /// Adds the manifest of a Secret. Only Secrets that a listener or an Ingress uses reach the store.
    pub fn use_secret(
        &self,
        plan: &mut Plan,
        prefix: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Reference, Problem> {
        let added = match self
            .secret_parts(namespace, name)
            .and_then(|of| of.certificate.as_ref())
        {
            None => Err("it does not exist, or lacks the key tls.crt".to_owned()),
            Some(Err(error)) => Err(error.clone()),
            Some(Ok(spec)) => plan.add(
                KIND_PROXY_CERTIFICATE,
                namespace,
                format!("{prefix}{name}"),
                spec,
            ),
        };
        added.map_err(|error| {
            Problem::new(
                "InvalidCertificateRef",
                format!("Secret {namespace}/{name}: {error}"),
            )
        })
    }
}
