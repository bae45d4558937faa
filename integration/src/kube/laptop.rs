//! `clustermesh` on a laptop that reaches only the API server, as a reader and as an operator.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;
use tokio::task::JoinSet;

use super::cluster::KubeCluster;
use super::manifests::NAMESPACE;
use super::rows::{CLIENT, PRODUCT_NAMESPACE, ask, clusters, service_address};
use super::{Scene, family};
use crate::demo::Measured;
use crate::lab::host::{command_in, ip_batch, netns_path, run};
use crate::lab::process::Process;
use crate::lab::tap::in_netns;
use crate::scenario::until;

/// The laptop has only its loopback device. A relay to the API server listens there.
const RELAY: &str = "127.0.0.1:6443";
const MISSING: &str = "create serviceaccounts/token clustermesh/clustermesh-operator";

struct Laptop {
    netns: String,
    program: PathBuf,
    kubeconfig: PathBuf,
}

pub async fn laptop(scene: &mut Scene) -> Result<Measured> {
    let [a, b] = clusters(scene)?;
    let program = scene.tools.binaries.join("clustermesh");
    let laptop = Laptop {
        // The lab removes all namespaces with its prefix.
        netns: format!("{}-laptop", scene.lab.prefix()),
        kubeconfig: make_users(a, &program).await?,
        program,
    };
    ip_batch(None, &format!("netns add {}\n", laptop.netns)).await?;
    ip_batch(Some(&laptop.netns), "link set lo up\n").await?;
    let listener = in_netns(&netns_path(&laptop.netns), || {
        Ok(std::net::TcpListener::bind(RELAY)?)
    })?;
    listener.set_nonblocking(true)?;
    let listener = TcpListener::from_std(listener)?;
    let cluster = scene.lab.cluster(0);
    let api = family::with_port(&family::control_plane(cluster), 6443).parse()?;
    let relayed = || relay(&listener, cluster.router_netns(), api);

    // Each end of `select!` cuts all connections of the relay.
    let (seconds, followers) = tokio::select! {
        done = async { anyhow::Ok((commands(&laptop, a, b).await?, follow(&laptop, a).await?)) } => done?,
        Err(error) = relayed() => return Err(error),
    };
    tokio::select! {
        done = go_on(&laptop, a, &followers[0]) => done?,
        Err(error) = relayed() => return Err(error),
    }
    let text = format!(
        "`status` in {seconds:.1} s; the reader's changes refused; `flows -f` and `ui` go on after a cut"
    );
    Ok(Measured::new(seconds, "s for `status`", text))
}

/// Passes connections on to `api` in the namespace `outside`, until it is dropped.
pub(super) async fn relay(listener: &TcpListener, outside: &str, api: SocketAddr) -> Result<()> {
    let mut connections = JoinSet::new();
    loop {
        let (mut near, _) = listener.accept().await?;
        let far = in_netns(&netns_path(outside), move || {
            Ok(std::net::TcpStream::connect(api)?)
        })?;
        far.set_nonblocking(true)?;
        let mut far = TcpStream::from_std(far)?;
        near.set_nodelay(true).and(far.set_nodelay(true))?;
        connections.spawn(async move { copy_bidirectional(&mut near, &mut far).await });
    }
}

/// Returns a kubeconfig with two contexts. The reader has an exec plugin that prints a token, the operator a client certificate.
async fn make_users(cluster: &KubeCluster, program: &Path) -> Result<PathBuf> {
    let (pki, name) = (cluster.folder().join("pki"), cluster.name());
    let mut issue = Command::new(program);
    issue.args([
        "dev-ca",
        "issue",
        "operator",
        "admin",
        "--cluster",
        name,
        "--dir",
    ]);
    run(issue.arg(&pki)).await?;
    for line in [
        format!("create serviceaccount reader --namespace={NAMESPACE}"),
        format!(
            "create clusterrolebinding reader --clusterrole=clustermesh-reader --serviceaccount={NAMESPACE}:reader"
        ),
        format!(
            "create rolebinding operator --clusterrole=clustermesh-operator --user=admin-{name} --namespace={PRODUCT_NAMESPACE}"
        ),
    ] {
        cluster.kubectl(&line).await?;
    }
    let token = cluster
        .kubectl(&format!("create token reader --namespace={NAMESPACE}"))
        .await?;
    let version = "client.authentication.k8s.io/v1";
    let credential =
        json!({"apiVersion": version, "kind": "ExecCredential", "status": {"token": token.trim()}});
    let plugin = json!({"apiVersion": version, "interactiveMode": "Never", "command": "echo", "args": [credential.to_string()]});
    let config = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "reader",
        "clusters": [{"name": name, "cluster": {"server": format!("https://{RELAY}"), "certificate-authority": "pki/ca.crt"}}],
        "users": [
            {"name": "reader", "user": {"exec": plugin}},
            {"name": "operator", "user": {"client-certificate": "pki/admin.crt", "client-key": "pki/admin.key"}},
        ],
        "contexts": (["reader", "operator"].map(|user| json!({"name": user, "context": {"cluster": name, "user": user}}))),
    });
    let path = cluster.folder().join("laptop.kubeconfig");
    std::fs::write(&path, config.to_string())?;
    Ok(path)
}

impl Laptop {
    fn command(&self, line: &str) -> Command {
        let mut command = command_in(&self.netns, None, &self.program);
        command
            .env("KUBECONFIG", &self.kubeconfig)
            .args(line.split(' '));
        command
    }

    async fn json(&self, line: &str) -> Result<Value> {
        let output = run(self.command(line).arg("--output=json")).await?;
        serde_json::from_slice(&output.stdout).with_context(|| format!("the output of `{line}`"))
    }

    /// The page has no cache for a service, so it asks the server each time.
    async fn until_page_answers(&self) -> Result<()> {
        let url = format!("http://127.0.0.1:9968/api/service?name={NAMESPACE}/near");
        until("the page shows a service", || async {
            let mut curl = command_in(&self.netns, None, Path::new("curl"));
            Ok(run(curl.args(["-sS", "--fail", &url])).await.ok().map(drop))
        })
        .await
    }
}

/// Runs the commands that end by themselves. Returns the seconds that `status` takes.
async fn commands(laptop: &Laptop, a: &KubeCluster, b: &KubeCluster) -> Result<f64> {
    // The API server learns of new bindings a moment later.
    let rights = format!(
        "auth can-i get pods/clustermesh-server-0 --as=system:serviceaccount:{NAMESPACE}:reader"
    );
    until("the reader's binding counts", || async {
        Ok(a.kubectl(&rights).await.ok())
    })
    .await?;
    let begun = Instant::now();
    let status = laptop.json("status").await?;
    let seconds = begun.elapsed().as_secs_f64();
    ensure!(
        status["peers"][0]["state"] == "synced",
        "the reader's status: {status}"
    );
    // It fails until the proxies and runtime security have started.
    let _ = laptop.json("status --wait").await;
    until("troubleshoot passes", || async {
        laptop.json("troubleshoot").await.map(Some)
    })
    .await?;
    laptop
        .json(&format!("explain {NAMESPACE}/near 203.0.113.7:443"))
        .await?;
    let check = format!("troubleshoot {NAMESPACE}/near");
    until("an operator makes a pod call a Service", || async {
        laptop
            .json(&format!("{check} --context=operator"))
            .await
            .map(Some)
    })
    .await?;
    ensure!(
        laptop.json(&check).await.is_err(),
        "the reader may run `{check}`"
    );
    let evacuate = format!("evacuate {}", b.name());
    let drill = format!("drill {} --all", b.name());
    for line in [evacuate.as_str(), &drill, "vm token create"] {
        let Err(error) = laptop.json(line).await else {
            bail!("the reader may run `{line}`");
        };
        ensure!(
            format!("{error:#}").contains(MISSING),
            "`{line}` does not name the permission: {error:#}"
        );
    }
    for line in [
        evacuate.as_str(),
        &format!("{evacuate} --undo"),
        "vm token create",
    ] {
        laptop.json(&format!("{line} --context=operator")).await?;
    }
    inspect(laptop, a).await?;
    for forbidden in [
        "get secret clustermesh-ca",
        "exec clustermesh-server-0 -- clustermesh status",
        // That pod has all loopback ports of its node.
        "port-forward pod/clustermesh-server-0 :10248",
    ] {
        let asked = format!(
            "--as=system:serviceaccount:{NAMESPACE}:reader --namespace={PRODUCT_NAMESPACE} {forbidden}"
        );
        let is_refused = a
            .kubectl(&asked)
            .await
            .is_err_and(|error| format!("{error:#}").contains("forbidden"));
        ensure!(is_refused, "the reader may run `kubectl {forbidden}`");
    }
    Ok(seconds)
}

/// The history names users and field managers. Only operators get at configurations and log filters.
async fn inspect(laptop: &Laptop, a: &KubeCluster) -> Result<()> {
    let found = laptop.json("history evacuation --last 1").await?;
    let author = found["entries"][0]["author"].as_str().unwrap_or_default();
    ensure!(
        author.starts_with(&format!("admin-{}", a.name())),
        "{found}"
    );
    let as_operator = format!(
        "create token clustermesh-operator --as=admin-{} --namespace={PRODUCT_NAMESPACE}",
        a.name()
    );
    for user in ["", " --audience=clustermesh.io/enrolment/user/another"] {
        let forged = a
            .kubectl(&format!(
                "{as_operator} --audience=clustermesh.io/enrolment{user}"
            ))
            .await;
        let is_refused =
            forged.is_err_and(|error| format!("{error:#}").contains("must name its user"));
        ensure!(is_refused, "an operator gets a token without its own name");
    }
    let service = format!("service noted --namespace={NAMESPACE}");
    a.kubectl(&format!(
        "create service clusterip noted --tcp=80 --namespace={NAMESPACE}"
    ))
    .await?;
    // Kubernetes notes the time of a write in whole seconds.
    tokio::time::sleep(Duration::from_secs(1)).await;
    for wrong in [
        "service.cilium.io/global=yes",
        "service.cilium.io/affinity=near",
        r#"service.cilium.io/affinity=local clustermesh.io/clusters={"weights":{"a":9}}"#,
        r#"clustermesh.io/clusters={"weights":{"a":0.9}}"#,
    ] {
        let asked = a.kubectl(&format!("annotate {service} {wrong}")).await;
        let is_rejected =
            asked.is_err_and(|error| format!("{error:#}").contains("clustermesh-services"));
        ensure!(is_rejected, "Kubernetes does not reject {wrong}");
    }
    a.kubectl(&format!("annotate {service} service.cilium.io/global=true"))
        .await?;
    until("the history names kubectl", || async {
        let found = laptop
            .json(&format!("history service/{NAMESPACE}/noted"))
            .await?;
        ensure!(
            found.to_string().contains("for kubectl-annotate"),
            "{found}"
        );
        Ok(Some(()))
    })
    .await?;
    a.kubectl(&format!("delete {service}")).await?;

    let nodes = laptop.json("status").await?;
    let node = format!(
        "--node={}",
        nodes["nodes"][0]["name"].as_str().context("a node")?
    );
    for (target, process) in [
        ("--server", "server"),
        (node.as_str(), "agent"),
        ("--controller", "controller"),
    ] {
        let line = format!("log-level unused=debug {target}");
        ensure!(
            laptop.json(&line).await.is_err(),
            "the reader may run `{line}`"
        );
        if process == "controller" {
            a.kubectl(&format!("create rolebinding exec --clusterrole=cluster-admin --user=admin-{} --namespace={PRODUCT_NAMESPACE}", a.name())).await?;
        }
        let line = format!("{line} --context=operator");
        let found = until(&line, || async { laptop.json(&line).await.map(Some) }).await?;
        let first = &found["processes"][0];
        ensure!(
            first["process"] == process
                && first["logFilterSecondsLeft"].is_u64()
                && first["configuration"].is_object(),
            "{found}"
        );
    }
    let file = a.folder().join("sysdump.tar.gz");
    let dump = laptop
        .json(&format!("sysdump {} --context=operator", file.display()))
        .await?;
    for part in ["servers", "controllers", "nodes"] {
        ensure!(
            dump["parts"]
                .to_string()
                .contains(&format!("config-{part}.json")),
            "{dump}"
        );
    }
    Ok(())
}

/// Starts `flows --follow` and `ui` as the reader, and waits until both work.
async fn follow(laptop: &Laptop, cluster: &KubeCluster) -> Result<[Process; 2]> {
    let start = |name: &str, line: &str| {
        let log = cluster.folder().join(format!("laptop-{name}.log"));
        Process::start(name, &mut laptop.command(line), &log)
    };
    let flows = start(
        "flows",
        &format!("flows --follow --from {NAMESPACE}/client"),
    )?;
    let page = start("ui", "ui --no-token")?;
    until_flow_after(cluster, &flows, "").await?;
    laptop.until_page_answers().await?;
    Ok([flows, page])
}

async fn go_on(laptop: &Laptop, cluster: &KubeCluster, flows: &Process) -> Result<()> {
    until_flow_after(cluster, flows, "connected again").await?;
    laptop.until_page_answers().await
}

/// Sends requests until `flows` prints one behind `mark`.
async fn until_flow_after(cluster: &KubeCluster, flows: &Process, mark: &str) -> Result<()> {
    let address = service_address(cluster, "near").await?;
    let printed = until("`flows --follow` prints a new flow", || async {
        ask(cluster, CLIENT, &address, 1).await?;
        let log = std::fs::read_to_string(flows.log())?;
        let is_printed = log
            .split_once(mark)
            .is_some_and(|(_, after)| after.contains("forwarded"));
        Ok(is_printed.then_some(()))
    });
    printed.await.with_context(|| flows.log_tail())
}
