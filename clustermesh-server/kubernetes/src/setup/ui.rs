//! The pod of the page: an operator's certificate.

use std::path::PathBuf;

use anyhow::Result;
use clustermesh_process::TlsPaths;
use kube::Client;
use tracing::info;

use super::enrolment::{AskingArgs, Pod};

/// Arguments of `setup ui`.
#[derive(Clone, Debug, clap::Args)]
pub struct UiArgs {
    /// Name of the cluster
    #[arg(long, value_name = "NAME")]
    pub cluster: String,
    /// Namespace of the chart
    #[arg(long, value_name = "NAME", env = "NAMESPACE")]
    pub namespace: String,
    /// Directory for the certificate
    #[arg(long, value_name = "DIR", default_value = "/run/clustermesh-ui")]
    pub out: PathBuf,
    /// Certificate of the page
    #[command(flatten)]
    pub asking: AskingArgs,
}

/// Gets the certificate with which the page asks the server and the agents.
///
/// # Errors
/// The server refuses.
pub async fn ui(client: &Client, args: &UiArgs) -> Result<()> {
    let pod = pod(client, args);
    pod.wait_for_certificate().await?;
    info!(path = %pod.files.cert.display(), "the page may start");
    Ok(())
}

/// This pod, as it asks for its certificate.
pub(super) fn pod<'a>(client: &'a Client, args: &'a UiArgs) -> Pod<'a> {
    Pod {
        client,
        args: &args.asking,
        cluster: &args.cluster,
        namespace: &args.namespace,
        // An operator's certificate names no node.
        node: "page",
        files: TlsPaths {
            ca: args.out.join("ca.crt"),
            cert: args.out.join("operator.crt"),
            key: args.out.join("operator.key"),
        },
    }
}
