//! A port-forward as a stream.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use clustermesh_client::Transport;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use k8s_openapi::api::core::v1::Pod;
use kube::api::Portforwarder;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};

use super::Installation;
use super::kubeconfig::ApiError;
use crate::cluster::{OPERATOR, READER, SERVER};

struct Forward {
    stream: DuplexStream,
    /// The kubelet's reason for the end, such as a port that nobody listens on.
    error: Option<BoxFuture<'static, Option<String>>>,
    forwarder: Portforwarder,
}

impl Installation {
    pub(super) async fn forward(
        &self,
        pod: &str,
        port: u16,
    ) -> Result<Box<dyn Transport>, ApiError> {
        let pods = self.api::<Pod>();
        let opened = async {
            let mut forwarder = pods.portforward(pod, &[port]).await?;
            let stream = forwarder.take_stream(port);
            Ok(Forward {
                stream: stream
                    .ok_or_else(|| kube::Error::Service("the port-forward has no stream".into()))?,
                error: forwarder.take_error(port).map(|error| error.boxed()),
                forwarder,
            })
        };
        let permission = format!("get and create pods/portforward {}/{pod}", self.namespace());
        let purpose = format!("reach {pod} through the kubelet of its node");
        let role = if pod.starts_with(SERVER) {
            OPERATOR
        } else {
            READER
        };
        let opened = self
            .context()
            .call_to(&purpose, &permission, Some(role), opened);
        Ok(Box::new(opened.await.map_err(ApiError::through_kubelet)?))
    }
}

impl Drop for Forward {
    /// Its task would wait for the API server's goodbye, which a dead connection never brings.
    fn drop(&mut self) {
        self.forwarder.abort();
    }
}

impl AsyncRead for Forward {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let room = buffer.remaining();
        let read = Pin::new(&mut self.stream).poll_read(cx, buffer);
        if buffer.remaining() == room
            && let Some(Poll::Ready(said)) = self.error.as_mut().map(|error| error.poll_unpin(cx))
        {
            self.error = None;
            if let Some(reason) = said {
                return Poll::Ready(Err(io::Error::other(reason)));
            }
        }
        ready!(read)?;
        if room > 0 && buffer.remaining() == room {
            let reason = "the port-forward has ended";
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                reason,
            )));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Forward {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
