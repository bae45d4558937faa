//! Each source of credentials, and where credentials may go.

use std::net::SocketAddr;
use std::sync::Arc;

use clustermesh_cloud::{Cloud, Delivery, Environment, ErrorKind, Provider};
use clustermesh_cloud_mocks::{CLIENT_SECRET, Fault, SERVICE_ACCOUNT_TOKEN, STATIC_KEYS};
use tempfile::NamedTempFile;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;

use crate::{Lab, PROVIDERS, environment};

const APPLICATION: [(&str, &str); 2] =
    [("AZURE_TENANT_ID", "tenant"), ("AZURE_CLIENT_ID", "client")];

fn driver(lab: &Lab, variables: &[(&str, &str)]) -> Cloud {
    Cloud::new(
        lab.settings(),
        "west",
        environment(&[&APPLICATION, variables].concat()),
    )
    .unwrap()
}

#[tokio::test]
async fn a_service_account_token_is_read_anew_for_each_exchange() {
    for (provider, variable, service) in [
        (Provider::Aws, "AWS_WEB_IDENTITY_TOKEN_FILE", "token"),
        (
            Provider::Aws,
            "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
            "pod-identity",
        ),
        (Provider::Gcp, "GCP_FEDERATED_TOKEN_FILE", "token"),
        (Provider::Azure, "AZURE_FEDERATED_TOKEN_FILE", "token"),
    ] {
        let lab = Lab::new(provider, Delivery::Interfaces);
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("token");
        let cloud = driver(
            &lab,
            &[
                (variable, file.to_str().unwrap()),
                ("AWS_ROLE_ARN", "arn:aws:iam::1:role/mesh"),
                (
                    "GCP_WORKLOAD_IDENTITY_PROVIDER",
                    "projects/1/locations/global/workloadIdentityPools/a/providers/b",
                ),
            ],
        );
        assert_eq!(
            cloud.inspect(&lab.n1).await.unwrap_err().kind,
            ErrorKind::Credentials
        );
        std::fs::write(&file, "secret-that-has-expired").unwrap();
        let error = cloud.inspect(&lab.n1).await.unwrap_err();
        assert!(
            error.kind == ErrorKind::Credentials && !format!("{error:?}").contains("secret"),
            "{error:?}"
        );
        std::fs::write(&file, format!("{SERVICE_ACCOUNT_TOKEN}\n")).unwrap();
        cloud.inspect(&lab.n1).await.unwrap();
        cloud.inspect(&lab.n2).await.unwrap();
        assert_eq!(lab.mock.logins(), [service]);
    }
}

#[tokio::test]
async fn secrets_in_the_environment_come_before_the_machines_identity() {
    for (provider, variable, secret, logins) in [
        (
            Provider::Aws,
            "AWS_SECRET_ACCESS_KEY",
            STATIC_KEYS.1,
            &[][..],
        ),
        (
            Provider::Azure,
            "AZURE_CLIENT_SECRET",
            CLIENT_SECRET,
            &["token"][..],
        ),
    ] {
        let lab = Lab::new(provider, Delivery::Interfaces);
        let with = |secret| {
            driver(
                &lab,
                &[("AWS_ACCESS_KEY_ID", STATIC_KEYS.0), (variable, secret)],
            )
        };
        let error = with("secret-that-is-wrong")
            .inspect(&lab.n1)
            .await
            .unwrap_err();
        assert!(
            error.kind == ErrorKind::Credentials && !format!("{error:?}").contains("secret"),
            "{error:?}"
        );
        with(secret).inspect(&lab.n1).await.unwrap();
        assert_eq!(lab.mock.logins(), logins);
    }
}

#[tokio::test]
async fn azure_says_why_it_gives_no_token_for_a_managed_identity() {
    let lab = Lab::new(Provider::Azure, Delivery::Interfaces);
    lab.mock.set(Fault::SeveralIdentities, true);
    let named = |id: &str| {
        Cloud::new(
            lab.settings(),
            "west",
            environment(&[("AZURE_CLIENT_ID", id)]),
        )
        .unwrap()
    };
    for (id, reason) in [("", "Multiple user assigned"), ("other", "not found")] {
        let error = named(id).inspect(&lab.n1).await.unwrap_err();
        assert_eq!(error.kind, ErrorKind::Credentials);
        let text = error.to_string();
        assert!(
            text.contains(reason) && text.contains("cloud.clientID"),
            "{text}"
        );
    }
    named("client").inspect(&lab.n1).await.unwrap();
    assert_eq!(lab.mock.logins(), ["metadata-service"]);
}

/// `Cloud::new` contacts nobody, and these drivers are never called.
#[test]
fn an_endpoint_that_is_left_out_has_no_default() {
    for provider in PROVIDERS {
        let mut settings = Lab::new(provider, Delivery::Interfaces).settings();
        settings.endpoints.as_mut().unwrap().metadata = None;
        let error = Cloud::new(settings, "west", Environment::default())
            .err()
            .unwrap();
        assert!(
            error.to_string().contains("`endpoints.metadata`"),
            "{error}"
        );
    }
}

#[tokio::test]
async fn a_token_does_not_follow_a_link_to_another_origin() {
    let [lab, other] = [(); 2].map(|()| Lab::new(Provider::Azure, Delivery::Interfaces));
    lab.mock.link_to(&other.mock);
    let by_operation = lab
        .cloud
        .assign(&lab.n1, &[lab.pods("1.0/28")])
        .await
        .unwrap_err();
    let by_page = lab
        .cloud
        .move_address(lab.pods("9.9/32").ip(), &lab.n1, &[])
        .await
        .unwrap_err();
    assert_eq!(
        (by_operation.kind, by_page.kind),
        (ErrorKind::Unexpected, ErrorKind::Unexpected)
    );
    assert_eq!(other.mock.calls(), 0);
}

/// Puts TLS in front of the mock's API. Returns its address, and a file with its CA.
async fn with_tls(lab: &Lab) -> (SocketAddr, NamedTempFile) {
    let ours = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let key = PrivateKeyDer::Pkcs8(ours.signing_key.serialize_der().into());
    let config =
        ServerConfig::builder_with_provider(clustermesh_process::tls::crypto_provider().clone())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth();
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(
        config
            .with_single_cert(vec![ours.cert.der().clone()], key)
            .unwrap(),
    ));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let mock = lab.settings().endpoints.unwrap().api.replace("http://", "");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            if let Ok(mut stream) = acceptor.accept(stream).await {
                let mut mock = TcpStream::connect(&mock).await.unwrap();
                tokio::spawn(async move { copy_bidirectional(&mut stream, &mut mock).await });
            }
        }
    });
    let file = NamedTempFile::new().unwrap();
    std::fs::write(&file, ours.cert.pem()).unwrap();
    (address, file)
}

#[tokio::test]
async fn https_trusts_only_the_configured_authorities() {
    let lab = Lab::new(Provider::Aws, Delivery::Interfaces);
    let ((address, ours), (_, other)) = (with_tls(&lab).await, with_tls(&lab).await);
    let mut settings = lab.settings();
    settings.endpoints.as_mut().unwrap().api = format!("https://{address}");
    for (file, is_trusted) in [(other, false), (ours, true)] {
        settings.ca_file = file.path().into();
        let result = Cloud::new(settings.clone(), "west", Environment::default())
            .unwrap()
            .inspect(&lab.n1)
            .await;
        assert_eq!(
            (result.is_ok(), lab.mock.calls() > 0),
            (is_trusted, is_trusted),
            "{result:?}"
        );
    }
}

#[tokio::test]
async fn the_api_is_reached_through_the_proxy_and_the_metadata_service_without_it() {
    let lab = Lab::new(Provider::Aws, Delivery::Interfaces);
    let (api, ca_file) = with_tls(&lab).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = listener.local_addr().unwrap();
    // It serves only the user u with the password p, and only port 1, where nothing listens. That leads to the API.
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                head.push(stream.read_u8().await.unwrap().into());
            }
            if head.starts_with("CONNECT 127.0.0.1:1 ") && head.contains("Basic dTpw\r\n") {
                stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
                let mut far = TcpStream::connect(api).await.unwrap();
                tokio::spawn(async move { copy_bidirectional(&mut stream, &mut far).await });
            } else {
                stream.write_all(b"HTTP/1.1 407 No\r\n\r\n").await.unwrap();
            }
        }
    });
    let cloud = |password: &str, port: u16, no_proxy: &str| {
        let mut settings = lab.settings();
        settings.endpoints.as_mut().unwrap().api = format!("https://127.0.0.1:{port}");
        settings.ca_file = ca_file.path().into();
        settings.no_proxy = Some(no_proxy.into());
        let url = format!("http://u:{password}@{proxy}");
        Cloud::new(settings, "west", environment(&[("HTTPS_PROXY", &url)])).unwrap()
    };
    cloud("p", 1, "").inspect(&lab.n1).await.unwrap();
    let exempt = cloud("secret", api.port(), "127.0.0.0/8");
    exempt.inspect(&lab.n1).await.unwrap();
    let refused = cloud("secret", api.port(), "");
    let error = refused.inspect(&lab.n1).await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Unavailable);
    let text = format!("{error:?}");
    for part in [
        &*format!("proxy {proxy}: "),
        "authorization required",
        "NO_PROXY",
    ] {
        assert!(text.contains(part) && !text.contains("secret"), "{text}");
    }
}
