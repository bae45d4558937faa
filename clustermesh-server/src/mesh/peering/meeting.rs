//! Two clusters that both only dial out meet at a common peer. Each offers reverse tunnels there, and takes those of the other.
//!
//! Their mutual TLS runs inside, so the meeting point reads neither records nor the names of nodes.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Instant;

use clustermesh_client::tunnel::MESSAGE_BYTES_MAX;
use clustermesh_client::{Client, ClientConfig, Opening, Route, Transport};
use clustermesh_process::Tasks;
use clustermesh_relay_core::rate::Bucket;
use parking_lot::Mutex;
use tokio::io::{
    AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, ReadHalf, WriteHalf, duplex, split,
};

use super::addresses::AddressBook;
use super::reverse::take_from;

/// The route to `peer` through the meeting point `via`.
#[derive(Debug)]
pub(super) struct Via {
    pub peer: String,
    pub via: String,
    /// `None` if this cluster cannot dial it.
    pub client: Option<ClientConfig>,
    pub addresses: AddressBook,
    pub proxy: Option<Arc<dyn Route>>,
    pub tasks: Tasks,
}

impl Route for Via {
    fn open<'a>(&'a self, _: &'a str, _: u16) -> Opening<'a> {
        Box::pin(async move {
            let fault =
                |text: &str| io::Error::other(format!("meeting point {}: {text}", self.via));
            let mut config = self.client.clone().ok_or_else(|| {
                fault("it is no peer with `relay` and endpoints; connect to its entry point")
            })?;
            self.addresses.refresh(&self.via, &mut config);
            let first = rand::random_range(0..config.endpoints.len());
            config.endpoints.rotate_left(first);
            let client = Client::connect_through(&config, self.proxy.clone()).await;
            let client = client.map_err(|error| fault(&error.to_string()))?;
            let taken = take_from(client, self.peer.clone(), &self.tasks).await;
            let stream: Box<dyn Transport> = Box::new(taken.map_err(|of| fault(of.message()))?);
            Ok(stream)
        })
    }
}

/// The rate of all tunnels that one peer offers to others.
#[derive(Debug)]
pub(super) struct Pace {
    mbits: u32,
    begun: Instant,
    buckets: [Mutex<Bucket>; 2],
}

impl Pace {
    pub fn new(mbits: u32) -> Arc<Self> {
        Arc::new(Self {
            mbits,
            begun: Instant::now(),
            buckets: Default::default(),
        })
    }

    /// Returns the same stream, slowed down to the rate.
    pub fn limit(self: Arc<Self>, stream: DuplexStream, tasks: &Tasks) -> DuplexStream {
        let (near, far) = duplex(MESSAGE_BYTES_MAX);
        let (one, other) = (split(stream), split(far));
        tasks.spawn_finite("tunnel-rate", async move {
            let [forth, back] = &self.buckets;
            tokio::select! {
                _ = self.copy(forth, one.0, other.1) => {}
                _ = self.copy(back, other.0, one.1) => {}
            }
        });
        near
    }

    async fn copy(
        &self,
        bucket: &Mutex<Bucket>,
        mut from: ReadHalf<DuplexStream>,
        mut to: WriteHalf<DuplexStream>,
    ) -> io::Result<Infallible> {
        let take = |bytes| bucket.lock().take(bytes, self.mbits, self.begun.elapsed());
        let mut buffer = Vec::with_capacity(MESSAGE_BYTES_MAX);
        while from.read_buf(&mut buffer).await? > 0 {
            while let Err(pause) = take(buffer.len()) {
                tokio::time::sleep(pause).await;
            }
            to.write_all(&buffer).await?;
            buffer.clear();
        }
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}
