//! The annotation that shows a workload's HTTP requests and DNS queries as flows, without a policy.

use std::collections::BTreeSet;
use std::fmt;

use super::AnnotationError;

/// Annotation of a Workload, a Pod or a Namespace. The workload's identity gets a label of the same name.
pub const VISIBILITY_ANNOTATION: &str = "clustermesh.io/l7-visibility";
/// Limit of the ports that the annotation lists.
pub const VISIBILITY_PORTS_MAX: usize = 32;

const EXPECTED: &str = "\"true\", \"false\", or a list of http, dns, ingress and up to 32 TCP ports, such as \"dns,8080\"";
/// `http` stands for these, beside the ports that a workload declares.
const HTTP_PORTS: [u16; 8] = [80, 3000, 5000, 8000, 8080, 8081, 9080, 50051];
/// Well-known ports of TLS, mail, databases and brokers. The proxy would only relay their connections.
const OPAQUE_PORTS: [u16; 16] = [
    22, 25, 53, 443, 587, 1433, 2181, 3306, 5432, 5672, 6379, 8443, 9092, 9300, 11211, 27017,
];

/// The traffic of a workload that becomes L7 flows. The default is none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Visibility {
    /// Queries to DNS servers in the cluster.
    pub dns: bool,
    /// The workload's own requests do not pass the proxy.
    pub is_ingress_only: bool,
    /// The usual ports of HTTP, and those that the workload declares.
    http: bool,
    ports: BTreeSet<u16>,
}

impl Visibility {
    /// Reads the annotation's value.
    ///
    /// # Errors
    /// It has an unknown word, or too many ports.
    pub fn parse(value: &str) -> Result<Self, AnnotationError> {
        let invalid = || AnnotationError::Value {
            name: VISIBILITY_ANNOTATION.to_owned(),
            value: value.chars().take(64).collect(),
            expected: EXPECTED,
        };
        let mut found = Self::default();
        if matches!(value.trim(), "" | "false") {
            return Ok(found);
        }
        for word in value.split(',').map(str::trim) {
            match word {
                "true" => (found.http, found.dns) = (true, true),
                "http" => found.http = true,
                "dns" => found.dns = true,
                "ingress" => found.is_ingress_only = true,
                _ => {
                    let port = word.parse().ok().filter(|port| *port != 0);
                    found.ports.insert(port.ok_or_else(invalid)?);
                }
            }
        }
        found.http |= found.is_ingress_only && found.ports.is_empty();
        if found.ports.len() > VISIBILITY_PORTS_MAX {
            return Err(invalid());
        }
        Ok(found)
    }

    /// Adds TCP ports that the workload declares, if the annotation asks for `http` and has room.
    pub fn declare(&mut self, ports: impl IntoIterator<Item = u16>) {
        let is_known = |port: &u16| OPAQUE_PORTS.contains(port) || HTTP_PORTS.contains(port);
        for port in ports {
            if self.http && port != 0 && !is_known(&port) && self.ports.len() < VISIBILITY_PORTS_MAX
            {
                self.ports.insert(port);
            }
        }
    }

    /// The TCP ports whose connections pass the proxy.
    pub fn ports(&self) -> impl Iterator<Item = u16> {
        let usual = HTTP_PORTS.into_iter().filter(|_| self.http);
        usual.chain(self.ports.iter().copied())
    }
}

/// One spelling for each meaning, so that equal workloads have one identity. It is empty for none.
impl fmt::Display for Visibility {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words = [
            ("http", self.http),
            ("dns", self.dns),
            ("ingress", self.is_ingress_only),
        ];
        let words = words.into_iter().filter(|(_, is_set)| *is_set);
        let words = words.map(|(word, _)| word.to_owned());
        let all: Vec<String> = words.chain(self.ports.iter().map(u16::to_string)).collect();
        f.write_str(&all.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_value_has_one_spelling_that_means_the_same() {
        for (value, spelling) in [
            ("true", "http,dns,7070"),
            ("false", ""),
            ("9000, dns,5432,9000", "dns,5432,9000"),
            ("ingress", "http,ingress,7070"),
            ("ingress,81", "ingress,81"),
        ] {
            let mut found = Visibility::parse(value).unwrap();
            found.declare([0, 80, 5432, 7070]);
            assert_eq!(found.to_string(), spelling);
            assert_eq!(Visibility::parse(spelling).unwrap(), found);
        }
    }

    #[test]
    fn mistakes_are_refused_and_declared_ports_stay_within_the_limit() {
        let many: Vec<String> = (1..=33).map(|port| port.to_string()).collect();
        for value in ["yes", "0", "65536", "80;81", "false,80", &many.join(",")] {
            let error = Visibility::parse(value).unwrap_err().to_string();
            assert!(error.contains(VISIBILITY_ANNOTATION), "{value}: {error}");
        }
        let mut found = Visibility::parse("true").unwrap();
        found.declare(1..1_000);
        assert_eq!(Visibility::parse(&found.to_string()).unwrap(), found);
    }
}
