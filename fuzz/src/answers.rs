//! Answers to our own calls: a peer's denials and pairs, a VM's line, and a backend's HTTP response.

use bytes::Bytes;
use clustermesh_api::keys::Kind;
use clustermesh_api::limits::MAX_DENIALS_PER_CLUSTER;
use clustermesh_client::referral::VmAnswer;
use clustermesh_conditions::pairs::{Health, accepted_from_peer as accepted_ends, bare, merged};
use clustermesh_decisions::MapReader;
use clustermesh_decisions::services::denials::{accepted_from_peer, conditions};
use clustermesh_proxy_core::test_request::{Response, parse};
use clustermesh_rpc::v1::denial::Reason;
use clustermesh_rpc::v1::pair_end::State;
use clustermesh_rpc::v1::{
    ClusterDenials, ClusterPairs, Denial, DenialsResponse, FlowEnd, PairEnd, PairsResponse,
};
use prost::Message as _;

/// A peer raises conditions only about a Service that it shares, and puts no free text into them.
pub(crate) fn denials(bytes: &[u8]) -> bool {
    let Ok(answer) = DenialsResponse::decode(bytes) else {
        return false;
    };
    let kept = accepted_from_peer("c1", "c2", answer);
    assert!(kept.len() <= MAX_DENIALS_PER_CLUSTER);
    let mut stored = MapReader::new();
    let key = format!("{}shop/cart", Kind::Services.cache_prefix("c2"));
    stored.apply(std::iter::once((
        Bytes::from(key),
        Some(Bytes::from_static(b"{}")),
    )));
    let found = conditions(&stored, "c1", kept.iter().map(|denial| ("c2", denial)));
    for condition in &found {
        let cause = &condition.cause;
        assert_eq!(condition.object, "service shop/cart");
        assert!(
            cause.ends_with("at ingress") && cause.len() < 4_096,
            "{cause:?}"
        );
        assert!(
            cause.is_ascii() && !cause.contains(char::is_control),
            "{cause:?}"
        );
    }
    !found.is_empty()
}

pub(crate) fn denial_seeds() -> Vec<Vec<u8>> {
    let end = |cluster: &str| FlowEnd {
        cluster: cluster.to_owned(),
        namespace: "shop".to_owned(),
        name: "web-0".to_owned(),
    };
    let seed = |reason: Reason| {
        let denials = vec![Denial {
            source: Some(end("c1")),
            destination: Some(end("c2")),
            protocol: 6,
            port: 8080,
            egress: true,
            services: vec!["shop/cart".to_owned(), "shop/unshared".to_owned()],
            policies: "free\ntext".to_owned(),
            reason: reason.into(),
            source_identity: 300,
        }];
        let clusters = vec![ClusterDenials {
            denials,
            ..ClusterDenials::default()
        }];
        DenialsResponse {
            clusters,
            digest: 1,
        }
        .encode_to_vec()
    };
    [Reason::Policy, Reason::NoProxy, Reason::Http]
        .map(seed)
        .into()
}

/// A peer adds no cluster and no free text, and cannot hide the fault that this cluster sees.
pub(crate) fn pairs(bytes: &[u8]) -> bool {
    let Ok(answer) = PairsResponse::decode(bytes) else {
        return false;
    };
    let kept = accepted_ends(&["c1", "c2"].map(str::to_owned).into(), answer);
    assert!(kept.len() <= 2);
    let has_word = kept.contains_key("c1");
    let own = [("c2".to_owned(), bare(State::Broken))].into();
    let clusters = [("c1", own), ("c2", kept)].map(|(name, ends)| ClusterPairs {
        cluster: name.to_owned(),
        ends,
        problem: String::new(),
    });
    let pairs = merged(&clusters);
    assert!(pairs.len() == 1 && pairs[0].state == Health::Broken);
    let is_plain = |code: &str| code.len() < 64 && !code.contains(char::is_whitespace);
    assert!(clusters[1].ends.values().all(|end| is_plain(&end.code)));
    has_word
}

pub(crate) fn pair_seeds() -> Vec<Vec<u8>> {
    let seed = |code: &str| {
        let end = PairEnd {
            code: code.to_owned(),
            ..bare(State::Broken)
        };
        let clusters = vec![ClusterPairs {
            ends: ["c1", "c3"]
                .map(|name| (name.to_owned(), end.clone()))
                .into(),
            ..ClusterPairs::default()
        }];
        PairsResponse { clusters }.encode_to_vec()
    };
    ["peer-cut-off", "free\ntext"].map(seed).into()
}

pub(crate) fn vm(bytes: &[u8]) -> bool {
    let Some(answer) = str::from_utf8(bytes).ok().and_then(VmAnswer::parse) else {
        return false;
    };
    assert_eq!(VmAnswer::parse(&answer.to_string()), Some(answer));
    true
}

pub(crate) fn vm_seeds() -> Vec<Vec<u8>> {
    vec![
        b"c1 true 192.0.2.1".to_vec(),
        b"c1 false 2001:db8::1 later\n".to_vec(),
    ]
}

/// The end of the connection changes no outcome that was known before it.
pub(crate) fn backend(bytes: &[u8]) -> bool {
    let (early, last) = (parse(bytes, false), parse(bytes, true));
    assert!(early.is_none() || early == last);
    matches!(last, Some(Response::Status(_) | Response::Denied))
}

pub(crate) fn backend_seeds() -> Vec<Vec<u8>> {
    vec![
        b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\n\r\n".to_vec(),
        b"HTTP/1.1 403 Forbidden\r\ncontent-length: 15\r\n\r\nAccess denied\r\n".to_vec(),
    ]
}
