//! Tests of the values that become settings of the agents.

use super::*;

/// `pairs` are separated by spaces.
fn set(pairs: &str) -> Result<String> {
    render(
        "mesh",
        "",
        &Vec::from_iter(pairs.split(' ').map(Into::into)),
    )
}

#[test]
fn values_with_which_no_agent_would_start_are_refused() {
    let (cloud, chaining) = ("cloud.provider=gcp", "cni.chaining=true");
    let nat64 = "nat46x64Gateway.enabled=true";
    for (first, second) in [
        (cloud, chaining),
        (cloud, "machines.enabled=true"),
        (cloud, "node.routing=tunnel"),
        (cloud, "node.routing=srv6"),
        (cloud, "loadBalancer.mode=hybrid"),
        (cloud, "bpf.lbModeAnnotation=true"),
        (cloud, "cluster.podCIDR=10.1.0.0/16,fd01::/48"),
        (chaining, "node.routing=srv6"),
        (chaining, "kubeProxyReplacement=true"),
        (chaining, "node.removeCNI=true"),
        (chaining, nat64),
        (nat64, "node.routing=srv6"),
    ] {
        let error = set(&format!("{first} {second}")).unwrap_err().to_string();
        for pair in [first, second] {
            set(pair).unwrap();
            assert!(error.contains(pair.split_once('=').unwrap().0), "{error}");
        }
    }
    set("nat46x64Gateway.dns64=true").unwrap_err();
    set("cloud.provider=gcp node.routing=direct loadBalancer.mode=snat").unwrap();
}

#[test]
fn no_two_listeners_of_the_server_share_a_port() {
    let keys = [
        "server.port",
        "server.peerPort",
        "machines.port",
        "entryPoint.targetPort",
    ];
    let with_entry = |pairs: String| set(&format!("entryPoint.type=NodePort {pairs}"));
    for (place, first) in keys.iter().enumerate() {
        with_entry(format!("{first}=7000")).unwrap();
        let metrics = crate::cluster::SERVER_METRICS_PORT;
        let error = with_entry(format!("{first}={metrics}")).unwrap_err();
        assert!(error.to_string().starts_with(first), "{error}");
        for second in &keys[..place] {
            let error = with_entry(format!("{first}=7000 {second}=7000")).unwrap_err();
            let said = error.to_string();
            assert!(said.contains(first) && said.contains(second), "{said}");
        }
    }
    // Without an entry point its port is free.
    set("server.port=12382").unwrap();
}

#[test]
fn no_daemon_set_runs_on_windows_fargate_or_virtual_nodes() {
    let sets = TEMPLATES.iter().filter(|of| of.contains("kind: DaemonSet"));
    for template in sets {
        for part in [
            ".Values.node.nodeSelector",
            "NotIn, values: [fargate]",
            "NotIn, values: [virtual-kubelet]",
        ] {
            assert!(template.contains(part), "{part} is not in {template}");
        }
    }
    let text = render("mesh", "node: {nodeSelector: {pool: a}}", &[]).unwrap();
    assert!(text.contains(r#""kubernetes.io/os":"linux","pool":"a""#));
}

#[test]
fn a_quoted_number_is_a_number() {
    let text = render("mesh", "cloud: {provider: gcp, nodeMaskSize: '26'}", &[]).unwrap();
    assert!(text.contains(r#"nodeMaskSize\":26"#));
}

#[test]
fn each_value_in_the_agents_settings_replaces_their_pods() {
    let changes = [
        "cni.calico=true",
        "kubeProxyReplacement=true",
        "loadBalancer.mode=snat",
        "loadBalancer.acceleration=native",
        "cloud.provider=gcp",
        "cloud.provider= bpf.lbModeAnnotation=true",
        "nat46x64Gateway.enabled=true",
        "nat46x64Gateway.prefix=64:ff9b::/96",
        "nat46x64Gateway.dns64=true",
        "node.routing=direct",
        "node.egressPoliciesForNode=false",
        "encryption.interCluster=false",
        "encryption.interCluster=true",
        "encryption.withinCluster=true",
        "encryption.strict=true",
        "encryption.nodes=false",
        "encryption.forwarder=false",
        "encryption.backend=boringtun",
        "node.config=mtu=1400",
        "runtime.enabled=true",
        "runtime.redact=[a]",
        "runtime.share=events",
        "runtime.exportFile=true",
        "runtime.exportStdout=true",
        "runtime.exportAllowList=a",
        "runtime.exportDenyList=b",
        "runtime.failurePolicy=ignore",
        "runtime.otlp=http://a:1",
        "proxy.flowHeaders=[a]",
        "proxy.traces.otlp=http://a:1",
        "proxy.traces.ratio=1",
    ];
    let agents = |pairs: &str| {
        let text = set(pairs).unwrap();
        let mut objects = text.split("\n---\n");
        let agents = objects.find(|one| one.contains("kind: DaemonSet"));
        agents.unwrap().to_owned()
    };
    let mut pairs = "cni.chaining=false".to_owned();
    assert_ne!(agents(&pairs), agents("cni.chaining=true"));
    for change in changes {
        let before = agents(&pairs);
        pairs = format!("{pairs} {change}");
        assert_ne!(agents(&pairs), before, "{change}");
    }
    let mut settings = TEMPLATES
        .iter()
        .filter_map(|of| of.split_once("node.toml: |"));
    for rest in settings.next().unwrap().1.split(".Values.").skip(1) {
        let key = rest.split([' ', ')']).next().unwrap();
        assert!(pairs.contains(&format!("{key}=")), "add {key} to this test");
    }
}
