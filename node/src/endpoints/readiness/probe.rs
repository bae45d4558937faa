//! Checks a backend once: whether a port serves, or whether a check that a service declares passes.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use clustermesh_node_core::endpoints::readiness::{Job, Look, ONLY_LOCALHOST, Outcome};
use clustermesh_node_core::records::{DeclaredCheck, Question};
use clustermesh_node_core::records::{PROTOCOL_TCP, PROTOCOL_UDP};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;
use tonic::transport::Endpoint;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::kernel::sockets::{Visitor, half_open};
use crate::netlink::sock_diag::SocketTable;

/// Longest first line of an answer that is read, bytes.
const STATUS_LINE_BYTES_MAX: u64 = 512;
/// Limit of the rest that is read, bytes. It is read so that the server need not write to a closed connection.
const REST_BYTES_MAX: u64 = 64 * 1024;
/// Time limit for reading the rest.
const REST_WAIT: Duration = Duration::from_millis(100);
/// Time limit for a refusal. A port without a program is refused at once.
const REFUSAL_WAIT: Duration = Duration::from_millis(100);

/// Gives access to the sockets of an endpoint's programs.
#[derive(Clone)]
pub struct Place {
    /// Enters namespaces; `None` if that does not work on this machine.
    pub visitor: Option<Visitor>,
    /// The endpoint's namespace; empty = the agent's own.
    pub namespace: String,
}

/// Carries out a check. `limit` applies to ports without a declared check.
pub async fn probe(job: &Job, place: &Place, limit: Duration) -> Outcome {
    match &job.look {
        Look::Port { port, protocol } => {
            let address = SocketAddr::new(job.address, *port);
            if *protocol == PROTOCOL_UDP {
                udp(address, place, limit.min(REFUSAL_WAIT)).await
            } else {
                tcp(address, place, limit).await
            }
        }
        Look::Listener { port } => {
            let address = SocketAddr::new(job.address, *port);
            match waiting(PROTOCOL_TCP, address, place).await {
                Ok(waiting @ Some(_)) => Outcome::Answers { waiting },
                // Sandboxes such as gVisor hide their sockets, and a sidecar may redirect the port.
                Ok(None) | Err(_) => tcp(address, place, limit).await,
            }
        }
        Look::Declared(check) => {
            let address = SocketAddr::new(job.address, check.port);
            declared(check, address, place).await
        }
    }
}

async fn declared(check: &DeclaredCheck, address: SocketAddr, place: &Place) -> Outcome {
    let limit = Duration::from_millis(check.timeout_ms);
    let answer = match &check.question {
        Question::Tcp => return tcp(address, place, limit).await,
        Question::Http { path, statuses } => timeout(limit, http(address, path, statuses)).await,
        Question::Grpc { service } => timeout(limit, grpc(address, service)).await,
    };
    match answer {
        Ok(Ok(())) => Outcome::Answers { waiting: None },
        Ok(Err(why)) => Outcome::Fails(why),
        Err(_) => Outcome::Fails(no_answer(limit)),
    }
}

fn no_answer(limit: Duration) -> String {
    format!("no answer within {} ms", limit.as_millis())
}

fn text(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => "connection refused".to_owned(),
        _ => error.to_string(),
    }
}

/// Checks that the port accepts connections and that its program takes them from the queue.
async fn tcp(address: SocketAddr, place: &Place, limit: Duration) -> Outcome {
    match timeout(limit, half_open(address)).await {
        Ok(Ok(())) => Outcome::Answers {
            waiting: waiting(PROTOCOL_TCP, address, place).await.ok().flatten(),
        },
        Ok(Err(error))
            if error.kind() == io::ErrorKind::ConnectionRefused
                && is_on_localhost(address, place).await =>
        {
            Outcome::Fails(ONLY_LOCALHOST.to_owned())
        }
        Ok(Err(error)) => Outcome::Fails(text(&error)),
        Err(_) => Outcome::Fails(no_answer(limit)),
    }
}

/// Whether a program listens at that TCP port of a loopback address, and not at the wildcard address.
async fn is_on_localhost(address: SocketAddr, place: &Place) -> bool {
    let Some(visitor) = &place.visitor else {
        return false;
    };
    let look = move |table: &SocketTable| {
        let listens = |ip: IpAddr| {
            matches!(
                table.waiting(PROTOCOL_TCP, SocketAddr::new(ip, address.port())),
                Ok(Some(_))
            )
        };
        Ok(
            (listens(Ipv4Addr::LOCALHOST.into()) && !listens(Ipv4Addr::UNSPECIFIED.into()))
                || (listens(Ipv6Addr::LOCALHOST.into()) && !listens(Ipv6Addr::UNSPECIFIED.into())),
        )
    };
    visitor.visit(&place.namespace, look).await.unwrap_or(false)
}

async fn waiting(protocol: u8, address: SocketAddr, place: &Place) -> io::Result<Option<u32>> {
    let visitor = place.visitor.as_ref();
    let visitor = visitor.ok_or_else(|| io::Error::from(io::ErrorKind::Unsupported))?;
    let look = move |table: &SocketTable| table.waiting(protocol, address);
    if protocol == PROTOCOL_TCP && place.namespace.is_empty() {
        // Waking the visitor's thread would cost more than this lookup of one port's listeners.
        return look(&SocketTable::open()?);
    }
    visitor.visit(&place.namespace, look).await
}

/// Checks that a program has the port. If the kernel does not show sockets, an empty datagram must not be refused.
async fn udp(address: SocketAddr, place: &Place, limit: Duration) -> Outcome {
    let refused = || Outcome::Fails("no program has the port".to_owned());
    match waiting(PROTOCOL_UDP, address, place).await {
        Ok(Some(waiting)) => Outcome::Answers {
            waiting: Some(waiting),
        },
        Ok(None) => refused(),
        Err(_) => match timeout(limit, is_refused(address)).await {
            Ok(Ok(true)) => refused(),
            Ok(Err(error)) => Outcome::Fails(text(&error)),
            Ok(Ok(false)) | Err(_) => Outcome::Answers { waiting: None },
        },
    }
}

async fn is_refused(address: SocketAddr) -> io::Result<bool> {
    let any = if address.is_ipv4() {
        "0.0.0.0:0"
    } else {
        "[::]:0"
    };
    let socket = UdpSocket::bind(any).await?;
    socket.connect(address).await?;
    socket.send(&[]).await?;
    let answer = socket.recv(&mut [0]).await;
    Ok(answer.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused))
}

async fn http(address: SocketAddr, path: &str, statuses: &[u16]) -> Result<(), String> {
    let failed = |error: io::Error| text(&error);
    let mut stream = TcpStream::connect(address).await.map_err(failed)?;
    let request = format!(
        "GET {path} HTTP/1.1\r\nHost: {address}\r\nUser-Agent: clustermesh\r\nAccept: */*\r\nConnection: close\r\n\r\n"
    );
    let sent = stream.write_all(request.as_bytes()).await;
    sent.map_err(failed)?;
    let mut reader = BufReader::new(stream);
    let mut line = Vec::new();
    let mut head = (&mut reader).take(STATUS_LINE_BYTES_MAX);
    head.read_until(b'\n', &mut line).await.map_err(failed)?;
    let status = status_of(&line).ok_or("the answer is not HTTP/1")?;
    let mut rest = reader.take(REST_BYTES_MAX);
    let _ended = timeout(
        REST_WAIT,
        tokio::io::copy(&mut rest, &mut tokio::io::sink()),
    )
    .await;
    let passes = if statuses.is_empty() {
        (200..400).contains(&status)
    } else {
        statuses.contains(&status)
    };
    passes.ok_or(format!("status {status}"))
}

/// Returns the status code in a line such as `HTTP/1.1 200 OK`. A shell script may send no more, which hyper's client would refuse.
fn status_of(line: &[u8]) -> Option<u16> {
    let mut response = httparse::Response::new(&mut []);
    httparse::ParserConfig::default()
        .allow_multiple_spaces_in_response_status_delimiters(true)
        .parse_response(&mut response, line)
        .ok()?;
    response.code
}

async fn grpc(address: SocketAddr, service: &str) -> Result<(), String> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"));
    let endpoint = endpoint.map_err(|error| error.to_string())?;
    let channel = endpoint.connect().await;
    let channel = channel.map_err(|_| "no connection".to_owned())?;
    let request = HealthCheckRequest {
        service: service.to_owned(),
    };
    let answer = HealthClient::new(channel).check(request).await;
    let answer = answer.map_err(|status| format!("gRPC status {:?}", status.code()))?;
    match answer.into_inner().status() {
        ServingStatus::Serving => Ok(()),
        other => Err(format!("health {}", other.as_str_name())),
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::sync::Arc;

    use tokio::net::TcpListener;
    use tonic::transport::Server;
    use tonic::transport::server::TcpIncoming;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(5);

    fn place() -> Place {
        Place {
            visitor: Some(Visitor::start().unwrap()),
            namespace: String::new(),
        }
    }

    async fn checked(address: SocketAddr, question: Question, timeout_ms: u64) -> Outcome {
        let check = DeclaredCheck {
            port: address.port(),
            question,
            interval_ms: None,
            timeout_ms,
        };
        let job = Job {
            address: address.ip(),
            look: Look::Declared(Arc::new(check)),
        };
        probe(&job, &place(), LIMIT).await
    }

    fn fails(outcome: &Outcome, why: &str) -> bool {
        matches!(outcome, Outcome::Fails(text) if text.contains(why))
    }

    #[tokio::test]
    async fn a_probe_of_a_tcp_port_never_reaches_the_program() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let place = place();
        for _ in 0..20 {
            let outcome = tcp(address, &place, LIMIT).await;
            assert_eq!(outcome, Outcome::Answers { waiting: Some(0) });
        }
        let accepted = timeout(Duration::from_millis(500), listener.accept()).await;
        assert!(accepted.is_err(), "{accepted:?}");
        // Other clients' connections that the program does not take are counted.
        let _client = TcpStream::connect(address).await.unwrap();
        let outcome = tcp(address, &place, LIMIT).await;
        assert_eq!(outcome, Outcome::Answers { waiting: Some(1) });
        // A program that another test starts has a copy of each descriptor for a moment.
        socket2::SockRef::from(&listener)
            .shutdown(std::net::Shutdown::Both)
            .unwrap();
        assert!(fails(&tcp(address, &place, LIMIT).await, "refused"));
    }

    #[tokio::test]
    async fn a_kubernetes_pod_gets_no_packet_while_its_socket_is_visible() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let job = Job {
            address: address.ip(),
            look: Look::Listener {
                port: address.port(),
            },
        };
        let blind = Place {
            visitor: None,
            namespace: String::new(),
        };
        let outcome = probe(&job, &blind, LIMIT).await;
        assert_eq!(outcome, Outcome::Answers { waiting: None });
        // The socket now ignores every SYN, so a probe that sends one fails.
        let socket = socket2::SockRef::from(&listener);
        let return_zero = socket2::SockFilter::new(0x06, 0, 0, 0);
        socket.attach_filter(&[return_zero]).unwrap();
        assert!(fails(&probe(&job, &blind, REFUSAL_WAIT).await, "no answer"));
        let outcome = probe(&job, &place(), LIMIT).await;
        assert_eq!(outcome, Outcome::Answers { waiting: Some(0) });
        socket.shutdown(std::net::Shutdown::Both).unwrap();
        assert!(fails(&probe(&job, &place(), LIMIT).await, "refused"));
    }

    #[tokio::test]
    async fn a_udp_port_serves_if_a_program_has_it_whether_the_kernel_shows_that_or_not() {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = socket.local_addr().unwrap();
        let blind = Place {
            visitor: None,
            namespace: String::new(),
        };
        for place in [place(), blind.clone()] {
            let outcome = udp(address, &place, REFUSAL_WAIT).await;
            assert!(matches!(outcome, Outcome::Answers { .. }), "{outcome:?}");
        }
        drop(socket);
        // A program that another test starts has a copy of each descriptor for a moment.
        let begun = std::time::Instant::now();
        while !fails(&udp(address, &place(), LIMIT).await, "no program") {
            assert!(begun.elapsed().as_secs() < 30, "the port stays open");
        }
        for place in [place(), blind] {
            assert!(fails(&udp(address, &place, LIMIT).await, "no program"));
        }
    }

    #[tokio::test]
    async fn an_http_check_looks_at_the_status_and_does_not_wait_for_ever() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                tokio::spawn(async move {
                    let mut asked = vec![0; 1_024];
                    let length = stream.read(&mut asked).await.unwrap();
                    let asked = String::from_utf8_lossy(&asked[..length]).into_owned();
                    let path = asked.split(' ').nth(1).unwrap();
                    if path == "/silent" {
                        tokio::time::sleep(LIMIT).await;
                    }
                    let status = path.trim_start_matches('/');
                    let answer = format!("HTTP/1.1 {status} X\r\nContent-Length: 0\r\n\r\n");
                    stream.write_all(answer.as_bytes()).await.unwrap();
                });
            }
        });
        let ask = |path: &str, statuses: &[u16], timeout_ms| {
            let question = Question::Http {
                path: path.into(),
                statuses: statuses.to_vec(),
            };
            checked(address, question, timeout_ms)
        };
        let passes = Outcome::Answers { waiting: None };
        assert_eq!(ask("/200", &[], 5_000).await, passes);
        assert_eq!(ask("/302", &[], 5_000).await, passes);
        assert_eq!(ask("/503", &[503], 5_000).await, passes);
        assert!(fails(&ask("/503", &[], 5_000).await, "status 503"));
        assert!(fails(&ask("/200", &[204], 5_000).await, "status 200"));
        assert!(fails(&ask("/x", &[], 5_000).await, "not HTTP"));
        assert!(fails(&ask("/silent", &[], 50).await, "within 50 ms"));
    }

    #[tokio::test]
    async fn a_grpc_check_asks_the_health_service() {
        let (reporter, health) = tonic_health::server::health_reporter();
        reporter
            .set_service_status("shop.Orders", tonic_health::ServingStatus::NotServing)
            .await;
        let incoming = TcpIncoming::bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let address = incoming.local_addr().unwrap();
        tokio::spawn(
            Server::builder()
                .add_service(health)
                .serve_with_incoming(incoming),
        );
        let ask = |service: &str| {
            let service = service.into();
            checked(address, Question::Grpc { service }, 5_000)
        };
        assert_eq!(ask("").await, Outcome::Answers { waiting: None });
        assert!(fails(&ask("shop.Orders").await, "NOT_SERVING"));
        assert!(fails(&ask("shop.Nobody").await, "NotFound"));
    }

    #[test]
    fn only_the_first_line_of_http_has_a_status() {
        for (line, expected) in [
            ("HTTP/1.1 200 OK\r\n", Some(200)),
            ("HTTP/1.0 404\n", Some(404)),
            ("HTTP/1.1  204", Some(204)),
            ("HTTP/1.1 20", None),
            ("HTTP/1.1 2000 OK\r\n", None),
            ("HTTP/2 200", None),
            ("SSH-2.0-x 200", None),
            ("", None),
        ] {
            assert_eq!(status_of(line.as_bytes()), expected, "{line}");
        }
    }
}
