//! Machines outside Kubernetes. One pasted line makes a machine a member, a client and a backend.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use clustermesh_integration::lab::capture::{Capture, PODS_IN_CLEAR};
use clustermesh_integration::lab::host::run_unchecked;
use clustermesh_integration::lab::machine::{ENCRYPTED, Machine, START};
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::promise;
use clustermesh_integration::scenario::encrypted::nothing_in_clear;
use clustermesh_integration::scenario::{
    NAMESPACE, ipcache_identity, until, until_both_reach, workload,
};
use clustermesh_integration::traffic::dial::{Outcomes, now_ms};

use crate::verdict::Drops;

/// Connections to a machine that dies fail for less time than this.
const DEAD_MS_MAX: u64 = 2_000;
/// How long a client is watched before a machine dies, and after.
const WATCHED_BEFORE: Duration = Duration::from_secs(2);
const WATCHED_AFTER: Duration = Duration::from_secs(5);
const DB_PORT: u16 = 5432;
const OTHER_PORT: u16 = 5433;
/// After this time a revoked machine can reach nobody, and nobody can reach it.
const CUT_OFF_MS_MAX: u64 = 10_000;
/// Ends the agent, and gives it a check that passes while a file exists.
const ADD_CHECK: &str = r#"set -e; pid=$(cat /run/clustermesh-vm.pid); kill $pid
for _ in $(seq 400); do [ -e /proc/$pid/exe ] || break; sleep 0.05; done
printf '[machine.check]\ncommand = ["test", "-e", "/run/well"]\ninterval_seconds = 1\n' >> /etc/clustermesh/vm.toml"#;

/// One cluster whose first node runs pods; the others are bare machines.
async fn lab(clusters: &[&str], machines: usize) -> Lab {
    lab_with(clusters, machines, "").await
}

/// The same, with `encryption` in the agents' configuration.
async fn lab_with(clusters: &[&str], machines: usize, encryption: &'static str) -> Lab {
    let config = LabConfig {
        encryption,
        clusters: clusters.iter().map(|name| (*name).to_owned()).collect(),
        nodes_per_cluster: 1 + machines,
        agents_per_cluster: 1,
        ..LabConfig::two_by_two().unwrap()
    };
    let mut lab = Lab::running(config).await.unwrap();
    for index in 0..clusters.len() {
        lab.cluster_mut(index).open_enrolment().await.unwrap();
    }
    lab
}

/// Creates a token. Returns the line that an operator pastes.
async fn line(lab: &Lab, cluster: usize, more: &[&str]) -> String {
    let mut arguments = vec![
        "vm", "token", "create", "-n", NAMESPACE, "--labels", "app=db",
    ];
    arguments.extend(more);
    let line = lab.cluster(cluster).run_cli(&arguments).await.unwrap();
    assert_eq!(line.lines().count(), 1, "{line}");
    line.trim().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pasted_line_makes_a_machine_a_member_a_client_and_a_backend() {
    let lab = lab(&["a"], 1).await;
    let a = lab.cluster(0);
    let manifests = format!(
        "{}{}apiVersion: clustermesh.io/v1\nkind: Service\nmetadata: {{namespace: {NAMESPACE}, name: web, \
         annotations: {{service.cilium.io/global: \"true\"}}}}\nspec: {{selector: {{app: web}}, ports: [{{port: 80}}]}}\n",
        workload("web-0", "web"),
        workload("db-0", "db"),
    );
    a.apply(&manifests).await.unwrap();
    let web = a.node(0).add_pod(NAMESPACE, "web-0").await.unwrap();
    let serve = ["serve", "--name", "web-0", "--tcp", "80"];
    let _web_serves = web.start("serve", &serve).await.unwrap();
    let db = a.node(0).add_pod(NAMESPACE, "db-0").await.unwrap();
    let port = DB_PORT.to_string();
    let serve = ["serve", "--name", "db-0", "--tcp", &port];
    let _db_serves = db.start("serve", &serve).await.unwrap();

    let machine = Machine::boot(a.node(1), "db-1").await.unwrap();
    let line = line(&lab, 0, &[]).await;
    let begun = Instant::now();
    let said = machine.paste(&line).await.unwrap();
    let took = begun.elapsed();
    println!("joined after {} ms: {}", took.as_millis(), said.trim());
    let listed = a.machines().await.unwrap();
    assert_eq!(listed[0]["name"], "db-1");
    assert_eq!(listed[0]["state"], "connected", "{listed:?}");

    // The machine is a client of a service, by address and by name.
    let address = a.service_address(NAMESPACE, "web", false).await.unwrap();
    let name = format!("web.{NAMESPACE}.svc.clusterset.local");
    for host in [address, name] {
        let to = format!("{host}:80");
        until(&format!("{to} answers the machine"), || async {
            let probe = ["probe", "--to", &to, "--attempts", "20"];
            let report = machine.traffic(&probe).await?;
            Ok((report["by_name"]["web-0"] == 20).then_some(()))
        })
        .await
        .unwrap();
    }

    // Its packets have the identity of its labels, like those of the pod with the same labels.
    let identity = a.workload_identity(NAMESPACE, "db-0").await.unwrap();
    assert_eq!(listed[0]["identity"], identity);
    let own = listed[0]["addresses"][0].as_str().unwrap();
    let seen = until("the machine's identity on the node", || async {
        let bpffs = a.node(0).bpffs();
        let seen = ipcache_identity(&bpffs, own.parse()?).await?;
        Ok(seen.filter(|seen| u64::from(*seen) == identity))
    });
    seen.await.unwrap();

    // The machine becomes a backend, like the pod.
    let _server = machine.serve(DB_PORT).unwrap();
    a.run_cli(&["vm", "expose", "db", "-n", NAMESPACE, "--port", &port])
        .await
        .unwrap();
    let address = a.service_address(NAMESPACE, "db", false).await.unwrap();
    let to = format!("{address}:{port}");
    let probe = ["probe", "--to", &to, "--attempts", "50", "--every-ms", "2"];
    let until_machine_serves = async |serves: bool| {
        let what = format!("the pod answers, and the machine: {serves}");
        until(&what, || async {
            let by_name = web.traffic(&probe).await?["by_name"].clone();
            let count = |name: &str| by_name[name].as_u64().unwrap_or_default();
            let is_whole = count("db-0") > 0 && count("db-0") + count("db-1") == 50;
            Ok((is_whole && (count("db-1") > 0) == serves).then_some(()))
        })
        .await
        .unwrap();
    };
    until_machine_serves(true).await;

    // It serves only while the check of its owner passes.
    machine.paste(ADD_CHECK).await.unwrap();
    machine.paste(START).await.unwrap();
    for (line, serves) in [("", false), ("touch", true), ("rm", false), ("touch", true)] {
        if !line.is_empty() {
            machine.paste(&format!("{line} /run/well")).await.unwrap();
        }
        until_machine_serves(serves).await;
    }

    // The machine dies without notice. The client's connections fail only for a moment.
    let dial = web.start("dial", &["dial", "--to", &to]).await.unwrap();
    tokio::time::sleep(WATCHED_BEFORE).await;
    let event_ms = now_ms();
    machine.kill().await.unwrap();
    // Cutting its line waits for a lock that all namespaces share.
    let cut_ms = now_ms();
    tokio::time::sleep(WATCHED_AFTER).await;
    until_machine_serves(false).await;
    let seen: Outcomes = serde_json::from_value(dial.finish().await.unwrap()).unwrap();
    assert!(seen.answered_by("db-1") > 0, "{seen:?}");
    let after = seen.since(event_ms);
    assert!(after.answered_by("db-0") > 20, "{after:?}");
    let last_ms = after.last_failure_ms(cut_ms).expect("its death is noticed");
    promise::check("a dead VM leaves its service", last_ms, DEAD_MS_MAX).unwrap();
    a.run_cli(&["vm", "revoke", "db-1"]).await.unwrap();
    a.wait_converged().await.unwrap();
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_that_do_not_fit_let_nobody_in_and_say_why() {
    let lab = lab(&["a", "b"], 1).await;
    let a = lab.cluster(0);
    let machine = Machine::boot(a.node(1), "db-1").await.unwrap();
    machine
        .paste("printf 'options timeout:2\\n' > /etc/resolv.conf")
        .await
        .unwrap();
    // A relative path must not lead to the host's files.
    machine.paste("test . -ef /").await.unwrap();
    let before = machine.state().await.unwrap();

    let of_b = line(&lab, 1, &[]).await;
    let (server_a, server_b) = (a.replica(0).address(), lab.cluster(1).replica(0).address());
    let said = machine
        .paste_in_vain(&of_b.replace(server_b, server_a))
        .await;
    let said = said.unwrap();
    assert!(said.contains("of cluster b"), "{said}");

    let short = line(&lab, 0, &["--expires", "1s"]).await;
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    let said = machine.paste_in_vain(&short).await.unwrap();
    assert!(said.contains("expired"), "{said}");

    // A program whose checksum differs from the one in the line is not run.
    let good = line(&lab, 0, &[]).await;
    let (start, rest) = good.split_once("echo '").unwrap();
    let altered = format!("{start}echo '{}{}", "0".repeat(64), &rest[64..]);
    let said = machine.paste_in_vain(&altered).await.unwrap();
    assert!(said.contains("did NOT match"), "{said}");

    machine.paste(&good).await.unwrap();
    let again = good.replace(" join ", " join --name db-2 ");
    let said = machine.paste_in_vain(&again).await.unwrap();
    assert!(said.contains("member of cluster a as db-1"), "{said}");
    // Without its configuration it is no member, so the server is asked.
    let again = again.replace(" join ", " join --config /tmp/other.toml ");
    let said = machine.paste_in_vain(&again).await.unwrap();
    assert!(said.contains("its limit"), "{said}");
    assert_eq!(a.machines().await.unwrap().len(), 1);

    // A machine that leaves is revoked, and has the same state as before it joined.
    let joined = machine.state().await.unwrap();
    for trace in ["nameserver ", "cm_host", "clustermesh/vm.toml"] {
        assert!(joined.contains(trace), "{trace} is not in:\n{joined}");
    }
    machine.paste("clustermesh-vm leave").await.unwrap();
    assert_eq!(a.machines().await.unwrap()[0]["state"], "revoked");
    let changes = machine.changes_since(&before).await.unwrap();
    assert!(changes.is_empty(), "{changes:#?}");
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

/// Only `web` may reach the database, which may not open connections itself.
const POLICY: &str = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: database, namespace: shop}
spec:
  podSelector: {matchLabels: {app: db}}
  policyTypes: [Ingress, Egress]
  ingress:
  - from: [{podSelector: {matchLabels: {app: web}}}]
    ports: [{port: 5432}]
";

#[tokio::test(flavor = "multi_thread")]
async fn policies_hold_on_a_machine_and_a_revoked_one_is_cut_off() {
    let lab = lab(&["a"], 1).await;
    let a = lab.cluster(0);
    let mut pods = Vec::new();
    let mut servers = Vec::new();
    for name in ["web", "other"] {
        a.apply(&workload(name, name)).await.unwrap();
        let pod = a.node(0).add_pod(NAMESPACE, name).await.unwrap();
        let serve = ["serve", "--name", name, "--tcp", "80"];
        servers.push(pod.start("serve", &serve).await.unwrap());
        pods.push(pod);
    }
    let [web, other] = &pods[..] else {
        panic!("two pods")
    };
    let machine = Machine::boot(a.node(1), "db-1").await.unwrap();
    machine.paste(&line(&lab, 0, &[]).await).await.unwrap();
    let _servers = [DB_PORT, OTHER_PORT].map(|port| machine.serve(port).unwrap());
    let listed = a.machines().await.unwrap();
    let addresses = listed[0]["addresses"].as_array().unwrap();
    let addresses: Vec<IpAddr> = addresses
        .iter()
        .map(|address| address.as_str().unwrap().parse().unwrap())
        .collect();
    assert_eq!(addresses.len(), 2, "{listed:?}");
    // A failure of these two proves nothing, so only loops use them.
    let reaches = async |from: &Pod, address: IpAddr, port: u16| {
        let to = SocketAddr::new(address, port).to_string();
        let probe = ["probe", "--to", &to, "--attempts", "1"];
        from.traffic(&probe).await.unwrap()["ok"] == 1
    };
    let web_at = |v6| SocketAddr::new(web.address(v6).unwrap().parse().unwrap(), 80).to_string();
    let reaches_web = async || {
        let probe = ["probe", "--to", &web_at(false), "--attempts", "1"];
        machine.traffic(&probe).await.unwrap()["ok"] == 1
    };
    let drops = Drops::at(machine.root().join("sys/fs/bpf"));
    let assert_ingress = async |from: &Pod, address: IpAddr, port: u16, is_allowed: bool| {
        let to = SocketAddr::new(address, port).to_string();
        drops.check_pod(from, &to, is_allowed).await.unwrap();
    };
    let assert_egress = async |v6: bool, is_allowed: bool| {
        let (client, to) = (machine.traffic_command(), web_at(v6));
        drops.check(client, &to, is_allowed).await.unwrap();
    };
    until("the machine's servers answer", || async {
        let mut answers = true;
        for port in [DB_PORT, OTHER_PORT] {
            answers &= reaches(other, addresses[0], port).await;
        }
        Ok(answers.then_some(()))
    })
    .await
    .unwrap();
    assert_egress(false, true).await;
    assert_egress(true, true).await;
    let pings = async |address: IpAddr| {
        let mut ping = other.command(Path::new("ping"));
        let ping = ping.args(["-n", "-c", "1", "-w", "2", &address.to_string()]);
        run_unchecked(ping).await.unwrap().status.success()
    };
    assert!(pings(addresses[0]).await && pings(addresses[1]).await);

    a.apply(POLICY).await.unwrap();
    a.wait_converged().await.unwrap();
    for address in &addresses {
        let denied = drops.denied().unwrap();
        assert!(!pings(*address).await, "{address}");
        drops.until_denied(denied + 1).await.unwrap();
        assert_ingress(web, *address, DB_PORT, true).await;
        assert_ingress(web, *address, OTHER_PORT, false).await;
        assert_ingress(other, *address, DB_PORT, false).await;
        assert_egress(address.is_ipv6(), false).await;
    }
    let name = format!("{NAMESPACE}/database");
    a.run_cli(&["delete", "networkpolicy", &name])
        .await
        .unwrap();
    a.wait_converged().await.unwrap();
    assert_ingress(other, addresses[0], OTHER_PORT, true).await;
    assert_egress(false, true).await;

    let begun = Instant::now();
    a.run_cli(&["vm", "revoke", "db-1"]).await.unwrap();
    until("the machine is cut off", || async {
        let is_there = reaches(web, addresses[0], DB_PORT).await || reaches_web().await;
        Ok((!is_there).then_some(()))
    })
    .await
    .unwrap();
    let ms = promise::ms(begun.elapsed());
    promise::check("a revoked VM is cut off", ms, CUT_OFF_MS_MAX).unwrap();
    // A busy machine may have been silent, too. But now the node has applied the revocation.
    a.wait_converged().await.unwrap();
    let seen = ipcache_identity(&a.node(0).bpffs(), addresses[0]).await;
    assert_ne!(seen.unwrap().map(u64::from), listed[0]["identity"].as_u64());
    assert!(!reaches(web, addresses[0], DB_PORT).await && !reaches_web().await);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_encrypts_as_the_nodes_of_its_cluster_do() {
    let mut lab = lab_with(&["a"], 1, "mode = \"all\"\nstrict = true").await;
    let settings = format!("{ENCRYPTED}backend = \"userspace\"\n");
    let set = lab.cluster_mut(0).set_agent_settings(&settings);
    set.await.unwrap();
    let a = lab.cluster(0);
    a.apply(&workload("web", "web")).await.unwrap();
    let web = a.node(0).add_pod(NAMESPACE, "web").await.unwrap();
    let _web_serves = web
        .start("serve", &["serve", "--name", "web", "--tcp", "80"])
        .await
        .unwrap();
    let taps = Capture::everywhere(&lab, PODS_IN_CLEAR).await.unwrap();
    let machine = Machine::boot(a.node(1), "db-1").await.unwrap();
    let join = line(&lab, 0, &[]).await;
    machine.paste("mount -t tmpfs none /dev/net").await.unwrap();
    let said = machine.paste_in_vain(&join).await.unwrap();
    assert!(
        said.contains("has ended") && said.contains("modprobe tun"),
        "{said}"
    );
    let again = machine.paste_in_vain(&join).await.unwrap();
    let errors = |text: &str| text.matches("modprobe tun").count();
    assert_eq!(errors(&again), errors(&said), "{again}");
    machine.paste("umount /dev/net").await.unwrap();
    machine.paste(&join).await.unwrap();
    // The one downloaded file runs the device, under the name by which the agent knows a hung one.
    let names = machine.state().await.unwrap();
    assert!(
        names.lines().any(|name| name == "clustermesh-wir"),
        "{names}"
    );
    let _server = machine.serve(DB_PORT).unwrap();
    let listed = a.machines().await.unwrap();
    for own in listed[0]["addresses"].as_array().unwrap() {
        let own: IpAddr = own.as_str().unwrap().parse().unwrap();
        until_both_reach(&web, 80, &machine, SocketAddr::new(own, DB_PORT))
            .await
            .unwrap();
    }
    nothing_in_clear(taps).await.unwrap();
    assert_eq!(lab.remove().await, Vec::<String>::new());
}
