//! The server asks the real API server whose a token is.

use anyhow::{Result, bail, ensure};

use super::Scene;
use super::rows::{PRODUCT_NAMESPACE, clusters};
use crate::demo::Measured;

/// An agent's pod asks for certificates that are not its own. That it gets its own, the row before has shown.
pub async fn refused(scene: &mut Scene) -> Result<Measured> {
    let [a, _] = clusters(scene)?;
    let usual_token = "--token=/var/run/secrets/kubernetes.io/serviceaccount/token";
    let cases = [
        (usual_token, "audience"),
        ("", "so it gets no certificate for page"),
    ];
    for (token, reason) in cases {
        // The set-up of the page asks for a name that is no node's.
        let asked = format!(
            "exec daemonset/clustermesh-node --namespace={PRODUCT_NAMESPACE} --container=certificate -- \
             clustermesh-kubernetes setup ui --cluster={} --out=/tmp/asked {token}",
            a.name()
        );
        let Err(error) = a.kubectl(&asked).await else {
            bail!("a certificate was given: kubectl {asked}");
        };
        let error = format!("{error:#}");
        ensure!(
            error.contains(reason),
            "refused for another reason: {error}"
        );
    }
    Ok(Measured::new(
        2.0,
        "refusals",
        "both refused with their reason".to_owned(),
    ))
}
