//! The probes of the chart's pods.

use serde_json::Value;

#[test]
fn every_pod_has_a_readiness_probe_and_no_probe_kills_early() {
    let parts = ["proxy", "bgp", "runtime", "ui"].map(|part| format!("{part}.enabled=true"));
    let values = "{node: {standbyResolver: true}, encryption: {backend: userspace}, spiffe: {csiDriverImage: a, csiRegistrarImage: b}}";
    let text = super::render("mesh", values, &parts).unwrap();
    let mut pods = 0;
    for document in text.split("\n---\n") {
        let object: Value = serde_saphyr::from_str(document).expect(document);
        let Some(containers) = object["spec"]["template"]["spec"]["containers"].as_array() else {
            continue;
        };
        let probed = containers
            .iter()
            .find(|of| of["readinessProbe"].is_object());
        let main = probed.expect(document);
        pods += 1;
        let number = |probe: &str, key: &str| main[probe][key].as_u64().expect(document);
        assert!(number("readinessProbe", "timeoutSeconds") >= 5);
        if let Some(words) = main["readinessProbe"]["exec"]["command"].as_array() {
            let last = words.last().unwrap().as_str().unwrap();
            let socket = last.trim_start_matches("--check-ready=");
            let own = main["command"].as_array().unwrap();
            // The launcher of WireGuard devices is asked by its own command line.
            assert!(
                words.starts_with(own) && last == "--check-ready"
                    || document.contains(&format!("--ready-socket={socket}")),
                "{document}"
            );
        } else {
            assert_ne!(object["kind"], "Deployment", "its pods may share a port");
            // The CSI registrar has no default port.
            let flag = format!(
                "--http-endpoint=127.0.0.1:{}\n",
                main["readinessProbe"]["httpGet"]["port"]
            );
            assert!(
                main["name"] != "registrar" || document.contains(&flag),
                "{document}"
            );
        }
        // These start quickly, and do nothing while they hang.
        let helpers = [
            ("forwarder", 30),
            ("bgp", 60),
            ("resolver", 30),
            ("runtime", 120),
            ("proxy", 60),
            ("wireguard", 120),
        ];
        if let Some((_, hang_seconds)) = helpers.into_iter().find(|(name, _)| main["name"] == *name)
        {
            let seconds =
                |probe| number(probe, "periodSeconds") * number(probe, "failureThreshold");
            assert!(
                seconds("startupProbe") >= 600 && number("livenessProbe", "timeoutSeconds") >= 5
            );
            assert_eq!(seconds("livenessProbe"), hang_seconds);
            let grace = [&main["livenessProbe"], &object["spec"]["template"]["spec"]]
                .iter()
                .find_map(|place| place["terminationGracePeriodSeconds"].as_u64());
            assert!(grace.is_some_and(|seconds| seconds <= 5), "{document}");
        } else if main["livenessProbe"].is_object() {
            for probe in ["startupProbe", "livenessProbe"] {
                let seconds = number(probe, "periodSeconds") * number(probe, "failureThreshold");
                assert!(
                    seconds >= 600 && number(probe, "timeoutSeconds") >= 5,
                    "{document}"
                );
            }
        }
    }
    assert!(pods >= 10, "{pods}");
}

#[test]
fn a_chosen_liveness_time_also_holds_for_the_proxy() {
    let values = "{proxy: {enabled: true}, probes: {livenessMinutes: 10}}";
    let text = super::render("mesh", values, &[]).unwrap();
    let proxy = text
        .split("\n---\n")
        .find(|document| document.contains("command: [clustermesh-proxy"));
    let proxy: Value = serde_saphyr::from_str(proxy.unwrap()).unwrap();
    let probe = &proxy["spec"]["template"]["spec"]["containers"][0]["livenessProbe"];
    assert_eq!(probe["periodSeconds"], 60);
    assert_eq!(probe["failureThreshold"], 10);
}

#[test]
fn no_daemon_set_of_a_large_cluster_is_replaced_one_pod_at_a_time() {
    let mut values = super::VALUES.lines();
    let default = values.find(|line| line.contains("updateStrategy:"));
    for (path, text) in super::FILES {
        let text = text.replace(".Values.node.updateStrategy | toJson", default.unwrap());
        let in_shares = text
            .lines()
            .filter(|line| line.contains("rollingUpdate:") && line.contains('%'));
        assert!(
            in_shares.count() >= text.matches("\nkind: DaemonSet").count(),
            "{path}"
        );
    }
}

#[test]
fn the_log_level_reaches_every_daemon() {
    let parts = ["proxy", "bgp", "runtime"].map(|part| format!("{part}.enabled=true"));
    let text = super::render(
        "mesh",
        "{logLevel: 'warn,a=debug', node: {standbyResolver: true}}",
        &parts,
    )
    .unwrap();
    let wanted = serde_json::json!({ "name": "CLUSTERMESH_LOG_LEVEL", "value": "warn,a=debug" });
    let objects = text
        .split("\n---\n")
        .map(|document| serde_saphyr::from_str::<Value>(document).unwrap());
    let mains: Vec<_> = objects
        .filter_map(|of| of.pointer("/spec/template/spec/containers/0").cloned())
        .collect();
    assert!(mains.len() >= 7);
    for main in mains {
        assert!(
            main["env"]
                .as_array()
                .is_some_and(|all| all.contains(&wanted)),
            "{main}"
        );
    }
}
