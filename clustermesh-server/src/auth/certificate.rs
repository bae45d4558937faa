//! The certificate behind a caller, for its renewal.

use clustermesh_ca::Certificate;

use super::Caller;

impl Caller {
    /// The same, by this certificate of a CA in `tls.ca`. A lapsed one is that on record for the caller's key.
    #[must_use]
    pub fn with_certificate(self, certificate: Certificate, is_lapsed: bool) -> Self {
        Self {
            certificate: Some(certificate.into()),
            is_lapsed,
            ..self
        }
    }

    /// `None` without TLS, and for a peer of the shared CA.
    #[must_use]
    pub fn certificate(&self) -> Option<&Certificate> {
        self.certificate.as_deref()
    }

    /// Whether it has proven only its key. It may then do nothing but get a certificate.
    #[must_use]
    pub const fn is_lapsed(&self) -> bool {
        self.is_lapsed
    }
}
