//! Decides whether the rules allow a request or a TLS server name. The eBPF programs have checked the connection, denials included.

mod audit;
mod dry_run;

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use clustermesh_api::manifest::{CiliumHttpRule, CiliumKafkaRule, CiliumName};
use clustermesh_api::pattern::Pattern;
use clustermesh_ebpf_abi::{
    IDENTITY_ANY, IDENTITY_WORLD, PROXY_EGRESS_MARK_BIT, all_of_cluster, identity_of_proxy_mark,
};
use http::{HeaderName, Method, Request};
use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::head;

pub use dry_run::{DryRun, Finding, HttpSample, Sample};

/// This node's pods of one identity, with their HTTP rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// Of all these pods.
    pub addresses: BTreeSet<IpAddr>,
    /// One of them must allow a request.
    pub grants: Vec<Grant>,
}

/// Allows some requests between the pods and some peers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The pods are the clients.
    pub is_egress: bool,
    /// Its place in a policy. The proxy does not get this.
    #[serde(skip)]
    pub origin: Origin,
    /// TCP ports.
    pub ports: BTreeSet<u16>,
    /// Identities, whole clusters or everybody, as the policy map names them.
    pub peers: BTreeSet<u32>,
    /// Further peers, by address.
    pub ranges: Vec<Range>,
    /// A request must match one of these.
    pub requests: Vec<CiliumHttpRule>,
    /// A TLS client must ask for one of these.
    pub server_names: Vec<CiliumName>,
    /// The rules for a Kafka client.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kafka: Vec<CiliumKafkaRule>,
}

/// The place of a grant's rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// Kind and name of the policy.
    pub policy: String,
    /// Such as `ingress[0].toPorts[1].rules`.
    pub place: String,
}

/// Addresses of peers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    /// The range.
    pub cidr: IpNetwork,
    /// Holes in it.
    pub except: Vec<IpNetwork>,
    /// It means only peers outside the mesh.
    pub is_for_outside: bool,
}

/// A redirected connection.
#[derive(Clone, Copy, Debug)]
pub struct Connection {
    /// The client.
    pub source: SocketAddr,
    /// The server.
    pub destination: SocketAddr,
    /// The client's rules have redirected it. Otherwise the server's have.
    pub is_egress: bool,
    /// The identity that the eBPF programs have found for the other side.
    pub identity: u32,
}

/// The rules of all pods of the node, compiled.
#[derive(Debug, Default)]
pub struct Rules {
    by_address: HashMap<IpAddr, Grants>,
    /// By their text. Most changes are about clients, and compiling takes long.
    patterns: HashMap<String, Arc<Pattern>>,
    /// See [`Self::with_audited`].
    audited: Option<Box<Self>>,
    keeps_paths: bool,
}

/// The grants of one workload, each with its compiled requests.
type Grants = Arc<[(Grant, Vec<Matcher>)]>;

#[derive(Debug)]
struct Matcher {
    method: Option<Arc<Pattern>>,
    path: Option<Arc<Pattern>>,
    host: Option<Arc<Pattern>>,
    headers: Vec<(HeaderName, String)>,
    /// No rule sees what a tunnel carries, and many backends answer any method with 200. So a pattern such as `.*` is not enough.
    may_tunnel: bool,
}

impl Rules {
    /// Compiles the rules that replace these. Also returns why rules allow nothing; only an earlier release has stored such.
    pub fn updated<'a>(
        &self,
        workloads: impl IntoIterator<Item = &'a Workload>,
    ) -> (Self, Vec<String>) {
        let (mut next, mut faults) = (Self::new(self.keeps_paths), Vec::new());
        for workload in workloads {
            let grants = workload.grants.iter().map(|grant| {
                let matchers = grant.requests.iter().map(|rule| next.compile(rule, self));
                let matchers =
                    matchers.filter_map(|matcher| matcher.map_err(|fault| faults.push(fault)).ok());
                (grant.clone(), matchers.collect())
            });
            let grants: Grants = grants.collect();
            let addresses = workload.addresses.iter();
            next.by_address
                .extend(addresses.map(|address| (*address, Arc::clone(&grants))));
        }
        (next, faults)
    }

    /// No rules yet. With `keeps_paths`, a path stays as it is if the rules allow all its [readings](crate::path::readings).
    #[must_use]
    pub fn new(keeps_paths: bool) -> Self {
        Self {
            keeps_paths,
            ..Self::default()
        }
    }

    /// Gives a canonical request the path that its backend gets, and returns whether it may pass.
    ///
    /// # Errors
    /// The path is ambiguous.
    pub fn admit<B>(
        &self,
        connection: &Connection,
        request: &mut Request<B>,
    ) -> Result<bool, head::Malformed> {
        if self.keeps_paths
            && crate::path::normalise_leniently(request.uri().path()).is_ok()
            && !crate::path::is_plain(request.uri().path())
        {
            let sent = request.uri().clone();
            let is_allowed = |reading: &String| {
                head::with_path(&sent, reading).is_ok_and(|uri| {
                    *request.uri_mut() = uri;
                    self.allow(connection, request)
                })
            };
            let is_kept =
                crate::path::readings(sent.path()).is_some_and(|all| all.iter().all(is_allowed));
            *request.uri_mut() = sent;
            if is_kept {
                return Ok(true);
            }
        }
        head::normalise_path(request)?;
        Ok(self.allow(connection, request))
    }

    fn compile(&mut self, rule: &CiliumHttpRule, before: &Self) -> Result<Matcher, String> {
        let mut pattern = |text: &String| {
            if text.is_empty() {
                return Ok::<_, String>(None);
            }
            let pattern = match self
                .patterns
                .get(text)
                .or_else(|| before.patterns.get(text))
            {
                Some(known) => Arc::clone(known),
                None => Arc::new(Pattern::new(text).map_err(|error| format!("{text:?}: {error}"))?),
            };
            self.patterns.insert(text.clone(), Arc::clone(&pattern));
            Ok(Some(pattern))
        };
        let headers = rule
            .required_headers()
            .map(|(name, value)| match name.parse() {
                Ok(name) => Ok((name, value.to_owned())),
                Err(_) => Err(format!("{name:?} is no name of a header")),
            });
        Ok(Matcher {
            method: pattern(&rule.method)?,
            path: pattern(&rule.path)?,
            host: pattern(&rule.host)?,
            headers: headers.collect::<Result<_, _>>()?,
            may_tunnel: rule.method.contains("CONNECT") || *rule == CiliumHttpRule::default(),
        })
    }

    /// Whether a request may pass. It must be [canonical](head::canonicalise), with a [normalised](head::normalise_path) path.
    #[must_use]
    pub fn allow<B>(&self, connection: &Connection, request: &Request<B>) -> bool {
        let mut matchers = self.covering(connection).flat_map(|(_, matchers)| matchers);
        matchers.any(|matcher| matcher.matches(request))
    }

    /// Whether any rule is about the connection.
    #[must_use]
    pub fn cover(&self, connection: &Connection) -> bool {
        self.covering(connection).next().is_some()
    }

    /// Whether a TLS client may ask for a [normal](normal_server_name) name. `None` stands for a ClientHello without one.
    #[must_use]
    pub fn allow_name(&self, connection: &Connection, name: Option<&str>) -> bool {
        name.is_some_and(|name| self.server_names(connection).any(|of| of.matches(name)))
    }

    /// The names that a TLS client may ask for.
    pub fn server_names(&self, connection: &Connection) -> impl Iterator<Item = &CiliumName> {
        self.covering(connection)
            .flat_map(|(grant, _)| &grant.server_names)
    }

    /// The Kafka rules. If there are any, the client must speak Kafka.
    pub fn kafka(&self, connection: &Connection) -> impl Iterator<Item = &CiliumKafkaRule> {
        self.covering(connection)
            .flat_map(|(grant, _)| &grant.kafka)
    }

    fn covering(&self, connection: &Connection) -> impl Iterator<Item = &(Grant, Vec<Matcher>)> {
        let grants = self.by_address.get(&connection.pod_and_peer().0);
        let grants = grants.into_iter().flat_map(|grants| grants.iter());
        grants.filter(|(grant, _)| grant.covers(connection))
    }
}

/// A TLS server name as rules see it.
#[must_use]
pub fn normal_server_name(name: &str) -> String {
    name.trim_end_matches('.').to_ascii_lowercase()
}

impl Connection {
    /// By the mark that the eBPF programs have given its SYN.
    #[must_use]
    pub const fn marked(source: SocketAddr, destination: SocketAddr, mark: u32) -> Self {
        Self {
            source,
            destination: SocketAddr::new(destination.ip().to_canonical(), destination.port()),
            is_egress: mark & PROXY_EGRESS_MARK_BIT != 0,
            identity: identity_of_proxy_mark(mark),
        }
    }

    /// The address of the pod whose rules have redirected it, and that of the other side.
    #[must_use]
    pub fn pod_and_peer(&self) -> (IpAddr, IpAddr) {
        let (client, server) = (self.source.ip(), self.destination.ip());
        if self.is_egress {
            (client, server)
        } else {
            (server, client)
        }
    }
}

impl Grant {
    fn covers(&self, connection: &Connection) -> bool {
        self.is_egress == connection.is_egress
            && self.ports.contains(&connection.destination.port())
            && self.has_peer(connection.identity, connection.pod_and_peer().1)
    }

    /// Whether both allow the same requests, on whichever connections.
    #[must_use]
    pub fn has_conditions_of(&self, other: &Self) -> bool {
        let conditions = |grant: &Self| Self {
            origin: Origin::default(),
            ports: BTreeSet::new(),
            peers: BTreeSet::new(),
            ranges: Vec::new(),
            ..grant.clone()
        };
        conditions(self) == conditions(other)
    }

    /// Whether it means the other side of a connection.
    #[must_use]
    pub fn has_peer(&self, identity: u32, address: IpAddr) -> bool {
        let names = [IDENTITY_ANY, identity, all_of_cluster(identity)];
        let has = |range: &Range| {
            (identity == IDENTITY_WORLD || !range.is_for_outside)
                && range.cidr.contains(address)
                && !range.except.iter().any(|hole| hole.contains(address))
        };
        names.iter().any(|name| self.peers.contains(name)) || self.ranges.iter().any(has)
    }
}

impl Matcher {
    fn matches<B>(&self, request: &Request<B>) -> bool {
        let fits = |pattern: &Option<Arc<Pattern>>, value: &str| {
            pattern
                .as_ref()
                .is_none_or(|pattern| pattern.matches(value.as_bytes()))
        };
        let has_header = |(name, wanted): &(HeaderName, String)| {
            // A backend may read any one of several values.
            let mut values = request.headers().get_all(name).iter().peekable();
            values.peek().is_some() && (wanted.is_empty() || values.all(|value| value == wanted))
        };
        if request.method() == Method::CONNECT && !self.may_tunnel {
            return false;
        }
        let target = request.uri().path_and_query();
        fits(&self.method, request.method().as_str())
            && fits(&self.path, target.map_or("", |target| target.as_str()))
            && fits(&self.host, head::host(request))
            && self.headers.iter().all(has_header)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) const WEB: u32 = 65_900;

    pub(super) fn rule(method: &str, path: &str) -> CiliumHttpRule {
        CiliumHttpRule {
            method: method.to_owned(),
            path: path.to_owned(),
            ..CiliumHttpRule::default()
        }
    }

    pub(super) fn grant(client: u32, request: CiliumHttpRule) -> Grant {
        Grant {
            ports: [80].into(),
            peers: [client].into(),
            requests: vec![request],
            ..Grant::default()
        }
    }

    pub(super) fn compiled(grants: Vec<Grant>) -> (Rules, Vec<String>) {
        let addresses = [[10, 1, 0, 9].into()].into();
        Rules::default().updated([&Workload { addresses, grants }])
    }

    pub(super) fn from(identity: u32, address: [u8; 4]) -> Connection {
        Connection {
            source: (address, 40_000).into(),
            identity,
            is_egress: false,
            destination: ([10, 1, 0, 9], 80).into(),
        }
    }

    pub(super) fn request(method: &str, target: &str, headers: &[(&str, &str)]) -> Request<()> {
        let mut request = Request::builder().method(method).uri(target);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(()).unwrap()
    }

    #[test]
    fn the_rules_of_all_grants_that_name_a_client_add_up() {
        let (rules, _) = compiled(vec![
            grant(WEB, rule("GET", "/orders/.*")),
            grant(all_of_cluster(WEB), rule("POST", "")),
            grant(IDENTITY_ANY, rule("", "/health")),
        ]);
        for (identity, method, target, passes) in [
            (WEB, "GET", "/orders/7?a=b", true),
            (WEB, "GET", "/x/orders/7", false),
            (WEB, "DELETE", "/orders/7", false),
            (WEB, "POST", "/x", true),
            (WEB + 1, "POST", "/x", true),
            (WEB + 1, "GET", "/orders/7", false),
            (IDENTITY_WORLD, "POST", "/x", false),
            (IDENTITY_WORLD, "GET", "/health", true),
            (IDENTITY_WORLD, "GET", "/health?all", false),
        ] {
            let (connection, request) =
                (from(identity, [10, 2, 0, 4]), request(method, target, &[]));
            assert_eq!(
                rules.allow(&connection, &request),
                passes,
                "{identity} {request:?}"
            );
            for other in [([10, 1, 0, 9], 81), ([10, 1, 0, 8], 80)] {
                let destination = other.into();
                assert!(!rules.allow(
                    &Connection {
                        destination,
                        ..connection
                    },
                    &request
                ));
            }
        }
    }

    #[test]
    fn a_range_means_clients_outside_the_mesh_and_outside_its_holes() {
        let mut outside = grant(WEB, rule("", ""));
        outside.ranges.push(Range {
            cidr: "10.0.0.0/8".parse().unwrap(),
            except: vec!["10.9.0.0/16".parse().unwrap()],
            is_for_outside: true,
        });
        let (rules, _) = compiled(vec![outside]);
        let allow =
            |identity, address| rules.allow(&from(identity, address), &request("GET", "/", &[]));
        assert!(allow(IDENTITY_WORLD, [10, 8, 0, 1]));
        assert!(!allow(IDENTITY_WORLD, [10, 9, 0, 1]) && !allow(WEB + 1, [10, 8, 0, 1]));
    }

    #[test]
    fn egress_rules_are_the_clients_and_say_nothing_of_its_ingress() {
        let (rules, _) = compiled(vec![
            grant(WEB, rule("PUT", "")),
            Grant {
                is_egress: true,
                ..grant(WEB, rule("GET", ""))
            },
        ]);
        let incoming = from(WEB, [10, 2, 0, 4]);
        let outgoing = Connection {
            source: ([10, 1, 0, 9], 40_000).into(),
            destination: ([10, 2, 0, 4], 80).into(),
            is_egress: true,
            identity: WEB,
        };
        let allowed = |connection| {
            ["GET", "PUT"].map(|method| rules.allow(&connection, &request(method, "/", &[])))
        };
        assert_eq!(allowed(incoming), [false, true]);
        assert_eq!(allowed(outgoing), [true, false]);
        assert_eq!(
            allowed(Connection {
                is_egress: true,
                ..incoming
            }),
            [false; 2]
        );
        assert_eq!(
            allowed(Connection {
                identity: WEB + 1,
                ..outgoing
            }),
            [false; 2]
        );
    }

    #[test]
    fn host_and_headers_must_all_fit() {
        let strict = CiliumHttpRule {
            host: "api(:80)?".to_owned(),
            headers: vec!["X-Tenant: 7".to_owned(), "X-Trace".to_owned()],
            ..CiliumHttpRule::default()
        };
        let (rules, _) = compiled(vec![grant(WEB, strict)]);
        let allow = |method, headers: &[_]| {
            rules.allow(&from(WEB, [10, 2, 0, 4]), &request(method, "/", headers))
        };
        let [host, tenant, trace] = [("host", "api"), ("x-tenant", "7"), ("x-trace", "1")];
        assert!(allow("GET", &[host, tenant, trace]));
        assert!(!allow("CONNECT", &[host, tenant, trace]));
        assert!(!allow("GET", &[host, tenant]));
        assert!(!allow("GET", &[("host", "api2"), tenant, trace]));
        assert!(!allow("GET", &[host, tenant, trace, ("x-tenant", "8")]));
    }

    #[test]
    fn only_a_rule_that_names_connect_or_nothing_opens_a_tunnel() {
        for (method, path, passes) in [
            (".*", "/public/.*", false),
            ("[A-Z]+", "", false),
            ("GET|CONNECT", "/public/.*", true),
            ("", "", true),
        ] {
            let (rules, _) = compiled(vec![grant(WEB, rule(method, path))]);
            let tunnel = request("CONNECT", "/public/a", &[]);
            assert_eq!(
                rules.allow(&from(WEB, [10, 2, 0, 4]), &tunnel),
                passes,
                "{method}"
            );
        }
    }

    #[test]
    fn an_invalid_rule_allows_nothing_and_spares_the_others() {
        let (rules, faults) =
            compiled(vec![grant(WEB, rule("", "(")), grant(WEB, rule("GET", ""))]);
        let allow = |method| rules.allow(&from(WEB, [10, 2, 0, 4]), &request(method, "/", &[]));
        assert_eq!((faults.len(), allow("GET"), allow("PUT")), (1, true, false));
    }
}
