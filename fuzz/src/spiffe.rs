//! A peer's SPIFFE root and JWT key, and the bytes and tokens that a pod sends to the Workload API.

use std::time::{Duration, SystemTime};

use clustermesh_api::records::{JwtKey, SpiffeRoot};
use clustermesh_ca::{Authority, DAY, JwtSigner};
use clustermesh_decisions::peering::bundle::check_bundle;
use clustermesh_node_core::spiffe::authority::AuthorityFix;
use clustermesh_node_core::spiffe::jwt::validate;
use clustermesh_node_core::spiffe::{Bundles, Der};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;

const NOW_SECONDS: u64 = 1 << 30;

pub(crate) fn read(bytes: &[u8]) -> bool {
    let mut fixed = bytes.to_vec();
    AuthorityFix::default().apply(&mut fixed);
    for (before, after) in bytes.iter().zip(&fixed) {
        assert!(before == after || b"%/".contains(before));
    }
    let is_root = check_bundle("c2", [SpiffeRoot::new(bytes)].iter(), [].iter()).is_ok();
    let is_key = serde_json::from_slice::<JwtKey>(bytes)
        .is_ok_and(|key| check_bundle("c2", [].iter(), [key].iter()).is_ok());
    is_root || is_key || is_token(bytes) || fixed != bytes
}

/// The input is a JWKS document, a line end, and a token.
fn is_token(bytes: &[u8]) -> bool {
    String::from_utf8_lossy(bytes)
        .split_once('\n')
        .is_some_and(|(keys, token)| {
            let bundles = Bundles::from([("c2".to_owned(), Der(keys.as_bytes().into()))]);
            validate(&bundles, token, "db", NOW_SECONDS * 1_000).is_ok()
        })
}

fn jwt_seeds(now: SystemTime) -> Option<[Vec<u8>; 2]> {
    let signer = JwtSigner::load_all(JwtSigner::create().ok()?.as_bytes())
        .ok()?
        .pop()?;
    let token = signer
        .sign("spiffe://c2/web", &["db".to_owned()], None, now, DAY)
        .ok()?;
    let key = serde_json::to_string(&signer.public).ok()?;
    Some([
        format!("{{\"keys\":[{key}]}}\n{token}").into_bytes(),
        key.into_bytes(),
    ])
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let now = SystemTime::UNIX_EPOCH + Duration::from_secs(NOW_SECONDS);
    let ca = Authority::create("c2", now).ok();
    let root = ca.and_then(|ca| CertificateDer::from_pem_slice(ca.certificate.as_bytes()).ok());
    let header = b"@\n:authority\x07run%2Fs".to_vec();
    root.map(|der| der.to_vec())
        .into_iter()
        .chain([header])
        .chain(jwt_seeds(now).into_iter().flatten())
        .collect()
}
