//! Netlink attributes, as nf_tables reads them.

const HEADER_BYTES: usize = 4;
const NLA_F_NESTED: u16 = 0x8000;
const NFTA_DATA_VALUE: u16 = 1;
/// Type of each item in a list of expressions or set elements.
pub const NFTA_LIST_ELEM: u16 = 1;

/// A sequence of encoded attributes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Attributes(Vec<u8>);

impl Attributes {
    pub const fn new() -> Self {
        Self(Vec::new())
    }

    pub fn bytes(mut self, kind: u16, value: &[u8]) -> Self {
        // Only lists of elements could reach 64 KiB, and the batch splits those.
        let length = u16::try_from(HEADER_BYTES + value.len()).unwrap_or(u16::MAX);
        self.0.extend(length.to_ne_bytes());
        self.0.extend(kind.to_ne_bytes());
        self.0.extend_from_slice(value);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }

    pub fn number(self, kind: u16, value: impl Into<u32>) -> Self {
        self.bytes(kind, &value.into().to_be_bytes())
    }

    pub fn string(self, kind: u16, value: &str) -> Self {
        self.bytes(kind, &[value.as_bytes(), &[0]].concat())
    }

    pub fn nested(self, kind: u16, inner: &Self) -> Self {
        self.bytes(kind | NLA_F_NESTED, &inner.0)
    }

    /// A constant: an operand of an expression, or a key or value of a set element.
    pub fn data(self, kind: u16, value: &[u8]) -> Self {
        self.nested(kind, &Self::new().bytes(NFTA_DATA_VALUE, value))
    }

    pub fn and(mut self, more: &Self) -> Self {
        self.0.extend_from_slice(&more.0);
        self
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}
