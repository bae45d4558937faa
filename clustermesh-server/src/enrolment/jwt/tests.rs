use serde_json::json;

use super::*;

const NOW_MS: i64 = 1_800_000_000_000;

fn issuer(more: &str) -> IssuerSection {
    let text = format!(
        "name = \"ci\"\nissuer = \"https://ci.example.net\"\naudience = \"c1\"\njwks_file = \"keys\"\n{more}"
    );
    toml::from_str(&text).unwrap()
}

fn claims() -> Value {
    let now = NOW_MS / 1_000;
    json!({
        "iss": "https://ci.example.net", "aud": ["other", "c1"], "repository": "shop/web", "protected": true,
        "cloud": {"instance": "db-1"}, "iat": now - 10, "nbf": now - 10, "exp": now + 300
    })
}

#[test]
fn times_have_their_skew_and_a_limit() {
    let issuer = issuer("claims = { repository = \"shop/web\" }");
    let now = NOW_MS / 1_000;
    let with = |name: &str, value: Value| {
        let mut claims = claims();
        claims[name] = value;
        check(&claims, &issuer, "ci-1", NOW_MS)
    };
    assert_eq!(with("exp", json!(now - 59)), Ok((now + 1) * 1_000));
    assert!(with("exp", json!(now as f64 + 0.5)).is_ok());
    assert!(with("nbf", json!(now + 60)).is_ok());
    for (name, value, wrong) in [
        ("exp", json!(now - 60), "expired 60 s ago"),
        ("exp", json!((now + 60).to_string()), "exp of"),
        ("exp", json!(now + 25 * 3600), "24 hours"),
        ("nbf", json!(now + 61), "not valid yet (nbf)"),
        ("nbf", json!("later"), "nbf of"),
        ("nbf", json!(1.8e30), "nbf of"),
        ("iat", json!(now + 61), "not valid yet (iat)"),
    ] {
        let reason = with(name, value).unwrap_err();
        assert!(reason.contains(wrong), "{reason}");
    }
    let mut endless = claims();
    endless.as_object_mut().unwrap().remove("exp");
    assert!(check(&endless, &issuer, "ci-1", NOW_MS).is_err());
}

#[test]
fn the_operators_conditions_hold_and_a_token_names_its_machine() {
    let good = "claims = { repository = \"shop/web\", protected = \"true\" }";
    let named = "claims = { repository = \"shop/web\" }\nname_claim = \"/cloud/instance\"";
    let judge = |more: &str, node: &str| check(&claims(), &issuer(more), node, NOW_MS);
    assert!(judge(good, "ci-1").is_ok());
    assert!(judge(named, "db-1").is_ok());
    for (more, node, wrong) in [
        (good, "db-1", "--name ci-db-1"),
        (good, "cicada", "begin with ci-"),
        (named, "db-2", "the machine \"db-1\""),
        ("claims = { repository = \"shop\" }", "ci-1", "repository"),
        ("claims = { environment = \"live\" }", "ci-1", "missing"),
        ("claims = { cloud = \"db-1\" }", "ci-1", "cloud"),
    ] {
        let reason = judge(more, node).unwrap_err();
        assert!(reason.contains(wrong), "{reason}");
    }
    for (name, wrong) in [("aud", "audience"), ("iss", "is not of")] {
        let mut claims = claims();
        claims[name] = json!("https://elsewhere.example.net");
        let reason = check(&claims, &issuer(good), "ci-1", NOW_MS).unwrap_err();
        assert!(reason.contains(wrong), "{reason}");
    }
}
