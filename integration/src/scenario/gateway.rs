//! An HTTPS client outside the mesh, for gateways.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use rcgen::{CertificateParams, DnType, KeyPair};

use super::{WAIT_SECONDS, until};
use crate::lab::cluster::Cluster;
use crate::lab::host::{command_in, run};

/// The name in certificates and routes.
pub const HOST: &str = "shop.example";
/// Requests on one connection.
pub const BATCH: usize = 20;

/// Numbers of responses, by the name of the backend, or by the status if that is not 200.
pub type Answers = BTreeMap<String, usize>;

/// A self-signed certificate for [`HOST`], in PEM.
#[derive(Debug)]
pub struct Certificate {
    /// The certificate.
    pub chain: String,
    /// Its key.
    pub key: String,
    name: &'static str,
}

impl Certificate {
    /// Makes one. `name` tells it from others.
    ///
    /// # Errors
    /// When there are no random numbers.
    pub fn new(name: &'static str) -> Result<Self> {
        let (key, mut params) = (
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
            CertificateParams::new([HOST.to_owned()])?,
        );
        params.distinguished_name.push(DnType::CommonName, name);
        Ok(Self {
            chain: params.self_signed(&key)?.pem(),
            key: key.serialize_pem(),
            name,
        })
    }
}

/// curl on a cluster's router.
#[derive(Debug)]
pub struct Client {
    netns: String,
    trusted: PathBuf,
}

impl Client {
    /// A client that accepts only these certificates. It keeps them in `folder`.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn new(cluster: &Cluster, folder: &Path, trusted: &[&Certificate]) -> Result<Self> {
        let file = folder.join(format!(
            "trusted-{}.pem",
            String::from_iter(trusted.iter().map(|of| of.name))
        ));
        std::fs::write(
            &file,
            String::from_iter(trusted.iter().map(|of| of.chain.as_str())),
        )?;
        Ok(Self {
            netns: cluster.router_netns().to_owned(),
            trusted: file,
        })
    }

    /// Runs curl with connections to `to`, whatever the URL says. Returns its output.
    ///
    /// # Errors
    /// When a request gets no response.
    pub async fn curl(&self, to: SocketAddr, arguments: &[&str]) -> Result<String> {
        let mut curl = command_in(&self.netns, None, Path::new("curl"));
        curl.args([
            "--silent",
            "--show-error",
            "--fail-early",
            "--noproxy",
            "*",
            "--max-time",
            WAIT_SECONDS,
        ]);
        // An address that is not announced yet must not use up the whole wait.
        curl.args([
            "--connect-timeout",
            "20",
            "--connect-to",
            &format!("::{to}"),
        ]);
        let output = run(curl.arg("--cacert").arg(&self.trusted).args(arguments)).await?;
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Sends a [`BATCH`] of requests on one HTTPS connection.
    ///
    /// # Errors
    /// When one gets no response.
    pub async fn batch(&self, to: SocketAddr) -> Result<Answers> {
        let url = format!("https://{HOST}/[1-{BATCH}]");
        let format = "\n>%{http_code} %header{server}\n";
        let output = self
            .curl(to, &["--rate", "100/s", "--write-out", format, &url])
            .await?;
        let mut answers = Answers::new();
        for line in output.lines().filter_map(|line| line.strip_prefix('>')) {
            let name = line.trim_prefix("200 ");
            *answers.entry(name.to_owned()).or_default() += 1;
        }
        Ok(answers)
    }

    /// Waits until this backend answers a whole batch.
    ///
    /// # Errors
    /// When that does not happen in time.
    pub async fn until_only(&self, to: SocketAddr, backend: &str) -> Result<()> {
        until(&format!("{backend} answers at {to}"), || async {
            let answers = self.batch(to).await?;
            ensure!(answers.get(backend) == Some(&BATCH), "{answers:?}");
            Ok(Some(()))
        })
        .await
    }

    /// Sends batches to all addresses from before `change` until after it. Returns the number of requests.
    ///
    /// # Errors
    /// When `change` fails, or a request is not answered by one of the `backends`.
    pub async fn without_failure(
        &self,
        to: &[SocketAddr],
        backends: &[&str],
        change: impl Future<Output = Result<()>>,
    ) -> Result<usize> {
        let is_done = AtomicBool::new(false);
        let load = async |to: SocketAddr| {
            let mut requests = 0;
            while !is_done.load(Ordering::Relaxed) {
                let answers = self.batch(to).await?;
                let good: usize = backends.iter().filter_map(|name| answers.get(*name)).sum();
                ensure!(good == BATCH, "requests to {to} have failed: {answers:?}");
                requests += BATCH;
            }
            Ok(requests)
        };
        let changed = async {
            // By the end of this batch the load is under way.
            self.batch(to[0]).await?;
            change.await?;
            is_done.store(true, Ordering::Relaxed);
            Ok(())
        };
        let (requests, ()) =
            tokio::try_join!(try_join_all(to.iter().map(|to| load(*to))), changed)?;
        Ok(requests.iter().sum())
    }
}
