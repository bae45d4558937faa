//! Many requests in one event. JSON for each of them would cost proxy and agent microseconds.
//!
//! The format is fixed. Another field needs another format, because agent and proxy are upgraded one after the other.

use std::net::{IpAddr, SocketAddr};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use super::{Details, Event, Exchange, Routing, word};
use crate::trace::{Span, Trace};

/// Enough for most requests.
const EXCHANGE_BYTES: usize = 128;

/// Requests in the order of their responses: their fields one after the other, in Base64.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch(String);

/// The rest of a batch cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a batch of requests is damaged")]
pub struct DamagedBatch;

impl Batch {
    /// Replaces each run of [`Event::Request`] by one [`Event::Requests`].
    pub fn pack(events: &mut Vec<Event>) {
        let mut writer = Writer(Vec::with_capacity(events.len() * EXCHANGE_BYTES));
        let mut packed = Vec::new();
        for event in events.drain(..) {
            match event {
                Event::Request(exchange) => writer.exchange(&exchange),
                other => packed.extend(writer.take().into_iter().chain([other])),
            }
        }
        events.extend(packed.into_iter().chain(writer.take()));
    }

    /// Calls `take` with each request.
    ///
    /// # Errors
    /// The text is not from [`Self::pack`].
    pub fn unpack(&self, take: &mut dyn FnMut(Exchange)) -> Result<(), DamagedBatch> {
        let bytes = STANDARD.decode(&self.0).map_err(|_| DamagedBatch)?;
        let mut reader = Reader(&bytes);
        while !reader.0.is_empty() {
            take(reader.exchange().ok_or(DamagedBatch)?);
        }
        Ok(())
    }
}

struct Writer(Vec<u8>);

impl Writer {
    fn take(&mut self) -> Option<Event> {
        let text = (!self.0.is_empty()).then(|| STANDARD.encode(&self.0))?;
        self.0.clear();
        Some(Event::Requests(Batch(text)))
    }

    /// Seven bits a byte, the lowest first.
    fn number(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.0.push(value.to_le_bytes()[0] | 0x80);
            value >>= 7;
        }
        self.0.push(value.to_le_bytes()[0]);
    }

    /// The first one is the lowest bit.
    fn flags<const COUNT: usize>(&mut self, flags: [bool; COUNT]) {
        let add = |bits: u8, flag: &bool| (bits << 1) | u8::from(*flag);
        self.0.push(flags.iter().rfold(0, add));
    }

    fn text(&mut self, text: &str) {
        self.number(text.len() as u64);
        self.0.extend_from_slice(text.as_bytes());
    }

    fn address(&mut self, address: &SocketAddr) {
        self.flags([address.is_ipv6()]);
        match address.ip() {
            IpAddr::V4(ip) => self.0.extend_from_slice(&ip.octets()),
            IpAddr::V6(ip) => self.0.extend_from_slice(&ip.octets()),
        }
        self.0.extend_from_slice(&address.port().to_le_bytes());
    }

    fn exchange(&mut self, of: &Exchange) {
        self.flags([of.denied, of.audited, of.is_egress]);
        self.0.extend_from_slice(&of.time_ns.to_le_bytes());
        self.number(of.latency_ns);
        self.address(&of.source);
        self.0.extend_from_slice(&of.source_identity.to_le_bytes());
        self.address(&of.destination);
        self.text(&of.method);
        self.text(&of.url);
        self.text(&of.protocol);
        self.0.extend_from_slice(&of.status.to_le_bytes());
        self.details(&of.details);
    }

    fn details(&mut self, details: &Details) {
        self.flags([details.trace.is_some(), details.routing.is_some()]);
        if let Some(trace) = &details.trace {
            self.trace(trace);
        }
        if let Some(of) = &details.routing {
            for text in [&of.gateway, &of.listener, &of.route, &of.rule] {
                self.text(text);
            }
        }
        self.number(details.headers.len() as u64);
        for (name, value) in &details.headers {
            self.text(name);
            self.text(value);
        }
    }

    fn trace(&mut self, trace: &Trace) {
        let parent = trace.span.as_ref().and_then(|span| span.parent);
        self.flags([trace.span.is_some(), parent.is_some()]);
        self.0.extend_from_slice(&trace.id.to_le_bytes());
        if let Some(parent) = parent {
            self.number(parent);
        }
        if let Some(span) = &trace.span {
            self.number(span.id);
            self.text(&span.state);
        }
    }
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn bytes<const COUNT: usize>(&mut self) -> Option<[u8; COUNT]> {
        let (bytes, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*bytes)
    }

    fn number(&mut self) -> Option<u64> {
        let mut value = 0;
        for shift in (0..u64::BITS).step_by(7) {
            let [byte] = self.bytes()?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Some(value);
            }
        }
        None
    }

    fn flags<const COUNT: usize>(&mut self) -> Option<[bool; COUNT]> {
        let [bits] = self.bytes()?;
        Some(std::array::from_fn(|place| bits & (1 << place) != 0))
    }

    fn text(&mut self) -> Option<&'a str> {
        let length = usize::try_from(self.number()?).ok()?;
        std::str::from_utf8(self.0.split_off(..length)?).ok()
    }

    fn string(&mut self) -> Option<String> {
        self.text().map(str::to_owned)
    }

    fn address(&mut self) -> Option<SocketAddr> {
        let ip = match self.flags()? {
            [false] => IpAddr::from(self.bytes::<4>()?),
            [true] => IpAddr::from(self.bytes::<16>()?),
        };
        Some(SocketAddr::new(ip, u16::from_le_bytes(self.bytes()?)))
    }

    fn exchange(&mut self) -> Option<Exchange> {
        let [denied, audited, is_egress] = self.flags()?;
        Some(Exchange {
            time_ns: u64::from_le_bytes(self.bytes()?),
            latency_ns: self.number()?,
            source: self.address()?,
            source_identity: u32::from_le_bytes(self.bytes()?),
            destination: self.address()?,
            method: word(self.text()?),
            url: self.string()?,
            protocol: word(self.text()?),
            status: u16::from_le_bytes(self.bytes()?),
            denied,
            audited,
            is_egress,
            details: self.details()?,
        })
    }

    fn details(&mut self) -> Option<Details> {
        let [has_trace, has_routing] = self.flags()?;
        let mut details = Details::default();
        if has_trace {
            details.trace = Some(self.trace()?);
        }
        if has_routing {
            details.routing = Some(Routing {
                gateway: self.string()?,
                listener: self.string()?,
                route: self.string()?,
                rule: self.string()?,
            });
        }
        for _ in 0..self.number()? {
            details.headers.push((self.string()?, self.string()?));
        }
        Some(details)
    }

    fn trace(&mut self) -> Option<Trace> {
        let [has_span, has_parent] = self.flags()?;
        let id = u128::from_le_bytes(self.bytes()?);
        let parent = match has_parent {
            true => Some(self.number()?),
            false => None,
        };
        let span = match has_span {
            true => Some(Span {
                id: self.number()?,
                parent,
                state: self.string()?,
            }),
            false => None,
        };
        Some(Trace { id, span })
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::option;
    use proptest::prelude::*;

    use super::*;

    const TEXT: &str = "GET|HTTP/2|.{0,8}|.{130}";

    fn address() -> impl Strategy<Value = SocketAddr> {
        any::<(IpAddr, u16)>().prop_map(SocketAddr::from)
    }

    prop_compose! {
        fn details()(
            trace in option::of(any::<(u128, Option<(u64, Option<u64>, String)>)>()),
            headers in vec((TEXT, TEXT), 0..3),
            routing in option::of([TEXT; 4]),
        ) -> Details {
            let span = |(id, parent, state)| Span { id, parent, state };
            Details {
                trace: trace.map(|(id, own)| Trace { id, span: own.map(span) }),
                headers,
                routing: routing.map(|[gateway, listener, route, rule]| Routing { gateway, listener, route, rule }),
            }
        }
    }

    prop_compose! {
        fn request()(
            (time_ns, latency_ns, source_identity, status) in any::<(u64, u64, u32, u16)>(),
            (source, destination) in (address(), address()),
            (method, url, protocol) in (TEXT, TEXT, TEXT),
            (denied, audited, is_egress) in any::<(bool, bool, bool)>(),
            details in details(),
        ) -> Event {
            Event::Request(Box::new(Exchange {
                time_ns, latency_ns, source, source_identity, destination, url, status, denied, audited, is_egress, details,
                method: method.into(),
                protocol: protocol.into(),
            }))
        }
    }

    fn unpacked(events: Vec<Event>) -> Result<Vec<Event>, DamagedBatch> {
        let mut all = Vec::new();
        for event in events {
            match event {
                Event::Requests(batch) => {
                    batch.unpack(&mut |of| all.push(Event::Request(Box::new(of))))?;
                }
                other => all.push(other),
            }
        }
        Ok(all)
    }

    proptest! {
        #[test]
        fn events_keep_their_fields_and_their_order(
            events in vec(prop_oneof![3 => request(), 1 => Just(Event::GatewayWarnings(Vec::new()))], 0..8),
        ) {
            let mut packed = events.clone();
            Batch::pack(&mut packed);
            let is_run = |a: &Event, b: &Event| matches!((a, b), (Event::Request(_), Event::Request(_)));
            prop_assert_eq!(packed.len(), events.chunk_by(is_run).count());
            let sent = serde_json::to_string(&packed).unwrap();
            prop_assert_eq!(unpacked(serde_json::from_str(&sent).unwrap()), Ok(events));
        }

        #[test]
        fn a_request_that_is_cut_is_refused(event in request(), cut in any::<prop::sample::Index>()) {
            let mut writer = Writer(Vec::new());
            if let Event::Request(exchange) = &event {
                writer.exchange(exchange);
            }
            writer.0.truncate(1 + cut.index(writer.0.len() - 1));
            prop_assert_eq!(unpacked(Vec::from_iter(writer.take())), Err(DamagedBatch));
        }
    }

    /// Proxies and agents of different releases must agree on it.
    #[test]
    fn the_format_stays() {
        let plain = r#"{"Request": {"time_ns": 1, "latency_ns": 300, "source": "10.1.0.4:40000", "source_identity": 7,
            "destination": "[fd00::5]:80", "method": "GET", "url": "http://a/", "protocol": "HTTP/2", "status": 403,
            "denied": true, "details": {"trace": {"id": 2, "span": {"id": 3, "parent": 4, "state": "s"}},
            "headers": [["n", "v"]], "routing": {"gateway": "g", "listener": "l", "route": "r", "rule": "0"}}}}"#;
        let mut events = vec![serde_json::from_str(plain).unwrap()];
        Batch::pack(&mut events);
        let text = "AQEAAAAAAAAArAIACgEABECcBwAAAAH9AAAAAAAAAAAAAAAAAAAFUAADR0VUCWh0dHA6Ly\
            9hLwZIVFRQLzKTAQMDAgAAAAAAAAAAAAAAAAAAAAQDAXMBZwFsAXIBMAEBbgF2";
        let sent = serde_json::to_value(&events).unwrap();
        assert_eq!(sent, serde_json::json!([{"Requests": text}]));
    }
}
