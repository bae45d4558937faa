//! The Workload API on a node and on a VM, through the SPIFFE project's Python client.

mod rotation;

use anyhow::ensure;
use clustermesh_integration::lab::Lab;
use clustermesh_integration::lab::host::sh;
use clustermesh_integration::lab::machine::START;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::scenario::spiffe::{self, Workload, id};
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

const NOBODY: u32 = 65_534;
/// Creates that user, lists it by name, and ends the agent.
const ALLOW_NOBODY: &str = r#"echo nobody:x:65534:65534::/:/bin/false > /etc/passwd; chmod 777 /tmp
printf '[spiffe]\nusers = ["nobody"]\n' >> /etc/clustermesh/vm.toml
agent=$(cat /run/clustermesh-vm.pid); kill $agent; while [ -e /proc/$agent/exe ]; do sleep 0.05; done"#;

async fn fetched(workload: Workload<'_>) -> Value {
    let fetch = || async { Ok(Some(workload.fetch().await?.0)) };
    until("an SVID", fetch).await.unwrap()
}

async fn assert_denied(workload: Workload<'_>, reason: &str) {
    let error = workload.fetch().await.unwrap_err().to_string();
    assert!(
        error.contains("PERMISSION_DENIED") && error.contains(reason),
        "{error}"
    );
}

async fn assert_refused(workload: Workload<'_>, arguments: &[&str], reason: &str) {
    let error = workload.run(arguments).await.unwrap_err().to_string();
    assert!(error.contains(reason), "{error}");
}

/// Fetches a JWT SVID for the audience `db`.
async fn token(workload: Workload<'_>) -> String {
    let fetch = || async { workload.run(&["token", "db"]).await.map(Some) };
    let report = until("a JWT SVID", fetch).await.unwrap();
    report["token"].as_str().unwrap().to_owned()
}

/// Waits for an update in the one stream of a `watch`.
async fn update(watch: &Process, what: &str, wanted: impl Fn(&Value) -> bool) -> Value {
    let found = until(what, || async {
        let log = watch.log_tail();
        let last = log
            .lines()
            .last()
            .and_then(|line| serde_json::from_str(line).ok());
        Ok(last.filter(&wanted))
    });
    found
        .await
        .unwrap_or_else(|error| panic!("{error}: {}", watch.log_tail()))
}

#[tokio::test(flavor = "multi_thread")]
async fn each_workload_gets_its_own_svid_and_nobody_else_gets_any() {
    let mut lab = Lab::running(spiffe::lab_config().unwrap()).await.unwrap();
    let directory = lab.cluster(0).node(0).socket().with_file_name("spiffe");
    lab.cluster(0).wait_converged().await.unwrap();
    assert!(!directory.exists(), "it is off by default");
    let machine = spiffe::enable_and_join(&mut lab, "").await.unwrap();
    let (_server, address) = spiffe::serve_on_vm(&lab, &machine).await.unwrap();
    let (cluster, node) = (lab.cluster(0), lab.cluster(0).node(0));
    let web_pod = spiffe::add_pod(cluster, "web-0", "web").await.unwrap();
    let web = Workload::Pod(node, &web_pod);
    let dial = || async { spiffe::dial_vm(web, &address).await.map(Some) };
    until("mutual TLS", dial).await.unwrap();
    let (of_web, files) = web.fetch().await.unwrap();
    spiffe::verify(files.path(), files.path(), "a")
        .await
        .unwrap();
    assert!(
        spiffe::verify(files.path(), files.path(), "b")
            .await
            .is_err()
    );

    let (jwt, vm) = (token(web).await, Workload::Vm(&machine, 0));
    let validated = vm.run(&["validate", &jwt, "db"]).await.unwrap();
    assert_eq!(validated["id"], id("a", "web"));
    assert_refused(
        vm,
        &["validate", &jwt, "cart"],
        "not for the given audience",
    )
    .await;
    assert_refused(web, &["token", "db", &id("a", "cart")], "another SPIFFE ID").await;
    assert_refused(Workload::Host(node), &["token", "db"], "hostNetwork").await;

    let invalid = "INVALID_ARGUMENT";
    let guards = web.run(&["guards"]).await.unwrap();
    assert_eq!(guards["header"], json!([invalid, invalid]));
    assert_eq!(guards["jwt"], json!([invalid, invalid, invalid]));
    assert_eq!(
        guards["streams"],
        json!({"OK": 128, "RESOURCE_EXHAUSTED": 2})
    );
    assert_denied(Workload::Host(node), "hostNetwork").await;
    assert_denied(Workload::Vm(&machine, NOBODY), "spiffe.users").await;
    cluster.apply(&workload("loose", "loose")).await.unwrap();
    let loose = node.add_pod(NAMESPACE, "loose").await.unwrap();
    assert_denied(Workload::Pod(node, &loose), "spec.node").await;
    let warnings = node.agent_status().await.unwrap()["conditions"].to_string();
    assert!(warnings.contains("shop/loose"), "{warnings}");

    // The pod ends without a DEL. Another namespace takes its path and its address.
    let watch = web
        .start(&["watch"], &lab.folder().join("watch.log"))
        .unwrap();
    update(&watch, "the first update", |seen| {
        seen["id"] == of_web["id"]
    })
    .await;
    sh("ip", &["netns", "del", web_pod.netns()]).await.unwrap();
    let mut later = node.prepare_pod(NAMESPACE, "web-0").await.unwrap();
    let own = web_pod.address(false).unwrap();
    sh(
        "ip",
        &["-n", later.netns(), "address", "add", own, "dev", "lo"],
    )
    .await
    .unwrap();
    assert_denied(Workload::Pod(node, &later), "network namespace").await;
    web_pod.cni("DEL").await.unwrap();
    update(&watch, "the stream ends", |seen| seen["error"].is_string()).await;
    // A later pod of the same name has a key of its own.
    later.attach().await.unwrap();
    let of_later = fetched(Workload::Pod(node, &later)).await;
    assert_eq!(of_later["id"], id("a", "web"));
    assert_ne!(of_later["serial"], of_web["serial"]);
    assert_ne!(token(Workload::Pod(node, &later)).await, jwt);

    machine.paste(ALLOW_NOBODY).await.unwrap();
    machine.paste(START).await.unwrap();
    let fetch = || async {
        Workload::Vm(&machine, NOBODY)
            .run(&["fetch", "/tmp"])
            .await
            .map(Some)
    };
    assert_eq!(
        until("the user's SVID", fetch).await.unwrap()["id"],
        id("b", "db")
    );
    assert_denied(Workload::Vm(&machine, 0), "spiffe.users").await;
    let leave = "clustermesh-vm leave && test ! -e /run/clustermesh -a ! -e /var/lib/clustermesh";
    machine.paste(leave).await.unwrap();
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn svids_outlast_an_outage_and_streams_follow_renewals_and_peers() {
    let mut lab = Lab::running(spiffe::lab_config().unwrap()).await.unwrap();
    // This VM is in reduced mode.
    let machine = spiffe::enable_and_join(&mut lab, "setpriv --bounding-set -sys_admin")
        .await
        .unwrap();
    let (_server, address) = spiffe::serve_on_vm(&lab, &machine).await.unwrap();
    let web = spiffe::add_pod(lab.cluster(0), "web-0", "web")
        .await
        .unwrap();
    let client = Workload::Pod(lab.cluster(0).node(0), &web);
    let dial = || async { spiffe::dial_vm(client, &address).await.map(Some) };
    until("mutual TLS", dial).await.unwrap();
    let before = fetched(client).await;
    let vm = Workload::Vm(&machine, 0);
    let of_vm = token(vm).await;
    let file = lab.cluster(0).node(0).state_folder().join("spiffe.json");
    let is_stored = || async {
        let text = std::fs::read_to_string(&file)?;
        let cache: Value = serde_json::from_str(&text)?;
        let has_peer = cache["bundles"]["b"].is_string() && cache["jwt_bundles"]["b"].is_string();
        ensure!(
            has_peer && text.contains(&id("a", "web")),
            "{}",
            cache["bundles"]
        );
        Ok(Some(()))
    };
    until("the agent has stored it", is_stored).await.unwrap();

    for index in 0..2 {
        lab.cluster_mut(index)
            .stop_server(Signal::SIGKILL)
            .await
            .unwrap();
    }
    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGKILL).await.unwrap();
    node.start_agent().await.unwrap();
    let client = Workload::Pod(node, &web);
    assert_eq!(fetched(client).await, before);
    spiffe::dial_vm(client, &address).await.unwrap();
    assert_eq!(token(vm).await, of_vm);
    client.run(&["validate", &of_vm, "db"]).await.unwrap();
    assert_refused(vm, &["token", "other"], "UNAVAILABLE").await;

    let cluster = lab.cluster_mut(0);
    cluster
        .edit_server_config(|config| config + "svid_life_seconds = 10\n")
        .unwrap();
    cluster.restart_server().await.unwrap();
    let logs = ["long.log", "short.log"].map(|name| lab.folder().join(name));
    let cluster = lab.cluster_mut(0);
    let cart = spiffe::add_pod(cluster, "cart-0", "cart").await.unwrap();
    let long = Workload::Pod(cluster.node(0), &web)
        .start(&["watch"], &logs[0])
        .unwrap();
    let short = Workload::Pod(cluster.node(0), &cart)
        .start(&["watch"], &logs[1])
        .unwrap();
    let first = update(&short, "an SVID", |seen| seen["id"] == id("a", "cart")).await;
    let is_renewed = |seen: &Value| seen["id"] == first["id"] && seen["serial"] != first["serial"];
    update(&short, "a renewal", is_renewed).await;
    update(&long, "both bundles", |seen| *seen == before).await;

    cluster.stop_server(Signal::SIGTERM).await.unwrap();
    update(&short, "the expiry ends the stream", |seen| {
        seen["error"].is_string()
    })
    .await;
    cluster
        .edit_server_config(|config| {
            let at = |heading| config.find(heading).unwrap();
            [&config[..at("[[peers]]")], &config[at("[spiffe]")..]].concat()
        })
        .unwrap();
    cluster.restart_server().await.unwrap();
    update(&long, "the peer's bundle goes", |seen| {
        seen["domains"] == json!(["a"])
    })
    .await;
    let client = Workload::Pod(cluster.node(0), &web);
    assert_refused(
        client,
        &["validate", &of_vm, "db"],
        "trust domain b is unknown",
    )
    .await;
    assert_eq!(lab.remove().await, Vec::<String>::new());
}
