//! Flows of DNS queries, which the node's resolver reports.

use std::net::IpAddr;
use std::sync::Arc;

use clustermesh_api::hubble::flow::{Dns, layer7};
use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::{RData, RecordType};

/// Records of one answer that a flow has.
pub(crate) const RECORDS_MAX: usize = 16;
/// Aliases of one answer that a flow has.
const ALIASES_MAX: usize = 2;
/// Limit of a name with its escapes.
const NAME_BYTES_MAX: usize = 255;

/// The flows of a query and of its answer share this.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnsQuery {
    /// In lower case, with the last dot.
    pub name: Arc<str>,
    /// Type of the records that were asked for.
    pub asked: u16,
    /// RCODE of the answer.
    pub code: u16,
    /// The shortest TTL in the answer.
    pub ttl_seconds: u32,
    /// Types of the answer's records.
    pub types: Vec<u16>,
    /// Addresses in the answer.
    pub addresses: Vec<IpAddr>,
    /// CNAMEs in the answer.
    pub aliases: Vec<Arc<str>>,
}

impl DnsQuery {
    /// Reads an answer; `None` if it is invalid or has no question.
    #[must_use]
    pub fn of_answer(answer: &[u8]) -> Option<Self> {
        let message = Message::from_vec(answer).ok()?;
        let question = message.queries.first()?;
        let text = |name: String| -> Arc<str> {
            let name = &name[..name.floor_char_boundary(NAME_BYTES_MAX)];
            name.to_ascii_lowercase().into()
        };
        let records = || message.answers.iter().take(RECORDS_MAX);
        let aliases = records().filter_map(|record| match &record.data {
            RData::CNAME(alias) => Some(text(alias.0.to_ascii())),
            _ => None,
        });
        Some(Self {
            name: text(question.name.to_ascii()),
            asked: question.query_type.into(),
            code: message.metadata.response_code.into(),
            ttl_seconds: records().map(|record| record.ttl).min().unwrap_or(0),
            types: records().map(|of| of.record_type().into()).collect(),
            addresses: records().filter_map(|of| of.data.ip_addr()).collect(),
            aliases: aliases.take(ALIASES_MAX).collect(),
        })
    }

    /// The type that was asked for, such as `AAAA`.
    #[must_use]
    pub fn asked_name(&self) -> &'static str {
        RecordType::from(self.asked).into()
    }

    /// The types of the answer's records.
    pub fn type_names(&self) -> impl Iterator<Item = &'static str> {
        self.types.iter().map(|kind| RecordType::from(*kind).into())
    }

    /// The result in Hubble's words.
    #[must_use]
    pub fn code_name(&self) -> &'static str {
        match <ResponseCode as From<u16>>::from(self.code) {
            ResponseCode::NoError => "No Error",
            ResponseCode::FormErr => "Format Error",
            ResponseCode::ServFail => "Server Failure",
            ResponseCode::NXDomain => "Non-Existent Domain",
            ResponseCode::NotImp => "Not Implemented",
            ResponseCode::Refused => "Query Refused",
            _ => "Unknown",
        }
    }

    /// The record of the query or of its answer, and the summary that Hubble prints.
    pub(crate) fn describe(&self, is_answer: bool) -> (layer7::Record, String) {
        let (name, asked) = (&self.name, self.asked_name());
        let mut dns = Dns {
            query: name.to_string(),
            qtypes: vec![asked.to_owned()],
            observation_source: "proxy".to_owned(),
            ..Dns::default()
        };
        if !is_answer {
            return (
                layer7::Record::Dns(dns),
                format!("DNS Query {name} {asked}"),
            );
        }
        dns.ips = self.addresses.iter().map(ToString::to_string).collect();
        dns.cnames = self.aliases.iter().map(ToString::to_string).collect();
        dns.rrtypes = self.type_names().map(str::to_owned).collect();
        (dns.ttl, dns.rcode) = (self.ttl_seconds, self.code.into());
        let result = match self.code {
            0 => format!("{:?}", dns.ips.join(",")),
            _ => format!("RCode: {}", self.code_name()),
        };
        let summary = format!(
            "DNS Answer {result} TTL: {} (Proxy {name} {asked})",
            dns.ttl
        );
        (layer7::Record::Dns(dns), summary)
    }
}
