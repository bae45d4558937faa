//! Classifies the errors of a connection, before HTTP/2 reduces them to text.

use std::io::{self, ErrorKind};

use clustermesh_rpc::v1::ConnectionFailure;
use tokio_rustls::rustls::{AlertDescription, CertificateError, Error};

/// The kind of an error of connecting, or of TLS.
#[must_use]
pub fn classify(error: &io::Error) -> ConnectionFailure {
    match error
        .get_ref()
        .and_then(|inner| inner.downcast_ref::<Error>())
    {
        Some(Error::InvalidCertificate(reason)) => of_certificate(reason),
        Some(Error::AlertReceived(AlertDescription::CertificateRevoked)) => {
            ConnectionFailure::ClientRevoked
        }
        Some(Error::AlertReceived(AlertDescription::CertificateExpired)) => {
            ConnectionFailure::ClientExpired
        }
        Some(Error::AlertReceived(
            AlertDescription::UnknownCA | AlertDescription::DecryptError,
        )) => ConnectionFailure::ClientUnknownIssuer,
        Some(Error::AlertReceived(_)) => ConnectionFailure::ClientRejected,
        Some(Error::InvalidMessage(_)) => ConnectionFailure::NotTls,
        _ => match error.kind() {
            ErrorKind::NotFound => ConnectionFailure::Unresolved,
            ErrorKind::ConnectionRefused => ConnectionFailure::PortClosed,
            ErrorKind::TimedOut | ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable => {
                ConnectionFailure::NoAnswer
            }
            _ => ConnectionFailure::Other,
        },
    }
}

fn of_certificate(reason: &CertificateError) -> ConnectionFailure {
    match reason {
        // Another CA with the same name fails by its signature.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            ConnectionFailure::UnknownIssuer
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            ConnectionFailure::WrongName
        }
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            ConnectionFailure::Expired
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            ConnectionFailure::NotYetValid
        }
        _ => ConnectionFailure::BadCertificate,
    }
}

#[cfg(test)]
mod tests {
    use tokio_rustls::rustls::InvalidMessage;

    use super::*;

    #[test]
    fn the_type_of_an_error_decides_and_never_its_text() {
        let tls = |error: Error| io::Error::new(ErrorKind::InvalidData, error);
        for (error, expected) in [
            (
                tls(InvalidMessage::InvalidContentType.into()),
                ConnectionFailure::NotTls,
            ),
            (
                tls(CertificateError::BadEncoding.into()),
                ConnectionFailure::BadCertificate,
            ),
            (
                tls(CertificateError::Expired.into()),
                ConnectionFailure::Expired,
            ),
            (
                tls(Error::AlertReceived(AlertDescription::CertificateRevoked)),
                ConnectionFailure::ClientRevoked,
            ),
            (
                ErrorKind::ConnectionRefused.into(),
                ConnectionFailure::PortClosed,
            ),
            (
                io::Error::other("lookup refused: timed out"),
                ConnectionFailure::Other,
            ),
        ] {
            assert_eq!(classify(&error), expected, "{error}");
        }
    }
}
