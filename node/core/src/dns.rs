//! Names of services that hold in the whole mesh, and answers to DNS queries about them.
//!
//! A global service is `SERVICE.NAMESPACE.svc.clusterset.local` in every cluster that declares it (KEP-1645). The name
//! leads to the VIP in the own cluster, or without one to the backends themselves. Each of those then has a
//! name of its own, with its cluster: `POD.CLUSTER.SERVICE.NAMESPACE.svc.clusterset.local`.

pub mod dns64;
mod more;
pub mod pending;
pub mod stub;
pub mod upstreams;
mod zone;

use std::net::IpAddr;

use hickory_proto::op::{
    Edns, Header, Message, MessageType, Metadata, OpCode, Query, ResponseCode,
};
use hickory_proto::rr::rdata::{A, AAAA};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{
    BinDecodable as _, BinDecoder, BinEncodable as _, BinEncoder,
};

pub use more::{ClusterNames, MoreNames, VmNames};
pub use zone::{NamedBackend, NamedPort, NamedService, Names};

/// Domain of the names that hold in the whole mesh.
pub const MESH_DOMAIN: &str = "clusterset.local";
/// A name that always has the loopback addresses. A lookup shows whether a program's queries reach a resolver of the mesh.
pub const PROBE_NAME: &str = "resolver.clusterset.local";
/// An answer may be kept for so long. A service's address changes only when the service is made anew.
pub const TTL_SECONDS: u32 = 5;
/// Largest answer by UDP, bytes: it passes every path without fragments (DNS flag day 2020).
pub const UDP_ANSWER_BYTES_MAX: u16 = 1_232;
/// Backends of one service that have names at most.
pub const NAMED_BACKENDS_MAX: usize = 1_000;
/// Largest query, bytes: one question and a few options.
pub const QUERY_BYTES_MAX: usize = 4_096;

/// The reaction to a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// Send this back.
    Answer {
        /// The message.
        bytes: Vec<u8>,
        /// Its result, in the terms of DNS.
        outcome: &'static str,
    },
    /// It is about another domain: ask an upstream resolver.
    Forward,
    /// It is no query. An answer to an answer could go on for ever.
    Ignore,
}

/// Returns the header and the question of an ordinary query, and otherwise the reaction to the message.
fn question(query: &[u8]) -> Result<(Header, Query), Reply> {
    let (header, question) = head(query).ok_or(Reply::Ignore)?;
    let asked = header.metadata;
    if asked.message_type != MessageType::Query {
        return Err(Reply::Ignore);
    }
    if asked.op_code != OpCode::Query {
        return Err(refuse(query, &asked, ResponseCode::NotImp));
    }
    // A server that echoes a query's answer records would let the client choose the addresses that policies allow.
    let is_plain = header.counts.queries == 1 && header.counts.answers == 0;
    match question {
        Some(question) if is_plain && query.len() <= QUERY_BYTES_MAX => Ok((header, question)),
        _ => Err(refuse(query, &asked, ResponseCode::FormErr)),
    }
}

/// The reaction to a message that no server may get; `None` for an ordinary query with one question.
#[must_use]
pub fn screen(query: &[u8]) -> Option<Reply> {
    question(query).err()
}

/// Answers one query. Without `names` nothing is known yet, and the asker is to try again.
#[must_use]
pub fn answer(names: Option<&Names>, query: &[u8], by_udp: bool) -> Reply {
    answer_with(names, &MoreNames::default(), query, by_udp)
}

/// Like [`answer`], also for the names of VMs and those in the cluster's own domain.
#[must_use]
pub fn answer_with(names: Option<&Names>, more: &MoreNames, query: &[u8], by_udp: bool) -> Reply {
    let (asked, question) = match question(query) {
        Ok((header, question)) => (header.metadata, question),
        Err(reply) => return reply,
    };
    let found = more.find(&question.name);
    let is_ours = found.is_some()
        || labels_below(&question.name, MESH_DOMAIN).is_some()
        || names.is_some_and(|names| names.pointer(&question).is_some());
    if !is_ours {
        return Reply::Forward;
    }
    let Ok(request) = Message::from_vec(query) else {
        return refuse(query, &asked, ResponseCode::FormErr);
    };
    let mut response = blank(&asked);
    if let Some(edns) = &request.edns {
        response.set_edns(own_edns(edns));
        if edns.version() != 0 {
            response.metadata.response_code = ResponseCode::BADVERS;
            return encode(&response, u16::MAX);
        }
    }
    zone::fill(&mut response, names, found, &question);
    response.add_query(question);
    let bytes_max = if by_udp {
        request.max_payload().min(UDP_ANSWER_BYTES_MAX)
    } else {
        u16::MAX
    };
    encode(&response, bytes_max)
}

/// Answers a query for addresses with those that `known` has for the name and the family (true: IPv6). `None` if it has none, or
/// the query is of another kind.
#[must_use]
pub fn answer_known(
    query: &[u8],
    by_udp: bool,
    known: impl FnOnce(&str, bool) -> Vec<IpAddr>,
) -> Option<Vec<u8>> {
    /// So many fit into the 512 bytes that every client takes, also with the longest name.
    const ADDRESSES_MAX: usize = 8;
    let request = Message::from_vec(query).ok()?;
    let [question] = request.queries.as_slice() else {
        return None;
    };
    let kind = question.query_type;
    if question.query_class != DNSClass::IN || !matches!(kind, RecordType::A | RecordType::AAAA) {
        return None;
    }
    let mut found = known(&text_of(&question.name), kind == RecordType::AAAA);
    if by_udp {
        found.truncate(ADDRESSES_MAX);
    }
    let mut response = blank(&request.metadata);
    response.metadata.authoritative = false;
    response.answers = addresses(&question.name, &found, kind);
    response.add_query(question.clone());
    response.edns = request.edns.as_ref().map(own_edns);
    response.to_vec().ok().filter(|_| !found.is_empty())
}

/// The answer to a query that no upstream resolver has answered.
#[must_use]
pub fn failure(query: &[u8]) -> Option<Vec<u8>> {
    refused_as(query, ResponseCode::ServFail)
}

/// The answer to a client that the resolver does not serve. It is no larger than the query, so it amplifies no flood.
#[must_use]
pub fn refused(query: &[u8]) -> Option<Vec<u8>> {
    refused_as(query, ResponseCode::Refused).filter(|answer| answer.len() <= query.len())
}

/// The OPT record of a response. Without one, a client concludes that the server lacks EDNS (RFC 6891).
fn own_edns(asked: &Edns) -> Edns {
    let mut own = Edns::new();
    own.set_max_payload(UDP_ANSWER_BYTES_MAX);
    own.set_dnssec_ok(asked.flags().dnssec_ok);
    own
}

/// Reads the header and the first question, without the records behind them.
fn head(message: &[u8]) -> Option<(Header, Option<Query>)> {
    let mut decoder = BinDecoder::new(message);
    let header = Header::read(&mut decoder).ok()?;
    Some((header, Query::read(&mut decoder).ok()))
}

fn refused_as(query: &[u8], code: ResponseCode) -> Option<Vec<u8>> {
    let (header, question) = head(query).filter(|(header, _)| header.counts.queries == 1)?;
    if header.metadata.message_type != MessageType::Query {
        return None;
    }
    let mut response = refusal(query, &header.metadata, code);
    // Stub resolvers ignore responses without their question.
    response.add_query(question?);
    response.to_vec().ok()
}

/// The name that a query is about, in lower case, without a dot at its end.
#[must_use]
pub fn asked_name(query: &[u8]) -> Option<String> {
    Some(text_of(&head(query)?.1?.name))
}

/// A name as policies compare it.
pub(crate) fn text_of(name: &Name) -> String {
    labels_of(name).join(".")
}

fn labels_of(name: &Name) -> Vec<String> {
    let lower = |label: &[u8]| String::from_utf8_lossy(label).to_ascii_lowercase();
    name.iter().map(lower).collect()
}

/// The addresses in the answer section of a message.
pub fn addresses_in(message: &Message) -> impl Iterator<Item = IpAddr> {
    message.answers.iter().filter_map(|of| of.data.ip_addr())
}

/// The answer to a query that the asker may not send: no such name. After a refusal, programs would not try the next of
/// their search domains.
#[must_use]
pub fn hidden(query: &[u8]) -> Option<Vec<u8>> {
    refused_as(query, ResponseCode::NXDomain)
}

/// True if `response` is one to `query`, whatever its number: the same question.
#[must_use]
pub fn is_response_to(response: &[u8], query: &[u8]) -> bool {
    let read = |bytes: &[u8]| {
        let (header, question) = head(bytes)?;
        let question = match header.counts.queries {
            0 => None,
            _ => Some(question?),
        };
        Some((header.metadata.message_type, question))
    };
    match (read(response), read(query)) {
        // One that could not read the question may leave it out.
        (Some((MessageType::Response, question)), Some((_, asked))) => {
            question.is_none() || question == asked
        }
        _ => false,
    }
}

fn addresses(owner: &Name, found: &[IpAddr], wanted: RecordType) -> Vec<Record> {
    let data = found.iter().map(|address| match address {
        IpAddr::V4(address) => (RecordType::A, RData::A(A(*address))),
        IpAddr::V6(address) => (RecordType::AAAA, RData::AAAA(AAAA(*address))),
    });
    data.filter(|(kind, _)| wanted == RecordType::ANY || wanted == *kind)
        .map(|(_, data)| Record::from_rdata(owner.clone(), TTL_SECONDS, data))
        .collect()
}

/// The labels before `domain`, in lower case; `None` for names of other domains.
fn labels_below(name: &Name, domain: &str) -> Option<Vec<String>> {
    let mut labels = labels_of(name);
    for label in domain.rsplit('.') {
        if labels.pop().as_deref() != Some(label) {
            return None;
        }
    }
    Some(labels)
}

fn blank(asked: &Metadata) -> Message {
    let mut response = Message::response(asked.id, asked.op_code);
    response.metadata = Metadata::response_from_request(asked);
    response.metadata.authoritative = true;
    response.metadata.recursion_available = true;
    response
}

fn refusal(query: &[u8], asked: &Metadata, code: ResponseCode) -> Message {
    let mut response = blank(asked);
    response.metadata.authoritative = false;
    response.metadata.response_code = code;
    let edns = Message::from_vec(query).ok().and_then(|query| query.edns);
    response.edns = edns.as_ref().map(own_edns);
    response
}

fn refuse(query: &[u8], asked: &Metadata, code: ResponseCode) -> Reply {
    encode(&refusal(query, asked, code), u16::MAX)
}

fn encode(response: &Message, bytes_max: u16) -> Reply {
    let mut bytes = Vec::with_capacity(512);
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(bytes_max);
    if response.emit(&mut encoder).is_err() {
        return Reply::Ignore;
    }
    let outcome = match response.metadata.response_code {
        ResponseCode::NoError if response.answers.is_empty() => "nodata",
        ResponseCode::NoError => "found",
        ResponseCode::NXDomain => "nxdomain",
        ResponseCode::ServFail => "unknown_yet",
        _ => "refused",
    };
    Reply::Answer { bytes, outcome }
}

#[cfg(test)]
mod tests;
