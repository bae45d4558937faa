//! Reads the Secrets that have the passwords of BGP neighbors. It polls them by name, so it needs no right to list Secrets.

use std::collections::BTreeSet;
use std::time::Duration;

use clustermesh_kubernetes_admin::cluster::reason;
use clustermesh_kubernetes_core::fabric::Passwords;
use clustermesh_kubernetes_core::objects::Name;
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

const READ_EVERY: Duration = Duration::from_secs(30);
/// Time limit of one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends the passwords of the `wanted` Secrets, until nobody listens any more.
pub async fn follow<Change>(
    client: Client,
    mut wanted: watch::Receiver<BTreeSet<Name>>,
    changes: mpsc::Sender<Change>,
    change: fn(Passwords) -> Change,
) {
    loop {
        let names = wanted.borrow_and_update().clone();
        let mut passwords = Passwords::new();
        for (namespace, name) in names {
            let password = read(&client, &namespace, &name)
                .await
                .map_err(|error| format!("the Secret {namespace}/{name} {error}"));
            passwords.insert((namespace, name), password);
        }
        if changes.send(change(passwords)).await.is_err()
            || matches!(timeout(READ_EVERY, wanted.changed()).await, Ok(Err(_)))
        {
            return;
        }
    }
}

async fn read(client: &Client, namespace: &str, name: &str) -> Result<String, String> {
    let secrets = Api::<Secret>::namespaced(client.clone(), namespace);
    let answer = timeout(CALL_TIMEOUT, secrets.get(name))
        .await
        .map_err(|_| "cannot be read: the API server does not answer")?;
    let secret = answer.map_err(|error| {
        format!(
            "must exist, and the Helm value bgp.secrets must name it: {}",
            reason(&error)
        )
    })?;
    let bytes = secret.data.unwrap_or_default().remove("password");
    let text = bytes.and_then(|bytes| String::from_utf8(bytes.0).ok());
    text.ok_or_else(|| "needs the key `password`, with text in UTF-8".to_owned())
}
