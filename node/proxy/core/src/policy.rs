//! Decides whether HTTP rules allow a request. The eBPF programs have checked the connection, denials included.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use clustermesh_api::manifest::CiliumHttpRule;
use clustermesh_api::pattern::Pattern;
use clustermesh_ebpf_abi::{IDENTITY_ANY, IDENTITY_WORLD, all_of_cluster};
use http::{HeaderName, Method, Request};
use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::head;

/// This node's pods of one identity, with their HTTP rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// Of all these pods.
    pub addresses: BTreeSet<IpAddr>,
    /// One of them must allow a request.
    pub grants: Vec<Grant>,
}

/// Lets some clients send some requests to some ports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// TCP ports.
    pub ports: BTreeSet<u16>,
    /// Identities, whole clusters or everybody, as the policy map names them.
    pub clients: BTreeSet<u32>,
    /// Further clients, by address.
    pub ranges: Vec<Range>,
    /// A request must match one of these.
    pub requests: Vec<CiliumHttpRule>,
}

/// Addresses of clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    /// The range.
    pub cidr: IpNetwork,
    /// Holes in it.
    pub except: Vec<IpNetwork>,
    /// It means only clients outside the mesh.
    pub is_for_outside: bool,
}

/// A redirected connection.
#[derive(Clone, Copy, Debug)]
pub struct Connection {
    /// The client.
    pub source: SocketAddr,
    /// The identity that the eBPF programs have found for the client.
    pub identity: u32,
    /// The pod.
    pub destination: SocketAddr,
}

/// The rules of all pods of the node, compiled.
#[derive(Debug, Default)]
pub struct Rules {
    by_address: HashMap<IpAddr, Grants>,
    /// By their text. Most changes are about clients, and compiling takes long.
    patterns: HashMap<String, Arc<Pattern>>,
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
        let (mut next, mut faults) = (Self::default(), Vec::new());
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
        let grants = self.by_address.get(&connection.destination.ip());
        grants.is_some_and(|grants| {
            grants.iter().any(|(grant, matchers)| {
                grant.covers(connection) && matchers.iter().any(|matcher| matcher.matches(request))
            })
        })
    }
}

impl Grant {
    fn covers(&self, connection: &Connection) -> bool {
        let (identity, address) = (connection.identity, connection.source.ip());
        let names = [IDENTITY_ANY, identity, all_of_cluster(identity)];
        let has = |range: &Range| {
            (identity == IDENTITY_WORLD || !range.is_for_outside)
                && range.cidr.contains(address)
                && !range.except.iter().any(|hole| hole.contains(address))
        };
        self.ports.contains(&connection.destination.port())
            && (names.iter().any(|name| self.clients.contains(name)) || self.ranges.iter().any(has))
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

    const WEB: u32 = 65_900;

    fn rule(method: &str, path: &str) -> CiliumHttpRule {
        CiliumHttpRule {
            method: method.to_owned(),
            path: path.to_owned(),
            ..CiliumHttpRule::default()
        }
    }

    fn grant(client: u32, request: CiliumHttpRule) -> Grant {
        Grant {
            ports: [80].into(),
            clients: [client].into(),
            ranges: Vec::new(),
            requests: vec![request],
        }
    }

    fn compiled(grants: Vec<Grant>) -> (Rules, Vec<String>) {
        let addresses = [[10, 1, 0, 9].into()].into();
        Rules::default().updated([&Workload { addresses, grants }])
    }

    fn from(identity: u32, address: [u8; 4]) -> Connection {
        Connection {
            source: (address, 40_000).into(),
            identity,
            destination: ([10, 1, 0, 9], 80).into(),
        }
    }

    fn request(method: &str, target: &str, headers: &[(&str, &str)]) -> Request<()> {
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
