//! The objects that the controller knows, and the look-ups that both APIs need.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::rc::Rc;

use clustermesh_api::manifest::{KIND_PROXY_CERTIFICATE, Reference};

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};

use super::addresses::{Exposed, Exposure, Proxy, Wish};
use super::api::{
    BackendTlsPolicy, Custom, GROUP, Gateway, GatewayClass, ListenerSet, ObjectRef, ReferenceGrant,
    Route,
};
use super::authorities::Bundle;
use super::listed::{Listed, Trace};
use super::names::Name;
use super::parents::{Front, Parent};
use super::plan::{Action, Plan};
use super::policy::{Policy, Reading, envoy};
use super::secrets::SecretParts;
use super::settings::Settings;
use super::slices::HeadlessSlice;
use super::status::Problem;
use super::target::Ancestor;
use crate::labels::Labels;
use crate::multicluster::api::ServiceImport;

/// The objects that the translation reads.
pub struct State {
    pub(crate) trace: Rc<Trace>,
    /// The chart's namespace.
    pub(crate) namespace: String,
    /// For classes without an annotation.
    pub(crate) exposure: Exposure,
    pub(crate) namespaces: Listed<Labels>,
    pub(crate) services: Listed<Service>,
    pub(crate) slices: Listed<HeadlessSlice>,
    /// Those of type `kubernetes.io/tls`.
    pub(crate) secrets: Listed<SecretParts>,
    pub(crate) opaque_secrets: Listed<SecretParts>,
    /// The ConfigMaps of the chart's namespace.
    pub(crate) configs: Listed<Settings>,
    /// The addresses of ExternalName Services, by their DNS names.
    pub(crate) resolved: Listed<Vec<IpAddr>>,
    /// The pods of the chart's namespace.
    pub(crate) proxies: Listed<Option<Proxy>>,
    pub(crate) ingress_classes: Listed<IngressClass>,
    pub(crate) ingresses: Listed<Ingress>,
    pub(crate) classes: Listed<Custom<GatewayClass>>,
    pub(crate) gateways: Listed<Custom<Gateway>>,
    pub(crate) listener_sets: Listed<Custom<ListenerSet>>,
    /// In the order of `RouteKind`.
    pub(crate) routes: [Listed<Custom<Route>>; 5],
    pub(crate) grants: Listed<Custom<ReferenceGrant>>,
    pub(crate) tls_policies: Listed<Custom<BackendTlsPolicy>>,
    pub(crate) imports: Listed<ServiceImport>,
    /// The ConfigMaps that have the key `ca.crt`.
    pub(crate) bundles: Listed<Bundle>,
    /// The policies of other implementations, by their CRD and `NAMESPACE/NAME`.
    pub(crate) foreign: Listed<Policy>,
    /// By the names of their CRDs.
    pub(crate) foreign_kinds: Listed<Reading>,
    /// Why the API server has refused actions, by `Action::object`.
    pub(crate) refusals: Listed<String>,
    /// Our IngressClasses. This list and the following ones are results of translations, which others read.
    pub(crate) fronts: Listed<Front>,
    /// The Gateways that need ports and addresses.
    pub(crate) wishes: Listed<Wish>,
    /// The ports and addresses that they have got.
    pub(crate) exposed: Listed<Exposed>,
    /// Our Gateways and their ListenerSets, by namespace and `KIND/NAME`.
    pub(crate) parents: Listed<Parent>,
    /// The number of routes of each listener, by `listener_key`.
    pub(crate) attached: Listed<u32>,
    /// The parents whose routes use a backend, with the number of those routes. The backend stands in place of the namespace.
    pub(crate) users: Listed<(Ancestor, u32)>,
}

/// One change on its way from a watch.
pub type Change = Box<dyn FnOnce(&mut State) + Send>;

impl State {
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

    /// Whether the API server has shown Gateway API.
    pub fn has_gateway_api(&self) -> bool {
        self.classes.is_listed
    }

    /// Notes why the API server has refused an action on `object`; `None` after a success.
    pub fn set_refusal(&mut self, object: &str, reason: Option<String>) {
        self.refusals
            .set((String::new(), object.to_owned()), reason);
    }

    /// One of the refused objects, with the reason.
    #[must_use]
    pub fn first_refusal(&self) -> Option<String> {
        let ((_, object), reason) = self.refusals.all().first_key_value()?;
        Some(format!("{object}: {reason}"))
    }

    /// Forgets the refusals of objects that have no `planned` action.
    pub fn retain_refusals<'a>(&mut self, planned: impl Iterator<Item = &'a Action>) {
        if !self.refusals.all().is_empty() {
            let objects = BTreeSet::from_iter(planned.map(Action::object));
            let mut refusals = self.refusals.all().clone();
            refusals.retain(|(_, object), _| objects.contains(object));
            self.refusals.replace(refusals);
        }
    }

    /// Whether those of Gateway API are listed.
    pub(crate) fn is_complete(&self) -> bool {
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
    pub(crate) fn check_grant(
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
    pub(crate) fn use_secret(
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

    pub(crate) fn secret_parts(&self, namespace: &str, name: &str) -> Option<&SecretParts> {
        self.secrets
            .get(namespace, name)
            .or_else(|| self.opaque_secrets.get(namespace, name))
    }

    /// Joins the usable authorities, and adds the problems of the others. Policies and listeners differ in the reason `wrong_kind`.
    pub(crate) fn authorities(
        &self,
        from: (&str, &str),
        references: &[ObjectRef],
        wrong_kind: &'static str,
        problems: &mut Vec<Problem>,
    ) -> Result<String, Problem> {
        let find = |reference: &ObjectRef| {
            if !reference.is("", "ConfigMap") {
                return Err(Problem::new(
                    wrong_kind,
                    format!("{} is no ConfigMap", reference.name),
                ));
            }
            let (namespace, name) = self.check_grant(from, ("", "ConfigMap"), reference)?;
            let missing = Err("it does not exist, or lacks the key ca.crt");
            let found = self
                .bundles
                .get(&namespace, &name)
                .cloned()
                .unwrap_or(missing);
            found.map_err(|error| {
                let message = format!("ConfigMap {namespace}/{name}: {error}");
                Problem::new("InvalidCACertificateRef", message)
            })
        };
        let found = references.iter().map(find);
        let usable = Vec::from_iter(
            found.filter_map(|of| of.map_err(|problem| problems.push(problem)).ok()),
        );
        if usable.is_empty() {
            let message =
                "caCertificateRefs has no usable ConfigMap; see the condition ResolvedRefs";
            return Err(Problem::new("NoValidCACertificate", message));
        }
        Ok(usable.join("\n"))
    }
}
