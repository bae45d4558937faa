//! Values that people expect of any chart.

use serde_json::{Value, json};

use super::*;

const ALL_PODS: &str = "proxy.enabled=true bgp.enabled=true runtime.enabled=true ui.enabled=true node.standbyResolver=true \
                        encryption.backend=userspace spiffe.csiDriverImage=a spiffe.csiRegistrarImage=b";

fn workloads(given: &str, set: &str) -> Result<Vec<Value>> {
    let text = render(
        "mesh",
        given,
        &Vec::from_iter(set.split_whitespace().map(str::to_owned)),
    )?;
    let objects = text
        .split("\n---\n")
        .map(|document| serde_saphyr::from_str::<Value>(document).unwrap());
    Ok(objects
        .filter(|object| object["spec"]["template"].is_object())
        .collect())
}

#[test]
fn every_pod_can_get_labels_and_every_container_a_limit() {
    let mut given = json!({"podLabels": {"team": "net", "billed": "true"}, "enabled": true, "global": {"region": "north"}});
    let keys = "initResources sidecarResources server.resources controller.resources node.resources proxy.resources bgp.resources \
                runtime.resources ui.resources node.resolverResources encryption.forwarderResources encryption.backendResources \
                spiffe.csiResources";
    for key in keys.split(' ') {
        key.split('.')
            .fold(&mut given, |place, part| &mut place[part])["limits"] = json!({"memory": "1Gi"});
    }
    let all = workloads(&given.to_string(), ALL_PODS).unwrap();
    assert!(all.len() >= 11, "{}", all.len());
    for workload in all {
        let (pod, name) = (&workload["spec"]["template"], &workload["metadata"]["name"]);
        assert_eq!(pod["metadata"]["labels"]["billed"], "true", "{name}");
        assert!(
            workload["spec"]["selector"]["matchLabels"]["team"].is_null(),
            "{name}"
        );
        let lists = [&pod["spec"]["initContainers"], &pod["spec"]["containers"]];
        for container in lists.into_iter().filter_map(Value::as_array).flatten() {
            assert_eq!(
                container["resources"]["limits"]["memory"], "1Gi",
                "{name} {}",
                container["name"]
            );
        }
    }
}

#[test]
fn the_agents_have_the_update_strategy_that_is_given() {
    for (set, kind, count) in [
        ("", "RollingUpdate", json!("2%")),
        (
            "node.updateStrategy.rollingUpdate.maxUnavailable=3",
            "RollingUpdate",
            json!(3),
        ),
        ("node.updateStrategy.type=OnDelete", "OnDelete", json!("2%")),
    ] {
        let all = workloads("", set).unwrap();
        let agents = all
            .iter()
            .find(|of| of["metadata"]["name"] == "clustermesh-node")
            .unwrap();
        assert_eq!(
            agents["spec"]["updateStrategy"],
            json!({"type": kind, "rollingUpdate": {"maxUnavailable": count}})
        );
    }
}

#[test]
fn values_that_would_break_a_workload_or_do_nothing_are_refused() {
    for (given, said) in [
        ("podLabels: {app.kubernetes.io/name: mine}", "sets itself"),
        (
            "node: {updateStrategy: {rollingUpdate: {maxSurge: 1}}}",
            "maxSurge",
        ),
        ("enabled: false", "umbrella chart"),
        (
            "node: {removeCNI: true, updateStrategy: {type: OnDelete}}",
            "RollingUpdate",
        ),
    ] {
        let error = workloads(given, "").unwrap_err().to_string();
        assert!(error.contains(said), "{error}");
    }
}
