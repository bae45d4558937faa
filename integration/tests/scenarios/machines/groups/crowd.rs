//! Five thousand machines join one server with default settings. Each gets a certificate and holds a session, but runs no agent.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result, bail};
use clustermesh_api::limits::SESSION_TTL_MAX_SECONDS;
use clustermesh_client::enrolment::{Enrolling, enrol};
use clustermesh_client::{Client, ClientConfig, JoinToken, NodeSession, TlsPaths};
use clustermesh_integration::lab::host::{netns_path, sh};
use clustermesh_integration::lab::tap::in_netns;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::until;
use clustermesh_rpc::v1::enrol_request::Proof;
use clustermesh_rpc::v1::session_response::Message;
use clustermesh_rpc::v1::{Heartbeat, Hello, session_request};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::Value;
use tokio::process::Command;

use super::line;

const MACHINES: usize = 5_000;
const AT_ONCE: usize = 16;

async fn join(url: &str, token: &JoinToken, folder: &Path, number: usize) -> Result<NodeSession> {
    let node = format!("vm-{number}");
    let file = |name: &str| folder.join(&node).join(name);
    let files = TlsPaths {
        ca: file("ca.crt"),
        cert: file("node.crt"),
        key: file("node.key"),
    };
    let asking = Enrolling {
        url: url.to_owned(),
        authority: token.authority(),
        node: node.clone(),
        proof: Proof::Token(token.to_string()),
    };
    let member = enrol(&asking, &files).await?;
    let client = Client::new(&ClientConfig {
        endpoints: member.servers,
        tls: Some(files.into()),
        server_name: None,
    })?;
    // All come from one address, so each has a tunnel address, as behind NAT.
    let hello = Hello {
        instance_id: node.clone(),
        underlay_addresses: vec![format!("240.0.{}.{}", number / 250, number % 250 + 1)],
        device_address: "192.168.0.2".to_owned(),
        session_ttl_seconds: SESSION_TTL_MAX_SECONDS,
        node,
        ..Hello::default()
    };
    // An agent also tries again if a busy server does not answer in time.
    until("the server welcomes the machine", || async {
        let mut session = client.node_session(hello.clone()).await?;
        let first = session.responses.next().await?;
        match first.and_then(|first| first.message) {
            Some(Message::Welcome(_)) => Ok(Some(session)),
            other => bail!("machine {number}: {other:?}"),
        }
    })
    .await
}

async fn answer(name: &str, mut command: Command) -> Result<Value> {
    let begun = Instant::now();
    let output = command.output().await?;
    println!("{name}: {:?}", begun.elapsed());
    serde_json::from_slice(&output.stdout)
        .with_context(|| format!("{name}: {}", String::from_utf8_lossy(&output.stderr)))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_default_cluster_takes_five_thousand_machines() -> Result<()> {
    clustermesh_process::raise_file_limit()?;
    let config = LabConfig {
        agents_per_cluster: 0,
        ..LabConfig::one_cluster(1)?
    };
    let mut lab = Lab::running(config).await?;
    lab.cluster_mut(0).open_enrolment().await?;
    let a = lab.cluster(0);
    let made: Value = serde_json::from_str(&line(a, &["--group", "db", "-o", "json"]).await)?;
    let url = made["url"].as_str().context("no URL")?.to_owned();
    let token: JoinToken = made["token"].as_str().context("no token")?.parse()?;
    // Real machines would not share one disk.
    let folder = lab.folder().join("crowd");
    std::fs::create_dir_all(&folder)?;
    sh(
        "mount",
        &["-t", "tmpfs", "none", &folder.display().to_string()],
    )
    .await?;

    let netns = netns_path(a.router_netns());
    let list = a.cli(&["vm", "list", "-o", "json"])?;
    let status = a.cli(&["status", "-o", "json"])?;
    let upgrade = a.cli(&["vm", "upgrade", "-o", "json"])?;
    let crowd = move || async move {
        let mut sessions: Vec<NodeSession> = Vec::new();
        for first in (0..MACHINES).step_by(1_000) {
            for session in &sessions {
                let beat = session_request::Message::Heartbeat(Heartbeat::default());
                session.sender.send(beat).await?;
            }
            let begun = Instant::now();
            let joins = stream::iter(first..first + 1_000)
                .map(|number| join(&url, &token, &folder, number));
            let thousand: Vec<NodeSession> = joins.buffer_unordered(AT_ONCE).try_collect().await?;
            sessions.extend(thousand);
            println!(
                "a thousand machines beside {first} others: {:?}",
                begun.elapsed()
            );
        }
        let answers = [
            answer("vm list", list).await?,
            answer("status", status).await?,
            answer("vm upgrade", upgrade).await?,
        ];
        drop(sessions);
        anyhow::Ok(answers)
    };
    let run = move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime.block_on(crowd())
    };
    let [listed, status, upgrade] =
        tokio::task::spawn_blocking(move || in_netns(&netns, run)).await??;
    let listed = listed.as_array().context("no list")?;
    assert_eq!(listed.len(), MACHINES);
    assert_eq!(status["nodes"].as_array().map(Vec::len), Some(MACHINES));
    // None has told its program.
    let skipped = upgrade["skipped"].as_object().context("none is skipped")?;
    assert_eq!(skipped.len(), MACHINES);
    let distinct = |field: &str| {
        let connected = listed
            .iter()
            .filter(|machine| machine["state"] == "connected");
        BTreeSet::from_iter(connected.map(|machine| machine[field].to_string())).len()
    };
    assert_eq!((distinct("addresses"), distinct("identity")), (MACHINES, 1));
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}
