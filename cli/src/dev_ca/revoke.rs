//! Revoked certificates. The authority's own file names them, so that everybody who gets that file refuses them.

use std::path::Path;
use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use clustermesh_ca::{Bundle, Certificate};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::prelude::{FromDer as _, X509Certificate};
use x509_parser::revocation_list::CertificateRevocationList;

use super::{CA_NAME, files, load_ca};

/// Revokes a certificate of the authority in `dir`; false when it is revoked already.
pub fn revoke(dir: &Path, certificate: &Path) -> Result<bool> {
    let (authority, ca_pem) = load_ca(dir)?;
    let unreadable = || format!("{} is no certificate", certificate.display());
    let der = CertificateDer::from_pem_file(certificate).with_context(unreadable)?;
    let (_, found) = X509Certificate::from_der(&der).with_context(unreadable)?;
    // A renewal keeps the serial number, so a certificate from before a rotation also names its successors.
    let (held, former) = (Certificate::from_der(&der)?, Bundle::parse(&ca_pem)?.former);
    ensure!(
        files::is_issued_by(&found, &ca_pem)? || former.iter().any(|ca| held.is_signed_by(ca)),
        "another CA issued {}",
        certificate.display()
    );
    if is_revoked(&ca_pem, &found)? {
        return Ok(false);
    }
    let list = authority.revoke(found.raw_serial(), SystemTime::now())?;
    files::write_roots(dir, &ca_pem)?;
    files::write_certificate(dir, CA_NAME, &format!("{ca_pem}{list}"))?;
    Ok(true)
}

/// Whether the authority's file names the certificate.
pub fn is_revoked(ca_pem: &str, certificate: &X509Certificate<'_>) -> Result<bool> {
    for list in CertificateRevocationListDer::pem_slice_iter(ca_pem.as_bytes()) {
        let der = list.context("the CA's list of revoked certificates")?;
        let (_, list) = CertificateRevocationList::from_der(&der)
            .context("the CA's list of revoked certificates")?;
        if list
            .iter_revoked_certificates()
            .any(|one| one.raw_serial() == certificate.raw_serial())
        {
            return Ok(true);
        }
    }
    Ok(false)
}
