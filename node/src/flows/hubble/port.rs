//! The port on which clients with a certificate, above all `hubble-relay`, reach this node.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use clustermesh_api::names::hubble_server_name;
use clustermesh_process::permits::Permits;
use clustermesh_process::{
    CertificateSubject, Drain, Listener, Organisation, ServerTls, TlsConnection,
};
use clustermesh_rpc::v1::inspection_server::InspectionServer;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use tokio::net::{TcpListener, TcpStream};
use tonic::service::Routes;
use tracing::{debug, info, warn};

use crate::base::config::Config;
use crate::base::tls_port::{bind_when_free, handshake};
use crate::flows::config::Hubble;
use crate::runtime::RuntimeFeature;

/// Name of the port in the log.
const PLACE: &str = "Hubble's port";
/// Limits of connections at once, in total and from one address.
const CONNECTIONS_MAX: usize = 64;
const CONNECTIONS_OF_ONE_ADDRESS_MAX: usize = 32;
/// Time after which a silent client gets a ping. It must answer within the same time.
const KEEPALIVE: Duration = Duration::from_secs(30);
/// Limit of concurrent calls on one connection.
const STREAMS_MAX: u32 = 64;

/// Serves `routes`, process events and inspections until the drain.
pub(super) async fn serve(
    config: Arc<Config>,
    tls: ServerTls,
    routes: Routes,
    runtime: Arc<RuntimeFeature>,
    drain: Drain,
) {
    let name = hubble_server_name(&config.cluster, &config.node);
    if let Err(error) = tls.check_name(&name) {
        warn!(%error, "hubble-relay will refuse this node");
    }
    let port = config.section::<Hubble>().port;
    let bound = bind_when_free(
        || bind(port),
        "cannot listen for Hubble's clients (`hubble.port`)",
        port,
    );
    let socket = tokio::select! {
        socket = bound => socket,
        () = drain.draining() => return,
    };
    info!(port, "Hubble's clients are answered");
    let routes = [false, true].map(|is_operator| {
        let events = runtime.relay(is_operator, &drain);
        let inspection = InspectionServer::new(super::inspection::Service {
            config: Arc::clone(&config),
            is_operator,
        });
        routes
            .clone()
            .add_service(events)
            .add_service(inspection)
            .prepare()
    });
    let connection = |stream, remote| {
        let (tls, routes, drain) = (tls.clone(), routes.clone(), drain.clone());
        let cluster = config.cluster.clone();
        async move {
            let opened = tokio::select! {
                opened = open(stream, remote, &tls, &cluster) => opened,
                () = drain.draining() => return,
            };
            match opened {
                Ok((stream, organisation)) => {
                    let routes =
                        routes[usize::from(organisation == Organisation::Operator)].clone();
                    converse(stream, remote, routes, &drain).await;
                }
                Err(reason) => debug!(%remote, reason, "no client of Hubble"),
            }
        }
    };
    let permits = Permits::new(CONNECTIONS_MAX, CONNECTIONS_OF_ONE_ADDRESS_MAX);
    let listener = Listener::per_address(PLACE, socket, permits);
    listener.serve(&drain, connection).await;
}

/// Binds the port on all addresses.
async fn bind(port: u16) -> io::Result<TcpListener> {
    match TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).await {
        // The machine may not have IPv6.
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await
        }
        bound => bound,
    }
}

/// Does the TLS handshake and checks that the client may read flows.
async fn open(
    stream: TcpStream,
    remote: SocketAddr,
    tls: &ServerTls,
    cluster: &str,
) -> Result<(TlsConnection, Organisation), String> {
    let (stream, subject) = handshake(stream, remote, tls, PLACE).await?;
    check(&subject, cluster).inspect_err(|reason| warn!(%remote, reason, "refused"))?;
    Ok((stream, subject.organisation))
}

/// Refuses certificates of nodes and of other clusters, because they have no need to read this node's flows.
fn check(subject: &CertificateSubject, cluster: &str) -> Result<(), String> {
    let may_look = matches!(
        subject.organisation,
        Organisation::Operator | Organisation::Reader | Organisation::Observer
    );
    if may_look && subject.cluster == cluster {
        return Ok(());
    }
    Err(format!(
        "the certificate of {:?} is of {} in cluster {:?}; flows are for {}, {} and {} in {cluster:?}",
        subject.common_name,
        subject.organisation.as_str(),
        subject.cluster,
        Organisation::Observer.as_str(),
        Organisation::Reader.as_str(),
        Organisation::Operator.as_str(),
    ))
}

async fn converse(stream: TlsConnection, remote: SocketAddr, routes: Routes, drain: &Drain) {
    let mut builder = auto::Builder::new(TokioExecutor::new()).http2_only();
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS_MAX)
        .keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(KEEPALIVE);
    let service = TowerToHyperService::new(routes);
    let connection = builder.serve_connection(TokioIo::new(stream), service);
    tokio::pin!(connection);
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        () = drain.draining() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        debug!(%remote, %error, "connection of a client of Hubble ended");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flows_are_for_operators_and_observers_of_the_own_cluster() {
        let check = |organisation, cluster: &str| {
            let subject = CertificateSubject {
                organisation,
                cluster: cluster.to_owned(),
                common_name: "x".to_owned(),
            };
            check(&subject, "east")
        };
        for organisation in [
            Organisation::Operator,
            Organisation::Reader,
            Organisation::Observer,
        ] {
            assert_eq!(check(organisation, "east"), Ok(()));
            assert!(check(organisation, "west").is_err());
        }
        for organisation in [Organisation::Node, Organisation::Peer, Organisation::Server] {
            assert!(check(organisation, "east").is_err(), "{organisation:?}");
        }
    }
}
