//! Streams that select the pods of other clusters by identity.

use clustermesh_api::limits::MAX_REMOTE_IDENTITIES;
use clustermesh_client::AgentWatch;
use clustermesh_rpc::v1::agent_watch_response::Message;
use clustermesh_rpc::v1::{AgentWatchRequest, RemoteIdentities};

use crate::support::{Cluster, Pki, put, soon};

const PODS: &str = "cilium/cache/ip/v1/c2/10.2.0.";

async fn next(watch: &mut AgentWatch) -> Message {
    let response = soon("a message", watch.next()).await.unwrap();
    response.unwrap().message.unwrap()
}

fn host(key: &[u8]) -> Option<u32> {
    str::from_utf8(key).ok()?.strip_prefix(PODS)?.parse().ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_outgrows_all_pods_and_then_changes_its_selection_without_a_listing() {
    let pki = Pki::new();
    let cluster = Cluster::start(&pki, 1, &[]).await;
    let (operator, agent) = (cluster.operator(&pki), cluster.node(&pki, "w1"));
    let of = |identities| Some(RemoteIdentities { identities });
    let mut request = AgentWatchRequest {
        remote_pods_max: 1,
        remote_identities: of(vec![4]),
        ..AgentWatchRequest::default()
    };
    let mut watch = agent.watch_records(request.clone()).await.unwrap();
    let Message::Start(start) = next(&mut watch).await else {
        panic!()
    };
    assert!(!start.lacks_remote_pods);
    request.store_id = start.store_id;
    for number in 4..7 {
        let pod = format!(r#"{{"ID":{number},"K8sPodName":"p","clustermesh.io":{{"node":"w1"}}}}"#);
        let written = operator.put(put(format!("{PODS}{number}"), pod)).await;
        request.resume_after_revision = written.unwrap().header.unwrap().revision;
    }
    while let Ok(Some(_)) = soon("the stream's end", watch.next()).await {}

    let mut watch = agent.watch_records(request.clone()).await.unwrap();
    assert!(
        matches!(next(&mut watch).await, Message::Start(start) if start.full_listing && start.remote_identities == of(vec![4]))
    );
    let Message::Listing(mut listing) = next(&mut watch).await else {
        panic!()
    };
    assert!(listing.kvs.is_empty());
    listing.unpack().unwrap();
    assert_eq!(
        Vec::from_iter(listing.kvs.iter().filter_map(|kv| host(&kv.key))),
        [4]
    );

    request.lacks_remote_pods = true;
    (request.held_remote_identities, request.remote_identities) = (vec![4], of(vec![5]));
    let mut watch = agent.watch_records(request.clone()).await.unwrap();
    assert!(matches!(next(&mut watch).await, Message::Start(start) if !start.full_listing));
    let Message::Events(events) = next(&mut watch).await else {
        panic!()
    };
    assert_eq!(events.remote_identities, of(vec![5]));
    let is_put = events
        .events
        .iter()
        .filter_map(|of| Some((host(&of.kv.as_ref()?.key)?, of.r#type == 0)));
    assert_eq!(Vec::from_iter(is_put), [(4, false), (5, true)]);

    request.remote_identities = of(vec![5; MAX_REMOTE_IDENTITIES + 1]);
    let refusal = agent.watch_records(request).await.unwrap_err();
    assert!(refusal.to_string().contains("selects at most"), "{refusal}");
}
