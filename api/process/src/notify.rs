//! Service manager notification: the protocol of `sd_notify(3)`.

pub mod store;

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// Environment variable with the manager's socket: a path, or `@name` for an abstract one.
pub const NOTIFY_SOCKET_VARIABLE: &str = "NOTIFY_SOCKET";
/// Far below each unit's `WatchdogSec`.
const WATCHDOG_EVERY: Duration = Duration::from_secs(5);

/// Tells the service manager that the process is ready; without a manager it does nothing.
///
/// # Errors
/// When the socket that the environment names cannot be reached.
pub fn notify_ready() -> std::io::Result<()> {
    tell("READY=1\n")
}

/// Asks the service manager for `more` time to start; without a manager it does nothing.
///
/// # Errors
/// When the socket that the environment names cannot be reached.
pub fn notify_starting(more: Duration) -> std::io::Result<()> {
    tell(&format!("EXTEND_TIMEOUT_USEC={}\n", more.as_micros()))
}

/// Tells the service manager that the process is ending; without a manager it does nothing.
///
/// # Errors
/// When the socket that the environment names cannot be reached.
pub fn notify_stopping() -> std::io::Result<()> {
    tell("STOPPING=1\n")
}

/// Tells the service manager that another process now is the service's main one; without a manager it does nothing.
///
/// # Errors
/// When the socket that the environment names cannot be reached.
pub fn notify_main_process(pid: u32) -> std::io::Result<()> {
    tell(&format!("MAINPID={pid}\n"))
}

/// Tells the service manager's watchdog that the process runs; without a manager it does nothing.
///
/// It ignores `WATCHDOG_USEC` and `WATCHDOG_PID`, because the proxy's reload passes on the predecessor's environment.
pub fn notify_watchdog() {
    let notify = |manager: String| {
        let socket = connect(&manager)?;
        socket.set_nonblocking(true)?;
        socket.send(b"WATCHDOG=1\n")
    };
    if let Some(Err(error)) = manager().map(notify) {
        tracing::debug!(%error, "cannot notify the watchdog of the service manager (systemd)");
    }
}

/// Does that for ever. In a process with one event loop, it stops when that loop hangs.
pub async fn feed_watchdog() {
    loop {
        notify_watchdog();
        tokio::time::sleep(WATCHDOG_EVERY).await;
    }
}

fn manager() -> Option<String> {
    let socket = std::env::var(NOTIFY_SOCKET_VARIABLE).ok();
    socket.filter(|socket| !socket.is_empty())
}

fn tell(message: &str) -> std::io::Result<()> {
    manager().map_or(Ok(()), |socket| send(&socket, message.as_bytes()))
}

fn send(socket: &str, message: &[u8]) -> std::io::Result<()> {
    connect(socket)?.send(message).map(drop)
}

fn connect(socket: &str) -> std::io::Result<UnixDatagram> {
    let address = match socket.strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    let connected = UnixDatagram::unbound()?;
    connected.connect_addr(&address)?;
    Ok(connected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_message_reaches_a_socket_by_path_and_by_abstract_name() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let by_path = UnixDatagram::bind(&path).unwrap();
        send(path.to_str().unwrap(), b"READY=1\n").unwrap();
        let name = format!("clustermesh-test-{}", std::process::id());
        let by_name =
            UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
        send(&format!("@{name}"), b"READY=1\n").unwrap();
        for socket in [by_path, by_name] {
            let mut buffer = [0; 32];
            let length = socket.recv(&mut buffer).unwrap();
            assert_eq!(&buffer[..length], b"READY=1\n");
        }
        assert!(send("/nonexistent/notify", b"READY=1\n").is_err());
    }
}
