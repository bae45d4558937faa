//! Reads signed tokens (JWT) and verifies their signatures. Callers check the claims.
//!
//! Only signatures by public keys count. The key decides which algorithms are possible, so a token cannot choose a weaker one.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P384_SHA384_FIXED, ED25519, RSA_PKCS1_2048_8192_SHA256,
    RSA_PKCS1_2048_8192_SHA384, RSA_PKCS1_2048_8192_SHA512, RSA_PSS_2048_8192_SHA256,
    RSA_PSS_2048_8192_SHA384, RSA_PSS_2048_8192_SHA512, RsaParameters, RsaPublicKeyComponents,
    UnparsedPublicKey, VerificationAlgorithm,
};
use serde::Deserialize;
use serde_json::Value;

/// Longest token.
const TOKEN_BYTES_MAX: usize = 16 << 10;
/// Keys of one issuer.
const KEYS_MAX: usize = 100;
/// Letters of a claim's value, or of a key's name, that an error shows.
pub const SHOWN_LETTERS_MAX: usize = 100;

/// Why a token is not accepted.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum JwtError {
    /// The text is no token.
    #[error("this is no signed token (JWT): {0}")]
    Malformed(&'static str),
    /// The issuer may have newer keys.
    #[error("the issuer has no public key {0:?} for the signed token")]
    UnknownKey(String),
    /// The token was changed, or somebody else has signed it.
    #[error("the signature of the signed token is wrong")]
    Signature,
}

/// A public key of an issuer.
#[derive(Debug, PartialEq, Eq)]
enum Material {
    Rsa {
        n: Vec<u8>,
        e: Vec<u8>,
    },
    /// Uncompressed point.
    P256(Vec<u8>),
    /// Uncompressed point.
    P384(Vec<u8>),
    Ed25519(Vec<u8>),
}

#[derive(Debug, PartialEq, Eq)]
struct Key {
    id: Option<String>,
    algorithm: Option<String>,
    material: Material,
}

/// A key as the issuer writes it (JWK).
#[derive(Deserialize)]
struct Jwk {
    kty: String,
    kid: Option<String>,
    alg: Option<String>,
    #[serde(rename = "use")]
    usage: Option<String>,
    crv: Option<String>,
    n: Option<String>,
    e: Option<String>,
    x: Option<String>,
    y: Option<String>,
}

/// The public keys of an issuer.
#[derive(Debug, PartialEq, Eq)]
pub struct KeySet(Vec<Key>);

fn decoded(text: Option<&String>) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text?).ok()
}

/// A number without leading zeros, as the verifier wants it.
fn number(text: Option<&String>) -> Option<Vec<u8>> {
    let bytes = decoded(text)?;
    Some(bytes.into_iter().skip_while(|byte| *byte == 0).collect())
}

fn point(jwk: &Jwk, coordinate_bytes: usize) -> Option<Vec<u8>> {
    let (x, y) = (decoded(jwk.x.as_ref())?, decoded(jwk.y.as_ref())?);
    // 4 marks an uncompressed point.
    (x.len() == coordinate_bytes && y.len() == coordinate_bytes).then(|| [vec![4], x, y].concat())
}

impl Key {
    /// `None` for keys of other kinds, and for those that encrypt.
    fn read(jwk: Jwk) -> Option<Self> {
        if jwk.usage.as_deref().is_some_and(|usage| usage != "sig") {
            return None;
        }
        let material = match (jwk.kty.as_str(), jwk.crv.as_deref()) {
            ("RSA", _) => Material::Rsa {
                n: number(jwk.n.as_ref())?,
                e: number(jwk.e.as_ref())?,
            },
            ("EC", Some("P-256")) => Material::P256(point(&jwk, 32)?),
            ("EC", Some("P-384")) => Material::P384(point(&jwk, 48)?),
            ("OKP", Some("Ed25519")) => Material::Ed25519(decoded(jwk.x.as_ref())?),
            _ => return None,
        };
        Some(Self {
            id: jwk.kid,
            algorithm: jwk.alg,
            material,
        })
    }

    fn may_be(&self, header: &Header) -> bool {
        let is_named = match (&self.id, &header.kid) {
            (Some(own), Some(wanted)) => own == wanted,
            _ => true,
        };
        is_named && self.algorithm.as_ref().is_none_or(|own| *own == header.alg)
    }

    fn has_signed(&self, algorithm: &str, message: &[u8], signature: &[u8]) -> bool {
        match (&self.material, algorithm) {
            (Material::Rsa { n, e }, _) => rsa_parameters(algorithm).is_some_and(|parameters| {
                let key = RsaPublicKeyComponents { n, e };
                key.verify(parameters, message, signature).is_ok()
            }),
            (Material::P256(key), "ES256") => {
                fits(&ECDSA_P256_SHA256_FIXED, key, message, signature)
            }
            (Material::P384(key), "ES384") => {
                fits(&ECDSA_P384_SHA384_FIXED, key, message, signature)
            }
            (Material::Ed25519(key), "EdDSA" | "Ed25519") => {
                fits(&ED25519, key, message, signature)
            }
            _ => false,
        }
    }
}

fn fits(
    verifier: &'static dyn VerificationAlgorithm,
    key: &[u8],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key = UnparsedPublicKey::new(verifier, key);
    key.verify(message, signature).is_ok()
}

fn rsa_parameters(algorithm: &str) -> Option<&'static RsaParameters> {
    Some(match algorithm {
        "RS256" => &RSA_PKCS1_2048_8192_SHA256,
        "RS384" => &RSA_PKCS1_2048_8192_SHA384,
        "RS512" => &RSA_PKCS1_2048_8192_SHA512,
        "PS256" => &RSA_PSS_2048_8192_SHA256,
        "PS384" => &RSA_PSS_2048_8192_SHA384,
        "PS512" => &RSA_PSS_2048_8192_SHA512,
        _ => return None,
    })
}

impl KeySet {
    /// Reads a JWKS document. Keys that cannot sign tokens are left out.
    ///
    /// # Errors
    /// The text is no such document, or has no usable key.
    pub fn parse(text: &[u8]) -> Result<Self, String> {
        #[derive(Deserialize)]
        struct Document {
            keys: Vec<Value>,
        }
        let document: Document =
            serde_json::from_slice(text).map_err(|error| format!("this is no JWKS: {error}"))?;
        let keys: Vec<_> = document
            .keys
            .into_iter()
            .take(KEYS_MAX)
            .filter_map(|key| serde_json::from_value::<Jwk>(key).ok())
            .filter_map(Key::read)
            .collect();
        if keys.is_empty() {
            return Err("it has no public key for signatures (RSA, EC or Ed25519)".to_owned());
        }
        Ok(Self(keys))
    }
}

#[derive(Debug, Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
    crit: Option<Value>,
}

/// A token that was taken apart. Nothing in it counts before [`Token::verify`].
#[derive(Debug)]
pub struct Token<'t> {
    signed: &'t str,
    signature: Vec<u8>,
    header: Header,
    claims: Value,
}

impl<'t> Token<'t> {
    /// Takes a token apart.
    ///
    /// # Errors
    /// The text is no token.
    pub fn read(text: &'t str) -> Result<Self, JwtError> {
        if text.len() > TOKEN_BYTES_MAX {
            return Err(JwtError::Malformed("it is longer than 16 KiB"));
        }
        let parts = text
            .rsplit_once('.')
            .and_then(|(signed, signature)| Some((signed, signed.split_once('.')?, signature)));
        let Some((signed, (header, claims), signature)) = parts else {
            return Err(JwtError::Malformed("it has no three parts"));
        };
        let decode = |part: &str| URL_SAFE_NO_PAD.decode(part).ok();
        let header = decode(header).and_then(|json| serde_json::from_slice::<Header>(&json).ok());
        let header = header.ok_or(JwtError::Malformed("its header is damaged"))?;
        if header.crit.is_some() {
            return Err(JwtError::Malformed("it demands an unknown extension"));
        }
        let claims = decode(claims).and_then(|json| serde_json::from_slice::<Value>(&json).ok());
        Ok(Self {
            signed,
            signature: decode(signature).ok_or(JwtError::Malformed("its signature is damaged"))?,
            header,
            claims: claims.ok_or(JwtError::Malformed("its claims are damaged"))?,
        })
    }

    /// The issuer that the token names, to find the keys. It proves nothing.
    #[must_use]
    pub fn issuer(&self) -> &str {
        self.claims["iss"].as_str().unwrap_or_default()
    }

    /// The subject that the token names, to find the keys. It proves nothing.
    #[must_use]
    pub fn subject(&self) -> &str {
        self.claims["sub"].as_str().unwrap_or_default()
    }

    /// The audiences that the token lists. They prove nothing.
    pub fn audiences(&self) -> impl Iterator<Item = &str> {
        self.claims["aud"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
    }

    /// The text that was signed. Two tokens that differ only in their signature have the same.
    #[must_use]
    pub fn signed(&self) -> &'t str {
        self.signed
    }

    /// Returns the claims if one of the keys has signed them.
    ///
    /// # Errors
    /// The key is unknown, or the signature wrong.
    pub fn verify(&self, keys: &KeySet) -> Result<&Value, JwtError> {
        let mut candidates = keys
            .0
            .iter()
            .filter(|key| key.may_be(&self.header))
            .peekable();
        if candidates.peek().is_none() {
            let kid = self.header.kid.iter().flat_map(|kid| kid.chars());
            return Err(JwtError::UnknownKey(kid.take(SHOWN_LETTERS_MAX).collect()));
        }
        let (algorithm, message) = (&self.header.alg, self.signed.as_bytes());
        if candidates.any(|key| key.has_signed(algorithm, message, &self.signature)) {
            Ok(&self.claims)
        } else {
            Err(JwtError::Signature)
        }
    }
}

/// Seconds since 1970 in a claim; `None` if the token does not have it.
///
/// # Errors
/// The claim is no time.
pub fn time(claims: &Value, name: &str) -> Result<Option<i64>, String> {
    let Some(value) = claims.get(name) else {
        return Ok(None);
    };
    // Fractions are allowed, and written as such. Numbers with an exponent are too large for a time.
    let text = value.as_number().map(ToString::to_string);
    let text = text.as_deref().filter(|text| !text.contains('e'));
    let whole = text.and_then(|text| text.split('.').next());
    let seconds = whole.and_then(|whole| whole.parse().ok());
    seconds
        .map(Some)
        .ok_or_else(|| format!("the claim {name} of the signed token is no time"))
}

#[cfg(test)]
mod tests;
