//! `toFQDNs` keeps the addresses that pods use, and the resolver gets them although upstreams fail.

use std::path::Path;

use clustermesh_integration::lab::host::{ip_batch, run};
use clustermesh_integration::lab::node::{Node, UPSTREAM_DNS_PORT};
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::{NAMESPACE, outside, until, workload};
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::verdict::Drops;

/// The lab's usual upstream is the second one.
const FIRST_UPSTREAM_PORT: u16 = 5_354;
const OTHER: &str = "203.0.113.10";
/// Names of an object store. Together they have more addresses than a pod can be allowed.
const BUCKETS: u8 = 21;
const ADDRESSES_PER_BUCKET: u8 = 200;

const POLICY: &str = "\
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: store, namespace: shop}
spec:
  endpointSelector: {matchLabels: {app: web}}
  egress: [{toFQDNs: [{matchPattern: '*.example.org'}]}]
";

async fn upstream(node: &Node, port: u16) -> Process {
    let mut command = node.traffic_command();
    command.args(["names", &format!("--listen=127.0.0.1:{port}")]);
    command.arg(format!("--name=api.example.org={}", outside::ADDRESSES[0]));
    command.arg(format!("--name=api.example.net={OTHER}"));
    for bucket in 0..BUCKETS {
        let name = |host| format!("--name=b{bucket}.example.org=198.18.{bucket}.{host}");
        command.args((1..=ADDRESSES_PER_BUCKET).map(name));
    }
    let log = node.folder().join(format!("upstream-{port}.log"));
    let started = Process::start_ready("upstream", &mut command, &log);
    started.await.unwrap()
}

async fn has_metric(node: &Node, line: &str) -> anyhow::Result<bool> {
    let line = format!("clustermesh_node_{line}");
    Ok(node.metrics().await?.lines().any(|found| found == line))
}

#[tokio::test(flavor = "multi_thread")]
async fn addresses_in_use_outlast_a_new_policy_a_busy_name_and_a_dead_upstream() {
    let mut lab = Lab::build(LabConfig::one_cluster(1).unwrap())
        .await
        .unwrap();
    let first = format!("upstreams = [\"127.0.0.1:{FIRST_UPSTREAM_PORT}\", ");
    let node = lab.cluster_mut(0).node_mut(0);
    node.edit_config(|text| text.replace("upstreams = [", &first));
    lab.start().await.unwrap();
    let (cluster, node) = (lab.cluster(0), lab.cluster(0).node(0));
    let _host = outside::open(&lab, cluster).await.unwrap();
    let routes = format!("address add {OTHER} dev lo\nroute add local 198.18.0.0/16 dev lo\n");
    ip_batch(Some(cluster.router_netns()), &routes)
        .await
        .unwrap();
    let first = upstream(node, FIRST_UPSTREAM_PORT).await;
    let _second = upstream(node, UPSTREAM_DNS_PORT).await;
    cluster.apply(&workload("web", "web")).await.unwrap();
    let web = node.add_pod(NAMESPACE, "web").await.unwrap();
    let resolve = async |name: &str| {
        let mut command = web.command(Path::new("getent"));
        run(command.args(["ahostsv4", &format!("{name}.")])).await
    };

    // A silent upstream is passed over until it answers again.
    for (signal, count) in [(Signal::SIGSTOP, 1), (Signal::SIGCONT, 0)] {
        first.signal(signal).unwrap();
        until(&format!("{count} upstreams are unhealthy"), || async {
            resolve("api.example.net").await.unwrap();
            let line = format!("dns_upstreams_unhealthy {count}");
            Ok(has_metric(node, &line).await?.then_some(()))
        })
        .await
        .unwrap();
    }

    // The pod resolves names and connects before it gets a policy.
    resolve("api.example.org").await.unwrap();
    resolve("b0.example.org").await.unwrap();
    let api = outside::server(false);
    let stream = web
        .start("stream", &["stream", "--to", &api])
        .await
        .unwrap();

    // The agent restarts, and the answer behind the open connection expires meanwhile.
    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGTERM).await.unwrap();
    let file = node.state_folder().join("other-names.json");
    let mut stored: Vec<Value> = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    let in_use = stored.iter_mut().find(|of| of["name"] == "api.example.org");
    in_use.unwrap()["until_unix_seconds"] = 0.into();
    std::fs::write(&file, serde_json::to_vec(&stored).unwrap()).unwrap();
    node.start_agent().await.unwrap();
    let (cluster, node, drops) = (lab.cluster(0), lab.cluster(0).node(0), Drops::of(&lab));
    cluster.apply(POLICY).await.unwrap();
    cluster.wait_converged().await.unwrap();
    for allowed in [&api, &format!("198.18.0.1:{}", outside::PORT)] {
        drops.check_pod(&web, allowed, true).await.unwrap();
    }

    for bucket in 0..BUCKETS {
        resolve(&format!("b{bucket}.example.org")).await.unwrap();
    }
    assert!(!has_metric(node, "fqdn_addresses_left_out 0").await.unwrap());
    let latest = format!("198.18.{}.1:{}", BUCKETS - 1, outside::PORT);
    drops.check_pod(&web, &latest, true).await.unwrap();
    assert_eq!(drops.denied().unwrap(), 0, "the stream has lost packets");
    let report = stream.finish().await.unwrap();
    assert_eq!(report["broken"], false, "{report}");
    let other = format!("{OTHER}:{}", outside::PORT);
    drops.check_pod(&web, &other, false).await.unwrap();
    first.stop(Signal::SIGTERM).await.unwrap();
    assert_eq!(lab.remove().await, Vec::<String>::new());
}
