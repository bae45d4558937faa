//! The certificate of an mTLS peer, which the proxy reads before it has verified anything.

use clustermesh_proxy::read_svid;
use clustermesh_proxy_core::mtls::trust_domain;
use rcgen::{CertificateParams, KeyPair, SanType};

pub(crate) fn read(bytes: &[u8]) -> bool {
    let svid = read_svid(bytes);
    assert!(svid.iter().all(|(id, _)| trust_domain(id).is_some()));
    svid.is_some()
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let make = || {
        let mut params = CertificateParams::default();
        let id = "spiffe://c2/ns/shop/sa/web".try_into().ok()?;
        params.subject_alt_names = vec![SanType::URI(id)];
        Some(
            params
                .self_signed(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).ok()?)
                .ok()?
                .der()
                .to_vec(),
        )
    };
    Vec::from_iter(make())
}
