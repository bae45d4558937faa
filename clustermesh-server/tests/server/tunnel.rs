//! Checks the tunnel to agents. The test plays an agent that echoes.

use clustermesh_client::Client;
use clustermesh_rpc::v1::Hello;
use clustermesh_rpc::v1::session_response::Message;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tonic::Code;

use crate::agents::{hello, welcome};
use crate::support::{Cluster, Pki, put, soon};

async fn refusal(client: &Client, node: &str) -> Option<Code> {
    client.tunnel(node).await.unwrap_err().code()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_reaches_the_agents_on_record_and_other_roles_do_not() {
    let pki = Pki::new();
    let agent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut cluster = Cluster::start(&pki, 1, &[]).await;
    cluster.stop().await;
    cluster.agent_port = agent.local_addr().unwrap().port();
    cluster.restart(&pki).await;
    let addresses = json!([{"Type": "InternalIP", "IP": "127.0.0.1"}]);
    let record = json!({"Name": "w1", "Cluster": "c1", "ClusterID": 1, "IPAddresses": addresses});
    let record = put("cilium/state/nodes/v1/c1/w1", record.to_string());
    cluster.operator(&pki).put(record).await.unwrap();

    let reader = cluster.client(pki.issue("reader", "c1", "reader-c1"));
    let tunnel = reader.tunnel("w1").await.unwrap();
    let (mut accepted, _) = agent.accept().await.unwrap();
    // More than all windows and queues hold.
    let sent: Vec<u8> = (0..=250).cycle().take(8 << 20).collect();
    let length = sent.len() as u64;
    let echo = async move {
        let (from, mut to) = accepted.split();
        tokio::io::copy(&mut from.take(length), &mut to)
            .await
            .unwrap();
    };
    let (mut from, mut to) = tokio::io::split(tunnel);
    let mut received = Vec::new();
    let all = async { tokio::join!(echo, to.write_all(&sent), from.read_to_end(&mut received)) };
    let ((), written, read) = soon("the echo, and the tunnel's end", all).await;
    written.and(read).unwrap();
    assert!(received == sent, "{} bytes came back", received.len());

    assert_eq!(refusal(&reader, "w2").await, Some(Code::NotFound));
    assert_eq!(refusal(&reader, "../w1").await, Some(Code::InvalidArgument));
    for (role, of) in [
        ("node", "c1"),
        ("peer", "c2"),
        ("observer", "c1"),
        ("reader", "c2"),
    ] {
        let other = cluster.client(pki.issue(role, of, "w1"));
        assert_eq!(
            refusal(&other, "w1").await,
            Some(Code::PermissionDenied),
            "{role}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_named_agent_can_answer_a_call_back() {
    let pki = Pki::new();
    let cluster = Cluster::start(&pki, 1, &[]).await;
    let [named, other] = ["w1", "w2"].map(|name| cluster.client(pki.issue("node", "c1", name)));
    let reader = cluster.client(pki.issue("reader", "c1", "reader-c1"));
    let introduction = |name, address| Hello {
        session_ttl_seconds: 60,
        ..hello(name, "one", address)
    };
    let (mut session, _) = welcome(&named, introduction("w1", "192.0.2.1")).await;
    let _other_session = welcome(&other, introduction("w2", "192.0.2.2")).await;
    // The server notes a session a moment after its Welcome.
    let call = async |node| loop {
        match reader.call_back(node).await {
            Err(error) if error.code() == Some(Code::NotFound) => {}
            opened => break opened,
        }
    };
    assert!(other.call_back("w1").await.unwrap_err().is_denied());
    assert!(reader.answer_call_back().await.unwrap_err().is_denied());

    let agent = async {
        let asked = crate::agents::next_answer(&mut session).await.unwrap();
        assert!(matches!(asked, Message::CallBack(_)));
        let stolen = other.answer_call_back().await;
        assert_eq!(stolen.unwrap_err().code(), Some(Code::NotFound));
        named.answer_call_back().await.unwrap()
    };
    let (near, mut far) = soon("both ends", async { tokio::join!(call("w1"), agent) }).await;
    let mut near = near.unwrap();
    near.write_u8(7).await.unwrap();
    assert_eq!(soon("the byte", far.read_u8()).await.unwrap(), 7);
}
