//! Private keys in the forms that other tools write. cert-manager and Vault default to PKCS #1 and SEC 1, and rcgen reads
//! only PKCS #8.

use rcgen::KeyPair;
use rustls_pki_types::PrivateKeyDer;

const SEQUENCE: u8 = 0x30;
const OCTET_STRING: u8 = 0x04;
const VERSION_0: &[u8] = b"\x02\x01\x00";
/// The contents of an `AlgorithmIdentifier` (RFC 3279, RFC 5480).
const RSA: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x01\x05\x00";
const P256: &[u8] = b"\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07";
const P384: &[u8] = b"\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x05\x2b\x81\x04\x00\x22";

fn element(tag: u8, contents: &[u8]) -> Vec<u8> {
    let length = match u8::try_from(contents.len()) {
        Ok(short) if short < 0x80 => vec![short],
        _ => {
            let bytes = contents.len().to_be_bytes().into_iter();
            let mut long: Vec<u8> = bytes.skip_while(|byte| *byte == 0).collect();
            long.insert(0, 0x80 | u8::try_from(long.len()).unwrap_or_default());
            long
        }
    };
    [&[tag][..], &length, contents].concat()
}

/// `None` if the key is damaged, or of a kind that cannot sign here.
pub(crate) fn read(key: &PrivateKeyDer<'_>) -> Option<KeyPair> {
    let wrapped = |algorithm: &[u8]| {
        let algorithm = element(SEQUENCE, algorithm);
        let key = element(OCTET_STRING, key.secret_der());
        let pkcs8 = element(SEQUENCE, &[VERSION_0, &algorithm, &key].concat());
        KeyPair::try_from(pkcs8.as_slice()).ok()
    };
    match key {
        PrivateKeyDer::Pkcs1(_) => wrapped(RSA),
        PrivateKeyDer::Sec1(_) => wrapped(P256).or_else(|| wrapped(P384)),
        _ => KeyPair::try_from(key).ok(),
    }
}
