//! The ports of the entry point's Service, which Helm and kubectl cannot always set.
//!
//! Its TCP and UDP ports have the same number, and client-side patches identify a port by its number alone (kubernetes#105610).
//! They cannot add the second port, and they delete both. Server-side apply gives an added port another node port.

use k8s_openapi::api::core::v1::{Service, ServicePort};
use serde_json::{Value, json};

/// Name of the Service.
pub const SERVICE: &str = "clustermesh-entry-point";
/// The field manager of [`repair`]'s patches.
pub const MANAGER: &str = "clustermesh-entry-point";
/// The chart's `entryPoint.udp`. It changes together with the ports, which a ConfigMap would not.
const WANTS_UDP: &str = "clustermesh.io/udp";
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// Names of the ports.
const TLS: &str = "tls";
const UDP: &str = "udp";

/// Returns the next merge patch that the Service needs, if any. It applies only to this version of the Service.
#[must_use]
pub fn repair(service: &Service) -> Option<Value> {
    let annotations = service.metadata.annotations.as_ref()?;
    let wants_udp = annotations.get(WANTS_UDP)? == "true";
    let ports = service.spec.as_ref()?.ports.as_ref()?;
    let wanted = wanted_ports(ports, wants_udp)?;
    let mut patch = if wanted != *ports {
        json!({"spec": {"ports": wanted}})
    } else if let Some(applied) = annotations
        .get(LAST_APPLIED)
        .and_then(|text| without_udp(text))
    {
        json!({"metadata": {"annotations": {LAST_APPLIED: applied}}})
    } else {
        // Server-side apply refuses to change a field that another manager has written.
        let mut managers = service.metadata.managed_fields.clone()?;
        let before = managers.len();
        managers.retain(|entry| entry.manager.as_deref() != Some(MANAGER));
        (managers.len() < before).then(|| json!({"metadata": {"managedFields": managers}}))?
    };
    patch["metadata"]["resourceVersion"] = json!(service.metadata.resource_version);
    Some(patch)
}

/// The UDP port is a copy of the TCP port. Ports that the user has added stay.
fn wanted_ports(ports: &[ServicePort], wants_udp: bool) -> Option<Vec<ServicePort>> {
    let is_named = |port: &ServicePort, name: &str| port.name.as_deref() == Some(name);
    let tls = ports.iter().find(|port| is_named(port, TLS))?;
    let copy = |name: &str, protocol: &str| ServicePort {
        name: Some(name.to_owned()),
        protocol: Some(protocol.to_owned()),
        ..tls.clone()
    };
    let mut wanted = vec![copy(TLS, "TCP")];
    wanted.extend(wants_udp.then(|| copy(UDP, "UDP")));
    let others = ports
        .iter()
        .filter(|port| !is_named(port, TLS) && !is_named(port, UDP));
    wanted.extend(others.cloned());
    Some(wanted)
}

/// Removes the UDP port from kubectl's record, if that has it. Otherwise a manifest without this port would delete both.
fn without_udp(applied: &str) -> Option<String> {
    let mut applied: Value = serde_json::from_str(applied).ok()?;
    let ports = applied.pointer_mut("/spec/ports")?.as_array_mut()?;
    let place = ports.iter().position(|port| port["name"] == UDP)?;
    ports.remove(place);
    Some(applied.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port(name: &str, protocol: &str, node_port: u16) -> Value {
        json!({"name": name, "protocol": protocol, "port": 443, "targetPort": 12382, "nodePort": node_port})
    }

    fn patch(metadata: &Value, ports: &Value) -> Option<Value> {
        let service = json!({"metadata": metadata, "spec": {"ports": ports}});
        repair(&serde_json::from_value(service).unwrap())
    }

    #[test]
    fn each_state_that_a_tool_leaves_gets_the_wanted_ports_and_then_rests() {
        let (tls, udp) = (port(TLS, "TCP", 30443), port(UDP, "UDP", 30443));
        let own = json!({"name": "own", "protocol": "TCP", "port": 80});
        for found in [
            json!([tls, own]),
            json!([tls, udp, own]),
            json!([port(TLS, "UDP", 30443), own]),
            json!([port(UDP, "UDP", 31000), own, tls]),
        ] {
            for (wants_udp, wanted) in [
                ("true", json!([tls, udp, own])),
                ("false", json!([tls, own])),
            ] {
                let metadata =
                    json!({"resourceVersion": "7", "annotations": {WANTS_UDP: wants_udp}});
                let expected =
                    json!({"metadata": {"resourceVersion": "7"}, "spec": {"ports": wanted}});
                let expected = (found != wanted).then_some(expected);
                assert_eq!(patch(&metadata, &found), expected, "{found}");
                assert_eq!(patch(&metadata, &wanted), None);
            }
            // A Service without the annotation stays as it is.
            assert_eq!(patch(&json!({"annotations": {}}), &found), None);
        }
    }

    #[test]
    fn no_record_of_the_udp_port_hinders_the_next_upgrade() {
        let (tls, udp) = (port(TLS, "TCP", 30443), port(UDP, "UDP", 30443));
        let ports = json!([tls, udp]);
        let applied = |ports: &Value| json!({"spec": {"ports": ports}}).to_string();
        let mut metadata = json!({
            "annotations": {WANTS_UDP: "true", LAST_APPLIED: applied(&ports)},
            "managedFields": [{"manager": "helm"}, {"manager": MANAGER}],
        });
        let first = patch(&metadata, &ports).unwrap();
        let left = &first["metadata"]["annotations"][LAST_APPLIED];
        assert_eq!(*left, applied(&json!([tls])));
        metadata["annotations"][LAST_APPLIED] = left.clone();
        let second = patch(&metadata, &ports).unwrap();
        metadata["managedFields"] = second["metadata"]["managedFields"].clone();
        assert_eq!(metadata["managedFields"], json!([{"manager": "helm"}]));
        assert_eq!(patch(&metadata, &ports), None);
    }
}
