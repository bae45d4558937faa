//! ExternalName Services as backends. The controller looks their names up, so the nodes and their network policies see addresses.
//!
//! The proxy connects from the nodes' network, and a tenant chooses the name. So an operator must allow the addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::settings::DEFAULT_CONFIG;
use super::state::State;

/// The key of these Services in the index.
pub const KEY: &str = "ExternalName";
/// On a Service: the namespaces whose ExternalName Services may lead a gateway to it, or `*`.
pub const CONSENT_ANNOTATION: &str = "clustermesh.io/external-name-from";
const NAMES_PER_NAMESPACE_MAX: usize = 64;
const ADDRESSES_MAX: usize = 16;

pub fn name(service: &Service) -> Option<&str> {
    let spec = service
        .spec
        .as_ref()
        .filter(|of| of.type_.as_deref() == Some(KEY))?;
    Some(spec.external_name.as_deref()?.trim_end_matches('.'))
}

/// Namespace and name, if the name is that of a Service in this cluster.
pub fn service(host: &str) -> Option<(&str, &str)> {
    match Vec::from_iter(host.split('.'))[..] {
        [name, namespace, "svc"] | [name, namespace, "svc", "cluster", "local"] => {
            Some((namespace, name))
        }
        _ => None,
    }
}

/// As in ingress-nginx, `targetPort` counts.
pub fn port(of: &ServicePort) -> i32 {
    match of.target_port {
        Some(IntOrString::Int(target @ 1..)) => target,
        _ => of.port,
    }
}

/// The node itself, and the metadata services of clouds.
fn is_local(address: IpAddr) -> bool {
    address.is_loopback()
        || address.is_unspecified()
        || match address {
            IpAddr::V4(of) => of.is_link_local(),
            IpAddr::V6(of) => {
                of.is_unicast_link_local() || of.segments().starts_with(&[0xfd00, 0xec2])
            }
        }
}

impl State {
    fn external_ranges(&self) -> &[ipnetwork::IpNetwork] {
        self.configs
            .get(&self.namespace, DEFAULT_CONFIG)
            .map_or(&[], |of| of.external_ranges.as_slice())
    }

    /// The allowed addresses of one family. An error follows the Service's name.
    pub(crate) fn external_endpoints(
        &self,
        host: &str,
        of: &ServicePort,
    ) -> Result<Vec<SocketAddr>, String> {
        let ranges = self.external_ranges();
        let forbidden = || {
            format!(
                "leads to {host}; allow its addresses in the Helm value gateway.config.external-name-ranges"
            )
        };
        let literal = host.parse::<IpAddr>().ok().map(|address| vec![address]);
        let found = match literal.as_ref().or_else(|| self.addresses_of_name(host)) {
            _ if ranges.is_empty() => return Err(forbidden()),
            Some(found) => found,
            None => {
                return Err(format!(
                    "leads to {host}, which has no address; the controller looks up {NAMES_PER_NAMESPACE_MAX} names of a namespace"
                ));
            }
        };
        let is_allowed =
            |address: &IpAddr| !is_local(*address) && ranges.iter().any(|of| of.contains(*address));
        let allowed =
            BTreeSet::from_iter(found.iter().map(IpAddr::to_canonical).filter(is_allowed));
        if allowed.is_empty() && !found.is_empty() {
            return Err(forbidden());
        }
        let (is_ipv4, port) = (
            allowed.first().is_some_and(IpAddr::is_ipv4),
            u16::try_from(port(of)).unwrap_or_default(),
        );
        Ok(allowed
            .into_iter()
            .filter(|of| of.is_ipv4() == is_ipv4)
            .take(ADDRESSES_MAX)
            .map(|of| SocketAddr::new(of, port))
            .collect())
    }

    /// The names to look up.
    pub fn external_names(&self) -> BTreeSet<String> {
        if self.external_ranges().is_empty() {
            return BTreeSet::new();
        }
        let mut counts = BTreeMap::<&String, usize>::new();
        let names = self
            .services
            .with_key(KEY)
            .into_iter()
            .filter_map(|((namespace, _), of)| {
                let host = name(of)
                    .filter(|host| service(host).is_none() && host.parse::<IpAddr>().is_err())?;
                let count = counts.entry(namespace).or_default();
                *count += 1;
                (*count <= NAMES_PER_NAMESPACE_MAX).then(|| host.to_owned())
            });
        names.collect()
    }

    /// Whether [`Self::retain_addresses`] was ever called.
    pub fn has_looked_up(&self) -> bool {
        self.resolved.is_listed
    }

    /// Forgets the addresses of all other names.
    pub fn retain_addresses(&mut self, names: &BTreeSet<String>) {
        let mut kept = self.resolved.all().clone();
        kept.retain(|(_, host), _| names.contains(host));
        self.resolved.replace(kept);
    }

    /// The result of the last lookup of `host`.
    pub fn addresses_of_name(&self, host: &str) -> Option<&Vec<IpAddr>> {
        self.resolved.get("", host)
    }

    /// Stores the result of a lookup; `None` if the name does not exist.
    pub fn set_addresses(&mut self, host: String, addresses: Option<Vec<IpAddr>>) {
        self.resolved.set((String::new(), host), addresses);
    }
}
