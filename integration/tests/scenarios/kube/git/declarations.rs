//! Each way to declare a peer keeps the two clusters connected through rotated CAs, deleted Secrets and a moved server.

use std::time::Instant;

use anyhow::Result;
use clustermesh_integration::kube::fake::ApiServer as _;
use clustermesh_integration::promise;

use super::*;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Way {
    File,
    Connect,
    ClusterConnection,
    Values,
    Roster,
}

/// Declares `peer` in `site`, unless the roster is to.
async fn declare(way: Way, site: &Site<'_>, peer: &Site<'_>, mut entry: Value) -> Result<()> {
    let name = peer.cluster.name();
    let mut values = json!({});
    match way {
        Way::File => {
            let folder = site.machine.folder.display();
            for field in ["ca", "certificate", "key"] {
                std::fs::write(format!("{folder}/{field}"), entry[field].as_str().unwrap())?;
            }
            let settings = format!(
                "[[peers]]\nname = '{name}'\nendpoints = {}\nca = '{folder}/ca'\ncert = '{folder}/certificate'\nkey = '{folder}/key'",
                entry["endpoints"]
            );
            for machine in [&site.machine, &site.spare] {
                std::fs::write(machine.folder.join("none.toml"), &settings)?;
            }
        }
        Way::Connect | Way::ClusterConnection => {
            if way == Way::ClusterConnection {
                site.declare(peer, &mut entry);
            }
            site.put_secret("clustermesh-peers", &[(name, &entry.to_string())])
                .await;
        }
        Way::Values => values = json!({name: peer.entry()}),
        Way::Roster => {}
    }
    site.apply(site.cluster.name(), &values).await;
    Ok(())
}

async fn outlasts_rotations_deletions_and_a_move(way: Way) -> Result<()> {
    let lab = Lab::build(LabConfig::two_by_two()?).await?;
    let of_founder = if way == Way::Roster {
        "--entry-port 12443"
    } else {
        ""
    };
    let (a, mut b) = (
        Site::new(lab.cluster(0), of_founder),
        Site::new(lab.cluster(1), ""),
    );
    let (shared, shared_key) = shared_ca()?;
    for (site, peer) in [(&a, &b), (&b, &a)] {
        let entry = peer.certify(site.cluster.name()).await?;
        site.put_secret(
            "clustermesh-shared-ca",
            &[("ca.crt", &shared), ("ca.key", &shared_key)],
        )
        .await;
        declare(way, site, peer, entry).await?;
    }
    if way == Way::Roster {
        let (address, _) = a.machine.node.underlay_addresses();
        let patch = json!({"data": {"entryPointAddress": format!("{address}:12443")}});
        let map = format!("{OWN}/configmaps/clustermesh-config");
        a.objects
            .answer("PATCH", &map, patch.to_string().as_bytes())
            .await;
    }
    let (of_a, of_b) = tokio::join!(a.start(), b.start());
    if way == Way::Roster {
        until("the mesh is founded", || async {
            a.machine
                .cli(&["mesh", "init", "--group", "prod"])
                .await
                .map(Some)
        })
        .await?;
        let token = a
            .machine
            .cli(&["mesh", "invite", "b", "--group", "prod"])
            .await?;
        b.machine
            .cli(&["mesh", "join", token.trim(), "--no-wait"])
            .await?;
    }
    a.until_peers(&[("b", true)]).await;
    b.until_peers(&[("a", true)]).await;

    for site in [&a, &b] {
        site.machine
            .cli(&["ca", "rotate", "--timeout=120s"])
            .await?;
    }

    for name in ["clustermesh-ca", "clustermesh-peers"] {
        let path = format!("{OWN}/secrets/{name}");
        if !b.objects.below(&path).is_empty() {
            b.objects.delete(&path);
            until("the Secret is back", || async {
                Ok(b.objects.below(&path).pop())
            })
            .await?;
        }
    }

    // The node is drained, and the server hands nothing over. Its next pod has only the Secrets.
    for process in of_b {
        process.stop(Signal::SIGKILL).await?;
    }
    a.until_peers(&[("b", false)]).await;
    b.objects.cordon(b.machine.node, true);
    b.objects.schedule(0, b.spare.node);
    std::mem::swap(&mut b.machine, &mut b.spare);
    let of_b = b.start().await;
    b.until_peers(&[("a", true)]).await;
    a.until_peers(&[("b", true)]).await;
    drop((of_a, of_b));
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

macro_rules! rows {
    ($($name:ident: $way:ident,)*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() -> Result<()> {
            outlasts_rotations_deletions_and_a_move(Way::$way).await
        }
    )*};
}

rows! {
    by_the_file: File,
    by_connect: Connect,
    by_a_cluster_connection: ClusterConnection,
    by_helm_values: Values,
    by_the_roster: Roster,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_peer_is_dialled_at_once_and_kept_through_a_damaged_edit_and_a_restart_alone()
-> Result<()> {
    let lab = Lab::build(LabConfig::two_by_two()?).await?;
    let [a, b] = [0, 1].map(|place| Site::new(lab.cluster(place), ""));
    let (of_a, mut of_b) = (a.certify("b").await?, b.certify("a").await?);
    declare(Way::Connect, &b, &a, of_a).await?;
    let (server, other) = tokio::join!(a.machine.start(), b.machine.start());

    let begun = Instant::now();
    a.put_secret("clustermesh-peers", &[("b", &of_b.to_string())])
        .await;
    a.until_peers(&[("b", true)]).await;
    promise::check(
        "a declared peer is synced",
        promise::ms(begun.elapsed()),
        1_000,
    )?;

    let intact = of_b.to_string();
    of_b["key"] = "damaged".into();
    a.put_secret("clustermesh-peers", &[("b", &of_b.to_string())])
        .await;
    until("the status names the entry", || async {
        let status = a.machine.cli(&["status", "-o", "json"]).await?;
        Ok(status
            .contains("cannot use an entry of the Secret of peers")
            .then_some(()))
    })
    .await?;
    a.until_peers(&[("b", true)]).await;
    of_b = serde_json::from_str(&intact)?;
    a.put_secret("clustermesh-peers", &[("b", &intact)]).await;
    until("the entry is whole again", || async {
        Ok((a.stored("b", "key")? == of_b["key"]).then_some(()))
    })
    .await?;

    // Only the server's container restarts, and nothing listens at the API server's address.
    server.stop(Signal::SIGKILL).await?;
    let path = a.machine.folder.join("out/server.toml");
    std::fs::write(
        &path,
        std::fs::read_to_string(&path)?.replace(":8001", ":8002"),
    )?;
    let server = Process::start_ready(
        "server",
        &mut a.machine.server(),
        &a.machine.folder.join("alone.log"),
    )
    .await?;
    a.until_peers(&[("b", true)]).await;

    // A new pod finds an entry that is not even JSON. It starts, and keeps the peer's records until the entry is whole.
    server.stop(Signal::SIGKILL).await?;
    a.put_secret("clustermesh-peers", &[("b", "{"), ("north", &intact)])
        .await;
    let server = a.machine.start().await;
    until("the status names the entry and the other peer", || async {
        let status = a.machine.cli(&["status", "-o", "json"]).await?;
        Ok(
            (status.contains("b: it is not the JSON") && status.contains("\"north\""))
                .then_some(()),
        )
    })
    .await?;
    let mut curl = a.machine.node.command(std::path::Path::new("curl"));
    curl.current_dir(a.machine.folder.join("out"))
        .args(
            "--fail --noproxy * --cacert ca.crt --cert operator.crt --key operator.key".split(' '),
        )
        // The key is `cilium/cluster-config/b`.
        .args([
            "--data",
            r#"{"key": "Y2lsaXVtL2NsdXN0ZXItY29uZmlnL2I="}"#,
            "https://127.0.0.1:12379/v3/kv/range",
        ]);
    assert!(String::from_utf8(run(&mut curl).await?.stdout)?.contains("kvs"));
    a.put_secret("clustermesh-peers", &[("b", &intact)]).await;
    a.until_peers(&[("b", true)]).await;

    // After a renewal, the repair of a certificate changes no setting.
    server.stop(Signal::SIGKILL).await?;
    of_b["renewedFrom"] = "first".into();
    let intact = of_b.to_string();
    of_b["certificate"] = "damaged".into();
    a.put_secret("clustermesh-peers", &[("b", &of_b.to_string())])
        .await;
    let server = a.machine.start().await;
    a.put_secret("clustermesh-peers", &[("b", &intact)]).await;
    a.until_peers(&[("b", true)]).await;
    drop((server, other));
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}
