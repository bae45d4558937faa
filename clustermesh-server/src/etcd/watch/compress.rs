//! Compresses the large messages of a watch for clients that accept zstd, as peers do. The others get what etcd sends.
//!
//! tonic compresses all messages or none, and clears a context of megabytes for each. Most messages only tell a revision.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use http::{HeaderMap, HeaderValue, Response};
use http_body_util::BodyExt as _;
use tonic::body::Body;

const ENCODING: &str = "zstd";
const LEVEL: i32 = 3;
/// A smaller message fits into one packet anyway.
const COMPRESSED_FROM_BYTES: usize = 1 << 10;
/// gRPC's flag of compression, and the message's length.
const HEADER_BYTES: usize = 5;

pub(super) fn is_accepted(request: &HeaderMap) -> bool {
    let lists = request.get_all("grpc-accept-encoding").into_iter();
    let mut names = lists.flat_map(|list| list.to_str().unwrap_or_default().split(','));
    names.any(|name| name.trim() == ENCODING)
}

pub(super) fn large_messages(mut response: Response<Body>) -> Response<Body> {
    let encoding = HeaderValue::from_static(ENCODING);
    response.headers_mut().insert("grpc-encoding", encoding);
    response.map(|body| Body::new(body.map_frame(|frame| frame.map_data(compressed))))
}

/// tonic never splits a message between two chunks.
fn compressed(mut chunk: Bytes) -> Bytes {
    if chunk.len() < COMPRESSED_FROM_BYTES {
        return chunk;
    }
    let mut output = BytesMut::new();
    while let Some(mut length) = chunk.get(1..HEADER_BYTES) {
        let message_bytes = HEADER_BYTES.saturating_add(length.get_u32() as usize);
        let message = chunk.split_to(message_bytes.min(chunk.len()));
        let packed = (message.len() >= COMPRESSED_FROM_BYTES)
            .then(|| zstd::bulk::compress(&message[HEADER_BYTES..], LEVEL).ok());
        let packed = packed.flatten();
        match packed.and_then(|packed| Some((u32::try_from(packed.len()).ok()?, packed))) {
            Some((length, packed)) => {
                output.put_u8(1);
                output.put_u32(length);
                output.put_slice(&packed);
            }
            None => output.put_slice(&message),
        }
    }
    output.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn framed(message: &[u8]) -> Vec<u8> {
        let length = u32::try_from(message.len()).unwrap().to_be_bytes();
        [&[0], &length[..], message].concat()
    }

    #[test]
    fn only_the_large_messages_of_a_chunk_are_compressed() {
        let (small, large) = (framed(b"revision"), [b'x'; 5_000]);
        let chunk = [small.clone(), framed(&large), small.clone()].concat();
        let output = compressed(chunk.into());
        let middle = output.strip_prefix(&small[..]).unwrap();
        let (mut header, packed) = middle.strip_suffix(&small[..]).unwrap().split_at(5);
        assert_eq!(header.get_u8(), 1);
        assert_eq!(header.get_u32() as usize, packed.len());
        assert_eq!(zstd::decode_all(packed).unwrap(), large);
    }

    #[test]
    fn only_a_client_that_names_zstd_accepts_it() {
        for (list, expected) in [("gzip, zstd", true), ("gzip,identity", false)] {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-accept-encoding", HeaderValue::from_static(list));
            assert_eq!(is_accepted(&headers), expected);
        }
    }
}
