//! Decides whether a machine that joins reaches its servers through the proxy in `HTTPS_PROXY`.
//!
//! The choice holds for this process, and `join` writes it into the configuration: a service has not the shell's environment.

use std::io;
use std::time::Duration;

use anyhow::bail;
use clustermesh_api::Endpoint;
use clustermesh_client::enrolment::{Enrolling, enrol};
use clustermesh_process::dial;
use clustermesh_process::proxy::Proxy;
use clustermesh_rpc::v1::EnrolResponse;
use tokio::time::timeout;

use crate::settings;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the `HOST:PORT` that this machine dials for `url`: its proxy, or else the server.
pub fn first_hop(url: &str) -> Option<String> {
    let Endpoint { host, port } = Endpoint::of_url(url)?;
    let hop = dial::proxy().and_then(|proxy| proxy.hop(host, port).ok().flatten());
    Some(hop.map_or_else(|| Endpoint { host, port }.to_string(), |hop| hop.address))
}

/// Uses the environment's proxy for `url`. Many hosts have one only for the internet, so a refusal leaves a direct way open.
///
/// # Errors
/// The server does not answer directly, and the proxy's URL or its credentials are wrong. Waiting would not help.
pub async fn choose(url: &str) -> anyhow::Result<()> {
    let proxy = Proxy::new(None, None, |name| std::env::var(name).ok());
    let (Some(proxy), Some(Endpoint { host, port })) = (proxy, Endpoint::of_url(url)) else {
        return Ok(());
    };
    if matches!(proxy.hop(host, port), Ok(None)) {
        return Ok(());
    }
    let proxied = timeout(CONNECT_TIMEOUT, proxy.connect(host, port)).await;
    if let Err(error) = proxied.unwrap_or_else(|late| Err(late.into())) {
        let direct = timeout(CONNECT_TIMEOUT, dial::connect((host, port))).await;
        if let Ok(Ok(_)) = direct {
            println!("HTTPS_PROXY does not lead to {url} ({error}); connecting directly");
            return Ok(());
        }
        // A refusal shows a direct path to a server that restarts.
        let is_refused =
            matches!(&direct, Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused);
        if error.kind() == io::ErrorKind::InvalidInput && !is_refused {
            bail!("{url} does not answer directly, and HTTPS_PROXY does not lead there: {error}");
        }
    }
    dial::use_proxy(Some(proxy));
    Ok(())
}

/// Only an entry point relays for a machine. Other ports must see its own address, so it asks those again without the proxy.
pub async fn settle(asking: &Enrolling, member: EnrolResponse) -> EnrolResponse {
    let Some(proxy) = dial::proxy().filter(|_| !member.by_entry_point) else {
        return member;
    };
    dial::use_proxy(None);
    let direct = enrol(asking, &settings::tls_files()).await;
    direct.unwrap_or_else(|_| {
        dial::use_proxy(Some(proxy));
        member
    })
}
