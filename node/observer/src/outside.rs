//! Names of addresses outside the mesh, from the answers that the node's resolver has passed on.

use std::net::IpAddr;
use std::sync::Arc;

use clustermesh_node_core::dns::addresses_in;
use hickory_proto::op::Message;

use crate::connections::Recent;

/// Addresses whose names are remembered. Of more, those that nobody needed for longest are forgotten.
pub const EXTERNAL_DNS_NAMES_MAX: usize = 16_384;
/// Addresses that are taken of one answer: nobody can fill the memory with a single name.
const OF_ONE_ANSWER_MAX: usize = 64;

/// The name for which an address was given last.
#[derive(Debug)]
pub struct ExternalDnsNames(Recent<IpAddr, Arc<str>>);

impl Default for ExternalDnsNames {
    fn default() -> Self {
        Self(Recent::new(EXTERNAL_DNS_NAMES_MAX))
    }
}

impl ExternalDnsNames {
    /// Takes the addresses of an answer, for the name that was asked for.
    pub fn learn(&mut self, answer: &[u8]) {
        let Ok(message) = Message::from_vec(answer) else {
            return;
        };
        let Some(question) = message.queries.first() else {
            return;
        };
        let mut addresses = addresses_in(&message).take(OF_ONE_ANSWER_MAX).peekable();
        if addresses.peek().is_none() {
            return;
        }
        let name = question.name.to_ascii().to_ascii_lowercase();
        let name: Arc<str> = name.trim_end_matches('.').into();
        for address in addresses {
            self.0.insert(address, Arc::clone(&name));
        }
    }

    /// The name of an address.
    pub fn of(&mut self, address: IpAddr) -> Option<Arc<str>> {
        self.0.get(&address)
    }
}

#[cfg(test)]
mod tests {
    use std::str::FromStr as _;

    use hickory_proto::op::{OpCode, Query};
    use hickory_proto::rr::rdata::{A, CNAME};
    use hickory_proto::rr::{Name, RData, Record, RecordType};

    use super::*;

    #[test]
    fn an_address_has_the_name_that_was_asked_for_and_not_its_alias() {
        let name = |text: &str| Name::from_str(text).unwrap();
        let mut answer = Message::response(7, OpCode::Query);
        answer.add_query(Query::query(name("API.example.com."), RecordType::A));
        let alias = RData::CNAME(CNAME(name("edge-7.example.net.")));
        let address = RData::A(A::new(203, 0, 113, 7));
        answer.answers = vec![
            Record::from_rdata(name("api.example.com."), 5, alias),
            Record::from_rdata(name("edge-7.example.net."), 5, address),
        ];
        let answer = answer.to_vec().unwrap();
        let query = crate::DnsQuery::of_answer(&answer).unwrap();
        assert_eq!((query.asked_name(), query.code_name()), ("A", "No Error"));
        assert_eq!(query.type_names().collect::<Vec<_>>(), ["CNAME", "A"]);
        assert_eq!(&*query.aliases[0], "edge-7.example.net.");
        assert_eq!(
            query.describe(true).1,
            "DNS Answer \"203.0.113.7\" TTL: 5 (Proxy api.example.com. A)"
        );
        let mut names = ExternalDnsNames::default();
        names.learn(&answer);
        names.learn(b"no message");
        let found = names.of([203, 0, 113, 7].into());
        assert_eq!(found.as_deref(), Some("api.example.com"));
        assert_eq!(names.of([203, 0, 113, 8].into()), None);
    }
}
