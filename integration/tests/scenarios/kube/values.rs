//! Server and agent judge the chart's values before any pod gets them.

use clustermesh_integration::lab::binaries_folder;
use clustermesh_integration::lab::host::run_unchecked;
use tokio::process::Command;

#[tokio::test]
async fn settings_that_a_program_would_refuse_make_no_manifest() {
    let program = binaries_folder().unwrap().join("clustermesh-kubernetes");
    for (values, refusal) in [
        (
            "machines.enabled=true spiffe.enabled=true ui.enabled=true server.replicas=3",
            "",
        ),
        (
            "cluster.podCIDR=10.1.0.0/25,fd01::/104 kubeProxyReplacement=true",
            "",
        ),
        ("cni.chaining=true cluster.podNetworks=192.168.0.0/19", ""),
        ("cluster.podNetworks=192.168.0.0/19", "needs cni.chaining"),
        // The controller's environment may have the region and the credentials.
        (
            r#"cloud.provider=aws cloud.subnets=["subnet-1"] cloud.endpoints={"api":"https://127.0.0.1:1"}"#,
            "",
        ),
        (
            r#"cloud.provider=aws cloud.endpoints={"api":"https://127.0.0.1:1"}"#,
            "cloud.subnets is empty",
        ),
        (
            r#"cloud.provider=gcp cloud.project=shop cloud.endpoints={"api":"https://127.0.0.1:1"}"#,
            "",
        ),
        (
            r#"cloud.provider=gcp cloud.endpoints={"api":"https://127.0.0.1:1"}"#,
            "`project`",
        ),
        (
            "server.config=peers=[{name='west',follow_evacuations=true}]",
            "",
        ),
        ("server.config=peers=[{name='west',folow=true}]", "folow"),
        ("server.config=drain_seconds=100000", "drain_seconds"),
        ("server.config=listen_admin='127.0.0.1:1'", "kubelet"),
        ("node.config=dns.prot=53", "prot"),
        ("uninstall=true cni.chaining=true", ""),
        (
            r#"peers={"west":{"clusterID":1,"podCIDRs":["10.2.0.0/16"],"endpoints":["https://a:1"]}}"#,
            "peers.west: main and west both have the id 1",
        ),
        ("cni.chaining=true node.config=masquerade='on'", "masquerad"),
    ] {
        let mut command = Command::new(&program);
        command
            .arg("manifest")
            .args(values.split(' ').map(|value| format!("--set={value}")));
        let output = run_unchecked(&mut command).await.unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(said.contains(refusal), "{values}: {said}");
        let outcome = [
            output.status.success(),
            !output.stdout.is_empty(),
            said.is_empty(),
        ];
        assert_eq!(outcome, [refusal.is_empty(); 3], "{values}: {said}");
    }
}

#[tokio::test]
async fn an_upgrade_keeps_the_first_plugin_and_its_pod_networks() {
    let vpc = "192.168.0.0/16";
    for (chaining, networks, values, refusal) in [
        ("false", "", "cni.chaining=false", ""),
        ("false", "", "cni.chaining=true", "cni.chaining is true"),
        ("true", "", "cni.chaining=true", ""),
        ("true", "", "cni.chaining=false", "cni.chaining is false"),
        ("true", vpc, "cni.chaining=true", "names none"),
        (
            "true",
            vpc,
            "cni.chaining=true cluster.podNetworks=172.16.0.0/16",
            "names none",
        ),
        (
            "true",
            vpc,
            "cni.chaining=true cluster.podNetworks=192.168.32.0/19",
            "",
        ),
    ] {
        let running = [("chaining", chaining), ("podNetworks", networks)];
        assert_upgrade(&running, values, refusal).await;
    }
}

#[tokio::test]
async fn an_upgrade_never_changes_between_agents_and_connectors() {
    // Releases before connectors have the keys of `agents`.
    let agents = [("server.toml", "")];
    let connectors = [("server.toml", ""), ("connectors", "true")];
    let (on, off) = ("connector.enabled=true", "connector.enabled=false");
    assert_upgrade(&agents, off, "").await;
    assert_upgrade(&agents, on, "connector.enabled is false").await;
    assert_upgrade(&connectors, on, "").await;
    assert_upgrade(&connectors, off, "clustermesh uninstall").await;
    // An uninstallation has left only the record.
    assert_upgrade(&[], on, "").await;
}

#[tokio::test]
async fn an_upgrade_that_omits_a_protection_is_refused() {
    let running = [("node.toml", "[encryption]\nmode = 'all'")];
    assert_upgrade(&running, "node.config=mtu=1400", "encryption.withinCluster").await;
    assert_upgrade(&running, "encryption.withinCluster=true", "").await;
    assert_upgrade(&running, "encryption.withinCluster=false", "").await;
}

/// Runs the hook's check against these keys of the running ConfigMaps. An empty `refusal` expects success.
async fn assert_upgrade(running: &[(&str, &str)], values: &str, refusal: &str) {
    let program = binaries_folder().unwrap().join("clustermesh-kubernetes");
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(&program);
    command
        .arg("manifest")
        .args(values.split(' ').map(|value| format!("--set={value}")));
    let manifest = dir.path().join("manifest");
    std::fs::write(&manifest, run_unchecked(&mut command).await.unwrap().stdout).unwrap();
    for (key, text) in [("name", "main"), ("id", "1")].iter().chain(running) {
        std::fs::write(dir.path().join(key), text).unwrap();
    }
    let mut command = Command::new(&program);
    command
        .arg("check-values")
        .arg(&manifest)
        .arg("--running")
        .arg(dir.path());
    let output = run_unchecked(&mut command).await.unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains(refusal), "{values}: {said}");
    assert_eq!(
        output.status.success(),
        refusal.is_empty(),
        "{values}: {said}"
    );
}
