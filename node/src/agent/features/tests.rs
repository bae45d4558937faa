use super::*;
use crate::base::config::Routing;

const LEAST: &str = r#"
        node = "w1"
        cluster = "east"
        [server]
        endpoints = ["https://127.0.0.1:2379"]
    "#;

#[test]
fn the_least_configuration_has_the_documented_defaults() {
    let config = parse_config(LEAST).unwrap();
    assert_eq!(config.admin.to_string(), "127.0.0.1:9964");
    assert_eq!(config.session_ttl_seconds, 15);
    assert_eq!(config.socket(), Path::new("/run/clustermesh/agent.sock"));
    assert_eq!(config.routing, Routing::Tunnel);
    assert_eq!(config.encryption.mode.name(), "inter-cluster");
}

#[test]
fn the_help_shows_a_configuration_that_works_and_the_real_defaults() {
    let help = config_help();
    let (least, rest) = help.split_once("\n\nSettings").unwrap();
    let least = least.split_once('\n').unwrap().1;
    let defaults = rest.split_once('\n').unwrap().1;
    let defaults = defaults.split_once("\n\nExit").unwrap().0;
    let (settings, labels) = defaults.split_once("\n\n").unwrap();
    let written = parse_config(&format!("{settings}\n{least}\n{labels}")).unwrap();
    let mut implied = parse_config(least).unwrap();
    // This value depends on the machine.
    implied.cgroup.clone_from(&written.cgroup);
    assert_eq!(format!("{written:?}"), format!("{implied:?}"));
}

#[test]
fn certificates_lie_beside_the_configuration_or_in_the_working_directory() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("ca.crt"), "").unwrap();
    let path = folder.path().join("node.toml");
    let text = "node = \"w1\"\ncluster = \"c1\"\n[server]\nendpoints = [\"https://s1:2379\"]\n[server.tls]\n\
                    ca = \"ca.crt\"\ncert = \"Cargo.toml\"\nkey = \"/run/w1.key\"\n";
    std::fs::write(&path, text).unwrap();
    let tls = load_config(&path).unwrap().server.tls.unwrap();
    assert_eq!(tls.ca, folder.path().join("ca.crt"));
    assert_eq!(tls.cert, Path::new("Cargo.toml"));
    assert_eq!(tls.key, Path::new("/run/w1.key"));
}

#[test]
fn mistakes_are_named() {
    for (wrong, word) in [
        ("node = \"w1\"\nnodee = 1", "nodee"),
        ("node = \"W 1\"", "node"),
        ("node = \"w1\"\nprobe_interval_ms = 5", "probe_interval_ms"),
        (
            "node = \"w1\"\nnode_probe_interval_ms = 5",
            "node_probe_interval_ms",
        ),
        (
            "encryption = { port = 0 }\nnode = \"w1\"",
            "encryption.port",
        ),
        (
            "encryption = { mode = \"off\", strict = true }\nnode = \"w1\"",
            "encryption.mode",
        ),
        (
            "encryption = { mode = \"all\", strict_cidrs = [\"10.0.0.0/8\"] }\nnode = \"w1\"",
            "encryption.strict_cidrs",
        ),
        (
            "encryption = { mode = \"all\", strict = true, strict_cidrs = [\"0.0.0.0/0\"] }\nnode = \"w1\"",
            "encryption.strict_cidrs",
        ),
        (
            "encryption = { mode = \"off\", clusters = { west = \"off\" }, nodes = true }\nnode = \"w1\"",
            "encryption.clusters",
        ),
        (
            "node = \"w1\"\nsrv6.routers = [\"fc00::/64\"]",
            "need routing",
        ),
        (
            "node = \"w1\"\nrouting = \"srv6\"\nsrv6.block = \"5f00::/32\"",
            "srv6.block",
        ),
        (
            "node = \"w1\"\nrouting = \"srv6\"\nchaining.enabled = true",
            "with chaining",
        ),
        (
            "node = \"w1\"\nrouting = \"srv6\"\nsrv6.routes = { \"::/0\" = \"fc00::6\" }",
            "needs srv6.routers",
        ),
        ("node = \"w1\"\ntunnel_port = 0", "tunnel_port"),
        ("node = \"w1\"\ncloud_addresses = true", "routing"),
        (
            "node = \"w1\"\ncloud_addresses = true\nchaining.enabled = true",
            "does not work with chaining",
        ),
        ("node = \"w1\"\ndns = { prot = 53 }", "line 3"),
        (
            "node = \"w1\"\ndsn = { port = 53 }",
            "`runtime`, `hubble`, `proxy`, `dns`",
        ),
        ("proxy.traces_ratio = 5\nnode = \"w1\"", "traces_ratio"),
        ("proxy.traces_otlp = \"a:1\"\nnode = \"w1\"", "traces_otlp"),
        ("proxy.flow_headers = [\"a b\"]\nnode = \"w1\"", "a b"),
        (
            "hubble = { export_mb = 0 }\nnode = \"w1\"",
            "hubble.export_mb",
        ),
        (
            "encryption = { mode = \"all\", port = 8471 }\nnode = \"w1\"",
            "tunnel_port",
        ),
        (
            "node = \"w1\"\nsession_ttl_seconds = 1",
            "session_ttl_seconds",
        ),
        (
            "node = \"w1\"\nrouting = \"direct\"\nmasquerade_except = [\"10.0.0.0/8\"]",
            "masquerade_except",
        ),
    ] {
        let text = LEAST.replace("node = \"w1\"", wrong);
        let error = format!("{:#}", parse_config(&text).unwrap_err());
        assert!(error.contains(word), "{error}");
    }
}
