//! Shared and contested addresses, and the choice of the nodes that announce them.

use clustermesh_integration::lab::machine::Machine;
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::announce::{annotated, service};

use super::*;

async fn until_conflicts(node: &Node, count: usize) {
    let named = until("the agent names the conflicts", || async {
        let status = node.agent_status().await?["conditions"].to_string();
        ensure!(
            status.matches("does not announce it").count() == count,
            "{status}"
        );
        Ok(Some(()))
    });
    named.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn services_share_an_address_once_no_other_host_answers_for_it() {
    let mut lab = announce::lab(2).await.unwrap();
    lab.start().await.unwrap();
    let cluster = lab.cluster(0);
    let _backend = backend(cluster, cluster.node(0)).await.unwrap();
    let other_host = async |verb: &str| {
        for address in ["172.30.1.240/32", "fd30:1::240/128 nodad"] {
            let mut ip = command_in(cluster.server_netns(), None, Path::new("ip"));
            run(ip.args(format!("address {verb} {address} dev eth0").split(' ')))
                .await
                .unwrap();
        }
    };
    other_host("add").await;
    let on = |service, node| {
        format!(
            "{{serviceSelector: {{matchLabels: {{io.kubernetes.service.name: {service}}}}}, \
            nodeSelector: {{matchLabels: {{kubernetes.io/hostname: {node}}}}}}}"
        )
    };
    let lan = |of_web, of_alone| {
        let addresses = r#"[172.30.1.240/31, "fd30:1::240/127"]"#;
        pool(
            "lan",
            &format!(
                "addresses: {addresses}, l2Announcements: [{}, {}]",
                on("web", of_web),
                on("alone", of_alone)
            ),
        )
    };
    let sharers = [
        web(""),
        service("second", PORT, "").replace("{port: 80,", "{port: 81,"),
        service("closed", PORT, ", loadBalancerSourceRanges: [192.0.2.0/24]")
            .replace("{port: 80,", "{port: 82,"),
    ];
    let sharers = annotated(&sharers.concat(), "clustermesh.io/sharing-key: edge");
    cluster
        .apply(&[lan("n2", "n2"), sharers, service("alone", PORT, "")].concat())
        .await
        .unwrap();
    let [shared, alone] = ["172.30.1.240:80", "172.30.1.241:80"].map(|to| to.parse().unwrap());
    until_conflicts(cluster.node(1), 2).await;
    until_holder(cluster, alone, 1).await;
    reached(cluster, alone).await;
    let shown = run(cluster.node(1).command(Path::new("ip")).arg("address"))
        .await
        .unwrap();
    assert!(!String::from_utf8_lossy(&shown.stdout).contains("240/"));

    other_host("delete").await;
    until_conflicts(cluster.node(1), 0).await;
    for to in ["172.30.1.240:80", "172.30.1.240:81", "[fd30:1::240]:81"] {
        reached(cluster, to.parse().unwrap()).await;
    }
    let closed = probe(cluster, "172.30.1.240:82".parse().unwrap()).await;
    assert_eq!(closed.unwrap()["ok"], 0);

    cluster
        .run_cli(&["delete", "service", "shop/second"])
        .await
        .unwrap();
    cluster.apply(&lan("n1", "n2")).await.unwrap();
    until_holder(cluster, shared, 0).await;
    until_holder(cluster, alone, 1).await;
    reached(cluster, shared).await;
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_balances_if_a_pool_selects_the_labels_of_its_token() {
    let config = LabConfig {
        agents_per_cluster: 1,
        ..LabConfig::one_cluster(2).unwrap()
    };
    let mut lab = Lab::running(config).await.unwrap();
    let cluster = lab.cluster_mut(0);
    cluster.open_enrolment().await.unwrap();
    cluster
        .set_agent_settings("kube_proxy_replacement = true\n")
        .await
        .unwrap();
    let cluster = lab.cluster(0);
    let _backend = backend(cluster, cluster.node(0)).await.unwrap();
    let machine = Machine::boot(cluster.node(1), "vm-1").await.unwrap();
    let line = cluster
        .run_cli(&["vm", "token", "create", "--labels", "role=edge"])
        .await
        .unwrap();
    machine
        .paste("sysctl -qw net.ipv4.ip_forward=0")
        .await
        .unwrap();
    machine.paste(line.trim()).await.unwrap();
    let to = "172.30.1.240:80".parse().unwrap();
    let lan = |labels, vms| {
        pool(
            "lan",
            &format!(
                "addresses: [172.30.1.240], vms: {vms}, nodeSelector: {{matchLabels: {{{labels}}}}}"
            ),
        )
    };
    for without_vm in [
        lan("role: edge", false),
        lan("kubernetes.io/hostname: vm-1", true),
    ] {
        cluster
            .apply(&[lan("role: edge", true), web("")].concat())
            .await
            .unwrap();
        let served = until_reached(cluster, to, WAIT_SECONDS_MAX).await;
        assert!(served.is_ok(), "{served:?}\n{}", machine.agent_log());
        until_holder(cluster, to, 1).await;
        cluster.apply(&without_vm).await.unwrap();
        let released = until("the VM releases the address", || async {
            Ok((!machine.paste("ip address").await?.contains("172.30.1.240")).then_some(()))
        });
        released.await.unwrap();
    }

    let vm = cluster.node(1);
    let bird = Bird::start(&lab, cluster, &[(vm.underlay_addresses().0, NODE_ASN)])
        .await
        .unwrap();
    let mut command = vm.command(&vm.binaries().join("clustermesh-bgp"));
    command
        .arg("--run-dir")
        .arg(machine.root().join("run/clustermesh"));
    let speaker = Process::start("speaker", &mut command, &lab.folder().join("bgp.log")).unwrap();
    let manifests = [
        lan("role: edge", true).replace("[172.30.1.240]", "[198.51.100.7], l2: false"),
        web(", loadBalancerIP: 198.51.100.7"),
        neighbor("172.30.1.1", NODE_ASN, ", podCIDRs: false"),
    ];
    cluster.apply(&manifests.concat()).await.unwrap();
    reached(cluster, "198.51.100.7:80".parse().unwrap()).await;
    drop(speaker);
    bird.stop().await.unwrap();
    machine.paste("clustermesh-vm leave").await.unwrap();
    drop(machine);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}
