use serde_json::{Value, from_value, json};

use crate::install::choose::tests::{daemon_set, refusal, survey, values};
use crate::install::choose::{Survey, choose};

/// One node with this pod CIDR, these DaemonSets with `variable=true`, and a pod for each list of addresses.
fn cluster(pod_cidr: &str, sets: &[&str], variable: &str, pods: &[&str]) -> Survey {
    let mut found = survey(&[json!({
        "metadata": {"name": "n1"}, "spec": {"podCIDRs": Vec::from_iter(pod_cidr.split_terminator(','))},
        "status": {"addresses": [{"type": "InternalIP", "address": "172.31.5.4"}]},
    })]);
    found.daemon_sets = sets.iter().map(|name| daemon_set(name, variable)).collect();
    for (index, addresses) in pods.iter().enumerate() {
        let all = Vec::from_iter(addresses.split(',').map(|ip| json!({"ip": ip})));
        let metadata = json!({"namespace": "shop", "name": format!("p{index}")});
        let pod = json!({"metadata": metadata, "spec": {"nodeName": "n1", "containers": []}, "status": {"podIPs": all}});
        found.pods.push(from_value(pod).unwrap());
    }
    found
}

fn calico(pods: &[&str], pools: &[Value]) -> Survey {
    let mut found = cluster("192.168.0.0/24", &["calico-node"], "", pods);
    found.ip_pools = pools.iter().map(|spec| json!({"spec": spec})).collect();
    found
}

fn notes(found: &Survey) -> String {
    choose(found, &json!({})).unwrap().notes.join("\n")
}

fn assert_refused(found: &Survey, given: &Value, part: &str) {
    let said = refusal(found, given);
    assert!(
        said.contains(part) && !said.to_lowercase().contains("uninstall"),
        "{said}"
    );
}

#[test]
fn six_kinds_of_cluster_keep_their_plugin_without_a_flag() {
    let of_node = |sets: &[&str], variable| cluster("10.42.0.0/24", sets, variable, &["10.42.0.5"]);
    let mut k3s = of_node(&[], "");
    k3s.nodes[0].metadata.annotations =
        from_value(json!({"flannel.alpha.coreos.com/backend-type": "vxlan"})).unwrap();
    k3s.nodes[0].status.as_mut().unwrap().node_info =
        from_value(json!({"kubeletVersion": "v1.33.1+k3s1"})).unwrap();
    let mut aks = cluster("", &["calico-node", "azure-cns"], "", &["10.244.1.0"]);
    let container = json!({"type": "overlay", "primaryIP": "10.244.1.0/24", "subnetAddressSpace": "10.244.0.0/16"});
    aks.node_network_configs = vec![json!({"status": {"networkContainers": [container]}}); 2];
    let pools = [
        json!({"cidr": "192.168.0.0/16"}),
        json!({"cidr": "10.113.0.0/16", "disabled": true}),
        json!({"cidr": "10.9.0.0/16", "disabled": true}),
        json!({"cidr": "10.8.0.0/24", "allowedUses": ["LoadBalancer"]}),
        json!({"cidr": "fd00::/48"}),
    ];
    for (found, name, networks, has_calico) in [
        (k3s, "the Flannel of k3s", None, false),
        (of_node(&["kindnet"], ""), "kindnet", None, false),
        (of_node(&["rke2-canal"], ""), "Canal", None, true),
        (of_node(&["calico-node"], ""), "Calico", None, true),
        (
            cluster("10.42.0.0/24", &["calico-node"], "USE_POD_CIDR", &[]),
            "Calico",
            None,
            true,
        ),
        (
            calico(&["192.168.77.1", "10.113.0.9"], &pools),
            "Calico",
            Some("10.113.0.0/16,192.168.0.0/16"),
            true,
        ),
        (
            cluster("", &["aws-node"], "", &["100.64.9.9"]),
            "aws-vpc-cni",
            Some("100.64.0.0/16,172.31.0.0/16"),
            false,
        ),
        (aks, "Azure CNI", Some("10.244.0.0/16"), true),
    ] {
        let chosen = values(&found);
        assert_eq!(chosen["cni"]["chaining"], true, "{name}");
        assert_eq!(chosen["cni"]["calico"] == true, has_calico, "{name}");
        assert_eq!(
            chosen["cluster"]["podNetworks"].as_str(),
            networks,
            "{name}"
        );
        let pod_cidr = chosen["cluster"]["podCIDR"].as_str().unwrap();
        assert_eq!(pod_cidr == "10.42.0.0/16", networks.is_none(), "{name}");
        assert!(!networks.unwrap_or_default().contains(pod_cidr), "{name}");
        let said = notes(&found);
        assert!(
            said.contains(&format!("chained behind {name}.")) && said.contains("lacks"),
            "{said}"
        );
    }
}

#[test]
fn gke_gets_chaining_unless_it_has_dataplane_v2() {
    let mut found = cluster("10.4.0.0/24", &[], "", &["10.4.0.5"]);
    found.nodes[0].status.as_mut().unwrap().node_info =
        from_value(json!({"kubeletVersion": "v1.34.1-gke.100"})).unwrap();
    let chosen = values(&found);
    assert_eq!(chosen["cni"]["chaining"], true);
    assert_eq!(chosen["cni"]["binPath"], "/home/kubernetes/bin");
    assert!(notes(&found).contains("chained behind GKE's ptp."));
    found.daemon_sets = vec![daemon_set("anetd", "")];
    assert_eq!(values(&found)["connector"]["enabled"], true);
}

#[test]
fn a_cluster_without_a_hook_is_refused_also_with_chaining() {
    let mut by_operator = calico(&[], &[json!({"cidr": "192.168.0.0/16"})]);
    by_operator.felix_configurations = vec![json!({"spec": {"bpfEnabled": true}})];
    let with = |sets: &[&str], variable| cluster("10.1.0.0/24", sets, variable, &[]);
    for (found, part) in [
        (with(&["anetd"], ""), "GKE Dataplane V2"),
        (with(&["azure-cns", "cilium"], ""), "Cilium"),
        (with(&["multus", "ovnkube-node"], ""), "OVN-Kubernetes"),
        (with(&["kube-multus-ds", "kindnet"], ""), "Multus"),
        (with(&["calico-node"], "FELIX_BPFENABLED"), "eBPF dataplane"),
        (by_operator, "eBPF dataplane"),
        (with(&["aws-node"], "ENABLE_V6_EGRESS"), "IPv4 only"),
    ] {
        assert_refused(&found, &json!({"connector": {"enabled": false}}), part);
        assert_refused(&found, &json!({"cni": {"chaining": true}}), part);
        choose(&found, &json!({"cni": {"chaining": false}})).unwrap();
    }
    assert!(notes(&with(&["multus"], "")).contains("becomes the cluster's CNI plugin"));
    assert_refused(&with(&["weave-net"], ""), &json!({}), "not tested");
}

#[test]
fn no_choice_and_no_advice_replaces_a_providers_plugin() {
    let pod_cidr = json!({"cluster": {"podCIDR": "10.1.0.0/16"}});
    let mut rented = cluster("", &[], "", &[]);
    rented.nodes[0].spec.as_mut().unwrap().provider_id = Some("aws:///zone/i-1".to_owned());
    assert!(notes(&rented).contains("becomes the cluster's CNI plugin"));
    rented.nodes[0].status.as_mut().unwrap().conditions =
        from_value(json!([{"type": "Ready", "status": "True"}])).unwrap();
    let mut unknown = cluster("", &[], "", &["192.168.1.33"]);
    unknown.nodes.clone_from(&rented.nodes);
    let cloud = json!({"cloud": {"provider": "aws"}});
    for (found, given, part) in [
        (&survey(&[]), &json!({}), "no nodes"),
        (&survey(&[]), &pod_cidr, "no nodes"),
        (&rented, &pod_cidr, "Node n1 is ready"),
        (&unknown, &json!({}), "connector.enabled=true"),
        (&cluster("", &["aws-node"], "", &[]), &cloud, "Leave it out"),
    ] {
        let said = refusal(found, given);
        assert!(said.contains(part), "{said}");
        assert!(
            !said.contains("=false") && !said.contains("--pod-cidr"),
            "{said}"
        );
    }
    let advised = choose(&survey(&[]), &json!({"connector": {"enabled": true}}));
    assert!(advised.unwrap().values()["cluster"]["podCIDR"].is_string());
    choose(&rented, &json!({"cni": {"chaining": false}})).unwrap();

    let auto = json!({"eks.amazonaws.com/compute-type": "auto"});
    unknown.nodes[0].metadata.labels = from_value(auto).unwrap();
    assert_eq!(values(&unknown)["connector"]["enabled"], true);
    assert_refused(&unknown, &json!({"cni": {"chaining": true}}), "Auto Mode");
}

#[test]
fn an_earlier_installation_behind_a_plugin_never_makes_us_the_plugin() {
    let after = |annotations: Value| {
        let mut found = cluster("10.1.0.0/24", &[], "", &["10.1.0.5"]);
        found.nodes[0].metadata.annotations = from_value(annotations).unwrap();
        found.nodes[0].status.as_mut().unwrap().conditions =
            from_value(json!([{"type": "Ready", "status": "True"}])).unwrap();
        found
    };
    let own = after(json!({"clustermesh.io/server-generation": "1"}));
    assert!(notes(&own).contains("becomes the cluster's CNI plugin"));
    let chained = after(json!({"clustermesh.io/mode": "chaining"}));
    assert_eq!(values(&chained)["cni"]["chaining"], true);
    let connectors = after(json!({"clustermesh.io/mode": "connectors"}));
    assert_refused(&connectors, &json!({}), "does not know");
}

#[test]
fn values_that_setup_would_refuse_are_refused() {
    let (none, chained) = (json!({}), json!({"cni": {"chaining": true}}));
    let networks = |text: &str| json!({"cluster": {"podNetworks": text}});
    let pool = [json!({"cidr": "192.168.0.0/16"})];
    let dual = [pool[0].clone(), json!({"cidr": "fd00::/48"})];
    let flannel = |cidr| cluster(cidr, &["kube-flannel-ds"], "", &[]);
    let ask = "--set cluster.podNetworks";
    for (found, given, part) in [
        (calico(&[], &[]), none.clone(), ask),
        (
            cluster("", &["azure-cns"], "", &["10.224.0.9"]),
            none.clone(),
            ask,
        ),
        (
            cluster("", &["aws-node"], "AWS_VPC_K8S_CNI_CUSTOM_NETWORK_CFG", &[]),
            none.clone(),
            ask,
        ),
        (calico(&[], &pool), networks(""), ask),
        (
            calico(&["192.168.9.9"], &pool),
            networks("10.0.0.0/16"),
            "shop/p0",
        ),
        (
            calico(&["192.168.9.9,fd00::9"], &dual),
            none.clone(),
            "IPv4 only",
        ),
        (
            calico(&[], &pool),
            json!({"cni": {"calico": false}}),
            "cni.calico",
        ),
        (
            calico(&[], &pool),
            json!({"cluster": {"podCIDR": "192.168.0.0/16"}}),
            "unused range",
        ),
        (flannel(""), none, "n1 has none"),
        (
            flannel("10.1.0.0/24"),
            networks("10.1.0.0/16"),
            "Leave cluster.podNetworks out",
        ),
        (
            cluster("10.1.0.0/24", &[], "", &["10.32.0.4"]),
            chained,
            "shop/p0",
        ),
        (
            cluster("", &[], "", &[]),
            networks("10.1.0.0/16"),
            "needs cni.chaining",
        ),
    ] {
        assert_refused(&found, &given, part);
    }
    let subnet = cluster("", &["azure-cns"], "", &["10.224.0.9"]);
    choose(&subnet, &networks("10.224.0.0/12")).unwrap();
}

#[test]
fn pods_and_nodes_that_stay_outside_are_named() {
    let mut found = cluster("10.1.0.0/24", &["kindnet"], "", &["10.1.0.2", "10.88.0.2"]);
    for (name, key, value) in [
        ("far", "eks.amazonaws.com/compute-type", "fargate"),
        ("aci", "type", "virtual-kubelet"),
        ("win", "kubernetes.io/os", "windows"),
    ] {
        let node = json!({"metadata": {"name": name, "labels": {key: value}}});
        found.nodes.push(from_value(node).unwrap());
    }
    let said = notes(&found);
    assert!(
        said.contains("shop/p1 (10.88.0.2") && said.contains("far, aci, win"),
        "{said}"
    );
    assert_eq!(values(&found)["server"]["replicas"], 1);
    found.nodes.remove(0);
    for given in [json!({}), json!({"connector": {"enabled": true}})] {
        assert_refused(&found, &given, "Add a pool of Linux nodes");
    }
}
