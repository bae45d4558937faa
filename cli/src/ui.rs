//! `ui`: a page on loopback with a picture of the mesh and its problems, then Services, flows and the history.
//!
//! * `page`: the HTTP server for the browser.
//! * `question`: paths and parameters as questions.
//! * `mesh`: asks the server and the agents.
//! * `topology`, `link`, `services`, `traffic`: turn the answers into the page's contents, without any I/O.

mod link;
mod mesh;
mod page;
mod question;
mod services;
mod topology;
mod traffic;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;

use anyhow::{Context as _, Result};
use clap::Args;
use clustermesh_client::{Client, ClientError};
use clustermesh_process::{Startup, readiness};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::task::LocalSet;

use crate::connect::{Way, connect, explain};
use crate::flows::Others;
use crate::global::{GlobalArgs, Output};
use crate::output;
use mesh::Mesh;

#[derive(Debug, Args)]
pub struct UiArgs {
    /// Address of the page
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:9968", value_parser = parse_loopback)]
    pub listen: SocketAddr,
    /// Serve the page without a secret in its path, so that every user of this machine can open it
    #[arg(long)]
    pub no_token: bool,
    /// Port on which the agents listen: `hubble.port` in their configuration
    #[arg(long, value_name = "PORT", default_value_t = 4_244)]
    pub agent_port: u16,
    /// Answer `clustermesh-kubernetes check-ready` on this Unix socket
    #[arg(long, value_name = "PATH")]
    pub ready_socket: Option<PathBuf>,
    #[command(flatten)]
    pub others: Others,
}

fn parse_loopback(text: &str) -> Result<SocketAddr, String> {
    let address: SocketAddr = text
        .parse()
        .map_err(|_| "it is not ADDRESS:PORT, for example 127.0.0.1:9968".to_owned())?;
    if address.ip().is_loopback() {
        Ok(address)
    } else {
        Err(
            "it is not a loopback address, and the page has no TLS; from another machine use \
             `ssh -L 9968:127.0.0.1:9968`"
                .to_owned(),
        )
    }
}

pub async fn run(global: &GlobalArgs, args: &UiArgs) -> Result<()> {
    let server = server(global).await?;
    let listener = TcpListener::bind(args.listen).await.with_context(|| {
        format!(
            "cannot listen on {}; --listen takes another address",
            args.listen
        )
    })?;
    // A cookie would also go to other users' servers on this host, because cookies know no ports.
    let root = match args.no_token {
        true => String::new(),
        false => format!("/{}", hex::encode(rand::random::<[u8; 16]>())),
    };
    let url = format!("http://{}{root}/", listener.local_addr()?);
    match global.output {
        Output::Json => output::json(&json!({ "url": url }))?,
        Output::Table => output::print(&format!("Open {url} in a browser; Ctrl-C ends it.\n"))?,
    }
    let mesh = Rc::new(Mesh::new(global.clone(), server, args));
    let tasks = LocalSet::new();
    // The page is ready without the server, because it explains that outage.
    tokio::select! {
        _ = tasks.run_until(page::serve(listener, root.into(), mesh)) => Ok(()),
        failed = readiness::serve(args.ready_socket.clone(), Startup::new()) => Ok(failed?),
    }
}

/// Prepares the connection to the server, also while nobody answers there. The page then shows the reason, and asks again.
async fn server(global: &GlobalArgs) -> Result<Client> {
    match connect(global).await {
        Err(error)
            if matches!(
                error.downcast_ref::<ClientError>(),
                Some(ClientError::Connect(_))
            ) =>
        {
            let reason = explain(global, &error);
            output::note(&format!(
                "clustermesh: {reason}. The page asks again until the server answers."
            ));
            Ok(Way::of(global).await?.client()?)
        }
        connected => connected,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_page_waits_for_a_server_but_not_for_certificates() {
        // Nobody else gets the port while the test has it, and nobody listens there.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = socket.local_addr().unwrap();
        for (scheme, is_good) in [("http", true), ("https", false)] {
            let url = format!("{scheme}://{address}");
            let global = GlobalArgs::of(&["--endpoint", &url]);
            assert_eq!(server(&global).await.is_ok(), is_good, "{url}");
        }
    }

    #[test]
    fn only_this_machine_is_served() {
        for (address, is_good) in [
            ("127.0.0.1:0", true),
            ("[::1]:80", true),
            ("0.0.0.0:9968", false),
            ("192.0.2.1:9968", false),
            ("localhost", false),
        ] {
            assert_eq!(parse_loopback(address).is_ok(), is_good, "{address}");
        }
    }
}
