//! The relay as a gRPC service. The generated one keeps 16 KiB of buffers for each stream, and most streams are idle.

use std::task::{Context, Poll};

use clustermesh_client::relay::MESSAGE_BYTES_MAX;
use clustermesh_rpc::v1::RelayMessage;
use clustermesh_rpc::v1::relay_server::SERVICE_NAME;
use futures_util::future::BoxFuture;
use prost::Message as _;
use tonic::body::Body;
use tonic::codec::{BufferSettings, Codec, EncodeBuf, Encoder};
use tonic::server::{Grpc, NamedService, StreamingService};
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstDecoder;

use super::{RelayService, Responses};

pub(crate) const OPEN_PATH: &str = "/clustermesh.v1.Relay/Open";
/// Enough for heartbeats. A batch gets a buffer of its own size.
const BUFFER_BYTES: usize = 128;
/// Waiting messages are joined up to this size.
const YIELD_BYTES: usize = 32 << 10;

struct RelayCodec;

impl Codec for RelayCodec {
    type Encode = RelayMessage;
    type Decode = RelayMessage;
    type Encoder = Self;
    type Decoder = ProstDecoder<RelayMessage>;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(self.buffer_settings())
    }
}

impl Encoder for RelayCodec {
    type Item = RelayMessage;
    type Error = Status;

    fn encode(&mut self, message: RelayMessage, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(message.encoded_len());
        let encoded = message.encode(buffer);
        encoded.map_err(|error| Status::internal(error.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, YIELD_BYTES)
    }
}

impl NamedService for RelayService {
    const NAME: &'static str = SERVICE_NAME;
}

impl tower::Service<http::Request<Body>> for RelayService {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Self::Response, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        if request.uri().path() != OPEN_PATH {
            let refused = Status::unimplemented("").into_http();
            return Box::pin(std::future::ready(Ok(refused)));
        }
        let service = self.clone();
        let mut grpc = Grpc::new(RelayCodec).max_decoding_message_size(MESSAGE_BYTES_MAX);
        Box::pin(async move { Ok(grpc.streaming(service, request).await) })
    }
}

impl StreamingService<RelayMessage> for RelayService {
    type Response = RelayMessage;
    type ResponseStream = Responses;
    type Future = BoxFuture<'static, Result<Response<Responses>, Status>>;

    fn call(&mut self, request: Request<Streaming<RelayMessage>>) -> Self::Future {
        Box::pin(std::future::ready(self.open(request)))
    }
}
