//! `[enrolment]`: how machines and nodes get their certificates from this server.

use std::net::SocketAddr;
use std::path::PathBuf;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use super::{fault, replica::check_url};

/// `enrolment.certificate_life_seconds`: machines cannot renew in less, and a stolen key should not last longer.
const CERTIFICATE_LIFE_SECONDS: std::ops::RangeInclusive<u32> = 15..=30 * 24 * 3600;

/// `enrolment.return_seconds`: a year at most.
const RETURN_SECONDS_MAX: u32 = 365 * 24 * 3600;

/// `enrolment.requests_max`: more than an operator reads.
const REQUESTS_MAX: u32 = 1_000;

/// `[enrolment]`.
#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct EnrolmentSection {
    /// PEM file with the certificate of the authority that signs; it must also stand in `tls.ca`.
    pub ca_cert: PathBuf,
    /// PEM file with its key, readable for its owner only. Both files are reloaded, and `ca rotate` rewrites them.
    pub ca_key: PathBuf,
    /// PEM file in which another tool provides the CA. Whenever it has a new one, the servers rotate to that.
    pub next_ca_cert: Option<PathBuf>,
    /// PEM file with its key, readable for its owner only.
    pub next_ca_key: Option<PathBuf>,
    /// How machines reach `listen_enrolment`, `https://HOST:PORT`; default: `listen_enrolment`, if that is one address.
    pub url: Option<String>,
    /// Machines may also join at `listen_entry`, to which `advertise.endpoints` lead. Join commands then have the first one in place of `url`.
    #[serde(default)]
    pub entry_point: bool,
    /// The program `clustermesh-vm`, which machines fetch from here. Those with another processor get the file whose name has
    /// `-aarch64` or `-x86_64` added.
    pub program: Option<PathBuf>,
    /// Settings for the agents of machines, such as `[encryption]`: a TOML file with keys of the node's configuration.
    pub agent_settings: Option<PathBuf>,
    /// Life of a certificate; its holder renews it after two thirds.
    #[serde(default = "default_certificate_life_seconds")]
    pub certificate_life_seconds: u32,
    /// A machine that was off until its certificate ended gets another one by its key for so long; 0: it must join
    /// anew. Default: unlimited.
    pub return_seconds: Option<u32>,
    /// Networks of machines that this server sees under another address, such as a load balancer's. Their own addresses count all
    /// the same.
    #[serde(default)]
    pub machine_networks: Vec<IpNetwork>,
    /// Most machines that may ask the operator at once to let them in; 0: none.
    #[serde(default = "default_requests_max")]
    pub requests_max: u32,
    /// Whether machines may join. Without them the port serves only pods.
    #[serde(default = "default_machines")]
    pub machines: bool,
    /// The Kubernetes cluster whose pods get certificates.
    pub kubernetes: Option<KubernetesSection>,
}

/// `[enrolment.kubernetes]`.
#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct KubernetesSection {
    /// The API server, `https://HOST:PORT`.
    pub url: String,
    /// PEM file with the authorities that vouch for it.
    pub ca: PathBuf,
    /// File with the server's own token, which may create TokenReviews. It is read for each one.
    pub token_file: PathBuf,
    /// The audience that tokens of pods must have.
    pub audience: String,
    /// Pods of this account get the certificate of their node: `system:serviceaccount:NAMESPACE:NAME`.
    pub node_account: String,
    /// Pods of this account get an operator's.
    pub operator_account: Option<String>,
    /// Tokens of this account get an operator's certificate for an hour at most. RBAC decides which users get such tokens.
    pub cli_operator_account: Option<String>,
    /// The same for a reader's certificate.
    pub cli_reader_account: Option<String>,
    /// The same for a responder's certificate.
    pub cli_responder_account: Option<String>,
    /// Pods of this account join as connectors, each under its own name.
    pub connector_account: Option<String>,
    /// Life of these certificates.
    pub certificate_life_seconds: u32,
}

impl KubernetesSection {
    fn check(&self) -> Result<(), (String, String)> {
        let key = |name: &str| format!("enrolment.kubernetes.{name}");
        check_url(&self.url).map_err(|reason| fault(&key("url"), reason))?;
        if self.audience.is_empty() {
            return Err(fault(
                &key("audience"),
                "name the audience of the pods' projected tokens",
            ));
        }
        let accounts = [
            ("node_account", Some(&self.node_account)),
            ("operator_account", self.operator_account.as_ref()),
            ("cli_operator_account", self.cli_operator_account.as_ref()),
            ("connector_account", self.connector_account.as_ref()),
            ("cli_reader_account", self.cli_reader_account.as_ref()),
            ("cli_responder_account", self.cli_responder_account.as_ref()),
        ];
        for (name, account) in accounts {
            if account.is_some_and(|account| !account.starts_with("system:serviceaccount:")) {
                return Err(fault(
                    &key(name),
                    "write it as system:serviceaccount:NAMESPACE:NAME",
                ));
            }
        }
        check_life(
            &key("certificate_life_seconds"),
            self.certificate_life_seconds,
        )
    }
}

fn check_life(key: &str, seconds: u32) -> Result<(), (String, String)> {
    if CERTIFICATE_LIFE_SECONDS.contains(&seconds) {
        return Ok(());
    }
    let (low, high) = CERTIFICATE_LIFE_SECONDS.into_inner();
    Err(fault(key, format!("{seconds} is outside {low} to {high}")))
}

fn default_machines() -> bool {
    true
}

fn default_requests_max() -> u32 {
    100
}

fn default_certificate_life_seconds() -> u32 {
    24 * 3600
}

impl EnrolmentSection {
    /// How machines reach the port; `None` when nobody has said it.
    #[must_use]
    pub fn own_url(&self, listen: SocketAddr) -> Option<String> {
        let one = (!listen.ip().is_unspecified()).then(|| format!("https://{listen}"));
        self.url.clone().or(one)
    }

    pub(super) fn paths_mut(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        let kubernetes = self.kubernetes.iter_mut();
        [&mut self.ca_cert, &mut self.ca_key]
            .into_iter()
            .chain(&mut self.next_ca_cert)
            .chain(&mut self.next_ca_key)
            .chain(&mut self.program)
            .chain(&mut self.agent_settings)
            .chain(kubernetes.flat_map(|of| [&mut of.ca, &mut of.token_file]))
    }

    pub(super) fn check(&self) -> Result<(), (String, String)> {
        check_life(
            "enrolment.certificate_life_seconds",
            self.certificate_life_seconds,
        )?;
        self.kubernetes
            .iter()
            .try_for_each(KubernetesSection::check)?;
        if self.next_ca_cert.is_some() != self.next_ca_key.is_some() {
            return Err(fault(
                "enrolment.next_ca_cert",
                "next_ca_cert and next_ca_key come together",
            ));
        }
        if let Some(seconds) = self.return_seconds
            && seconds > RETURN_SECONDS_MAX
        {
            return Err(fault(
                "enrolment.return_seconds",
                format!("{seconds} is more than {RETURN_SECONDS_MAX}, which is a year"),
            ));
        }
        if self.requests_max > REQUESTS_MAX {
            return Err(fault(
                "enrolment.requests_max",
                format!("{} is more than {REQUESTS_MAX}", self.requests_max),
            ));
        }
        self.url.as_deref().map_or(Ok(()), |url| {
            check_url(url).map_err(|reason| fault("enrolment.url", reason))
        })
    }
}
