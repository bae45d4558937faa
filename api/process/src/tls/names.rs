//! The names by which a certificate's holder is reached.

use std::net::IpAddr;

use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::{TlsError, TlsMaterial, chain, file};

/// The first name or address of a certificate that other machines can use; `None` if there is none.
///
/// # Errors
/// The certificate cannot be read.
pub fn public_name(paths: impl Into<TlsMaterial>) -> Result<Option<String>, TlsError> {
    let paths = &paths.into();
    let chain = chain(&paths.cert)?;
    let leaf = chain.first().map(AsRef::as_ref).unwrap_or_default();
    let (_, leaf) = X509Certificate::from_der(leaf)
        .map_err(|error| file("certificate file", &paths.cert, error))?;
    let Ok(Some(names)) = leaf.subject_alternative_name() else {
        return Ok(None);
    };
    Ok(names.value.general_names.iter().find_map(public))
}

fn public(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => {
            let is_own = *name == "localhost" || name.ends_with(".localhost");
            (!is_own && !name.starts_with('*')).then(|| (*name).to_owned())
        }
        GeneralName::IPAddress(bytes) => {
            let address = match bytes.len() {
                4 => IpAddr::from(<[u8; 4]>::try_from(*bytes).ok()?),
                _ => IpAddr::from(<[u8; 16]>::try_from(*bytes).ok()?),
            };
            (!address.is_loopback()).then(|| match address {
                IpAddr::V4(v4) => v4.to_string(),
                IpAddr::V6(v6) => format!("[{v6}]"),
            })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};

    use super::*;
    use crate::TlsPaths;

    #[test]
    fn names_of_this_machine_alone_and_wildcards_lead_nobody_here() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("s.crt");
        let paths = TlsPaths {
            ca: path.clone(),
            cert: path.clone(),
            key: path.clone(),
        };
        for (names, expected) in [
            (&["localhost", "127.0.0.1", "::1"][..], None),
            (
                &["localhost", "*.mesh.example", "s1.example"],
                Some("s1.example"),
            ),
            (&["127.0.0.1", "2001:db8::1"], Some("[2001:db8::1]")),
        ] {
            let names: Vec<String> = names.iter().map(ToString::to_string).collect();
            let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
            let made = CertificateParams::new(names).unwrap().self_signed(&key);
            std::fs::write(&path, made.unwrap().pem()).unwrap();
            assert_eq!(public_name(&paths).unwrap().as_deref(), expected);
        }
    }
}
