//! The chart with connectors in place of agents.

use clustermesh_api::connector::DNS_PORT;
use serde_json::{Value, json};

use super::render;

const ON: &str = "connector: {enabled: true}";

#[test]
fn connectors_replace_every_daemon_set_and_have_nothing_of_their_node() {
    let without = render("mesh", "", &[]).unwrap();
    assert!(!without.contains("connector"));
    let text = render("mesh", ON, &[]).unwrap();
    assert!(!text.contains("kind: DaemonSet") && !text.contains("network-unavailable\n"));
    assert_eq!(text.matches("- --connectors\n").count(), 2);
    let objects = text.split("\n---\n");
    let objects: Vec<Value> = objects
        .map(|one| serde_saphyr::from_str(one).expect(one))
        .collect();
    let spec = |kind: &str, name: &str| {
        let is_it = |of: &&Value| of["kind"] == kind && of["metadata"]["name"] == name;
        objects.iter().find(is_it).unwrap()["spec"].clone()
    };
    let connectors = spec("Deployment", "clustermesh-connector");
    assert_eq!(connectors["replicas"], 2);
    let pod = &connectors["template"]["spec"];
    for word in ["hostPath", "hostNetwork", "privileged"] {
        assert!(!pod.to_string().contains(word), "{word}");
    }
    let capabilities = json!({"drop": ["ALL"], "add": ["NET_ADMIN", "NET_RAW"]});
    let container = &pod["containers"][0];
    assert_eq!(container["securityContext"]["capabilities"], capabilities);
    let name = format!(
        "--server-name={}",
        clustermesh_api::peer_secret::server_name("main")
    );
    assert!(container["args"].as_array().unwrap().contains(&name.into()));
    let dns = spec("Service", "clustermesh-dns");
    assert_eq!(dns["selector"], connectors["selector"]["matchLabels"]);
    for port in dns["ports"].as_array().unwrap() {
        assert_eq!(port["targetPort"], DNS_PORT);
    }
}

/// Helm 3 and kubectl take two ports with one number for the same, so an upgrade could change only one of them.
/// The modes may differ, because only a new installation changes the mode.
#[test]
fn the_ports_of_the_dns_service_never_change() {
    for (values, target) in [("", None), (ON, Some(10_053))] {
        let text = render("mesh", values, &[]).unwrap();
        let parse = |one: &str| serde_saphyr::from_str::<Value>(one).unwrap();
        let is_dns = |object: &Value| {
            object["kind"] == "Service" && object["metadata"]["name"] == "clustermesh-dns"
        };
        let service = text.split("\n---\n").map(parse).find(is_dns).unwrap();
        let released = [("dns", "UDP"), ("dns-tcp", "TCP")].map(|(name, protocol)| {
            let mut port = json!({"name": name, "port": 53, "protocol": protocol});
            if let Some(target) = target {
                port["targetPort"] = json!(target);
            }
            port
        });
        assert_eq!(service["spec"]["ports"], json!(released));
    }
}

#[test]
fn a_connector_reads_node_config_alone_from_its_own_pod() {
    // The chart's own values have a key in this table, too.
    let config = "[encryption]\nrotate_hours = 1\n";
    let text = render("mesh", ON, &[format!("node.config={config}")]).unwrap();
    let mut objects = text.split("\n---\n");
    let found = objects.find(|one| one.contains("command: [clustermesh-vm, connector]"));
    let deployment: Value = serde_saphyr::from_str(found.unwrap()).unwrap();
    let (pod, key) = (&deployment["spec"]["template"], "clustermesh.io/settings");
    assert_eq!(pod["metadata"]["annotations"][key], config);
    let field = json!({"fieldPath": format!("metadata.annotations['{key}']")});
    assert_eq!(
        pod["spec"]["volumes"][0]["projected"]["sources"][2]["downwardAPI"]["items"],
        json!([{"path": "node.toml", "fieldRef": field}])
    );
}

#[test]
fn values_that_need_agents_are_refused() {
    let pairs = "cni.chaining=true cloud.provider=gcp kubeProxyReplacement=true machines.enabled=true proxy.enabled=true \
                 gateway.enabled=true runtime.enabled=true spiffe.enabled=true bgp.enabled=true node.standbyResolver=true \
                 nat46x64Gateway.enabled=true encryption.interCluster=false encryption.backend=userspace node.routing=direct \
                 ciliumCRDs=true cluster.podCIDR=fd00::/48";
    for pair in pairs.split_whitespace() {
        let error = render("mesh", ON, &[pair.to_owned()]).unwrap_err();
        let (said, key) = (error.to_string(), pair.split_once('=').unwrap().0);
        assert!(said.contains(key) && said.contains("connector"), "{said}");
    }
}

#[test]
fn the_chart_takes_no_port_of_cilium() {
    // Those of its agent, operator, Envoy and Hubble, by its system requirements and its chart.
    let ciliums = [
        4240, 4244, 4245, 4250, 4251, 6060, 6061, 6062, 6081, 8472, 9234, 9878, 9879, 9890, 9891,
        9893, 9901, 9962, 9963, 9964, 9965, 9966, 51871,
    ];
    for mode in [ON, ""] {
        let values =
            format!("{mode}\nprometheus: {{enabled: true}}\nentryPoint: {{type: NodePort}}");
        let text = render("mesh", &values, &[]).unwrap();
        let words = text.split(|one: char| !one.is_ascii_alphanumeric());
        let mut numbers = words.filter_map(|word| word.parse::<u16>().ok());
        assert_eq!(numbers.find(|number| ciliums.contains(number)), None);
        // Without this flag, the controller would take its default.
        assert!(text.contains("- --admin=127.0.0.1:19966\n"));
    }
}
