//! Machines that join and leave when something is wrong, and machines that get the agent from its Debian package.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clustermesh_integration::lab::clock::WallClock;
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{run, sh};
use clustermesh_integration::lab::machine::{Machine, START};
use clustermesh_integration::lab::{Lab, LabConfig, binaries_folder};
use clustermesh_integration::scenario::{NAMESPACE, until, until_both_reach, workload};
use clustermesh_integration::traffic::dial::Outcomes;
use nix::sys::signal::Signal;
use serde_json::Value;
use tokio::process::Command;

const DB_PORT: u16 = 5432;
const YEAR_SECONDS: i64 = 365 * 24 * 3_600;
const AGENT: &str = "/usr/local/bin/clustermesh-vm";
/// Path of the same program in the lab's folder.
const BUILT: &str = "/lab/clustermesh-vm";

/// Leaves what a reboot leaves: files, but no process, runtime folder, device or kernel program.
const REBOOT: &str = "set -e; pid=$(cat /run/clustermesh-vm.pid); kill -KILL $pid; \
                      for _ in $(seq 200); do [ -e /proc/$pid ] || break; sleep 0.05; done; \
                      /lab/clustermesh-node --config /etc/clustermesh/vm.toml uninstall; \
                      rm -r /run/clustermesh /run/clustermesh-vm.pid";

/// One cluster with bare machines beside a node.
pub async fn lab(machines: usize) -> Lab {
    let config = LabConfig {
        agents_per_cluster: 1,
        ..LabConfig::one_cluster(1 + machines).unwrap()
    };
    let mut lab = Lab::running(config).await.unwrap();
    lab.cluster_mut(0).open_enrolment().await.unwrap();
    lab
}

/// Creates a token. Returns the line that an operator pastes.
pub async fn line(cluster: &Cluster, more: &[&str]) -> String {
    let mut arguments = vec![
        "vm", "token", "create", "-n", NAMESPACE, "--labels", "app=db",
    ];
    arguments.extend(more);
    let line = cluster.run_cli(&arguments).await.unwrap();
    line.trim().to_owned()
}

/// The part of the line that joins, for a machine that already has the program.
fn join_only(line: &str) -> String {
    let (_, asks) = line.split_once(" join ").unwrap();
    format!("join {}", asks.trim_end_matches(')'))
}

/// State of the machine in the operator's list.
async fn listed(cluster: &Cluster, name: &str) -> Option<String> {
    let machines = cluster.machines().await.unwrap();
    let found = machines.iter().find(|machine| machine["name"] == name)?;
    found["state"].as_str().map(str::to_owned)
}

/// Failed checks of `doctor`, each with its remedy.
async fn faults(machine: &Machine, program: &str) -> Vec<(String, String)> {
    let line = format!("{program} doctor -o json || true");
    let checks: Vec<Value> = serde_json::from_str(&machine.paste(&line).await.unwrap()).unwrap();
    assert!(checks.len() > 5, "{checks:?}");
    let wrong = checks.iter().filter(|check| check["ok"] == false);
    let text = |check: &Value, field: &str| check[field].as_str().unwrap_or_default().to_owned();
    let named = wrong.map(|check| (text(check, "check"), text(check, "remedy")));
    named.collect()
}

/// Machines that ask to join, and the line by which one asks.
async fn pending(cluster: &Cluster) -> Value {
    let text = cluster.run_cli(&["vm", "pending", "-o", "json"]).await;
    serde_json::from_str(&text.unwrap()).unwrap()
}

/// Makes an issuer's keys and a signed token of a CI system, as files in the current folder.
const SIGN: &str = r#"
set -eu
b() { openssl base64 -A | tr '+/' '-_' | tr -d '='; }
openssl genpkey -algorithm ed25519 -out ci.key
x=$(openssl pkey -in ci.key -pubout -outform DER | tail -c 32 | b)
printf '{"keys":[{"kty":"OKP","crv":"Ed25519","kid":"k","x":"%s"}]}' "$x" > ci.json
claims='{"iss":"https://ci.example.net","aud":"a","repository":"shop/web","exp":'$(($(date +%s) + 600))'}'
printf '%s.%s' "$(printf '{"alg":"EdDSA","kid":"k"}' | b)" "$(printf '%s' "$claims" | b)" > ci.signed
printf '%s.%s' "$(cat ci.signed)" "$(openssl pkeyutl -sign -inkey ci.key -rawin -in ci.signed | b)" > ci.jwt
"#;

#[tokio::test(flavor = "multi_thread")]
async fn machines_without_a_token_join_by_approval_and_by_a_signed_token() {
    let mut lab = lab(2).await;
    let a = lab.cluster_mut(0);
    let folder = a.authority().unwrap();
    let signed = format!("cd '{}' && {SIGN}", folder.display());
    sh("sh", &["-c", &signed]).await.unwrap();
    let issuer = format!(
        "[[issuers]]\nname = \"ci\"\nissuer = \"https://ci.example.net\"\naudience = \"a\"\njwks_file = \"{}/ci.json\"\n\
         claims = {{ repository = \"shop/web\" }}\nlabels = {{ app = \"runner\" }}\n",
        folder.display()
    );
    a.edit_server_config(|config| config + &issuer).unwrap();
    a.stop_server(Signal::SIGTERM).await.unwrap();
    a.restart_server().await.unwrap();
    let a = lab.cluster(0);
    let machine = Machine::boot(a.node(1), "db-1").await.unwrap();
    let line = pending(a).await["command"].as_str().unwrap().to_owned();
    let approves = async {
        let asks = until("the machine asks", || async {
            let known = pending(a).await;
            Ok(known["requests"][0]["keySHA256"]
                .as_str()
                .map(str::to_owned))
        });
        let key = asks.await.unwrap();
        let approve = [
            "vm",
            "approve",
            "db-1",
            "-n",
            NAMESPACE,
            "--labels",
            "app=db",
            "--machine-key",
            &key,
        ];
        a.run_cli(&approve).await.unwrap();
        key
    };
    let (said, key) = tokio::join!(machine.paste(&line), approves);
    let said = said.unwrap();
    assert!(said.contains(&key[..16]), "{said}");
    assert!(said.contains("db-1 is a member"), "{said}");
    assert_eq!(listed(a, "db-1").await.as_deref(), Some("connected"));
    assert_eq!(pending(a).await["requests"], serde_json::json!([]));

    let runner = Machine::boot(a.node(2), "runner").await.unwrap();
    std::fs::copy(folder.join("ci.jwt"), runner.root().join("tmp/jwt")).unwrap();
    let line = line.replace("--request", "--jwt /tmp/jwt --name ci-1");
    let said = runner.paste(&line).await.unwrap();
    assert!(said.contains("ci-1 is a member"), "{said}");
    let again = runner
        .paste_in_vain(&line.replace("ci-1", "ci-2 --config /tmp/other.toml"))
        .await;
    let said = again.unwrap();
    assert!(said.contains("another machine"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_join_that_fails_says_why_and_the_same_line_works_later() {
    let lab = lab(1).await;
    let a = lab.cluster(0);
    let machine = Machine::boot(a.node(1), "db-1").await.unwrap();
    let resolvers = "# Generated by NetworkManager\nnameserver 192.0.2.53\n";
    std::fs::write(machine.root().join("etc/resolv.conf"), resolvers).unwrap();
    let before = machine.state().await.unwrap();
    assert_eq!(faults(&machine, BUILT).await, []);
    let line = line(a, &[]).await;

    // The name of a node that already exists.
    let taken = line.replace(" join ", &format!(" join --name {} ", a.node(0).name()));
    let said = machine.paste_in_vain(&taken).await.unwrap();
    assert!(said.contains("exists already"), "{said}");

    // Clocks that are wrong by a year.
    let clock = WallClock::new(&machine.root().join("tmp"), "wrong")
        .await
        .unwrap();
    for years in [-1, 1] {
        clock.set_ahead_seconds(years * YEAR_SECONDS).unwrap();
        let wrong = "LD_PRELOAD=/tmp/wrong-clock.so CLOCK_STEP_FILE=/tmp/wrong-clock.step ./clustermesh-vm join ";
        let said = machine
            .paste_in_vain(&line.replace("./clustermesh-vm join ", wrong))
            .await
            .unwrap();
        assert!(said.contains("clock says"), "{years}: {said}");
    }

    // No space for its files.
    let small = "mkdir -p /var/lib/clustermesh && mount -t tmpfs -o size=4k full /var/lib/clustermesh && \
                 cat /dev/zero > /var/lib/clustermesh/full";
    let _ = machine.paste_in_vain(small).await.unwrap();
    let said = machine.paste_in_vain(&line).await.unwrap();
    assert!(said.contains("free space"), "{said}");
    machine
        .paste("umount /var/lib/clustermesh && rm -r /run/mount")
        .await
        .unwrap();

    let said = machine.paste(&line).await.unwrap();
    assert!(said.contains("Another program manages"), "{said}");
    let only_names = until("nothing but names is wrong", || async {
        let found = faults(&machine, AGENT).await;
        let is_it = found.len() == 1 && found[0].0 == "names";
        Ok(is_it.then(|| found[0].1.clone()))
    });
    let remedy = only_names.await.unwrap();
    assert!(remedy.contains("nameserver "), "{remedy}");
    let status = machine.paste("clustermesh-vm status").await.unwrap();
    assert!(status.contains("valid until"), "{status}");
    machine.paste("clustermesh-vm leave").await.unwrap();
    let changes = machine.changes_since(&before).await.unwrap();
    assert!(changes.is_empty(), "{changes:#?}");
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

/// Status of the machine's agent.
async fn agent_status(machine: &Machine) -> anyhow::Result<Value> {
    let text = machine.paste("clustermesh-vm status -o json").await?;
    Ok(serde_json::from_str(&text)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_disk_is_full_stays_one_and_gets_its_next_certificate() {
    let mut lab = lab(1).await;
    let a = lab.cluster_mut(0);
    let life = "certificate_life_seconds = 30\n";
    a.edit_server_config(|config| config + life).unwrap();
    a.stop_server(Signal::SIGTERM).await.unwrap();
    a.restart_server().await.unwrap();
    let machine = Machine::boot(a.node(1), "db-1").await.unwrap();
    let small = "set -e; mkdir -p /var/lib/clustermesh; for folder in /var/log /var/lib/clustermesh; do \
                 mount -t tmpfs -o size=1m small $folder; done";
    machine.paste(small).await.unwrap();
    machine.paste(&line(a, &[]).await).await.unwrap();
    // The log's last block is full, too.
    let fill = "for file in /var/log/clustermesh-vm.log /var/lib/clustermesh/full; do head -c 2M /dev/zero >> $file; done";
    let said = machine.paste_in_vain(fill).await.unwrap();
    assert!(said.contains("No space left"), "{said}");

    let before = agent_status(&machine).await.unwrap();
    a.stop_server(Signal::SIGTERM).await.unwrap();
    until("the agent has lost the server, and logs that", || async {
        let status = agent_status(&machine).await?;
        Ok((status["server_connected"] == false).then_some(()))
    })
    .await
    .unwrap();
    a.restart_server().await.unwrap();
    let ends = |status: &Value| status["certificate_expires_unix_ms"].as_i64();
    until("it is connected and has another certificate", || async {
        let status = agent_status(&machine).await?;
        let has_another = ends(&status) > ends(&before);
        Ok((status["server_connected"] == true && has_another).then_some(()))
    })
    .await
    .unwrap();
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn who_is_killed_while_joining_or_leaving_can_still_leave() {
    let lab = lab(1).await;
    let a = lab.cluster(0);
    let machine = Machine::boot(a.node(1), "db-1").await.unwrap();
    let before = machine.state().await.unwrap();
    let line = line(a, &["--uses", "100"]).await;
    let join = join_only(&line);
    let install = format!("cp {BUILT} {AGENT}");
    let killed_after = |seconds: &str, command: &str| {
        // `timeout` kills itself with the same signal.
        format!("timeout -s KILL {seconds} clustermesh-vm {command} || true")
    };
    for seconds in ["0.02", "0.05", "0.1", "0.2", "0.4", "0.8"] {
        machine.paste(&install).await.unwrap();
        let _ = machine.paste(&killed_after(seconds, &join)).await;
        machine.paste("clustermesh-vm leave").await.unwrap();
        let changes = machine.changes_since(&before).await.unwrap();
        assert!(changes.is_empty(), "joined for {seconds} s: {changes:#?}");
        // A machine that did not know yet that it was admitted could not tell the server that it leaves.
        if listed(a, "db-1")
            .await
            .is_some_and(|state| state != "revoked")
        {
            a.run_cli(&["vm", "revoke", "db-1"]).await.unwrap();
        }
    }
    for seconds in ["0.02", "0.05", "0.1", "0.2", "0.4"] {
        machine.paste(&install).await.unwrap();
        machine
            .paste(&format!("clustermesh-vm {join}"))
            .await
            .unwrap();
        let _ = machine.paste(&killed_after(seconds, "leave")).await;
        // The program itself is removed last.
        let again = format!("[ ! -e {AGENT} ] || clustermesh-vm leave");
        machine.paste(&again).await.unwrap();
        let changes = machine.changes_since(&before).await.unwrap();
        assert!(changes.is_empty(), "left for {seconds} s: {changes:#?}");
        assert_eq!(listed(a, "db-1").await.as_deref(), Some("revoked"));
    }
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_is_refused_and_told_why_and_dead_machines_are_forgotten() {
    let lab = lab(2).await;
    let a = lab.cluster(0);
    let original = Machine::boot(a.node(1), "db-1").await.unwrap();
    let short = line(a, &["--forget-after", "20s"]).await;
    original.paste(&short).await.unwrap();
    let copy = Machine::boot(a.node(2), "db-1").await.unwrap();
    for folder in ["etc/clustermesh", "var/lib/clustermesh", "usr/local/bin"] {
        let from = original.root().join(folder);
        let to = copy.root().join(folder);
        std::fs::create_dir_all(&to).unwrap();
        let (from, to) = (format!("{}/.", from.display()), to.display().to_string());
        // The agent replaces files meanwhile.
        until("the folder is copied", || async {
            sh("cp", &["-a", &from, &to]).await.map(Some)
        })
        .await
        .unwrap();
    }

    copy.paste(START).await.unwrap();
    let refused = until("the copy knows why it is refused", || async {
        let found = faults(&copy, AGENT).await;
        let server = found.into_iter().find(|(check, _)| check == "server");
        Ok(server.filter(|(_, remedy)| remedy.contains("copy of another")))
    });
    refused.await.unwrap();
    let status = copy.paste("clustermesh-vm status").await.unwrap();
    assert!(status.contains("is open"), "{status}");
    assert_eq!(listed(a, "db-1").await.as_deref(), Some("connected"));

    // The copy can leave without the original, and join under a name of its own.
    let said = copy.paste("clustermesh-vm leave 2>&1").await.unwrap();
    assert!(said.contains("stays a member"), "{said}");
    assert_eq!(listed(a, "db-1").await.as_deref(), Some("connected"));
    let own = line(a, &[]).await.replace(" join ", " join --name db-2 ");
    copy.paste(&own).await.unwrap();
    assert_eq!(listed(a, "db-1").await.as_deref(), Some("connected"));

    // Both die. Only one was to be forgotten automatically.
    original.kill().await.unwrap();
    copy.kill().await.unwrap();
    until("the dead machine is forgotten", || async {
        let state = listed(a, "db-1").await;
        Ok((state.as_deref() == Some("revoked")).then_some(()))
    })
    .await
    .unwrap();
    until("the other one stays", || async {
        let state = listed(a, "db-2").await;
        Ok((state.as_deref() == Some("stale")).then_some(()))
    })
    .await
    .unwrap();
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

/// Ends the agent as a power cut does, and leaves the id of a new one that got no session after the reboot.
async fn reboots_in_vain(cluster: &Cluster, machine: &Machine) {
    let cut = "kill -KILL $(cat /run/clustermesh-vm.pid) && printf later > /run/clustermesh/agent.instance";
    machine.paste(cut).await.unwrap();
    until("the server misses the machine", || async {
        let state = listed(cluster, "db-1").await;
        Ok((state.as_deref() == Some("stale")).then_some(()))
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_that_cannot_come_back_joins_or_leaves_without_its_operator() {
    let lab = lab(1).await;
    let a = lab.cluster(0);
    let machine = Machine::boot(a.node(1), "db-1").await.unwrap();
    machine.paste(&line(a, &[]).await).await.unwrap();
    reboots_in_vain(a, &machine).await;
    // It has its key, so the name is still its own.
    machine.paste(&line(a, &[]).await).await.unwrap();
    assert_eq!(listed(a, "db-1").await.as_deref(), Some("connected"));
    reboots_in_vain(a, &machine).await;
    let said = machine.paste("clustermesh-vm leave 2>&1").await.unwrap();
    assert!(!said.contains("another machine"), "{said}");
    assert_eq!(listed(a, "db-1").await.as_deref(), Some("revoked"));
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_that_has_rebooted_is_a_member_again_without_a_token() {
    let lab = lab(1).await;
    let a = lab.cluster(0);
    a.apply(&workload("web", "web")).await.unwrap();
    let web = a.node(0).add_pod(NAMESPACE, "web").await.unwrap();
    let serve = ["serve", "--name", "web", "--tcp", "80"];
    let _web_serves = web.start("serve", &serve).await.unwrap();
    let machine = Machine::boot(a.node(1), "db-1").await.unwrap();
    machine.paste(&line(a, &[]).await).await.unwrap();
    let _db_serves = machine.serve(DB_PORT).unwrap();
    let before = a.machines().await.unwrap()[0].clone();
    let own = before["addresses"][0].as_str().unwrap();
    let to_machine = SocketAddr::new(own.parse().unwrap(), DB_PORT);
    until_both_reach(&web, 80, &machine, to_machine)
        .await
        .unwrap();

    machine.paste(REBOOT).await.unwrap();
    let devices = machine.paste("ls /sys/class/net").await.unwrap();
    assert!(!devices.contains("cm_host"), "{devices}");
    machine.paste(START).await.unwrap();
    until_both_reach(&web, 80, &machine, to_machine)
        .await
        .unwrap();
    until("nothing is wrong", || async {
        let found = faults(&machine, AGENT).await;
        Ok(found.is_empty().then_some(()))
    })
    .await
    .unwrap();
    let after = a.machines().await.unwrap()[0].clone();
    for field in ["name", "state", "identity", "addresses"] {
        assert_eq!(after[field], before[field], "{field}");
    }
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

/// Packs today's programs.
pub async fn package(folder: &Path) -> PathBuf {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/deb.sh");
    let packed = run(Command::new(script)
        .arg(binaries_folder().unwrap())
        .arg(folder)
        .arg("none"))
    .await
    .unwrap();
    String::from_utf8(packed.stdout).unwrap().trim().into()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_packaged_agent_works_in_its_sandbox_is_upgraded_in_place_and_removed_whole() {
    let encryption = "mode = \"all\"";
    let config = LabConfig {
        agents_per_cluster: 1,
        encryption,
        ..LabConfig::one_cluster(2).unwrap()
    };
    let mut lab = Lab::running(config).await.unwrap();
    let a = lab.cluster_mut(0);
    a.open_enrolment().await.unwrap();
    let settings = format!("[encryption]\n{encryption}\n");
    a.set_agent_settings(&settings).await.unwrap();
    let a = lab.cluster(0);
    a.apply(&workload("web", "web")).await.unwrap();
    let web = a.node(0).add_pod(NAMESPACE, "web").await.unwrap();
    let serve = ["serve", "--name", "web", "--tcp", "80"];
    let _web_serves = web.start("serve", &serve).await.unwrap();

    let service = format!(
        "apiVersion: clustermesh.io/v1\nkind: Service\nmetadata: {{namespace: {NAMESPACE}, name: web, annotations: \
         {{service.cilium.io/global: \"true\"}}}}\nspec: {{selector: {{app: web}}, ports: [{{port: 80}}]}}\n"
    );
    a.apply(&service).await.unwrap();

    let machine = Machine::boot_systemd(a.node(1), "db-1").await.unwrap();
    super::systemd::install_resolved(&machine).await.unwrap();
    let folder = tempfile::tempdir().unwrap();
    let package = package(folder.path()).await;
    std::fs::copy(package, machine.root().join("tmp/agent.deb")).unwrap();
    let before = machine.state().await.unwrap();
    let install = "dpkg -i /tmp/agent.deb";
    machine.paste(install).await.unwrap();

    let join = format!("clustermesh-vm {}", join_only(&line(a, &[]).await));
    machine.paste(&join).await.unwrap();
    let unit = "systemctl show -P FragmentPath clustermesh-vm";
    let unit = machine.paste(unit).await.unwrap();
    assert!(
        unit.starts_with("/usr/lib") || unit.starts_with("/lib"),
        "{unit}"
    );

    let _db_serves = machine.serve(DB_PORT).unwrap();
    let listed = a.machines().await.unwrap();
    let own = listed[0]["addresses"][0].as_str().unwrap();
    let to_machine = SocketAddr::new(own.parse().unwrap(), DB_PORT);
    until_both_reach(&web, 80, &machine, to_machine)
        .await
        .unwrap();

    // systemd-resolved asks the agent, even after it has lost its settings as at a reboot.
    for forget in [
        "true",
        "rm /run/systemd/resolve/netif/*; systemctl restart systemd-resolved",
    ] {
        machine.paste(forget).await.unwrap();
        let look = format!("getent hosts web.{NAMESPACE}.svc.clusterset.local");
        until("the service's name is known", || async {
            Ok(machine.paste(&look).await.ok())
        })
        .await
        .unwrap();
    }
    until("nothing is wrong", || async {
        let found = faults(&machine, "/usr/bin/clustermesh-vm").await;
        Ok(found.is_empty().then_some(()))
    })
    .await
    .unwrap();

    // The cluster's own domain resolves too, and another device keeps its names there.
    let vip = a.service_address(NAMESPACE, "web", false).await.unwrap();
    let vpn = "ip link add vpn0 up type veth peer name vpn1; ip link set vpn1 up; ip address add 192.0.2.53/24 dev vpn0";
    machine.paste(vpn).await.unwrap();
    let of_vpn = super::names::own_server(&lab, &machine, "192.0.2.53", "names.log").unwrap();
    let domain = "resolvectl dns vpn0 192.0.2.53 && resolvectl domain vpn0 '~cluster.local'";
    machine.paste(domain).await.unwrap();
    for (name, address) in [
        ("web.shop.svc.cluster.local", vip.as_str()),
        ("printer.cluster.local", "192.0.2.1"),
        ("old.other.svc.cluster.local", "192.0.2.2"),
    ] {
        let resolved = super::names::until_resolves(&machine, name, address);
        resolved.await.unwrap();
    }
    // A query that looped between the two resolvers would time out.
    let unknown = machine.paste_in_vain("resolvectl query none.shop.svc.cluster.local");
    let said = unknown.await.unwrap();
    assert!(said.contains("not found"), "{said}");
    drop(of_vpn);
    machine.paste("ip link del vpn0").await.unwrap();

    // With this link, programs ask the upstream servers past systemd-resolved.
    let bypass =
        "mv /etc/resolv.conf /tmp/stub && ln -s /run/systemd/resolve/resolv.conf /etc/resolv.conf";
    machine.paste(bypass).await.unwrap();
    let found = faults(&machine, "/usr/bin/clustermesh-vm").await;
    let is_named = |(_, remedy): &(String, String)| remedy.contains("stub-resolv.conf");
    assert!(found.iter().any(is_named), "{found:?}");
    let restore = "mv /tmp/stub /etc/resolv.conf";
    machine.paste(restore).await.unwrap();

    // Installing the same package again is an upgrade. The agent is replaced, and no connection fails.
    let agent = "systemctl show -P MainPID clustermesh-vm";
    let first = machine.paste(agent).await.unwrap();
    let proxy = "systemctl enable --now clustermesh-proxy";
    machine.paste(proxy).await.unwrap();
    let dial = web
        .start("dial", &["dial", "--to", &to_machine.to_string()])
        .await
        .unwrap();
    machine.paste(install).await.unwrap();
    assert_ne!(machine.paste(agent).await.unwrap(), first);
    let seen: Outcomes = serde_json::from_value(dial.finish().await.unwrap()).unwrap();
    assert!(seen.answered_by("db-1") > 0, "{seen:?}");
    assert_eq!(seen.failed().count(), 0, "{seen:?}");
    let complaints = "journalctl -u clustermesh-vm | grep -i 'not permitted\\|read-only' || true";
    assert_eq!(machine.paste(complaints).await.unwrap(), "");

    machine.paste("dpkg -r clustermesh-vm").await.unwrap();
    assert_eq!(a.machines().await.unwrap()[0]["state"], "revoked");
    let mut changes = machine.changes_since(&before).await.unwrap();
    // Traces of dpkg, systemd-resolved and this test's server.
    let of_others = [
        "/layers/var/lib/dpkg",
        "/var/tmp/systemd-private-",
        "clustermesh-lab",
    ];
    changes.retain(|change| {
        !of_others
            .iter()
            .any(|start| change[2..].starts_with(*start))
    });
    assert!(changes.is_empty(), "{changes:#?}");
    assert_eq!(lab.remove().await, Vec::<String>::new());
}
