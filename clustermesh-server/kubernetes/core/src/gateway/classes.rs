//! GatewayClasses.

use serde_json::{Value, json};

use super::CONTROLLER;
use super::addresses::Exposure;
use super::api::{Custom, GatewayClass, resource};
use super::plan::{Action, Plan, Verb};
use super::settings::Settings;
use super::state::State;
use super::status::{Condition, Problem, list};

/// The name of the chart's IngressClass, and of the GatewayClass that goes with it.
const DEFAULT_CLASS: &str = "clustermesh";

/// Sorted, as the API demands. The conformance suite runs the tests of these features.
const FEATURES: &str = "BackendTLSPolicy BackendTLSPolicySANValidation GRPCRoute GRPCRouteNamedRouteRule Gateway \
    GatewayAddressEmpty GatewayBackendClientCertificate GatewayFrontendClientCertificateValidation \
    GatewayFrontendClientCertificateValidationInsecureFallback GatewayHTTPListenerIsolation \
    GatewayHTTPSListenerDetectMisdirectedRequests GatewayPort8080 GatewayStaticAddresses HTTPRoute \
    HTTPRoute303RedirectStatusCode HTTPRoute307RedirectStatusCode HTTPRoute308RedirectStatusCode \
    HTTPRouteBackendProtocolH2C HTTPRouteBackendProtocolWebSocket HTTPRouteBackendRequestHeaderModification \
    HTTPRouteBackendTimeout HTTPRouteCORS HTTPRouteDestinationPortMatching HTTPRouteHostRewrite HTTPRouteMethodMatching \
    HTTPRouteNamedRouteRule HTTPRouteParentRefPort HTTPRoutePathRedirect HTTPRoutePathRewrite HTTPRoutePortRedirect \
    HTTPRouteQueryParamMatching HTTPRouteRequestMirror HTTPRouteRequestMultipleMirrors HTTPRouteRequestPercentageMirror \
    HTTPRouteRequestTimeout HTTPRouteResponseHeaderModification HTTPRouteRetry HTTPRouteRetryBackendTimeout \
    HTTPRouteRetryConnectionError HTTPRouteSchemeRedirect ListenerSet ReferenceGrant TCPRoute TLSRoute TLSRouteModeMixed \
    TLSRouteModeTerminate UDPRoute";

impl State {
    pub(crate) fn read_class(
        &self,
        class: &Custom<GatewayClass>,
    ) -> Result<(Exposure, Settings), Problem> {
        let settings = self.class_settings(&json!(class.spec.parameters_ref))?;
        Ok((self.exposure_of(&class.metadata)?, settings))
    }

    /// Plans the statuses of our classes.
    pub(crate) fn plan_classes(&self, plan: &mut Plan) {
        self.plan_default_class(plan);
        for class in self.classes.all().values() {
            if class.spec.controller_name != CONTROLLER {
                continue;
            }
            let read = self.read_class(class);
            if let Ok((
                _,
                Settings {
                    ignored: Some(message),
                    ..
                },
            )) = &read
            {
                plan.note("GatewayClass", &class.metadata, "Ignored", message.clone());
            }
            let problem = read.map_or_else(Some, |(_, of)| {
                of.refusal
                    .map(|text| Problem::new("InvalidParameters", text))
            });
            let accepted = Condition::unless("Accepted", problem);
            let conditions = plan.conditions(&class.metadata, &class.status, [accepted]);
            let mut status = json!({"conditions": conditions});
            // CRDs before 1.4 drop the features, so their absence alone must not cause a write.
            let is_kept = !list(&class.status["supportedFeatures"]).is_empty();
            if is_kept || status["conditions"] != class.status["conditions"] {
                let features = FEATURES.split(' ').map(|name| json!({"name": name}));
                status["supportedFeatures"] = features.collect();
            }
            plan.set_status(
                resource("GatewayClass"),
                &class.metadata,
                &class.status,
                status,
            );
        }
    }

    /// A reference to the chart's IngressClass. With it, Kubernetes deletes the controller's objects when the feature is removed.
    pub(crate) fn chart_owner(&self) -> Option<Value> {
        let uid = &self.ingress_classes.get("", DEFAULT_CLASS)?.metadata.uid;
        Some(
            json!({"apiVersion": "networking.k8s.io/v1", "kind": "IngressClass", "name": DEFAULT_CLASS, "uid": uid.as_ref()?}),
        )
    }

    /// The chart cannot bring this class, because its CRD may be installed later or never.
    fn plan_default_class(&self, plan: &mut Plan) {
        let owner = self.chart_owner();
        let Some(owner) = owner.filter(|_| self.classes.get("", DEFAULT_CLASS).is_none()) else {
            return;
        };
        let resource = resource("GatewayClass");
        let class = json!({"apiVersion": resource.api_version, "kind": resource.kind,
            "metadata": {"name": DEFAULT_CLASS, "ownerReferences": [owner]}, "spec": {"controllerName": CONTROLLER}});
        plan.actions.push(Action {
            resource,
            name: (String::new(), DEFAULT_CLASS.to_owned()),
            verb: Verb::Create(class),
        });
    }
}
