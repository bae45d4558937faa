//! go-spiffe's workloads keep connecting while the keys of their trust domain change.

use std::path::Path;

use clustermesh_integration::judges::programs::go_spiffe;
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::run;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::spiffe::{self, Workload, id};
use clustermesh_integration::scenario::until;
use nix::sys::signal::Signal;
use serde_json::Value;
use tokio::process::Command;

use super::update;

const ISSUER: &str = "https://id.example.net/a";
const SHORT: &str = "svid_life_seconds = 30\njwt_life_seconds = 30\npublish_seconds = 3\n";
/// An intermediate CA and its root with the names that SPIRE gives them, and an RSA key for JWTs.
const OUTSIDE_CA: &str = "set -e; umask 077
ca='-days 2 -nodes -addext keyUsage=critical,keyCertSign,cRLSign -addext subjectAltName=URI:spiffe://a'
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -keyout root.key -out root.crt -subj /C=US/O=SPIFFE $ca
openssl req -x509 -newkey rsa:2048 -keyout ca.key -out own.crt -subj /C=US/O=SPIFFE/OU=DOWNSTREAM-1 $ca -CA root.crt -CAkey root.key
cat own.crt root.crt > ca.crt
openssl genrsa -out jwt.key 2048";

async fn restart(cluster: &mut Cluster) {
    cluster.stop_server(Signal::SIGKILL).await.unwrap();
    cluster.restart_server().await.unwrap();
}

fn go(cluster: &Cluster, pod: &Pod, arguments: &[&str]) -> Command {
    let socket = cluster
        .node(0)
        .socket()
        .with_file_name("spiffe/workload.sock");
    let mut command = pod.command(&go_spiffe().unwrap());
    command.env(
        "SPIFFE_ENDPOINT_SOCKET",
        format!("unix://{}", socket.display()),
    );
    command.args(arguments);
    command
}

/// go-oidc verifies a token against the published documents, as a cloud does.
async fn assert_cloud_trusts(cluster: &Cluster, pod: &Pod, site: &Path) {
    let site = site.to_str().unwrap();
    cluster
        .run_cli(&["spiffe", "oidc", "--out", site])
        .await
        .unwrap();
    let output = run(&mut go(cluster, pod, &["oidc", site, ISSUER]))
        .await
        .unwrap();
    assert_eq!(
        String::from_utf8_lossy(&output.stdout).trim(),
        id("a", "web")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn no_connection_fails_while_svids_renew_and_roots_rotate() {
    let config = LabConfig {
        replicas: 3,
        nodes_per_cluster: 1,
        ..spiffe::lab_config().unwrap()
    };
    let mut lab = Lab::running(config).await.unwrap();
    let of_a = format!("{SHORT}jwt_issuer = '{ISSUER}'\n");
    for (index, settings) in [(0, of_a.as_str()), (1, "")] {
        spiffe::configure(lab.cluster(index), settings)
            .await
            .unwrap();
        restart(lab.cluster_mut(index)).await;
    }
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    let web = spiffe::add_pod(a, "web-0", "web").await.unwrap();
    let db = spiffe::add_pod(b, "db-0", "db").await.unwrap();
    let start = |cluster: &Cluster, pod: &Pod, arguments: &[&str]| {
        let log = lab.folder().join(format!("{}.log", arguments[0]));
        Process::start("go-spiffe", &mut go(cluster, pod, arguments), &log).unwrap()
    };
    let _server = start(b, &db, &["serve", ":8443", &id("a", "web")]);
    let address = format!("{}:8443", db.address(false).unwrap());
    let load = start(a, &web, &["load", &address, &id("b", "db")]);
    let first = update(&load, "connections", |seen| {
        seen["connections"].as_u64() > Some(20)
    })
    .await;
    let site = lab.folder().join("site");
    assert_cloud_trusts(a, &web, &site).await;

    // The operator only replaces the files. The peer's replicas are frozen meanwhile.
    let signal = |signal| {
        b.replicas()
            .iter()
            .for_each(|replica| replica.process().unwrap().signal(signal).unwrap())
    };
    signal(Signal::SIGSTOP);
    let mut replace = Command::new("sh");
    run(replace
        .args(["-c", OUTSIDE_CA])
        .current_dir(spiffe::keys(a).unwrap()))
    .await
    .unwrap();
    let waits = || async {
        let status = a.run_cli(&["spiffe", "status"]).await?;
        Ok((status.matches("waits for peers: b").count() == 2).then_some(()))
    };
    until("the new keys wait for the peer", waits)
        .await
        .unwrap();
    signal(Signal::SIGCONT);

    let is_new = |seen: &Value| seen["chain"] == 2 && seen["algorithm"] == "RS256";
    update(&load, "the new keys sign", is_new).await;
    assert_cloud_trusts(a, &web, &site).await;
    let (_, of_web) = Workload::Pod(a.node(0), &web).fetch().await.unwrap();
    let (_, of_db) = Workload::Pod(b.node(0), &db).fetch().await.unwrap();
    spiffe::verify(of_web.path(), of_db.path(), "a")
        .await
        .unwrap();
    let is_alone = |seen: &Value| is_new(seen) && seen["roots"] == 1 && seen["jwtKeys"] == 1;
    let alone = update(&load, "the old keys go", is_alone).await;
    let more = alone["connections"].as_u64().map(|count| count + 50);
    let last = update(&load, "further connections", |seen| {
        seen["connections"].as_u64() > more
    })
    .await;
    println!("{first}\n{last}");
    assert!(
        first["chain"] == 1 && first["algorithm"] == "ES256",
        "{first}"
    );
    assert_eq!(last["failures"], 0, "{last}");
    assert_eq!(lab.remove().await, Vec::<String>::new());
}
