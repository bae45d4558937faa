//! Checks at which addresses a cluster's server answers.

use clustermesh_process::{ClientTls, Organisation, dial};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::config::Target;
use crate::connector::CONNECT_TIMEOUT;
use crate::{ClientConfig, ClientError};

/// Probes all `urls` at once, and returns those at which a server of `cluster` answers, sorted. Malformed ones do not answer.
///
/// A probe is a TLS handshake with the certificates of `config`. It also works after the own certificate has expired, because
/// with TLS 1.3 the client finishes first.
///
/// # Errors
/// The certificates cannot be read.
pub async fn probe_servers(
    config: &ClientConfig,
    cluster: &str,
    urls: &[String],
) -> Result<Vec<String>, ClientError> {
    let Some(files) = config.tls.clone() else {
        return Ok(Vec::new());
    };
    let (tls, mut probes) = (ClientTls::load(files)?, JoinSet::new());
    for url in urls {
        if let Ok(endpoint) = config.check_endpoint(url) {
            let probe = probe(tls.clone(), cluster.to_owned(), endpoint);
            probes.spawn(timeout(CONNECT_TIMEOUT, probe));
        }
    }
    let answers = probes.join_all().await.into_iter();
    let mut answering: Vec<String> = answers.flatten().flatten().collect();
    answering.sort();
    Ok(answering)
}

async fn probe(tls: ClientTls, cluster: String, endpoint: Target) -> Option<String> {
    let name = endpoint.tls_name?;
    let stream = dial::connect_server(&endpoint.host, endpoint.port).await;
    let connection = tls.connect(name, stream.ok()?).await.ok()?;
    // The CA may have certified a node for its own address, or another cluster's server.
    let subject = connection.peer_subject().ok()?;
    (subject.organisation == Organisation::Server && subject.cluster == cluster)
        .then_some(endpoint.url)
}
