//! mTLS between trust domains, with a VM, while SVIDs renew and a root rotates.

use std::net::SocketAddr;

use clustermesh_integration::lab::Lab;
use clustermesh_integration::lab::host::sh;
use clustermesh_integration::lab::machine::Machine;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::proxy::curl;
use clustermesh_integration::scenario::http::{PORT, url};
use clustermesh_integration::scenario::mtls::{
    add_pod, authority, issue_svids, lab_with_flows, until_flow,
};
use clustermesh_integration::scenario::spiffe::{Workload, id, lab_config};
use clustermesh_integration::scenario::{NAMESPACE, until, until_after};
use nix::sys::signal::Signal;
use serde_json::Value;

use super::{diagnosis, is_dropped, reaches};

/// The old root goes when its last SVID has expired.
const ROTATION_SECONDS_MAX: u64 = 240;

/// The roots of cluster `a` in base64, as the first node of `b` has stored them.
fn bundle(lab: &Lab) -> anyhow::Result<String> {
    let file = lab.cluster(1).node(0).state_folder().join("spiffe.json");
    let cache: Value = serde_json::from_slice(&std::fs::read(file)?)?;
    Ok(cache["bundles"]["a"]
        .as_str()
        .unwrap_or_default()
        .to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_and_a_vm_of_two_clusters_keep_talking_while_svids_and_roots_change() {
    let mut lab = lab_with_flows(lab_config().unwrap()).await.unwrap();
    lab.start().await.unwrap();
    lab.cluster_mut(1).open_enrolment().await.unwrap();
    for index in 0..2 {
        let settings = "svid_life_seconds = 30\npublish_seconds = 5\n";
        issue_svids(lab.cluster_mut(index), settings).await.unwrap();
    }
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    let _proxies = tokio::try_join!(a.node(0).start_proxy(), b.node(0).start_proxy()).unwrap();
    let vm = Machine::boot(b.node(1), "db-1").await.unwrap();
    let create = format!(
        "vm token create -n {NAMESPACE} --service-account db --labels clustermesh.io/mtls=strict"
    );
    let line = b.run_cli(&Vec::from_iter(create.split(' '))).await.unwrap();
    vm.paste(line.trim()).await.unwrap();
    let web = add_pod(a, 0, "web", "web", "strict").await.unwrap();
    let plain = add_pod(a, 0, "plain", "plain", "").await.unwrap();
    let api = add_pod(b, 0, "api", "api", "strict").await.unwrap();
    let (http, log) = (["http", "--port", "8000"], |name| lab.folder().join(name));
    let _processes = [
        web.start("http", &http).await.unwrap(),
        api.start("http", &http).await.unwrap(),
        api.start("names", &["serve", "--name", "api", "--tcp", "8001"])
            .await
            .unwrap(),
        Process::start("http", vm.traffic_command().args(http), &log("vm-http.log")).unwrap(),
        Process::start(
            "proxy",
            &mut vm.command("/lab/clustermesh-proxy"),
            &log("vm-proxy.log"),
        )
        .unwrap(),
    ];
    let listed = b.machines().await.unwrap();
    let of_vm = listed[0]["addresses"].as_array().unwrap().iter();
    let of_vm = of_vm.map(|ip| SocketAddr::new(ip.as_str().unwrap().parse().unwrap(), PORT));
    let of_vm: Vec<SocketAddr> = of_vm.collect();
    assert_eq!(of_vm.len(), 2);
    for cluster in [a, b] {
        cluster.wait_converged().await.unwrap();
    }
    let ready = until("the VM's proxy serves", || async {
        let url = format!("http://{}/", of_vm[0]);
        web.curl(&["--max-time", "5", &url]).await.map(Some)
    });
    if let Err(error) = ready.await {
        let status = vm.paste("clustermesh-vm status").await;
        panic!("{error:#}{}\n{status:?}", diagnosis(&lab).await);
    }
    for address in &of_vm {
        let v6 = address.is_ipv6();
        reaches(&lab, &web, &url(&api, v6, "/").unwrap()).await;
        reaches(&lab, &web, &format!("http://{address}/")).await;
        let got = curl(vm.command("curl"), &[&url(&web, v6, "/").unwrap()]).await;
        assert_eq!(
            got.unwrap(),
            (200, format!("{} GET / HTTP/1.1", address.ip()))
        );
    }
    for (client, server) in [
        (id("a", "web"), id("b", "api")),
        (id("a", "web"), id("b", "db")),
        (id("b", "db"), id("a", "web")),
    ] {
        until_flow(a, &[&format!("mTLS {client} -> {server}")])
            .await
            .unwrap();
    }
    is_dropped(
        b.node(0),
        "mtls-required",
        &plain,
        &url(&api, false, "/").unwrap(),
    )
    .await;

    let to = format!("{}:8001", api.address(false).unwrap());
    let probe = ["probe", "--patient", "--every-ms", "50", "--to", &to];
    let probe = web.start("probe", &probe).await.unwrap();
    let first = bundle(&lab).unwrap();
    let (present, next) = (authority(a).unwrap(), lab.folder().join("next-root"));
    a.make_authority(&next).await.unwrap();
    for name in ["ca.key", "ca.crt"] {
        std::fs::copy(next.join(name), present.join(name)).unwrap();
    }
    let rotated = until_after(
        ROTATION_SECONDS_MAX,
        "only the new root is left",
        || async {
            let now = bundle(&lab)?;
            Ok((now != first && now.len() < first.len() * 3 / 2).then_some(()))
        },
    );
    rotated.await.unwrap();
    reaches(&lab, &web, &url(&api, false, "/").unwrap()).await;
    let report = probe.finish().await.unwrap();
    let has_passed = report["ok"] == report["attempts"] && report["ok"].as_u64() > Some(20);
    assert!(has_passed, "{report}{}", diagnosis(&lab).await);

    // Without its server, the client's SVID expires, and the other cluster still accepts it.
    lab.cluster_mut(0)
        .stop_server(Signal::SIGKILL)
        .await
        .unwrap();
    until("the agent reports the expiry", || async {
        let status = lab.cluster(0).node(0).agent_status().await?;
        let faults = status["conditions"].to_string();
        Ok(faults
            .contains("without an SVID: 1, such as shop/web")
            .then_some(()))
    })
    .await
    .unwrap();
    // The agent gives an SVID up a second early, so this lasts past the real expiry.
    let probe = [
        "probe",
        "--patient",
        "--every-ms",
        "100",
        "--attempts",
        "40",
        "--to",
        &to,
    ];
    let report = web.traffic(&probe).await.unwrap();
    assert_eq!(report["ok"], 40, "{report}");

    // The server returns without that node, and so ends the SVID.
    let a = lab.cluster_mut(0);
    a.node_mut(0).stop_agent(Signal::SIGKILL).await.unwrap();
    a.restart_server().await.unwrap();
    let (node, order) = (lab.cluster(1).node(0), url(&api, false, "/").unwrap());
    until("the connection is refused", || async {
        let has_failed = web.curl(&[&order]).await.is_err();
        let is_counted = node.metrics().await?.contains(r#"result="expired-svid""#);
        Ok((has_failed && is_counted).then_some(()))
    })
    .await
    .unwrap();
    lab.cluster_mut(0).node_mut(0).start_agent().await.unwrap();
    until("the SVID is renewed", || async {
        web.curl(&[&order]).await.map(Some)
    })
    .await
    .unwrap();
    reaches(&lab, &web, &order).await;
    vm.kill().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peers_trust_domain_counts_once_the_operator_has_named_it() -> anyhow::Result<()> {
    let mut lab = lab_with_flows(lab_config()?).await?;
    lab.start().await?;
    let of_a = "trust_domain = 'example.org'\ndns_names = ['{service_account}.{namespace}.svc']\n";
    issue_svids(lab.cluster_mut(0), of_a).await?;
    issue_svids(lab.cluster_mut(1), "# peers\n").await?;
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    let _proxies = tokio::try_join!(a.node(0).start_proxy(), b.node(0).start_proxy())?;
    let web = add_pod(a, 0, "web", "web", "strict").await?;
    let api = add_pod(b, 0, "api", "api", "strict").await?;
    let _server = api.start("http", &["http", "--port", "8000"]).await?;
    until("`status` names the setting", || async {
        Ok(b.run_cli(&["status"])
            .await?
            .contains("peer_trust_domains")
            .then_some(()))
    })
    .await?;
    let order = url(&api, false, "/")?;
    assert!(web.curl(&["--max-time", "5", &order]).await.is_err());

    b.edit_server_config(|text| text.replace("# peers", "peer_trust_domains.a = 'example.org'"))?;
    lab.cluster_mut(1).stop_server(Signal::SIGTERM).await?;
    lab.cluster_mut(1).restart_server().await?;
    until("the tunnel opens", || async {
        web.curl(&["--max-time", "5", &order]).await.map(Some)
    })
    .await?;
    let a = lab.cluster(0);
    until_flow(
        a,
        &[&format!(
            "mTLS {} -> {}",
            id("example.org", "web"),
            id("b", "api")
        )],
    )
    .await?;
    let (_, files) = Workload::Pod(a.node(0), &web).fetch().await?;
    for (host, is_valid) in [("web.shop.svc", true), ("api.shop.svc", false)] {
        let line = format!(
            "cd {} && openssl verify -x509_strict -verify_hostname {host} -CAfile example.org.pem svid.pem",
            files.path().display()
        );
        assert_eq!(sh("sh", &["-c", &line]).await.is_ok(), is_valid, "{host}");
    }
    Ok(())
}
