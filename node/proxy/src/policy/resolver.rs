//! Connects for the node's resolver, from the address of the pod that has asked. The eBPF programs then apply that pod's mTLS.
//!
//! The resolver sends one line, `POD SERVER`, and the rest is relayed. Only root can enter the socket's directory.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use clustermesh_ebpf_abi::PROXY_EGRESS_MARK_BIT;
use clustermesh_process::Listener;
use clustermesh_proxy_core::policy::Connection;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader, copy_bidirectional};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;
use tracing::debug;

use crate::http::{Upstream, dial};
use crate::namespace::Namespace;

const CONNECTIONS_MAX: usize = 1_024;
const LINE_BYTES_MAX: u64 = 128;
/// Each connection carries one query.
const ENDS_WITHIN: Duration = Duration::from_secs(10);

/// Takes the path from an earlier proxy. The future serves for ever.
pub(super) fn serve(
    path: &Path,
    namespace: Namespace,
) -> io::Result<impl Future<Output = ()> + Send + use<>> {
    let _ = std::fs::remove_file(path);
    let listener = Listener::queueing(
        "the resolver's socket",
        UnixListener::bind(path)?,
        CONNECTIONS_MAX,
    );
    Ok(listener.serve_until_dropped(move |stream, _| {
        let relayed = timeout(ENDS_WITHIN, relay(stream, namespace.clone()));
        async move {
            if let Ok(Err(error)) = relayed.await {
                debug!(%error, "a connection of the resolver has failed");
            }
        }
    }))
}

async fn relay(resolver: UnixStream, namespace: Namespace) -> anyhow::Result<()> {
    let (mut resolver, mut line) = (BufReader::new(resolver), String::new());
    (&mut resolver)
        .take(LINE_BYTES_MAX)
        .read_line(&mut line)
        .await?;
    let (pod, server) = line
        .trim_end()
        .split_once(' ')
        .context("it names no server")?;
    let connection = Connection::marked(
        SocketAddr::new(pod.parse()?, 0),
        server.parse()?,
        PROXY_EGRESS_MARK_BIT,
    );
    let mut server = dial(&Upstream::transparent(&connection, &namespace)).await?;
    copy_bidirectional(&mut resolver, &mut server).await?;
    Ok(())
}
