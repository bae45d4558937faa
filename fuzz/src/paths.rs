//! The target of a request to the node's proxy. hyper parses the rest.

use clustermesh_proxy_core::framing::Framing;
use clustermesh_proxy_core::{path, redact};

pub(crate) fn target(bytes: &[u8]) -> bool {
    // Bytes that follow never turn HTTP into another protocol.
    let request = [&b"GET "[..], bytes, b" HTTP/1.1\r\n\r\n"].concat();
    if clustermesh_proxy_core::sniff::is_http(&request[..request.len() / 2]) == Some(true) {
        assert_eq!(clustermesh_proxy_core::sniff::is_http(&request), Some(true));
    }
    let (mut whole, mut cut) = (Framing::default(), Framing::default());
    whole.read(bytes);
    bytes.chunks(7).for_each(|piece| cut.read(piece));
    assert_eq!(whole.conflicts(), cut.conflicts());
    let Ok(text) = std::str::from_utf8(bytes) else {
        return false;
    };
    assert!(redact::url("http", "api", text).len() <= redact::URL_BYTES_MAX);
    let Ok(normal) = path::normalise(text) else {
        return false;
    };
    assert_eq!(path::normalise(&normal), Ok(normal.clone()));
    assert!(normal.split('/').all(|segment| segment != ".."));
    true
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    ["/orders/7", "//a/./%2e%2E/b;c=d/%C3%a4"]
        .map(Vec::from)
        .into()
}
