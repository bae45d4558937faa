//! The packets that netfilter hands to the proxy and to the agent.

use clustermesh_proxy::QueuedHeaders;

pub(crate) fn headers(bytes: &[u8]) -> bool {
    let whole = QueuedHeaders::read(bytes);
    // The kernel copies only a packet's beginning.
    let cut = QueuedHeaders::read(&bytes[..bytes.len() / 2]);
    assert!(cut.is_none() || cut == whole);
    whole.is_some()
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let syn = [1, 0, 0, 80, 0, 0, 0, 0, 0, 0, 0, 0, 0x50, 2];
    vec![
        [&[0x45, 0, 0, 40, 0, 0, 0, 0, 64, 6][..], &[1; 10], &syn].concat(),
        [&[0x60, 0, 0, 0, 0, 20, 6, 64][..], &[1; 32], &syn].concat(),
    ]
}
