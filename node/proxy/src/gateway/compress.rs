//! Compresses a response while it streams.

use std::io::{self, Write as _};
use std::mem::take;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll};

use bytes::Bytes;
use clustermesh_api::manifest::Compression;
use clustermesh_process::permits::{Permit, Permits};
use clustermesh_proxy_core::compression;
use flate2::write::GzEncoder;
use http::Response;
use http_body_util::BodyExt as _;
use hyper::body::Frame;

use crate::http::Body;
use crate::telemetry::Fault;

/// Limits of the encoders: in all, and of one client. Each has about 300 KiB.
static ENCODERS: LazyLock<Permits<IpAddr>> = LazyLock::new(|| Permits::new(256, 32));

/// `is_accepted` says that the client takes gzip.
pub(super) fn apply(
    settings: &Compression,
    client: IpAddr,
    is_accepted: bool,
    response: &mut Response<Body>,
) {
    if !compression::negotiate(settings, response) || !is_accepted {
        return;
    }
    let Ok(permit) = ENCODERS.take(Some(client)) else {
        return Fault::CompressionLimit.count();
    };
    compression::mark(response);
    let gzip = Gzip {
        body: take(response.body_mut()),
        encoder: GzEncoder::new(
            Vec::new(),
            flate2::Compression::new(settings.level.unwrap_or(1)),
        ),
        is_flushed: true,
        has_ended: false,
        trailers: None,
        _permit: permit,
    };
    *response.body_mut() = gzip.boxed_unsync();
}

struct Gzip {
    body: Body,
    encoder: GzEncoder<Vec<u8>>,
    is_flushed: bool,
    has_ended: bool,
    trailers: Option<Frame<Bytes>>,
    _permit: Permit<IpAddr>,
}

impl hyper::body::Body for Gzip {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let this = self.get_mut();
        while this.encoder.get_ref().is_empty() {
            if this.has_ended {
                return Poll::Ready(this.trailers.take().map(Ok));
            }
            match Pin::new(&mut this.body).poll_frame(context) {
                Poll::Pending if this.is_flushed => return Poll::Pending,
                // An event must not wait for the next one.
                Poll::Pending => {
                    this.encoder.flush()?;
                    this.is_flushed = true;
                }
                Poll::Ready(Some(frame)) => match frame?.into_data() {
                    Ok(data) => {
                        this.encoder.write_all(&data)?;
                        this.is_flushed = false;
                    }
                    Err(trailers) => this.trailers = Some(trailers),
                },
                Poll::Ready(None) => {
                    this.encoder.try_finish()?;
                    this.has_ended = true;
                }
            }
        }
        Poll::Ready(Some(Ok(Frame::data(take(this.encoder.get_mut()).into()))))
    }
}
