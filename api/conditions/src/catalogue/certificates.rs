//! Conditions of certificates and of the cluster's CA.

kinds! {
    /// A certificate, or a CA above it, expires soon and was not renewed. Afterwards its holder cannot connect.
    EXPIRING = "certificate-expiring", Warning, check "certificate",
    remedy "give the servers the CA's key so that they renew it, or replace the file; for a CA, run `clustermesh ca rotate`";

    /// A certificate, or a CA above it, has expired. Open connections and pods' traffic go on, but new connections can fail.
    EXPIRED = "certificate-expired", Critical, check "certificate", grace 60,
    remedy "check the clock, and replace the file; for a CA, run `clustermesh ca rotate`";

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
