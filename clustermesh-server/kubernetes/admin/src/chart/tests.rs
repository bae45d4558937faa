//! The chart's switches, and its agreement with its schema and the manifest.

use serde_json::Value;

use super::values::SCHEMA;
use super::*;

fn set(pairs: &[&str]) -> Result<String> {
    let pairs: Vec<_> = pairs.iter().map(|pair| (*pair).to_owned()).collect();
    render("mesh", "", &pairs)
}

#[test]
fn the_manifest_that_is_checked_in_is_the_chart_with_its_defaults() {
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../deploy/kubernetes/clustermesh.yaml"
    );
    let rendered = render("clustermesh", "", &[]).unwrap();
    assert!(
        std::fs::read_to_string(path).unwrap_or_default() == rendered,
        "write it again: clustermesh-kubernetes manifest > deploy/kubernetes/clustermesh.yaml"
    );
}

#[test]
fn every_document_is_an_object_of_the_namespace() {
    let config = "server.config=quota_bytes = 1\n[log]\nformat = \"json\"";
    let host = "kubernetes.host=192.0.2.1";
    let text = set(&["cluster.id=7", host, config, "ui.enabled=true"]).unwrap();
    let mut kinds = Vec::new();
    for document in text.split("\n---\n") {
        let object: Value = serde_saphyr::from_str(document).expect(document);
        let kind = object["kind"].as_str().unwrap().to_owned();
        let is_for_coredns = object["metadata"]["name"] == "clustermesh-coredns";
        let of_cluster = ["Cluster", "Namespace", "ValidatingAdmissionPolicy"];
        if !of_cluster.iter().any(|start| kind.starts_with(start)) && !is_for_coredns {
            assert_eq!(object["metadata"]["namespace"], "mesh", "{document}");
        }
        if kind == "ConfigMap" {
            assert_eq!(object["data"]["id"], "7");
            let toml = object["data"]["server.toml"].as_str().unwrap();
            let toml: toml::Table = toml.parse().unwrap();
            assert_eq!(toml["log"]["format"].as_str(), Some("json"));
        }
        if kind == "DaemonSet" && object["metadata"]["name"] == "clustermesh-node" {
            let env = &object["spec"]["template"]["spec"]["initContainers"][0]["env"];
            assert_eq!(env[2]["value"], "192.0.2.1");
        }
        kinds.push(kind);
    }
    for kind in ["StatefulSet", "DaemonSet", "Deployment", "ConfigMap"] {
        assert!(kinds.iter().any(|found| found == kind), "{kinds:?}");
    }
}

#[test]
fn lines_of_a_switch_are_there_only_if_it_is_on() {
    for (switch, expected) in [("false", 0), ("true", 3)] {
        let text = set(&[format!("kubeProxyReplacement={switch}").as_str()]).unwrap();
        let text = text.replace('_', "-");
        let of_switch = ["replace-kube-proxy=true", "kube-proxy-replacement"];
        let lines = text.lines();
        let found = lines.filter(|line| of_switch.iter().any(|word| line.contains(word)));
        assert_eq!(found.count(), expected, "{switch}");
    }
}

#[test]
fn an_agent_takes_the_cni_configuration_along_only_if_it_is_told_to() {
    for is_told in [false, true] {
        let text = set(&[format!("node.removeCNI={is_told}").as_str()]).unwrap();
        let mut documents = text.split("\n---\n");
        let agents = documents.find(|document| document.contains("kind: DaemonSet"));
        let agents: Value = serde_saphyr::from_str(agents.unwrap()).unwrap();
        let agent = &agents["spec"]["template"]["spec"]["containers"][0];
        let hook = &agent["lifecycle"]["preStop"]["exec"]["command"][1];
        assert_eq!(*hook == "remove-cni", is_told);
        let mounts = agent["volumeMounts"].as_array().unwrap();
        let has_it = mounts.iter().any(|mount| mount["name"] == "cni-conf");
        assert_eq!(has_it, is_told);
    }
}

#[test]
fn the_proxy_runs_only_if_it_is_enabled() {
    for is_on in [false, true] {
        let text = set(&[&format!("proxy.enabled={is_on}")]).unwrap();
        assert_eq!(text.contains("command: [clustermesh-proxy"), is_on);
    }
}

#[test]
fn values_of_traces_reach_the_agents_beside_their_own_settings() {
    let text = set(&[
        "proxy.traces.otlp=http://10.96.0.9:4317",
        "proxy.traces.ratio=0.25",
        "proxy.flowHeaders=[x-tenant]",
        "node.config=[hubble]\nport = 0",
    ]);
    let text = text.unwrap();
    assert!(text.contains("clustermesh.io/traces: "), "agents restart");
    let mut objects = text.split("\n---\n");
    let map = objects.find(|of| of.contains("node.toml: |")).unwrap();
    let map: Value = serde_saphyr::from_str(map).unwrap();
    let settings: Value = toml::from_str(map["data"]["node.toml"].as_str().unwrap()).unwrap();
    let proxy = serde_json::json!({"traces_otlp": "http://10.96.0.9:4317", "traces_ratio": 0.25, "flow_headers": ["x-tenant"]});
    assert_eq!(settings["proxy"], proxy);
}

#[test]
fn snapshots_have_the_volume_that_is_given() {
    let volume = "server.snapshots.volume=nfs:\n  server: 192.0.2.9\n  path: /backups";
    let text = set(&[volume, "server.snapshots.kept=3"]).unwrap();
    let mut documents = text.split("\n---\n");
    let server = documents.find(|document| document.contains("kind: StatefulSet"));
    let server: Value = serde_saphyr::from_str(server.unwrap()).unwrap();
    let pod = &server["spec"]["template"]["spec"];
    assert_eq!(pod["volumes"][3]["name"], "snapshots");
    assert_eq!(pod["volumes"][3]["nfs"]["path"], "/backups");
    let keeper = &pod["containers"][1];
    let args = keeper["args"].as_array().unwrap();
    assert!(args.contains(&"--snapshots-kept=3".into()), "{args:?}");
    assert_eq!(keeper["volumeMounts"][1]["name"], "snapshots");
}

#[test]
fn machines_may_join_only_if_the_operator_says_so() {
    let pod = |pairs: &[&str]| -> Value {
        let text = set(pairs).unwrap();
        let mut documents = text.split("\n---\n");
        let server = documents.find(|document| document.contains("kind: StatefulSet"));
        let server: Value = serde_saphyr::from_str(server.unwrap()).unwrap();
        server["spec"]["template"].clone()
    };
    let of_machines = |container: &Value| -> Vec<String> {
        let args = container["args"].as_array().unwrap().iter();
        args.filter_map(Value::as_str)
            .filter(|arg| arg.starts_with("--machines"))
            .map(str::to_owned)
            .collect()
    };
    let closed = pod(&[]);
    assert!(of_machines(&closed["spec"]["initContainers"][0]).is_empty());
    let open = pod(&[
        "machines.enabled=true",
        "machines.host=mesh.example.net",
        "node.config=[encryption]\nmode = \"all\"",
    ]);
    let host = "--machines-host=mesh.example.net";
    assert_eq!(
        of_machines(&open["spec"]["initContainers"][0]),
        ["--machines", host]
    );
    // A renewed certificate names the host, too.
    assert_eq!(of_machines(&open["spec"]["containers"][1]), [host]);
    // The server reads settings of machines only when it starts.
    let noted = &open["metadata"]["annotations"]["clustermesh.io/machine-settings"];
    assert_eq!(noted, "[encryption]\nmode = \"all\"");
}

#[test]
fn the_page_has_a_deployment_only_if_it_is_wanted_and_may_have_a_proxy() {
    assert!(!set(&[]).unwrap().contains("clustermesh-ui"));
    let proxy = "ui: {enabled: true, containers: '- {name: proxy, image: mine}'}";
    let text = render("mesh", proxy, &[]).unwrap();
    let documents = text.split("\n---\n");
    let mut objects =
        documents.map(|document| serde_saphyr::from_str::<Value>(document).expect(document));
    let page = objects.find(|object| {
        object["kind"] == "Deployment" && object["metadata"]["name"] == "clustermesh-ui"
    });
    let page = page.unwrap();
    let containers = &page["spec"]["template"]["spec"]["containers"];
    assert_eq!(containers[0]["command"][1], "ui");
    assert_eq!(containers[2]["image"], "mine");
}

#[test]
fn the_servers_pod_may_read_an_outside_spiffe_ca_and_follows_it() {
    let issuer = "spiffe.jwtIssuer=https://id.example.net/east";
    let text = set(&["spiffe.enabled=true", "spiffe.caSecret=theirs", issuer]).unwrap();
    assert!(text.contains(r#"resourceNames: ["theirs", clustermesh-spiffe-jwt]"#));
    assert!(text.contains("- --spiffe-jwt-issuer=https://id.example.net/east\n"));
    assert_eq!(text.matches("- --spiffe-ca-secret=theirs\n").count(), 1);
}

#[test]
fn the_spiffe_csi_driver_mounts_the_agents_directory() {
    let values = [
        "spiffe.csiDriverImage=a",
        "spiffe.kubeletDir=/k",
        "spiffe.csiRegistrarImage=b",
    ];
    assert!(set(&values[..2]).is_err());
    let text = set(&values).unwrap();
    let driver = text
        .split("\n---\n")
        .find(|of| of.contains("clustermesh-spiffe-csi"));
    let driver: Value = serde_saphyr::from_str(driver.unwrap()).unwrap();
    let volumes = &driver["spec"]["template"]["spec"]["volumes"];
    assert_eq!(volumes[0]["hostPath"]["path"], "/run/clustermesh/spiffe");
    assert_eq!(volumes[2]["hostPath"]["path"], "/k/pods");
    // The registrar is not privileged.
    let context = &driver["spec"]["template"]["spec"]["securityContext"];
    assert_eq!(context["seLinuxOptions"]["type"], "spc_t");
}

#[test]
fn each_pod_with_rights_on_its_node_may_use_the_given_scc() {
    assert!(!set(&[]).unwrap().contains("openshift"));
    for mode in [
        "proxy.enabled=true",
        "bgp.enabled=true",
        "runtime.enabled=true",
        "node.standbyResolver=true",
        "uninstall=true",
        "connector.enabled=true",
    ] {
        let text = set(&["securityContextConstraints=privileged", mode]).unwrap();
        assert!(text.contains("resourceNames: [\"privileged\"]"));
        let parse = |document: &str| serde_saphyr::from_str::<Value>(document).unwrap();
        let objects = Vec::from_iter(text.split("\n---\n").map(parse));
        let binding = objects.iter().find(|object| {
            object["kind"] == "RoleBinding" && object["metadata"]["name"] == "clustermesh-scc"
        });
        let subjects = binding.unwrap()["subjects"].as_array().unwrap();
        assert!(subjects.iter().all(|subject| subject["name"] != "default"));
        for pod in objects
            .iter()
            .filter_map(|object| object.pointer("/spec/template/spec"))
        {
            let account = pod["serviceAccountName"].as_str().unwrap_or("default");
            // That account's token enrols an agent.
            if account == "clustermesh-node" && pod["containers"][0]["name"] != "agent" {
                assert_eq!(pod["automountServiceAccountToken"], false);
                assert!(!pod.to_string().contains("serviceAccountToken"));
            }
            // Readers may port-forward to these pods, so they have no rights on their node.
            let is_for_readers = account == "clustermesh-access";
            assert!(!is_for_readers || pod["hostNetwork"].is_null());
            assert_eq!(
                subjects.iter().any(|subject| subject["name"] == account),
                !is_for_readers,
                "{account}"
            );
        }
    }
}

#[test]
fn only_the_server_reads_the_spiffe_ca_and_only_if_it_is_enabled() {
    assert!(!set(&[]).unwrap().contains("spiffe"));
    let text = set(&["spiffe.enabled=true", "ui.enabled=true"]).unwrap();
    let mut readers = Vec::new();
    for document in text.split("\n---\n") {
        let object: Value = serde_saphyr::from_str(document).expect(document);
        let has = |list: &Value, word: &str| {
            list.as_array()
                .is_some_and(|all| all.contains(&word.into()))
        };
        let reads = |rule: &Value| {
            let names = &rule["resourceNames"];
            has(&rule["resources"], "secrets")
                && ["get", "list", "watch"]
                    .iter()
                    .any(|verb| has(&rule["verbs"], verb))
                && (names.is_null() || has(names, "clustermesh-spiffe-ca"))
        };
        if object["rules"]
            .as_array()
            .is_some_and(|rules| rules.iter().any(reads))
        {
            readers.push(object["metadata"]["name"].clone());
        }
        let pod = &object["spec"]["template"]["spec"];
        let is_server =
            object["kind"] == "StatefulSet" && object["metadata"]["name"] == "clustermesh-server";
        assert_eq!(
            has(&pod["initContainers"][0]["args"], "--spiffe"),
            is_server
        );
        if object["kind"] == "DaemonSet" && object["metadata"]["name"] == "clustermesh-node" {
            // The socket's directory is below this one, so it outlives the agent's pod.
            assert!(document.contains("hostPath: {path: /run/clustermesh,"));
        }
    }
    assert_eq!(readers, ["clustermesh-server"]);
}

#[test]
fn every_pod_gets_the_common_values() {
    let given = "\
imagePullSecrets: [{name: pull}]
podAnnotations: {example.net/team: net}
cni: {binPath: /home/kubernetes/bin}
prometheus: {serviceMonitor: {enabled: true, labels: {release: mine}}}
server: {nodeSelector: {pool: system}, resources: {limits: {memory: 1Gi}}}
node: {standbyResolver: true}";
    let parts = ["proxy", "bgp", "runtime", "ui"].map(|part| format!("{part}.enabled=true"));
    let text = render("mesh", given, &parts).unwrap();
    let mut pods = 0;
    for document in text.split("\n---\n") {
        let object: Value = serde_saphyr::from_str(document).expect(document);
        let (pod, kind) = (&object["spec"]["template"], &object["kind"]);
        if kind == "ServiceMonitor" {
            assert_eq!(object["metadata"]["labels"]["release"], "mine");
        }
        if pod.is_null() {
            continue;
        }
        pods += 1;
        assert_eq!(pod["metadata"]["annotations"]["example.net/team"], "net");
        let spec = &pod["spec"];
        assert_eq!(spec["imagePullSecrets"][0]["name"], "pull", "{document}");
        assert_eq!(spec["nodeSelector"]["kubernetes.io/os"], "linux");
        let first = &spec["containers"][0];
        if document.contains("hostPath") && first["securityContext"]["privileged"] != true {
            assert_eq!(spec["securityContext"]["seLinuxOptions"]["type"], "spc_t");
        }
        if object["metadata"]["name"] == "clustermesh-server" {
            assert_eq!(spec["nodeSelector"]["pool"], "system");
            assert_eq!(first["resources"]["limits"]["memory"], "1Gi");
            assert_eq!(first["resources"]["requests"]["memory"], "128Mi");
        }
        if kind != "DaemonSet" {
            for toleration in spec["tolerations"].as_array().unwrap() {
                let key = toleration["key"].as_str().unwrap();
                assert!(!key.ends_with("/unreachable") || toleration["effect"] == "NoExecute");
            }
        }
    }
    assert!(pods >= 8, "{pods}");
    assert!(text.contains("kind: ServiceMonitor") && text.contains("/home/kubernetes/bin"));
    assert_eq!(text.matches("METRICS_IP").count(), 3);
    assert!(!set(&[]).unwrap().contains("METRICS_IP"));
}

#[test]
fn the_alerts_are_installed_only_on_request() {
    assert!(!set(&[]).unwrap().contains("PrometheusRule"));
    let given = "prometheus: {rules: {enabled: true, runbookUrl: 'https://docs.example/c'}}";
    let text = render("mesh", given, &[]).unwrap();
    let document = text
        .split("\n---\n")
        .find(|document| document.contains("kind: PrometheusRule"));
    let object: Value = serde_saphyr::from_str(document.unwrap()).unwrap();
    let groups = object["spec"]["groups"].to_string();
    assert!(
        groups.contains("https://docs.example/c#{{ $labels.code }}")
            && groups.contains("peer-cut-off")
    );
}

#[test]
fn helm_and_kubectl_get_the_same_templates() {
    for (path, text) in FILES {
        if path.starts_with("templates/") && path.ends_with(".yaml") {
            let is_of_helm = path.ends_with("/renamed.yaml") || path.ends_with("/check.yaml");
            assert!(is_of_helm || TEMPLATES.contains(text), "{path}");
        }
    }
}

#[test]
fn chart_and_image_have_the_version_of_the_programs_and_a_release_adds_its_stamp() {
    let read = |wanted: &str, stamp| -> Value {
        let (path, text) = FILES.iter().find(|(path, _)| *path == wanted).unwrap();
        serde_saphyr::from_str(&stamped(path, text, stamp)).unwrap()
    };
    let release = Stamp {
        commit: Some("12345678"),
        image_repository: Some("team/mesh"),
    };
    for (stamp, repository) in [(Stamp::default(), "clustermesh"), (release, "team/mesh")] {
        let chart = read("Chart.yaml", stamp);
        assert_eq!(chart["version"], VERSION);
        assert_eq!(chart["appVersion"], VERSION);
        let commit = &chart["annotations"]["org.opencontainers.image.revision"];
        assert_eq!(commit.as_str(), stamp.commit);
        let values = read("values.yaml", stamp);
        assert_eq!(values["image"], format!("{repository}:{VERSION}"));
    }
}

#[test]
fn slips_in_values_are_named() {
    for (pair, expected) in [
        ("cluster.nam=a", "no value cluster.nam"),
        ("cluster.id=one", "a number is expected"),
        ("kubeProxyReplacement=yes", "true or false is expected"),
        ("cluster", "expected KEY=VALUE"),
        ("cluster=a", "cluster. has values below it"),
        ("cluster.id=0", "cluster.id is 0: it must be 1 at least"),
        (
            "server.replicas=2",
            "server.replicas is 2: the chart knows 1, 3, 5",
        ),
    ] {
        let error = format!("{:#}", set(&[pair]).unwrap_err());
        assert!(error.contains(expected), "{error}");
    }
    let error = render("mesh", "clustr: {}", &[]).unwrap_err().to_string();
    assert!(error.contains("no value clustr"), "{error}");
}

#[test]
fn the_schema_knows_every_value() {
    let schema: Value = serde_json::from_str(SCHEMA).unwrap();
    let values: Value = serde_saphyr::from_str(VALUES).unwrap();
    for (key, value) in values.as_object().unwrap() {
        let known = &schema["properties"][key];
        assert!(known.is_object(), "{key}");
        for below in value.as_object().into_iter().flatten() {
            assert!(
                known["properties"][below.0].is_object()
                    || known["additionalProperties"].is_object(),
                "{key}.{}",
                below.0
            );
        }
    }
}
