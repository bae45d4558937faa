//! Opens and closes connections for a benchmark. It is a process of its own, because only a whole process can join a pod's cgroup.
//!
//! One thread is both client and server. Between two CPUs, the rate depends severalfold on where the hypervisor has put them.

use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use clap::Parser;
use clustermesh_integration::lab::tap::in_netns;
use nix::libc::linger;
use nix::sys::socket::{setsockopt, sockopt};

/// Closing resets the connection, so that no port waits for its reuse.
const RESET: linger = linger {
    l_onoff: 1,
    l_linger: 0,
};

#[derive(Parser)]
#[command(
    about = "Reads microseconds from each line, connects for so long, and prints the connections per second"
)]
pub struct Arguments {
    /// The path of the server's network namespace
    server: PathBuf,
    /// The address that leads there
    to: SocketAddrV4,
}

pub fn run(arguments: Arguments) -> Result<()> {
    let Arguments { server, to } = arguments;
    let listen = move || Ok(TcpListener::bind((Ipv4Addr::UNSPECIFIED, to.port()))?);
    let listener = in_netns(&server, listen)?;
    for line in std::io::stdin().lines() {
        let length = Duration::from_micros(line?.parse()?);
        let (begun, mut connections) = (Instant::now(), 0);
        while begun.elapsed() < length {
            let client = TcpStream::connect(to).with_context(|| format!("connect to {to}"))?;
            setsockopt(&client, sockopt::Linger, &RESET)?;
            let _accepted = listener.accept()?;
            drop(client);
            connections += 1;
        }
        println!("{}", f64::from(connections) / begun.elapsed().as_secs_f64());
    }
    Ok(())
}
