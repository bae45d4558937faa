//! Certificates of the chart's pods: they show their projected service-account token to the server's enrolment service.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use clustermesh_api::Endpoint;
use clustermesh_ca::Certificate;
use clustermesh_client::enrolment::{EnrolError, Enrolling, enrol};
use clustermesh_kubernetes_admin::cluster::{
    self, AUDIENCE, FIRST_PAUSE, NODE, OPERATOR, PAGE, READER, RESPONDER,
};
use clustermesh_process::{Backoff, KnownAuthority, LastFault, TlsPaths};
use clustermesh_rpc::v1::enrol_request::Proof;
use futures_util::future::select_ok;
use kube::Client;
use tokio::time::{sleep, timeout};
use toml::{Table, Value};
use tracing::{info, warn};

use super::{ServerArgs, path_value, replace, section};

/// A pod gets a new certificate each day, and can do without for two more.
pub(super) const RENEWED_AFTER: Duration = Duration::from_secs(86_400);
const LIFE_SECONDS: i64 = 3 * 86_400;
/// The kubelet gives each container the API server's CA and the pod's own token here.
pub(super) const ACCOUNT_FOLDER: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Longest pause between two attempts to get the first certificate.
const PAUSE_MAX: Duration = Duration::from_secs(3);
/// Time that a pod with a certificate waits for the next one at its start, before and after [`RENEWED_AFTER`].
const YOUNG_WAIT: Duration = Duration::from_secs(3);
const OLD_WAIT: Duration = Duration::from_secs(15);

/// Arguments of pods that get their certificate from the server.
#[derive(Clone, Debug, clap::Args)]
pub struct AskingArgs {
    /// Port where the server gives out certificates
    #[arg(long, value_name = "PORT", default_value_t = 12381)]
    pub enrolment_port: u16,
    /// Projected service-account token of this pod
    #[arg(
        long,
        value_name = "FILE",
        default_value = "/var/run/secrets/clustermesh.io/token"
    )]
    pub token: PathBuf,
}

/// Arguments of `setup server` about the certificates that the server gives out.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct GivingArgs {
    /// Port where nodes and machines get their certificates
    #[arg(long, value_name = "PORT", default_value_t = 12381)]
    pub enrolment_port: u16,
    /// Give the pod of the page an operator's certificate
    #[arg(long)]
    pub ui: bool,
    /// Let the pods of connectors join
    #[arg(long)]
    pub connectors: bool,
    /// Host of the API server, which says whose a token is. Without it, pods get no certificates
    #[arg(long, value_name = "HOST", env = "KUBERNETES_SERVICE_HOST")]
    pub api_host: Option<String>,
    /// Port of the API server
    #[arg(
        long,
        value_name = "PORT",
        env = "KUBERNETES_SERVICE_PORT",
        default_value_t = 443
    )]
    pub api_port: u16,
}

/// Adds the enrolment port to those that stay in clear, because nobody has a key before a certificate. `default` are the others,
/// unless the settings name some.
pub(super) fn add_control_port(encryption: &mut Table, default: &[u16], port: u16) -> Result<()> {
    let ports = encryption.entry("control_ports").or_insert_with(|| {
        default
            .iter()
            .map(|port| i64::from(*port))
            .collect::<Vec<_>>()
            .into()
    });
    let ports = ports
        .as_array_mut()
        .context("control_ports is not a list")?;
    let port = Value::Integer(port.into());
    if !ports.contains(&port) {
        ports.push(port);
    }
    Ok(())
}

/// Completes the server's configuration so that it signs with the cluster's CA.
pub(super) fn serve(args: &ServerArgs, listen: &str, table: &mut Table) -> Result<()> {
    let giving = &args.giving;
    let listen = format!("{listen}:{}", giving.enrolment_port);
    table.insert("listen_enrolment".to_owned(), listen.into());
    let enrolment = section(table, "enrolment")?;
    for (key, file) in super::authority::FILES {
        enrolment.insert(key.to_owned(), path_value(&args.out.join(file)));
    }
    let Some(host) = &giving.api_host else {
        return Ok(());
    };
    let account = |name: &str| format!("system:serviceaccount:{}:{name}", args.namespace);
    let own = |file: &str| path_value(&Path::new(ACCOUNT_FOLDER).join(file));
    let settings: [(&str, Value); 9] = [
        (
            "url",
            Endpoint {
                host,
                port: giving.api_port,
            }
            .url()
            .into(),
        ),
        ("ca", own("ca.crt")),
        ("token_file", own("token")),
        ("audience", AUDIENCE.into()),
        ("node_account", account(NODE).into()),
        ("cli_operator_account", account(OPERATOR).into()),
        ("cli_reader_account", account(READER).into()),
        ("cli_responder_account", account(RESPONDER).into()),
        ("certificate_life_seconds", LIFE_SECONDS.into()),
    ];
    let page = giving
        .ui
        .then(|| ("operator_account", account(PAGE).into()));
    let connectors = giving
        .connectors
        .then(|| ("connector_account", account("clustermesh-connector").into()));
    let settings = settings.into_iter().chain(page).chain(connectors);
    section(enrolment, "kubernetes")?.extend(settings.map(|(key, value)| (key.to_owned(), value)));
    Ok(())
}

/// Time since the certificate was issued; `None` if that cannot be known.
pub(super) fn age(path: &Path) -> Option<Duration> {
    let written = std::fs::metadata(path).and_then(|found| found.modified());
    let written = written.ok()?;
    // A rotation of the CA rewrites the file, and keeps the certificate's dates.
    let held = Certificate::from_pem(&std::fs::read_to_string(path).ok()?).ok();
    let issued = held.and_then(|held| u64::try_from(held.issue_time()).ok());
    let issued = issued.map_or(written, |seconds| {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    });
    SystemTime::now().duration_since(written.min(issued)).ok()
}

/// A pod that gets its certificate from the server.
pub(super) struct Pod<'a> {
    pub client: &'a Client,
    pub args: &'a AskingArgs,
    pub cluster: &'a str,
    pub namespace: &'a str,
    /// The node that the certificate is to name.
    pub node: &'a str,
    /// The key is made if it is not there, and never leaves the pod's machine.
    pub files: TlsPaths,
}

impl Pod<'_> {
    /// Asks until there is a certificate, or the server says that there will be none.
    pub async fn wait_for_certificate(&self) -> Result<()> {
        let mut backoff = Backoff::new(FIRST_PAUSE, PAUSE_MAX);
        let mut last = LastFault::default();
        while let Err(error) = self.ask().await {
            if matches!(error.downcast_ref(), Some(EnrolError::Call(call)) if call.is_denied()) {
                return Err(error);
            }
            if last.raise(&error) {
                info!(reason = last.current(), "waiting for a certificate");
            }
            sleep(backoff.pause()).await;
        }
        Ok(())
    }

    /// Replaces the certificate of an earlier start, which may have ended or name another node. An agent must restart also while the
    /// server is away, and soon if its certificate is young.
    pub async fn try_to_renew(&self) {
        let renewed = if age(&self.files.cert).is_some_and(|age| age < RENEWED_AFTER) {
            timeout(YOUNG_WAIT, self.ask()).await
        } else {
            timeout(OLD_WAIT, self.wait_for_certificate()).await
        };
        if let Err(error) = renewed.context("no answer").flatten() {
            let error = format!("{error:#}");
            warn!(error, "using the certificate of the last start");
        }
    }

    /// Asks all servers at once, so that a dead one delays nothing.
    pub async fn ask(&self) -> Result<()> {
        let ca = cluster::published_ca(self.client, self.namespace).await?;
        let ca = ca.context("the server has not published its CA yet")?;
        let port = self.args.enrolment_port;
        let urls = cluster::server_endpoints(self.client, self.cluster, port).await?;
        ensure!(!urls.is_empty(), "no node has a server yet");
        let token = std::fs::read_to_string(&self.args.token).with_context(|| {
            let path = self.args.token.display();
            format!("cannot read the pod's token {path}; upgrade the chart with the image")
        })?;
        // The CA in `files` changes only with the certificate that it has signed.
        let published = self.files.ca.with_extension("published");
        replace(&published, ca.as_bytes(), 0o644)?;
        let asking = urls.into_iter().map(|url| {
            let asking = Enrolling {
                url,
                authority: KnownAuthority::Pem((&published).into()),
                node: self.node.to_owned(),
                proof: Proof::ServiceAccountToken(token.trim().to_owned()),
            };
            Box::pin(async move { enrol(&asking, &self.files).await })
        });
        let answer = select_ok(asking).await.map(drop);
        answer.with_context(|| format!("no certificate from the servers' port {port}"))
    }
}
