//! Gateways and their ListenerSets.

use std::net::IpAddr;

use clustermesh_api::manifest::{
    GATEWAY_NAME_LABEL, KIND_PROXY_GATEWAY, ProxyGatewaySpec, Reference,
};
use serde_json::{Value, json};

use super::CONTROLLER;
use super::addresses::{Exposed, Exposure, Wish};
use super::api::{Address, Custom, Gateway, ListenerSet, resource};
use super::listed::Keys;
use super::listeners::{self, Checked, unserved};
use super::names::{Name, PREFIX, created, hashed};
use super::parents::{Parent, Section, listener_key};
use super::plan::Plan;
use super::policy::envoy::Inherited;
use super::settings::Settings;
use super::state::State;
use super::status::{Condition, Problem};

/// Kubernetes' limit of a label's value.
const LABEL_BYTES_MAX: usize = 63;
/// Cilium's name for [`GATEWAY_NAME_LABEL`] on a Service. Its users' pools and announcements select by it.
const CILIUM_NAME_LABEL: &str = "io.cilium.gateway/owning-gateway";

/// A Gateway of one of our classes.
struct Ours<'a> {
    object: &'a Custom<Gateway>,
    class: Result<(Exposure, Settings), Problem>,
    /// The ListenerSets that it allows, the oldest first.
    sets: Vec<(&'a Name, &'a Custom<ListenerSet>)>,
    /// Its own listeners, then those of its ListenerSets.
    listeners: Vec<Checked<'a>>,
    inherited: Inherited,
    /// The certificate that it shows to backends.
    client_certificate: Option<Result<Reference, Problem>>,
}

impl<'a> Ours<'a> {
    /// The view that routes have of this Gateway, or of a ListenerSet that names it.
    fn parent(&self, gateway: &Name, set: Option<&Name>) -> Parent {
        let own = self
            .listeners
            .iter()
            .enumerate()
            .filter(|(_, of)| of.set == set);
        let sections = own.map(|(place, of)| Section {
            place,
            name: of.name.clone(),
            namespace: of.namespace.to_owned(),
            kinds: of.kinds.clone(),
            written: of.written.clone(),
        });
        Parent {
            gateway: gateway.clone(),
            sections: sections.collect(),
            inherited: self.inherited.clone(),
            client_certificate: self.client_certificate.clone().and_then(Result::ok),
        }
    }

    fn listeners_of(&self, set: Option<&Name>) -> Vec<&Checked<'a>> {
        self.listeners.iter().filter(|of| of.set == set).collect()
    }
}

/// The condition `Accepted` of a Gateway or ListenerSet. It is false only if all its listeners are invalid.
fn accepted(listeners: &[&Checked<'_>], is_invalid: fn(&Checked<'_>) -> bool) -> Condition {
    let invalid = listeners.iter().filter(|of| is_invalid(of));
    let names = Vec::from_iter(invalid.map(|of| of.written.name.as_str()));
    if names.is_empty() && !listeners.is_empty() {
        return Condition::unless("Accepted", None);
    }
    let message = format!("see the conditions of the listeners {}", names.join(", "));
    Condition {
        kind: "Accepted",
        is_true: names.len() < listeners.len(),
        why: Problem::new("ListenersNotValid", message),
    }
}

/// The addresses that a Gateway asks for. One without a value asks for any.
fn requested(addresses: &[Address]) -> Result<Vec<IpAddr>, Problem> {
    let unsupported = || {
        Problem::new(
            "UnsupportedAddress",
            "spec.addresses takes only IP addresses",
        )
    };
    if addresses
        .iter()
        .any(|of| of.r#type.as_ref().is_some_and(|kind| kind != "IPAddress"))
    {
        return Err(unsupported());
    }
    let values = addresses.iter().filter(|of| !of.value.is_empty());
    values
        .map(|of| of.value.parse().map_err(|_| unsupported()))
        .collect()
}

/// Indexes a ListenerSet by its Gateway.
pub fn set_keys((own, _): &Name, set: &Custom<ListenerSet>) -> Keys {
    let parent = set
        .spec
        .gateway(own)
        .map(|(namespace, name)| format!("{namespace}/{name}"));
    (created(&set.metadata), Vec::from_iter(parent))
}

impl State {
    /// Plans a Gateway and its ListenerSets, if its class is ours.
    pub(crate) fn plan_gateway(&self, plan: &mut Plan, name: &Name, object: &Custom<Gateway>) {
        let class = self.classes.get("", &object.spec.gateway_class_name);
        let Some(class) = class.filter(|of| of.spec.controller_name == CONTROLLER) else {
            return;
        };
        let mut ours = self.read_gateway(plan, name, object, self.read_class(class));
        self.add_listener_sets(plan, name, &mut ours);
        plan.parents.insert(
            (name.0.clone(), format!("Gateway/{}", name.1)),
            ours.parent(name, None),
        );
        for listener in &mut ours.listeners {
            let (namespace, key) = listener_key(name, &listener.name);
            listener.attached = self.attached.get(&namespace, &key).copied().unwrap_or(0);
        }
        self.plan_listeners(plan, name, ours);
    }

    fn read_gateway<'a>(
        &self,
        plan: &mut Plan,
        (namespace, _): &'a Name,
        object: &'a Custom<Gateway>,
        mut class: Result<(Exposure, Settings), Problem>,
    ) -> Ours<'a> {
        let spec = &object.spec;
        for (field, _) in spec.others.iter().filter(|(_, value)| **value != "None") {
            plan.note(
                "Gateway",
                &object.metadata,
                "Ignored",
                format!("spec.{field} is not supported"),
            );
        }
        if spec.infrastructure.parameters_ref.is_some() {
            let message = "infrastructure.parametersRef is not supported; remove it";
            class = Err(Problem::new("InvalidParameters", message));
        }
        let client_certificate = spec
            .tls
            .backend
            .client_certificate_ref
            .as_ref()
            .map(|secret| {
                let found = self.secret(plan, ("Gateway", namespace), secret);
                found.map_err(|problem| match problem.reason {
                    "RefNotPermitted" => problem,
                    _ => Problem::new("InvalidClientCertificateRef", problem.message),
                })
            });
        let mut listeners = Vec::new();
        listeners::append(&mut listeners, &spec.listeners, namespace, None);
        let has_trust = class
            .as_ref()
            .is_ok_and(|(_, of)| !of.gateway.trusted_proxies.is_empty());
        Ours {
            object,
            inherited: self.inherited(plan, &object.metadata, has_trust),
            class,
            sets: Vec::new(),
            listeners,
            client_certificate,
        }
    }

    fn add_listener_sets<'a>(&'a self, plan: &mut Plan, parent: &Name, gateway: &mut Ours<'a>) {
        for (name, set) in self
            .listener_sets
            .with_key(&format!("{}/{}", parent.0, parent.1))
        {
            let allowed = &gateway.object.spec.allowed_listeners.namespaces;
            if self.admits(allowed, "None", &parent.0, &name.0) {
                gateway.sets.push((name, set));
                listeners::append(
                    &mut gateway.listeners,
                    &set.spec.listeners,
                    &name.0,
                    Some(name),
                );
            } else {
                let problem = Problem::new(
                    "NotAllowed",
                    "the Gateway's allowedListeners do not admit this namespace",
                );
                plan.set_listener_set(
                    set,
                    Condition::unless("Accepted", Some(problem)),
                    None,
                    json!([]),
                );
            }
            let key = (name.0.clone(), format!("ListenerSet/{}", name.1));
            plan.parents.insert(key, gateway.parent(parent, Some(name)));
        }
    }

    fn plan_listeners(&self, plan: &mut Plan, name: &Name, mut ours: Ours<'_>) {
        let Custom {
            metadata,
            spec,
            status,
            ..
        } = ours.object;
        let (exposed, refusal) = match self.serve(plan, name, &mut ours) {
            Ok(exposed) => (exposed, None),
            Err(problem) => (Exposed::default(), Some(problem)),
        };
        let own = ours.listeners_of(None);
        let is_served = refusal.is_none() && ours.listeners.iter().any(|of| of.is_served);
        let unready = if is_served {
            exposed.problem.clone()
        } else {
            Some(unserved())
        };
        let pending = match is_served {
            true => unready
                .as_ref()
                .map(|problem| Problem::new("Pending", &problem.message)),
            false => unready.clone(),
        };
        let mut attached_sets = 0;
        for (name, set) in &ours.sets {
            let own = ours.listeners_of(Some(name));
            let accepted = match refusal {
                Some(_) => Condition::unless(
                    "Accepted",
                    Some(Problem::new(
                        "ParentNotAccepted",
                        "see the Gateway's conditions",
                    )),
                ),
                None => accepted(&own, |of| !of.is_served),
            };
            attached_sets += u32::from(accepted.is_true);
            let statuses =
                listeners::statuses(plan, &own, &set.metadata, &set.status, pending.as_ref());
            plan.set_listener_set(set, accepted, pending.clone(), statuses);
        }
        let mut conditions = vec![
            match refusal {
                None => accepted(&own, |of| of.refusal.is_some()),
                refusal => Condition::unless("Accepted", refusal),
            },
            match unready {
                None => {
                    Condition::because("Programmed", Problem::new("Programmed", &exposed.message))
                }
                problem => Condition::unless("Programmed", problem),
            },
        ];
        let certificate = ours.client_certificate.clone();
        conditions.extend(certificate.map(|found| Condition::unless("ResolvedRefs", found.err())));
        let frontend = &spec.tls.frontend;
        let settings = frontend
            .per_port
            .iter()
            .map(|of| &of.tls)
            .chain([&frontend.default]);
        if settings
            .flat_map(|of| &of.validation)
            .any(|of| of.has_fallback())
        {
            let why = Problem::new(
                "ConfigurationChanged",
                "clients without a valid certificate are admitted",
            );
            conditions.push(Condition::because("InsecureFrontendValidationMode", why));
        }
        let addresses = exposed.addresses.iter().map(|address| {
            let kind = if address.parse::<IpAddr>().is_ok() {
                "IPAddress"
            } else {
                "Hostname"
            };
            json!({"type": kind, "value": address})
        });
        let mut new = json!({"addresses": Vec::from_iter(addresses),
            "listeners": listeners::statuses(plan, &own, metadata, status, pending.as_ref()),
            "conditions": plan.conditions(metadata, status, conditions)});
        // CRDs without ListenerSets drop this field, and the controller would write it for ever.
        if attached_sets > 0 || !status["attachedListenerSets"].is_null() {
            new["attachedListenerSets"] = attached_sets.into();
        }
        plan.set_status(resource("Gateway"), metadata, status, new);
    }

    /// Refuses the listeners to which another implementation's access control is attached.
    fn refuse_guarded(&self, plan: &mut Plan, ours: &mut Ours<'_>) {
        let gateway = ("Gateway", &ours.object.metadata);
        let class = self.classes.get("", &ours.object.spec.gateway_class_name);
        let mut targets = vec![(None::<&Name>, gateway, gateway)];
        targets.extend(class.map(|class| (None, gateway, ("GatewayClass", &class.metadata))));
        for (name, set) in &ours.sets {
            let set = ("ListenerSet", &set.metadata);
            targets.push((Some(*name), set, set));
        }
        for (set, subject, target) in targets {
            for guard in self.guards(plan, subject, target) {
                let guarded = ours.listeners.iter_mut().filter(|of| match &guard.section {
                    Some(name) => of.set == set && of.written.name == *name,
                    None => of.set == set || set.is_none(),
                });
                for listener in guarded {
                    let message = format!(
                        "listener {} is not served, because {}",
                        listener.written.name, guard.reason
                    );
                    plan.note(subject.0, subject.1, "Refused", message);
                    listener.refusal = Some(Problem::new("UnsupportedValue", &guard.reason));
                }
            }
        }
    }

    /// Plans the Service and the manifests for the listeners that can work.
    fn serve(
        &self,
        plan: &mut Plan,
        (namespace, name): &Name,
        ours: &mut Ours<'_>,
    ) -> Result<Exposed, Problem> {
        let spec = &ours.object.spec;
        let accepted = ours.listeners.iter().filter(|of| of.refusal.is_none());
        // Network policies select the gateway by these labels, and tools find its Service by them.
        let mut infrastructure = spec.infrastructure.clone();
        let short = &name[..name.floor_char_boundary(LABEL_BYTES_MAX)];
        let short = short.trim_end_matches(['-', '.']);
        infrastructure
            .labels
            .insert(GATEWAY_NAME_LABEL.to_owned(), short.to_owned());
        let mut of_service = infrastructure.clone();
        of_service
            .labels
            .entry(CILIUM_NAME_LABEL.to_owned())
            .or_insert_with(|| short.to_owned());
        let (exposure, mut settings) = ours.class.clone()?;
        if ours.inherited.keeps_paths {
            settings.gateway.normalize_paths = Some(false);
        }
        let wish = Wish {
            owner_kind: "Gateway",
            service: hashed(
                &format!("gateway-{namespace}-{name}"),
                &format!("{namespace}/{name}"),
            ),
            exposure,
            settings: settings.clone(),
            created: created(&ours.object.metadata),
            ports: accepted
                .filter_map(|of| Some((of.written.port, of.protocol?.transport())))
                .collect(),
            addresses: requested(&spec.addresses)?,
            infrastructure: of_service,
        };
        plan.wish = Some(wish);
        // The planner translates a new wish, and then this Gateway again, before it writes anything.
        let exposed = self
            .exposed
            .get(namespace, name)
            .cloned()
            .unwrap_or_default();
        // Only now, so that a refused Gateway keeps its address.
        self.refuse_guarded(plan, ours);
        if let Some(reason) = settings.refusal {
            return Err(Problem::new("InvalidParameters", reason));
        }
        if settings
            .defaults
            .keys()
            .any(|key| key.ends_with("source-range"))
        {
            let message = "the source ranges in its class's settings hold only for Ingresses; give the GatewayClass its own ConfigMap, and annotate the routes";
            return Err(Problem::new("InvalidParameters", message));
        }
        let gateway = ProxyGatewaySpec {
            nodes: self.nodes(),
            settings: settings.gateway,
            load_balancer_ips: exposed.load_balancer_ips.clone(),
            listeners: self.serve_listeners(
                plan,
                (namespace, &spec.tls.frontend),
                &exposed,
                &mut ours.listeners,
            ),
        };
        let added = plan.add_labelled(
            KIND_PROXY_GATEWAY,
            (namespace, format!("{PREFIX}{name}")),
            infrastructure.labels,
            gateway,
        );
        added
            .map(|_| exposed)
            .map_err(|error| Problem::new("Invalid", error))
    }
}

impl Plan {
    /// A ListenerSet that is not accepted is not programmed, for the same reason.
    fn set_listener_set(
        &mut self,
        set: &Custom<ListenerSet>,
        accepted: Condition,
        pending: Option<Problem>,
        listeners: Value,
    ) {
        let unready = if accepted.is_true {
            pending
        } else {
            Some(accepted.why.clone())
        };
        let conditions = [accepted, Condition::unless("Programmed", unready)];
        let new = json!({"listeners": listeners, "conditions": self.conditions(&set.metadata, &set.status, conditions)});
        self.set_status(resource("ListenerSet"), &set.metadata, &set.status, new);
    }
}
