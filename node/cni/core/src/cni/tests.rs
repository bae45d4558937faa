use super::*;

fn call(variables: &[(&str, &str)]) -> Result<Call, CniError> {
    Call::from_environment(|name| {
        variables
            .iter()
            .find(|(key, _)| *key == name)
            .map(|(_, value)| (*value).to_owned())
    })
}

const ADD: [(&str, &str); 5] = [
    ("CNI_COMMAND", "ADD"),
    ("CNI_CONTAINERID", "abc-1"),
    ("CNI_NETNS", "/run/netns/x"),
    ("CNI_IFNAME", "eth0"),
    (
        "CNI_ARGS",
        "IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web-0",
    ),
];

#[test]
fn add_takes_the_workload_from_its_arguments() {
    let call = call(&ADD).unwrap();
    assert_eq!((&*call.namespace, &*call.name), ("shop", "web-0"));
}

#[test]
fn every_missing_variable_is_named() {
    for missing in [
        "CNI_COMMAND",
        "CNI_CONTAINERID",
        "CNI_NETNS",
        "CNI_IFNAME",
        "CNI_ARGS",
    ] {
        let rest: Vec<_> = ADD.into_iter().filter(|(key, _)| *key != missing).collect();
        let error = call(&rest).unwrap_err();
        assert_eq!(error.code, code::INVALID_ENVIRONMENT);
        assert!(error.msg.contains(missing), "{error}");
    }
}

#[test]
fn names_that_would_leave_a_folder_are_refused() {
    for id in ["", "../x", "a/b", "-a", &"x".repeat(300)] {
        assert!(check_container_id(id).is_err(), "{id}");
    }
    for name in ["", ".", "..", "a/b", "a b", "abcdefghijklmnop"] {
        assert!(check_ifname(name).is_err(), "{name}");
    }
}

#[test]
fn del_does_without_a_namespace() {
    let rest: Vec<_> = ADD
        .into_iter()
        .filter(|(key, _)| !matches!(*key, "CNI_NETNS" | "CNI_ARGS" | "CNI_COMMAND"))
        .chain([("CNI_COMMAND", "DEL")])
        .collect();
    assert_eq!(call(&rest).unwrap().command, Command::Del);
}

#[test]
fn versions_of_real_configuration_files_are_taken() {
    for (json, version) in [
        (r#"{"cniVersion":"0.3.1"}"#, "0.3.1"),
        (r#"{"cniVersion":""}"#, "0.3.0"),
        ("{}", "0.3.0"),
    ] {
        let config = Config::from_json(json.as_bytes()).unwrap();
        assert_eq!(config.cni_version, version, "{json}");
    }
}

#[test]
fn an_unknown_version_and_no_json_have_their_codes() {
    let error = Config::from_json(br#"{"cniVersion":"9.9.9"}"#).unwrap_err();
    assert_eq!(error.code, code::INCOMPATIBLE_VERSION);
    let error = Config::from_json(b"{").unwrap_err();
    assert_eq!(error.code, code::DECODING_FAILURE);
}

#[test]
fn an_error_is_written_as_the_specification_says() {
    let error = CniError::new(code::TRY_AGAIN_LATER, "no workload", "apply it");
    let json: serde_json::Value = serde_json::to_value(&error).unwrap();
    assert_eq!(
        json,
        serde_json::json!({"cniVersion": "1.1.0", "code": 11, "msg": "no workload", "details": "apply it"})
    );
}

#[test]
fn gc_reads_the_attachments_to_keep() {
    let config = Config::from_json(
        br#"{"cniVersion":"1.1.0","name":"n","type":"t","cni.dev/valid-attachments":[{"containerID":"a","ifname":"eth0"}]}"#,
    )
    .unwrap();
    assert_eq!(config.valid_attachments.unwrap()[0].container_id, "a");
}

#[test]
fn older_callers_get_the_older_form() {
    let result = AddResult {
        interfaces: vec![Interface {
            name: "eth0".to_owned(),
            mtu: Some(1450),
            ..Interface::default()
        }],
        ips: vec![IpConfig {
            address: "10.1.0.4/32".parse().unwrap(),
            gateway: None,
            interface: Some(0),
            version: None,
        }],
        ..AddResult::default()
    };
    let old = result.clone().for_version("0.4.0");
    assert_eq!(old.ips[0].version.as_deref(), Some("4"));
    assert_eq!(old.interfaces[0].mtu, None);
    let new = result.for_version("1.1.0");
    assert_eq!(new.interfaces[0].mtu, Some(1450));
    assert_eq!(new.ips[0].version, None);
}

#[test]
fn a_container_is_detached_whatever_the_runtime_has_kept_of_its_result() {
    for kept in [
        "null",
        "{}",
        r#"{"ips":null,"interfaces":null,"dns":null}"#,
        r#"{"cniVersion":"0.2.0","ip4":{"ip":"10.1.0.4/32"}}"#,
        r#"{"ips":[{"address":"10.1.0.4"}],"interfaces":[{"name":"eth0"}]}"#,
    ] {
        let json = format!(r#"{{"cniVersion":"1.0.0","prevResult":{kept}}}"#);
        let config = Config::from_json(json.as_bytes()).unwrap();
        assert_eq!(config.expected("eth0").mac, "", "{kept}");
    }
}

#[test]
fn check_looks_for_what_the_last_plugin_has_left_of_this_interface() {
    let json = br#"{"cniVersion":"1.0.0","prevResult":{
        "interfaces":[{"name":"cm0"},{"name":"eth0","sandbox":"/n","mac":"02:00:00:00:00:07"},{"name":"net1","sandbox":"/n"}],
        "ips":[{"address":"10.1.0.4/32","interface":1},{"address":"192.0.2.7/24","interface":2},{"address":"fd00::4/128"}]}}"#;
    let expected = Config::from_json(json).unwrap().expected("eth0");
    assert_eq!(expected.addresses, ["10.1.0.4/32", "fd00::4/128"]);
    assert_eq!(expected.mac, "02:00:00:00:00:07");
}

#[test]
fn an_empty_list_of_attachments_may_be_null_and_must_be_there() {
    let listed = |json: &[u8]| Config::from_json(json).unwrap().valid_attachments;
    assert_eq!(
        listed(br#"{"cni.dev/valid-attachments":null}"#),
        Some(vec![])
    );
    assert_eq!(listed(b"{}"), None);
}

#[test]
fn the_runtime_says_a_containers_bandwidth() {
    let json = br#"{"capabilities":{"bandwidth":true},"runtimeConfig":{"bandwidth":{"ingressRate":1000,"egressBurst":7}}}"#;
    let limits = |json| Config::from_json(json).unwrap().bandwidth();
    let expected = Bandwidth {
        ingress_rate: 1_000,
        egress_burst: 7,
        ..Bandwidth::default()
    };
    assert_eq!(limits(json), Ok(Some(expected)));
    let of_containerd = br#"{"runtimeConfig":{"bandwidth":{"IngressRate":1,"IngressBurst":2,"EgressRate":3,"EgressBurst":4}}}"#;
    let expected = Bandwidth {
        ingress_rate: 1,
        ingress_burst: 2,
        egress_rate: 3,
        egress_burst: 4,
    };
    assert_eq!(limits(of_containerd), Ok(Some(expected)));
    for nothing in [
        &br#"{"runtimeConfig":null}"#[..],
        br#"{"runtimeConfig":{"bandwidth":null,"portMappings":null}}"#,
    ] {
        assert_eq!(limits(nothing), Ok(None));
    }
    // ADD says what is wrong. DEL reads the same configuration, and is not to fail by it.
    let wrong = br#"{"cniVersion":null,"runtimeConfig":{"bandwidth":{"ingressRate":"1M"}}}"#;
    let error = limits(wrong).unwrap_err();
    assert_eq!(error.code, code::INVALID_CONFIG);
}

#[test]
fn the_runtime_says_which_ports_of_the_host_are_a_containers() {
    let ports = |list: &str| {
        let json = format!(r#"{{"runtimeConfig":{{"portMappings":{list}}}}}"#);
        host_ports(&Config::from_json(json.as_bytes()).unwrap().port_mappings())
    };
    let list = r#"[{"hostPort":53,"containerPort":5353,"protocol":"UDP","hostIP":"192.0.2.1"},
        {"hostPort":8080,"containerPort":80,"protocol":"tcp","hostIP":""},{"hostPort":0,"containerPort":81}]"#;
    let expected = [
        (17, 53, 5_353, Some([192, 0, 2, 1].into())),
        (6, 8_080, 80, None),
    ]
    .map(|(protocol, port, pod_port, address)| HostPort {
        protocol,
        port,
        pod_port,
        address,
    });
    assert_eq!(ports(list), Ok(expected.to_vec()));
    let of_containerd =
        r#"[{"HostPort":53,"ContainerPort":5353,"Protocol":"udp","HostIP":"192.0.2.1"}]"#;
    assert_eq!(ports(of_containerd), Ok(expected[..1].to_vec()));
    assert_eq!(ports("null"), Ok(Vec::new()));
    for wrong in [
        r#"[{"hostPort":1,"containerPort":1,"protocol":"sctp"}]"#,
        r#"[{"hostPort":1,"containerPort":1,"hostIP":"all"}]"#,
        r#"[{"hostPort":70000,"containerPort":1}]"#,
    ] {
        assert_eq!(ports(wrong).unwrap_err().code, code::INVALID_CONFIG);
    }
}
