//! A node that restarts or reboots without its server, also with lost or outdated state files.

use std::collections::BTreeSet;
use std::fs;
use std::time::{Duration, SystemTime};

use anyhow::{Result, ensure};
use clustermesh_ebpf::Maps;
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::{NAMESPACE, one_cluster, until, workload};
use nix::sys::signal::Signal;

use crate::cache;
use crate::verdict::Drops;

const MANIFESTS: &str = "
apiVersion: clustermesh.io/v1
kind: Service
metadata: {namespace: shop, name: web}
spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {namespace: shop, name: client}
spec:
  podSelector: {matchLabels: {app: client}}
  egress: [{to: [{podSelector: {matchLabels: {app: web}}}], ports: [{port: 8080}]}]
";

#[tokio::test(flavor = "multi_thread")]
async fn a_node_survives_a_reboot_without_its_server_and_the_loss_of_a_state_file() {
    let mut lab = one_cluster(2).await.unwrap();
    let cluster = lab.cluster(0);
    for manifest in [workload("web", "web"), MANIFESTS.to_owned()] {
        cluster.apply(&manifest).await.unwrap();
    }
    let web = cluster.node(1).add_pod(NAMESPACE, "web").await.unwrap();
    let _server = web
        .start("web", &["serve", "--name", "web", "--tcp", "8080"])
        .await
        .unwrap();
    let service = cluster
        .service_address(NAMESPACE, "web", false)
        .await
        .unwrap()
        + ":80";
    let closed = format!("{}:8081", web.address(false).unwrap());
    let probe = ["probe", "--attempts", "1", "--to", &service];
    until("a ready backend", || async {
        Ok((web.traffic(&probe).await?["ok"] == 1).then_some(()))
    })
    .await
    .unwrap();
    cluster.apply(&workload("last", "client")).await.unwrap();
    let state = cluster.node(0).state_folder();
    let cache = state.join("records.log");
    let cached = until("the cache has the last change", || async {
        let bytes = fs::read(&cache).unwrap_or_default();
        Ok(String::from_utf8_lossy(&bytes)
            .contains("shop/last")
            .then_some(bytes))
    })
    .await
    .unwrap();

    lab.cluster_mut(0)
        .stop_server(Signal::SIGKILL)
        .await
        .unwrap();
    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGTERM).await.unwrap();
    // Unlike a reboot, this also removes the cache.
    node.uninstall().await.unwrap();
    fs::write(&cache, cached).unwrap();
    let long_ago = SystemTime::now() - Duration::from_hours(400 * 24);
    fs::File::open(&cache)
        .unwrap()
        .set_modified(long_ago)
        .unwrap();
    node.start_agent().await.unwrap();
    let client = node.add_pod(NAMESPACE, "last").await.unwrap();
    let reaches = || async { Ok((client.traffic(&probe).await?["ok"] == 1).then_some(())) };
    until("the Service after the reboot", reaches)
        .await
        .unwrap();
    Drops::of(&lab)
        .check_pod(&client, &closed, false)
        .await
        .unwrap();

    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGKILL).await.unwrap();
    fs::write(state.join("endpoints.json"), "").unwrap();
    node.start_agent().await.unwrap();
    until("the Service after the damage", reaches)
        .await
        .unwrap();
    Drops::of(&lab)
        .check_pod(&client, &closed, false)
        .await
        .unwrap();

    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGKILL).await.unwrap();
    fs::remove_file(state.join("endpoints.json")).unwrap();
    fs::remove_file(node.socket().with_file_name("endpoints.json")).unwrap();
    node.start_agent().await.unwrap();
    lab.cluster_mut(0).restart_server().await.unwrap();
    lab.cluster(0).until_wait_fails("(pod-lost)").await.unwrap();
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

/// A Service on the second node. Policies let clients reach only its port.
struct Web {
    pod: Pod,
    _server: Process,
    service: String,
}

impl Web {
    async fn start(lab: &mut Lab) -> Result<Self> {
        lab.start().await?;
        let cluster = lab.cluster(0);
        let clients = workload("first", "client") + &workload("last", "client");
        cluster
            .apply(&(workload("web", "web") + &clients + MANIFESTS))
            .await?;
        let pod = cluster.node(1).add_pod(NAMESPACE, "web").await?;
        let serve = ["serve", "--name", "web", "--tcp", "8080"];
        let web = Self {
            _server: pod.start("web", &serve).await?,
            service: cluster.service_address(NAMESPACE, "web", false).await? + ":80",
            pod,
        };
        web.until_reached_by(&web.pod).await?;
        cluster.wait_converged().await?;
        Ok(web)
    }

    async fn until_reached_by(&self, client: &Pod) -> Result<()> {
        let probe = ["probe", "--attempts", "1", "--to", &self.service];
        until("the Service answers", || async {
            Ok((client.traffic(&probe).await?["ok"] == 1).then_some(()))
        })
        .await
    }

    /// Checks that the client reaches the Service, and no other port.
    async fn check(&self, lab: &Lab, client: &Pod) -> Result<()> {
        self.until_reached_by(client).await?;
        let closed = format!("{}:8081", self.pod.address(false)?);
        Drops::of(lab).check_pod(client, &closed, false).await
    }
}

/// The model as the agent reports it, and as it has written it to the maps.
async fn model_of(node: &Node) -> Result<BTreeSet<String>> {
    let status = until("all features have applied the records", || async {
        let status = node.agent_status().await?;
        ensure!(status["applied"][0].is_object(), "{status}");
        Ok(Some(status))
    })
    .await?;
    let maps = Maps::open_pinned(&node.bpffs())?;
    let fields = ["applied", "refused_records"].map(|of| format!("{of} {}", status[of]));
    let mut lines = BTreeSet::from(fields);
    macro_rules! add {
        ($map:ident, $entry:pat => $shown:expr) => {
            let entries = maps.$map.entries()?;
            ensure!(!entries.is_empty(), "{} is empty", stringify!($map));
            lines.extend(
                entries
                    .iter()
                    .map(|$entry| format!("{} {:?}", stringify!($map), $shown)),
            );
        };
    }
    add!(ipcache, entry => entry);
    add!(node_addresses, entry => entry);
    add!(policed, entry => entry);
    add!(policies, entry => entry);
    // The numbers of lists depend on the history of the maps.
    add!(frontends, (key, _) => key);
    add!(backends, (_, backend) => backend);
    Ok(lines)
}

#[tokio::test(flavor = "multi_thread")]
async fn without_servers_a_restarted_and_a_rebooted_agent_have_the_same_model() -> Result<()> {
    Lab::within(LabConfig::one_cluster(2)?, async |lab| {
        let web = Web::start(lab).await?;
        lab.cluster_mut(0).stop_server(Signal::SIGKILL).await?;
        let mut models = Vec::new();
        for reboots in [false, true] {
            let node = lab.cluster_mut(0).node_mut(0);
            node.stop_agent(Signal::SIGKILL).await?;
            if reboots {
                let cached = fs::read(cache::path(node))?;
                node.uninstall().await?;
                fs::write(cache::path(node), cached)?;
            }
            node.start_agent().await?;
            // The node has never had such a pod, so only the model can know its policy.
            let client = node.add_pod(NAMESPACE, "first").await?;
            web.check(lab, &client).await?;
            models.push(model_of(lab.cluster(0).node(0)).await?);
            client.delete().await?;
        }
        let differences = &models[0] ^ &models[1];
        ensure!(differences.is_empty(), "{differences:#?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outdated_or_missing_cache_changes_nothing_in_the_kernel() -> Result<()> {
    Lab::within(LabConfig::one_cluster(2)?, async |lab| {
        let web = Web::start(lab).await?;
        let cluster = lab.cluster_mut(0);
        let client = cluster.node(0).add_pod(NAMESPACE, "first").await?;
        let (file, wider) = (cache::path(cluster.node(0)), "{port: 8080}, {port: 8081}");
        cluster
            .apply(&MANIFESTS.replace("{port: 8080}", wider))
            .await?;
        cluster.wait_converged().await?;
        let outdated = fs::read(&file)?;
        cluster.apply(MANIFESTS).await?;
        cluster.wait_converged().await?;
        cluster.stop_server(Signal::SIGKILL).await?;

        let late = cluster.node(0).prepare_pod(NAMESPACE, "last").await?;
        for is_missing in [false, true] {
            let node = lab.cluster_mut(0).node_mut(0);
            node.stop_agent(Signal::SIGKILL).await?;
            match is_missing {
                false => fs::write(&file, &outdated)?,
                true => fs::remove_file(&file)?,
            }
            node.start_agent().await?;
            let refusal = late.cni("ADD").await.err().map(|error| error.to_string());
            ensure!(
                refusal
                    .as_ref()
                    .is_some_and(|text| text.contains("is not known")),
                "{refusal:?}"
            );
            web.check(lab, &client).await?;
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_that_a_new_store_lacks_outlasts_restarts_of_the_agent() -> Result<()> {
    Lab::within(LabConfig::one_cluster(2)?, async |lab| {
        let web = Web::start(lab).await?;
        let cluster = lab.cluster_mut(0);
        cluster.node_mut(0).stop_agent(Signal::SIGTERM).await?;
        cluster.stop_server(Signal::SIGKILL).await?;
        fs::remove_dir_all(cluster.server_data())?;
        cluster.restart_server().await?;
        cluster.node_mut(0).start_agent().await?;
        let store = cluster.store()?;
        until("the reservations", || {
            store.get("clustermesh.io/alloc/reservations")
        })
        .await?;
        cluster
            .apply(&(workload("web", "web") + &workload("new", "client")))
            .await?;
        until("the new store has replaced the cache", || async {
            let cached = fs::read(cache::path(cluster.node(0)))?;
            Ok(String::from_utf8_lossy(&cached)
                .contains("shop/new")
                .then_some(()))
        })
        .await?;

        cache::restart_alone(cluster).await?;
        let client = cluster.node(0).add_pod(NAMESPACE, "new").await?;
        web.check(lab, &client).await
    })
    .await
}
