//! ExternalName Services as backends. The controller looks their names up, so the nodes and their network policies see addresses.
//!
//! The proxy connects from the nodes' network, and a tenant chooses the name. So an operator must allow the addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::settings::DEFAULT_CONFIG;
use super::state::{Change, State};

/// The key of these Services in the index.
pub const KEY: &str = "ExternalName";
/// On a Service: the namespaces whose ExternalName Services may lead a gateway to it, or `*`.
pub const CONSENT_ANNOTATION: &str = "clustermesh.io/external-name-from";
const NAMES_PER_NAMESPACE_MAX: usize = 64;
const ADDRESSES_MAX: usize = 16;
const LOOKUPS_AT_ONCE_MAX: usize = 16;
const LOOK_UP_EVERY: Duration = Duration::from_secs(10);
/// Longest wait for a name. The first plan waits so long too, because without the addresses it would take working backends away.
const LOOKUP_WITHIN: Duration = Duration::from_secs(5);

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
    pub fn external_endpoints(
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
        let found = match literal.as_ref().or_else(|| self.resolved.get("", host)) {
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

    /// Tells [`follow`] of the names, and forgets the others. The first call also looks them up.
    pub async fn request_names(&mut self, wanted: &watch::Sender<BTreeSet<String>>) {
        let (names, is_first) = (self.external_names(), !self.resolved.is_listed);
        if !is_first && *wanted.borrow() == names {
            return;
        }
        let mut kept = self.resolved.all().clone();
        kept.retain(|(_, host), _| names.contains(host));
        self.resolved.replace(kept);
        if is_first {
            let mut answers = look_up(names.clone());
            let _ = timeout(LOOKUP_WITHIN, async {
                while let Some(change) = answers.next().await {
                    change(self);
                }
            })
            .await;
        }
        wanted.send_replace(names);
    }
}

/// Whether the resolver says that the name has no address. The standard library gives only the text of `gai_strerror`, glibc's or musl's.
fn is_absent(error: &std::io::Error) -> bool {
    let text = error.to_string();
    [
        "Name or service not known",
        "No address associated",
        "Name does not resolve",
        "no usable address",
    ]
    .iter()
    .any(|of| text.contains(of))
}

/// A name keeps its addresses while its lookups fail, but not once it is deleted: a cloud gives them to somebody else.
fn look_up(names: BTreeSet<String>) -> stream::BoxStream<'static, Change> {
    let lookups = stream::iter(names).map(|host| async move {
        // With the dot, no search domain leads to a Service that has not consented.
        let found = timeout(
            LOOKUP_WITHIN,
            tokio::net::lookup_host((format!("{host}."), 0)),
        )
        .await;
        let is_deleted = matches!(&found, Ok(Err(error)) if is_absent(error));
        let found = BTreeSet::from_iter(found.into_iter().flatten().flatten().map(|of| of.ip()));
        let change: Change = Box::new(move |state: &mut State| {
            if is_deleted {
                state.resolved.set((String::new(), host), None);
            } else if !found.is_empty() {
                state
                    .resolved
                    .set((String::new(), host), Some(Vec::from_iter(found)));
            }
        });
        change
    });
    lookups.buffer_unordered(LOOKUPS_AT_ONCE_MAX).boxed()
}

/// Keeps `State::resolved` current.
pub async fn follow(mut wanted: watch::Receiver<BTreeSet<String>>, changes: mpsc::Sender<Change>) {
    while !matches!(timeout(LOOK_UP_EVERY, wanted.changed()).await, Ok(Err(_))) {
        let names = wanted.borrow_and_update().clone();
        let mut answers = look_up(names);
        while let Some(change) = answers.next().await {
            if changes.send(change).await.is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gateway::Exposure;

    #[tokio::test(start_paused = true)]
    async fn a_name_that_does_not_exist_loses_its_addresses() {
        // The resolver refuses an empty label without asking any server.
        let (host, mut state) = (
            "a..invalid",
            State::new("mesh".to_owned(), Exposure::HostNetwork),
        );
        state.resolved.set(
            (String::new(), host.to_owned()),
            Some(vec![[192, 0, 2, 1].into()]),
        );
        look_up([host.to_owned()].into()).next().await.unwrap()(&mut state);
        assert!(state.resolved.all().is_empty());
    }
}
