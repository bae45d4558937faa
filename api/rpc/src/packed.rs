//! Compressed records in a listing of the agents' stream.

use std::io::{self, Read as _};

use bytes::Bytes;
use prost::Message as _;

use crate::v1::Listing;
use clustermesh_api::etcd::mvcc::KeyValue;
use clustermesh_api::limits::MAX_GRPC_CLIENT_RECV_BYTES;

const ZSTD_LEVEL: i32 = 1;

impl Listing {
    /// Returns an item of `packed` with these records.
    ///
    /// # Errors
    /// zstd has no memory.
    pub fn pack(kvs: Vec<KeyValue>) -> io::Result<Bytes> {
        let part = Self {
            kvs,
            ..Self::default()
        };
        let frame = zstd::bulk::compress(&part.encode_to_vec(), ZSTD_LEVEL)?;
        // The vector has the capacity of the input.
        Ok(Bytes::copy_from_slice(&frame))
    }

    /// Moves the packed records to `kvs`.
    ///
    /// # Errors
    /// A frame is damaged, or all together exceed the size of a message.
    pub fn unpack(&mut self) -> io::Result<()> {
        if self.packed.is_empty() {
            return Ok(());
        }
        // Frames and protobuf messages can both be concatenated.
        let (frames, mut plain) = (std::mem::take(&mut self.packed).concat(), Vec::new());
        zstd::stream::read::Decoder::with_buffer(&frames[..])?
            .take(MAX_GRPC_CLIENT_RECV_BYTES as u64 + 1)
            .read_to_end(&mut plain)?;
        if plain.len() > MAX_GRPC_CLIENT_RECV_BYTES {
            return Err(io::Error::other("the packed records are too large"));
        }
        let part = Self::decode(Bytes::from(plain)).map_err(io::Error::other)?;
        self.kvs.extend(part.kvs);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_unpacked_unless_damaged_or_too_large() {
        let kv = KeyValue {
            value: vec![7; 1 << 20].into(),
            ..KeyValue::default()
        };
        let frame = Listing::pack(vec![kv.clone()]).unwrap();
        let unpacked = |packed| {
            let mut listing = Listing {
                packed,
                ..Listing::default()
            };
            listing.unpack().map(|()| listing.kvs).ok()
        };
        assert!(unpacked(vec![frame.clone(); 2]) == Some(vec![kv; 2]));
        assert!(unpacked(vec![frame.slice(..frame.len() - 1)]).is_none());
        assert!(unpacked(vec![frame; 64]).is_none());
    }
}
