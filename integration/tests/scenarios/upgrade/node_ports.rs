//! An agent that replaces kube-proxy is upgraded while the outside uses a node port.

use anyhow::Result;
use clustermesh_integration::lab::host::{command_in, run};
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig, binaries_folder};
use clustermesh_integration::older;
use clustermesh_integration::scenario::encrypted::{PORT, serve};
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use nix::sys::signal::Signal;

use super::agents::upgrade_server;

const NODE_PORT: u16 = 30_080;

#[tokio::test(flavor = "multi_thread")]
async fn connections_to_a_node_port_outlive_an_upgrade() -> Result<()> {
    let (earlier, today) = (tempfile::tempdir().unwrap(), binaries_folder().unwrap());
    older::lab_programs(earlier.path()).await.unwrap();
    let config = LabConfig {
        binaries: earlier.path().to_owned(),
        ..LabConfig::one_cluster(2).unwrap()
    };
    let mut lab = Lab::build(config).await.unwrap();
    let entrance = lab.cluster_mut(0).node_mut(0);
    entrance.edit_config(|text| format!("kube_proxy_replacement = true\n{text}"));
    let to = format!("{}:{NODE_PORT}", entrance.underlay_addresses().0);
    lab.start().await.unwrap();
    let cluster = lab.cluster(0);
    let service = format!(
        "apiVersion: clustermesh.io/v1\nkind: Service\nmetadata: {{name: web, namespace: {NAMESPACE}}}\nspec:\n  \
         selector: {{app: web}}\n  ports: [{{port: 80, targetPort: {PORT}, nodePort: {NODE_PORT}}}]\n"
    );
    cluster.apply(&workload("web", "web")).await.unwrap();
    cluster.apply(&service).await.unwrap();
    let backend = cluster.node(1).add_pod(NAMESPACE, "web").await.unwrap();
    let server = serve(&backend, "serve").await.unwrap();
    let outside = cluster.router_netns().to_owned();
    let traffic = |tool: &str| {
        let mut command = command_in(&outside, None, &today.join("clustermesh-lab-traffic"));
        command.args([tool, "--to", &to]);
        command
    };
    let until_it_answers = async || {
        until("the node port answers", || async {
            let report = run(traffic("probe").args(["--attempts", "5"])).await?;
            let report = String::from_utf8_lossy(&report.stdout).into_owned();
            Ok(report.contains("\"ok\":5").then_some(()))
        })
        .await
        .unwrap();
    };
    until_it_answers().await;
    let log = lab.folder().join("stream.log");
    let stream = Process::start_ready("stream", &mut traffic("stream"), &log)
        .await
        .unwrap();

    upgrade_server(lab.cluster_mut(0), &today).await;
    for index in 0..2 {
        let node = lab.cluster_mut(0).node_mut(index);
        node.stop_agent(Signal::SIGTERM).await.unwrap();
        // It is ready once it has switched.
        node.start_agent_of(&today.join("clustermesh-node"))
            .await
            .unwrap();
        until_it_answers().await;
    }
    let report = stream.finish().await.unwrap();
    assert!(report["broken"] == false, "{report}");
    drop(server);
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}
