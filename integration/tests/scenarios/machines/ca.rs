//! Rotation of the CA, renewal and revocation on plain hosts. Cluster a has its CA's key, and b is its peer.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::SystemTime;

use anyhow::{Context as _, Result, ensure};
use clustermesh_ca::{Authority, Bundle, Certificate, Pair};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{command_in, run};
use clustermesh_integration::lab::machine::{Machine, START};
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::{NAMESPACE, until, until_both_reach, until_peer, workload};
use clustermesh_process::clock::unix_seconds;
use nix::sys::signal::Signal::SIGTERM;
use serde_json::Value;

use super::moved_server::STOP;

const DAY_SECONDS: i64 = 86_400;

/// Starts both clusters, and gives each process its own copy of the CA's files. The CLI keeps the originals.
async fn lab_with_own_files(replicas: usize, agents: usize) -> Result<(Lab, PathBuf)> {
    let config = LabConfig {
        replicas,
        nodes_per_cluster: agents + 1,
        agents_per_cluster: agents,
        ..LabConfig::two_by_two()?
    };
    let mut lab = Lab::running(config).await?;
    lab.cluster_mut(0).open_enrolment().await?;
    let pki = lab.cluster(0).authority()?;
    let own = |holder: &str, config: &str| {
        fs::create_dir_all(pki.join(holder)).unwrap();
        for (from, to) in [
            ("ca.crt", "ca.crt"),
            ("ca.key", "ca.key"),
            ("ca.crt", "peer.ca"),
        ] {
            fs::copy(pki.join(from), pki.join(holder).join(to)).unwrap();
        }
        let (pki, config) = (
            pki.display(),
            config.replace("/pki/ca.", &format!("/pki/{holder}/ca.")),
        );
        let next = format!("next_ca_cert = '{pki}/next/ca.crt'\nnext_ca_key = '{pki}/next/ca.key'");
        config
            .replace(
                "[[peers]]",
                &format!("[[peers]]\nca = '{pki}/{holder}/peer.ca'"),
            )
            .replace("[enrolment]", &format!("[enrolment]\n{next}"))
    };
    own("first", "");
    for place in 0..2 {
        let cluster = lab.cluster_mut(place);
        cluster.stop_server(SIGTERM).await?;
        for (index, replica) in cluster.replicas().iter().enumerate() {
            replica.edit_config(|config| {
                own(&format!("{}-replica{index}", cluster.name()), &config)
            })?;
        }
        cluster.restart_server().await?;
        for index in 0..agents {
            let node = cluster.node_mut(index);
            let name = node.name().to_owned();
            node.stop_agent(SIGTERM).await?;
            node.edit_config(|config| own(&name, config));
            node.start_agent().await?;
        }
    }
    Ok((lab, pki))
}

fn certificate(path: &Path) -> Result<Certificate> {
    Ok(Certificate::from_pem(&fs::read_to_string(path)?)?)
}

fn bundle(path: &Path) -> Result<Bundle> {
    Ok(Bundle::parse(&fs::read_to_string(path)?)?)
}

/// Calls cluster a with the files `STEM.crt` and `STEM.key`.
async fn call_as(a: &Cluster, stem: &Path, arguments: &[&str]) -> Result<String> {
    let files = [
        format!("--cert={}.crt", stem.display()),
        format!("--key={}.key", stem.display()),
    ];
    a.run_cli(&[arguments, &[&files[0], &files[1]]].concat())
        .await
}

/// Requests a page that every role may read, and returns the answer.
async fn version_page(a: &Cluster, stem: &Path, protocols: &str) -> Result<String> {
    let (address, stem) = (a.replica(0).address(), stem.display());
    let script = format!(
        "printf 'GET /version HTTP/1.0\\r\\n\\r\\n' | openssl s_client -quiet -connect {address}:2379 -alpn {protocols} -cert {stem}.crt -key {stem}.key || true"
    );
    let output =
        run(command_in(a.server_netns(), None, Path::new("sh")).args(["-c", &script])).await?;
    Ok(String::from_utf8(output.stdout)?)
}

fn copy_pair(pki: &Path, from: &str, to: &str) -> Result<PathBuf> {
    for end in ["crt", "key"] {
        fs::copy(
            pki.join(from).with_extension(end),
            pki.join(to).with_extension(end),
        )?;
    }
    Ok(pki.join(to))
}

async fn until_holders(a: &Cluster, wanted: impl Fn(&Value, &Value) -> bool) -> Result<()> {
    until("all holders are as wanted", || async {
        let status: Value =
            serde_json::from_str(&a.run_cli(&["ca", "status", "-o", "json"]).await?)?;
        let holders = status["holders"].as_array().context("holders")?;
        ensure!(
            holders.iter().all(|holder| wanted(holder, &status)),
            "{status}"
        );
        Ok(Some(()))
    })
    .await
}

async fn until_connected(node: &Node) -> Result<()> {
    until("the node has a session", || async {
        Ok((node.agent_status().await?["server_connected"] == true).then_some(()))
    })
    .await
}

async fn until_b_reads_a(b: &Cluster, pki: &Path, is_wanted: bool) -> Result<()> {
    let ca = format!("--ca={}", pki.join("first/ca.crt").display());
    until("b's link is as wanted", || async {
        let status: Value =
            serde_json::from_slice(&b.try_cli(&["status", "-o", "json", &ca]).await?.stdout)?;
        ensure!(
            (status["peers"][0]["state"] == "synced") == is_wanted,
            "{}",
            status["peers"]
        );
        Ok(Some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_ca_rotates_under_traffic_and_those_who_were_off_catch_up() -> Result<()> {
    let (mut lab, pki) = lab_with_own_files(3, 2).await?;
    let mut pods = Vec::new();
    for cluster in lab.clusters() {
        cluster.apply(&workload("web-0", "web")).await?;
        pods.push(cluster.node(0).add_pod(NAMESPACE, "web-0").await?);
    }
    let a = lab.cluster(0);
    let line = a
        .run_cli(&[
            "vm", "token", "create", "-n", NAMESPACE, "--labels", "app=db",
        ])
        .await?;
    let vm = Machine::boot(a.node(2), "db-1").await?;
    vm.paste(line.trim()).await?;
    let _serving = (
        vm.serve(5432)?,
        pods[1]
            .start("serve", &["serve", "--name", "web-0", "--tcp", "80"])
            .await?,
    );
    let address = a.machines().await?[0]["addresses"][0]
        .as_str()
        .context("address")?
        .parse()?;
    let database = SocketAddr::new(address, 5432);
    until_both_reach(&pods[1], 80, &vm, database).await?;
    until_holders(a, |holder, _| holder["renews"] == true).await?;
    let stale = copy_pair(&pki, "a/admin", "stale")?;
    lab.cluster_mut(0).node_mut(1).stop_agent(SIGTERM).await?;

    let (a, is_over) = (lab.cluster(0), AtomicBool::new(false));
    let traffic = async {
        while !is_over.load(Relaxed) {
            for pod in &pods {
                let report = pod
                    .traffic(&[
                        "probe",
                        "--patient",
                        "--to",
                        &database.to_string(),
                        "--attempts",
                        "20",
                    ])
                    .await?;
                ensure!(report["failed"] == 0, "{report}");
            }
        }
        Ok(())
    };
    let rotation = async {
        ensure!(a.run_cli(&["ca", "rotate", "--timeout=1s"]).await.is_err());
        until_holders(a, |holder, _| {
            holder["kind"] == "user" || holder["blocks"] == (holder["name"] == a.node(1).name())
        })
        .await?;
        a.run_cli(&["ca", "rotate", "--skip-absent"]).await?;
        is_over.store(true, Relaxed);
        Ok(())
    };
    tokio::try_join!(traffic, rotation)?;
    assert!(call_as(a, &stale, &["ca", "status"]).await.is_err());

    // The node misses a second rotation, which needs no command. So do the VM and the peer.
    vm.paste(STOP).await?;
    lab.cluster_mut(1).stop_server(SIGTERM).await?;
    lab.cluster(0).make_authority(&pki.join("next")).await?;
    let last = [certificate(&pki.join("next/ca.crt"))?];
    let until_only_the_last = async |file: &Path| {
        until("only the last CA is trusted", || async {
            ensure!(bundle(file)?.authorities == last, "{}", file.display());
            Ok(Some(()))
        })
        .await
    };
    for replica in 0..3 {
        until_only_the_last(&pki.join(format!("a-replica{replica}/ca.crt"))).await?;
    }
    // No open connection may hide broken trust.
    let a = lab.cluster_mut(0);
    a.stop_server(SIGTERM).await?;
    a.restart_server().await?;
    a.node_mut(1).start_agent().await?;
    vm.paste(START).await?;
    lab.cluster_mut(1).restart_server().await?;
    let a = lab.cluster(0);
    a.run_cli(&["ca", "renew"]).await?;
    until_holders(a, |holder, status| {
        holder["issuer"] == status["authorities"][0]["id"]
    })
    .await?;
    for node in &a.nodes()[..2] {
        until_connected(node).await?;
        until_only_the_last(&pki.join(node.name()).join("ca.crt")).await?;
    }
    until_only_the_last(&vm.root().join("var/lib/clustermesh/vm/tls/ca.crt")).await?;
    until_only_the_last(&pki.join("b-replica0/peer.ca")).await?;
    until_b_reads_a(lab.cluster(1), &pki, true).await?;
    until_peer(a, "b", |peer| peer["state"] == "synced").await?;
    assert_eq!(
        bundle(&pki.join("b-replica0/ca.crt"))?,
        bundle(&pki.join("first/ca.crt"))?
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_certificates_renew_but_revoked_forged_and_barred_ones_do_not() -> Result<()> {
    let (mut lab, pki) = lab_with_own_files(1, 1).await?;
    let (a, authority) = (lab.cluster(0), pki.join("first").display().to_string());
    until_holders(a, |holder, _| holder["renews"] == true).await?;
    let [of_peer, of_node, of_server] = [
        "b/remote".to_owned(),
        format!("a/{}", a.node(0).name()),
        format!("a/{}", a.replica(0).certificate()),
    ]
    .map(|stem| pki.join(format!("{stem}.crt")));
    until("the peer's certificate is short-lived", || async {
        let held = certificate(&of_peer)?;
        Ok((held.not_after - held.not_before == 90 * DAY_SECONDS).then_some(()))
    })
    .await?;
    lab.cluster(1)
        .issue(&authority, "peer", "unused", &[])
        .await?;

    // All three expire while they are off.
    lab.cluster_mut(1).stop_server(SIGTERM).await?;
    let a = lab.cluster_mut(0);
    a.node_mut(0).stop_agent(SIGTERM).await?;
    a.stop_server(SIGTERM).await?;
    let (ca, key) = (
        fs::read_to_string(pki.join("ca.crt"))?,
        fs::read_to_string(pki.join("ca.key"))?,
    );
    let (ca, now) = (
        Authority::load(&Pair {
            certificate: ca,
            key,
        })?,
        unix_seconds(SystemTime::now()),
    );
    for path in [&of_peer, &of_node, &of_server] {
        fs::write(
            path,
            ca.renew(
                &certificate(path)?,
                now - 90 * DAY_SECONDS..now - DAY_SECONDS,
            )?,
        )?;
    }
    let leaked = copy_pair(&pki, "b/remote", "leaked")?;
    a.restart_server().await?;
    a.node_mut(0).start_agent().await?;
    lab.cluster_mut(1).restart_server().await?;
    let [a, b] = [0, 1].map(|place| lab.cluster(place));
    until_connected(a.node(0)).await?;
    until_b_reads_a(b, &pki, true).await?;

    // A running node's certificate is extended, and a user's is not.
    let (of_user, ending) = (
        pki.join("a/admin.crt"),
        now - 300 * DAY_SECONDS..now + DAY_SECONDS,
    );
    for path in [&of_node, &of_user] {
        fs::write(path, ca.renew(&certificate(path)?, ending.clone())?)?;
    }
    until("the node has renewed", || async {
        Ok((certificate(&of_node)?.not_after > ending.end).then_some(()))
    })
    .await?;
    a.run_cli(&["ca", "renew"]).await?;
    assert_eq!(certificate(&of_user)?.not_after, ending.end);

    // A known key gets one call, and another key under a known name gets none.
    let (admin, lapsed) = (pki.join("a/admin"), "h2,clustermesh-lapsed");
    assert!(version_page(a, &admin, "h2").await?.contains("200 OK"));
    // The server stores the keys that it has seen in the background, and closes the connection until then.
    let page = until("the server knows the operator's key", || async {
        let page = version_page(a, &admin, lapsed).await?;
        Ok((!page.is_empty()).then_some(page))
    })
    .await?;
    assert!(page.contains("404"), "{page}");
    let foreign = pki.join("foreign");
    a.make_authority(&foreign).await?;
    a.issue_operator_certificate_from(&foreign).await?;
    assert_eq!(version_page(a, &foreign.join("a/admin"), lapsed).await?, "");
    for stem in [&of_peer, &of_node].map(|path| path.with_extension("")) {
        for command in [&["ca", "rotate"][..], &["ca", "revoke", "peer", "b"]] {
            let error = format!("{:#}", call_as(a, &stem, command).await.unwrap_err());
            assert!(error.contains("permission denied"), "{error}");
        }
    }

    call_as(a, &leaked, &["ca", "renew"]).await?;
    a.run_cli(&["ca", "revoke", "peer", "b"]).await?;
    until_b_reads_a(b, &pki, false).await?;
    for stem in [leaked, pki.join("first/b/unused")] {
        assert!(
            call_as(a, &stem, &["ca", "renew"]).await.is_err(),
            "{stem:?}"
        );
    }
    until("the node has the revocation", || async {
        let revoked = bundle(&pki.join(a.node(0).name()).join("ca.crt"))?.revoked();
        Ok(revoked
            .contains(&certificate(&of_peer)?.serial)
            .then_some(()))
    })
    .await?;
    b.issue(&authority, "peer", "remote", &[]).await?;
    copy_pair(&pki, "first/b/remote", "b/remote")?;
    until_b_reads_a(b, &pki, true).await?;

    a.issue(&authority, "operator", "absent", &[]).await?;
    let absent = pki.join("first/a/absent");
    call_as(a, &absent, &["ca", "renew"]).await?;
    a.run_cli(&["ca", "rotate", "--force"]).await?;
    assert!(call_as(a, &absent, &["ca", "renew"]).await.is_err());
    until_b_reads_a(b, &pki, true).await?;

    // Cluster b lacks its CA's key, so nothing renews the certificate with which a reads it.
    let towards_b = pki.join("a/remote.crt");
    fs::write(&towards_b, ca.renew(&certificate(&towards_b)?, ending)?)?;
    until("the expiry is a condition", || async {
        let status = a.run_cli(&["status", "-o", "json"]).await?;
        Ok(status.contains("certificate-expiring").then_some(()))
    })
    .await
}
