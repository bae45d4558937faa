//! A cluster's CA as its servers use it: to renew certificates, and to hand over to a successor.

use std::collections::HashSet;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use rcgen::{
    CertificateParams, CustomExtension, DistinguishedName, DnType, DnValue, Issuer,
    PublicKeyData as _, SubjectPublicKeyInfo,
};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce};
use ring::hkdf;
use ring::rand::{SecureRandom as _, SystemRandom};
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject as _;
use x509_parser::asn1_rs::{Oid, Tag};
use x509_parser::x509::X509Name;

use crate::bundle::sha256;
use crate::{Authority, BACKDATED_MAX, BACKDATED_PART, Bundle, CaError, Certificate, Pair, key};

const AUTHORITY_KEY_ID: [u64; 4] = [2, 5, 29, 35];
const BASIC_CONSTRAINTS: [u64; 4] = [2, 5, 29, 19];
/// `CA:TRUE` without a path length, because the cross-certificates of later CAs stand below this one.
const ANY_PATH_LENGTH: [u8; 5] = [0x30, 0x03, 0x01, 0x01, 0xff];

impl Pair {
    /// Changes with either text, and reveals neither.
    #[must_use]
    pub fn digest(&self) -> String {
        sha256([self.certificate.as_str(), &self.key].concat().as_bytes())
    }
}

fn backdated_seconds(life: i64) -> i64 {
    (life / i64::from(BACKDATED_PART)).min(BACKDATED_MAX.as_secs().cast_signed())
}

impl Certificate {
    /// The validity of a successor that lives as long as this one, but at most `life_max` seconds. `None` while none is due.
    #[must_use]
    pub fn extension(&self, now: i64, life_max: i64) -> Option<Range<i64>> {
        let life = self.not_after - self.not_before;
        let is_due = life > life_max || !(self.not_before..self.renewal_time()).contains(&now);
        let life = life.min(life_max);
        let start = now - backdated_seconds(life);
        is_due.then_some(start..start + life)
    }

    /// Its subject for rcgen, which keeps one value of each attribute.
    pub(crate) fn name(&self) -> Option<DistinguishedName> {
        let (parsed, mut name) = (self.parsed().ok()?, DistinguishedName::new());
        for attribute in parsed.subject().iter_attributes() {
            let text = attribute.as_str().ok()?;
            let value = match attribute.attr_value().tag() {
                Tag::PrintableString => DnValue::PrintableString(text.try_into().ok()?),
                Tag::Ia5String => DnValue::Ia5String(text.try_into().ok()?),
                _ => text.into(),
            };
            name.push(
                DnType::from_oid(&Vec::from_iter(attribute.attr_type().iter()?)),
                value,
            );
        }
        Some(name)
    }

    /// When it was signed, if that was done here.
    #[must_use]
    pub fn issue_time(&self) -> i64 {
        self.not_before + backdated_seconds(self.not_after - self.not_before)
    }
}

/// rcgen writes the issuer's name anew, with one attribute in each part, and one of each type.
fn is_copied_exactly(name: &X509Name<'_>) -> bool {
    let types: HashSet<_> = name.iter_attributes().map(|of| of.attr_type()).collect();
    types.len() == name.iter_attributes().count()
        && name.iter().all(|part| part.iter().count() == 1)
}

impl Authority {
    /// Reads a CA. Its certificate may stand anywhere in a [`Bundle`].
    ///
    /// # Errors
    /// A text is damaged, or no certificate belongs to the key.
    pub fn load(ca: &Pair) -> Result<Self, CaError> {
        let key = PrivateKeyDer::from_pem_slice(ca.key.as_bytes()).ok();
        let key = key.as_ref().and_then(key::read);
        let key = key.ok_or(CaError::Key(rcgen::Error::CouldNotParseKeyPair))?;
        let (bundle, key_id) = (Bundle::parse(&ca.certificate)?, sha256(key.der_bytes()));
        let own = bundle.authorities.iter().find(|ca| ca.key_id == key_id);
        let certificate = own.ok_or(CaError::OtherKey)?.clone();
        if !is_copied_exactly(certificate.parsed()?.subject()) {
            let fault = "has a subject that repeats an attribute, such as OU or DC, or joins two. Use an intermediate CA below it whose subject has each attribute once, such as only a CN";
            return Err(CaError::Unfit(certificate.subject.clone(), fault));
        }
        let issuer = Issuer::from_ca_cert_der(&certificate.der.as_slice().into(), key);
        Ok(Self {
            issuer: issuer.map_err(CaError::Certificate)?,
            cross: bundle.cross_path(&certificate),
            certificate,
        })
    }

    /// Its own certificate.
    #[must_use]
    pub const fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// Whether `ca` is this one, or has handed over to it.
    #[must_use]
    pub fn is_or_succeeds(&self, ca: &Certificate) -> bool {
        ca.key_id == self.certificate.key_id
            || self.cross.iter().any(|cross| cross.is_signed_by(ca))
    }

    /// Appends the cross-certificates to `leaf`, PEM. A verifier that knows only an earlier CA then accepts it.
    #[must_use]
    pub fn chain(&self, leaf: String) -> String {
        leaf + &String::from_iter(self.cross.iter().map(Certificate::pem))
    }

    /// Signs `held` again, and returns the chain. Only issuer and validity change, so the holder gains nothing else.
    /// The serial number stays too, so that one revocation ends all renewals.
    ///
    /// # Errors
    /// It is a CA, or cannot be copied exactly.
    pub fn renew(&self, held: &Certificate, valid: Range<i64>) -> Result<String, CaError> {
        if held.parsed()?.is_ca() {
            return Err(CaError::Unfit(held.subject.clone(), "is a CA"));
        }
        Ok(self.chain(self.copy(held, valid)?.pem()))
    }

    /// Returns the entries that a CA file needs for the successor `next`.
    ///
    /// # Errors
    /// It is no CA, or cannot be copied exactly.
    pub fn introduce(&self, next: &Self) -> Result<Bundle, CaError> {
        let next = &next.certificate;
        if !next.parsed()?.is_ca() {
            return Err(CaError::Unfit(next.subject.clone(), "is no CA"));
        }
        let mut bundle = Bundle::default();
        bundle.authorities.push(next.clone());
        if next.key_id != self.certificate.key_id {
            // A member may return after a short-lived CA has ended.
            let end = next.not_before + crate::CA_LIFE.as_secs().cast_signed();
            bundle.cross.push(self.copy(next, next.not_before..end)?);
            bundle.former.push(self.certificate.clone());
        }
        Ok(bundle)
    }

    fn copy(&self, held: &Certificate, valid: Range<i64>) -> Result<Certificate, CaError> {
        let parsed = held.parsed()?;
        let unfit = || {
            let fault = "has a subject or key that cannot be copied; issue it with a simpler one";
            CaError::Unfit(held.subject.clone(), fault)
        };
        let arcs = |oid: &Oid<'_>| oid.iter().map(Vec::from_iter).ok_or_else(unfit);
        let time = |seconds: i64| {
            // X.509 ends with the year 9999.
            SystemTime::UNIX_EPOCH
                + Duration::from_secs(seconds.clamp(0, 253_402_300_799).cast_unsigned())
        };
        let mut params = CertificateParams::default();
        params.not_before = time(valid.start).into();
        params.not_after = time(valid.end).into();
        params.serial_number = Some(parsed.raw_serial().to_vec().into());
        params.use_authority_key_identifier_extension = true;
        params.distinguished_name = held.name().ok_or_else(unfit)?;
        for extension in parsed.extensions() {
            let oid = arcs(&extension.oid)?;
            let is_path_length = oid == BASIC_CONSTRAINTS && parsed.is_ca();
            let value = if is_path_length {
                &ANY_PATH_LENGTH
            } else {
                extension.value
            };
            if oid != AUTHORITY_KEY_ID {
                let mut copied = CustomExtension::from_oid_content(&oid, value.to_vec());
                copied.set_criticality(extension.critical);
                params.custom_extensions.push(copied);
            }
        }
        let key = SubjectPublicKeyInfo::from_der(parsed.public_key().raw).map_err(|_| unfit())?;
        let signed = params
            .signed_by(&key, &self.issuer)
            .map_err(CaError::Sign)?;
        let copy = Certificate::from_der(signed.der())?;
        let is_exact = copy.parsed().is_ok_and(|copy| {
            copy.subject().as_raw() == parsed.subject().as_raw()
                && copy.public_key().raw == parsed.public_key().raw
        });
        (is_exact && copy.is_signed_by(&self.certificate))
            .then_some(copy)
            .ok_or_else(unfit)
    }

    /// Encrypts the key of `next` for the holders of this CA's key, and binds `context` to it. Returns hex.
    ///
    /// # Errors
    /// The system gives no randomness.
    pub fn seal(&self, next: &Self, context: &str) -> Result<String, CaError> {
        let (mut nonce, mut text) = (
            [0; NONCE_LEN],
            next.issuer.key().serialize_pem().into_bytes(),
        );
        SystemRandom::new()
            .fill(&mut nonce)
            .map_err(|_| CaError::Seal)?;
        self.sealing_key()?
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(context),
                &mut text,
            )
            .map_err(|_| CaError::Seal)?;
        Ok(hex::encode([&nonce[..], &text].concat()))
    }

    /// Returns the key that [`Self::seal`] has encrypted, PEM.
    ///
    /// # Errors
    /// Another CA has sealed it, or an argument was altered.
    pub fn unseal(&self, sealed: &str, context: &str) -> Result<String, CaError> {
        let mut bytes = hex::decode(sealed).map_err(|_| CaError::Seal)?;
        let (nonce, text) = bytes.split_first_chunk_mut().ok_or(CaError::Seal)?;
        let key = self
            .sealing_key()?
            .open_in_place(
                Nonce::assume_unique_for_key(*nonce),
                Aad::from(context),
                text,
            )
            .map_err(|_| CaError::Seal)?;
        String::from_utf8(key.to_vec()).map_err(|_| CaError::Seal)
    }

    fn sealing_key(&self) -> Result<LessSafeKey, CaError> {
        let salt = hkdf::Salt::new(hkdf::HKDF_SHA256, b"clustermesh.io/next-ca/v1");
        let secret = salt.extract(self.issuer.key().serialized_der());
        let key = secret.expand(&[], &CHACHA20_POLY1305);
        Ok(LessSafeKey::new(key.map_err(|_| CaError::Seal)?.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DAY, Profile, Subject};

    fn created() -> (Pair, Authority) {
        let pair = Authority::create("the same name", SystemTime::now()).unwrap();
        (pair.clone(), Authority::load(&pair).unwrap())
    }

    fn node_of(ca: &Authority) -> Certificate {
        let subject = Subject::new(Profile::Machine, "east", "vm1");
        let pair = ca
            .issue(None, subject, SystemTime::now(), DAY * 300)
            .unwrap();
        Certificate::from_pem(&pair.certificate).unwrap()
    }

    #[test]
    fn a_ca_whose_subject_repeats_an_attribute_is_refused() {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::default();
        // rcgen takes these for two types, although both are OU.
        for (unit, is_accepted) in [
            (DnType::OrganizationalUnitName, true),
            (DnType::CustomDnType(vec![2, 5, 4, 11]), false),
        ] {
            params.distinguished_name.push(unit, "platform");
            let pair = Pair {
                certificate: params.self_signed(&key).unwrap().pem(),
                key: key.serialize_pem(),
            };
            assert_eq!(Authority::load(&pair).is_ok(), is_accepted);
        }
    }

    #[test]
    fn a_ca_without_the_usage_for_lists_still_revokes() {
        let (mut params, key) = (
            CertificateParams::default(),
            rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        );
        params.key_usages = vec![rcgen::KeyUsagePurpose::KeyCertSign];
        let pair = Pair {
            certificate: params.self_signed(&key).unwrap().pem(),
            key: key.serialize_pem(),
        };
        let list = Authority::load(&pair)
            .unwrap()
            .revoke(&[7], SystemTime::now())
            .unwrap();
        assert!(Bundle::parse(&list).unwrap().revoked().contains("07"));
    }

    #[test]
    fn a_renewal_changes_only_issuer_and_validity() {
        let [(_, old), (_, new)] = [created(), created()];
        let held = node_of(&old);
        let next = Certificate::from_pem(&new.renew(&held, 10..20).unwrap()).unwrap();
        assert!(next.is_signed_by(&new.certificate) && !next.is_signed_by(&old.certificate));
        assert_eq!((next.not_before, next.not_after), (10, 20));
        let kept = |certificate: &Certificate| {
            let parsed = certificate.parsed().unwrap();
            let names = (
                parsed.subject_alternative_name(),
                parsed.extended_key_usage(),
            );
            let Certificate {
                key_id,
                subject,
                serial,
                ..
            } = certificate;
            format!("{names:?} {key_id} {subject} {serial}")
        };
        assert_eq!(kept(&next), kept(&held));
        assert!(new.renew(&old.certificate, 10..20).is_err());
        assert!(held.extension(held.renewal_time() - 1, i64::MAX).is_none());
        for now in [held.not_before - 1, held.renewal_time(), held.not_after + 1] {
            let valid = held.extension(now, i64::MAX).unwrap();
            assert!(valid.contains(&now));
            assert_eq!(valid.end - valid.start, held.not_after - held.not_before);
        }
    }

    #[test]
    fn only_the_old_key_opens_the_new_one_and_only_with_its_certificates() {
        let [(_, old), (pair, new)] = [created(), created()];
        let sealed = old.seal(&new, "entries").unwrap();
        assert!(old.unseal(&sealed, "entries").unwrap() == pair.key);
        assert!(old.unseal(&sealed, "others").is_err());
        assert!(new.unseal(&sealed, "entries").is_err());
        assert!(old.unseal("00", "entries").is_err());
    }

    #[test]
    fn other_clusters_get_only_the_own_cas_and_take_only_successors() {
        let [(first, old), (_, new), (_, newest), (peers, foreign)] = [(); 4].map(|()| created());
        let (held, none) = (
            Bundle::parse(&first.certificate).unwrap(),
            Bundle::default(),
        );
        let mut file = Bundle::parse(&(first.certificate + &peers.certificate)).unwrap();
        assert!(!file.succeeds(&held));
        assert_eq!(file.lineage(&old.certificate, &none), held);

        file.add(&old.introduce(&new).unwrap());
        let during = file.lineage(&old.certificate, &held);
        assert_eq!(during, file.lineage(&new.certificate, &held));
        assert_eq!(during.authorities.len(), 2);
        assert!(during.succeeds(&held));

        // A forced rotation has emptied the file of the first cross-certificate.
        let last = new.introduce(&newest).unwrap();
        assert!(!last.succeeds(&held));
        let last = last.lineage(&newest.certificate, &during);
        assert!(last.succeeds(&held) && !held.succeeds(&last));

        // Neither signing the known CA nor holding a node's key makes a successor.
        let mut forged = foreign.introduce(&old).unwrap();
        forged.authorities = vec![foreign.certificate];
        assert!(!forged.succeeds(&held));
        forged.cross = vec![node_of(&old)];
        forged.authorities.clone_from(&forged.cross);
        assert!(!forged.succeeds(&held) && !none.succeeds(&held));
    }

    #[test]
    fn a_member_drops_the_retired_ca_and_keeps_its_operators() {
        let [(first, old), (_, new), (extra, _)] = [created(), created(), created()];
        let (before, after, unknown) = (node_of(&old), node_of(&new), Bundle::default());
        let slow = Bundle::parse(&first.certificate).unwrap();
        let retired = old.introduce(&new).unwrap();
        let mut both = slow.clone();
        both.add(&retired);
        assert_eq!(Bundle::parse(&both.pem()).unwrap(), both);
        let file = Bundle::parse(&(first.certificate + &extra.certificate)).unwrap();
        let wanted = [new.certificate.clone(), file.authorities[1].clone()];

        let was_off = file.following(&unknown, &retired, [&before, &after]);
        assert_eq!(was_off.authorities, wanted);
        let during = file.following(&slow, &both, [&before, &after]);
        assert_eq!(during.authorities.len(), 3);
        assert_eq!(during.following(&both, &slow, [&after; 2]), during);
        let restarted = during.following(&unknown, &retired, [&after; 2]);
        assert_eq!(restarted.authorities, wanted);
        assert_eq!(restarted.following(&both, &both, [&after; 2]), restarted);
    }
}
