//! Flows in few bytes, for memory and disk.
//!
//! Repeated values are written once and have a number from then on: texts, ends of connections, kinds of packets. Each
//! part can be read by itself. It begins with a checksum, because the machine may stop while a file is written.

mod l7;

use std::collections::BTreeSet;
use std::hash::{Hash, Hasher};
use std::net::IpAddr;
use std::sync::Arc;

use clustermesh_ebpf_abi::{Address, FlowRecord, v4_mapped};

use crate::{End, FastMap, Seen};
use clustermesh_node_core::kernel::tables::ip;
use clustermesh_node_core::records::{ClusterName, PodName, ServiceName};

/// Flows in one part at most.
pub const FLOWS_PACKED_MAX: usize = 1_024;
/// Largest part, bytes: each flow with names of its own, as long as names may be.
pub const PACKED_BYTES_MAX: usize = 4 << 20;

/// Begins every part; the digit is the format's.
const MAGIC: [u8; 4] = *b"CMF1";
const CHECKSUM_BYTES: usize = 4;

/// Why bytes are no flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PackedError {
    /// Another kind of file, or that of a later release.
    #[error("it does not hold flows in a format that this release knows")]
    Format,
    /// It was not written whole, or has changed since.
    #[error("it is damaged")]
    Damaged,
}

/// Flows that follow each other.
#[derive(Debug)]
pub struct Packed {
    first: u64,
    flows: usize,
    oldest_unix_ns: u64,
    newest_unix_ns: u64,
    namespaces: BTreeSet<(ClusterName, Box<str>)>,
    bytes: Box<[u8]>,
}

impl Packed {
    /// Packs flows. The first one has this number.
    #[must_use]
    pub fn new(first: u64, flows: &[Seen]) -> Self {
        let mut writer = Writer::default();
        writer.number(first);
        writer.number(flows.len() as u64);
        let mut before_unix_ns = 0;
        for seen in flows {
            writer.flow(seen, before_unix_ns);
            before_unix_ns = seen.time_unix_ns;
        }
        let checksum = crc32c::crc32c(&writer.bytes);
        let bytes = [&MAGIC, &checksum.to_le_bytes()[..], &writer.bytes].concat();
        Self::with_bytes(first, flows, bytes)
    }

    /// Reads what [`Self::bytes`] gave.
    ///
    /// # Errors
    /// These are other bytes.
    pub fn read(bytes: Vec<u8>) -> Result<Self, PackedError> {
        let (first, flows) = unpack(&bytes)?;
        Ok(Self::with_bytes(first, &flows, bytes))
    }

    fn with_bytes(first: u64, flows: &[Seen], bytes: Vec<u8>) -> Self {
        let times = || flows.iter().map(|seen| seen.time_unix_ns);
        Self {
            first,
            flows: flows.len(),
            oldest_unix_ns: times().min().unwrap_or(0),
            newest_unix_ns: times().max().unwrap_or(0),
            namespaces: namespaces(flows),
            bytes: bytes.into(),
        }
    }

    /// Number of the first flow.
    #[must_use]
    pub fn first(&self) -> u64 {
        self.first
    }

    /// Number of the flow behind the last one.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.first.saturating_add(self.flows as u64)
    }

    /// How many flows it has.
    #[must_use]
    pub fn flows(&self) -> usize {
        self.flows
    }

    /// For disk.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(super) fn oldest_unix_ns(&self) -> u64 {
        self.oldest_unix_ns
    }

    pub(super) fn newest_unix_ns(&self) -> u64 {
        self.newest_unix_ns
    }

    pub(super) fn namespaces(&self) -> &BTreeSet<(ClusterName, Box<str>)> {
        &self.namespaces
    }

    /// The flows.
    #[must_use]
    pub fn unpack(&self) -> Vec<Seen> {
        // They were read when the part was made.
        unpack(&self.bytes).map_or_else(|_| Vec::new(), |(_, flows)| flows)
    }
}

/// Clusters and namespaces of the pods in these flows.
pub(super) fn namespaces(flows: &[Seen]) -> BTreeSet<(ClusterName, Box<str>)> {
    let ends = flows
        .iter()
        .flat_map(|seen| [&seen.source, &seen.destination]);
    let mut pods = FastMap::default();
    for pod in ends.filter_map(|end| end.pod.as_ref()) {
        pods.insert(Arc::as_ptr(pod), pod);
    }
    let pods = pods.into_values();
    let pods: BTreeSet<_> = pods.map(|pod| (&pod.cluster, &*pod.namespace)).collect();
    let owned = |(cluster, namespace): (&ClusterName, &str)| {
        (ClusterName::clone(cluster), Box::from(namespace))
    };
    pods.into_iter().map(owned).collect()
}

fn unpack(bytes: &[u8]) -> Result<(u64, Vec<Seen>), PackedError> {
    let rest = bytes.strip_prefix(&MAGIC).ok_or(PackedError::Format)?;
    let (checksum, rest) = rest
        .split_first_chunk::<CHECKSUM_BYTES>()
        .ok_or(PackedError::Damaged)?;
    if crc32c::crc32c(rest) != u32::from_le_bytes(*checksum) {
        return Err(PackedError::Damaged);
    }
    let mut reader = Reader {
        rest,
        ..Reader::default()
    };
    reader.all().ok_or(PackedError::Damaged)
}

/// Properties that packets of the same kind share: path or drop reason; then flags or type, protocol, hook, verdict and
/// policy direction.
type Kind = (u16, [u8; 5]);

/// An address with what is known of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Endpoint<'a> {
    address: Address,
    identity: u32,
    /// Two clones of an `Arc` are equal without a look at the names.
    pod: Option<&'a Arc<PodName>>,
    outside: Option<&'a str>,
}

/// An address seldom changes its names within one part.
impl Hash for Endpoint<'_> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u128(u128::from_ne_bytes(self.address));
        state.write_u32(self.identity);
    }
}

const HAS_POD: u64 = 1;
const HAS_OUTSIDE: u64 = 1 << 1;
const IS_V4: u64 = 1 << 2;

/// Lowest bits of a flow: whether it is a reply.
const REPLY_BITS: u64 = 0b11;
const HAS_LOSS: u64 = 1 << 2;
const HAS_SOURCE_SERVICE: u64 = 1 << 3;
const HAS_DESTINATION_SERVICE: u64 = 1 << 4;

/// Numbers of values, in the order in which they came.
type Numbers<T> = FastMap<T, u64>;

#[derive(Default)]
struct Writer<'a> {
    bytes: Vec<u8>,
    texts: Numbers<&'a str>,
    ends: Numbers<Endpoint<'a>>,
    services: Numbers<&'a Arc<ServiceName>>,
    kinds: Numbers<Kind>,
}

impl<'a> Writer<'a> {
    /// Seven bits a byte, the lowest first.
    fn number(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.bytes.push(value.to_le_bytes()[0] | 0x80);
            value >>= 7;
        }
        self.bytes.push(value.to_le_bytes()[0]);
    }

    /// Writes the number of a value in one of the tables. True if the value is new, so that it must follow.
    fn is_new<T: Eq + Hash>(&mut self, table: fn(&mut Self) -> &mut Numbers<T>, value: T) -> bool {
        let next = table(self).len() as u64;
        let number = *table(self).entry(value).or_insert(next);
        self.number(number);
        number == next
    }

    fn text(&mut self, text: &'a str) {
        if self.is_new(|own| &mut own.texts, text) {
            self.number(text.len() as u64);
            self.bytes.extend_from_slice(text.as_bytes());
        }
    }

    fn end(&mut self, end: Endpoint<'a>) {
        if !self.is_new(|own| &mut own.ends, end) {
            return;
        }
        let address = ip(&end.address);
        self.number(
            bit(end.pod.is_some(), HAS_POD)
                | bit(end.outside.is_some(), HAS_OUTSIDE)
                | bit(address.is_ipv4(), IS_V4),
        );
        match address {
            IpAddr::V4(v4) => self.bytes.extend_from_slice(&v4.octets()),
            IpAddr::V6(_) => self.bytes.extend_from_slice(&end.address),
        }
        self.number(end.identity.into());
        if let Some(pod) = end.pod {
            self.text(&pod.cluster);
            self.text(&pod.namespace);
            self.text(&pod.name);
        }
        if let Some(outside) = end.outside {
            self.text(outside);
        }
    }

    fn service(&mut self, service: &'a Arc<ServiceName>) {
        if self.is_new(|own| &mut own.services, service) {
            self.text(&service.namespace);
            self.text(&service.name);
        }
    }

    fn kind(&mut self, record: &FlowRecord) {
        let bytes = [
            record.flags_or_type,
            record.protocol,
            record.hook,
            record.verdict,
            record.policy_direction,
        ];
        if self.is_new(|own| &mut own.kinds, (record.path_or_reason, bytes)) {
            self.number(record.path_or_reason.into());
            self.bytes.extend_from_slice(&bytes);
        }
    }

    fn flow(&mut self, seen: &'a Seen, before_unix_ns: u64) {
        let record = &seen.record;
        self.number(
            seen.is_reply.map_or(0, |is_reply| 1 + u64::from(is_reply))
                | bit(seen.lost_before > 0, HAS_LOSS)
                | seen.l7.as_deref().map_or(0, l7::head)
                | bit(seen.source.service.is_some(), HAS_SOURCE_SERVICE)
                | bit(seen.destination.service.is_some(), HAS_DESTINATION_SERVICE),
        );
        self.number(folded(seen.time_unix_ns.wrapping_sub(before_unix_ns)));
        self.end(endpoint(
            &seen.source,
            record.source,
            record.source_identity,
        ));
        self.end(endpoint(
            &seen.destination,
            record.destination,
            record.destination_identity,
        ));
        self.kind(record);
        self.number(u16::from_be_bytes(record.source_port_be).into());
        self.number(u16::from_be_bytes(record.destination_port_be).into());
        self.number(record.length_bytes.into());
        if seen.lost_before > 0 {
            self.number(seen.lost_before);
        }
        let services = [&seen.source.service, &seen.destination.service];
        for service in services.into_iter().flatten() {
            self.service(service);
        }
        if let Some(l7) = &seen.l7 {
            self.l7(l7);
        }
    }
}

const fn bit(is_set: bool, bit: u64) -> u64 {
    if is_set { bit } else { 0 }
}

fn endpoint(end: &End, address: Address, identity: u32) -> Endpoint<'_> {
    Endpoint {
        address,
        identity,
        pod: end.pod.as_ref(),
        outside: end.outside.as_deref(),
    }
}

/// Small for small differences of either sign: the sign becomes the lowest bit.
const fn folded(difference: u64) -> u64 {
    let is_negative = difference >> 63;
    (difference << 1) ^ is_negative.wrapping_neg()
}

const fn unfolded(folded: u64) -> u64 {
    (folded >> 1) ^ (folded & 1).wrapping_neg()
}

/// Reads the bytes of a [`Writer`], and keeps the values that have a number.
#[derive(Default)]
struct Reader<'a> {
    rest: &'a [u8],
    texts: Vec<Arc<str>>,
    ends: Vec<(Address, u32, End)>,
    services: Vec<Arc<ServiceName>>,
    kinds: Vec<Kind>,
}

impl Reader<'_> {
    fn all(&mut self) -> Option<(u64, Vec<Seen>)> {
        let first = self.number()?;
        let count = usize::try_from(self.number()?).ok()?;
        if count > FLOWS_PACKED_MAX {
            return None;
        }
        let mut flows = Vec::with_capacity(count);
        let mut before_unix_ns = 0;
        for _ in 0..count {
            let seen = self.flow(before_unix_ns)?;
            before_unix_ns = seen.time_unix_ns;
            flows.push(seen);
        }
        self.rest.is_empty().then_some((first, flows))
    }

    fn bytes<const COUNT: usize>(&mut self) -> Option<[u8; COUNT]> {
        let (bytes, rest) = self.rest.split_first_chunk::<COUNT>()?;
        self.rest = rest;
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

    /// Reads the number of a value in one of the tables. After the next free number, `read` takes the new value.
    fn numbered<T: Clone>(
        &mut self,
        table: fn(&mut Self) -> &mut Vec<T>,
        read: fn(&mut Self) -> Option<T>,
    ) -> Option<T> {
        let number = usize::try_from(self.number()?).ok()?;
        if number == table(self).len() {
            let value = read(self)?;
            table(self).push(value);
        }
        table(self).get(number).cloned()
    }

    fn text(&mut self) -> Option<Arc<str>> {
        self.numbered(|own| &mut own.texts, Self::new_text)
    }

    fn new_text(&mut self) -> Option<Arc<str>> {
        let length = usize::try_from(self.number()?).ok()?;
        let text = self.rest.split_off(..length)?;
        Some(std::str::from_utf8(text).ok()?.into())
    }

    fn new_end(&mut self) -> Option<(Address, u32, End)> {
        let head = self.number()?;
        let address = if head & IS_V4 != 0 {
            v4_mapped(self.bytes()?)
        } else {
            self.bytes()?
        };
        let identity = u32::try_from(self.number()?).ok()?;
        let mut end = End::default();
        if head & HAS_POD != 0 {
            end.pod = Some(Arc::new(PodName {
                cluster: self.text()?,
                namespace: (&*self.text()?).into(),
                name: (&*self.text()?).into(),
            }));
        }
        if head & HAS_OUTSIDE != 0 {
            end.outside = Some(self.text()?);
        }
        Some((address, identity, end))
    }

    fn new_service(&mut self) -> Option<Arc<ServiceName>> {
        Some(Arc::new(ServiceName {
            namespace: (&*self.text()?).into(),
            name: (&*self.text()?).into(),
        }))
    }

    fn new_kind(&mut self) -> Option<Kind> {
        Some((u16::try_from(self.number()?).ok()?, self.bytes()?))
    }

    fn flow(&mut self, before_unix_ns: u64) -> Option<Seen> {
        let head = self.number()?;
        let time_unix_ns = before_unix_ns.wrapping_add(unfolded(self.number()?));
        let mut end = || self.numbered(|own| &mut own.ends, Self::new_end);
        let (source, source_identity, mut source_end) = end()?;
        let (destination, destination_identity, mut destination_end) = end()?;
        let (path_or_reason, kind) = self.numbered(|own| &mut own.kinds, Self::new_kind)?;
        let [flags_or_type, protocol, hook, verdict, policy_direction] = kind;
        let source_port = u16::try_from(self.number()?).ok()?;
        let destination_port = u16::try_from(self.number()?).ok()?;
        let length_bytes = u32::try_from(self.number()?).ok()?;
        let lost_before = match head & HAS_LOSS {
            0 => 0,
            _ => self.number()?,
        };
        for (end, bit) in [
            (&mut source_end, HAS_SOURCE_SERVICE),
            (&mut destination_end, HAS_DESTINATION_SERVICE),
        ] {
            if head & bit != 0 {
                end.service = Some(self.numbered(|own| &mut own.services, Self::new_service)?);
            }
        }
        let l7 = match head & l7::HAS_L7 {
            0 => None,
            _ => Some(Arc::new(self.l7(head)?)),
        };
        Some(Seen {
            l7,
            time_unix_ns,
            lost_before,
            record: FlowRecord {
                time_ns: 0,
                source,
                destination,
                source_identity,
                path_or_reason,
                flags_or_type,
                lost_before: 0,
                length_bytes,
                source_port_be: source_port.to_be_bytes(),
                destination_port_be: destination_port.to_be_bytes(),
                protocol,
                hook,
                verdict,
                policy_direction,
                destination_identity,
            },
            source: source_end,
            destination: destination_end,
            is_reply: match head & REPLY_BITS {
                0 => None,
                1 => Some(false),
                _ => Some(true),
            },
        })
    }
}

#[cfg(test)]
mod tests;
