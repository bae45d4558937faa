//! The target of a request to the node's proxy. hyper parses the rest.

use clustermesh_proxy_core::{path, redact};

pub(crate) fn target(bytes: &[u8]) -> bool {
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
