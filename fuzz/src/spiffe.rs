//! A peer's SPIFFE root, and the bytes that a pod sends to the Workload API.

use std::time::{Duration, SystemTime};

use clustermesh_ca::Authority;
use clustermesh_mesh::spiffe::check_bundle;
use clustermesh_node_core::spiffe::authority::AuthorityFix;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;

pub(crate) fn read(bytes: &[u8]) -> bool {
    let mut fixed = bytes.to_vec();
    AuthorityFix::default().apply(&mut fixed);
    for (before, after) in bytes.iter().zip(&fixed) {
        assert!(before == after || b"%/".contains(before));
    }
    check_bundle("c2", &[bytes.to_vec()]).is_ok() || fixed != bytes
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let ca = Authority::create("c2", SystemTime::UNIX_EPOCH + Duration::from_secs(1 << 30)).ok();
    let root = ca.and_then(|ca| CertificateDer::from_pem_slice(ca.certificate.as_bytes()).ok());
    let header = b"@\n:authority\x07run%2Fs".to_vec();
    root.map(|der| der.to_vec())
        .into_iter()
        .chain([header])
        .collect()
}
