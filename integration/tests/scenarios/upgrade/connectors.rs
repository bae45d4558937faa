//! A connector of a release carries an export and an import while its mesh is upgraded, and then hands over to one of today.

use anyhow::{Result, ensure};
use clustermesh_integration::lab::{LabConfig, binaries_folder};
use clustermesh_integration::older;
use clustermesh_integration::scenario::{NAMESPACE, workload};
use nix::sys::signal::Signal;
use serde_json::json;

use super::agents::{earlier_lab, upgrade_server};
use crate::machines::connectors::{Connector, SERVE, export, import, service, until_carried};

#[tokio::test(flavor = "multi_thread")]
async fn exports_and_imports_work_at_each_step() -> Result<()> {
    let today = binaries_folder()?;
    let config = LabConfig {
        nodes_per_cluster: 3,
        agents_per_cluster: 0,
        encryption: "mode = \"inter-cluster\"",
        ..LabConfig::two_by_two()?
    };
    let (earlier, mut lab) = earlier_lab(config).await;
    lab.cluster_mut(0).open_enrolment().await?;
    lab.cluster_mut(1).node_mut(0).start_agent().await?;
    // The connector mounts this directory. The lab's own has only links to it.
    let a = lab.cluster_mut(0);
    a.set_programs(&older::programs().await?);
    let old = Connector::start(a, 0).await;
    a.set_programs(earlier.path());
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    let exported = export(a, a.node(2), "cart").await;
    import(a, "db", "b").await;
    b.apply(&workload("db-0", "db")).await?;
    for name in ["cart", "db"] {
        let selector = json!({"selector": {"app": name}});
        b.apply(&service(name, json!({}), selector, 80)).await?;
    }
    let pod = b.node(0).add_pod(NAMESPACE, "db-0").await?;
    let db = pod.start("serve", &SERVE).await?;
    let cart = format!("{}:80", b.service_address(NAMESPACE, "cart", false).await?);
    let remote = || pod.traffic_command();

    for step in ["nothing", "server", "peer's server", "peer's agent"] {
        println!("upgrading: {step}");
        match step {
            "server" => upgrade_server(lab.cluster_mut(0), &today).await,
            "peer's server" => upgrade_server(lab.cluster_mut(1), &today).await,
            "peer's agent" => {
                let b = lab.cluster_mut(1);
                b.set_programs(&today);
                b.node_mut(0).stop_agent(Signal::SIGTERM).await?;
                b.node_mut(0).start_agent().await?;
            }
            _ => {}
        }
        let local = || lab.cluster(0).node(2).traffic_command();
        until_carried(local, &old.import(), 1).await;
        until_carried(remote, &cart, 1).await;
    }

    lab.cluster_mut(0).set_programs(&today);
    let a = lab.cluster(0);
    let new = Connector::start(a, 1).await;
    until_carried(remote, &cart, 2).await;
    old.process.stop(Signal::SIGTERM).await?;
    until_carried(|| a.node(2).traffic_command(), &new.import(), 1).await;
    let carriers = until_carried(remote, &cart, 1).await;
    ensure!(carriers.contains(&new.address), "{carriers:?}");
    drop((new, exported, db, pod));
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}
