//! Requests of pods for a VIP with routes. The VIP and the client's namespace select the routes, in place of a listener.

use std::net::IpAddr;
use std::sync::Arc;

use clustermesh_api::manifest::{BackendProtocol, ListenerProtocol};
use http::{Request, Version};

use super::rule::Found;
use super::{Decision, Destination, Plan, Router, Source, spelling};

/// An extension of such a request.
#[derive(Debug)]
pub struct ServiceCall {
    /// The [key](crate::service_routes::frontend_key) of the VIP and port.
    pub frontend: String,
    /// The client's namespace.
    pub namespace: String,
}

impl Router {
    /// The ports of the VIPs.
    pub fn service_ports(&self) -> impl Iterator<Item = u16> {
        self.frontends.values().map(|of| of.address.port())
    }

    /// `None` if no rule matches. `host` has no port.
    pub(super) fn decide_for_service<B>(
        &self,
        call: &ServiceCall,
        (client, host): (IpAddr, &str),
        request: &mut Request<B>,
        random: u64,
        unix_seconds: u64,
    ) -> Option<Decision> {
        let frontend = self.frontends.get(&call.frontend)?;
        let group = frontend.group(&call.namespace);
        let Ok(selected) = spelling::select(request, false, |of, path| {
            self.index.find(group, "", (host, false), of, path)
        }) else {
            return Some(Decision::ambiguous());
        };
        let (rule, matched) = selected?;
        request.extensions_mut().insert(rule.chosen.clone());
        let found = Found {
            source: Source::direct(client, ListenerProtocol::Http, frontend.address.port()),
            has_tls: false,
            is_edge: false,
            host,
            matched,
            balancers: &self.balancers,
            unix_seconds,
        };
        let mut decision = rule.apply(&found, request, random);
        if let (Decision::Forward { plan, .. }, Version::HTTP_2) =
            (&mut decision, request.version())
        {
            keep_http2(plan);
        }
        Some(decision)
    }
}

/// Backends get HTTP/2 from a client that speaks it, as they did without a route. Otherwise a route would break gRPC.
fn keep_http2(plan: &mut Plan) {
    for to in plan.mirrors.iter_mut().chain([&mut plan.destination]) {
        if to.protocol == BackendProtocol::Http1 && to.tls.is_none() {
            *to = Arc::new(Destination {
                backends: to.backends.clone(),
                protocol: BackendProtocol::Http2,
                tls: None,
                client_certificate: None,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::route::{Arrival, Item};
    use crate::service_routes::{Frontend, frontend_key};

    fn router(vip: SocketAddr) -> Router {
        let mut router = Router::default();
        let to = |name: &str| json!([{"service": {"name": name}, "port": 80}]);
        let mirror = json!({"backend": {"service": {"name": "copy"}, "port": 80}});
        let producer = json!([{"matches": [{"path": {"prefix": "/old"}}], "redirect": {"path": {"exact": "/new"}}},
            {"backends": to("v1"), "mirrors": [mirror]}]);
        let consumer = json!([{"matches": [{"path": {"prefix": "/own"}}], "backends": to("v2")}]);
        for (namespace, rules) in [("shop", producer), ("team", consumer)] {
            let spec: Value = json!({"parents": [{"gateway": {"name": "vip"}}], "rules": rules});
            let route = json!({"apiVersion": "", "kind": "", "metadata": {"namespace": namespace, "name": "a"}, "spec": spec});
            router.set(namespace, Some(&Item::Route(from_value(route).unwrap())));
        }
        let frontend = Frontend {
            address: vip,
            has_nginx_routing: true,
            consumers: [("team".to_owned(), "team/vip".to_owned())].into(),
            producer: "shop/vip".to_owned(),
        };
        router.set(&frontend_key(vip), Some(&Item::Frontend(frontend)));
        router
    }

    #[test]
    fn the_vip_and_the_namespace_select_the_routes_and_the_request_stays_the_clients() {
        let vip = SocketAddr::from(([10, 96, 0, 1], 8080));
        let mut router = router(vip);
        let ask = |router: &Router, namespace: &str, path: &str, version| {
            let call = ServiceCall {
                frontend: frontend_key(vip),
                namespace: namespace.to_owned(),
            };
            let request = Request::get(path)
                .version(version)
                .extension(Arc::new(call));
            let request = request
                .header("host", "any")
                .header("x-forwarded-for", "192.0.2.7");
            let mut request = request.body(()).unwrap();
            let arrival = Arrival {
                port: vip.port(),
                client: [10, 1, 0, 4].into(),
                server_name: None,
            };
            let decision = router.decide(&arrival, &mut request, 0, 0);
            assert_eq!(request.headers()["x-forwarded-for"], "192.0.2.7");
            match decision {
                Decision::Answer(own) => format!(
                    "{} {:?}",
                    own.status().as_u16(),
                    own.headers().get("location")
                ),
                Decision::Forward { plan, .. } => {
                    let all = std::iter::once(&plan.destination).chain(&plan.mirrors);
                    Vec::from_iter(all.map(|to| format!("{} {:?}", to.backends, to.protocol)))
                        .join(", ")
                }
            }
        };
        let (old, new) = (Version::HTTP_11, Version::HTTP_2);
        for (namespace, path, version, expected) in [
            (
                "other",
                "/own",
                old,
                "backends/shop/v1:80 Http1, backends/shop/copy:80 Http1",
            ),
            (
                "shop",
                "/",
                new,
                "backends/shop/v1:80 Http2, backends/shop/copy:80 Http2",
            ),
            ("shop", "/old", old, "302 Some(\"http://any:8080/new\")"),
            ("team", "/own", old, "backends/team/v2:80 Http1"),
            ("team", "/", old, "404 None"),
        ] {
            assert_eq!(ask(&router, namespace, path, version), expected);
        }
        assert_eq!(Vec::from_iter(router.service_ports()), [8080]);
        router.set(&frontend_key(vip), None);
        assert_eq!(ask(&router, "shop", "/", old), "404 None");
    }
}
