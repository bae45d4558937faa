//! The HTTP request or DNS query of a packed flow.

use clustermesh_node_core::kernel::tables::{address, ip};

use super::{Reader, Writer, bit};
use crate::dns::RECORDS_MAX;
use crate::{DnsQuery, HttpRequest, L7, L7Request};

/// Bits of a flow's head.
const HAS_HTTP: u64 = 1 << 5;
const HAS_DNS: u64 = 1 << 6;
const IS_EGRESS: u64 = 1 << 7;
pub(super) const HAS_L7: u64 = HAS_HTTP | HAS_DNS;

/// Its bits in the flow's head.
pub(super) const fn head(l7: &L7) -> u64 {
    let kind = match l7.request {
        L7Request::Http(_) => HAS_HTTP,
        L7Request::Dns(_) => HAS_DNS,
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

    fn list<T>(&mut self, items: &'a [T], write: fn(&mut Self, &'a T)) {
        self.number(items.len() as u64);
        items.iter().for_each(|item| write(self, item));
    }
}

impl Reader<'_> {
    pub(super) fn l7(&mut self, head: u64) -> Option<L7> {
        let request = if head & HAS_HTTP != 0 {
            L7Request::Http(HttpRequest {
                method: self.text()?,
                url: self.text()?,
                protocol: self.text()?,
                status: self.short()?,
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

    fn short(&mut self) -> Option<u16> {
        u16::try_from(self.number()?).ok()
    }

    fn list<T>(&mut self, read: fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let count = self.number().filter(|count| *count <= RECORDS_MAX as u64)?;
        (0..count).map(|_| read(self)).collect()
    }
}
