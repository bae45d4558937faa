//! Clusters behind NAT that a roster connects.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::encrypted::{Streams, pods, serve, until_first_reaches_all};
use clustermesh_integration::scenario::roster::{
    ATTEMPT, answering, config, entry_point, found, invite, join, servers_for, start, until_peers,
    until_reaches,
};
use clustermesh_integration::scenario::{NAMESPACE, behind_nat, peer, until, workload};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

const CONNECTIONS: &str = "60";

async fn until_all_peers(clusters: &[Cluster]) -> Result<()> {
    let names = Vec::from_iter(clusters.iter().map(Cluster::name));
    for cluster in clusters {
        until_peers(cluster, &names).await?;
    }
    Ok(())
}

/// Waits until exactly these pods answer at the cluster's Service.
async fn until_backends(cluster: &Cluster, from: &Pod, expected: &[&Pod]) -> Result<()> {
    let address = cluster.service_address(NAMESPACE, "web", false).await?;
    let (to, names) = (
        format!("{address}:80"),
        expected.iter().map(|pod| pod.name()),
    );
    let mut names = Vec::from_iter(names);
    names.sort_unstable();
    until(&format!("answers of {names:?}"), || async {
        let report = from
            .traffic(&["probe", "--to", &to, "--attempts", CONNECTIONS])
            .await?;
        let by_name = report["by_name"].as_object().context("no answers")?;
        let mut answered = Vec::from_iter(by_name.keys().map(String::as_str));
        answered.sort_unstable();
        ensure!(report["failed"] == 0 && answered == names, "{report}");
        Ok(Some(()))
    })
    .await
}

/// Whether `target` lets the holder of `caller`'s certificate `stem` read its exports, if it comes as the member `claimed`.
async fn may_read(target: &Cluster, caller: &Cluster, stem: &str, claimed: &str) -> Result<bool> {
    let store = target.store_as_member(claimed, caller, stem)?;
    Ok(store.list("cilium/state/").await.is_ok())
}

/// Gives the cluster a new CA and an empty store, and returns its first pod.
async fn rebuild(cluster: &mut Cluster, pod: &str) -> Result<Pod> {
    cluster.rebuild().await?;
    cluster.apply(&workload(pod, "web")).await?;
    cluster.node(0).add_pod(NAMESPACE, pod).await
}

#[tokio::test(flavor = "multi_thread")]
async fn invited_clusters_talk_and_a_rebuilt_one_inherits_nothing() -> Result<()> {
    Lab::within(config(&["hub", "a", "b"], 1)?, async |lab| {
        start(lab, 1).await?;
        found(lab.clusters(), 1, "prod").await?;
        until_all_peers(lab.clusters()).await?;
        let (pods, _servers) = pods(lab).await?;
        let (hub, a, b) = (lab.cluster(0), lab.cluster(1), lab.cluster(2));
        until_backends(a, &pods[1], &[&pods[0], &pods[1], &pods[2]]).await?;
        let mut earlier = until_reaches(a, &pods[1], &[&pods[2]]).await?;
        ensure!(may_read(a, b, "server", "b").await?);
        for (stem, claimed) in [("admin", "b"), (b.node(0).name(), "b"), ("server", "hub")] {
            ensure!(!may_read(a, b, stem, claimed).await?, "{stem} as {claimed}");
        }

        // It still runs, and tries its old certificate.
        hub.run_cli(&["mesh", "remove", "b"]).await?;
        until_all_peers(&lab.clusters()[..2]).await?;
        until_backends(a, &pods[1], &[&pods[0], &pods[1]]).await?;
        ensure!(answering(&pods[1], &earlier, ATTEMPT).await? == 0);
        ensure!(!may_read(a, b, "server", "b").await? && !may_read(hub, b, "server", "b").await?);
        ensure!(invite(hub, "b", "prod", &[]).await.is_err());

        // In the second round, b is replaced without a removal, while the server of a is down.
        for (name, is_hidden) in [("second", false), ("third", true)] {
            if is_hidden {
                lab.cluster_mut(1).stop_server(Signal::SIGKILL).await?;
            }
            let pod = rebuild(lab.cluster_mut(2), name).await?;
            let _server = serve(&pod, "serve").await?;
            let token = invite(lab.cluster(0), "b", "prod", &["--replace"]).await?;
            let b = lab.cluster(2);
            b.run_cli(&["mesh", "join", &token, "--no-wait"]).await?;
            if is_hidden {
                lab.cluster_mut(1).restart_server().await?;
            }
            let now = until_reaches(lab.cluster(1), &pods[1], &[&pod]).await?;
            let block = |server: &SocketAddr| {
                server
                    .ip()
                    .to_string()
                    .rsplit_once('.')
                    .map(|(block, _)| block.to_owned())
            };
            ensure!(
                earlier.iter().all(|old| block(old) != block(&now[0])),
                "{earlier:?} {now:?}"
            );
            earlier.extend(now);
            until_all_peers(lab.clusters()).await?;
        }
        Ok(())
    })
    .await
}

async fn evacuated(cluster: &Cluster) -> Result<Value> {
    cluster.wait_converged().await?;
    let status = cluster.status().await?;
    let all = status["evacuations"].as_array().context("no list")?;
    Ok(all.iter().map(|one| one["cluster"].clone()).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn services_and_evacuations_stay_within_a_group() -> Result<()> {
    Lab::within(config(&["hub", "dev1", "dev2"], 1)?, async |lab| {
        start(lab, 1).await?;
        let (hub, dev) = (lab.cluster(0), &lab.clusters()[1..]);
        found(&lab.clusters()[..1], 1, "prod").await?;
        for cluster in dev {
            join(cluster, &invite(hub, cluster.name(), "dev", &[]).await?).await?;
        }
        until_all_peers(dev).await?;
        until_peers(hub, &[]).await?;
        let (pods, _servers) = pods(lab).await?;
        until_backends(&dev[0], &pods[1], &[&pods[1], &pods[2]]).await?;
        ensure!(!may_read(hub, &dev[0], "server", "dev1").await?);
        let far = servers_for(&dev[0], &[&pods[2]]).await?[0].to_string();
        let stream = pods[1].start("stream", &["stream", "--to", &far]).await?;

        hub.run_cli(&["mesh", "link", "prod", "dev"]).await?;
        until_all_peers(lab.clusters()).await?;
        ensure!(may_read(hub, &dev[0], "server", "dev1").await?);
        until_reaches(hub, &pods[0], &[&pods[1], &pods[2]]).await?;
        until_backends(hub, &pods[0], &[&pods[0]]).await?;
        let status = hub.run_cli(&["service", "status", &format!("{NAMESPACE}/web")]).await?;
        ensure!(status.contains("The backends in dev1, dev2 are left out"), "{status}");
        hub.apply(&format!(
            "{{apiVersion: clustermesh.io/v1, kind: ServiceImportPolicy, metadata: {{namespace: {NAMESPACE}, name: dev}}, \
             spec: {{clusters: [dev2], services: [web]}}}}"
        ))
        .await?;
        until_backends(hub, &pods[0], &[&pods[0], &pods[2]]).await?;

        dev[0].apply(&format!(
            "{{apiVersion: clustermesh.io/v1, kind: ServiceImportPolicy, metadata: {{namespace: {NAMESPACE}, name: dev}}, \
             spec: {{ownGroup: true, services: [web]}}}}"
        ))
        .await?;
        dev[0].wait_converged().await?;
        until_backends(&dev[0], &pods[1], &[&pods[1], &pods[2]]).await?;

        // The order of dev1 about dev2 holds in their group alone, and that about hub only in dev1.
        for name in ["dev2", "hub"] {
            let order = format!("{{apiVersion: clustermesh.io/v1, kind: Evacuation, metadata: {{name: {name}}}}}");
            dev[0].apply(&order).await?;
        }
        assert_eq!(evacuated(&dev[1]).await?, json!(["dev2"]));
        assert_eq!(evacuated(hub).await?, json!([]));

        hub.run_cli(&["mesh", "unlink", "prod", "dev"]).await?;
        until_peers(hub, &[]).await?;
        until_backends(hub, &pods[0], &[&pods[0]]).await?;
        ensure!(!may_read(hub, &dev[0], "server", "dev1").await?);
        let report = stream.finish().await?;
        ensure!(report["broken"] != true && report["echoed"].as_u64() > Some(0), "{report}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_outlive_a_ca_rotation_and_the_first_founder() -> Result<()> {
    let config = LabConfig {
        same_pod_range: false,
        ..config(&["hub", "spare", "a", "b", "late"], 1)?
    };
    Lab::within(config, async |lab| {
        // The streams use the real addresses.
        let accepted = "roster.accepted_pod_cidrs = {a = ['10.3.0.0/16'], b = ['10.4.0.0/16']}\n";
        let pki = lab.cluster(2).authority()?.display().to_string();
        let signer = format!(
            "enrolment = {{ca_cert = '{pki}/ca.crt', ca_key = '{pki}/ca.key', machines = false}}\n"
        );
        lab.cluster_mut(2).add_server_keys(&(signer + accepted));
        lab.cluster_mut(3).add_server_keys(accepted);
        start(lab, 2).await?;
        found(&lab.clusters()[..4], 2, "prod").await?;
        until_all_peers(&lab.clusters()[..4]).await?;
        let (pods, _servers) = pods(lab).await?;
        until_first_reaches_all(&pods[2..4]).await?;
        let set_spare = async |standing: &str| {
            let change = ["mesh", "set", "spare", standing];
            lab.cluster(0).run_cli(&change).await?;
            until_all_peers(&lab.clusters()[..4]).await?;
            until_first_reaches_all(&pods[2..4]).await
        };
        set_spare("--founder=false").await?;
        // A further founder ends no link through the first one.
        let streams = Streams::begin(&pods[2..4]).await?;
        set_spare("--founder").await?;
        streams.finish_without_outage().await?;

        let streams = Streams::begin(&pods[2..4]).await?;
        lab.cluster(2)
            .run_cli(&["ca", "rotate", "--skip-absent"])
            .await?;
        until_all_peers(&lab.clusters()[..4]).await?;
        lab.cluster_mut(0).power_off().await?;
        let (spare, late) = (lab.cluster(1), lab.cluster(4));
        let token = invite(spare, "late", "prod", &[]).await?;
        late.run_cli(&["mesh", "join", &token, "--no-wait"]).await?;
        // It has only ever known the new CA of a.
        until_reaches(late, &pods[4], &[&pods[1], &pods[2], &pods[3]]).await?;
        spare.run_cli(&["mesh", "remove", "hub"]).await?;
        until_all_peers(&lab.clusters()[1..]).await?;
        streams.finish().await?;

        // A restart changes no address, also while no founder answers.
        let before = until_reaches(lab.cluster(3), &pods[3], &[&pods[4]]).await?;
        for place in [1, 3] {
            lab.cluster_mut(place).stop_server(Signal::SIGKILL).await?;
        }
        lab.cluster_mut(3).restart_server().await?;
        assert_eq!(servers_for(lab.cluster(3), &[&pods[4]]).await?, before);
        lab.cluster_mut(1).restart_server().await?;
        until_all_peers(&lab.clusters()[1..]).await?;
        assert_eq!(
            until_reaches(lab.cluster(3), &pods[3], &[&pods[4]]).await?,
            before
        );
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connected_mesh_adopts_a_roster_under_traffic() -> Result<()> {
    let config = LabConfig {
        clusters: ["a", "b", "c"].map(String::from).into(),
        own_authorities: true,
        ..behind_nat::config(1)?
    };
    Lab::within(config, async |lab| {
        lab.cluster_mut(0)
            .add_server_keys("listen_entry = '0.0.0.0:443'\n");
        behind_nat::start(lab).await?;
        let (hub, entry) = (lab.cluster(0), entry_point(lab.cluster(0)));
        let (address, server) = (entry.ip(), hub.replica(0).address());
        let rule = format!(
            "add rule inet edge entry ip daddr {address} tcp dport 443 dnat ip to {server}"
        );
        behind_nat::nft(hub, &rule).await?;
        hub.edit_server_config(|text| format!("advertise.endpoints = ['{entry}']\n{text}"))?;
        let (pods, _servers) = pods(lab).await?;
        until_first_reaches_all(&pods).await?;

        let reconnects =
            async || anyhow::Ok(peer(lab.cluster(1), "c").await?["reconnects"].clone());
        let (before, streams) = (reconnects().await?, Streams::begin(&pods).await?);
        found(lab.clusters(), 1, "prod").await?;
        until_all_peers(lab.clusters()).await?;
        assert_eq!(reconnects().await?, before);
        // An entry of the file gains no permission, so b does not follow this.
        let order = "{apiVersion: clustermesh.io/v1, kind: Evacuation, metadata: {name: c}}";
        hub.apply(order).await?;
        assert_eq!(evacuated(lab.cluster(1)).await?, json!([]));
        streams.finish_without_outage().await?;

        // The entries leave the files, one cluster after the other. Those of c stay.
        let streams = Streams::begin(&pods).await?;
        for cluster in [lab.cluster(1), hub] {
            cluster.edit_server_config(|text| text.split("[[peers]]").take(1).collect())?;
            until("the roster's entries", || async {
                let log = cluster.replica(0).log_text()?;
                Ok((log.matches("the configured peers have changed").count() > 1).then_some(()))
            })
            .await?;
            until_all_peers(lab.clusters()).await?;
        }
        assert_eq!(evacuated(lab.cluster(1)).await?, json!(["c"]));
        until_first_reaches_all(&pods).await?;
        streams.finish().await?;

        // All three have one CA, and no list of readers.
        hub.run_cli(&["mesh", "remove", "c"]).await?;
        until_all_peers(&lab.clusters()[..2]).await?;
        until("c is refused", || async {
            Ok((peer(lab.cluster(2), "a").await?["state"] != "synced").then_some(()))
        })
        .await
    })
    .await
}
