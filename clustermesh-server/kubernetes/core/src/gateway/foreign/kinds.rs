//! Recognises the kinds of other implementations' policies among CRDs, and keeps their objects in the state.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube_core::{ApiResource, DynamicObject, GroupVersionKind};

use crate::gateway::api::GROUP;
use crate::gateway::names::name_of;
use crate::gateway::policy::{Policy, Reading};
use crate::gateway::state::State;
use crate::gateway::status::list;
use crate::objects::Seen;

/// GEP-713 asks for this label on the CRDs of policies.
const POLICY_LABEL: &str = "gateway.networking.k8s.io/policy";
/// The chart lets the controller read these groups. Many of their CRDs lack the label.
pub const GROUPS: [&str; 15] = [
    "agentgateway.dev",
    "alb.networking.azure.io",
    "application-networking.k8s.aws",
    "consul.hashicorp.com",
    "extensions.istio.io",
    "extensions.kuadrant.io",
    "gateway.envoyproxy.io",
    "gateway.kgateway.dev",
    "gateway.networking.x-k8s.io",
    "gateway.nginx.org",
    "gateway.solo.io",
    "kuadrant.io",
    "microgateway.airlock.com",
    "networking.gke.io",
    "security.istio.io",
];
/// How the plurals of policies end in those groups.
const ENDINGS: [&str; 5] = ["policies", "policy", "options", "plugins", "processors"];
/// The chart lets it read this CRD, too.
pub const ENVOY_FILTERS: &str = "envoyfilters.networking.istio.io";
const CRDS: &str = "customresourcedefinitions.apiextensions.k8s.io";

/// The kind of CRDs.
pub fn crds() -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk(
        "apiextensions.k8s.io",
        "v1",
        "CustomResourceDefinition",
    ))
}

/// Whether a CRD defines a kind of policies.
pub fn is_policy(crd: &ObjectMeta) -> bool {
    let (_, name) = name_of(crd);
    let (plural, group) = name.split_once('.').unwrap_or_default();
    let is_labelled = crd
        .labels
        .as_ref()
        .is_some_and(|all| all.contains_key(POLICY_LABEL));
    (is_labelled && (plural, group) != ("backendtlspolicies", GROUP))
        || (GROUPS.contains(&group) && ENDINGS.iter().any(|end| plural.ends_with(end)))
        || name == ENVOY_FILTERS
}

impl State {
    /// Notes how much is known of a CRD's objects.
    pub fn set_reading(&mut self, crd: &str, reading: Option<Reading>) {
        self.foreign_kinds
            .set((String::new(), crd.to_owned()), reading);
    }

    /// Forgets a deleted CRD with its objects.
    pub fn forget_kind(&mut self, crd: &str) {
        self.keep_policies(crd, |_| false);
        self.set_reading(crd, None);
    }

    /// Notes that each kind has its reading. `of_crds` is that of the CRDs themselves.
    pub fn finish_kinds(&mut self, of_crds: Option<Reading>) {
        self.set_reading(CRDS, of_crds);
        self.foreign_kinds.is_listed = true;
    }

    /// Marks a kind as stalled if it is still pending.
    pub fn stall_kind(&mut self, crd: &str) {
        if self.foreign_kinds.get("", crd) == Some(&Reading::Pending) {
            self.set_reading(crd, Some(Reading::Stalled));
        }
    }

    fn keep_policies(&mut self, crd: &str, stays: impl Fn(&String) -> bool) {
        let known = Vec::from_iter(self.foreign.of(crd).map(|(name, _)| name.clone()));
        for name in known.into_iter().filter(|name| !stays(name)) {
            self.foreign.set((crd.to_owned(), name), None);
        }
    }

    /// Takes the result of a watch of policies.
    pub fn see_policies(&mut self, of: &ApiResource, seen: Seen<DynamicObject>) {
        let crd = format!("{}.{}", of.plural, of.group);
        let name = |object: &DynamicObject| {
            let (namespace, name) = name_of(&object.metadata);
            format!("{namespace}/{name}")
        };
        match seen {
            Seen::All(objects) => {
                let all = BTreeMap::from_iter(
                    objects.iter().map(|one| (name(one), Policy::read(of, one))),
                );
                self.keep_policies(&crd, |name| all.contains_key(name));
                for (name, policy) in all {
                    self.foreign.set((crd.clone(), name), policy);
                }
                self.set_reading(&crd, Some(Reading::Listed));
            }
            Seen::Changed(one) => self.foreign.set((crd, name(&one)), Policy::read(of, &one)),
            Seen::Gone(one) => self.foreign.set((crd, name(&one)), None),
            Seen::Hidden => self.set_reading(&crd, Some(Reading::Unreadable)),
        }
    }
}

/// The version to watch. The stored one needs no conversion webhook, which may have been uninstalled.
pub fn served(crd: &DynamicObject) -> Option<ApiResource> {
    let spec = &crd.data["spec"];
    let served = list(&spec["versions"])
        .iter()
        .filter(|of| of["served"].as_bool() == Some(true));
    let version = served.max_by_key(|of| of["storage"].as_bool())?["name"].as_str()?;
    let kind = GroupVersionKind::gvk(
        spec["group"].as_str()?,
        version,
        spec["names"]["kind"].as_str()?,
    );
    Some(ApiResource::from_gvk_with_plural(
        &kind,
        spec["names"]["plural"].as_str()?,
    ))
}

/// Whether the API server has decided about a new CRD. Before that, it has no such kind.
pub fn is_settled(crd: &DynamicObject) -> bool {
    list(&crd.data["status"]["conditions"]).iter().any(|of| {
        (of["type"] == "Established" && of["status"] == "True")
            || (of["type"] == "NamesAccepted" && of["status"] == "False")
    })
}
