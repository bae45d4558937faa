//! The CNI project's own tool calls our plugin, with Debian's `portmap` after it, as a container runtime does.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clustermesh_integration::judges::programs::cnitool;
use clustermesh_integration::lab::host::{netns_path, run, run_unchecked};
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::scenario::{NAMESPACE, one_cluster, until, workload};
use serde_json::{Value, json};

/// Folder of Debian's CNI plugins.
const PLUGINS: &str = "/usr/lib/cni";
const POD: &str = "web";

/// The tool with its configuration, on one node.
struct Tool<'a> {
    program: PathBuf,
    /// Folder of its configuration.
    folder: PathBuf,
    node: &'a Node,
    pod: &'a Pod,
}

impl<'a> Tool<'a> {
    fn set_up(node: &'a Node, pod: &'a Pod) -> Self {
        let folder = node.folder().join("cnitool");
        std::fs::create_dir_all(folder.join("lib")).unwrap();
        Self {
            program: cnitool().unwrap(),
            folder,
            node,
            pod,
        }
    }

    /// Calls our plugin, then `portmap`.
    async fn call(&self, verb: &str) -> Result<Value> {
        let portmap = json!({"type": "portmap", "capabilities": {"portMappings": true}});
        self.call_with(verb, &[portmap]).await
    }

    /// Checks what our plugin has made. `portmap` 1.1 fails to check any pod with addresses of both families: it looks for
    /// the IPv4 rules among those of IPv6.
    async fn check(&self) -> Result<Value> {
        self.call_with("check", &[]).await
    }

    /// Calls our plugin and others after it. Returns the result, if the call has one.
    async fn call_with(&self, verb: &str, others: &[Value]) -> Result<Value> {
        let (socket, queue) = (self.node.socket(), self.pod.queue_dir());
        let mut plugins =
            vec![json!({"type": "clustermesh-cni", "socket": socket, "queueDir": queue})];
        plugins.extend_from_slice(others);
        let list = json!({"cniVersion": "1.0.0", "name": "clustermesh", "plugins": plugins});
        let path = self.folder.join("10-clustermesh.conflist");
        std::fs::write(path, list.to_string())?;
        // It keeps results in /var/lib/cni, which would be this machine's.
        let script = "mount --bind \"$0\" /var/lib && exec \"$@\"";
        let mut command = self.node.command(Path::new("unshare"));
        command
            .args(["--mount", "sh", "-c", script])
            .arg(self.folder.join("lib"))
            .arg(&self.program)
            .args([verb, "clustermesh"])
            .arg(netns_path(self.pod.netns()))
            .env("NETCONFPATH", &self.folder)
            .env(
                "CNI_PATH",
                format!("{}:{PLUGINS}", self.node.binaries().display()),
            )
            .env(
                "CNI_ARGS",
                format!("IgnoreUnknown=1;K8S_POD_NAMESPACE={NAMESPACE};K8S_POD_NAME={POD}"),
            )
            .env(
                "CAP_ARGS",
                r#"{"portMappings": [{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"}]}"#,
            );
        let output = run_unchecked(&mut command).await?;
        let (said, error) = (&output.stdout, String::from_utf8_lossy(&output.stderr));
        ensure!(output.status.success(), "cnitool {verb}: {error}");
        if said.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_slice(said).context("a result that is no JSON")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_is_attached_checked_and_detached_by_cnitool() {
    let lab = one_cluster(1).await.unwrap();
    let cluster = lab.cluster(0);
    cluster.apply(&workload(POD, POD)).await.unwrap();
    let node = cluster.node(0);
    let pod = node.prepare_pod(NAMESPACE, POD).await.unwrap();
    let tool = Tool::set_up(node, &pod);

    // The agent may not know the workload yet. A runtime tries again, too.
    let attach = || async { tool.call("add").await.map(Some) };
    let result = until("the pod is attached", attach).await.unwrap();
    let address = result["ips"][0]["address"].as_str().unwrap();
    let address = address.split('/').next().unwrap();
    let mut ping = node.command(Path::new("ping"));
    ping.args(["-n", "-c", "1", "-W", "5", address]);
    run(&mut ping).await.unwrap();
    tool.check().await.unwrap();

    tool.call("del").await.unwrap();
    assert!(tool.check().await.is_err(), "the pod has no network");
    // A runtime that is not sure calls again.
    tool.call("del").await.unwrap();
    let left = lab.remove().await;
    assert!(left.is_empty(), "{left:?}");
}
