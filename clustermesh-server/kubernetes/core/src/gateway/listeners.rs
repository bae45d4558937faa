//! The listeners of a Gateway and of its ListenerSets: conflicts, TLS settings, and status.

use clustermesh_api::limits::{MAX_MANIFEST_BYTES, MAX_ROUTE_TERMS};
use clustermesh_api::manifest::{ClientValidation, GatewayListener, ListenerProtocol, Reference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};

use super::addresses::Exposed;
use super::api::{AllowedNamespaces, FrontendTls, GROUP, Listener, ObjectRef, RouteKind};
use super::names::{Name, PREFIX, hashed};
use super::plan::Plan;
use super::state::State;
use super::status::{Condition, Problem, list};

/// A listener, and what is wrong with it.
pub struct Checked<'a> {
    pub written: &'a Listener,
    /// Its ListenerSet, unless it is the Gateway's own.
    pub set: Option<&'a Name>,
    /// That of the Gateway or the ListenerSet.
    pub namespace: &'a str,
    /// Unique among all listeners of the Gateway.
    pub name: String,
    pub protocol: Option<ListenerProtocol>,
    /// The kinds of routes that it takes.
    pub kinds: Vec<RouteKind>,
    /// The number of its routes.
    pub attached: u32,
    pub refusal: Option<Problem>,
    pub is_served: bool,
    conflict: Option<Problem>,
    /// It conflicts with a listener of the Gateway or of an older ListenerSet, so it stands in nobody's way.
    has_lost: bool,
    references: Vec<Problem>,
}

impl<'a> Checked<'a> {
    fn new(written: &'a Listener, namespace: &'a str, set: Option<&'a Name>) -> Self {
        use {ListenerProtocol as Protocol, RouteKind as Kind};
        let (protocol, possible): (_, &[Kind]) = match written.protocol.as_str() {
            "HTTP" => (Some(Protocol::Http), &[Kind::Http, Kind::Grpc]),
            "HTTPS" => (Some(Protocol::Https), &[Kind::Http, Kind::Grpc]),
            "TLS" => (Some(Protocol::Tls), &[Kind::Tls]),
            "TCP" => (Some(Protocol::Tcp), &[Kind::Tcp]),
            "UDP" => (Some(Protocol::Udp), &[Kind::Udp]),
            _ => (None, &[]),
        };
        let asked = &written.allowed_routes.kinds;
        let is_asked =
            |kind: &Kind| asked.is_empty() || asked.iter().any(|of| of.is(GROUP, kind.name()));
        let impossible = asked
            .iter()
            .filter(|of| !possible.iter().any(|kind| of.is(GROUP, kind.name())));
        let references = impossible.map(|of| {
            let kind = of.kind.as_deref().unwrap_or_default();
            Problem::new(
                "InvalidRouteKinds",
                format!("the protocol {} takes no {kind}", written.protocol),
            )
        });
        // These can ask for a least version of TLS, or for client certificates in an older release of the API.
        let has_options = !written.tls.others.values().all(is_fulfilled);
        let refusal = match protocol {
            None => Some((
                "UnsupportedProtocol",
                "only HTTP, HTTPS, TLS, TCP and UDP are supported",
            )),
            Some(_) if has_options => Some((
                "UnsupportedValue",
                "tls.frontendValidation is not supported, nor are tls.options beyond h2, http/1.1 and TLS 1.2",
            )),
            Some(Protocol::Https) if is_passthrough(written) => {
                Some(("UnsupportedValue", "Passthrough needs the protocol TLS"))
            }
            Some(_) => None,
        };
        let name = match set {
            Some((_, set)) => format!(
                "set.{}",
                hashed(set, &format!("{namespace}/{set}/{}", written.name))
            ),
            None => written.name.clone(),
        };
        Self {
            written,
            set,
            namespace,
            name,
            protocol,
            kinds: possible.iter().copied().filter(is_asked).collect(),
            attached: 0,
            refusal: refusal.map(|(reason, message)| Problem::new(reason, message)),
            is_served: false,
            conflict: None,
            has_lost: false,
            references: references.collect(),
        }
    }

    fn conflict_with(&self, other: &Self) -> Option<Problem> {
        let (own, theirs) = self.protocol.zip(other.protocol)?;
        let is_beside =
            self.written.port == other.written.port && own.transport() == theirs.transport();
        if !is_beside || other.has_lost || self.name == other.name {
            return None;
        }
        let (reason, text) = if !own.shares_port_with(theirs) {
            ("ProtocolConflict", "another protocol")
        } else if self.written.hostname == other.written.hostname {
            ("HostnameConflict", "the same hostname")
        } else {
            return None;
        };
        let owner = other
            .set
            .map_or("the Gateway".to_owned(), |(namespace, name)| {
                format!("ListenerSet {namespace}/{name}")
            });
        Some(Problem::new(
            reason,
            format!(
                "listener {} of {owner} has this port and {text}",
                other.written.name
            ),
        ))
    }

    /// `unready` says why the Gateway as a whole does not serve.
    fn status(
        &self,
        plan: &Plan,
        of: &ObjectMeta,
        old: &Value,
        unready: Option<&Problem>,
    ) -> Value {
        let name = &self.written.name;
        let old = list(&old["listeners"])
            .iter()
            .find(|old| old["name"] == *name);
        let unready = match self.is_served {
            true => unready.cloned(),
            false => Some(self.conflict.clone().unwrap_or_else(unserved)),
        };
        let conditions = [
            Condition::unless("Accepted", self.refusal.clone()),
            Condition::unless("Programmed", unready),
            Condition::unless("ResolvedRefs", Problem::of_all(&self.references)),
            Condition {
                kind: "Conflicted",
                is_true: self.conflict.is_some(),
                why: self
                    .conflict
                    .clone()
                    .unwrap_or_else(|| Problem::new("NoConflicts", "")),
            },
        ];
        let kinds = self
            .kinds
            .iter()
            .map(|kind| json!({"group": GROUP, "kind": kind.name()}));
        json!({"name": name, "attachedRoutes": self.attached, "supportedKinds": Vec::from_iter(kinds),
            "conditions": plan.conditions(of, old.unwrap_or(&Value::Null), conditions)})
    }
}

fn is_passthrough(listener: &Listener) -> bool {
    listener.tls.mode.as_deref() == Some("Passthrough")
}

pub fn unserved() -> Problem {
    Problem::new("Invalid", "it is not served; see the other conditions")
}

/// Appends the listeners of a Gateway or of its next ListenerSet.
///
/// In a conflict, the listener that is there already wins. Of two listeners of the same object, neither wins.
pub fn append<'a>(
    all: &mut Vec<Checked<'a>>,
    written: &'a [Listener],
    namespace: &'a str,
    set: Option<&'a Name>,
) {
    let mut new = Vec::from_iter(written.iter().map(|of| Checked::new(of, namespace, set)));
    for listener in &mut new {
        listener.conflict = all.iter().find_map(|other| listener.conflict_with(other));
        listener.has_lost = listener.conflict.is_some();
    }
    let among_new = Vec::from_iter(
        new.iter()
            .map(|of| new.iter().find_map(|other| of.conflict_with(other))),
    );
    for (mut listener, conflict) in new.into_iter().zip(among_new) {
        listener.conflict = listener.conflict.or(conflict);
        listener.refusal = listener.refusal.or_else(|| listener.conflict.clone());
        all.push(listener);
    }
}

/// The field `listeners` in the status of a Gateway or ListenerSet. `old` is its present status.
pub fn statuses(
    plan: &Plan,
    listeners: &[&Checked<'_>],
    of: &ObjectMeta,
    old: &Value,
    unready: Option<&Problem>,
) -> Value {
    listeners
        .iter()
        .map(|listener| listener.status(plan, of, old, unready))
        .collect()
}

/// The unused part of the limits of one ProxyGateway. Without this check, one large ListenerSet would end all listeners of its Gateway.
struct Room {
    listeners: usize,
    bytes: usize,
}

impl Room {
    fn take(&mut self, listener: &GatewayListener) -> Option<()> {
        let bytes = json!(listener).to_string().len() + 1;
        (self.listeners, self.bytes) = (
            self.listeners.checked_sub(1)?,
            self.bytes.checked_sub(bytes)?,
        );
        Some(())
    }
}

impl State {
    /// Whether `allowed`, in an object of namespace `own`, admits `namespace`. `default` is the default of its field `from`.
    pub(crate) fn admits(
        &self,
        allowed: &AllowedNamespaces,
        default: &str,
        own: &str,
        namespace: &str,
    ) -> bool {
        match allowed.from.as_deref().unwrap_or(default) {
            "Same" => namespace == own,
            "All" => true,
            "Selector" => {
                let both = allowed
                    .selector
                    .as_ref()
                    .zip(self.namespaces.get("", namespace));
                both.is_some_and(|(selector, labels)| {
                    selector.matches(|key| labels.get(key).map(String::as_str))
                })
            }
            _ => false,
        }
    }

    /// The listeners for the nodes. `namespace` and `frontend` are the Gateway's.
    pub(crate) fn serve_listeners(
        &self,
        plan: &mut Plan,
        (namespace, frontend): (&str, &FrontendTls),
        exposed: &Exposed,
        listeners: &mut [Checked<'_>],
    ) -> Vec<GatewayListener> {
        let mut room = Room {
            listeners: MAX_ROUTE_TERMS,
            bytes: MAX_MANIFEST_BYTES.saturating_sub(json!(self.nodes()).to_string().len() + 1024),
        };
        let mut served = Vec::new();
        for of in listeners.iter_mut().filter(|of| of.refusal.is_none()) {
            let Some(host_port) = exposed.host_ports.get(&of.written.port) else {
                let message = "an older Gateway or an IngressClass has this port of the nodes";
                of.refusal = Some(Problem::new("PortUnavailable", message));
                continue;
            };
            let mut listener = GatewayListener {
                name: of.name.clone(),
                protocol: of.protocol.unwrap_or_default(),
                port: of.written.port,
                host_port: Some(*host_port),
                hostname: of.written.hostname.clone(),
                ..GatewayListener::default()
            };
            if self
                .add_tls(plan, (namespace, frontend), of, &mut listener)
                .is_none()
            {
                continue;
            }
            of.is_served = room.take(&listener).is_some();
            if of.is_served {
                served.push(listener);
            } else {
                let message = "the Gateway has reached its limit of 512 listeners or 256 KiB; use another one";
                of.refusal = Some(Problem::new("TooManyListeners", message));
            }
        }
        for (index, of) in listeners.iter().enumerate().filter(|(_, of)| !of.is_served) {
            let closed = closed(of.written, index, &served);
            served.extend(closed.filter(|listener| room.take(listener).is_some()));
        }
        served
    }

    /// Adds certificates and client validation. `None` if the listener cannot serve without them.
    fn add_tls(
        &self,
        plan: &mut Plan,
        (gateway_namespace, frontend): (&str, &FrontendTls),
        of: &mut Checked<'_>,
        into: &mut GatewayListener,
    ) -> Option<()> {
        if !into.protocol.has_tls() || is_passthrough(of.written) {
            return Some(());
        }
        let kind = if of.set.is_some() {
            "ListenerSet"
        } else {
            "Gateway"
        };
        for secret in &of.written.tls.certificate_refs {
            match self.secret(plan, (kind, of.namespace), secret) {
                Ok(certificate) => into.certificates.push(certificate),
                Err(problem) => of.references.push(problem),
            }
        }
        let of_port = frontend.per_port.iter().find(|of| of.port == into.port);
        if let Some(validation) = &of_port.map_or(&frontend.default, |of| &of.tls).validation {
            let (from, maps) = (
                ("Gateway", gateway_namespace),
                &validation.ca_certificate_refs,
            );
            let ca = self.authorities(from, maps, "InvalidCACertificateKind", &mut of.references);
            into.client_validation = Some(ClientValidation {
                ca: ca.map_err(|problem| of.refusal = Some(problem)).ok()?,
                optional: validation.has_fallback(),
            });
        }
        if into.certificates.is_empty() {
            let message = "tls.certificateRefs has no usable Secret";
            of.references
                .push(Problem::new("InvalidCertificateRef", message));
            return None;
        }
        Some(())
    }

    /// Adds the manifest of a Secret to which a Gateway or ListenerSet refers.
    pub(crate) fn secret(
        &self,
        plan: &mut Plan,
        from: (&str, &str),
        secret: &ObjectRef,
    ) -> Result<Reference, Problem> {
        if !secret.is("", "Secret") {
            return Err(Problem::new(
                "InvalidCertificateRef",
                format!("{} is no Secret", secret.name),
            ));
        }
        let (namespace, name) = self.check_grant(from, ("", "Secret"), secret)?;
        self.use_secret(plan, PREFIX, &namespace, &name)
    }
}

/// A listener that is not served keeps its hostname, without certificates and routes.
///
/// Otherwise a wildcard listener would serve that name, with the routes of other namespaces.
fn closed(
    listener: &Listener,
    index: usize,
    served: &[GatewayListener],
) -> Option<GatewayListener> {
    let Listener { hostname, port, .. } = listener;
    let mut beside = served
        .iter()
        .filter(|other| other.port == *port && other.protocol.has_hostnames());
    let is_free = hostname.is_some() && beside.clone().all(|other| other.hostname != *hostname);
    let other = beside.next().filter(|_| is_free)?;
    Some(GatewayListener {
        name: format!("closed.{index}"),
        protocol: other.protocol,
        port: other.port,
        host_port: other.host_port,
        hostname: hostname.clone(),
        ..GatewayListener::default()
    })
}

/// Whether options ask only for what every listener does. Each implementation has its own names for them.
fn is_fulfilled(options: &Value) -> bool {
    let is_default = |(key, value): (&String, &Value)| {
        let name = key.rsplit('/').next().unwrap_or_default();
        match value.as_str().unwrap_or_default().replace(' ', "").as_str() {
            "h2,http/1.1" => name.contains("alpn"),
            "1.2" | "TLSv1.2" | "TLSv1_2" => name.contains("min") && name.contains("version"),
            _ => false,
        }
    };
    options
        .as_object()
        .is_some_and(|all| all.iter().all(is_default))
}
