//! The page of `clustermesh ui` in a real browser, on a busy mesh.

use std::path::Path;

use clustermesh_integration::lab::host::{command_in, run};
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use nix::sys::signal::Signal;

const SERVICES: usize = 200;
const FLOWS_PER_SECOND: &str = "2000";
/// Port of the services' only backend.
const PORT: &str = "8080";

fn service(number: usize) -> String {
    format!(
        "apiVersion: clustermesh.io/v1\nkind: Service\nmetadata: {{name: service-{number}, namespace: {NAMESPACE}}}\n\
         spec:\n  selector: {{app: server}}\n  ports: [{{port: 80, targetPort: {PORT}}}]\n---\n"
    )
}

/// `make ui` installs the browser and runs this.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn three_clusters_two_hundred_services_and_two_thousand_flows_a_second() {
    let config = LabConfig {
        clusters: ["a", "b", "c"].map(str::to_owned).into(),
        nodes_per_cluster: 1,
        agents_per_cluster: 1,
        ..LabConfig::two_by_two().unwrap()
    };
    let mut lab = Lab::build(config).await.unwrap();
    let node = lab.cluster_mut(0).node_mut(0);
    node.edit_config(|text| format!("{text}\n[hubble]\nenabled = true\n"));
    lab.start().await.unwrap();
    let cluster = lab.cluster(0);
    let names = ["client", "server"];
    let workloads = names.map(|name| workload(name, name));
    let services: String = (0..SERVICES).map(service).collect();
    let manifests = workloads.concat() + &services;
    cluster.apply(&manifests).await.unwrap();
    let node = cluster.node(0);
    let client = node.add_pod(NAMESPACE, names[0]).await.unwrap();
    let server = node.add_pod(NAMESPACE, names[1]).await.unwrap();
    let serve = ["serve", "--name", "server", "--tcp", PORT];
    let _server = server.start("serve", &serve).await.unwrap();
    cluster.wait_converged().await.unwrap();
    let to = server.address(false).unwrap();
    let spread = ["spread", "--to", to, "--per-second", FLOWS_PER_SECOND];
    let sender = client.start("spread", &spread).await.unwrap();

    let mut command = cluster.cli(&["ui"]).unwrap();
    let log = lab.folder().join("ui.log");
    let page = Process::start("clustermesh ui", &mut command, &log).unwrap();
    let url = until("the page's address", || async {
        let printed = std::fs::read_to_string(&log)?;
        let url = printed.split(' ').find(|word| word.starts_with("http://"));
        Ok(url.map(str::to_owned))
    });
    let url = url.await.unwrap();
    let source = Path::new(env!("CARGO_MANIFEST_DIR"));
    let browser = source.join("ui/browser.py");
    let mut browser = command_in(cluster.router_netns(), None, &browser);
    browser.args(["--busy", "--url", &url]);
    if let Some(folder) = std::env::var_os("SCREENSHOTS") {
        browser.arg("--screenshots").arg(folder);
    }
    let checked = run(&mut browser).await.unwrap();
    println!("{}", String::from_utf8_lossy(&checked.stdout));
    page.stop(Signal::SIGTERM).await.unwrap();
    let sent = sender.finish().await.unwrap();
    assert!(sent["sent"].as_u64().unwrap() > 10_000, "{sent}");
    assert_eq!(lab.remove().await, Vec::<String>::new());
}
