use super::*;

pub(super) fn survey(nodes: &[Value]) -> Survey {
    let node = |node: &Value| serde_json::from_value(node.clone()).unwrap();
    Survey {
        context: "east".to_owned(),
        uid: "0123abcd-0".to_owned(),
        nodes: nodes.iter().map(node).collect(),
        ..Survey::default()
    }
}

/// Its container has `variable=true`.
pub(super) fn daemon_set(name: &str, variable: &str) -> DaemonSet {
    let containers = json!([{"name": "main", "env": [{"name": variable, "value": "true"}]}]);
    let spec = json!({"selector": {}, "template": {"spec": {"containers": containers}}});
    serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap()
}

fn with_cidrs(cidrs: &[&str]) -> Value {
    json!({"spec": {"podCIDRs": cidrs}})
}

pub(super) fn values(survey: &Survey) -> Value {
    let values = choose(survey, &json!({})).unwrap().values();
    crate::chart::render("mesh", &values.to_string(), &[]).unwrap();
    values
}

pub(super) fn refusal(survey: &Survey, given: &Value) -> String {
    choose(survey, given).unwrap_err().to_string()
}

#[test]
fn the_pod_cidr_comes_from_the_clusters_settings_or_else_its_nodes() {
    let mut found = survey(&[with_cidrs(&["10.8.3.0/24", "fd00:0:0:1::/64"])]);
    let cidr = |found: &Survey| values(found)["cluster"]["podCIDR"].clone();
    assert_eq!(cidr(&found), "10.8.0.0/16,fd00::/56");
    for (text, expected) in [
        (
            "--allocate-node-cidrs=true --cluster-cidr=10.8.0.0/14,fd00::/48 --x",
            "10.8.0.0/14,fd00::/48",
        ),
        ("networking:\n  podSubnet: 10.0.0.0/12\n", "10.0.0.0/12"),
        (
            r#"["server","--cluster-cidr","10.8.0.0/15","--x"]"#,
            "10.8.0.0/15",
        ),
        ("clusterCIDR: \"\"\nface: 1", "10.8.0.0/16,fd00::/56"),
        ("clusterCIDR: 10.244.0.0/16", "10.8.0.0/16,fd00::/56"),
    ] {
        found.settings = vec![("kube-proxy", text.to_owned())];
        assert_eq!(cidr(&found), expected, "{text}");
    }
    let wide = survey(&[with_cidrs(&["10.8.3.0/24"]), with_cidrs(&["10.11.0.0/24"])]);
    assert_eq!(cidr(&wide), "10.8.0.0/14");
    let wrong = refusal(&wide, &json!({"cluster": {"podCIDR": "10.8.0.0/16"}}));
    assert!(wrong.contains("has given a node 10.11.0.0/24"), "{wrong}");
}

#[test]
fn a_chosen_range_avoids_nodes_and_services_or_is_the_earlier_one() {
    let mut found = survey(&[
        json!({"status": {"addresses": [{"type": "InternalIP", "address": "10.95.0.4"}]}}),
    ]);
    let range = |found: &Survey, id: u8| {
        let given = json!({"cluster": {"id": id}});
        choose(found, &given).unwrap().values()["cluster"]["podCIDR"].clone()
    };
    assert_eq!(range(&found, 7), "10.7.0.0/16");
    found.api_service = "10.96.0.1".parse().ok();
    assert_eq!(range(&found, 95), "10.112.0.0/16");
    found.nodes.resize(4_000, Node::default());
    assert_eq!(range(&found, 95), "10.128.0.0/11");

    for set in ["aws-node", "cilium"] {
        found.nodes.truncate(1);
        found.daemon_sets = vec![daemon_set(set, "")];
        found.earlier_pod_cidr = None;
        assert_eq!(range(&found, 7), "10.7.0.0/16", "{set}");
        found.earlier_pod_cidr = Some("10.113.0.0/16".to_owned());
        assert_eq!(range(&found, 7), "10.113.0.0/16", "{set}");
    }
}

#[test]
fn name_and_id_follow_the_context_or_an_earlier_installation() {
    let mut found = survey(&[with_cidrs(&["10.1.0.0/24"])]);
    let mut ids = std::collections::BTreeSet::new();
    for (context, name) in [
        ("east", "east"),
        ("admin@West", "west"),
        ("arn:aws:eks:eu-west-1:1:cluster/prod_1", "prod-1"),
        ("gke_shop_europe-west1_north", "north"),
        ("kubernetes-admin@kubernetes", "cluster-0123abcd"),
    ] {
        found.context = context.to_owned();
        let cluster = values(&found)["cluster"].clone();
        assert_eq!(cluster["name"], name);
        assert!(ids.insert(cluster["id"].as_u64()));
    }
    let mut home = with_cidrs(&["10.1.0.0/24"]);
    home["metadata"] =
        json!({"labels": {SERVER_LABEL: "south"}, "annotations": {SERVER_CLUSTER_ID: "7"}});
    let chosen = values(&survey(&[home, json!({}), json!({})]));
    assert_eq!(
        chosen["cluster"],
        json!({"name": "south", "id": 7, "podCIDR": "10.1.0.0/16"})
    );
    assert_eq!(chosen["server"]["replicas"], 1);
}

#[test]
fn three_replicas_need_three_nodes_that_take_the_server() {
    let tainted = |key: &str| json!({"spec": {"taints": [{"key": key, "effect": "NoSchedule"}]}});
    for (third, replicas) in [
        (tainted("node-role.kubernetes.io/control-plane"), 3),
        (tainted(CILIUM_TAINT), 3),
        (tainted("gpu"), 1),
        (
            json!({"metadata": {"labels": {"kubernetes.io/os": "windows"}}}),
            1,
        ),
    ] {
        let found = survey(&[
            with_cidrs(&["10.1.0.0/24"]),
            tainted("node.kubernetes.io/not-ready"),
            third,
        ]);
        assert_eq!(values(&found)["server"]["replicas"], replicas);
    }
}

#[test]
fn a_living_plugin_is_never_replaced_unasked() {
    let mut node = with_cidrs(&["10.1.0.0/24"]);
    node["status"] = json!({"conditions": [{"type": "Ready", "status": "True"}],
        "addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]});
    let mut found = survey(&[node]);
    let notes = |found: &Survey| {
        choose(found, &json!({"image": "x"}))
            .unwrap()
            .notes
            .concat()
    };
    assert!(notes(&found).contains("a former CNI plugin has left"));
    found.pods = vec![Pod::default()];
    assert!(refusal(&found, &json!({})).contains("does not know"));
    found.nodes[0]
        .annotations_mut()
        .insert("projectcalico.org/IPv4Address".to_owned(), String::new());
    assert!(notes(&found).contains("calico has left"));
    assert!(!notes(&found).contains(CILIUM_TAINT));
    let taint = json!({"key": CILIUM_TAINT, "effect": "NoExecute"});
    found.nodes[0].spec.as_mut().unwrap().taints = serde_json::from_value(json!([taint])).unwrap();
    assert!(notes(&found).contains(CILIUM_TAINT));
    found.daemon_sets = vec![daemon_set("cilium", "")];
    assert_eq!(values(&found)["connector"]["enabled"], true);
    choose(&found, &json!({"cni": {"chaining": false}})).unwrap();
    found.daemon_sets = vec![daemon_set("kube-flannel-ds", "")];
    assert_eq!(values(&found)["cni"]["chaining"], true);
}

#[test]
fn only_a_name_or_id_of_the_user_replaces_an_earlier_store() {
    let mut home = with_cidrs(&["10.1.0.0/24"]);
    home["metadata"] =
        json!({"labels": {SERVER_LABEL: "west"}, "annotations": {SERVER_CLUSTER_ID: "2"}});
    let found = survey(&[home]);
    for (given, expected) in [
        (json!({}), None),
        (json!({"name": "west"}), None),
        (json!({"name": "south"}), Some("west-2")),
        (json!({"id": 3}), Some("west-2")),
    ] {
        let values = choose(&found, &json!({"cluster": given})).unwrap().values();
        assert_eq!(values["cluster"]["replaces"].as_str(), expected, "{given}");
    }
}
