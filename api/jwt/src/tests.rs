use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _,
};
use serde_json::json;

use super::*;

/// Public part of a key that was made for this test and thrown away.
const RSA_MODULUS: &str = "\
    1V8TYOrRp8OM7RvnRgBgvVvBknlColZHLbDvBj3V5w7ZOhHa_dYXhkk0UthQqgQTJ9nTbObyaictPuI9tX1-D5Z1O5rybrBPYyEY\
    gB3EjiqSylcwre4jbb5uJsHXppNtnh1KEhlMjSI5HCBpxQCOr59NqIEQxlZR-I2OlmxC3k8eqvzawY3CSl6MrzR7S_0Hox0rIGRp\
    etZJkSPzX28oEuvbf033gDDgKw9g-hXiDwQC0j1IDXjEaGe67Rstz126DOpmHzxIFhJDa9oettn9rRF0ldpVeFboI0IKKT2Eol4V\
    6n-AqpnvqwDWj49dFhkWaTFhJBLCjmDSN3lP4Zl-mw";
/// Its header names the key `r1`, its only claim is the issuer.
const RSA_TOKEN: &str = "\
    eyJhbGciOiJSUzI1NiIsImtpZCI6InIxIiwidHlwIjoiSldUIn0.eyJpc3MiOiJodHRwczovL2NpLmV4YW1wbGUubmV0In0.1BQh\
    IfsTrixngBH9FIGI76boAQPoTfM5mTEaqJZgF13zKzkWNeNwM3hBDUAjuWCY2fVOQpfQ76tIFd7x7vbI_o0ejSBoCtbZQF3S1doS\
    q79rNMddH_GrD9bN2gwxa5WVHvfJ7k3dJrL9N_qWzdSBmNhXY0t7uzAYBtZZB4SGx0QQz13Ld-Upr7XxS0e5CSOlJugo9P1J3Vwa\
    5Hugajx15fhvt3_0EaJDQu6Kcyo7x3CzIJK6dF7b0hAV8TJYLDk9cTJ2O4vel7njvqfEuWbIQ8IQzbYZTJmNDUxDBXUlJCRzHZ3u\
    YA9Xf7lkhUNRcWbrMz8ciPPc661Hk8AcWEgW4w";

fn encoded(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

/// An issuer with one key.
struct Signer {
    pair: EcdsaKeyPair,
    random: SystemRandom,
    kid: &'static str,
}

impl Signer {
    fn new(kid: &'static str) -> Self {
        let random = SystemRandom::new();
        let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let document = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
        let pair = EcdsaKeyPair::from_pkcs8(algorithm, document.as_ref(), &random).unwrap();
        Self { pair, random, kid }
    }

    fn jwk(&self) -> Value {
        let (x, y) = self.pair.public_key().as_ref()[1..].split_at(32);
        json!({"kty": "EC", "crv": "P-256", "kid": self.kid, "use": "sig", "x": encoded(x), "y": encoded(y)})
    }

    fn sign_as(&self, header: &Value, claims: &Value) -> String {
        let signed = format!(
            "{}.{}",
            encoded(header.to_string()),
            encoded(claims.to_string())
        );
        let signature = self.pair.sign(&self.random, signed.as_bytes()).unwrap();
        format!("{signed}.{}", encoded(signature))
    }

    fn sign(&self, claims: &Value) -> String {
        self.sign_as(&json!({"alg": "ES256", "kid": self.kid}), claims)
    }
}

fn keys(list: &[Value]) -> KeySet {
    KeySet::parse(json!({ "keys": list }).to_string().as_bytes()).unwrap()
}

fn claims() -> Value {
    json!({"iss": "https://ci.example.net", "repository": "shop/web"})
}

#[test]
fn a_token_counts_with_the_right_key_only() {
    let (own, other) = (Signer::new("k1"), Signer::new("k1"));
    let text = own.sign(&claims());
    let token = Token::read(&text).unwrap();
    assert_eq!(token.issuer(), "https://ci.example.net");
    assert_eq!(token.verify(&keys(&[own.jwk()])), Ok(&claims()));
    let wrong = token.verify(&keys(&[other.jwk()]));
    assert_eq!(wrong, Err(JwtError::Signature));
    // While an issuer changes its keys, both stand there.
    assert!(token.verify(&keys(&[other.jwk(), own.jwk()])).is_ok());
    let unknown = token.verify(&keys(&[Signer::new("k2").jwk()]));
    assert_eq!(unknown, Err(JwtError::UnknownKey("k1".to_owned())));

    let (signed, signature) = text.rsplit_once('.').unwrap();
    let (header, _) = signed.split_once('.').unwrap();
    let forged = json!({"iss": "https://ci.example.net", "repository": "shop/other"});
    let forged = format!("{header}.{}.{signature}", encoded(forged.to_string()));
    let forged = Token::read(&forged)
        .unwrap()
        .verify(&keys(&[own.jwk()]))
        .err();
    assert_eq!(forged, Some(JwtError::Signature));
}

#[test]
fn rsa_and_ed25519_are_known() {
    let rsa = json!({"kty": "RSA", "kid": "r1", "alg": "RS256", "n": RSA_MODULUS, "e": "AQAB"});
    let token = Token::read(RSA_TOKEN).unwrap();
    assert!(token.verify(&keys(&[rsa])).is_ok());
    let changed =
        json!({"kty": "RSA", "kid": "r1", "n": RSA_MODULUS.replacen('A', "B", 1), "e": "AQAB"});
    assert_eq!(token.verify(&keys(&[changed])), Err(JwtError::Signature));

    let document = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new()).unwrap();
    let pair = Ed25519KeyPair::from_pkcs8(document.as_ref()).unwrap();
    let signed = format!("{}.{}", encoded(r#"{"alg":"EdDSA"}"#), encoded("{}"));
    let text = format!("{signed}.{}", encoded(pair.sign(signed.as_bytes())));
    let jwk = json!({"kty": "OKP", "crv": "Ed25519", "x": encoded(pair.public_key())});
    assert!(Token::read(&text).unwrap().verify(&keys(&[jwk])).is_ok());
}

#[test]
fn a_token_cannot_choose_a_weaker_algorithm() {
    let own = Signer::new("k1");
    let keys = keys(&[own.jwk()]);
    for algorithm in ["none", "HS256", "RS256", "ES384", "EdDSA"] {
        let text = own.sign_as(&json!({"alg": algorithm, "kid": "k1"}), &claims());
        let verified = Token::read(&text).unwrap().verify(&keys).err();
        assert_eq!(verified, Some(JwtError::Signature), "{algorithm}");
    }
    let text = own.sign_as(&json!({"alg": "ES256", "crit": ["b64"]}), &claims());
    assert!(Token::read(&text).is_err());
    let long = "a".repeat(TOKEN_BYTES_MAX + 1);
    for text in ["", "a.b", "a.b.c", "....", long.as_str()] {
        assert!(matches!(Token::read(text), Err(JwtError::Malformed(_))));
    }
    let secret = json!({"keys": [{"kty": "oct", "k": "c2VjcmV0"}]}).to_string();
    assert!(KeySet::parse(secret.as_bytes()).is_err());
}
