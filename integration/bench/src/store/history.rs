//! The change history: what it costs writers, and how fast it finds one object.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use clustermesh_api::etcd::rpc::kv_client::KvClient;
use clustermesh_api::etcd::rpc::{PutRequest, RequestOp, TxnRequest, request_op::Request};
use clustermesh_api::manifest::ManifestKind;
use clustermesh_integration::judges::group::Group;
use clustermesh_integration::judges::programs::Programs;
use clustermesh_integration::scenario::until;
use clustermesh_rpc::v1::HistoryRequest;
use futures_util::future::try_join_all;
use nix::sys::signal::Signal;
use serde_json::json;

use super::load::{self, PUTS_PER_TXN};
use super::{Options, usage};

/// The two groups take turns this long, because the machine's speed drifts by more than the goal allows.
const TURN: Duration = Duration::from_secs(1);
const CLIENTS: u8 = 64;
const CHANGES_PER_OBJECT: u32 = 100;
const QUERIES: u32 = 10;

type Rows = Vec<(&'static str, f64)>;

fn policy(number: u32, version: u32) -> Bytes {
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": { "namespace": "shop", "name": format!("p{number}") },
        "spec": { "podSelector": { "matchLabels": { "version": format!("v{version}") } } },
    });
    policy.to_string().into()
}

/// Applies a second, where each one becomes an entry.
async fn applies(group: &Group) -> Result<f64> {
    let client = &group.connect(group.leader().await?).await?;
    let begun = Instant::now();
    let apply = |number: u8| async move {
        let mut done = 0;
        while begun.elapsed() < 3 * TURN {
            client
                .apply(vec![policy(number.into(), done)], false)
                .await?;
            done += 1;
        }
        anyhow::Ok(done)
    };
    let done: u32 = try_join_all((0..CLIENTS).map(apply))
        .await?
        .into_iter()
        .sum();
    Ok(f64::from(done) / begun.elapsed().as_secs_f64())
}

pub(super) async fn cost(options: &Options, programs: &Programs, folder: &Path) -> Result<Rows> {
    let mut groups = Vec::new();
    for is_on in [false, true] {
        let (history, folder) = (format!("enabled = {is_on}"), folder.join(is_on.to_string()));
        groups.push(Group::start_cluster(options.replicas, &history, programs, &folder).await?);
    }
    let (mut rates, cycles) = ([0.0; 2], options.time.as_secs_f64());
    for _ in 0..options.time.as_secs() {
        for side in [0, 1, 1, 0] {
            rates[side] += load::puts(&groups[side], CLIENTS.into(), TURN)
                .await?
                .per_second()
                / (2.0 * cycles);
        }
    }
    let mut rows = vec![
        ("no-history-put-64", rates[0]),
        ("history-put-64", rates[1]),
    ];
    for (id, group) in ["no-history-apply-64", "history-apply-64"]
        .into_iter()
        .zip(&mut groups)
    {
        rows.push((id, applies(group).await?));
        group.kill().await?;
    }
    Ok(rows)
}

pub(super) async fn million(options: &Options, programs: &Programs, folder: &Path) -> Result<Rows> {
    let mut group = Group::start_cluster(1, "max_bytes = 4_000_000_000", programs, folder).await?;
    let objects = options.many_keys / CHANGES_PER_OBJECT;
    let request = |number: u32| HistoryRequest {
        kind: "NetworkPolicy".into(),
        name: format!("shop/p{number}"),
        ..HistoryRequest::default()
    };
    let client = group.connect(0).await?;
    for version in 0..CHANGES_PER_OBJECT {
        let put = |number: u32| {
            let key = ManifestKind::NetworkPolicy
                .key("shop", &format!("p{number}"))
                .to_bytes()
                .into();
            let put = PutRequest {
                key,
                value: policy(number, version),
                ..PutRequest::default()
            };
            RequestOp {
                request: Some(Request::RequestPut(put)),
            }
        };
        for puts in Vec::from_iter((0..objects).map(put)).chunks(PUTS_PER_TXN as usize) {
            let txn = TxnRequest {
                success: puts.to_vec(),
                ..TxnRequest::default()
            };
            KvClient::new(client.channel()).txn(txn).await?;
        }
        // A query waits for the journal, so its queue cannot overflow.
        until("the journal", || async {
            Ok(Some(client.history(request(0)).await?))
        })
        .await?;
    }
    let resident = usage::resident_mib(&group)?;
    group.stop(0, Signal::SIGTERM).await?;
    group.launch_all().await?;
    let (client, begun) = (group.connect(0).await?, Instant::now());
    until("the open journal", || async {
        Ok(Some(client.history(request(objects)).await?))
    })
    .await?;
    let (opened, mut slowest) = (begun.elapsed(), Duration::ZERO);
    for number in 0..QUERIES {
        let begun = Instant::now();
        let found = client
            .history(request(number * (objects / QUERIES)))
            .await?;
        slowest = slowest.max(begun.elapsed());
        let count = found.entries.len();
        ensure!(
            count == CHANGES_PER_OBJECT as usize && found.gaps.is_empty(),
            "{count} entries, and the gaps {:?}",
            found.gaps
        );
    }
    group.kill().await?;
    Ok(vec![
        ("history-object", slowest.as_secs_f64() * 1_000.0),
        ("history-open", opened.as_secs_f64()),
        ("history-rss", resident),
    ])
}
