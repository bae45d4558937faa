//! Dials a peer's entry point through an HTTP proxy.

use std::sync::Arc;

use clustermesh_client::{Opening, Route, Transport};
use clustermesh_process::proxy::Proxy;

use crate::config::Config;

#[derive(Debug)]
struct Proxied(Proxy);

/// Returns the route through the proxy that the configuration or the environment names.
pub(super) fn route(config: &Config) -> Option<Arc<dyn Route>> {
    Some(Arc::new(Proxied(config.proxy()?)))
}

impl Route for Proxied {
    fn open<'a>(&'a self, host: &'a str, port: u16) -> Opening<'a> {
        Box::pin(async move {
            let stream = self.0.connect(host, port).await?;
            stream.set_nodelay(true)?;
            let stream: Box<dyn Transport> = Box::new(stream);
            Ok(stream)
        })
    }
}
