//! Conditions of certificates, of the cluster's CA, and of the clocks by which they are judged.

kinds! {
    /// A certificate, or a CA above it, expires soon and was not renewed. Afterwards its holder cannot connect.
    EXPIRING = "certificate-expiring", Warning, check "certificate",
    remedy "give the servers the CA's key so that they renew it, or replace the file; for a CA, run `clustermesh ca rotate`";

    /// A certificate, or a CA above it, has expired. Open connections and pods' traffic go on, but new connections can fail.
    EXPIRED = "certificate-expired", Critical, check "certificate", grace 60,
    remedy "check the clock, and replace the file; for a CA, run `clustermesh ca rotate`";

    /// The certificate of a peer's server, or a CA above it, expires soon and was not renewed.
    PEER_EXPIRING = "peer-certificate-expiring", Warning, check "certificate", grace 20,
    remedy "have the peer's operator renew it; `clustermesh status` there names the file";

    /// The certificate of a peer's server has expired. The open connection goes on, but the next one fails.
    PEER_EXPIRED = "peer-certificate-expired", Error, check "certificate", grace 20,
    remedy "have the peer's operator renew it before either server restarts; `clustermesh status` there names the file";

    /// A certificate of a Gateway or Ingress expires soon, or has expired. Afterwards its clients refuse the connection.
    GATEWAY_EXPIRING = "gateway-certificate-expiring", Warning, check "certificate",
    remedy "renew it in its Secret or ProxyCertificate; with cert-manager, `kubectl describe certificate` says why that fails";

    /// Two clocks differ by over 30 seconds. Tokens and new certificates may be refused, and flows and history have wrong times.
    CLOCK_DIFFERS = "clock-differs", Warning, check "clock", grace 5,
    remedy "synchronise the clocks of both hosts by NTP (`timedatectl set-ntp true`)";

    /// A rotation of the CA or a revocation has waited for ten minutes. Traffic goes on, but the old certificates may still count.
    ROTATION_STALLED = "ca-rotation-stalled", Warning, check "certificate", grace 600,
    remedy "`clustermesh ca status` lists who holds it up; start or upgrade them, or run `clustermesh ca rotate --skip-absent`";

    /// A listed peer cannot read this cluster. Its certificate is revoked, or its CA was removed for good.
    PEER_LOCKED_OUT = "peer-locked-out", Warning, check "certificate",
    remedy "run `clustermesh connect` again, or give the peer our `ca.crt` and a new certificate; otherwise disconnect it";

    /// A server cannot read or update the CA's files. It keeps the last usable ones, but renewals and rotations may stop.
    CA_UNUSABLE = "ca-unusable", Warning, check "certificate", grace 30,
    remedy "correct the file, and let the server's user write to its directory";
}

/// The kind for a certificate or CA whose end is near, or past.
#[must_use]
pub const fn of_expiry(is_past: bool) -> &'static crate::Kind {
    if is_past { &EXPIRED } else { &EXPIRING }
}
