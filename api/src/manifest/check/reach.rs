//! The rules for ways to reach a service from outside, and for backends that are not workloads.

use std::net::IpAddr;

use super::{Checked, Fault, at_most};
use crate::limits::{
    MAX_AFFINITY_SECONDS, MAX_ENDPOINTS_PER_SERVICE, MAX_EXTERNAL_IPS_PER_SERVICE,
    MAX_SOURCE_RANGES_PER_SERVICE,
};
use crate::manifest::ServiceSpec;

pub(super) fn check(spec: &ServiceSpec) -> Checked {
    for (field, addresses) in [
        ("spec.externalIPs", &spec.external_ips),
        ("spec.loadBalancerIngress", &spec.load_balancer_ingress),
    ] {
        at_most(field, addresses.len(), MAX_EXTERNAL_IPS_PER_SERVICE)?;
        check_addresses(field, addresses)?;
    }
    let (field, ranges) = (
        "spec.loadBalancerSourceRanges",
        spec.load_balancer_source_ranges.len(),
    );
    at_most(field, ranges, MAX_SOURCE_RANGES_PER_SERVICE)?;
    if ranges != 0 && spec.service_type.is_none() && spec.load_balancer_ingress.is_empty() {
        let text = "restrict only load balancer addresses: set type LoadBalancer, or remove them";
        return Err((field.to_owned(), Fault::Check(text)));
    }
    if let Some(config) = spec.session_affinity_config
        && (spec.session_affinity.is_none()
            || !(1..=MAX_AFFINITY_SECONDS).contains(&config.client_ip.timeout_seconds))
    {
        let text = "needs sessionAffinity ClientIP, and a timeout of 1 to 86400 seconds";
        return Err(("spec.sessionAffinityConfig".to_owned(), Fault::Check(text)));
    }
    let named = spec.workloads.iter().flatten().count();
    at_most("spec.workloads", named, MAX_ENDPOINTS_PER_SERVICE)?;
    if spec.health_check_node_port == Some(0) {
        return Err(("spec.healthCheckNodePort".to_owned(), Fault::PortZero));
    }
    let endpoints = || spec.endpoints.iter();
    let count = endpoints().map(|group| group.addresses.len()).sum();
    at_most("spec.endpoints", count, MAX_ENDPOINTS_PER_SERVICE)?;
    if count != 0 && !spec.selector.is_empty() {
        let text = "take the place of workloads: remove them or the selector";
        return Err(("spec.endpoints".to_owned(), Fault::Check(text)));
    }
    for (index, group) in endpoints().enumerate() {
        check_addresses(
            &format!("spec.endpoints[{index}].addresses"),
            &group.addresses,
        )?;
        if group.ports.iter().any(|port| port.port == 0) {
            return Err((format!("spec.endpoints[{index}].ports"), Fault::PortZero));
        }
    }
    Ok(())
}

fn check_addresses(field: &str, addresses: &[IpAddr]) -> Checked {
    let unusable = |ip: &&IpAddr| ip.is_loopback() || ip.is_unspecified() || ip.is_multicast();
    match addresses.iter().find(unusable) {
        Some(address) => Err((field.to_owned(), Fault::Unusable(*address))),
        None => Ok(()),
    }
}
