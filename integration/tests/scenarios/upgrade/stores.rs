//! Today's server must open everything that an earlier one stored, while another cluster still runs the earlier server.

use std::path::{Path, PathBuf};

use anyhow::Result;
use clustermesh_api::etcd::mvcc::KeyValue;
use clustermesh_api::etcd::rpc::auth_client::AuthClient;
use clustermesh_api::etcd::rpc::maintenance_client::MaintenanceClient;
use clustermesh_api::etcd::rpc::{
    AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
    AuthenticateRequest, HashKvRequest, RangeRequest,
};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::run;
use clustermesh_integration::lab::store::{Store, gone};
use clustermesh_integration::lab::{Lab, LabConfig, binaries_folder};
use clustermesh_integration::scenario::{peer, until};
use nix::sys::signal::Signal;
use serde_json::Value;
use tokio::process::Command;

use super::agents::earlier_lab;

/// Prefixes of all records, including those that the store keeps for other clients.
const PREFIXES: [&str; 3] = ["cilium/", "clustermesh.io/", "own/"];
/// The smallest possible limit of the log before a snapshot is taken, bytes.
pub const SNAPSHOT_LOG_BYTES: usize = 1 << 20;
/// Size of each record that fills the log.
const FILLING_BYTES: usize = 128 << 10;
const LEASE_SECONDS: i64 = 3_600;
const USER: &str = "root";
const PASSWORD: &str = "correct horse";

/// Every kind of manifest that the earlier release took, with all its fields.
pub const MANIFESTS: &str = "apiVersion: clustermesh.io/v1
kind: Workload
metadata:
  namespace: shop
  name: web-0
  labels: {app: web, tier: public}
  annotations: {note: kept}
spec:
  serviceAccount: seller
---
apiVersion: clustermesh.io/v1
kind: Service
metadata:
  namespace: shop
  name: web
  labels: {tier: public}
  annotations:
    service.cilium.io/global: \"true\"
    service.cilium.io/affinity: local
spec:
  selector: {app: web}
  ipFamilies: [IPv4, IPv6]
  ports:
    - {name: http, port: 80, targetPort: 8080}
    - {name: dns, protocol: UDP, port: 53}
---
apiVersion: clustermesh.io/v1
kind: PeerView
metadata:
  name: elsewhere
spec:
  namespaces: [shop, payments]
  selector: {tier: public}
  kinds: [ip, identities, services, endpointslices]
";

/// All records at a revision, and the store's own hash of them.
#[derive(Debug, PartialEq)]
pub struct Content {
    pub records: Vec<KeyValue>,
    pub hash: u32,
    compact_revision: i64,
}

pub async fn content(store: &Store, revision: i64) -> Content {
    let asked = store.call(move |client| async move {
        let mut records = Vec::new();
        for prefix in PREFIXES {
            let request = RangeRequest {
                key: prefix.into(),
                range_end: clustermesh_api::keys::prefix_end(prefix.as_bytes()).into(),
                revision,
                ..RangeRequest::default()
            };
            records.extend(client.list(request).collect(usize::MAX).await?.kvs);
        }
        let mut maintenance = MaintenanceClient::new(client.channel());
        let hashed = maintenance.hash_kv(HashKvRequest { revision }).await?;
        let hashed = hashed.into_inner();
        Ok(Content {
            records,
            hash: hashed.hash,
            compact_revision: hashed.compact_revision,
        })
    });
    asked.await.unwrap()
}

/// Writes users, a lease, an older version of a record, a deleted record, and so much data that the log begins with a
/// snapshot.
pub async fn fill(cluster: &Cluster) {
    let store = cluster.store().unwrap();
    store.put("own/history", "before").await.unwrap();
    store.put("own/history", "after").await.unwrap();
    store.put("own/gone", "x").await.unwrap();
    store.delete("own/gone").await.unwrap();
    store.put_leased("own/leased", LEASE_SECONDS).await.unwrap();
    let users = store.call(|client| async move {
        let mut auth = AuthClient::new(client.channel());
        let user = AuthUserAddRequest {
            name: USER.into(),
            password: PASSWORD.into(),
            ..AuthUserAddRequest::default()
        };
        auth.user_add(user).await?;
        auth.role_add(AuthRoleAddRequest { name: USER.into() })
            .await?;
        let grant = AuthUserGrantRoleRequest {
            user: USER.into(),
            role: USER.into(),
        };
        auth.user_grant_role(grant).await?;
        Ok(())
    });
    users.await.unwrap();
    for number in 0..=SNAPSHOT_LOG_BYTES / FILLING_BYTES {
        let value = vec![b'x'; FILLING_BYTES];
        let key = format!("own/filling/{}", number % 4);
        store.put(&key, value).await.unwrap();
    }
    let snapshots = cluster.server_data().join("snapshots");
    until("a snapshot", || async {
        let mut files = std::fs::read_dir(&snapshots)?;
        Ok(files.next().is_some().then_some(()))
    })
    .await
    .unwrap();
    store.put("own/after-snapshot", "x").await.unwrap();
}

/// Result of `check-data` for a data folder whose server does not run.
pub async fn checked(programs: &Path, data: &Path) -> Value {
    let mut command = Command::new(programs.join("clustermesh-server"));
    command.args(["check-data", "-o", "json", "--data-dir"]);
    let output = run(command.arg(data)).await.unwrap();
    serde_json::from_slice(&output.stdout).unwrap()
}

pub async fn assert_password_works(store: &Store) {
    let authenticated = store.call(|client| async move {
        let mut auth = AuthClient::new(client.channel());
        auth.auth_enable(AuthEnableRequest::default()).await?;
        let who = AuthenticateRequest {
            name: USER.into(),
            password: PASSWORD.into(),
        };
        Ok(auth.authenticate(who).await?.into_inner().token)
    });
    assert!(!authenticated.await.unwrap().is_empty());
}

/// A backup of the earlier release can be restored into a store of today's, with that many keys. Returns its directory.
pub async fn assert_restores(lab: &Lab, backup: &str, keys: &Value) -> PathBuf {
    let today = binaries_folder().unwrap();
    let restored = lab.folder().join("restored");
    let mut command = Command::new(today.join("clustermesh"));
    command.args(["snapshot", "restore", backup, "--cluster", "a"]);
    run(command.arg("--data-dir").arg(&restored)).await.unwrap();
    let found = checked(&today, &restored).await;
    assert_eq!(found["good"], true, "{found}");
    assert_eq!(found["keys"], *keys, "{found}");
    restored
}

/// Waits until a cluster knows a service of another one. A failure shows how the cluster's connection is.
pub async fn until_known(cluster: &Cluster, of: &str, name: &str) {
    let known = until("the other cluster's service", || async {
        let services = cluster.get("services").await?;
        let mut known = services
            .iter()
            .filter(|service| service["cluster"] == of && service["name"] == name);
        Ok(known.next().map(drop))
    });
    if let Err(error) = known.await {
        let connection = peer(cluster, of).await;
        let log = cluster.server().unwrap().log_tail();
        panic!("{error:#}: {name} of {of}\n{connection:?}\n{log}");
    }
}

pub fn service(name: &str) -> String {
    MANIFESTS
        .split("---\n")
        .nth(1)
        .unwrap()
        .replace("name: web\n", &format!("name: {name}\n"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_of_the_earlier_release_opens_whole_and_shares_with_one_that_still_runs_it()
-> Result<()> {
    let today = binaries_folder().unwrap();
    let config = LabConfig {
        nodes_per_cluster: 0,
        agents_per_cluster: 0,
        ..LabConfig::two_by_two().unwrap()
    };
    let (earlier, mut lab) = earlier_lab(config).await;
    // Both servers stop before one starts again. A server of that release may wait for ever if its peer stops while it
    // opens a stream there.
    for place in [0, 1] {
        let cluster = lab.cluster_mut(place);
        cluster.stop_server(Signal::SIGTERM).await.unwrap();
    }
    let a = lab.cluster(0);
    a.edit_server_config(|text| format!("snapshot_log_bytes = {SNAPSHOT_LOG_BYTES}\n{text}"))
        .unwrap();
    for place in [0, 1] {
        lab.cluster_mut(place).restart_server().await.unwrap();
    }
    for cluster in lab.clusters() {
        cluster.apply(MANIFESTS).await.unwrap();
    }
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    fill(a).await;
    until_known(a, "b", "web").await;
    until_known(b, "a", "web").await;
    let backup = lab.folder().join("backup").display().to_string();
    a.run_cli(&["snapshot", "save", &backup]).await.unwrap();

    // The first cluster is upgraded. Each of the two reads the records that the other one writes.
    let store = a.store().unwrap();
    let revision = store.revision().await.unwrap();
    let before = content(&store, revision).await;
    let made = store.made(&PREFIXES).await.unwrap();
    let data = a.server_data();
    let a = lab.cluster_mut(0);
    a.stop_server(Signal::SIGKILL).await.unwrap();
    let found = checked(&today, &data).await;
    assert_eq!(found["good"], true, "{found}");
    let snapshot = found["snapshots"][0]["lastIndex"].as_u64().unwrap();
    assert!(found["lastIndex"].as_u64().unwrap() > snapshot, "{found}");
    assert_eq!(found["keys"], checked(earlier.path(), &data).await["keys"]);
    a.set_programs(&today);
    a.restart_server().await.unwrap();
    assert_eq!(content(&store, revision).await, before);
    let made_after = store.made(&PREFIXES).await.unwrap();
    assert_eq!(gone(&made, &made_after), Vec::<String>::new());
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    a.apply(&service("new-of-a")).await.unwrap();
    b.apply(&service("new-of-b")).await.unwrap();
    until_known(b, "a", "new-of-a").await;
    until_known(a, "b", "new-of-b").await;

    assert_password_works(&store).await;

    assert_restores(&lab, &backup, &found["keys"]).await;
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}
