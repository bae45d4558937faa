//! Unix sockets that only root may use.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::Context as _;
use clustermesh_process::{Drain, Listener};
use tokio::net::UnixListener;
use tonic::service::Routes;
use tonic::transport::Server;

/// Limit of connections to one socket. Further clients wait in the backlog.
const CONNECTIONS_MAX: usize = 1_024;

/// Makes a socket that only root may use. It replaces one that an earlier run has left.
pub fn listen_for_root(name: &'static str, path: &Path) -> anyhow::Result<Listener<UnixListener>> {
    let object = || format!("socket {}", path.display());
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent).with_context(object)?;
    }
    match fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            return Err(error).with_context(object);
        }
        _ => {}
    }
    let listener = UnixListener::bind(path).with_context(object)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600)).with_context(object)?;
    Ok(Listener::queueing(name, listener, CONNECTIONS_MAX))
}

/// Serves `routes` until the drain.
pub async fn serve_grpc(
    listener: Listener<UnixListener>,
    routes: Routes,
    drain: Drain,
) -> anyhow::Result<()> {
    let server = Server::builder().add_routes(routes);
    let served = server.serve_with_incoming_shutdown(listener.incoming(), drain.draining());
    Ok(served.await?)
}
