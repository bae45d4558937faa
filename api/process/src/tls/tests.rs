use std::path::Path;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, IsCa, Issuer,
    KeyIdMethod, KeyPair, RevokedCertParams, SerialNumber,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::*;

struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

fn authority() -> Authority {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let pem = params.self_signed(&key).unwrap().pem();
    Authority {
        issuer: Issuer::new(params, key),
        pem,
    }
}

fn write(dir: &Path, authority: &Authority) -> TlsPaths {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    let cert = params.signed_by(&key, &authority.issuer).unwrap();
    let paths = TlsPaths {
        ca: dir.join("ca.pem"),
        cert: dir.join("cert.pem"),
        key: dir.join("key.pem"),
    };
    std::fs::write(&paths.ca, &authority.pem).unwrap();
    std::fs::write(&paths.cert, cert.pem()).unwrap();
    std::fs::write(&paths.key, key.serialize_pem()).unwrap();
    paths
}

fn loaded(paths: &TlsPaths) -> Reloading<ServerConfig> {
    Reloading::load(
        paths.clone().into(),
        server_config,
        Box::new(|_: &TlsMaterial| Ok(())),
    )
    .unwrap()
}

async fn handshake(server: Arc<ServerConfig>, client: Arc<ClientConfig>) -> bool {
    let (left, right) = tokio::io::duplex(64 * 1024);
    let name = rustls_pki_types::ServerName::try_from("localhost").unwrap();
    let (server, client) = tokio::join!(
        tokio_rustls::TlsAcceptor::from(server).accept(left),
        tokio_rustls::TlsConnector::from(client).connect(name, right)
    );
    server.is_ok() && client.is_ok()
}

#[tokio::test]
async fn both_sides_meet_over_mutual_tls_and_strangers_do_not() {
    let dir = tempfile::tempdir().unwrap();
    let other = tempfile::tempdir().unwrap();
    let paths = write(dir.path(), &authority());
    let server = ServerTls::load(paths.clone()).unwrap();
    let client = ClientTls::load(paths).unwrap();
    assert!(handshake(server.config(), client.config()).await);
    let stranger = ClientTls::load(write(other.path(), &authority())).unwrap();
    assert!(!handshake(server.config(), stranger.config()).await);
}

/// Adds a list with this certificate to a CA file.
fn revoke(authority: &Authority, certificate: &Path, ca: &Path) {
    let chain = chain(&certificate.into()).unwrap();
    let (_, leaf) = X509Certificate::from_der(&chain[0]).unwrap();
    let now = SystemTime::now();
    let list = CertificateRevocationListParams {
        this_update: now.into(),
        next_update: (now + Duration::from_secs(60)).into(),
        crl_number: SerialNumber::from(1_u64),
        issuing_distribution_point: None,
        revoked_certs: vec![RevokedCertParams {
            serial_number: SerialNumber::from(leaf.raw_serial().to_vec()),
            revocation_time: now.into(),
            reason_code: None,
            invalidity_date: None,
        }],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    let list = list.signed_by(&authority.issuer).unwrap().pem().unwrap();
    let known = std::fs::read_to_string(ca).unwrap();
    std::fs::write(ca, known + &list).unwrap();
}

#[tokio::test]
async fn both_sides_refuse_certificates_that_their_ca_file_revokes() {
    let authority = authority();
    let folders = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let [server, client, other] = folders.each_ref().map(|dir| write(dir.path(), &authority));
    let meet = async |client: &TlsPaths| {
        let server = ServerTls::load(server.clone()).unwrap();
        let client = ClientTls::load(client.clone()).unwrap();
        handshake(server.config(), client.config()).await
    };
    assert!(meet(&client).await && meet(&other).await);
    revoke(&authority, &client.cert, &server.ca);
    assert!(!meet(&client).await && meet(&other).await);
    // A second list counts beside the first.
    revoke(&authority, &other.cert, &server.ca);
    assert!(!meet(&client).await && !meet(&other).await);

    let third = tempfile::tempdir().unwrap();
    let third = write(third.path(), &authority);
    assert!(meet(&third).await);
    revoke(&authority, &server.cert, &third.ca);
    assert!(!meet(&third).await);
}

/// Both ends of a connection: the server's, then the client's.
async fn connect(server: &ServerTls, client: &ClientTls) -> [TlsConnection<DuplexStream>; 2] {
    let (left, right) = tokio::io::duplex(64 * 1024);
    let name = ServerName::try_from("localhost").unwrap();
    let (server, client) = tokio::join!(server.accept(left), client.connect(name, right));
    [server.unwrap(), client.unwrap()]
}

#[tokio::test(start_paused = true)]
async fn either_side_ends_an_idle_connection_whose_certificate_is_revoked_and_no_other() {
    let authority = authority();
    let folders = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let [server, client, other] = folders.each_ref().map(|dir| write(dir.path(), &authority));
    let server_tls = ServerTls::load(server.clone()).unwrap();
    let client_tls = ClientTls::load(client.clone()).unwrap();
    let ends = connect(&server_tls, &client_tls).await;
    let [mut near, mut far] = connect(&server_tls, &ClientTls::load(other).unwrap()).await;

    revoke(&authority, &client.cert, &server.ca);
    revoke(&authority, &server.cert, &client.ca);
    // The lists count although the client's other files cannot be used.
    std::fs::write(&client.key, "damaged").unwrap();
    server_tls.0.current(Duration::ZERO);
    client_tls.0.current(Duration::ZERO);
    let mut kept_open = Vec::new();
    for mut end in ends {
        let read = tokio::time::timeout(Duration::from_secs(60), end.read_u8()).await;
        for error in [
            read.unwrap().unwrap_err(),
            end.write_u8(1).await.unwrap_err(),
        ] {
            assert!(error.to_string().contains("revoked"), "{error}");
        }
        kept_open.push(end);
    }
    far.write_u8(7).await.unwrap();
    assert_eq!(near.read_u8().await.unwrap(), 7);
}

#[tokio::test(start_paused = true)]
async fn a_connection_in_use_does_not_wait_for_the_idle_check() {
    let authority = authority();
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [server, client] = folders.each_ref().map(|dir| write(dir.path(), &authority));
    let server_tls = ServerTls::load(server.clone()).unwrap();
    let [mut near, mut far] = connect(&server_tls, &ClientTls::load(client.clone()).unwrap()).await;
    revoke(&authority, &client.cert, &server.ca);
    server_tls.0.current(Duration::ZERO);
    tokio::time::sleep(Duration::from_millis(100)).await;
    far.write_u8(7).await.unwrap();
    assert!(near.read_u8().await.is_err());
}

#[tokio::test]
async fn changed_files_are_used_and_a_broken_file_keeps_the_old() {
    let dir = tempfile::tempdir().unwrap();
    let authority = authority();
    let paths = write(dir.path(), &authority);
    let tls = loaded(&paths);
    let first = tls.current(Duration::ZERO);
    assert!(
        Arc::ptr_eq(&first, &tls.current(Duration::ZERO)),
        "unchanged files are not read again"
    );
    std::fs::write(&paths.cert, "nothing").unwrap();
    assert!(Arc::ptr_eq(&first, &tls.current(Duration::ZERO)));
    write(dir.path(), &authority);
    let second = tls.current(Duration::ZERO);
    assert!(!Arc::ptr_eq(&first, &second));
    let client = ClientTls::load(paths).unwrap();
    assert!(handshake(second, client.config()).await);
}

#[tokio::test]
async fn an_expired_certificate_does_not_replace_one_that_works() {
    let dir = tempfile::tempdir().unwrap();
    let authority = authority();
    let paths = write(dir.path(), &authority);
    let tls = loaded(&paths);
    let first = tls.current(Duration::ZERO);
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let cert = params.signed_by(&key, &authority.issuer).unwrap();
    std::fs::write(&paths.cert, cert.pem()).unwrap();
    std::fs::write(&paths.key, key.serialize_pem()).unwrap();
    assert!(Arc::ptr_eq(&first, &tls.current(Duration::ZERO)));
    let refused = tls.state.lock().unwrap().refused.clone();
    let told = refused.current().unwrap();
    assert!(told.contains("cert.pem") && told.contains("2020"), "{told}");
    write(dir.path(), &authority);
    assert!(!Arc::ptr_eq(&first, &tls.current(Duration::ZERO)));
    assert_eq!(tls.state.lock().unwrap().refused.current(), None);
}

#[test]
fn a_certificate_that_does_not_fit_does_not_replace_one_that_does() {
    let dir = tempfile::tempdir().unwrap();
    let authority = authority();
    let paths = write(dir.path(), &authority);
    let fits = |paths: &TlsMaterial| match paths.cert.place().with_extension("no").exists() {
        true => Err("cert.pem is a node's".to_owned()),
        false => Ok(()),
    };
    let tls = Reloading::load(paths.clone().into(), server_config, Box::new(fits)).unwrap();
    let first = tls.current(Duration::ZERO);
    std::fs::write(paths.cert.with_extension("no"), "").unwrap();
    write(dir.path(), &authority);
    assert!(Arc::ptr_eq(&first, &tls.current(Duration::ZERO)));
    let refused = tls.state.lock().unwrap().refused.clone();
    let told = refused.current();
    assert_eq!(
        told.unwrap(),
        "changed TLS material cannot be used, keeping the old: cert.pem is a node's"
    );
    std::fs::remove_file(paths.cert.with_extension("no")).unwrap();
    assert!(!Arc::ptr_eq(&first, &tls.current(Duration::ZERO)));
}

#[test]
fn a_certificate_of_a_foreign_authority_replaces_only_another_such() {
    let dir = tempfile::tempdir().unwrap();
    let (ours, foreign) = (authority(), authority());
    let paths = write(dir.path(), &ours);
    let tls = loaded(&paths);
    let first = tls.current(Duration::ZERO);
    write(dir.path(), &foreign);
    std::fs::write(&paths.ca, &ours.pem).unwrap();
    assert!(Arc::ptr_eq(&first, &tls.current(Duration::ZERO)));
    let refused = tls.state.lock().unwrap().refused.clone();
    let told = refused.current().unwrap();
    assert!(
        told.contains("cert.pem") && told.contains("ca.pem"),
        "{told}"
    );
    // The authority is replaced, too.
    std::fs::write(&paths.ca, &foreign.pem).unwrap();
    let second = tls.current(Duration::ZERO);
    assert!(!Arc::ptr_eq(&first, &second));
    // The authority of the own certificate is removed from the file: the operator wants to refuse its clients from now
    // on.
    std::fs::write(&paths.ca, &ours.pem).unwrap();
    let third = tls.current(Duration::ZERO);
    assert!(!Arc::ptr_eq(&second, &third));
    // Servers and clients have different authorities.
    write(dir.path(), &foreign);
    std::fs::write(&paths.ca, &ours.pem).unwrap();
    assert!(!Arc::ptr_eq(&third, &tls.current(Duration::ZERO)));
}

#[test]
fn errors_name_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let paths = write(dir.path(), &authority());
    std::fs::remove_file(&paths.key).unwrap();
    let error = ServerTls::load(paths.clone()).unwrap_err().to_string();
    assert!(error.contains("key.pem"), "{error}");
    std::fs::write(&paths.ca, "").unwrap();
    let error = ClientTls::load(paths).unwrap_err().to_string();
    assert!(error.contains("ca.pem"), "{error}");
}

#[test]
fn the_end_of_a_certificate_is_known_before_it_comes() {
    let dir = tempfile::tempdir().unwrap();
    let paths = write(dir.path(), &authority());
    assert!(check_valid_now(&paths).is_ok());
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    std::fs::write(&paths.cert, params.self_signed(&key).unwrap().pem()).unwrap();
    let error = check_valid_now(&paths).unwrap_err().to_string();
    assert!(error.contains("2020"), "{error}");

    let validity = Validity::of(&(&paths.cert).into()).unwrap();
    let end = std::time::UNIX_EPOCH + Duration::from_secs(1_577_836_800);
    let days = |days: u64| Duration::from_secs(days * 86_400);
    assert_eq!(validity.days_left(end - days(31)), None);
    assert_eq!(validity.days_left(end - days(29)), Some(29));
    assert_eq!(validity.days_left(end + days(1)), None);

    let mut registry = prometheus_client::registry::Registry::default();
    registry.register_collector(Box::new(CertificateEnds::new([paths.clone(), paths])));
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    assert_eq!(text.matches("} 1577836800").count(), 1, "{text}");
}

#[test]
fn a_ca_that_expires_before_the_certificate_decides_the_expiry() {
    let now = SystemTime::now();
    let (key, mut params) = (
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        CertificateParams::default(),
    );
    params.not_after = (now + Duration::from_hours(48)).into();
    let ending = Authority {
        pem: params.self_signed(&key).unwrap().pem(),
        issuer: Issuer::new(params, key),
    };
    let dir = tempfile::tempdir().unwrap();
    let expiry = Expiry::of(write(dir.path(), &ending), now).unwrap();
    assert!(expiry.is_near && expiry.authority.is_some(), "{expiry:?}");
    let expiry = Expiry::of(write(dir.path(), &authority()), now).unwrap();
    assert!(!expiry.is_near, "{expiry:?}");
}

#[tokio::test]
async fn calling_a_certificate_lapsed_gains_nothing_where_certificates_count() {
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [server, mut client] = folders
        .each_ref()
        .map(|dir| write(dir.path(), &authority()));
    client.ca.clone_from(&server.ca);
    let client = ClientTls::load_lapsed(client).unwrap();
    let lenient = ServerTls::load_for_lapsed(server.clone()).unwrap();
    assert!(handshake(lenient.config(), client.config()).await);
    assert!(!handshake(ServerTls::load(server).unwrap().config(), client.config()).await);
}
