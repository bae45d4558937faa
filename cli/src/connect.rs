//! From flags to a connection.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Error, Result, anyhow, bail};
use clustermesh_client::{Client, ClientConfig, ClientError, NO_LEADER, Route, TlsMaterial};
use clustermesh_kubernetes_admin::access::{Access, Installation, NoKubeconfig, wait_until_ready};
use clustermesh_process::{CertificateSubject, Organisation, said_once};
use clustermesh_rpc::v1::ConnectionFailure as Failure;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;

use crate::global::GlobalArgs;
use crate::output;

const GIVE_CERTIFICATE: &str =
    "give --ca, --cert and --key, or set CLUSTERMESH_CA, CLUSTERMESH_CERT and CLUSTERMESH_KEY";

/// How to reach a cluster's servers and agents.
#[derive(Debug, Clone)]
pub struct Way {
    pub config: ClientConfig,
    /// `None`: by TCP, with the certificate of the flags.
    pub access: Option<Arc<Access>>,
}

impl Way {
    /// Chooses the way that the flags name. With a kubeconfig, the first call gets a certificate.
    pub async fn of(global: &GlobalArgs) -> Result<Self> {
        Self::within(global, None).await
    }

    /// The same, but waits up to `limit` for a server on Kubernetes that is not ready.
    pub async fn within(global: &GlobalArgs, limit: Option<Duration>) -> Result<Self> {
        let Some(access) = &global.access else {
            if global.names_cluster() {
                bail!(
                    "name the cluster either with --context or --kubeconfig, or with --endpoint, --ca, --cert and --key"
                );
            }
            let config = config(global)?;
            return Ok(Self {
                config,
                access: None,
            });
        };
        let access = access.get_or_try_init(|| open(global, limit)).await?;
        Ok(Self {
            config: access.config(),
            access: Some(Arc::clone(access)),
        })
    }

    /// The route to servers.
    pub fn route(&self) -> Option<Arc<dyn Route>> {
        self.access.clone().map(|access| access as Arc<dyn Route>)
    }

    /// A client of the servers, which connects with its first call.
    pub fn client(&self) -> Result<Client, ClientError> {
        Client::new_through(&self.config, self.route())
    }

    pub async fn connect(&self) -> Result<Client, ClientError> {
        Client::connect_through(&self.config, self.route()).await
    }
}

async fn open(global: &GlobalArgs, limit: Option<Duration>) -> Result<Arc<Access>> {
    let found = Installation::find(&global.target()).await;
    let installation = found.map_err(|error| match error.is::<NoKubeconfig>() {
        true => anyhow!("{error}. For a cluster without Kubernetes, {GIVE_CERTIFICATE}"),
        false => error,
    })?;
    let open = || Access::open(installation.clone());
    Ok(Arc::new(match limit {
        Some(limit) => wait_until_ready(limit, output::note, open).await?,
        None => open().await?,
    }))
}

/// A client of the servers of a Kubernetes cluster that the global flags need not name.
pub async fn client_of(cluster: &Installation) -> Result<Client> {
    let access = Arc::new(Access::open(cluster.clone()).await?);
    let way = Way {
        config: access.config(),
        access: Some(access),
    };
    Ok(way.client()?)
}

/// The client's settings, from the flags that name a server and a certificate.
pub fn config(global: &GlobalArgs) -> Result<ClientConfig> {
    let tls = match (&global.ca, &global.cert, &global.key) {
        (Some(ca), Some(cert), Some(key)) => Some(TlsMaterial {
            ca: ca.into(),
            cert: cert.into(),
            key: key.into(),
        }),
        (None, None, None) => None,
        (ca, cert, key) => {
            let missing: Vec<&str> = [("--ca", ca), ("--cert", cert), ("--key", key)]
                .into_iter()
                .filter(|(_, value)| value.is_none())
                .map(|(flag, _)| flag)
                .collect();
            bail!(
                "--ca, --cert and --key belong together: {} missing",
                missing.join(" and ")
            );
        }
    };
    Ok(ClientConfig {
        endpoints: global.endpoint.clone(),
        tls,
        server_name: global.server_name.clone(),
    })
}

/// Connects to the server. Of several endpoints, skips those whose replica reports that it has no leader, unless all
/// do. Such a replica is cut off, or was taken out of service.
pub async fn connect(global: &GlobalArgs) -> Result<Client> {
    let mut way = Way::of(global).await?;
    let endpoints = &way.config.endpoints;
    if way.config.tls.is_none() && endpoints.iter().any(|url| url.starts_with("https://")) {
        bail!(GIVE_CERTIFICATE);
    }
    for _ in 1..way.config.endpoints.len() {
        let client = way.connect().await?;
        match client.store_status().await {
            Ok(status) if status.errors.iter().any(|error| error == NO_LEADER) => {
                way.config.endpoints.rotate_left(1);
            }
            // If this call is refused or fails, the command itself reports the reason.
            _ => return Ok(client),
        }
    }
    Ok(way.connect().await?)
}

/// The error's text for the operator: every cause once, and a remedy if a connection failed or the server refused the
/// call. Some servers, such as etcd, give fewer details.
pub fn explain(global: &GlobalArgs, error: &Error) -> String {
    if let Some(status) = error.downcast_ref::<tonic::Status>() {
        return format!("the node agent answers: {}", status.message());
    }
    let text = said_once(error.as_ref());
    let client = error
        .chain()
        .find_map(|cause| cause.downcast_ref::<ClientError>());
    match client.and_then(|client| remedy(global, client)) {
        Some(remedy) => format!("{text}; {remedy}"),
        None => text,
    }
}

fn remedy(global: &GlobalArgs, error: &ClientError) -> Option<String> {
    if let Some(access) = global.access.as_ref().and_then(|access| access.get()) {
        return remedy_on_kubernetes(access, error);
    }
    if error.is_denied() {
        return global.cert.as_deref().map(holder);
    }
    if error.is_unimplemented() {
        return Some(
            "the server has no such call. It may be a plain store, without [cluster] in its configuration, which has no nodes, services and manifests"
                .to_owned(),
        );
    }
    let is_clear = match error {
        ClientError::Connect(_) => global.endpoint.iter().any(|url| url.starts_with("http://")),
        ClientError::Status { endpoint, .. } => {
            error.is_broken() && endpoint.starts_with("http://")
        }
        _ => false,
    };
    let is_running =
        "is clustermesh-server running there? --endpoint or CLUSTERMESH_ENDPOINT says where";
    let remedy = match error.failure() {
        Failure::UnknownIssuer | Failure::WrongName | Failure::BadCertificate => {
            "--ca must name the CA of the server's certificate, which must be for the endpoint's host or --server-name"
        }
        Failure::Expired | Failure::NotYetValid => {
            "check this machine's clock. If it is right, replace the server's certificate"
        }
        Failure::ClientRejected | Failure::ClientExpired | Failure::ClientUnknownIssuer => {
            "the server does not take the certificate of --cert: its own CA must have signed it, and it must not have expired"
        }
        Failure::ClientRevoked => "the certificate of --cert is revoked: issue a new one",
        Failure::NotTls => {
            "what listens there does not speak TLS: --endpoint names the server's `listen_client`"
        }
        _ if is_clear => {
            "http:// is for `listen_client_clear`, on the server's own machine; everything else is https://"
        }
        Failure::Unresolved | Failure::PortClosed | Failure::NoAnswer => is_running,
        Failure::Other if matches!(error, ClientError::Connect(_)) => is_running,
        Failure::Other if error.is_broken() => {
            "the server ended the connection: its log says why, a certificate in --cert that it does not take for instance"
        }
        Failure::Other if error.is_stalled() => {
            "more than half of the store's replicas must run and reach each other: `clustermesh status` shows who is missing"
        }
        Failure::Other | Failure::Denied => return None,
    };
    Some(remedy.to_owned())
}

fn remedy_on_kubernetes(access: &Access, error: &ClientError) -> Option<String> {
    if error.is_denied() {
        let missing = access.missing_permission()?;
        return Some(if access.is_responder() {
            format!("you may only read, evacuate and drill, because {missing}")
        } else {
            format!(
                "you may only read, because {missing}. To evacuate and drill, clustermesh-responder is enough"
            )
        });
    }
    let flags = access.installation().flags();
    error
        .is_transient()
        .then(|| format!("`kubectl {flags} get pods` shows whether the server's pods are ready"))
}

fn holder(cert: &Path) -> String {
    let shown = cert.display();
    let held = CertificateDer::from_pem_file(cert)
        .map_err(|error| error.to_string())
        .and_then(|der| {
            CertificateSubject::from_certificate(&der).map_err(|error| error.to_string())
        });
    let operator = Organisation::Operator.as_str();
    match held {
        Ok(held) if held.organisation == Organisation::Operator => format!(
            "--cert {shown} is that of {operator} {} of cluster {}: check that the server belongs to this cluster, \
             and that etcd's auth gives this user the permission",
            held.common_name, held.cluster
        ),
        Ok(held) => format!(
            "--cert {shown} is that of {} {} of cluster {}: give one of {operator}, as `clustermesh dev-ca issue \
             operator` makes",
            held.organisation.as_str(),
            held.common_name,
            held.cluster
        ),
        Err(reason) => format!("--cert {shown} names nobody: {reason}"),
    }
}

#[cfg(test)]
mod tests {
    use rcgen::DnType;

    use super::*;

    #[test]
    fn a_refused_call_comes_with_whose_certificate_it_was_and_whose_is_needed() {
        let folder = tempfile::tempdir().unwrap();
        let cert = folder.path().join("w1.crt");
        let said = |organisation: Organisation| {
            let mut params = rcgen::CertificateParams::new(Vec::new()).unwrap();
            params.distinguished_name = rcgen::DistinguishedName::new();
            for (kind, value) in [
                (DnType::OrganizationName, organisation.as_str()),
                (DnType::OrganizationalUnitName, "c1"),
                (DnType::CommonName, "w1"),
            ] {
                params.distinguished_name.push(kind, value);
            }
            let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
            std::fs::write(&cert, params.self_signed(&key).unwrap().pem()).unwrap();
            holder(&cert)
        };
        let node = said(Organisation::Node);
        assert!(
            node.contains(
                "is that of clustermesh:node w1 of cluster c1: give one of clustermesh:operator"
            ),
            "{node}"
        );
        assert!(said(Organisation::Operator).contains("auth"));
        std::fs::write(&cert, "none").unwrap();
        assert!(holder(&cert).contains("names nobody"));
    }

    #[test]
    fn the_type_of_an_error_chooses_the_remedy_and_never_its_text() {
        use tonic::Status;

        let advice = |scheme: &str, status: Status, failure| {
            let error = ClientError::Status {
                endpoint: format!("{scheme}://s1:2379"),
                message: status.message().to_owned(),
                status: Box::new(status),
                failure,
            };
            remedy(&GlobalArgs::of(&[]), &error)
        };
        let broken = || Status::from_error(Box::new(std::io::Error::other("")));
        let late = Status::from_error(Box::new(tonic::TimeoutExpired(())));
        for (status, failure, expected) in [
            (late, Failure::Other, "who is missing"),
            (
                Status::unavailable(NO_LEADER),
                Failure::Other,
                "who is missing",
            ),
            (Status::unimplemented(""), Failure::Other, "plain store"),
            (broken(), Failure::Other, "ended the connection"),
            (broken(), Failure::PortClosed, "running there"),
            (broken(), Failure::UnknownIssuer, "--ca"),
            (broken(), Failure::Expired, "clock"),
            (broken(), Failure::ClientUnknownIssuer, "must have signed"),
            (broken(), Failure::NotTls, "listen_client"),
        ] {
            let text = advice("https", status, failure).expect(expected);
            assert!(text.contains(expected), "{text}");
        }
        assert!(
            advice("http", broken(), Failure::Other)
                .unwrap()
                .contains("https://")
        );
        for quoted in ["invalid peer certificate", "broken pipe", NO_LEADER] {
            assert_eq!(
                advice("http", Status::invalid_argument(quoted), Failure::Other),
                None
            );
        }
    }

    #[tokio::test]
    async fn a_command_never_goes_to_another_cluster_than_its_flags_name() {
        use clap::parser::ValueSource::{CommandLine, DefaultValue, EnvVariable};

        let chosen = |words: &[&str], argument: &str, source| {
            let mut global = GlobalArgs::of(words);
            global.choose_way(|id| (id == argument).then_some(source));
            global
        };
        let east = &["--context", "east"][..];
        for (words, argument, source, uses_kubeconfig) in [
            (&[][..], "endpoint", DefaultValue, true),
            (&[], "endpoint", CommandLine, false),
            (&[], "cert", EnvVariable, false),
            (east, "endpoint", EnvVariable, true),
            (east, "cert", EnvVariable, true),
        ] {
            let is_used = chosen(words, argument, source).access.is_some();
            assert_eq!(is_used, uses_kubeconfig, "{words:?} {argument} {source:?}");
        }
        let both = Way::of(&chosen(east, "endpoint", CommandLine)).await;
        assert!(both.unwrap_err().to_string().contains("either"));
    }

    #[test]
    fn a_failed_connection_comes_with_what_to_look_at() {
        let global = GlobalArgs::of(&["--endpoint", "https://s1:2379"]);
        let error = ClientError::Connect("reason".to_owned().into());
        let text = explain(&global, &Error::new(error).context("task"));
        assert!(
            text.starts_with("task: cannot connect: reason; is clustermesh-server running"),
            "{text}"
        );
    }
}
