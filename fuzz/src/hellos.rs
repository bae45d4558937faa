//! The first bytes of a TLS client: under `serverNames`, and at the entry port.

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use clustermesh_proxy::read_server_name;
use clustermesh_server::connections::hello::Hello;
use tokio::io::AsyncReadExt as _;

/// The name in bytes that arrive as two segments.
fn name(bytes: &[u8], cut: usize) -> Option<String> {
    let ((first, rest), mut kept) = (bytes.split_at(cut), Vec::new());
    let polled = pin!(read_server_name(first.chain(rest), &mut kept))
        .poll(&mut Context::from_waker(Waker::noop()));
    // The server gets these in place of the client's.
    assert!(bytes.starts_with(&kept));
    match polled {
        Poll::Ready(name) => name,
        Poll::Pending => panic!("it waits for bytes after the last one"),
    }
}

pub(crate) fn client_hello(bytes: &[u8]) -> bool {
    let names = [0, bytes.len() / 2].map(|cut| name(bytes, cut));
    // Bytes after the ClientHello may get it refused, so only two names must agree.
    if let [Some(whole), Some(cut)] = &names {
        assert!(whole == cut && whole.is_ascii());
    }
    names[0].is_some()
}

/// The entry port chooses by these bytes whether the client needs a certificate.
pub(crate) fn entry_port(bytes: &[u8]) -> bool {
    let Some(hello) = Hello::read(bytes) else {
        assert!(
            bytes.len() < 4_096,
            "the port would wait for more than it can see"
        );
        return false;
    };
    // Only a TLS handshake leads to enrolment.
    assert!(!hello.is_enrolling || bytes.contains(&22));
    assert!(
        hello
            .server_name
            .as_ref()
            .is_none_or(|name| name.is_ascii())
    );
    hello.is_enrolling || hello.is_lapsed || hello.server_name.is_some()
}

pub(crate) fn entry_seeds() -> Vec<Vec<u8>> {
    let offers: [(&[u8], bool); 4] = [
        (b"", true),
        (b"\x02h2\x08http/1.1", true),
        (b"\x02h2", false),
        (b"\x02h2\x12clustermesh-lapsed", false),
    ];
    let mut seeds = Vec::new();
    for (protocols, is_enrolling) in offers {
        for seed in offering(protocols) {
            assert!(Hello::read(&seed).is_some_and(|hello| hello.is_enrolling == is_enrolling));
            seeds.push(seed);
        }
    }
    seeds
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    offering(b"")
}

/// One `ClientHello` with this ALPN list, whole and in fragments.
fn offering(protocols: &[u8]) -> Vec<Vec<u8>> {
    let sized = |width: usize, bytes: &[u8]| {
        [&(bytes.len() as u64).to_be_bytes()[8 - width..], bytes].concat()
    };
    let name = sized(2, &[&[0][..], &sized(2, b"pay.example.org")].concat());
    // server_name, then signature_algorithms.
    let mut extensions = [&[0, 0][..], &sized(2, &name), &[0, 13, 0, 4, 0, 2, 4, 3]].concat();
    if !protocols.is_empty() {
        extensions.extend([0, 16]);
        extensions.extend(sized(2, &sized(2, protocols)));
    }
    // Version, random, no session, one cipher suite, no compression.
    let hello = [
        &[3, 3][..],
        &[7; 32],
        &[0, 0, 2, 0xc0, 0x2b, 1, 0],
        &sized(2, &extensions),
    ]
    .concat();
    let message = [&[1][..], &sized(3, &hello)].concat();
    let record = |part: &[u8]| [&[22, 3, 1][..], &sized(2, part)].concat();
    vec![
        record(&message),
        message.chunks(32).flat_map(record).collect(),
    ]
}
