//! The calls that make up nearly all load, without the router and the generated service. Those clone and box a call several
//! times, and allocate 8 KiB for each of its two messages.

use std::marker::PhantomData;

use clustermesh_api::etcd::rpc::kv_server::Kv;
use clustermesh_api::etcd::rpc::{
    PutRequest, PutResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};
use futures_util::future::BoxFuture;
use prost::Message;
use tonic::body::Body;
use tonic::codec::{BufferSettings, Codec, CompressionEncoding};
use tonic::server::{Grpc, UnaryService};
use tonic::{Request, Response, Status};
use tonic_prost::{ProstDecoder, ProstEncoder};

use super::KvService;
use crate::etcd::MAX_MESSAGE_BYTES;

/// First size of a message's buffer. glibc serves up to this size from a cache of the thread.
const BUFFER_BYTES: usize = 1 << 10;

/// A method that is answered here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unary {
    Put,
    Range,
    Txn,
}

impl Unary {
    /// `None` leaves the call to the router.
    pub fn of(path: &str) -> Option<Self> {
        match path {
            "/etcdserverpb.KV/Put" => Some(Self::Put),
            "/etcdserverpb.KV/Range" => Some(Self::Range),
            "/etcdserverpb.KV/Txn" => Some(Self::Txn),
            _ => None,
        }
    }

    pub async fn answer(self, kv: &KvService, call: http::Request<Body>) -> http::Response<Body> {
        match self {
            Self::Put => grpc::<PutResponse, PutRequest>().unary(kv, call).await,
            Self::Range => grpc::<RangeResponse, RangeRequest>().unary(kv, call).await,
            Self::Txn => grpc::<TxnResponse, TxnRequest>().unary(kv, call).await,
        }
    }
}

fn grpc<T: Message + 'static, U: Message + Default + 'static>() -> Grpc<SmallBuffers<T, U>> {
    Grpc::new(SmallBuffers(PhantomData))
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(usize::MAX)
        .accept_compressed(CompressionEncoding::Gzip)
}

struct SmallBuffers<T, U>(PhantomData<(T, U)>);

impl<T: Message + 'static, U: Message + Default + 'static> Codec for SmallBuffers<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> ProstEncoder<T> {
        ProstEncoder::new(BufferSettings::new(BUFFER_BYTES, BUFFER_BYTES))
    }

    fn decoder(&mut self) -> ProstDecoder<U> {
        ProstDecoder::new(BufferSettings::new(BUFFER_BYTES, BUFFER_BYTES))
    }
}

impl<'a> UnaryService<PutRequest> for &'a KvService {
    type Response = PutResponse;
    type Future = BoxFuture<'a, Result<Response<PutResponse>, Status>>;

    fn call(&mut self, request: Request<PutRequest>) -> Self::Future {
        KvService::put(*self, request)
    }
}

impl<'a> UnaryService<RangeRequest> for &'a KvService {
    type Response = RangeResponse;
    type Future = BoxFuture<'a, Result<Response<RangeResponse>, Status>>;

    fn call(&mut self, request: Request<RangeRequest>) -> Self::Future {
        KvService::range(*self, request)
    }
}

impl<'a> UnaryService<TxnRequest> for &'a KvService {
    type Response = TxnResponse;
    type Future = BoxFuture<'a, Result<Response<TxnResponse>, Status>>;

    fn call(&mut self, request: Request<TxnRequest>) -> Self::Future {
        KvService::txn(*self, request)
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_api::etcd::rpc::kv_server::SERVICE_NAME;

    use super::*;

    #[test]
    fn only_the_paths_of_the_three_methods_bypass_the_router() {
        let of = |method: &str| Unary::of(&format!("/{SERVICE_NAME}/{method}"));
        let found = ["Put", "Range", "Txn", "RangeStream", "Compact"].map(of);
        let (put, range, txn) = (Unary::Put, Unary::Range, Unary::Txn);
        assert_eq!(found, [Some(put), Some(range), Some(txn), None, None]);
    }
}
