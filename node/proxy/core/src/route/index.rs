//! Finds the rule for a request, in the order of precedence that Gateway API defines.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use clustermesh_api::limits::MAX_ROUTE_PATH_BYTES;
use clustermesh_api::manifest::{ProxyFeature, ProxyRouteManifest, RouteMatch, RoutePath};
use http::Request;

use super::conditions::{Conditions, literal_start};
use super::filters::Matched;
use super::hosts::HostTls;
use super::{Chosen, Rule, certificate_key};
use crate::path::normalise_leniently;

/// `a.example` stays, `*.example` becomes `.example`, and no hostname is the empty key.
pub(super) fn host_key(hostname: &str) -> &str {
    hostname.trim_start_matches('*')
}

/// The keys that fit a host, the most specific first. The flag says that the wildcard stands for several labels.
pub(super) fn host_keys(host: &str) -> impl Iterator<Item = (&str, bool)> {
    let suffixes = host.match_indices('.').map(|(at, _)| &host[at..]);
    let wildcards = suffixes.enumerate().map(|(depth, key)| (key, depth > 0));
    std::iter::once((host, false))
        .chain(wildcards)
        .chain([("", false)])
}

/// The trimmed prefixes that fit a path, the longest first.
fn prefixes(path: &str) -> impl Iterator<Item = &str> {
    let parents = path.rmatch_indices('/').map(|(at, _)| &path[..at]);
    let all = std::iter::once(path).chain(parents);
    all.filter(|prefix| prefix.len() <= MAX_ROUTE_PATH_BYTES)
}

/// One route on one gateway.
#[derive(Debug)]
struct Attachment {
    route: Arc<str>,
    order: i64,
    /// Empty: all.
    listeners: Vec<String>,
    single_label_wildcards: bool,
}

impl Attachment {
    fn serves(&self, listener: &str, is_deep: bool) -> bool {
        !(is_deep && self.single_label_wildcards)
            && (self.listeners.is_empty() || self.listeners.iter().any(|name| name == listener))
    }
}

#[derive(Debug)]
struct Candidate {
    attachment: Arc<Attachment>,
    rule: Arc<Rule>,
    /// `None` for a rule without matches.
    conditions: Option<Arc<Conditions>>,
}

impl Candidate {
    /// Lower ranks win. Candidates of equal rank are of one route, and stay in the order of its rules.
    fn rank(&self) -> impl Ord + use<'_> {
        (
            Reverse(self.conditions.as_ref().map(|of| of.specificity)),
            self.attachment.order,
            &*self.attachment.route,
        )
    }
}

/// Candidates by path, each list in the order of their ranks.
type Paths = HashMap<String, Vec<Candidate>>;

#[derive(Debug, Default)]
struct Host {
    exact: Paths,
    /// Without a slash at the end, so `/` is the empty key.
    prefixes: Paths,
    /// By the length of their [`literal_start`], and then by that text.
    regexes: BTreeMap<usize, Paths>,
    /// Keys of certificates, in the order of their routes.
    certificates: Vec<(Arc<Attachment>, String)>,
    /// In the same order.
    handshakes: Vec<(Arc<Attachment>, Arc<HostTls>)>,
}

/// The list in a [`Host`] that has something of a route.
#[derive(Clone, Debug)]
enum Slot {
    Exact(String),
    Prefix(String),
    Regex(String),
    Certificates,
}

/// The routes of all gateways.
#[derive(Debug, Default)]
pub(super) struct Index {
    /// By gateway, then by [`host_key`].
    gateways: HashMap<String, HashMap<String, Host>>,
    /// For each route, the gateway, host and list of all its entries.
    places: HashMap<String, Vec<(String, String, Slot)>>,
}

impl Index {
    /// Adds a route that is not in the index.
    pub(super) fn insert(&mut self, key: &str, route: &ProxyRouteManifest) {
        let (namespace, spec) = (&route.metadata.namespace, &route.spec);
        let places = self.places.entry(key.to_owned()).or_default();
        for parent in &spec.parents {
            let gateway = parent.gateway.resolve(namespace);
            let attachment = Arc::new(Attachment {
                route: key.into(),
                order: spec.order,
                listeners: parent.listeners.clone(),
                single_label_wildcards: spec.single_label_wildcards,
            });
            let hosts = self.gateways.entry(gateway.clone()).or_default();
            let certificate = parent.client_certificate.as_ref();
            let certificate = certificate.map(|of| certificate_key(of, namespace));
            let mut handshakes = HashMap::new();
            for written in &spec.hosts {
                let (host, tls) = (
                    host_key(&written.hostname),
                    Arc::new(HostTls::new(written, namespace)),
                );
                let list = &mut hosts.entry(host.to_owned()).or_default().handshakes;
                let at =
                    list.partition_point(|(of, _)| (of.order, &*of.route) <= (spec.order, key));
                list.insert(at, (attachment.clone(), tls.clone()));
                places.push((gateway.clone(), host.to_owned(), Slot::Certificates));
                handshakes.insert(&written.hostname, tls);
            }
            for (place, written) in spec.rules.iter().enumerate() {
                let mut rule = Rule::new(written, namespace, certificate.as_deref());
                rule.chosen = Chosen::of_rule(route, place);
                if written.requires.contains(&ProxyFeature::HostTls) {
                    rule.set_host_tls(
                        written
                            .hostnames
                            .first()
                            .and_then(|name| handshakes.get(name))
                            .cloned(),
                    );
                }
                let rule = Arc::new(rule);
                let fallback = (Slot::Prefix(String::new()), None);
                let matches = written.matches.iter().filter_map(compiled);
                for (slot, conditions) in
                    matches.chain(written.matches.is_empty().then_some(fallback))
                {
                    for host in keys_of(&written.hostnames) {
                        let candidate = Candidate {
                            attachment: attachment.clone(),
                            rule: rule.clone(),
                            conditions: conditions.clone(),
                        };
                        let of_host = hosts.entry(host.to_owned()).or_default();
                        if let Some((paths, path)) = of_host.paths(&slot) {
                            let list = paths.entry(path.to_owned()).or_default();
                            let at = list.partition_point(|held| held.rank() <= candidate.rank());
                            list.insert(at, candidate);
                        }
                        places.push((gateway.clone(), host.to_owned(), slot.clone()));
                    }
                }
            }
            for tls in &spec.tls {
                for host in keys_of(&tls.hostnames) {
                    let list = &mut hosts.entry(host.to_owned()).or_default().certificates;
                    let at =
                        list.partition_point(|(of, _)| (of.order, &*of.route) <= (spec.order, key));
                    list.insert(
                        at,
                        (
                            attachment.clone(),
                            certificate_key(&tls.certificate, namespace),
                        ),
                    );
                    places.push((gateway.clone(), host.to_owned(), Slot::Certificates));
                }
            }
            if hosts.is_empty() {
                self.gateways.remove(&gateway);
            }
        }
    }

    pub(super) fn remove(&mut self, key: &str) {
        for (gateway, host, slot) in self.places.remove(key).unwrap_or_default() {
            let Some(hosts) = self.gateways.get_mut(&gateway) else {
                continue;
            };
            if hosts.get_mut(&host).is_some_and(|of| of.remove(&slot, key)) {
                hosts.remove(&host);
            }
            if hosts.is_empty() {
                self.gateways.remove(&gateway);
            }
        }
    }

    fn hosts<'a>(&'a self, gateway: &str, host: &str) -> impl Iterator<Item = (&'a Host, bool)> {
        let hosts = self.gateways.get(gateway);
        host_keys(host).filter_map(move |(key, is_deep)| Some((hosts?.get(key)?, is_deep)))
    }

    /// The same for rules. If hosts `are_apart`, as in nginx, the wildcard of an Ingress does not stand for a host that has rules of its own.
    fn servers<'a>(
        &'a self,
        gateway: &str,
        host: &str,
        are_apart: bool,
    ) -> impl Iterator<Item = (&'a Host, bool)> {
        let (hosts, mut is_taken) = (self.gateways.get(gateway), false);
        host_keys(host).filter_map(move |(key, is_deep)| {
            let found = hosts?.get(key)?;
            let is_hidden = is_deep || (is_taken && !key.is_empty());
            is_taken |= found.has_rules() && (are_apart || !found.handshakes.is_empty());
            Some((found, is_hidden))
        })
    }

    /// The handshake that the oldest route asks for.
    pub(super) fn handshake(&self, gateway: &str, listener: &str, name: &str) -> Option<&HostTls> {
        self.servers(gateway, name, true)
            .find_map(|(host, is_deep)| {
                let found = host
                    .handshakes
                    .iter()
                    .find(|(of, _)| of.serves(listener, is_deep));
                found.map(|(_, tls)| &**tls)
            })
    }

    /// Returns the best rule, and how it has matched the path.
    pub(super) fn find<B>(
        &self,
        gateway: &str,
        listener: &str,
        (host, are_apart): (&str, bool),
        request: &Request<B>,
        path: &str,
    ) -> Option<(&Arc<Rule>, Matched<'_>)> {
        self.servers(gateway, host, are_apart)
            .find_map(|(of, is_deep)| {
                let (found, bytes) = of.find(path, |one| {
                    let conditions = one.conditions.as_ref();
                    one.attachment.serves(listener, is_deep)
                        && conditions.is_none_or(|all| all.accept(request, path))
                })?;
                let regex = found.conditions.as_ref().and_then(|all| all.path.as_ref());
                Some((
                    &found.rule,
                    regex.map_or(Matched::Bytes(bytes), Matched::Regex),
                ))
            })
    }

    /// The best rule without matches, of the routes that name a listener for TLS, TCP or UDP.
    pub(super) fn find_stream(&self, gateway: &str, listener: &str, name: &str) -> Option<&Rule> {
        self.hosts(gateway, name).find_map(|(of, is_deep)| {
            let mut plain = of
                .prefixes
                .get("")?
                .iter()
                .filter(|one| one.conditions.is_none());
            let found = plain.find(|one| {
                !one.attachment.listeners.is_empty() && one.attachment.serves(listener, is_deep)
            })?;
            Some(&*found.rule)
        })
    }

    /// The keys of the certificates that routes bring for a server name, the best first.
    pub(super) fn certificates(&self, gateway: &str, listener: &str, name: &str) -> Vec<&str> {
        let mut keys = Vec::new();
        for (host, is_deep) in self.hosts(gateway, name) {
            let fitting = host
                .certificates
                .iter()
                .filter(|(of, _)| of.serves(listener, is_deep));
            keys.extend(fitting.map(|(_, key)| key.as_str()));
        }
        keys
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.gateways.is_empty() && self.places.is_empty()
    }
}

impl Host {
    /// An exact path wins. Then the longest prefix or literal start wins, and an expression wins a tie.
    fn find(&self, path: &str, fits: impl Fn(&Candidate) -> bool) -> Option<(&Candidate, usize)> {
        let first = |paths, key: &str| {
            let found = Paths::get(paths, key)?.iter().find(|one| fits(one))?;
            Some((found, key.len()))
        };
        first(&self.exact, path).or_else(|| {
            let prefixed = prefixes(path).find_map(|prefix| first(&self.prefixes, prefix));
            let shortest = prefixed.map_or(0, |(_, bytes)| bytes);
            let mut starts = self.regexes.range(shortest..=path.len()).rev();
            let by_regex = starts
                .find_map(|(bytes, paths)| first(paths, &path.get(..*bytes)?.to_ascii_lowercase()));
            by_regex.or(prefixed)
        })
    }

    fn paths<'a>(&mut self, slot: &'a Slot) -> Option<(&mut Paths, &'a str)> {
        match slot {
            Slot::Exact(path) => Some((&mut self.exact, path)),
            Slot::Prefix(path) => Some((&mut self.prefixes, path)),
            Slot::Regex(start) => Some((self.regexes.entry(start.len()).or_default(), start)),
            Slot::Certificates => None,
        }
    }

    /// Returns whether nothing is left.
    fn remove(&mut self, slot: &Slot, route: &str) -> bool {
        match self.paths(slot) {
            Some((paths, path)) => {
                if let Some(list) = paths.get_mut(path) {
                    list.retain(|held| *held.attachment.route != *route);
                    if list.is_empty() {
                        paths.remove(path);
                    }
                }
            }
            None => {
                self.certificates.retain(|(of, _)| *of.route != *route);
                self.handshakes.retain(|(of, _)| *of.route != *route);
            }
        }
        self.regexes.retain(|_, paths| !paths.is_empty());
        !self.has_rules() && self.certificates.is_empty() && self.handshakes.is_empty()
    }

    fn has_rules(&self) -> bool {
        !(self.exact.is_empty() && self.prefixes.is_empty() && self.regexes.is_empty())
    }
}

fn keys_of(hostnames: &[String]) -> impl Iterator<Item = &str> {
    let named = hostnames.iter().map(|name| host_key(name));
    named.chain(hostnames.is_empty().then_some(""))
}

/// `None` for a path without a normal form. Requests for such a path get status 400.
fn compiled(written: &RouteMatch) -> Option<(Slot, Option<Arc<Conditions>>)> {
    let slot = match &written.path {
        RoutePath::Exact(path) => Slot::Exact(normalise_leniently(path).ok()?.into_owned()),
        RoutePath::Prefix(path) => Slot::Prefix(
            normalise_leniently(path)
                .ok()?
                .trim_end_matches('/')
                .to_owned(),
        ),
        RoutePath::Regex(expression) => Slot::Regex(literal_start(expression)),
    };
    Some((slot, Some(Arc::new(Conditions::new(written)?))))
}
