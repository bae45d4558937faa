use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use clustermesh_api::limits::MAX_SPIFFE_ROOTS;
use clustermesh_api::records::{ClusterConfig, JwtKey, Published, SpiffeRoot, SpiffeTrust};
use proptest::prelude::*;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, PublicKeyData as _, SanType};
use serde_json::json;

use super::*;
use crate::enrolment::{Redemption, TokenRecord, plan_create_token, plan_redeem};
use crate::peering::bundle::BundleError;
use crate::peering::{accept_config, copied_config};
use crate::test_support::{Lab, commit, with, workload};

fn ask(lab: &Lab, node: &str, name: &str, pod_uid: &str) -> Result<String, SvidRefused> {
    let asked = Asked {
        namespace: "shop",
        name,
        pod_uid,
    };
    identify(&lab.reader, "c1", node, asked)
}

fn id(account: &str) -> Result<String, SvidRefused> {
    Ok(format!("spiffe://c1/ns/shop/sa/{account}"))
}

fn store(lab: &mut Lab, name: &str, spec: serde_json::Value, uid: Option<&str>) {
    let manifest = with(&workload(name, &[]), "/spec", spec);
    let annotations = BTreeMap::from_iter(uid.map(|uid| (POD_UID_ANNOTATION, uid)));
    lab.apply(&[with(&manifest, "/metadata/annotations", json!(annotations))]);
}

#[test]
fn the_record_decides_the_id_and_the_one_node_that_gets_it() {
    let mut lab = Lab::new();
    store(
        &mut lab,
        "web",
        json!({"node": "n1", "serviceAccount": "web"}),
        Some("u1"),
    );
    store(&mut lab, "plain", json!({"node": "n1"}), None);
    store(&mut lab, "anywhere", json!({"serviceAccount": "web"}), None);
    store(&mut lab, "static", json!({"node": "n1"}), Some("u2"));
    for (node, name, uid, wanted) in [
        ("n1", "web", "u1", id("web")),
        ("n1", "web", "", id("web")),
        ("n1", "plain", "u9", id("default")),
        ("n1", "web", "u0", Err(SvidRefused::OtherPod)),
        ("n2", "web", "u1", Err(SvidRefused::OtherNode)),
        ("n1", "anywhere", "", Err(SvidRefused::Unbound)),
        ("n1", "static", "", Err(SvidRefused::StaticPod)),
        ("n1", "absent", "", Err(SvidRefused::Unknown)),
    ] {
        assert_eq!(ask(&lab, node, name, uid), wanted, "{node} {name} {uid}");
    }
}

#[test]
fn a_vm_gets_the_account_of_its_token_and_that_of_no_pod() {
    let mut lab = Lab::new();
    let token = json!({"secretSha256": "s", "cluster": "c1", "namespace": "shop", "labels": {}, "serviceAccount": "db",
        "expiresUnixMs": 2_000_000, "uses": 1, "usesLeft": 1});
    let token: TokenRecord = serde_json::from_value(token).unwrap();
    let plan = plan_create_token(&lab.reader, "t1", &token, lab.now_unix_ms).unwrap();
    commit(&mut lab.reader, plan);
    let asked = Redemption {
        cluster: "c1".to_owned(),
        token: "t1".to_owned(),
        secret_sha256: "s".to_owned(),
        node: "db-1".to_owned(),
        key_sha256: "k".to_owned(),
        certificate_expires_unix_ms: 2_000_000,
    };
    let plan = plan_redeem(&lab.reader, &lab.settings, &asked, lab.now_unix_ms).unwrap();
    commit(&mut lab.reader, plan);
    store(
        &mut lab,
        "web",
        json!({"node": "db-1", "serviceAccount": "web"}),
        None,
    );
    assert_eq!(ask(&lab, "db-1", "db-1", ""), id("db"));
    assert_eq!(ask(&lab, "db-1", "web", ""), Err(SvidRefused::OtherNode));
    assert_eq!(ask(&lab, "n1", "db-1", ""), Err(SvidRefused::OtherNode));
}

fn root(uri: Option<&str>, is_ca: IsCa) -> Vec<u8> {
    let mut params = CertificateParams::default();
    params.is_ca = is_ca;
    params
        .subject_alt_names
        .extend(uri.map(|uri| SanType::URI(uri.try_into().unwrap())));
    params
        .self_signed(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
        .unwrap()
        .der()
        .to_vec()
}

#[test]
fn a_bad_bundle_is_left_out_of_the_copy_and_the_peer_stays() {
    let ca = |uri| root(uri, IsCa::Ca(BasicConstraints::Unconstrained));
    let ours = BundleError::OtherDomain("spiffe://c1".to_owned());
    for (roots, refused) in [
        (vec![ca(None), ca(Some("spiffe://c2"))], None),
        (vec![ca(None), ca(Some("spiffe://c1"))], Some(ours)),
        (
            vec![root(None, IsCa::ExplicitNoCa)],
            Some(BundleError::NoRoot),
        ),
        (
            vec![[ca(None), ca(None)].concat()],
            Some(BundleError::Malformed),
        ),
        (vec![Vec::new()], Some(BundleError::Malformed)),
        (
            vec![ca(None); MAX_SPIFFE_ROOTS + 1],
            Some(BundleError::TooLarge),
        ),
    ] {
        assert_eq!(refusal(&roots, jwt_key()), refused);
    }
}

fn jwt_key() -> JwtKey {
    let pair = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let (x, y) = pair.der_bytes()[1..].split_at(32);
    let [x, y] = [x, y].map(|bytes| URL_SAFE_NO_PAD.encode(bytes));
    let key = json!({"kid": "k", "kty": "EC", "alg": "ES256", "crv": "P-256", "x": x, "y": y});
    serde_json::from_value(key).unwrap()
}

/// Returns why the bundle of the peer `c2` is refused, and checks that the copy has it otherwise.
fn refusal(roots: &[Vec<u8>], key: JwtKey) -> Option<BundleError> {
    fn published<K: Default>(key: K) -> Published<K> {
        Published {
            key,
            ..Published::default()
        }
    }
    let trust = SpiffeTrust {
        roots: roots
            .iter()
            .map(|der| published(SpiffeRoot::new(der)))
            .collect(),
        jwt_keys: vec![published(key)],
        ..SpiffeTrust::default()
    };
    let mut config = ClusterConfig {
        id: 2,
        ..ClusterConfig::default()
    };
    config.set_spiffe(trust.clone());
    let value = config.encode();
    let peer = accept_config(
        &Lab::new().settings,
        "c2",
        Some(&value),
        &BTreeMap::new(),
        None,
        None,
    )
    .unwrap();
    assert_eq!(peer.warning().is_some(), peer.refused_bundle.is_some());
    let copy = ClusterConfig::decode(&copied_config(&peer, &value, |_| false).unwrap()).unwrap();
    assert_eq!(
        copy.spiffe(),
        peer.refused_bundle.is_none().then_some(&trust)
    );
    peer.refused_bundle
}

#[test]
fn a_peers_jwt_key_that_clients_cannot_read_is_refused() {
    let roots = [root(None, IsCa::Ca(BasicConstraints::Unconstrained))];
    let rsa = |n: &[u8]| {
        let key = json!({"kid": "k", "kty": "RSA", "alg": "RS256", "e": "AQAB", "n": URL_SAFE_NO_PAD.encode(n)});
        serde_json::from_value::<JwtKey>(key).unwrap()
    };
    assert_eq!(refusal(&roots, rsa(&[0xff; 256])), None);
    let off_curve = JwtKey {
        y: jwt_key().y,
        ..jwt_key()
    };
    let unnamed = JwtKey {
        kid: String::new(),
        ..jwt_key()
    };
    let symmetric = JwtKey {
        kty: "oct".to_owned(),
        ..jwt_key()
    };
    for key in [
        off_curve,
        unnamed,
        symmetric,
        rsa(&[0xff; 128]),
        rsa(&[0xfe; 256]),
    ] {
        assert_eq!(refusal(&roots, key), Some(BundleError::JwtKey));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]
    #[test]
    fn a_busy_node_is_limited_for_its_minute_and_no_other_is(minute in 0..1_000_u64, more in 0..50_u32) {
        let (mut rate, now_ms) = (SigningRate::default(), minute * MINUTE_MS);
        let admitted = (0..MAX_SVIDS_PER_MINUTE + more).filter(|at| rate.admit("busy", now_ms + u64::from(*at)));
        prop_assert_eq!(admitted.count(), MAX_SVIDS_PER_MINUTE as usize);
        prop_assert!(rate.admit("other", now_ms + MINUTE_MS - 1));
        prop_assert!(rate.admit("busy", now_ms + MINUTE_MS));
    }
}

#[test]
fn a_dns_name_stays_within_its_namespace() {
    let name = |template: &str, account: &str| {
        super::dns_name(template, &format!("spiffe://c1/ns/sa/sa/{account}"))
    };
    let usual = "{service_account}.{namespace}.svc";
    assert_eq!(name(usual, "web").unwrap(), "web.sa.svc");
    assert_eq!(name(usual, "db-0.db"), None);
    for template in [
        "{service_account}.svc",
        "{service_account}-{namespace}.svc",
        "{pod}.{namespace}.svc",
        "a.{namespace}",
    ] {
        assert_eq!(name(template, "web"), None, "{template}");
    }
}
