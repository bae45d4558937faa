use clustermesh_api::names::hubble_names;
use clustermesh_process::identity::is_machine;
use x509_parser::certificate::X509Certificate;
use x509_parser::pem::{Pem, parse_x509_pem};

use super::*;

const NOW_S: u64 = 1_800_000_000;

fn now() -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(NOW_S)
}

fn authority() -> Authority {
    Authority::load(&Authority::create("test", now()).unwrap()).unwrap()
}

fn pem(text: &str) -> Pem {
    parse_x509_pem(text.as_bytes()).unwrap().1
}

fn hosts(certificate: &X509Certificate<'_>) -> Vec<String> {
    let found = certificate.subject_alternative_name().unwrap();
    let names = found.iter().flat_map(|found| &found.value.general_names);
    names.map(ToString::to_string).collect()
}

/// Seconds before and after now.
fn validity(certificate: &X509Certificate<'_>) -> (i64, i64) {
    let (valid, now) = (certificate.validity(), NOW_S.cast_signed());
    (
        now - valid.not_before.timestamp(),
        valid.not_after.timestamp() - now,
    )
}

#[test]
fn a_request_gets_what_its_profile_says_whatever_it_asks_for() {
    let mut asked = CertificateParams::new(["c1.example.net".to_owned()]).unwrap();
    asked
        .distinguished_name
        .push(DnType::OrganizationName, "clustermesh:operator");
    asked.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let request = Request::from_der(asked.serialize_request(&key).unwrap().der()).unwrap();
    let authority = authority();
    for (profile, name, role, common_name, serves) in [
        (Profile::Server, "a", "server", "a", true),
        (Profile::Node, "a", "node", "a", true),
        (Profile::Machine, "a", "node", "a", true),
        (Profile::Observer, "a", "observer", "a", true),
        (Profile::Operator, "a", "operator", "admin-c1", false),
        (Profile::Peer, "a", "peer", "remote-a", false),
        (Profile::Peer, "remote-a", "peer", "remote-a", false),
        (Profile::Peer, "remote", "peer", "remote", false),
    ] {
        let subject = Subject::new(profile, "c1", name);
        let pem = pem(&authority.sign(&request, subject, now(), DAY).unwrap());
        let found = pem.parse_x509().unwrap();
        let parts = found.subject().iter_attributes().take(3);
        let parts: Vec<_> = parts.map(|part| part.as_str().unwrap()).collect();
        assert_eq!(parts, [&format!("clustermesh:{role}"), "c1", common_name]);
        assert_eq!(
            is_machine(&pem.contents.clone().into()),
            profile == Profile::Machine
        );
        let mut wanted = hubble_names("c1", "a")
            .map(|name| format!("DNSName({name})"))
            .to_vec();
        wanted.retain(|_| role == "node");
        assert_eq!(hosts(&found), wanted);
        let usage = found.extended_key_usage().unwrap().unwrap().value;
        assert_eq!((usage.client_auth, usage.server_auth), (true, serves));
        assert_eq!(
            found.key_usage().unwrap().unwrap().value.to_string(),
            "Digital Signature"
        );
        assert!(!found.is_ca());
        assert_eq!(
            &*found.public_key().subject_public_key.data,
            key.der_bytes()
        );
    }
    assert!(Request::from_der(b"nothing").is_err());
}

#[test]
fn a_certificate_has_the_given_hosts_and_begins_early_by_an_hour_at_most() {
    let subject = Subject {
        hosts: &["a.example.net".to_owned()],
        ..Subject::new(Profile::Server, "c1", "a")
    };
    for (life_s, early_s) in [(240, 10), (86_400, 3_600), (2_592_000, 3_600)] {
        let issued = authority().issue(None, subject, now(), Duration::from_secs(life_s));
        let pem = pem(&issued.unwrap().certificate);
        let found = pem.parse_x509().unwrap();
        assert_eq!(validity(&found), (early_s, life_s.cast_signed()));
        assert_eq!(hosts(&found), ["DNSName(a.example.net)"]);
    }
}

#[test]
fn a_ca_lasts_ten_years_and_allows_no_ca_below_it() {
    let pem = pem(&Authority::create("test", now()).unwrap().certificate);
    let found = pem.parse_x509().unwrap();
    assert_eq!(found.subject().to_string(), "CN=test");
    assert_eq!(validity(&found), (3_600, 3_650 * 86_400));
    let constraints = found.basic_constraints().unwrap().unwrap().value;
    assert_eq!(
        (constraints.ca, constraints.path_len_constraint),
        (true, Some(0))
    );
    let usage = found.key_usage().unwrap().unwrap().value;
    assert!(usage.key_cert_sign() && usage.crl_sign() && !usage.digital_signature());
}
