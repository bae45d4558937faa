//! Two clusters run different models of plugins that route to each pod: Calico, Canal, Azure CNI, and one with an unknown name.

mod overlap;

use std::net::UdpSocket;
use std::time::SystemTime;

use clustermesh_ebpf::abi::{DNS_UPSTREAM_MARK, MARK_MASK};
use clustermesh_integration::lab::pod::conflist::BIN_DIR;
use clustermesh_integration::scenario::encrypted::reaches;

use super::vpc::{accept_pod_network, connect, start_at};
use super::*;

const PLUGIN: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/scenarios/network/chaining/routed-cni"
);
const DNS_POLICY: &str = "apiVersion: cilium.io/v2\nkind: CiliumNetworkPolicy\nmetadata: {namespace: shop, name: asks}\nspec: \
     {endpointSelector: {matchLabels: {app: asks}}, egress: [{toEndpoints: [{matchLabels: {app: web}}], \
     toPorts: [{ports: [{port: '53'}], rules: {dns: [{matchName: a.org}]}}]}]}\n";
const QUERY: &[u8] = b"\0\x01\x01\0\0\x01\0\0\0\0\0\0\x01a\x03org\0\0\x01\0\x01";

struct Model {
    /// As the script takes it.
    kind: &'static str,
    plugin: &'static str,
    ipam: &'static str,
    /// The first two bytes of all pods' addresses.
    range: &'static str,
}

impl Model {
    fn block(&self, node: usize) -> String {
        format!("{}.{}", self.range, 7 + node)
    }

    fn has_pod_networks(&self) -> bool {
        self.ipam != "host-local"
    }
}

async fn sh(node: &Node, script: &str) -> Result<String> {
    let output = run(node.command(Path::new("sh")).args(["-c", script])).await?;
    Ok(String::from_utf8(output.stdout)?)
}

async fn install_plugin(lab: &mut Lab, cluster: usize, model: &Model) -> Result<()> {
    for index in 0..2 {
        let other = lab.cluster(cluster).node(1 - index).underlay_addresses().0;
        let node = lab.cluster_mut(cluster).node_mut(index);
        let (range, own) = (
            format!("{}.0.0/16", model.range),
            node.underlay_addresses().0,
        );
        let arguments = [
            range,
            model.block(index),
            model.block(1 - index),
            own,
            other,
        ];
        run(node
            .command(Path::new(PLUGIN))
            .arg(model.kind)
            .args(arguments))
        .await?;
        let [bin, conf, results] =
            [BIN_DIR, CONF_DIR, RESULTS_DIR].map(|name| node.folder().join(name));
        for dir in [&bin, &conf, &results] {
            std::fs::create_dir_all(dir)?;
        }
        std::os::unix::fs::symlink(PLUGIN, bin.join(model.plugin))?;
        let plugin =
            json!({"type": model.plugin, "mode": "transparent", "ipam": {"type": model.ipam}});
        let list = json!({"cniVersion": "0.3.1", "name": "first", "plugins": [plugin]});
        std::fs::write(conf.join(FIRST_FILE), list.to_string())?;
        // From before a reboot. Another pod has its address now.
        let outdated = json!({
            "containerId": "gone", "ifName": "eth0", "networkName": "first",
            "cniArgs": [["K8S_POD_NAMESPACE", NAMESPACE], ["K8S_POD_NAME", "gone"]],
            "result": {"ips": [{"address": format!("{}.10/32", model.block(index))}]},
        });
        let mut file = std::fs::File::create(results.join("~gone"))?;
        file.write_all(outdated.to_string().as_bytes())?;
        file.set_modified(SystemTime::UNIX_EPOCH)?;
        let cidrs = Vec::from_iter(
            (!model.has_pod_networks()).then(|| format!("{}.0/24", model.block(index))),
        );
        let calico = model.plugin == "calico";
        node.edit_config(|text| {
            format!(
                "pod_cidrs = {cidrs:?}\nchaining = {{enabled = true, calico = {calico}, conf_dir = {conf:?}, results_dir = {results:?}}}\n{text}"
            )
        });
    }
    Ok(())
}

async fn start_mesh(lab: &mut Lab, models: &[Model; 2]) -> Result<()> {
    lab.start().await?;
    for (index, model) in models.iter().enumerate() {
        if model.has_pod_networks() {
            accept_pod_network(lab, index, &format!("{}.0.0/16", model.range)).await?;
        }
        let cluster = lab.cluster_mut(index);
        if model.has_pod_networks() {
            let line = format!("[cluster]\npod_networks = [\"{}.0.0/16\"]\n", model.range);
            cluster.stop_server(Signal::SIGTERM).await?;
            cluster.edit_server_config(|text| text.replace("[cluster]\n", &line))?;
            cluster.restart_server().await?;
        }
        for node in 0..2 {
            cluster.node_mut(node).start_agent().await?;
        }
    }
    Ok(())
}

/// An unknown plugin gets ours appended only after one of its pods has been adopted.
async fn pods_are_adopted(
    lab: &Lab,
    models: &[Model; 2],
    pods: &[Pod],
    strangers: &[Pod],
) -> Result<()> {
    for (index, (cluster, model)) in lab.clusters().iter().zip(models).enumerate() {
        let is_copied = |node: &Node| node.folder().join(CONF_DIR).join(CONFLIST).exists();
        if model.kind == "unknown" {
            until_status(cluster.node(0), "the agent waits for a pod", |status| {
                status["conditions"].to_string().contains("until a pod of")
            })
            .await?;
            ensure!(!is_copied(cluster.node(0)));
        }
        let mut workloads = workload("gone", "other") + &workload("asks", "asks");
        for at in [2 * index, 2 * index + 1] {
            workloads +=
                &(workload(pods[at].name(), "web") + &workload(strangers[at].name(), "other"));
        }
        cluster.apply(&(workloads + SERVICE)).await?;
        for node in cluster.nodes() {
            until_endpoints(node, 2).await?;
            until("new pods get our plugin", || async {
                Ok(is_copied(node).then_some(()))
            })
            .await?;
        }
    }
    for cluster in lab.clusters() {
        for node in cluster.nodes() {
            until_traffic(node, "encrypted", 2).await?;
        }
        cluster.wait_converged().await?;
    }
    Ok(())
}

async fn the_mesh_works(lab: &Lab, pods: &[Pod]) -> Result<()> {
    for (index, from) in pods.iter().enumerate() {
        let cluster = lab.cluster(index / 2);
        for to in pods {
            let reached = reaches(from, to, false).await;
            reached.with_context(|| format!("{} to {}", from.name(), to.name()))?;
            connect(
                cluster.node(index % 2).netns(),
                &format!("{}:{PORT}", to.address(false)?),
            )?;
        }
        let to = format!(
            "{}:80",
            cluster.service_address(NAMESPACE, "web", false).await?
        );
        until("every backend answers", || async {
            let report = from
                .traffic(&["probe", "--to", &to, "--attempts", "40"])
                .await?;
            ensure!(
                pods.iter()
                    .all(|pod| report["by_name"][pod.name()].is_u64()),
                "{report}"
            );
            Ok(Some(()))
        })
        .await?;
    }
    Ok(())
}

/// Calico's policy holds within the cluster, and other clusters bypass it. `install` and `status` say so.
async fn calicos_policy_holds(node: &Node, pods: &[Pod], target: &Pod) -> Result<()> {
    let address = target.address(false)?;
    let to = format!("{address}:{PORT}");
    connect(pods[0].netns(), &to)?;
    sh(
        node,
        &format!("nft add element ip felix closed '{{ {address} }}'"),
    )
    .await?;
    for client in &pods[..2] {
        let ask = format!(
            "nft get element ip felix denied '{{ {} }}'",
            client.address(false)?
        );
        let probe = ["probe", "--patient", "--attempts", "1", "--to", &to];
        tokio::select! {
            report = client.traffic(&probe) => anyhow::bail!("{} is not denied: {report:?}", client.name()),
            denied = until("Calico drops the SYN", || async { Ok(sh(node, &ask).await.ok()) }) => denied?,
        };
    }
    connect(pods[2].netns(), &to).map(drop)
}

/// Calico's marks must neither hide a query from the resolver, nor give it another workload's identity.
async fn dns_rules_hold(lab: &Lab, client: &Pod, server: &Pod) -> Result<()> {
    let (a, node) = (lab.cluster(0), lab.cluster(0).node(0));
    let watch = format!(
        "nft 'table ip watch {{ chain out {{ type filter hook postrouting priority 0; meta mark & {MARK_MASK} == {DNS_UPSTREAM_MARK} drop; }}; }}'"
    );
    sh(node, &watch).await?;
    a.apply(DNS_POLICY).await?;
    a.wait_converged().await?;
    let bind = |pod: &Pod, port: u16| {
        in_netns(&netns_path(pod.netns()), move || {
            Ok(UdpSocket::bind(("0.0.0.0", port))?)
        })
    };
    let (asking, asked) = (bind(client, 0)?, bind(server, 53)?);
    asked.set_read_timeout(Some(Duration::from_secs(1)))?;
    let sender = until("the query arrives", || async {
        asking.send_to(QUERY, (server.address(false)?, 53))?;
        Ok(asked
            .recv_from(&mut [0; 512])
            .ok()
            .map(|(_, from)| from.ip()))
    })
    .await?;
    ensure!(
        sender.to_string() != client.address(false)?,
        "the query has bypassed the resolver"
    );
    sh(node, "nft delete table ip watch").await.map(drop)
}

/// Calico's default detection would take any further global address for the node's. The router address works all the same.
async fn calico_finds_the_nodes_address(lab: &Lab, model: &Model, client: &Pod) -> Result<()> {
    for (index, node) in lab.cluster(0).nodes().iter().enumerate() {
        let all = sh(
            node,
            "ip -o -4 address | grep -vE ': (lo|flannel|vxlan)| 169.254'",
        )
        .await?;
        ensure!(all.lines().all(|line| line.contains(" eth0 ")), "{all}");
        let block = if model.has_pod_networks() {
            format!("10.1.{index}")
        } else {
            model.block(index)
        };
        connect(client.netns(), &format!("{block}.1:53"))?;
    }
    Ok(())
}

/// The first node sends from the address of its overlay device. `target` runs on the second one, and admits only pods so far.
async fn nodes_are_not_the_world(lab: &Lab, target: &Pod) -> Result<()> {
    let a = lab.cluster(0);
    let to = format!("{}:{PORT}", target.address(false)?);
    let entity = |name: &str| {
        format!(
            "apiVersion: cilium.io/v2\nkind: CiliumNetworkPolicy\nmetadata: {{namespace: shop, name: nodes}}\nspec: \
             {{endpointSelector: {{matchLabels: {{app: web}}}}, ingress: [{{fromEntities: [{name}]}}]}}\n"
        )
    };
    let block = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {namespace: shop, name: all}\nspec: \
         {podSelector: {matchLabels: {app: web}}, ingress: [{from: [{ipBlock: {cidr: 0.0.0.0/0}}]}]}\n";
    for (policy, is_allowed) in [
        (entity("remote-node"), true),
        (entity("cluster"), true),
        (entity("world"), false),
        (block.to_owned(), true),
    ] {
        a.apply(&policy).await?;
        a.wait_converged().await?;
        Drops::at(a.node(1).bpffs())
            .check(a.node(0).traffic_command(), &to, is_allowed)
            .await
            .context(policy)?;
    }
    Ok(())
}

/// The first model has Calico's plugin.
async fn scenario(lab: &mut Lab, models: &[Model; 2]) -> Result<()> {
    let (mut pods, mut strangers, mut servers, mut before) = (vec![], vec![], vec![], vec![]);
    for (cluster, model) in models.iter().enumerate() {
        install_plugin(lab, cluster, model).await?;
        for (index, node) in lab.cluster(cluster).nodes().iter().enumerate() {
            for (list, name, last) in [(&mut pods, "web", 10), (&mut strangers, "other", 11)] {
                let address = format!("{}.{last}", model.block(index));
                let pod = start_at(node, &format!("{name}-{cluster}-{index}"), &address, 0).await?;
                servers.push(serve(&pod, "serve").await?);
                list.push(pod);
            }
            before.push(state_of(node).await?);
        }
    }
    let (mut watcher, mut watched) = idle_connection(&pods[0], &strangers[1])?;
    let mut is_still_open = || {
        watched
            .write_all(b"!")
            .and_then(|()| watcher.read_exact(&mut [0]))
    };

    start_mesh(lab, models).await?;
    pods_are_adopted(lab, models, &pods, &strangers).await?;
    the_mesh_works(lab, &pods).await?;
    calico_finds_the_nodes_address(lab, &models[0], &pods[0]).await?;
    calicos_policy_holds(lab.cluster(0).node(1), &pods, &strangers[1]).await?;
    for (index, (cluster, model)) in lab.clusters().iter().zip(models).enumerate() {
        let new = start_at(
            cluster.node(0),
            "asks",
            &format!("{}.12", model.block(0)),
            0,
        )
        .await?;
        until_endpoints(cluster.node(0), 3).await?;
        if index == 0 {
            dns_rules_hold(lab, &new, &pods[1]).await?;
        }
        new.detach_by_conflist().await?;
    }
    policies_are_enforced(lab, &pods, &strangers).await?;
    nodes_are_not_the_world(lab, &pods[1]).await?;
    is_still_open().context("after the adoption")?;

    for (index, before) in before.iter().enumerate() {
        let node = lab.cluster_mut(index / 2).node_mut(index % 2);
        node.stop_agent(Signal::SIGTERM).await?;
        node.cleanup().await?;
        let after = state_of(node).await?;
        ensure!(after == *before, "before:\n{before}\nafter:\n{after}");
    }
    is_still_open().context("after the uninstallation")
}

async fn run_with(rows: [[&'static str; 4]; 2]) {
    let models = rows.map(|[kind, plugin, ipam, range]| Model {
        kind,
        plugin,
        ipam,
        range,
    });
    let config = LabConfig {
        selects_all_clusters: true,
        encryption: "mode = \"inter-cluster\"\nstrict = true",
        agents_per_cluster: 0,
        ..LabConfig::two_by_two().unwrap()
    };
    Lab::within(config, async |lab: &mut Lab| scenario(lab, &models).await)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_of_calico_and_azure_cni_join_one_mesh() {
    run_with([
        ["calico", "calico", "calico-ipam", "192.168"],
        ["azure", "azure-vnet", "azure-cns", "10.244"],
    ])
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_of_canal_and_of_an_unknown_plugin_join_one_mesh() {
    run_with([
        ["canal", "calico", "host-local", "10.1"],
        ["unknown", "homemade", "host-local", "10.2"],
    ])
    .await;
}
