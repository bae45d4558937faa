//! A machine that may not load kernel programs, as in most containers. It joins in reduced mode and says what it lacks.

use std::net::SocketAddr;

use clustermesh_integration::lab::capture::{Capture, PODS_IN_CLEAR};
use clustermesh_integration::lab::machine::Machine;
use clustermesh_integration::lab::nat::{Nat, Ports};
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::encrypted::nothing_in_clear;
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use nix::sys::signal::Signal;
use serde_json::Value;

const DB_PORT: u16 = 5432;
const WEB_PORT: u16 = 80;

/// Lets all pods reach the machine. It would change nothing if it were enforced.
fn policy() -> String {
    format!(
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: db, namespace: {NAMESPACE}}}\n\
         spec: {{podSelector: {{matchLabels: {{app: db}}}}, ingress: [{{}}]}}\n"
    )
}

/// Joins a machine without CAP_SYS_ADMIN, lets it be a client and a backend, and lets it leave.
async fn joins_serves_and_leaves(encryption: &'static str) {
    let config = LabConfig {
        agents_per_cluster: 1,
        encryption,
        ..LabConfig::one_cluster(2).unwrap()
    };
    let mut lab = Lab::running(config).await.unwrap();
    lab.cluster_mut(0).open_enrolment().await.unwrap();
    let is_encrypted = !encryption.is_empty();
    let settings = format!("[encryption]\n{encryption}\n");
    if is_encrypted {
        // The mode cannot drop clear text, so this is refused below.
        let strict = format!("{settings}strict = true\n");
        let a = lab.cluster_mut(0);
        a.set_agent_settings(&strict).await.unwrap();
    }
    let a = lab.cluster(0);
    let service = format!(
        "{}apiVersion: clustermesh.io/v1\nkind: Service\nmetadata: {{namespace: {NAMESPACE}, name: web, annotations: \
         {{service.cilium.io/global: \"true\"}}}}\nspec: {{selector: {{app: web}}, ports: [{{port: {WEB_PORT}}}]}}\n",
        workload("web-0", "web")
    );
    a.apply(&service).await.unwrap();
    let web = a.node(0).add_pod(NAMESPACE, "web-0").await.unwrap();
    let port = WEB_PORT.to_string();
    let serve = ["serve", "--name", "web-0", "--tcp", &port];
    let _web_serves = web.start("serve", &serve).await.unwrap();

    let _nat = if is_encrypted {
        Some(Nat::before(&lab, a.node(1), Ports::Kept).await.unwrap())
    } else {
        None
    };
    let machine = Machine::boot(a.node(1), "db-1").await.unwrap();
    machine
        .paste("printf 'options timeout:2\\n' > /etc/resolv.conf && ln -s ../run /var/run")
        .await
        .unwrap();
    let before = machine.state().await.unwrap();
    let create = [
        "vm", "token", "create", "-n", NAMESPACE, "--labels", "app=db",
    ];
    let line = a.run_cli(&create).await.unwrap();
    let taps = if is_encrypted {
        Capture::everywhere(&lab, PODS_IN_CLEAR).await.unwrap()
    } else {
        Vec::new()
    };
    let restricted = "setpriv --bounding-set -sys_admin";
    let line = format!("{restricted} sh -c \"{}\"", line.trim());
    if is_encrypted {
        let said = machine.paste_in_vain(&line).await.unwrap();
        assert!(said.contains("encryption.strict"), "{said}");
        let a = lab.cluster_mut(0);
        std::fs::write(a.authority().unwrap().join("machines.toml"), settings).unwrap();
        a.stop_server(Signal::SIGTERM).await.unwrap();
        a.restart_server().await.unwrap();
    }
    let a = lab.cluster(0);
    let said = machine.paste(&line).await.unwrap();
    for part in ["reduced mode", "CAP_SYS_ADMIN", "network policies"] {
        assert!(said.contains(part), "{part} is not in: {said}");
    }
    let listed = a.machines().await.unwrap();
    assert_eq!(listed[0]["reduced"], true, "{listed:?}");
    let status = machine.paste("clustermesh-vm status").await.unwrap();
    assert!(status.contains("Missing:"), "{status}");

    // Names lead to backends, because nothing translates virtual addresses.
    let to_name = format!("web.{NAMESPACE}.svc.clusterset.local:{WEB_PORT}");
    until("the machine reaches a service by name", || async {
        let probe = ["probe", "--to", &to_name, "--attempts", "5"];
        let report = machine.traffic(&probe).await?;
        Ok((report["by_name"]["web-0"] == 5).then_some(()))
    })
    .await
    .unwrap();

    // To others it is a backend like any other, over both families.
    let _db_serves = machine.serve(DB_PORT).unwrap();
    for own in listed[0]["addresses"].as_array().unwrap() {
        let own = own.as_str().unwrap().parse().unwrap();
        let to = SocketAddr::new(own, DB_PORT).to_string();
        until("a pod reaches the machine", || async {
            let probe = ["probe", "--to", &to, "--attempts", "3"];
            Ok((web.traffic(&probe).await?["ok"] == 3).then_some(()))
        })
        .await
        .unwrap();
    }
    let port = DB_PORT.to_string();
    let expose = ["vm", "expose", "db", "-n", NAMESPACE, "--port", &port];
    a.run_cli(&expose).await.unwrap();
    let address = a.service_address(NAMESPACE, "db", false).await.unwrap();
    let to = format!("{address}:{port}");
    until("the machine backs a service", || async {
        let probe = ["probe", "--to", &to, "--attempts", "3"];
        Ok((web.traffic(&probe).await?["by_name"]["db-1"] == 3).then_some(()))
    })
    .await
    .unwrap();
    nothing_in_clear(taps).await.unwrap();

    // Nobody could enforce a policy there, so the machine exchanges nothing while one selects it, and says why.
    let own = listed[0]["addresses"][0].as_str().unwrap().parse().unwrap();
    let to_machine = SocketAddr::new(own, DB_PORT).to_string();
    let reaches = async |wanted: u64| {
        // The machine may close between a handshake and its answer. Without a timeout that attempt outlasts the whole wait.
        let limits = ["--attempts", "3", "--timeout-ms", "1000"];
        let probe = [&["probe", "--to", &to_machine][..], &limits].concat();
        until("the pod reaches the machine, or not", || async {
            Ok((web.traffic(&probe).await?["ok"] == wanted).then_some(()))
        })
        .await
        .unwrap();
    };
    a.apply(&policy()).await.unwrap();
    reaches(0).await;
    let status = machine.paste("clustermesh-vm status").await.unwrap();
    assert!(status.contains("select this machine"), "{status}");
    let probe = ["probe", "--to", &to_name, "--attempts", "3"];
    let report = machine.traffic(&probe).await.unwrap();
    assert_eq!(report["ok"], 0, "{report}");
    let delete = ["delete", "networkpolicy", &format!("{NAMESPACE}/db")];
    a.run_cli(&delete).await.unwrap();
    reaches(3).await;

    // Nothing is wrong with it, also in the eyes of its own process.
    until("no check finds a fault", || async {
        let line = format!("{restricted} clustermesh-vm doctor -o json || true");
        let checks: Vec<Value> = serde_json::from_str(&machine.paste(&line).await?)?;
        let is_told = checks.iter().any(|check| check["check"] == "mode");
        Ok((is_told && checks.iter().all(|check| check["ok"] == true)).then_some(()))
    })
    .await
    .unwrap();
    let leave = format!("{restricted} clustermesh-vm leave");
    machine.paste(&leave).await.unwrap();
    let changes = machine.changes_since(&before).await.unwrap();
    let changes: Vec<_> = changes
        .iter()
        .filter(|change| !change.contains("clustermesh-lab"))
        .collect();
    assert!(changes.is_empty(), "{changes:#?}");
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_without_kernel_programs_is_a_client_and_a_backend() {
    joins_serves_and_leaves("").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn behind_a_nat_a_machine_without_kernel_programs_encrypts_as_the_nodes_do() {
    joins_serves_and_leaves("mode = \"all\"").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_machines_without_kernel_programs_reach_each_other() {
    let config = LabConfig {
        agents_per_cluster: 1,
        ..LabConfig::one_cluster(3).unwrap()
    };
    let mut lab = Lab::running(config).await.unwrap();
    lab.cluster_mut(0).open_enrolment().await.unwrap();
    let a = lab.cluster(0);
    let (mut machines, mut servers) = (Vec::new(), Vec::new());
    for (place, name) in [(1, "db-1"), (2, "db-2")] {
        let machine = Machine::boot(a.node(place), name).await.unwrap();
        let create = [
            "vm", "token", "create", "-n", NAMESPACE, "--labels", "app=db",
        ];
        let line = a.run_cli(&create).await.unwrap();
        let line = format!(
            "setpriv --bounding-set -sys_admin sh -c \"{}\"",
            line.trim()
        );
        let said = machine.paste(&line).await.unwrap();
        assert!(said.contains("reduced mode"), "{said}");
        servers.push(machine.serve(DB_PORT).unwrap());
        machines.push(machine);
    }
    let listed = a.machines().await.unwrap();
    for (from, to) in [(0, 1), (1, 0)] {
        for address in listed[to]["addresses"].as_array().unwrap() {
            let address = address.as_str().unwrap().parse().unwrap();
            let to = SocketAddr::new(address, DB_PORT).to_string();
            until("one machine reaches the other", || async {
                let probe = ["probe", "--to", &to, "--attempts", "3"];
                let report = machines[from].traffic(&probe).await?;
                Ok((report["ok"] == 3).then_some(()))
            })
            .await
            .unwrap();
        }
    }
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}
