//! The decisions of a stub resolver, as resolv.conf(5) and hosts(5) describe them. A pod may have written both files.

use std::net::IpAddr;

use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};

use super::{addresses_in, is_response_to};
use crate::diagnosis::Reply;

/// The C library's limit.
const SERVERS_MAX: usize = 3;
/// Kubernetes' limit.
const DOMAINS_MAX: usize = 32;

/// The content of a `resolv.conf`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResolvConf {
    /// In the order in which they are asked.
    pub servers: Vec<IpAddr>,
    /// The search domains.
    pub search: Vec<String>,
    /// A name with fewer dots is tried in the search domains first.
    pub ndots: usize,
}

impl ResolvConf {
    /// Skips lines that it cannot read, as the C library does.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let (mut servers, mut search, mut ndots) = (Vec::new(), Vec::new(), 1);
        for mut words in text.lines().map(words) {
            match words.next() {
                Some("nameserver") => {
                    servers.extend(words.next().and_then(|word| word.parse::<IpAddr>().ok()))
                }
                Some("search" | "domain") => {
                    search = words.take(DOMAINS_MAX).map(str::to_owned).collect()
                }
                Some("options") => {
                    let given = words.find_map(|word| word.strip_prefix("ndots:")?.parse().ok());
                    ndots = given.unwrap_or(ndots);
                }
                _ => {}
            }
        }
        servers.truncate(SERVERS_MAX);
        Self {
            servers,
            search,
            ndots,
        }
    }

    /// Whether it searches for Kubernetes' Services in a cluster's `domain`, as a pod's does.
    #[must_use]
    pub fn searches_services(&self, domain: &str) -> bool {
        let end = format!(".svc.{domain}");
        let mut entries = self.search.iter().map(|entry| entry.trim_end_matches('.'));
        entries.any(|entry| format!(".{entry}").ends_with(&end))
    }

    /// The full names that a lookup of `name` tries, in their order.
    #[must_use]
    pub fn candidates(&self, name: &str) -> Vec<String> {
        if let Some(absolute) = name.strip_suffix('.') {
            return vec![absolute.to_owned()];
        }
        let domains = self
            .search
            .iter()
            .map(|domain| domain.trim_end_matches('.'));
        let domains = domains.filter(|domain| !domain.is_empty());
        let mut names = Vec::from_iter(domains.map(|domain| format!("{name}.{domain}")));
        match name.matches('.').count() < self.ndots {
            true => names.push(name.to_owned()),
            false => names.insert(0, name.to_owned()),
        }
        names
    }
}

fn words(line: &str) -> impl Iterator<Item = &str> {
    line.split('#')
        .next()
        .unwrap_or_default()
        .split_whitespace()
}

/// The first address that the text of `/etc/hosts` gives the name.
#[must_use]
pub fn in_hosts(text: &str, name: &str) -> Option<IpAddr> {
    text.lines().map(words).find_map(|mut words| {
        let address: IpAddr = words.next()?.parse().ok()?;
        words
            .any(|word| word.eq_ignore_ascii_case(name))
            .then_some(address)
    })
}

/// A query for an address; `None` if DNS cannot have such a name.
#[must_use]
pub fn query(id: u16, name: &str, is_v6: bool) -> Option<Vec<u8>> {
    let kind = if is_v6 {
        RecordType::AAAA
    } else {
        RecordType::A
    };
    let mut message = Message::new(id, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(
        Name::from_ascii(format!("{name}.")).ok()?,
        kind,
    ));
    message.to_vec().ok()
}

/// Reads a response; `None` if it is none to this query.
#[must_use]
pub fn reply(response: &[u8], query: &[u8]) -> Option<Reply> {
    if response.get(..2) != query.get(..2) || !is_response_to(response, query) {
        return None;
    }
    let message = Message::from_vec(response).ok()?;
    let address = addresses_in(&message).next();
    Some(match (address, message.metadata.response_code) {
        (Some(address), _) => Reply::Address(address),
        _ if message.metadata.truncation => Reply::Truncated,
        (_, ResponseCode::NoError | ResponseCode::NXDomain) => Reply::NotFound,
        (_, code) => Reply::Failed(code.to_string()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dns::{answer_known, failure, hidden};

    #[test]
    fn ndots_decides_whether_search_domains_come_first() {
        let conf = ResolvConf::parse(
            "search old\nsearch a.local b. . # c\nnameserver x\nnameserver ::1\noptions rotate ndots:2",
        );
        assert_eq!(conf.servers.len(), 1);
        assert_eq!(conf.candidates("x.y"), ["x.y.a.local", "x.y.b", "x.y"]);
        assert_eq!(
            conf.candidates("x.y.z"),
            ["x.y.z", "x.y.z.a.local", "x.y.z.b"]
        );
        assert_eq!(conf.candidates("x."), ["x"]);
        let hosts = "192.0.2.1 web # db\n192.0.2.2 other DB";
        assert_eq!(in_hosts(hosts, "db"), "192.0.2.2".parse().ok());
    }

    #[test]
    fn only_a_response_to_the_query_counts() {
        let (asked, address) = (
            query(7, "db.shop", false).unwrap(),
            IpAddr::from([192, 0, 2, 1]),
        );
        let found = answer_known(&asked, true, |_, _| vec![address]).unwrap();
        assert_eq!(reply(&found, &asked), Some(Reply::Address(address)));
        assert_eq!(
            reply(&hidden(&asked).unwrap(), &asked),
            Some(Reply::NotFound)
        );
        assert!(matches!(
            reply(&failure(&asked).unwrap(), &asked),
            Some(Reply::Failed(_))
        ));
        for other in [query(8, "db.shop", false), query(7, "web.shop", false)] {
            assert_eq!(reply(&found, &other.unwrap()), None);
        }
    }
}
