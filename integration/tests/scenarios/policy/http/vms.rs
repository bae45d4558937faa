//! L7 rules of a VM, whose proxy is a unit of systemd.

use std::net::SocketAddr;
use std::path::Path;

use clustermesh_integration::lab::machine::{ENCRYPTED, Machine};
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::proxy::curl;
use clustermesh_integration::lab::{Lab, LabConfig, RoutingMode};
use clustermesh_integration::scenario::gateway::HOST;
use clustermesh_integration::scenario::http::{POLICY, PORT, url};
use clustermesh_integration::scenario::{NAMESPACE, until};

use super::{BY_NAME, ECHO, OTHER_HOST, apply, by_name, echoes, in_audit_mode, pod, serve_tls};
use crate::verdict::Drops;

const UNIT: &str = include_str!("../../../../../deploy/systemd/clustermesh-proxy.service");

/// Goes on after the ingress rules.
const EGRESS: &str = "  egress:
  - toEndpoints: [{matchLabels: {app: web}}]
    toPorts:
    - {ports: [{port: '8000'}], rules: {http: [{method: GET}, {path: /echo}]}}
    - {ports: [{port: '443'}], serverNames: ['*.example']}
";

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_enforces_l7_rules_in_both_directions() {
    on_a_vm(RoutingMode::Tunnel, "", "").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_enforces_l7_rules_with_direct_routing() {
    on_a_vm(RoutingMode::Direct, "", "routing = \"direct\"\n").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_enforces_l7_rules_with_encrypted_direct_routing() {
    let of_vm = format!("routing = \"direct\"\n{ENCRYPTED}");
    on_a_vm(RoutingMode::Direct, "mode = \"all\"\nstrict = true", &of_vm).await;
}

async fn on_a_vm(routing_mode: RoutingMode, encryption: &'static str, of_vm: &str) {
    let config = LabConfig {
        agents_per_cluster: 1,
        routing_mode,
        encryption,
        ..LabConfig::one_cluster(2).unwrap()
    };
    let mut lab = Lab::running(config).await.unwrap();
    lab.cluster_mut(0).open_enrolment().await.unwrap();
    let of_vm = format!("{of_vm}[hubble]\nenabled = true\n");
    lab.cluster_mut(0).set_agent_settings(&of_vm).await.unwrap();
    let cluster = lab.cluster(0);
    let vm = Machine::boot_systemd(cluster.node(1), "api").await.unwrap();
    let token = [
        "vm", "token", "create", "-n", NAMESPACE, "--labels", "app=api",
    ];
    let line = cluster.run_cli(&token).await.unwrap();
    vm.paste(line.trim()).await.unwrap();
    let (web, guest) = (
        pod(&lab, 0, "web", "web").await,
        pod(&lab, 0, "guest", "guest").await,
    );
    let (http, pem) = (["http", "--port", "8000"], lab.folder().join("web.pem"));
    let log = lab.folder().join("http.log");
    let _servers = [
        web.start("http", &http).await.unwrap(),
        Process::start("http", vm.traffic_command().args(http), &log).unwrap(),
        serve_tls(web.command(Path::new("openssl")), &pem, &pem),
        serve_tls(
            vm.command("openssl"),
            &vm.root().join("tmp/vm.pem"),
            Path::new("/tmp/vm.pem"),
        ),
    ];
    let listed = cluster.machines().await.unwrap();
    let in_mesh = listed[0]["addresses"].as_array().unwrap().iter();
    let mut addresses: Vec<&str> = in_mesh.map(|ip| ip.as_str().unwrap()).collect();
    assert_eq!(addresses.len(), 2, "{addresses:?}");
    let (underlay, _) = cluster.node(1).underlay_addresses();
    addresses.push(&underlay);
    let at = |ip: &str| SocketAddr::new(ip.parse().unwrap(), PORT).to_string();
    let (on_pod, on_vm) = (|| web.command(Path::new("curl")), || vm.command("curl"));
    let (of_vm, of_pod) = (addresses[0], web.address(false).unwrap());
    until("both reach each other", || async {
        let both = by_name(on_pod(), HOST, of_vm).await? && by_name(on_vm(), HOST, of_pod).await?;
        web.curl(&[&format!("http://{}/", at(of_vm))]).await?;
        Ok(both.then_some(()))
    })
    .await
    .unwrap();

    let policy = format!("{POLICY}{ECHO}{BY_NAME}{EGRESS}");
    apply(&lab, &policy).await;
    let until_status = async |words: &str, is_there: bool| {
        until("the status follows the proxy", || async {
            let own = vm.paste("clustermesh-vm status").await?;
            let all = cluster.run_cli(&["status"]).await?;
            let agree = own.contains(words) == is_there && all.contains(words) == is_there;
            anyhow::ensure!(agree, "{own}\n{all}");
            Ok(Some(()))
        })
        .await
        .unwrap();
    };
    until_status("this machine's proxy", true).await;
    let dropped = async || {
        let status = vm.paste("clustermesh-vm status -o json").await?;
        let status: serde_json::Value = serde_json::from_str(&status)?;
        anyhow::Ok(status["drops"]["no-proxy"].as_u64().unwrap_or(0))
    };
    for (client, to) in [(on_pod(), of_vm), (on_vm(), of_pod)] {
        let before = dropped().await.unwrap();
        let order = format!("http://{}/orders/7", at(to));
        // A client on the VM would outlive its `nsenter`, and go on sending.
        let arguments = ["--connect-timeout", "2", &order];
        curl(client, &arguments).await.unwrap_err();
        assert!(dropped().await.unwrap() > before, "{order}");
    }

    let unit = vm
        .root()
        .join("etc/systemd/system/clustermesh-proxy.service");
    std::fs::write(unit, UNIT).unwrap();
    let start = "ln -sf /lab/clustermesh-proxy /usr/bin/ && systemctl daemon-reload && \
                 systemctl enable --now clustermesh-proxy";
    vm.paste(start).await.unwrap();
    until_status("this machine's proxy", false).await;
    for &ip in &addresses {
        let order = format!("http://{}/orders/7", at(ip));
        let client = web.address(ip.contains(':')).unwrap();
        let got = web.curl(&[&order]).await.unwrap();
        assert_eq!(got, (200, format!("{client} GET /orders/7 HTTP/1.1")));
        assert_eq!(web.curl(&["-X", "DELETE", &order]).await.unwrap().0, 403);
        echoes(on_pod(), &format!("http://{}/echo", at(ip))).await;
    }
    let drops = Drops::at(vm.root().join("sys/fs/bpf"));
    drops.check_pod(&guest, &at(of_vm), false).await.unwrap();
    for &own in &addresses[..2] {
        let at = |path: &str| url(&web, own.contains(':'), path).unwrap();
        let got = curl(on_vm(), &[&at("/orders/7")]).await.unwrap();
        assert_eq!(got, (200, format!("{own} GET /orders/7 HTTP/1.1")));
        let got = curl(on_vm(), &["-X", "DELETE", &at("/orders/7")]).await;
        assert_eq!(got.unwrap().0, 403);
        echoes(on_vm(), &at("/echo")).await;
    }
    for (name, is_allowed) in [(HOST, true), (OTHER_HOST, false)] {
        assert_eq!(by_name(on_pod(), name, of_vm).await.unwrap(), is_allowed);
        assert_eq!(by_name(on_vm(), name, of_pod).await.unwrap(), is_allowed);
    }

    apply(&lab, &in_audit_mode(&policy)).await;
    until("both directions are audited", || async {
        let urls = [of_vm, of_pod].map(|ip| format!("http://{}/audited", at(ip)));
        for (client, url) in [on_pod(), on_vm()].into_iter().zip(&urls) {
            assert_eq!(curl(client, &["-X", "PUT", url]).await.unwrap().0, 200);
        }
        let text = cluster.run_cli(&["flows", "--audited"]).await?;
        anyhow::ensure!(urls.iter().all(|url| text.contains(url)), "{text}");
        Ok(Some(()))
    })
    .await
    .unwrap();

    vm.paste("systemctl disable --now clustermesh-proxy && clustermesh-vm leave")
        .await
        .unwrap();
    assert!(!vm.root().join("run/clustermesh/proxy").exists());
}
