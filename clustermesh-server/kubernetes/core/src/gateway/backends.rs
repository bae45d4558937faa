//! Services and ServiceImports as the backends of routes.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use clustermesh_api::limits::MAX_ROUTE_TERMS;
use clustermesh_api::manifest::{BackendProtocol, RouteBackend};
use k8s_openapi::api::core::v1::ServicePort;
use kube_core::ResourceExt as _;

use super::api::{ObjectRef, RouteKind};
use super::external;
use super::names::reference;
use super::state::State;
use super::status::Problem;
use super::target::Target;
use crate::multicluster::api::{ImportPort, address_name};

/// Values of `appProtocol` for HTTP/2.
const HTTP2: [&str; 5] = ["kubernetes.io/h2c", "h2c", "http2", "grpc", "grpcs"];
/// Values of `appProtocol` for backends that expect TLS.
const TLS: [&str; 3] = ["kubernetes.io/wss", "https", "grpcs"];

fn has_app_protocol(port: &ServicePort, values: &[&str]) -> bool {
    let written = port.app_protocol.as_deref().unwrap_or_default();
    values
        .iter()
        .any(|value| value.eq_ignore_ascii_case(written))
}

impl State {
    /// `None` if it does not exist.
    pub(crate) fn ports(&self, target: &Target) -> Option<Vec<ServicePort>> {
        let Target {
            namespace, name, ..
        } = target;
        if target.is_import {
            let ports = self.imports.get(namespace, name)?.spec.ports.iter();
            return Some(ports.map(ImportPort::of_service).collect());
        }
        let spec = self.services.get(namespace, name)?.spec.as_ref()?;
        Some(spec.ports.clone().unwrap_or_default())
    }

    /// The backend for a TCP port of a Service, by its number or name. No BackendTLSPolicy applies.
    pub(crate) fn backend(
        &self,
        namespace: &str,
        name: &str,
        wanted: (Option<i32>, Option<&str>),
    ) -> Result<RouteBackend, Problem> {
        let target = Target {
            is_import: false,
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        };
        self.backend_at(&target, &self.port(&target, "TCP", wanted)?)
    }

    /// The backend for a `backendRef` of a route in namespace `own`. `used` gets its target, if the route may use that.
    pub(crate) fn route_backend(
        &self,
        (kind, own): (RouteKind, &str),
        written: &ObjectRef,
        used: &mut BTreeSet<Target>,
    ) -> Result<RouteBackend, Problem> {
        let target = Target::of(written, own).ok_or_else(|| {
            let message = format!("backend {} is no Service or ServiceImport", written.name);
            Problem::new("InvalidKind", message)
        })?;
        self.check_grant((kind.name(), own), target.kind(), written)?;
        let protocol = if kind == RouteKind::Udp { "UDP" } else { "TCP" };
        let port = self.port(&target, protocol, (written.port.map(i32::from), None))?;
        let mut backend = self.backend_at(&target, &port)?;
        if matches!(kind, RouteKind::Tcp | RouteKind::Udp) {
            return Ok(backend);
        }
        used.insert(target.clone());
        if kind == RouteKind::Grpc {
            backend.protocol = BackendProtocol::Http2;
        }
        backend.tls = self.backend_tls(&target, port.name.as_deref())?;
        if backend.tls.is_none() && kind.is_http() && has_app_protocol(&port, &TLS) {
            let text = "expects TLS by its appProtocol; add a BackendTLSPolicy";
            return Err(target.problem("UnsupportedProtocol", text));
        }
        Ok(backend)
    }

    fn port(
        &self,
        target: &Target,
        protocol: &str,
        (number, name): (Option<i32>, Option<&str>),
    ) -> Result<ServicePort, Problem> {
        let missing = |text: &str| target.problem("BackendNotFound", text);
        let mut ports = self
            .ports(target)
            .ok_or_else(|| missing("does not exist"))?
            .into_iter();
        let is_meant = |port: &ServicePort| {
            number == Some(port.port) || (name.is_some() && name == port.name.as_deref())
        };
        let port = ports
            .find(|port| is_meant(port) && port.protocol.as_deref().unwrap_or("TCP") == protocol);
        // Such a Service need not list its ports.
        let unlisted = number.filter(|_| self.external_name(target).is_some());
        let port = port.or(unlisted.map(|port| ServicePort {
            port,
            ..ServicePort::default()
        }));
        port.ok_or_else(|| missing(&format!("has no such {protocol} port")))
    }

    fn external_name(&self, target: &Target) -> Option<&str> {
        external::name(
            self.services
                .get(&target.namespace, &target.name)
                .filter(|_| !target.is_import)?,
        )
    }

    /// The backend for an ExternalName that names a Service of this cluster. Another namespace must consent (CVE-2021-25740).
    fn aliased(
        &self,
        from: &Target,
        (namespace, name): (&str, &str),
        port: &ServicePort,
    ) -> Result<RouteBackend, Problem> {
        let to = Target {
            is_import: false,
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        };
        let found = self.port(
            &to,
            port.protocol.as_deref().unwrap_or("TCP"),
            (Some(external::port(port)), None),
        )?;
        let consent = self
            .services
            .get(namespace, name)
            .and_then(|of| of.annotations().get(external::CONSENT_ANNOTATION));
        let mut allowed = consent
            .into_iter()
            .flat_map(|of| of.split(','))
            .map(str::trim)
            .chain([namespace]);
        if !allowed.any(|of| of == "*" || of == from.namespace) {
            let text = format!(
                "leads to {to}; give that the annotation {}: {}",
                external::CONSENT_ANNOTATION,
                from.namespace
            );
            return Err(from.problem("RefNotPermitted", &text));
        }
        if self.external_name(&to).is_some() {
            return Err(from.problem("UnsupportedValue", "leads to another ExternalName"));
        }
        self.backend_at(&to, &found)
    }

    fn backend_at(&self, target: &Target, port: &ServicePort) -> Result<RouteBackend, Problem> {
        let Target {
            namespace, name, ..
        } = target;
        let outside = self.external_name(target);
        if let Some(service) = outside.and_then(external::service) {
            return self.aliased(target, service, port);
        }
        // The nodes find an import by its address. Its own name may be that of a local Service.
        let (service, address) = if target.is_import {
            let import = self.imports.get(namespace, name);
            (
                address_name(name),
                import.and_then(|of| of.spec.ips.first()),
            )
        } else {
            let service = self.services.get(namespace, name);
            (
                name.clone(),
                service.and_then(|of| of.spec.as_ref()?.cluster_ip.as_ref()),
            )
        };
        let cluster_ip = address.and_then(|text| text.parse::<IpAddr>().ok());
        let is_headless = !target.is_import && address.is_some_and(|text| text == "None");
        if cluster_ip.is_none() && !is_headless && outside.is_none() {
            let text = "has no address; headless ServiceImports are not supported";
            return Err(target.problem("UnsupportedValue", text));
        }
        let is_http2 = has_app_protocol(port, &HTTP2);
        Ok(RouteBackend {
            service: Some(reference(namespace, service)),
            port: u16::try_from(port.port).unwrap_or_default(),
            cluster_ip,
            endpoints: match outside {
                Some(host) => self
                    .external_endpoints(host, port)
                    .map_err(|text| target.problem("UnsupportedValue", &text))?,
                None if is_headless => self.endpoints(target, port),
                None => Vec::new(),
            },
            protocol: if is_http2 {
                BackendProtocol::Http2
            } else {
                BackendProtocol::Http1
            },
            ..RouteBackend::INVALID
        })
    }

    /// The ready endpoints of a headless Service in one address family, or else those that terminate.
    fn endpoints(&self, target: &Target, port: &ServicePort) -> Vec<SocketAddr> {
        let slices = self
            .slices
            .with_key(&format!("{}/{}", target.namespace, target.name));
        let groups = slices.into_iter().flat_map(|(_, of)| &of.groups);
        let mut ranked = BTreeSet::new();
        for group in groups {
            let name = port.name.as_deref().unwrap_or_default();
            for found in group.ports.iter().filter(|of| of.name == name) {
                let addresses = group.addresses.iter();
                ranked.extend(addresses.map(|ip| {
                    (
                        (group.terminating, ip.is_ipv6()),
                        SocketAddr::new(*ip, found.port),
                    )
                }));
            }
        }
        let best = ranked.first().map(|(rank, _)| *rank);
        let best = ranked
            .into_iter()
            .take_while(|(rank, _)| Some(*rank) == best);
        best.map(|(_, address)| address)
            .take(MAX_ROUTE_TERMS)
            .collect()
    }
}
