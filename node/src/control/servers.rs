//! Follows the addresses of the cluster's servers and the node's labels in the configuration file. Servers may move or
//! get replicas, and Kubernetes labels running nodes.

use std::time::Duration;

use clustermesh_client::{Client, ClientConfig};
use clustermesh_process::LastFault;
use tracing::{info, warn};

use crate::base::config::Config;
use crate::base::ticks;
use crate::contract::signals::Signals;

/// Interval at which the configuration is read.
const READ_EVERY: Duration = Duration::from_secs(2);

/// Makes the client use the endpoints that the configuration file names at present, and tells `signals` of them and its labels.
/// Never returns.
pub async fn follow(config: &Config, client: &Client, signals: Option<&Signals>) {
    let mut labels = config.labels.clone();
    let mut known = config.client();
    let mut last = LastFault::default();
    let (mut reads, mut parsed) = (ticks::every(READ_EVERY), None);
    loop {
        reads.tick().await;
        // Parsing it would be much of an idle agent's work.
        let text = std::fs::read(&config.file).ok();
        if text.is_some() && text == parsed && last.current().is_none() {
            continue;
        }
        parsed = text;
        let before = known.endpoints.clone();
        let read = tokio::task::block_in_place(|| read_again(config, client, &mut known));
        if let Some(signals) = signals.filter(|_| known.endpoints != before) {
            signals
                .server_endpoints
                .send_replace(Some(known.endpoints.clone()));
        }
        match read {
            Ok(new) => {
                last.clear();
                if let Some(signals) = signals
                    && new.cluster == config.cluster
                    && new.labels != labels
                {
                    labels = new.labels;
                    signals.labels.send_replace(Some(labels.clone()));
                    signals.hello_changes.send_replace(());
                }
            }
            Err(error) if last.raise(&error) => warn!(
                fault = last.current(),
                "cannot reload server.endpoints and labels from the configuration; keeping the previous ones"
            ),
            Err(_) => {}
        }
    }
}

fn read_again(
    config: &Config,
    client: &Client,
    known: &mut ClientConfig,
) -> anyhow::Result<Config> {
    let new = config.reload()?;
    let wanted = new.client();
    // A change of cluster or certificates needs a restart. The new endpoints belong to that change, so they are not
    // used before.
    let is_same = new.cluster == config.cluster
        && wanted.tls == known.tls
        && wanted.server_name == known.server_name;
    if is_same && wanted.endpoints != known.endpoints {
        client.set_endpoints(wanted.endpoints.clone())?;
        info!(endpoints = ?wanted.endpoints, "server.endpoints has changed; using the new servers");
        *known = wanted;
    }
    Ok(new)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn changed_endpoints_are_used_and_those_of_another_cluster_are_not() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("node.toml");
        let write = |cluster: &str, endpoint: &str| {
            let text = format!(
                "node = \"n1\"\ncluster = \"{cluster}\"\n[server]\nendpoints = [\"{endpoint}\"]\n"
            );
            std::fs::write(&path, text).unwrap();
        };
        write("a", "http://127.0.0.1:1");
        let config = Config::load(&path, &[]).unwrap();
        let client = Client::new(&config.client()).unwrap();
        let mut known = config.client();
        let mut read_again = || read_again(&config, &client, &mut known);
        write("a", "http://127.0.0.1:2");
        read_again().unwrap();
        assert_eq!(client.endpoint(), "http://127.0.0.1:2");
        write("b", "http://127.0.0.1:3");
        read_again().unwrap();
        // This would be clear text to another machine.
        write("a", "http://192.0.2.1:4");
        assert!(read_again().is_err());
        std::fs::remove_file(&path).unwrap();
        assert!(read_again().is_err());
        assert_eq!(client.endpoint(), "http://127.0.0.1:2");
    }
}
