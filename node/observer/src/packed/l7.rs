//! The request or DNS query of a packed flow.

use clustermesh_node_core::kernel::tables::{address, ip};
use clustermesh_proxy_core::feed::{Details, Routing, word};
use clustermesh_proxy_core::redact::HEADERS_MAX;
use clustermesh_proxy_core::trace::Trace;

use super::{Reader, Writer, bit};
use crate::dns::RECORDS_MAX;
use crate::{DnsQuery, HttpRequest, KafkaRequest, L7, L7Request};

/// Bits of a flow's head.
const HAS_HTTP: u64 = 1 << 5;
const HAS_DNS: u64 = 1 << 6;
const HAS_KAFKA: u64 = HAS_HTTP | HAS_DNS;
const IS_EGRESS: u64 = 1 << 7;
const HAS_SERVER_NAME: u64 = 1 << 10;
const HAS_MTLS: u64 = HAS_SERVER_NAME | HAS_HTTP;
const HAS_DETAILS: u64 = 1 << 13;
pub(super) const HAS_L7: u64 = HAS_HTTP | HAS_DNS | HAS_SERVER_NAME;

/// Bits of the details. The number of headers is above them.
const HAS_TRACE: u64 = 1;
const HAS_ROUTING: u64 = 1 << 1;
const HEADERS_SHIFT: u32 = 2;

/// Its bits in the flow's head.
pub(super) const fn head(l7: &L7) -> u64 {
    let kind = match &l7.request {
        L7Request::Http(http) => HAS_HTTP | bit(!http.details.is_empty(), HAS_DETAILS),
        L7Request::Dns(_) => HAS_DNS,
        L7Request::ServerName(_) => HAS_SERVER_NAME,
        L7Request::Kafka(_) => HAS_KAFKA,
        L7Request::Mtls(_) => HAS_MTLS,
    };
    kind | bit(l7.is_egress, IS_EGRESS)
}

impl<'a> Writer<'a> {
    pub(super) fn l7(&mut self, l7: &'a L7) {
        match &l7.request {
            L7Request::Http(http) => {
                self.text(&http.method);
                self.text(&http.url);
                self.text(&http.protocol);
                self.number(http.status.into());
                if !http.details.is_empty() {
                    self.details(&http.details);
                }
            }
            L7Request::ServerName(text) | L7Request::Mtls(text) => self.text(text),
            L7Request::Kafka(kafka) => {
                self.text(&kafka.api_key);
                self.number(kafka.api_version.cast_unsigned().into());
                self.number(kafka.correlation_id.cast_unsigned().into());
                self.text(&kafka.topic);
            }
            L7Request::Dns(dns) => {
                self.text(&dns.name);
                self.number(dns.asked.into());
                self.number(dns.code.into());
                self.number(dns.ttl_seconds.into());
                self.list(&dns.types, |own, kind| own.number((*kind).into()));
                self.list(&dns.addresses, |own, of| own.bytes.extend(address(*of)));
                self.list(&dns.aliases, |own, alias| own.text(alias));
            }
        }
        self.number(l7.latency_ns);
    }

    /// Leaves out the span, which is exported before the flow is kept.
    fn details(&mut self, details: &'a Details) {
        let headers = &details.headers[..details.headers.len().min(HEADERS_MAX)];
        self.number(
            bit(details.trace.is_some(), HAS_TRACE)
                | bit(details.routing.is_some(), HAS_ROUTING)
                | ((headers.len() as u64) << HEADERS_SHIFT),
        );
        if let Some(trace) = &details.trace {
            self.bytes.extend(trace.id.to_be_bytes());
        }
        if let Some(of) = &details.routing {
            for text in [&of.gateway, &of.listener, &of.route, &of.rule] {
                self.text(text);
            }
        }
        for (name, value) in headers {
            self.text(name);
            self.text(value);
        }
    }

    fn list<T>(&mut self, items: &'a [T], write: fn(&mut Self, &'a T)) {
        self.number(items.len() as u64);
        items.iter().for_each(|item| write(self, item));
    }
}

impl Reader<'_> {
    pub(super) fn l7(&mut self, head: u64) -> Option<L7> {
        let request = if head & HAS_L7 == HAS_MTLS {
            L7Request::Mtls(self.text()?)
        } else if head & HAS_SERVER_NAME != 0 {
            L7Request::ServerName(self.text()?)
        } else if head & HAS_L7 == HAS_KAFKA {
            L7Request::Kafka(KafkaRequest {
                api_key: self.text()?,
                api_version: self.short()?.cast_signed(),
                correlation_id: u32::try_from(self.number()?).ok()?.cast_signed(),
                topic: self.text()?,
            })
        } else if head & HAS_HTTP != 0 {
            L7Request::Http(HttpRequest {
                method: word(&self.text()?),
                url: (*self.text()?).to_owned(),
                protocol: word(&self.text()?),
                status: self.short()?,
                details: match head & HAS_DETAILS {
                    0 => Details::default(),
                    _ => self.details()?,
                },
            })
        } else {
            L7Request::Dns(DnsQuery {
                name: self.text()?,
                asked: self.short()?,
                code: self.short()?,
                ttl_seconds: u32::try_from(self.number()?).ok()?,
                types: self.list(Self::short)?,
                addresses: self.list(|own| Some(ip(&own.bytes()?)))?,
                aliases: self.list(Self::text)?,
            })
        };
        Some(L7 {
            is_egress: head & IS_EGRESS != 0,
            latency_ns: self.number()?,
            request,
        })
    }

    fn details(&mut self) -> Option<Details> {
        let head = self.number()?;
        let count = Some(head >> HEADERS_SHIFT).filter(|count| *count <= HEADERS_MAX as u64)?;
        let mut details = Details::default();
        if head & HAS_TRACE != 0 {
            let id = u128::from_be_bytes(self.bytes()?);
            details.trace = Some(Trace { id, span: None });
        }
        let mut text = || self.text().map(|text| text.to_string());
        if head & HAS_ROUTING != 0 {
            details.routing = Some(Routing {
                gateway: text()?,
                listener: text()?,
                route: text()?,
                rule: text()?,
            });
        }
        for _ in 0..count {
            details.headers.push((text()?, text()?));
        }
        Some(details)
    }

    fn short(&mut self) -> Option<u16> {
        u16::try_from(self.number()?).ok()
    }

    fn list<T>(&mut self, read: fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let count = self.number().filter(|count| *count <= RECORDS_MAX as u64)?;
        (0..count).map(|_| read(self)).collect()
    }
}
