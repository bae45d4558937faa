//! The rules of a route's parent that is a Service.

use super::{Checked, at, each, ensure, port};
use crate::manifest::{RouteParent, ServiceParent};
use crate::names::check_dns_label;

pub(super) fn check(parent: &RouteParent, service: &ServiceParent) -> Checked {
    let alone = RouteParent {
        service: Some(service.clone()),
        ..RouteParent::default()
    };
    let text = "cannot have fields of a gateway beside it; write two parents";
    ensure(*parent == alone, "service", text)?;
    let namespace = service.namespace.as_deref();
    namespace
        .map_or(Ok(()), check_dns_label)
        .map_err(at("service.namespace"))?;
    check_dns_label(&service.name).map_err(at("service.name"))?;
    port("service.port", service.port)?;
    each("service.clusterIPs", &service.cluster_ips, |_| {
        ensure(service.port.is_some(), "", "needs a port")
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::manifest::{API_VERSION, Manifest};

    #[test]
    fn a_parent_is_a_gateway_or_a_service() {
        let read = |parent: &Value| {
            let spec = json!({"parents": [parent], "rules": [{}]});
            let json = json!({"apiVersion": API_VERSION, "kind": "ProxyRoute", "metadata": {"name": "a"}, "spec": spec});
            Manifest::from_json(json.to_string().as_bytes()).map_err(|error| error.to_string())
        };
        let (web, edge) = (json!({"name": "web"}), json!({"name": "edge"}));
        read(&json!({"service": web})).unwrap();
        read(&json!({"gateway": edge})).unwrap();
        for (field, parent) in [
            ("gateway", json!({})),
            ("service", json!({"service": web, "gateway": edge})),
            ("service.name", json!({"service": {"name": "a/b"}})),
            ("service.port", json!({"service": {"name": "a", "port": 0}})),
            (
                "service.clusterIPs[0]",
                json!({"service": {"name": "a", "clusterIPs": ["10.96.0.1"]}}),
            ),
        ] {
            let error = read(&parent).unwrap_err();
            let field = format!("spec.parents[0].{field}: ");
            assert!(error.contains(&field), "{error}");
        }
    }
}
