//! Looks a name up as a pod's C library would, with shorter timeouts.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use clustermesh_ebpf::abi::DNS_PORT;
use clustermesh_node_core::diagnosis::{Lookup, Reply, Resolved};
use clustermesh_node_core::dns::{UDP_ANSWER_BYTES_MAX, stub};
use tokio::time::{Instant, timeout_at};

use super::drops::OwnPorts;
use super::pod_files::Files;

/// Time limits of the whole lookup, and of a query in its first round.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Must run in the pod's network namespace. It asks for the families of `own`, IPv4 first.
pub(super) async fn look_up(
    name: &str,
    files: &Files,
    own: &[IpAddr],
    ports: &OwnPorts,
) -> Resolved {
    let mut resolved = Resolved {
        address: stub::in_hosts(&files.hosts, name),
        ..Resolved::default()
    };
    let deadline = Instant::now() + LOOKUP_TIMEOUT;
    let mut servers = files.resolv_conf.servers.clone();
    let mut families = vec![false, true];
    families.retain(|is_v6| own.iter().any(|address| address.is_ipv6() == *is_v6));
    for name in files.resolv_conf.candidates(name) {
        for is_v6 in &families {
            let Some(query) = stub::query(rand::random(), &name, *is_v6) else {
                continue;
            };
            for attempt in 0..2 * servers.len() {
                if resolved.address.is_some() || Instant::now() >= deadline {
                    return resolved;
                }
                let limit = match attempt < servers.len() {
                    true => deadline.min(Instant::now() + QUERY_TIMEOUT),
                    false => deadline,
                };
                let server = servers[0];
                let reply = match timeout_at(limit, ask(server, &query, ports)).await {
                    Ok(reply) => reply.unwrap_or_else(|error| Reply::Failed(error.to_string())),
                    Err(_) => Reply::Failed("no answer".to_owned()),
                };
                if let Reply::Address(address) = reply {
                    resolved.address = Some(address);
                }
                let has_failed = matches!(reply, Reply::Failed(_));
                resolved.queries.push(Lookup {
                    name: name.clone(),
                    server,
                    reply,
                });
                if !has_failed {
                    break;
                }
                // A silent server must not use up the time of the later names.
                servers.rotate_left(1);
            }
        }
    }
    resolved
}

async fn ask(server: IpAddr, query: &[u8], ports: &OwnPorts) -> io::Result<Reply> {
    let socket = ports.udp(SocketAddr::new(server, DNS_PORT)).await?;
    socket.send(query).await?;
    let mut buffer = vec![0; usize::from(UDP_ANSWER_BYTES_MAX)];
    loop {
        let length = socket.recv(&mut buffer).await?;
        if let Some(reply) = stub::reply(&buffer[..length], query) {
            return Ok(reply);
        }
    }
}
