//! The key that signs JWT SVIDs.

use std::fmt;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use clustermesh_api::records::JwtKey;
use clustermesh_process::clock::since_epoch;
use rcgen::KeyPair;
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _, RSA_PKCS1_SHA256, RsaKeyPair,
    RsaPublicKeyComponents,
};
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject as _;
use serde_json::json;
use sha2::{Digest as _, Sha256};

use crate::{BACKDATED_PART, CaError, key};

/// Some libraries refuse a token whose `iat` is ahead of their clock.
const BACKDATED_MAX: Duration = Duration::from_mins(1);

/// The file has no key for JWTs.
#[derive(Debug, thiserror::Error)]
#[error("JWTs need an unencrypted PEM key: ECDSA P-256, or RSA with 2048 to 4096 bits")]
pub struct JwtKeyError;

enum Secret {
    P256(EcdsaKeyPair),
    Rsa(RsaKeyPair),
}

/// A private key for JWT SVIDs.
pub struct JwtSigner {
    secret: Secret,
    /// Its public half.
    pub public: JwtKey,
}

impl fmt::Debug for JwtSigner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JwtSigner {}", self.public.kid)
    }
}

fn encoded(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

impl JwtSigner {
    /// Makes a P-256 key, PEM.
    ///
    /// # Errors
    /// The system gives no randomness.
    pub fn create() -> Result<String, CaError> {
        Ok(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .map_err(CaError::Sign)?
            .serialize_pem())
    }

    /// Reads all keys of a PEM file.
    ///
    /// # Errors
    /// There is none, or one is unusable.
    pub fn load_all(pem: &[u8]) -> Result<Vec<Self>, JwtKeyError> {
        let all = PrivateKeyDer::pem_slice_iter(pem).map(|der| Self::read(&der.ok()?));
        let all: Option<Vec<Self>> = all.collect();
        all.filter(|all| !all.is_empty()).ok_or(JwtKeyError)
    }

    fn read(der: &PrivateKeyDer<'_>) -> Option<Self> {
        let pkcs8 = key::read(der)?.serialize_der();
        let (algorithm, random) = (&ECDSA_P256_SHA256_FIXED_SIGNING, SystemRandom::new());
        let mut public = JwtKey::default();
        // The thumbprint covers the required members in alphabetical order.
        let (secret, members) = match EcdsaKeyPair::from_pkcs8(algorithm, &pkcs8, &random) {
            Ok(pair) => {
                let (x, y) = pair.public_key().as_ref().get(1..)?.split_at_checked(32)?;
                let (x, y) = (encoded(x), encoded(y));
                let members = format!(r#"{{"crv":"P-256","kty":"EC","x":"{x}","y":"{y}"}}"#);
                [public.kty, public.alg, public.crv] = ["EC", "ES256", "P-256"].map(str::to_owned);
                (public.x, public.y) = (x, y);
                (Secret::P256(pair), members)
            }
            Err(_) => {
                let pair = RsaKeyPair::from_pkcs8(&pkcs8).ok()?;
                let numbers = RsaPublicKeyComponents::<Vec<u8>>::from(pair.public());
                let (n, e) = (encoded(numbers.n), encoded(numbers.e));
                let members = format!(r#"{{"e":"{e}","kty":"RSA","n":"{n}"}}"#);
                [public.kty, public.alg] = ["RSA", "RS256"].map(str::to_owned);
                (public.n, public.e) = (n, e);
                (Secret::Rsa(pair), members)
            }
        };
        public.kid = encoded(Sha256::digest(members));
        Some(Self { secret, public })
    }

    /// Makes the JWT SVID of a SPIFFE ID.
    ///
    /// # Errors
    /// The system gives no randomness.
    pub fn sign(
        &self,
        id: &str,
        audiences: &[String],
        issuer: Option<&str>,
        now: SystemTime,
        life: Duration,
    ) -> Result<String, CaError> {
        let now = since_epoch(now);
        let issued = now.saturating_sub((life / BACKDATED_PART).min(BACKDATED_MAX));
        let expires = now.saturating_add(life);
        let mut claims =
            json!({"sub": id, "aud": audiences, "iat": issued.as_secs(), "exp": expires.as_secs()});
        if let Some(issuer) = issuer {
            claims["iss"] = issuer.into();
        }
        let header = json!({"alg": self.public.alg, "kid": self.public.kid, "typ": "JWT"});
        let signed = [header, claims]
            .map(|part| encoded(part.to_string()))
            .join(".");
        let (message, random) = (signed.as_bytes(), SystemRandom::new());
        let signature = match &self.secret {
            Secret::P256(pair) => pair.sign(&random, message).map(encoded),
            Secret::Rsa(pair) => {
                let mut signature = vec![0; pair.public().modulus_len()];
                let done = pair.sign(&RSA_PKCS1_SHA256, &random, message, &mut signature);
                done.map(|()| encoded(signature))
            }
        };
        let signature = signature.map_err(|_| CaError::Sign(rcgen::Error::RingUnspecified))?;
        Ok(format!("{signed}.{signature}"))
    }
}
