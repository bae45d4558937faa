//! Traffic of the lab, started inside namespaces; see `clustermesh_integration::traffic`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::Result;
use clap::{Parser, Subcommand};
use clustermesh_integration::traffic::{
    dial, forge, forward, health, http, lookup, names, probe, reach, requests, resident, resolver,
    serve, spin, spread, stream, udp,
};
use serde::Serialize;

#[derive(Parser)]
#[command(about = "Traffic of the lab: each tool prints one line of JSON at its end")]
struct Arguments {
    #[command(subcommand)]
    tool: Tool,
}

#[derive(Subcommand)]
enum Tool {
    /// Answer with a name, then echo, until SIGTERM; SIGUSR1 closes the TCP listeners
    Serve {
        #[arg(long)]
        name: String,
        #[arg(long)]
        tcp: Vec<u16>,
        #[arg(long)]
        udp: Vec<u16>,
    },
    /// The workload of `make year`: answers each order on standard input with a report
    Resident { name: String },
    /// An HTTP server that tells what it got, until SIGTERM
    Http {
        #[arg(long)]
        port: u16,
        /// Its name in the header `Server`
        #[arg(long, default_value = "lab")]
        name: String,
    },
    /// HTTP and DNS at these addresses, until SIGTERM
    Site {
        #[arg(long)]
        name: String,
        addresses: Vec<IpAddr>,
    },
    /// Requests to such sites, each on a new connection
    Requests {
        /// The next request begins after this time at the latest
        #[arg(long)]
        gap_ms: u64,
        #[arg(long)]
        timeout_ms: u64,
        /// Each as JSON
        list: Vec<String>,
    },
    /// The same requests as idle WebSockets; prints each one's server, and then its end
    Hold { list: Vec<String> },
    /// New connections, one after another
    Probe {
        /// ADDRESS:PORT or NAME:PORT
        #[arg(long)]
        to: String,
        /// End after this many attempts (default: at SIGTERM)
        #[arg(long, conflicts_with = "until_success")]
        attempts: Option<u64>,
        /// End at the first success
        #[arg(long)]
        until_success: bool,
        #[arg(long, default_value_t = 10)]
        every_ms: u64,
        /// An attempt fails after this time (default: when TCP has to send its SYN again)
        #[arg(long)]
        timeout_ms: Option<u64>,
        /// An attempt fails only if a packet is lost, however late it comes
        #[arg(long, conflicts_with = "timeout_ms")]
        patient: bool,
    },
    /// One TCP handshake, for servers that do not answer with a name
    Handshake {
        #[arg(long)]
        to: SocketAddr,
        #[arg(long, default_value_t = 1000)]
        timeout_ms: u64,
    },
    /// Ask all of these at once, and report which of them answer
    Reach {
        #[arg(long)]
        tcp: Vec<SocketAddr>,
        #[arg(long)]
        udp: Vec<SocketAddr>,
        #[arg(long, default_value_t = 1000)]
        timeout_ms: u64,
    },
    /// A DNS server for a few names, until SIGTERM
    Names {
        #[arg(long)]
        listen: SocketAddr,
        /// NAME=ADDRESS
        #[arg(long, value_parser = names::parse)]
        name: Vec<(String, IpAddr)>,
    },
    /// Ask DNS servers for both kinds of addresses at once, until each has answered
    Lookup {
        #[arg(long)]
        to: Vec<SocketAddr>,
        #[arg(long)]
        name: String,
        #[arg(long, value_enum)]
        by: lookup::Socket,
    },
    /// New connections at a fixed rate, each with its time and outcome, until SIGTERM
    Dial {
        #[arg(long)]
        to: SocketAddr,
        #[arg(long, default_value_t = 50)]
        every_ms: u64,
        #[arg(long, default_value_t = 1000)]
        timeout_ms: u64,
        /// End after this time, without a signal
        #[arg(long)]
        seconds: Option<u64>,
    },
    /// One long-lived connection
    Stream {
        #[arg(long)]
        to: SocketAddr,
        #[arg(long, default_value_t = 5)]
        every_ms: u64,
        /// Bytes of each message and its echo
        #[arg(long, default_value_t = 64)]
        bytes: usize,
    },
    /// One connection that sends nothing; prints the server's name, and then how the connection ended
    Idle {
        #[arg(long)]
        to: SocketAddr,
    },
    /// A health page: 200, and 503 after SIGUSR1
    Health {
        #[arg(long)]
        port: u16,
    },
    /// Ask over connected UDP sockets, which are kept until they fail
    Resolver {
        #[arg(long)]
        to: SocketAddr,
        #[arg(long, default_value_t = 8)]
        sockets: u32,
        #[arg(long, default_value_t = 50)]
        every_ms: u64,
    },
    /// Numbered datagrams
    Udp {
        #[arg(long)]
        to: SocketAddr,
        #[arg(long, default_value_t = 2)]
        every_ms: u64,
    },
    /// Datagrams at a fixed rate, each with other ports, until SIGTERM
    Spread {
        #[arg(long)]
        to: IpAddr,
        #[arg(long)]
        per_second: u32,
    },
    /// Accept and close on one CPU without ever sleeping, until SIGTERM
    SpinServe {
        #[arg(long)]
        listen: SocketAddr,
        #[arg(long)]
        cpu: usize,
    },
    /// Connect and close on one CPU as fast as it goes
    SpinConnect {
        /// Addresses, taken in turn
        #[arg(long, required = true)]
        to: Vec<SocketAddr>,
        #[arg(long)]
        cpu: usize,
        #[arg(long)]
        millis: u64,
    },
    /// A tunnel without encryption, until it is killed
    Forward {
        #[arg(long)]
        device: String,
        #[arg(long)]
        from: SocketAddr,
        #[arg(long)]
        to: SocketAddr,
    },
    /// Send forged tunnel packets
    Forge {
        #[arg(long)]
        from: Ipv4Addr,
        #[arg(long)]
        device: String,
        #[arg(long)]
        to: SocketAddr,
        #[arg(long)]
        identity: u32,
        #[arg(long)]
        inner_source: Ipv4Addr,
        #[arg(long)]
        inner_destination: Ipv4Addr,
        #[arg(long, default_value_t = 10)]
        count: u32,
    },
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    match Arguments::parse().tool {
        Tool::Serve { name, tcp, udp } => serve::serve(name, tcp, udp).await,
        Tool::Resident { name } => resident::run(name).await,
        Tool::Http { port, name } => http::serve((Ipv6Addr::UNSPECIFIED, port).into(), &name).await,
        Tool::Site { name, addresses } => requests::site(&name, &addresses).await,
        Tool::Requests {
            gap_ms,
            timeout_ms,
            list,
        } => {
            let [gap, limit] = [gap_ms, timeout_ms].map(Duration::from_millis);
            report(&requests::send(&list, gap, limit).await?)
        }
        Tool::Hold { list } => requests::hold(&list).await,
        Tool::Probe {
            to,
            attempts,
            until_success,
            every_ms,
            timeout_ms,
            patient,
        } => {
            let until = match attempts {
                Some(attempts) => probe::Until::Attempts(attempts),
                None if until_success => probe::Until::FirstSuccess,
                None => probe::Until::Signal,
            };
            let patience = match timeout_ms {
                Some(ms) => probe::Patience::Within(Duration::from_millis(ms)),
                None if patient => probe::Patience::NoLoss,
                None => probe::Patience::FirstSyn,
            };
            let every = Duration::from_millis(every_ms);
            report(&probe::probe(&to, until, every, patience).await?)
        }
        Tool::Handshake { to, timeout_ms } => {
            let connect = tokio::net::TcpStream::connect(to);
            let ended = tokio::time::timeout(Duration::from_millis(timeout_ms), connect).await;
            report(&serde_json::json!({"connected": matches!(ended, Ok(Ok(_)))}))
        }
        Tool::Reach {
            tcp,
            udp,
            timeout_ms,
        } => report(&reach::reach(tcp, udp, Duration::from_millis(timeout_ms)).await),
        Tool::Lookup { to, name, by } => report(&lookup::lookup(&to, &name, by).await?),
        Tool::Names { listen, name } => names::names(listen, name).await,
        Tool::Dial {
            to,
            every_ms,
            timeout_ms,
            seconds,
        } => {
            let (every, timeout) = (
                Duration::from_millis(every_ms),
                Duration::from_millis(timeout_ms),
            );
            let time = seconds.map_or(Duration::MAX, Duration::from_secs);
            report(&dial::dial(to, every, timeout, time).await?)
        }
        Tool::Stream {
            to,
            every_ms,
            bytes,
        } => report(&stream::stream(to, Duration::from_millis(every_ms), bytes).await?),
        Tool::Idle { to } => stream::idle(to).await,
        Tool::Health { port } => report(&health::health(port).await?),
        Tool::Resolver {
            to,
            sockets,
            every_ms,
        } => report(&resolver::resolver(to, sockets, Duration::from_millis(every_ms)).await?),
        Tool::Udp { to, every_ms } => report(&udp::udp(to, Duration::from_millis(every_ms)).await?),
        Tool::Spread { to, per_second } => report(&spread::spread(to, per_second).await?),
        Tool::SpinServe { listen, cpu } => spin::serve(listen, cpu),
        Tool::SpinConnect { to, cpu, millis } => {
            report(&spin::connect_for(&to, cpu, Duration::from_millis(millis))?)
        }
        Tool::Forward { device, from, to } => forward::forward(&device, from, to),
        Tool::Forge {
            from,
            device,
            to,
            identity,
            inner_source,
            inner_destination,
            count,
        } => {
            forge::forge(
                from,
                &device,
                to,
                identity,
                inner_source,
                inner_destination,
                count,
            )
            .await
        }
    }
}

fn report(counts: &impl Serialize) -> Result<()> {
    println!("{}", serde_json::to_string(counts)?);
    Ok(())
}
