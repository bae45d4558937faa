//! The values by which Git alone builds and removes a mesh.

use clustermesh_api::peer_secret::shared_ca_name;
use serde_json::{Value, json};

use super::*;

const WEST: &str = "peers: {west: {clusterID: 2, podCIDRs: [10.2.0.0/16], relay: true}}";

fn objects(given: &str, set: &str) -> Vec<Value> {
    let set = Vec::from_iter(set.split_whitespace().map(str::to_owned));
    let text = render("mesh", given, &set).unwrap();
    let documents = text.split("\n---\n");
    Vec::from_iter(documents.map(|of| serde_saphyr::from_str(of).expect(of)))
}

#[test]
fn a_new_peer_restarts_no_pod() {
    let (before, after) = (objects("", ""), objects(WEST, ""));
    assert_eq!(before.len(), after.len());
    let changed = after.iter().filter(|of| !before.contains(of));
    let kinds = Vec::from_iter(changed.map(|of| &of["kind"]));
    assert_eq!(kinds, ["Role", "ConfigMap"]);
}

#[test]
fn cert_manager_writes_the_secret_that_only_the_controller_reads() {
    let all = objects(WEST, "sharedCA.issuerRef.name=vault sharedCA.secret=theirs");
    let spec = &all.iter().find(|of| of["kind"] == "Certificate").unwrap()["spec"];
    assert_eq!(spec["dnsNames"], json!([shared_ca_name("main")]));
    assert_eq!(spec["issuerRef"]["name"], "vault");
    assert_eq!(spec["secretName"], "theirs");
    let readers = all
        .iter()
        .filter(|of| of["rules"].to_string().contains("theirs"));
    let readers = Vec::from_iter(readers.map(|of| &of["metadata"]["name"]));
    assert_eq!(readers, ["clustermesh-controller"]);
}

#[test]
fn only_the_server_gets_the_invitation_and_starts_without_it() {
    let all = objects("", "roster.joinSecret=theirs");
    let users = Vec::from_iter(all.iter().filter(|of| of.to_string().contains("theirs")));
    let [server] = users[..] else {
        panic!("{users:?}");
    };
    let pod = &server["spec"]["template"]["spec"];
    let last = |list: &Value| list.as_array().unwrap().last().unwrap().clone();
    let volume = last(&pod["volumes"]);
    assert_eq!(
        volume["secret"],
        json!({"secretName": "theirs", "optional": true})
    );
    let mount = last(&pod["containers"][0]["volumeMounts"]);
    assert_eq!(mount["name"], volume["name"]);
    let flag = format!(
        "--token-file={}/token",
        mount["mountPath"].as_str().unwrap()
    );
    assert!(pod["initContainers"][0]["args"].to_string().contains(&flag));
}

#[test]
fn uninstall_ends_every_pod_that_its_own_pods_wait_for() {
    let parts = "proxy.enabled=true bgp.enabled=true runtime.enabled=true node.standbyResolver=true encryption.backend=userspace";
    let all = objects(WEST, &format!("{parts} uninstall=true"));
    let pod = |set: &Value| set["spec"]["template"]["spec"].clone();
    let sets = all.iter().filter(|of| of["kind"] == "DaemonSet");
    let (ended, running): (Vec<&Value>, Vec<&Value>) =
        sets.partition(|set| pod(set)["nodeName"].is_string());
    assert_eq!(running.len(), 1, "{running:?}");
    let awaited = pod(running[0])["affinity"]["podAntiAffinity"].to_string();
    for name in ended.iter().map(|set| set["metadata"]["name"].to_string()) {
        // The speaker has neither programs nor maps.
        assert_eq!(awaited.contains(&name), !name.contains("bgp"), "{name}");
    }
    assert!(all.iter().all(|of| of["data"]["peers"].is_null()));
}
