//! The rules of a Service.

use std::collections::BTreeSet;

use super::{Checked, Fault, at, at_most, check_labels, preference, reach, service_checks};
use crate::{
    limits::MAX_PORTS_PER_SERVICE,
    manifest::{IpFamily, Object, ServiceAnnotations, ServiceSpec, failover::drain_fault},
    names::check_dns_label,
};

pub(in crate::manifest) fn faults(service: &Object<ServiceSpec>) -> Vec<(String, Fault)> {
    let spec = &service.spec;
    let selector = if spec.selector.is_empty()
        && spec.endpoints.is_empty()
        && !service.service_annotations().global
    {
        Err(("spec.selector".to_owned(), Fault::Empty))
    } else {
        check_labels("spec.selector", &spec.selector)
    };
    let mut checked = vec![
        // A service's name is a host name in DNS.
        check_dns_label(&service.metadata.name).map_err(at("metadata.name")),
        ServiceAnnotations::check(&service.metadata.annotations)
            .map_err(at("metadata.annotations")),
        selector,
    ];
    checked.extend(check_ports(spec));
    checked.extend([
        check_families(spec),
        check_cluster_ips(spec),
        reach::check(spec),
        preference::check(service),
        check_resets(spec),
        drain_fault("spec.failover.drainSeconds", spec.failover.drain_seconds).map_or(Ok(()), Err),
        check_outlier_detection(spec),
        service_checks::check(spec),
    ]);
    checked.into_iter().filter_map(Result::err).collect()
}

fn check_ports(spec: &ServiceSpec) -> Vec<Checked> {
    if spec.ports.is_empty() {
        return vec![Err(("spec.ports".to_owned(), Fault::Empty))];
    }
    let count = at_most("spec.ports", spec.ports.len(), MAX_PORTS_PER_SERVICE);
    if count.is_err() {
        return vec![count];
    }
    let (mut names, mut numbers) = (BTreeSet::new(), BTreeSet::new());
    let ports = spec.ports.iter().enumerate().map(|(index, port)| {
        let field = |name: &str| format!("spec.ports[{index}].{name}");
        if port.port == 0 {
            return Err((field("port"), Fault::PortZero));
        }
        if port.target_port == Some(0) {
            return Err((field("targetPort"), Fault::PortZero));
        }
        if port.node_port == Some(0) {
            return Err((field("nodePort"), Fault::PortZero));
        }
        if !(port.name.is_empty() && spec.ports.len() == 1) {
            check_dns_label(&port.name).map_err(at(&field("name")))?;
        }
        if !names.insert(&port.name) {
            return Err((field("name"), Fault::Duplicate(port.name.clone())));
        }
        if !numbers.insert((port.port, port.protocol)) {
            let number = format!("{}/{}", port.port, port.protocol.name());
            return Err((field("port"), Fault::Duplicate(number)));
        }
        Ok(())
    });
    ports.collect()
}

fn check_resets(spec: &ServiceSpec) -> Checked {
    let text = match (
        spec.failover.reset_connections,
        spec.failover.reset_after_seconds,
    ) {
        (Some(false), Some(_)) => {
            "has no effect with `resetConnections: false`; remove one of them"
        }
        (_, Some(0 | 3_601..)) => "must be 1 to 3600; `resetConnections: false` turns resets off",
        _ => return Ok(()),
    };
    Err((
        "spec.failover.resetAfterSeconds".to_owned(),
        Fault::Check(text),
    ))
}

fn check_outlier_detection(spec: &ServiceSpec) -> Checked {
    let of = spec.failover.outlier_detection.unwrap_or_default();
    for (field, value, most, text) in [
        (
            "maxEjectionPercent",
            of.max_ejection_percent.into(),
            99,
            "must be 1 to 99",
        ),
        (
            "baseEjectionSeconds",
            of.base_ejection_seconds,
            3_600,
            "must be 1 to 3600",
        ),
        (
            "toleranceMilliseconds",
            of.tolerance_milliseconds,
            1_000,
            "must be 1 to 1000",
        ),
    ] {
        if !(1..=most).contains(&value) {
            return Err((
                format!("spec.failover.outlierDetection.{field}"),
                Fault::Check(text),
            ));
        }
    }
    Ok(())
}

fn check_families(spec: &ServiceSpec) -> Checked {
    let families: BTreeSet<_> = spec.ip_families.iter().collect();
    if families.len() < spec.ip_families.len() {
        let fault = Fault::Duplicate("a family".to_owned());
        return Err(("spec.ipFamilies".to_owned(), fault));
    }
    Ok(())
}

fn check_cluster_ips(spec: &ServiceSpec) -> Checked {
    let field = || "spec.clusterIPs".to_owned();
    if spec.is_headless() && !spec.cluster_ips.is_empty() {
        return Err((field(), Fault::Headless));
    }
    if spec.is_headless() && spec.service_type.is_some() {
        return Err(("spec.type".to_owned(), Fault::Headless));
    }
    let mut families = BTreeSet::new();
    for address in &spec.cluster_ips {
        if address.is_loopback() || address.is_unspecified() || address.is_multicast() {
            return Err((field(), Fault::Unusable(*address)));
        }
        if !families.insert(IpFamily::of(*address)) {
            let family = IpFamily::of(*address).name();
            return Err((field(), Fault::Duplicate(family.to_owned())));
        }
    }
    Ok(())
}
