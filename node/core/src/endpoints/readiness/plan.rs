//! Decides which ports are probed, and how: by the endpoints of this node and the services that lead to them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::{Job, Look, TARGETS_MAX, Target};
use crate::records::{
    PROTOCOL_TCP, ServiceDeclaration, ServiceName, WorkloadDeclaration, WorkloadName,
};

/// The jobs on which each port depends.
pub type Wanted = BTreeMap<Target, BTreeSet<Job>>;

/// A local endpoint, as far as probing goes.
#[derive(Clone, Copy, Debug)]
pub struct LocalEndpoint<'a> {
    /// Its workload.
    pub workload: &'a WorkloadName,
    /// Declaration of the workload.
    pub declaration: &'a WorkloadDeclaration,
    /// Its addresses.
    pub addresses: &'a [IpAddr],
}

/// The ports of local endpoints that services lead to, at most [`TARGETS_MAX`], the smallest ones. If services with and
/// without checks share a port, the checks decide: a program with a check may not cope with other probes.
pub fn wanted<'a>(
    endpoints: impl IntoIterator<Item = LocalEndpoint<'a>>,
    services: impl Iterator<Item = (&'a ServiceName, &'a ServiceDeclaration)> + Clone,
) -> Wanted {
    let mut wanted = Wanted::new();
    for endpoint in endpoints {
        let selecting = services.clone().filter(|(name, service)| {
            name.namespace == endpoint.workload.namespace && selects(service, endpoint.declaration)
        });
        let mut looks: BTreeMap<(u16, u8), BTreeSet<Look>> = BTreeMap::new();
        for (_, service) in selecting {
            for port in &service.ports {
                let declared = service.checks.iter().cloned().map(Look::Declared);
                let looks = looks.entry((port.target_port, port.protocol)).or_default();
                looks.extend(declared);
            }
        }
        for ((port, protocol), mut looks) in looks {
            if looks.is_empty() {
                let is_listener = endpoint.declaration.is_of_kubernetes && protocol == PROTOCOL_TCP;
                looks.insert(if is_listener {
                    Look::Listener { port }
                } else {
                    Look::Port { port, protocol }
                });
            }
            for address in endpoint.addresses {
                let job = |look| Job {
                    address: *address,
                    look,
                };
                let jobs = looks.iter().cloned().map(job).collect();
                let target = Target {
                    address: *address,
                    port,
                    protocol,
                };
                wanted.insert(target, jobs);
            }
        }
    }
    while wanted.len() > TARGETS_MAX {
        wanted.pop_last();
    }
    wanted
}

/// A selector without terms selects nothing.
fn selects(service: &ServiceDeclaration, workload: &WorkloadDeclaration) -> bool {
    !service.selector.is_empty()
        && service
            .selector
            .iter()
            .all(|(key, value)| workload.labels.get(key) == Some(value))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::records::{DeclaredCheck, Question, ServicePort};

    fn name(namespace: &str, name: &str) -> ServiceName {
        ServiceName {
            namespace: namespace.into(),
            name: name.into(),
        }
    }

    fn service(app: &str, port: u16, checks: Vec<Arc<DeclaredCheck>>) -> ServiceDeclaration {
        ServiceDeclaration {
            selector: BTreeMap::from([("app".to_owned(), app.to_owned())]),
            ports: vec![ServicePort {
                name: "http".into(),
                protocol: PROTOCOL_TCP,
                port: 80,
                target_port: port,
            }],
            checks,
            ..ServiceDeclaration::default()
        }
    }

    /// Looks at each port of a workload `app: web`. That of the namespace `pods` is a pod of Kubernetes.
    fn looks(
        namespace: &str,
        services: &[(ServiceName, ServiceDeclaration)],
    ) -> Vec<(u16, Vec<Look>)> {
        let workload = name(namespace, "web-0");
        let declaration = WorkloadDeclaration {
            labels: BTreeMap::from([("app".to_owned(), "web".to_owned())]),
            identity: Some(70_000),
            is_of_kubernetes: namespace == "pods",
            has_sidecar: false,
            details: String::new(),
        };
        let endpoint = LocalEndpoint {
            workload: &workload,
            declaration: &declaration,
            addresses: &["10.1.0.4".parse().unwrap()],
        };
        let wanted = wanted([endpoint], services.iter().map(|(n, s)| (n, s)));
        wanted
            .into_iter()
            .map(|(target, jobs)| (target.port, jobs.into_iter().map(|job| job.look).collect()))
            .collect()
    }

    const fn bare(port: u16) -> Look {
        Look::Port {
            port,
            protocol: PROTOCOL_TCP,
        }
    }

    #[test]
    fn only_ports_that_a_service_of_the_namespace_leads_to_are_targets() {
        let services = [
            (name("shop", "a"), service("web", 8080, vec![])),
            (name("shop2", "a"), service("other", 8080, vec![])),
            (name("shop3", "a"), ServiceDeclaration::default()),
            (name("pods", "a"), service("web", 8080, vec![])),
        ];
        assert_eq!(
            looks("pods", &services),
            [(8080, vec![Look::Listener { port: 8080 }])]
        );
        assert_eq!(looks("shop", &services), [(8080, vec![bare(8080)])]);
        for namespace in ["shop2", "shop3", "elsewhere"] {
            assert!(looks(namespace, &services).is_empty());
        }
    }

    #[test]
    fn a_port_with_a_declared_check_is_not_probed_in_another_way_for_any_service() {
        let check = Arc::new(DeclaredCheck {
            port: 9200,
            question: Question::Tcp,
            interval_ms: None,
            timeout_ms: 1_000,
        });
        let services = [
            (name("shop", "a"), service("web", 3306, vec![])),
            (
                name("shop", "b"),
                service("web", 3306, vec![Arc::clone(&check)]),
            ),
            (name("shop", "c"), service("web", 8080, vec![])),
        ];
        assert_eq!(
            looks("shop", &services),
            [
                (3306, vec![Look::Declared(check)]),
                (8080, vec![bare(8080)])
            ]
        );
    }
}
