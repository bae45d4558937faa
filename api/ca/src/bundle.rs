//! The contents of a CA file: trusted CAs, revocation lists and cross-certificates. Pure.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sha2::{Digest as _, Sha256};
use x509_parser::certificate::X509Certificate;
use x509_parser::{parse_x509_certificate, parse_x509_crl};

use crate::CaError;

const CERTIFICATE: &str = "CERTIFICATE";
const CRL: &str = "X509 CRL";
/// Most TLS libraries skip this label. Under the usual one, a cross-certificate would keep its CA trusted after the next rotation.
const CROSS: &str = "CLUSTERMESH CROSS CERTIFICATE";
const FORMER: &str = "CLUSTERMESH FORMER CA";
/// An absent member can miss so many rotations. rustls verifies at most six intermediate CAs.
const CROSS_MAX: usize = 4;
/// CAs, cross-certificates and revocation lists, each, in the bundle that other clusters get.
const SHARED_MAX: usize = 8;
/// One such list. Ours have one serial number each, and a third of this.
const SHARED_CRL_BYTES_MAX: usize = 1024;
const PEM_LINE_BYTES: usize = 48;

/// A certificate that parses. Nothing in it is verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// Its encoding.
    pub der: Vec<u8>,
    /// SHA-256 of its public key, in hex. This also identifies a CA.
    pub key_id: String,
    /// For people.
    pub subject: String,
    /// In hex.
    pub serial: String,
    /// Seconds since 1970.
    pub not_before: i64,
    /// Seconds since 1970.
    pub not_after: i64,
}

pub(crate) fn sha256(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

impl Certificate {
    /// Reads DER.
    ///
    /// # Errors
    /// [`CaError::Malformed`].
    pub fn from_der(der: &[u8]) -> Result<Self, CaError> {
        let (_, parsed) = parse_x509_certificate(der).map_err(|_| CaError::Malformed)?;
        Ok(Self {
            der: der.to_vec(),
            key_id: sha256(&parsed.public_key().subject_public_key.data),
            subject: parsed.subject().to_string(),
            serial: hex::encode(parsed.raw_serial()),
            not_before: parsed.validity().not_before.timestamp(),
            not_after: parsed.validity().not_after.timestamp(),
        })
    }

    /// Reads the first certificate of a text.
    ///
    /// # Errors
    /// [`CaError::Malformed`].
    pub fn from_pem(text: &str) -> Result<Self, CaError> {
        let mut all = Bundle::parse(text)?.authorities.into_iter();
        all.next().ok_or(CaError::Malformed)
    }

    /// Writes PEM.
    #[must_use]
    pub fn pem(&self) -> String {
        pem(CERTIFICATE, &self.der)
    }

    pub(crate) fn parsed(&self) -> Result<X509Certificate<'_>, CaError> {
        let parsed = parse_x509_certificate(&self.der);
        Ok(parsed.map_err(|_| CaError::Malformed)?.1)
    }

    /// Verifies the issuer's name and signature, but no date.
    #[must_use]
    pub fn is_signed_by(&self, ca: &Self) -> bool {
        matches!((self.parsed(), ca.parsed()), (Ok(own), Ok(ca))
            if own.issuer().as_raw() == ca.subject().as_raw()
                && own.verify_signature(Some(ca.public_key())).is_ok())
    }

    /// The time at which two thirds of its life are over.
    #[must_use]
    pub const fn renewal_time(&self) -> i64 {
        self.not_after - (self.not_after - self.not_before) / 3
    }
}

fn pem(label: &str, der: &[u8]) -> String {
    let lines = Vec::from_iter(der.chunks(PEM_LINE_BYTES).map(|line| STANDARD.encode(line)));
    let body = lines.join("\n");
    format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----\n")
}

/// A CA file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bundle {
    /// The trusted CAs. A rotation puts the new one first.
    pub authorities: Vec<Certificate>,
    /// Each CA's key, certified by its predecessor; the newest first.
    pub cross: Vec<Certificate>,
    /// CAs that a rotation has replaced; the newest first. They are not trusted, but their known holders may catch up.
    pub former: Vec<Certificate>,
    /// DER.
    crls: Vec<Vec<u8>>,
}

/// The name of a file with [`Bundle::roots`], beside the CA file.
pub const ROOTS_FILE: &str = "ca-roots.crt";

impl Bundle {
    /// The trusted CAs alone, in PEM, for other programs. etcd's client takes every block of a file for a trusted certificate.
    #[must_use]
    pub fn roots(&self) -> String {
        self.authorities.iter().map(Certificate::pem).collect()
    }

    /// Reads PEM, and skips blocks of other kinds.
    ///
    /// # Errors
    /// [`CaError::Malformed`].
    pub fn parse(text: &str) -> Result<Self, CaError> {
        let mut bundle = Self::default();
        for block in text.split("-----BEGIN ").skip(1) {
            let (label, rest) = block.split_once("-----").ok_or(CaError::Malformed)?;
            let (body, _) = rest.split_once("-----END ").ok_or(CaError::Malformed)?;
            let der = STANDARD.decode(String::from_iter(body.split_whitespace()));
            let der = der.map_err(|_| CaError::Malformed);
            match label {
                CERTIFICATE => bundle.authorities.push(Certificate::from_der(&der?)?),
                CROSS => bundle.cross.push(Certificate::from_der(&der?)?),
                FORMER => bundle.former.push(Certificate::from_der(&der?)?),
                CRL => {
                    let der = der?;
                    parse_x509_crl(&der).map_err(|_| CaError::Malformed)?;
                    bundle.crls.push(der);
                }
                _ => {}
            }
        }
        Ok(bundle)
    }

    /// Writes PEM.
    #[must_use]
    pub fn pem(&self) -> String {
        let authorities = self.authorities.iter().map(Certificate::pem);
        let cross = self.cross.iter().map(|cross| pem(CROSS, &cross.der));
        let crls = self.crls.iter().map(|crl| pem(CRL, crl));
        let former = self.former.iter().map(|ca| pem(FORMER, &ca.der));
        authorities.chain(cross).chain(former).chain(crls).collect()
    }

    /// Whether it has the CA with this [`Certificate::key_id`].
    #[must_use]
    pub fn trusts(&self, key_id: &str) -> bool {
        self.authorities.iter().any(|ca| ca.key_id == key_id)
    }

    /// Whether the holders of this CA are trusted, or may catch up.
    #[must_use]
    pub fn remembers(&self, key_id: &str) -> bool {
        self.trusts(key_id) || self.former.iter().any(|ca| ca.key_id == key_id)
    }

    /// The former CA whose holders the next rotation locks out.
    #[must_use]
    pub fn next_forgotten(&self) -> Option<&Certificate> {
        self.former.get(CROSS_MAX - 1)
    }

    /// The trusted CA that has signed `certificate` itself.
    #[must_use]
    pub fn issuer_of(&self, certificate: &Certificate) -> Option<&Certificate> {
        self.authorities
            .iter()
            .find(|ca| certificate.is_signed_by(ca))
    }

    /// The revoked serial numbers, in hex.
    #[must_use]
    pub fn revoked(&self) -> BTreeSet<String> {
        let mut serials = BTreeSet::new();
        for (_, crl) in self.crls.iter().flat_map(|der| parse_x509_crl(der)) {
            let entries = crl.iter_revoked_certificates();
            serials.extend(entries.map(|entry| hex::encode(entry.raw_serial())));
        }
        serials
    }

    /// Adds what `other` has and this lacks. Its CAs come first, and replace those with the same key.
    pub fn add(&mut self, other: &Self) {
        self.authorities.retain(|ca| !other.trusts(&ca.key_id));
        self.authorities
            .splice(..0, other.authorities.iter().cloned());
        self.cross = merge(&self.cross, &[], &other.cross);
        self.cross.truncate(CROSS_MAX);
        self.former = merge(&self.former, &[], &other.former);
        self.former.truncate(CROSS_MAX);
        self.crls = merge(&other.crls, &[], &self.crls);
    }

    /// The cross-certificates that lead from `ca` back to its predecessors.
    pub(crate) fn cross_path(&self, ca: &Certificate) -> Vec<Certificate> {
        let first = self.cross.iter().find(|cross| cross.key_id == ca.key_id);
        let path = std::iter::successors(first, |last| {
            self.cross.iter().find(|cross| last.is_signed_by(cross))
        });
        path.take(CROSS_MAX).cloned().collect()
    }

    /// The key ids of `cas`, and of all successors to which cross-certificates lead from them.
    fn successors<'a>(&'a self, cas: &'a [Certificate]) -> BTreeSet<&'a str> {
        // Any holder's certificate is signed by the CA too.
        let is_ca = |cross: &&Certificate| cross.parsed().is_ok_and(|parsed| parsed.is_ca());
        let mut left = Vec::from_iter(self.cross.iter().take(SHARED_MAX).filter(is_ca));
        let (mut signers, mut reached) = (Vec::from_iter(cas), BTreeSet::new());
        while let Some(signer) = signers.pop() {
            reached.insert(signer.key_id.as_str());
            signers.extend(left.extract_if(.., |cross| cross.is_signed_by(signer)));
        }
        reached
    }

    /// Whether each of its CAs is one that `held` trusts, or a successor of one.
    #[must_use]
    pub fn succeeds(&self, held: &Self) -> bool {
        let reached = self.successors(&held.authorities);
        let is_reached = |ca: &Certificate| reached.contains(ca.key_id.as_str());
        (1..=SHARED_MAX).contains(&self.authorities.len())
            && self.authorities.iter().all(is_reached)
    }

    /// The part by which other clusters verify this one: the CA `own` with its trusted predecessors and successors, and the latest
    /// revocation lists. A file may also have the CAs of peers and users, which must not speak for this cluster.
    ///
    /// The cross-certificates of `published`, the last such part, stay. So absent clusters catch up even after a forced rotation.
    #[must_use]
    pub fn lineage(&self, own: &Certificate, published: &Self) -> Self {
        let successors = self.successors(std::slice::from_ref(own));
        let is_own = |ca: &&Certificate| {
            successors.contains(ca.key_id.as_str())
                || (self.successors(std::slice::from_ref(*ca))).contains(own.key_id.as_str())
        };
        let authorities = self.authorities.iter().filter(is_own).take(SHARED_MAX);
        let mut cross = merge(&published.cross, &[], &self.cross);
        cross.truncate(SHARED_MAX);
        let older = self.crls.len().saturating_sub(SHARED_MAX);
        let is_small = |crl: &&Vec<u8>| crl.len() <= SHARED_CRL_BYTES_MAX;
        Self {
            authorities: authorities.cloned().collect(),
            cross,
            former: Vec::new(),
            crls: self
                .crls
                .iter()
                .skip(older)
                .filter(is_small)
                .cloned()
                .collect(),
        }
    }

    /// Returns a member's file after its server has `offered` a bundle. `last` is the offer before that, if the member knows it.
    /// The member's certificate changes from `before` to `after`, which may be the same.
    ///
    /// Entries that the member's operator has added stay.
    #[must_use]
    pub fn following(
        &self,
        last: &Self,
        offered: &Self,
        [before, after]: [&Certificate; 2],
    ) -> Self {
        // A member that has restarted still recognises the cluster's CAs: they have signed its certificate, or a successor.
        let mut of_cluster = self.authorities.clone();
        of_cluster.retain(|ca| {
            let mut signed = self.cross.iter().chain(&offered.cross).chain([before]);
            last.authorities.contains(ca) || signed.any(|one| one.is_signed_by(ca))
        });
        let mut authorities = merge(&self.authorities, &of_cluster, &offered.authorities);
        // The file may also be a replica's. An old CA that was removed there must not return from a slower replica.
        authorities.retain(|ca| {
            self.authorities.contains(ca)
                || !last.authorities.contains(ca)
                || after.is_signed_by(ca)
        });
        let mut next = Self {
            authorities,
            cross: merge(&self.cross, &last.cross, &offered.cross),
            former: merge(&self.former, &last.former, &offered.former),
            crls: merge(&self.crls, &last.crls, &offered.crls),
        };
        next.cross.truncate(CROSS_MAX);
        next.former
            .retain(|ca| self.former.contains(ca) || !last.former.contains(ca));
        next.former.truncate(CROSS_MAX);
        // Nor may such a replica take the new CA away.
        if next.issuer_of(after).is_none() && self.issuer_of(after).is_some() {
            next.authorities.clone_from(&self.authorities);
            next.cross.clone_from(&self.cross);
            next.former.clone_from(&self.former);
        }
        next
    }
}

/// Returns `offered`, followed by the entries of `held` that are neither there nor in `replaced`.
fn merge<T: Clone + PartialEq>(held: &[T], replaced: &[T], offered: &[T]) -> Vec<T> {
    let is_kept = |entry: &&T| !replaced.contains(entry) && !offered.contains(entry);
    offered
        .iter()
        .chain(held.iter().filter(is_kept))
        .cloned()
        .collect()
}
