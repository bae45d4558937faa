//! Ports on which external load balancers ask whether this node serves NodePorts, or has backends of a service (`healthCheckNodePort`).

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use clustermesh_node_core::lb::external::LocalBackends;
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::{Listener, TaskGroup, Tasks};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::info;

/// Requests that one port answers at a time; more wait in the kernel's backlog.
const QUESTIONS_MAX: usize = 32;
/// Longest request head that is read, bytes.
const HEAD_BYTES_MAX: usize = 4_096;
const ANSWERED_WITHIN: Duration = Duration::from_secs(5);
/// Pause between two attempts to open the node's own port.
const OPEN_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// The open ports. They close when this is dropped.
#[derive(Default)]
pub struct HealthPorts(BTreeMap<u16, Port>);

struct Port {
    state: watch::Sender<LocalBackends>,
    /// Aborts the server task when it is dropped.
    _server: TaskGroup,
}

impl HealthPorts {
    /// Opens and closes ports, and updates the answers of those that stay open. A port that another process holds is
    /// tried again at the next call.
    pub async fn reconcile(&mut self, wanted: &BTreeMap<u16, LocalBackends>, tasks: &Tasks) {
        static OPEN: Step = Step::new(
            Purpose::Listen,
            "cannot open a Service's health-check port, so load balancers send nothing here",
        );
        let mut outcome = Ok(());
        self.0.retain(|port, _| wanted.contains_key(port));
        for (&port, backends) in wanted {
            if let Some(open) = self.0.get(&port) {
                open.state.send_replace(backends.clone());
                continue;
            }
            match listen(port).await {
                Ok(socket) => {
                    let (state, seen) = watch::channel(backends.clone());
                    let mut _server = tasks.group();
                    _server.spawn(
                        "lb-health-check",
                        serve(socket, move || answer(&seen.borrow())),
                    );
                    self.0.insert(port, Port { state, _server });
                }
                Err(error) => {
                    outcome = Err(format!("{} at port {port}: {error}", backends.service))
                }
            }
        }
        OPEN.note(&outcome);
    }
}

/// Answers 200 at `port`, from the moment when the node `serves_node_ports`. Until then the port is closed, which fails a probe too.
///
/// A taken port is no fault: during a migration, kube-proxy still answers there.
pub async fn answer_for_node(port: u16, serves_node_ports: impl Fn() -> bool) {
    let mut is_logged = false;
    let socket = loop {
        if serves_node_ports() {
            match listen(port).await {
                Ok(socket) => break socket,
                Err(error) if !is_logged => {
                    info!(port, %error, "cannot open kube-proxy's health port; the agent answers there once it is free");
                    is_logged = true;
                }
                Err(_) => {}
            }
        }
        sleep(OPEN_AGAIN_AFTER).await;
    };
    serve(socket, || response("200 OK", &json!({"healthy": true}))).await;
}

/// Listens on all addresses of both families, or of IPv4 if the machine has no IPv6.
pub async fn listen(port: u16) -> io::Result<TcpListener> {
    match TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).await {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await
        }
        bound => bound,
    }
}

async fn serve(socket: TcpListener, answer: impl Fn() -> String) {
    let listener = Listener::queueing("a health-check port", socket, QUESTIONS_MAX);
    let respond = move |stream, _| {
        let text = answer();
        talk(stream, move |_| text)
    };
    listener.serve_until_dropped(respond).await;
}

/// Answers the request's path, then closes the connection. A client that is too slow is dropped.
pub async fn talk(stream: TcpStream, answer: impl FnOnce(&str) -> String) {
    drop(timeout(ANSWERED_WITHIN, exchange(stream, answer)).await);
}

async fn exchange(mut stream: TcpStream, answer: impl FnOnce(&str) -> String) -> io::Result<()> {
    let mut head: Vec<u8> = Vec::new();
    let mut part = [0; 512];
    while head.len() < HEAD_BYTES_MAX && !head.windows(4).any(|end| end == b"\r\n\r\n") {
        match stream.read(&mut part).await? {
            0 => break,
            length => head.extend(part.iter().copied().take(length)),
        }
    }
    let head = String::from_utf8_lossy(&head);
    let path = head.split([' ', '?']).nth(1).unwrap_or_default();
    stream.write_all(answer(path).as_bytes()).await?;
    stream.shutdown().await
}

/// Formats the answer as kube-proxy does.
fn answer(backends: &LocalBackends) -> String {
    let status = if backends.count == 0 {
        "503 Service Unavailable"
    } else {
        "200 OK"
    };
    let body = json!({
        "service": {"namespace": backends.service.namespace, "name": backends.service.name},
        "localEndpoints": backends.count,
        "serviceProxyHealthy": true,
    });
    response(status, &body)
}

pub fn response(status: &str, body: &Value) -> String {
    let body = body.to_string();
    format!(
        "HTTP/1.1 {status}\r\ncontent-type: application/json\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}",
        body.len()
    )
}

#[cfg(test)]
mod tests {
    use clustermesh_node_core::records::ServiceName;

    use super::*;

    async fn ask(port: u16) -> String {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))
            .await
            .unwrap();
        stream.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
        let mut text = String::new();
        stream.read_to_string(&mut text).await.unwrap();
        text
    }

    #[tokio::test]
    async fn the_node_answers_once_another_program_has_released_the_port() {
        // A socket that does not listen keeps others from getting the port by chance.
        let reserved = tokio::net::TcpSocket::new_v4().unwrap();
        reserved.set_reuseaddr(true).unwrap();
        reserved.bind((Ipv4Addr::UNSPECIFIED, 0).into()).unwrap();
        let port = reserved.local_addr().unwrap().port();
        let other = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
            .await
            .unwrap();
        let (attempts, mut seen) = watch::channel(0);
        let task = tokio::spawn(answer_for_node(port, move || {
            attempts.send_modify(|count| *count += 1);
            true
        }));
        let answered = async {
            drop(seen.wait_for(|count| *count >= 2).await.unwrap());
            drop(other);
            while TcpStream::connect((Ipv4Addr::LOCALHOST, port))
                .await
                .is_err()
            {
                sleep(Duration::from_millis(20)).await;
            }
            ask(port).await
        };
        let text = timeout(Duration::from_secs(60), answered).await.unwrap();
        assert!(text.starts_with("HTTP/1.1 200 "), "{text}");
        task.abort();
    }

    #[tokio::test]
    async fn a_port_says_how_many_backends_are_here_while_it_is_wanted() {
        // A socket that does not listen keeps others from getting the port by chance.
        let reserved = tokio::net::TcpSocket::new_v4().unwrap();
        reserved.set_reuseaddr(true).unwrap();
        reserved.bind((Ipv4Addr::UNSPECIFIED, 0).into()).unwrap();
        let port = reserved.local_addr().unwrap().port();
        let backends = |count| {
            let service = ServiceName {
                namespace: "shop".into(),
                name: "cart".into(),
            };
            BTreeMap::from([(port, LocalBackends { service, count })])
        };
        let mut ports = HealthPorts::default();
        let (_trigger, drain) = clustermesh_process::drain();
        ports.reconcile(&backends(0), &drain).await;
        assert!(ask(port).await.starts_with("HTTP/1.1 503 "));
        ports.reconcile(&backends(2), &drain).await;
        let text = ask(port).await;
        assert!(text.starts_with("HTTP/1.1 200 "), "{text}");
        assert!(text.contains(r#""localEndpoints":2"#), "{text}");
        ports.reconcile(&BTreeMap::new(), &drain).await;
        let closed = async {
            while TcpStream::connect((Ipv4Addr::LOCALHOST, port))
                .await
                .is_ok()
            {
                tokio::task::yield_now().await;
            }
        };
        timeout(Duration::from_secs(60), closed).await.unwrap();
        assert_eq!(drain.failure(), None);
    }
}
