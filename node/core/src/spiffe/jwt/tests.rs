use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use proptest::prelude::*;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::json;

use super::*;
use crate::spiffe::{Der, Svid};

const NOW_S: u64 = 1_800_000_000;
const NOW_MS: u64 = NOW_S * 1_000;
const WEB: &str = "spiffe://east/ns/shop/sa/web";
const LIFE_MS: u64 = 90 * MINUTE_MS;

/// Ed25519 needs no randomness.
fn key(number: u8) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[number; 32]).unwrap()
}

fn bundles(all: &[(&str, u8)]) -> Bundles {
    let entry = |(domain, number): &(&str, u8)| {
        let x = URL_SAFE_NO_PAD.encode(key(*number).public_key());
        let document = json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "kid": "k", "x": x}]});
        (
            (*domain).to_owned(),
            Der(document.to_string().into_bytes().into()),
        )
    };
    all.iter().map(entry).collect()
}

fn sign(number: u8, name: &str, value: Value) -> String {
    let mut claims = json!({"sub": WEB, "aud": ["other", "db"], "exp": NOW_S + 1});
    claims[name] = value;
    let parts = [json!({"alg": "EdDSA", "kid": "k"}), claims];
    let signed = parts
        .map(|part| URL_SAFE_NO_PAD.encode(part.to_string()))
        .join(".");
    let signature = URL_SAFE_NO_PAD.encode(key(number).sign(signed.as_bytes()));
    format!("{signed}.{signature}")
}

#[test]
fn each_bad_token_is_refused_with_its_reason() {
    let bundles = bundles(&[("east", 1), ("west", 2)]);
    let judge = |token: &str| validate(&bundles, token, "db", NOW_MS).map(|(id, _)| id);
    let of_west = "spiffe://west/ns/shop/sa/web";
    let signature = |domain: &str| Err(Invalid::Signature(domain.to_owned()));
    for (key, name, value, wanted) in [
        (1, "aud", json!("db"), Ok(WEB.to_owned())),
        (1, "nbf", json!(NOW_S + 60), Ok(WEB.to_owned())),
        (2, "sub", json!(of_west), Ok(of_west.to_owned())),
        // A peer signs for another's domain.
        (2, "sub", json!(WEB), signature("east")),
        (1, "sub", json!(of_west), signature("west")),
        (
            3,
            "sub",
            json!("spiffe://north/web"),
            Err(Invalid::UnknownDomain("north".to_owned())),
        ),
        (
            2,
            "sub",
            json!("spiffe://west/../east/web"),
            Err(Invalid::Subject),
        ),
        (
            2,
            "sub",
            json!("spiffe://west/@east"),
            Err(Invalid::Subject),
        ),
        (1, "sub", json!("spiffe://east"), Err(Invalid::Subject)),
        (1, "exp", json!(NOW_S), Err(Invalid::Expired(0))),
        (1, "exp", Value::Null, Err(Invalid::Time)),
        (1, "nbf", json!(NOW_S + 61), Err(Invalid::Time)),
        (1, "aud", json!(["d", "b"]), Err(Invalid::Audience)),
        (1, "aud", Value::Null, Err(Invalid::Audience)),
    ] {
        assert_eq!(
            judge(&sign(key, name, value.clone())),
            wanted,
            "{name}: {value}"
        );
    }
    assert!(matches!(judge("a.b"), Err(Invalid::Malformed(_))));
}

fn pod(container: u8) -> Holder {
    Holder {
        ifindex: 1,
        container_id: container.to_string(),
        ..Holder::default()
    }
}

/// A cache in which the first pod has an X.509 SVID with this ID.
fn cache(id: &str, key: u8) -> Cache {
    let mut cache = Cache::restore("east", Cache::default());
    cache.set_bundles(bundles(&[("east", 0)]));
    cache.set_jwt_bundles(bundles(&[("east", key)]));
    cache.set_holders([(pod(0), 7)]);
    let svid = Svid {
        id: id.to_owned(),
        certificate: Der::default(),
        key: Der::default(),
        expires_ms: u64::MAX,
    };
    cache.answered(&cache.due(NOW_MS).unwrap(), Ok(svid), NOW_MS);
    cache
}

fn jwt(asked_ms: u64) -> Jwt {
    Jwt {
        id: WEB.to_owned(),
        token: sign(1, "iat", asked_ms.into()),
        asked_ms,
        expires_ms: asked_ms + LIFE_MS,
    }
}

#[test]
fn a_token_goes_with_its_pod_its_account_and_its_key() {
    let audiences = ["db".to_owned()];
    let mut later_pod = cache(WEB, 1);
    later_pod.set_holders([(pod(1), 7)]);
    let other_account = cache("spiffe://east/ns/shop/sa/cart", 1);
    for (after, stays) in [
        (cache(WEB, 1), true),
        (cache(WEB, 2), false),
        (other_account, false),
        (later_pod, false),
    ] {
        let mut tokens = Tokens::default();
        tokens.insert(&pod(0), audiences.to_vec(), jwt(NOW_MS));
        assert!(tokens.get(&pod(1), &audiences, NOW_MS).is_none());
        assert!(tokens.get(&pod(0), &audiences, NOW_MS + LIFE_MS).is_none());
        tokens.prune(&after);
        assert_eq!(tokens.get(&pod(0), &audiences, NOW_MS).is_some(), stays);
    }
}

#[test]
fn a_workload_has_a_limit_of_requests_and_of_tokens() {
    let mut tokens = Tokens::default();
    let admitted = (0..300).filter(|_| tokens.admit(&pod(0), NOW_MS)).count();
    assert_eq!(admitted, REQUESTS_PER_MINUTE_MAX as usize);
    let mut admit = |ifindex, namespace: &str| {
        let holder = Holder {
            ifindex,
            namespace: namespace.to_owned(),
            ..Holder::default()
        };
        (0..200).filter(|_| tokens.admit(&holder, NOW_MS)).count()
    };
    assert_eq!(
        (2..9).map(|ifindex| admit(ifindex, "busy")).sum::<usize>(),
        1_024
    );
    assert_eq!(admit(9, "other"), 200);
    assert!(tokens.admit(&pod(0), NOW_MS + MINUTE_MS));
    for number in 0..20 {
        tokens.insert(&pod(0), vec![number.to_string()], jwt(NOW_MS + number));
    }
    let is_kept = |number: &u64| tokens.get(&pod(0), &[number.to_string()], NOW_MS).is_some();
    assert_eq!(
        Vec::from_iter((0..20).filter(is_kept)),
        Vec::from_iter(4..20)
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]
    /// The workload asks every minute. The server is down for an hour, at any time.
    #[test]
    fn no_call_fails_in_an_outage_of_an_hour(down_from in 1..200_u64) {
        let (mut tokens, audiences) = (Tokens::default(), ["db".to_owned()]);
        let mut requests = 0;
        for minute in 0..300 {
            let now_ms = NOW_MS + minute * MINUTE_MS;
            let is_fresh = tokens.get(&pod(0), &audiences, now_ms).is_some_and(|jwt| jwt.is_fresh(now_ms));
            if !is_fresh && !(down_from..=down_from + 60).contains(&minute) {
                tokens.insert(&pod(0), audiences.to_vec(), jwt(now_ms));
                requests += 1;
            }
            prop_assert!(tokens.get(&pod(0), &audiences, now_ms).is_some(), "minute {}", minute);
        }
        prop_assert!(requests <= 20);
    }
}
