//! Ports of this node that lead to one of its pods (`hostPort`).
//!
//! They stand among the node ports of services. Each leads to a frontend of its own, whose only backend is the pod. No
//! record names these frontends, so the model of the records does not see them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub use clustermesh_cni_core::host_port::HostPort;
use clustermesh_ebpf_abi::{
    BackendValue, FRONTEND_HERE, FRONTEND_HOST, FRONTEND_POD, FrontendKey, OUTSIDE_LOCAL,
};

use super::{ExternalAddresses, Outside};
use crate::kernel::tables::frontend_key;

/// Stands in a pod's entry where backends of services have the number of their cluster.
const NO_CLUSTER: u16 = u16::MAX;

/// Returns the node's addresses of a family that have the port.
fn addresses_of(port: &HostPort, v4: bool, entrance: &ExternalAddresses) -> Vec<IpAddr> {
    let loopback = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    let mut all = match port.address.filter(|ip| !ip.is_unspecified()) {
        Some(ip) => vec![ip],
        None => [&entrance.addresses[..], &loopback[..]].concat(),
    };
    let is_wanted = port.address.is_none_or(|ip| ip.is_ipv4() == v4);
    all.retain(|ip| is_wanted && ip.is_ipv4() == v4);
    all
}

impl Outside {
    /// Adds ports that lead to pods, each with its addresses. A port that a service has stays the service's.
    pub fn add_host_ports<'a>(
        &mut self,
        pods: impl Iterator<Item = (&'a [IpAddr], &'a [HostPort])>,
        entrance: &ExternalAddresses,
    ) {
        for (addresses, ports) in pods {
            for pod in addresses {
                for port in ports {
                    self.add_host_port(port, *pod, entrance);
                }
            }
        }
    }

    fn add_host_port(&mut self, port: &HostPort, pod: IpAddr, entrance: &ExternalAddresses) {
        let Some(source) = entrance.source_for(pod) else {
            return;
        };
        let service = FrontendKey {
            reserved: FRONTEND_HERE | FRONTEND_POD,
            ..frontend_key(pod, port.pod_port, port.protocol)
        };
        for ip in addresses_of(port, pod.is_ipv4(), entrance) {
            let frontend = FrontendKey {
                reserved: if ip.is_loopback() { FRONTEND_HOST } else { 0 },
                ..frontend_key(ip, port.port, port.protocol)
            };
            self.insert(frontend, service, source, OUTSIDE_LOCAL);
        }
    }
}

/// Returns whether this frontend is a pod's, behind a port of the node.
#[must_use]
pub fn is_of_pod(service: &FrontendKey) -> bool {
    service.reserved & FRONTEND_POD != 0
}

/// Returns the only backend of such a frontend: the pod itself.
#[must_use]
pub fn pod_behind(service: &FrontendKey) -> BackendValue {
    BackendValue {
        frontend_tag: service.tag(),
        address: service.address,
        port_be: service.port_be,
        cluster_id: NO_CLUSTER,
    }
}

/// Returns whether a backend is one of [`pod_behind`].
#[must_use]
pub fn is_pod_behind(backend: &BackendValue) -> bool {
    backend.cluster_id == NO_CLUSTER
}

#[cfg(test)]
mod tests {
    use clustermesh_ebpf_abi::{OutsideValue, v4_mapped};

    use super::*;
    use crate::records::{PROTOCOL_TCP, PROTOCOL_UDP};

    const POD: [u8; 4] = [10, 1, 1, 4];
    const NODE: [u8; 4] = [192, 0, 2, 1];

    fn host_port(address: Option<&str>) -> HostPort {
        HostPort {
            protocol: PROTOCOL_TCP,
            port: 8_080,
            pod_port: 80,
            address: address.map(|ip| ip.parse().unwrap()),
        }
    }

    #[test]
    fn a_port_is_taken_only_at_the_same_address_and_by_the_same_protocol() {
        let clash = |one, other| host_port(one).clashes_with(&host_port(other));
        assert!(clash(None, Some("192.0.2.1")) && clash(Some("0.0.0.0"), Some("192.0.2.1")));
        assert!(clash(Some("192.0.2.1"), Some("192.0.2.1")));
        assert!(!clash(Some("127.0.0.1"), Some("192.0.2.1")));
        assert!(!clash(Some("0.0.0.0"), Some("::")));
        let udp = HostPort {
            protocol: PROTOCOL_UDP,
            ..host_port(None)
        };
        assert!(!udp.clashes_with(&host_port(None)));
    }

    #[test]
    fn a_pods_port_is_at_the_nodes_addresses_unless_a_service_has_it() {
        let entrance = ExternalAddresses {
            addresses: vec![NODE.into(), "fd00::1".parse().unwrap()],
            sources: vec![[10, 1, 1, 2].into(), "fd00:1::2".parse().unwrap()],
            ..ExternalAddresses::default()
        };
        let found = |before: Outside, address| {
            let mut found = before;
            let pod = [POD.into(), "fd00:1::4".parse().unwrap()];
            let ports = [host_port(address)];
            found.add_host_ports([(&pod[..], &ports[..])].into_iter(), &entrance);
            found.frontends
        };
        let all = found(Outside::default(), None);
        let ips: Vec<_> = all
            .keys()
            .map(|key| crate::kernel::tables::ip(&key.address))
            .collect();
        let expected = ["::1", "127.0.0.1", "192.0.2.1", "fd00::1"];
        assert_eq!(ips, expected.map(|ip| ip.parse::<IpAddr>().unwrap()));
        for (key, way) in &all {
            assert!(is_of_pod(&way.service) && way.frontend_tag == key.tag());
            let is_loopback = crate::kernel::tables::ip(&key.address).is_loopback();
            assert_eq!(key.reserved == FRONTEND_HOST, is_loopback);
            let backend = pod_behind(&way.service);
            assert!(is_pod_behind(&backend) && backend.port_be == 80_u16.to_be_bytes());
        }
        assert_eq!(found(Outside::default(), Some("127.0.0.1")).len(), 1);
        assert_eq!(found(Outside::default(), Some("::")).len(), 2);

        let (key, way) = all.iter().nth(2).unwrap();
        assert_eq!(way.service.address, v4_mapped(POD));
        let of_service = OutsideValue { flags: 0, ..*way };
        let mut before = Outside::default();
        before.frontends.insert(*key, of_service);
        assert_eq!(found(before, None).get(key), Some(&of_service));
    }
}
