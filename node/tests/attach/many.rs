//! Many containers, and too many: calls in parallel, a range that is used up or changes, and another plugin after ours.

use std::collections::BTreeSet;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, setns};
use serde_json::{Value, json};

use super::{Machine, START_WAIT, ip, until};

const CONTAINERS: usize = 100;
/// Time for all of them. Each call starts a program, and the machine may run other tests.
const ALL_WAIT: Duration = Duration::from_secs(300);
/// Codes of the CNI specification and of this plugin.
const TRY_AGAIN_LATER: u32 = 11;
const ADDRESSES_EXHAUSTED: u32 = 100;
/// Folder of Debian's plugins.
const PLUGINS: &str = "/usr/lib/cni";

/// Namespaces of containers; removed at the end.
struct Containers(Vec<String>);

impl Containers {
    fn new(machine: &Machine, count: usize) -> Self {
        let names = (0..count).map(|number| format!("{}{number}", machine.pod));
        let containers = Self(names.collect());
        for name in &containers.0 {
            ip(&format!("netns add {name}"));
        }
        containers
    }

    fn call(&self, machine: &Machine, command: &str, number: usize) -> (bool, Value) {
        let netns = format!("/run/netns/{}", self.0[number]);
        machine.cni(command, &format!("c{number}"), &netns)
    }

    /// Calls the plugin for all containers at once. Like a runtime, it repeats calls that are told to try again.
    fn call_all(&self, machine: &Machine, command: &str) -> Vec<Value> {
        let call = |number: usize| {
            let begun = Instant::now();
            loop {
                let (ok, result) = self.call(machine, command, number);
                if ok {
                    return result;
                }
                let is_told_to = result["code"] == TRY_AGAIN_LATER;
                assert!(is_told_to && begun.elapsed() < ALL_WAIT, "{result}");
            }
        };
        std::thread::scope(|scope| {
            let calls: Vec<_> = (0..self.0.len())
                .map(|number| scope.spawn(move || call(number)))
                .collect();
            let results = calls.into_iter().map(|call| call.join().unwrap());
            results.collect()
        })
    }
}

impl Drop for Containers {
    fn drop(&mut self) {
        for name in &self.0 {
            let _ = Command::new("ip").args(["netns", "delete", name]).status();
        }
    }
}

fn address(result: &Value) -> String {
    let address = result["ips"][0]["address"].as_str().unwrap();
    address.trim_end_matches("/32").to_owned()
}

fn endpoints(machine: &Machine) -> Vec<Value> {
    let output = machine.node(&["status", "-o", "json"]).output().unwrap();
    let status: Value = serde_json::from_slice(&output.stdout).unwrap();
    status["endpoints"].as_array().unwrap().clone()
}

/// Gives the node another range before its agent starts.
fn set_range(machine: &Machine, range: &str) {
    let path = machine.path("state/node.json");
    let mut facts: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    facts["pod_cidr_v4"] = range.into();
    fs::write(&path, facts.to_string()).unwrap();
}

#[test]
fn a_hundred_containers_at_once_get_addresses_of_their_own() {
    let mut machine = Machine::new();
    machine.start();
    let containers = Containers::new(&machine, CONTAINERS);
    let added = containers.call_all(&machine, "ADD");
    let addresses: BTreeSet<String> = added.iter().map(address).collect();
    assert_eq!(addresses.len(), CONTAINERS, "{addresses:?}");
    assert_eq!(endpoints(&machine).len(), CONTAINERS);
    // A runtime that restarted in between calls again.
    assert_eq!(containers.call_all(&machine, "ADD"), added);
    for address in [addresses.first(), addresses.last()] {
        let address = address.unwrap();
        assert!(machine.ping(address).status.success(), "{address}");
    }
    containers.call_all(&machine, "DEL");
    assert!(endpoints(&machine).is_empty());
}

#[test]
fn a_range_that_is_used_up_is_named_and_disturbs_no_container() {
    let mut machine = Machine::new();
    // The node has the first addresses itself, so three are left for containers.
    set_range(&machine, "10.1.0.0/29");
    machine.start();
    let containers = Containers::new(&machine, 4);
    for number in 0..3 {
        let (ok, result) = containers.call(&machine, "ADD", number);
        assert!(ok, "{result}");
    }
    let refused = |expected: &str| {
        let (ok, error) = containers.call(&machine, "ADD", 3);
        assert!(!ok, "{error}");
        assert_eq!(error["code"], ADDRESSES_EXHAUSTED, "{error}");
        let details = error["details"].as_str().unwrap();
        assert!(details.contains(expected), "{error}");
    };
    refused("10.1.0.0/29 is exhausted: 3 addresses in use");
    assert!(machine.ping("10.1.0.6").status.success());
    // No server confirms that its records have dropped the address.
    assert!(containers.call(&machine, "DEL", 0).0);
    refused("2 addresses in use, 0 released less than 5 s ago, 1 of deleted pods");
    assert_eq!(endpoints(&machine).len(), 2);
}

#[test]
fn a_restart_forgets_containers_that_vanished_and_a_new_range_leaves_the_others_alone() {
    let mut machine = Machine::new();
    machine.start();
    let containers = Containers::new(&machine, 3);
    let (ok, kept) = containers.call(&machine, "ADD", 0);
    assert!(ok, "{kept}");
    let (ok, vanished) = containers.call(&machine, "ADD", 1);
    assert!(ok, "{vanished}");
    machine.kill();

    // Nobody calls DEL for it.
    ip(&format!("netns delete {}", containers.0[1]));
    until_interface_is_gone(&machine, &vanished);
    set_range(&machine, "10.1.7.0/24");
    machine.start();

    assert_eq!(endpoints(&machine).len(), 1);
    let (ok, new) = containers.call(&machine, "ADD", 2);
    assert!(ok, "{new}");
    assert!(address(&new).starts_with("10.1.7."), "{new}");
    for result in [&kept, &new] {
        let address = address(result);
        assert!(machine.ping(&address).status.success(), "{address}");
    }
}

/// The kernel removes a namespace's devices some time after its end.
fn until_interface_is_gone(machine: &Machine, result: &Value) {
    let interface = result["interfaces"][0]["name"].as_str().unwrap();
    until("the interface stays without its container", || {
        let mut show = Command::new("ip");
        show.args(["-n", &machine.host, "link", "show", interface]);
        !show.output().unwrap().status.success()
    });
}

#[test]
fn after_a_reboot_every_container_gets_a_network_again() {
    let mut machine = Machine::new();
    machine.start();
    let containers = Containers::new(&machine, 3);
    let added = containers.call_all(&machine, "ADD");
    machine.lose_power();
    // Nobody calls DEL for them.
    drop(containers);
    for result in &added {
        until_interface_is_gone(&machine, result);
    }
    machine.start();
    let containers = Containers::new(&machine, 3);
    for result in containers.call_all(&machine, "ADD") {
        let address = address(&result);
        assert!(machine.ping(&address).status.success(), "{address}");
    }
    assert_eq!(endpoints(&machine).len(), 3);
}

/// Calls Debian's `portmap` after our plugin, as a runtime does for a pod with a `hostPort`.
fn portmap(machine: &Machine, command: &str, previous: &Value) {
    let mut previous = previous.clone();
    // The newest version that it knows.
    previous["cniVersion"] = "1.0.0".into();
    let config = json!({
        "cniVersion": "1.0.0", "name": "m", "type": "portmap",
        "capabilities": {"portMappings": true},
        "runtimeConfig": {"portMappings": [{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"}]},
        "prevResult": previous
    });
    let mut plugin = Command::new("nsenter")
        .arg(format!("--net=/run/netns/{}", machine.host))
        .arg(format!("{PLUGINS}/portmap"))
        .env("CNI_COMMAND", command)
        .env("CNI_CONTAINERID", "c1")
        .env("CNI_NETNS", machine.pod_netns())
        .env("CNI_IFNAME", "eth0")
        .env("CNI_PATH", PLUGINS)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = plugin.stdin.take().unwrap();
    input.write_all(config.to_string().as_bytes()).unwrap();
    drop(input);
    let output = plugin.wait_with_output().unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{command}: {said}");
}

/// Works in a network namespace. That belongs to a thread, so this has one of its own.
fn inside<T: Send>(netns: &str, work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        let worker = scope.spawn(|| {
            setns(fs::File::open(netns).unwrap(), CloneFlags::CLONE_NEWNET).unwrap();
            work()
        });
        worker.join().unwrap()
    })
}

fn listen(netns: &str) -> TcpListener {
    inside(netns, || TcpListener::bind("0.0.0.0:80").unwrap())
}

/// Connects to the host's port of the container.
fn connect(netns: &str) -> std::io::Result<TcpStream> {
    let address = "192.0.2.1:8080".parse().unwrap();
    inside(netns, || {
        TcpStream::connect_timeout(&address, START_WAIT / 10)
    })
}

#[test]
fn an_agent_that_replaces_kube_proxy_opens_a_port_of_the_host_without_its_server() {
    const PORTS: &str =
        r#"{"portMappings":[{"hostPort":8080,"containerPort":80,"protocol":"tcp"}]}"#;
    const PORT_TAKEN: u32 = 103;
    let mut machine = Machine::new();
    machine.start();
    let containers = Containers::new(&machine, 2);
    let [netns, other] = [0, 1].map(|number| format!("/run/netns/{}", containers.0[number]));
    let add = |machine: &Machine, container: &str, netns: &str| {
        machine.cni_with("ADD", container, netns, PORTS)
    };
    let (ok, error) = add(&machine, "c1", &netns);
    let details = error["details"].as_str().unwrap_or_default();
    assert!(!ok && details.contains("kube_proxy_replacement"), "{error}");
    machine.kill();
    let config = fs::read_to_string(machine.path("node.toml")).unwrap();
    let config = format!("kube_proxy_replacement = true\n{config}");
    fs::write(machine.path("node.toml"), config).unwrap();
    machine.start();

    let (ok, result) = add(&machine, "c1", &netns);
    assert!(ok, "{result}");
    let _listener = listen(&netns);
    // The machine's other namespace is its neighbour.
    ip(&format!("-n {} addr add 192.0.2.2/24 dev u1", machine.pod));
    ip(&format!("-n {} link set u1 up", machine.pod));
    let client = machine.pod_netns();
    until("the port is open", || connect(&client).is_ok());
    let (ok, error) = add(&machine, "c2", &other);
    assert!(!ok && error["code"] == PORT_TAKEN, "{error}");
    machine.kill();
    assert!(connect(&client).is_ok(), "the port stays open");
    machine.start();
    assert!(connect(&client).is_ok(), "the next agent keeps it open");
    assert!(machine.cni("DEL", "c1", &netns).0);
    until("the port is closed", || connect(&client).is_err());
    assert!(add(&machine, "c2", &other).0, "the port is free");
}

#[test]
fn portmap_in_the_chain_opens_a_port_of_the_host() {
    let mut machine = Machine::new();
    machine.start();
    let netns = machine.pod_netns();
    let (ok, result) = machine.cni("ADD", "c1", &netns);
    assert!(ok, "{result}");
    portmap(&machine, "ADD", &result);

    let host = format!("/run/netns/{}", machine.host);
    let connect = || connect(&host);
    let listener = listen(&netns);
    let mut client = connect().unwrap();
    let (mut server, _) = listener.accept().unwrap();
    server.write_all(b"pod").unwrap();
    drop(server);
    let mut text = String::new();
    client.read_to_string(&mut text).unwrap();
    assert_eq!(text, "pod");

    // Runtimes call the plugins in the opposite order then.
    portmap(&machine, "DEL", &result);
    assert!(connect().is_err(), "the port is closed");
    assert!(machine.cni("DEL", "c1", &netns).0);
}
