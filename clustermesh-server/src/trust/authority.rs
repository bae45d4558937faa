//! Reads the CA that signs the certificates of members and peers.

use std::fmt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use clustermesh_ca::{Authority, CaError, Pair};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

/// A key for all but its owner.
const OTHERS_MODE: u32 = 0o077;

/// Reads certificate and key, and sees that certificates by it are taken on the client port, whose CA file is
/// `trusted`.
///
/// # Errors
/// The file at fault, and why.
pub fn load_authority(certificate: &Path, key: &Path, trusted: &Path) -> Result<Authority, String> {
    let authority = read_authority(certificate, key)?;
    let own = &authority.certificate().der;
    let is_trusted = CertificateDer::pem_file_iter(trusted)
        .map_err(|error| at(trusted)(&error))?
        .any(|known| known.is_ok_and(|known| known[..] == own[..]));
    if !is_trusted {
        return Err(at(certificate)(&format!(
            "this CA is not in {}, so nobody would accept its certificates; add it there",
            trusted.display()
        )));
    }
    Ok(authority)
}

fn at(path: &Path) -> impl Fn(&dyn fmt::Display) -> String {
    move |error: &dyn fmt::Display| format!("{}: {error}", path.display())
}

/// Reads a private key, which only its owner may read.
///
/// # Errors
/// The file, and what is wrong with it.
pub fn read_signing_key(key: &Path) -> Result<String, String> {
    let mode = std::fs::metadata(key)
        .map_err(|error| at(key)(&error))?
        .permissions()
        .mode();
    if mode & OTHERS_MODE != 0 {
        return Err(at(key)(&format!(
            "others than its owner may use the signing key (mode {:03o}); chmod 600 it",
            mode & 0o777
        )));
    }
    std::fs::read_to_string(key).map_err(|error| at(key)(&error))
}

fn read_authority(certificate: &Path, key: &Path) -> Result<Authority, String> {
    let key_pem = read_signing_key(key)?;
    let pem = std::fs::read_to_string(certificate).map_err(|error| at(certificate)(&error))?;
    let ca = Pair {
        certificate: pem,
        key: key_pem,
    };
    Authority::load(&ca).map_err(|error| match error {
        CaError::Key(_) => at(key)(&error),
        _ => at(certificate)(&error),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An authority's certificate and key as files.
    fn files(folder: &Path) -> (std::path::PathBuf, std::path::PathBuf) {
        let ca = Authority::create("test", std::time::SystemTime::now()).unwrap();
        let paths = (folder.join("ca.crt"), folder.join("ca.key"));
        std::fs::write(&paths.0, ca.certificate).unwrap();
        std::fs::write(&paths.1, ca.key).unwrap();
        std::fs::set_permissions(&paths.1, std::fs::Permissions::from_mode(0o600)).unwrap();
        paths
    }

    #[test]
    fn a_key_that_others_may_read_and_an_authority_nobody_trusts_are_refused() {
        let folder = tempfile::tempdir().unwrap();
        let (certificate, key) = files(folder.path());
        std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o640)).unwrap();
        let reason = load_authority(&certificate, &key, &certificate).unwrap_err();
        assert!(reason.contains("chmod 600"), "{reason}");
        let other = tempfile::tempdir().unwrap();
        let (trusted, _) = files(other.path());
        std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600)).unwrap();
        let reason = load_authority(&certificate, &key, &trusted).unwrap_err();
        assert!(reason.contains("add it there"), "{reason}");
    }
}
