//! A part of `make bench-mesh`: holds the records of a mesh like an agent, and prints the bytes by which its memory grows.

use std::path::PathBuf;

use anyhow::Result;
use clap::Parser;
use clustermesh_bench::mesh::memory;
use clustermesh_client::{ClientConfig, TlsPaths};

#[derive(Parser)]
#[command(
    about = "Holds the records of a mesh like an agent and prints the memory that this takes, in bytes"
)]
pub struct Arguments {
    /// URL of a server
    #[arg(long)]
    endpoint: String,
    /// Its authority
    #[arg(long)]
    ca: PathBuf,
    /// Certificate of a node
    #[arg(long)]
    cert: PathBuf,
    /// Its key
    #[arg(long)]
    key: PathBuf,
    /// As in the agent's configuration
    #[arg(long)]
    remote_pods_max: u32,
}

#[tokio::main(flavor = "current_thread")]
pub async fn run(arguments: Arguments) -> Result<()> {
    let Arguments {
        endpoint,
        ca,
        cert,
        key,
        remote_pods_max,
    } = arguments;
    let config = ClientConfig {
        endpoints: vec![endpoint],
        tls: Some(TlsPaths { ca, cert, key }.into()),
        server_name: None,
    };
    println!("{}", memory::of_agent(&config, remote_pods_max).await?);
    Ok(())
}
