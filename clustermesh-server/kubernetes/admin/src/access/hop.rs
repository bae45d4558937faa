//! The pods `clustermesh-access-N`, through which readers and responders reach the server.
//!
//! RBAC cannot limit a port-forward to one port, and a server's pod has every loopback port of its node. An access pod has a network
//! namespace of its own with one listener, which leads only to the two ports of the servers.
//!
//! The client sends the line `POD:PORT`. The access pod answers with an empty line and then copies bytes, or with the reason why not.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use clustermesh_client::Transport;
use clustermesh_process::{Listener, Startup, dial, readiness};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use k8s_openapi::api::core::v1::Pod;
use kube::{Api, Client};
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, BufReader,
    copy_bidirectional,
};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use super::kubeconfig::ApiError;
use super::{Failure, Installation, NEXT_REPLICA_PAUSE, pods};
use crate::cluster::{ACCESS, Said as _};

/// On the pod's loopback address.
const PORT: u16 = 4249;
/// The chart runs this many.
const REPLICAS: u32 = 2;
/// Each command takes a few. Further ones wait.
const CONNECTIONS_MAX: usize = 1_024;
const LINE_BYTES_MAX: u64 = 1_024;
/// Time limit for each of an access pod's steps: the client's line, the API server's answer, and the connection to the server.
const STEP_TIMEOUT: Duration = Duration::from_secs(4);

/// Arguments of `clustermesh-kubernetes access`.
#[derive(Debug, clap::Args)]
pub struct HopArgs {
    /// The servers' ports that clients may reach
    #[arg(long, value_name = "PORTS", value_delimiter = ',', required = true)]
    ports: Vec<u16>,
    /// The chart's namespace
    #[arg(long, value_name = "NAME", env = "NAMESPACE")]
    namespace: String,
    /// Answer `clustermesh-kubernetes check-ready` at this socket
    #[arg(long, value_name = "PATH")]
    ready_socket: Option<PathBuf>,
}

/// Runs an access pod. Does not end.
///
/// # Errors
/// Its port or its socket cannot be opened.
pub async fn serve_hop(client: Client, args: HopArgs) -> Result<()> {
    let socket = TcpListener::bind((Ipv4Addr::LOCALHOST, PORT)).await;
    let socket = socket.with_context(|| format!("cannot listen on port {PORT}"))?;
    let serving = serve(socket, Api::namespaced(client, &args.namespace), args.ports);
    tokio::try_join!(
        serving.map(Ok),
        readiness::serve(args.ready_socket, Startup::new())
    )?;
    Ok(())
}

pub(super) async fn serve(socket: TcpListener, pods: Api<Pod>, ports: Vec<u16>) {
    let allowed = Arc::new((pods, ports));
    let connection = |client, _| {
        let allowed = Arc::clone(&allowed);
        // The client reports a failure.
        async move { drop(carry(client, &allowed.0, &allowed.1).await) }
    };
    let listener = Listener::queueing("the access port", socket, CONNECTIONS_MAX);
    listener.serve_until_dropped(connection).await;
}

async fn carry(client: TcpStream, pods: &Api<Pod>, ports: &[u16]) -> Result<()> {
    client.set_nodelay(true)?;
    let mut client = BufReader::new(client);
    let target = timeout(STEP_TIMEOUT, read_line(&mut client)).await??;
    match connect(pods, ports, &target).await {
        Ok(mut server) => {
            client.write_all(b"\n").await?;
            copy_bidirectional(&mut client, &mut server).await?;
        }
        Err(error) => {
            let reason = format!("{error:#}").replace('\n', " ");
            client.write_all(format!("{reason}\n").as_bytes()).await?;
        }
    }
    Ok(())
}

async fn connect(pods: &Api<Pod>, ports: &[u16], target: &str) -> Result<TcpStream> {
    let allowed = target.split_once(':').and_then(|(name, port)| {
        let port = port.parse().ok().filter(|port| ports.contains(port))?;
        Some((pods::server_names().find(|known| known == name)?, port))
    });
    let (name, port) = allowed.context("it leads only to the servers' pods, at their two ports")?;
    let blocked = |what: &str| {
        anyhow!("no answer from {what}; network policies must let the pods of {ACCESS} reach it")
    };
    let pod = timeout(STEP_TIMEOUT, pods.get(&name)).await;
    let pod = pod.map_err(|_| blocked("the API server"))?.said();
    let status = pod
        .with_context(|| format!("cannot read pod {name}"))?
        .status;
    let addresses = status.into_iter().filter_map(|of| of.pod_ips).flatten();
    let addresses = addresses.filter_map(|one| one.ip.parse::<IpAddr>().ok());
    let addresses = Vec::from_iter(addresses.map(|address| (address, port).into()));
    ensure!(!addresses.is_empty(), "{name} has no address yet");
    let server = timeout(STEP_TIMEOUT, dial::connect(&addresses[..])).await;
    let server = server.map_err(|_| blocked(&format!("port {port} of {name}")))?;
    let server = server.with_context(|| format!("cannot reach port {port} of {name}"))?;
    server.set_nodelay(true)?;
    Ok(server)
}

async fn read_line(from: &mut BufReader<impl AsyncRead + Unpin>) -> Result<String> {
    let mut line = String::new();
    from.take(LINE_BYTES_MAX).read_line(&mut line).await?;
    let line = line.strip_suffix('\n');
    Ok(line.context("the line does not end")?.to_owned())
}

/// Asks the access pod at the other end of `stream` for a connection to a server's pod.
pub(super) async fn ask<T: Transport>(stream: T, pod: &str, port: u16) -> Result<BufReader<T>> {
    let mut stream = BufReader::new(stream);
    stream
        .write_all(format!("{pod}:{port}\n").as_bytes())
        .await?;
    let answer = read_line(&mut stream).await?;
    ensure!(answer.is_empty(), "{answer}");
    Ok(stream)
}

impl Installation {
    /// Connects to a server's pod through the first access pod that reaches it.
    pub(super) async fn hop(&self, pod: &str, port: u16) -> Result<Box<dyn Transport>, Failure> {
        let through = |number| async move {
            sleep(NEXT_REPLICA_PAUSE * number).await;
            let name = format!("{ACCESS}-{number}");
            let asked = async {
                let stream = self.forward(&name, PORT).await?;
                timeout(3 * STEP_TIMEOUT, ask(stream, pod, port)).await?
            };
            asked.await.with_context(|| format!("through {name}"))
        };
        let mut asking = FuturesUnordered::from_iter((0..REPLICAS).map(through));
        let mut reasons = Vec::new();
        while let Some(answer) = asking.next().await {
            match answer {
                Ok(stream) => return Ok(Box::new(stream)),
                Err(error) if error.downcast_ref().is_some_and(ApiError::is_refusal) => {
                    let advice = format!(
                        "if the chart is 0.3.0, it lacks the pods {ACCESS}; use that release's CLI until it is upgraded"
                    );
                    return Err(Failure::Final(error.context(advice)));
                }
                Err(error) => reasons.push(format!("{error:#}")),
            }
        }
        reasons.sort();
        Err(Failure::OfReplica(reasons.join("; ")))
    }
}
