//! Chooses the chart's values for a cluster. Pure.

mod connectors;
pub(super) mod plugin;
mod provider;

use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context as _, Result, bail, ensure};
use clustermesh_process::release::Stamp;
use ipnetwork::IpNetwork;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Node, NodeCondition, Pod, Taint};
use kube::ResourceExt as _;
use serde::Serialize;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::chart;
use crate::cluster::{SERVER_CLUSTER_ID, SERVER_LABEL, internal_addresses, pod_cidrs};
pub(super) use provider::{firewall_page, for_new_load_balancer};

const NAME_BYTES_MAX: usize = 32;
/// Many clusters have these as their context's name.
const COMMON_NAMES: [&str; 4] = ["", "default", "kubernetes", "local"];
/// Labels of nodes that run no DaemonSet. The chart's affinity has the same.
const VIRTUAL_NODES: [(&str, &str); 2] = [
    ("eks.amazonaws.com/compute-type", "fargate"),
    ("type", "virtual-kubelet"),
];
/// Only Cilium's operator removes this taint. Node pools of clouds are often configured with it.
const CILIUM_TAINT: &str = "node.cilium.io/agent-not-ready";
/// Keys before the pod CIDR in flags and configuration files.
const CIDR_KEYS: [&str; 3] = ["cluster-cidr", "podSubnet", "clusterCIDR"];
/// Without a configured pod CIDR, that of the nodes is widened by so many bits: 256 nodes.
const NODE_BITS: u8 = 8;
const POD_CIDR: &str = "cluster.podCIDR";
const KEPT: &str = "that of an earlier installation, whose data is kept";

/// Facts about a cluster without Clustermesh.
#[derive(Debug, Default)]
pub(super) struct Survey {
    pub context: String,
    /// Of the namespace `kube-system`.
    pub uid: String,
    pub nodes: Vec<Node>,
    /// Those that have pods.
    pub daemon_sets: Vec<DaemonSet>,
    /// A sample of the running pods outside the host network.
    pub pods: Vec<Pod>,
    /// Of Calico.
    pub ip_pools: Vec<Value>,
    pub felix_configurations: Vec<Value>,
    /// Of Azure CNI.
    pub node_network_configs: Vec<Value>,
    /// ClusterIP of the API server.
    pub api_service: Option<IpAddr>,
    /// Flags and files that may name the pod CIDR, with their sources.
    pub settings: Vec<(&'static str, String)>,
    /// The range with which the server of an uninstalled release last ran.
    pub earlier_pod_cidr: Option<String>,
}

impl Survey {
    /// The first DaemonSet with one of these names.
    pub fn daemon_set(&self, names: &[&str]) -> Option<&DaemonSet> {
        let mut sets = self.daemon_sets.iter();
        sets.find(|set| names.contains(&set.name_any().as_str()))
    }
}

/// A value of the chart that the command has chosen.
#[derive(Clone, Debug, Serialize)]
pub struct Choice {
    /// As for `--set`.
    pub key: &'static str,
    /// The value.
    pub value: Value,
    /// Why.
    pub reason: String,
}

#[derive(Debug)]
pub(super) struct Plan {
    /// The user's values.
    given: Value,
    pub chosen: Vec<Choice>,
    pub notes: Vec<String>,
}

impl Plan {
    fn given(&self, key: &str) -> Option<&Value> {
        self.given.pointer(&format!("/{}", key.replace('.', "/")))
    }

    /// Chooses a value unless the user has given one. Returns the one that holds.
    fn choose(&mut self, key: &'static str, value: impl Into<Value>, reason: &str) -> Value {
        if let Some(given) = self.given(key) {
            return given.clone();
        }
        let (value, reason) = (value.into(), reason.to_owned());
        self.chosen.push(Choice {
            key,
            value: value.clone(),
            reason,
        });
        value
    }

    /// The choices as a file of values.
    pub fn values(&self) -> Value {
        let mut values = json!({});
        for Choice { key, value, .. } in &self.chosen {
            *key.split('.')
                .fold(&mut values, |place, part| &mut place[part]) = value.clone();
        }
        values
    }
}

pub(super) fn has_cloud_addresses(given: &Value) -> bool {
    given
        .pointer("/cloud/provider")
        .is_some_and(|name| name != "")
}

pub(super) fn choose(survey: &Survey, given: &Value) -> Result<Plan> {
    let mut plan = Plan {
        given: given.clone(),
        chosen: Vec::new(),
        notes: Vec::new(),
    };
    let id = identity(survey, &mut plan);
    ensure!(
        survey.nodes.is_empty() || survey.nodes.iter().any(takes_agent),
        "it has only Fargate, virtual or Windows nodes, which allow neither host network nor NET_ADMIN. Add a pool of Linux nodes, such as \
         a managed node group of EKS; one node is enough. With connector.enabled=true, Fargate's pods then use imports and back exports: \
         docs/guides/connectors.md"
    );
    let avoided = connectors::choose(survey, &mut plan)?;
    let has_agents = avoided.is_none();
    let networks = avoided.map_or_else(|| plugin::choose(survey, &mut plan), Ok)?;
    if has_agents && networks.is_empty() {
        pod_cidr(survey, id, &mut plan)?;
    } else {
        router_range(survey, id, &networks, &mut plan)?;
    }
    if has_agents {
        directories(survey, &mut plan);
    }
    provider::choose(survey, &mut plan);
    let homes = survey
        .nodes
        .iter()
        .filter(|node| node.labels().contains_key(SERVER_LABEL));
    let (replicas, reason) = match (
        homes.count(),
        survey.nodes.iter().filter(|node| can_serve(node)).count(),
    ) {
        (homes @ (1 | 3 | 5), _) => (
            homes,
            "as many nodes have the data of an earlier installation",
        ),
        (_, 3..) => (3, "the server survives the loss of a node"),
        _ => (1, "fewer than three nodes can run the server"),
    };
    // Other nodes may be meant.
    if plan.given("server.nodeSelector").is_none() {
        plan.choose("server.replicas", replicas, reason);
    }
    if plan.given("image").is_none() {
        let stamp = Stamp::own();
        let verb = stamp.image_repository.map_or("have", |_| "be able to pull");
        plan.notes.push(format!(
            "without --image, every node must {verb} the image {}",
            chart::image(stamp)
        ));
    }
    if !has_agents {
        return Ok(plan);
    }
    let mut all_taints = survey.nodes.iter().flat_map(taints);
    if all_taints.any(|taint| taint.key == CILIUM_TAINT) {
        plan.notes.push(format!(
            "Cilium's taint keeps pods off nodes. Run `kubectl taint nodes --all {CILIUM_TAINT}-`, and remove it from your node pools"
        ));
    }
    let is_kubeadm = survey
        .settings
        .iter()
        .any(|(source, _)| *source == "kubeadm-config");
    if is_kubeadm
        && survey.daemon_set(&["kube-proxy"]).is_none()
        && plan.given("kubernetes.host").is_none()
    {
        let note = "the cluster has no kube-proxy. Set kubeProxyReplacement=true and kubernetes.host: docs/guides/kube-proxy.md";
        plan.notes.push(note.to_owned());
    }
    Ok(plan)
}

/// Chooses name and id. Returns the id.
fn identity(survey: &Survey, plan: &mut Plan) -> u64 {
    let earlier = survey.nodes.iter().find_map(|node| {
        let id = node
            .annotations()
            .get(SERVER_CLUSTER_ID)?
            .parse::<u64>()
            .ok()?;
        Some((node.labels().get(SERVER_LABEL)?.as_str(), id))
    });
    let name = match (earlier, name_of(&survey.context)) {
        (Some((name, _)), _) => plan.choose("cluster.name", name, KEPT),
        (None, Some(name)) => plan.choose("cluster.name", name, "from the context's name"),
        (None, None) => {
            let name = format!("cluster-{}", survey.uid.get(..8).unwrap_or("0"));
            plan.choose("cluster.name", name, "the context's name is a common one")
        }
    };
    let name = name.as_str().unwrap_or_default();
    let id = match earlier.filter(|(earlier, _)| *earlier == name) {
        Some((_, id)) => plan.choose("cluster.id", id, KEPT),
        None => {
            let hash = Sha256::digest(name.as_bytes());
            let id = hash.iter().map(|byte| u64::from(*byte)).sum::<u64>() % 255 + 1;
            plan.choose(
                "cluster.id",
                id,
                "from the name; peers may have the same one",
            )
        }
    };
    let id = id.as_u64().unwrap_or(1);
    let homes = survey
        .nodes
        .iter()
        .filter(|node| node.labels().contains_key(SERVER_LABEL));
    let before = homes
        .map(|node| crate::cluster::earlier_cluster(node, name, id))
        .min()
        .flatten();
    let is_asked = plan.given("cluster.name").is_some() || plan.given("cluster.id").is_some();
    if let Some(before) = before.filter(|_| is_asked) {
        let reason = "you have named another cluster, which begins with an empty store; the old data is put aside";
        plan.choose("cluster.replaces", before, reason);
    }
    id
}

/// The last part of names such as `admin@east`, `arn:…:cluster/east` and `gke_project_zone_east`.
fn name_of(context: &str) -> Option<String> {
    let mut last = context.rsplit(['@', '/']).next()?;
    if last.starts_with("gke_") {
        last = last.rsplit('_').next()?;
    }
    let allowed = |one: char| {
        if one.is_ascii_alphanumeric() {
            one.to_ascii_lowercase()
        } else {
            '-'
        }
    };
    let name: String = last.chars().map(allowed).take(NAME_BYTES_MAX).collect();
    let name = name.trim_matches('-');
    (!COMMON_NAMES.contains(&name)).then(|| name.to_owned())
}

fn parse_cidrs(text: &str) -> Option<Vec<IpNetwork>> {
    let parse = |cidr: &str| cidr.contains('/').then(|| cidr.parse().ok())?;
    text.split(',').map(parse).collect()
}

fn covers(outer: IpNetwork, inner: IpNetwork) -> bool {
    outer.prefix() <= inner.prefix() && outer.contains(inner.network())
}

fn overlaps(cidr: IpNetwork, others: &[IpNetwork]) -> bool {
    others
        .iter()
        .any(|other| covers(*other, cidr) || covers(cidr, *other))
}

/// The CIDRs that follow one of the known keys.
fn configured(text: &str) -> Option<Vec<IpNetwork>> {
    let rest = CIDR_KEYS
        .iter()
        .find_map(|key| Some(text.split_once(key)?.1))?;
    let rest = rest.trim_start_matches(['=', ':', ' ', '"', '\'', ',']);
    let mut words = rest.split(|one: char| !one.is_ascii_hexdigit() && !".:/,".contains(one));
    parse_cidrs(words.next()?)
}

/// With pod networks or connectors, pods have no addresses of `cluster.podCIDR`.
fn router_range(survey: &Survey, id: u64, networks: &[IpNetwork], plan: &mut Plan) -> Result<()> {
    let Some(given) = plan.given(POD_CIDR) else {
        let reason = "an unused range, for one router address of each agent or connector";
        return own_range(survey, id, networks, reason, plan);
    };
    let cidrs = given.as_str().and_then(parse_cidrs).unwrap_or_default();
    ensure!(
        !cidrs.is_empty() && !cidrs.iter().any(|cidr| overlaps(*cidr, networks)),
        "{POD_CIDR} is {given}, but in this mode it must be an unused range outside the pods' networks. Leave the value out"
    );
    Ok(())
}

fn pod_cidr(survey: &Survey, id: u64, plan: &mut Plan) -> Result<()> {
    if has_cloud_addresses(&plan.given) {
        // The pod CIDRs of Kubernetes' Nodes do not count then.
        let range = plan.given(POD_CIDR);
        return range.map(drop).context(
            "cloud.provider needs --pod-cidr: an unused IPv4 range of the cloud's network",
        );
    }
    let of_nodes = survey.nodes.iter().flat_map(pod_cidrs);
    let of_nodes: Vec<IpNetwork> = of_nodes.filter_map(|cidr| cidr.parse().ok()).collect();
    let outside = |cidrs: &[IpNetwork]| {
        let is_outside = |node: &&IpNetwork| {
            // The user may leave a family out.
            let mut of_family = cidrs
                .iter()
                .filter(|cidr| cidr.is_ipv4() == node.is_ipv4())
                .peekable();
            of_family.peek().is_some() && !of_family.any(|cidr| covers(*cidr, **node))
        };
        of_nodes.iter().find(is_outside).copied()
    };
    if let Some(given) = plan.given(POD_CIDR) {
        let cidrs = given.as_str().and_then(parse_cidrs);
        let cidrs = cidrs.with_context(|| {
            format!("{POD_CIDR} is {given}; expected a CIDR such as 10.1.0.0/16")
        })?;
        if let Some(node) = outside(&cidrs) {
            bail!(
                "{POD_CIDR} is {given}, but Kubernetes has given a node {node}. Name the cluster's pod CIDR, or leave the value out"
            );
        }
        return Ok(());
    }
    let flags = survey.nodes.iter().flat_map(|node| node.annotations());
    let flags = flags.filter(|(key, _)| key.ends_with(".io/node-args"));
    let settings = survey.settings.iter().map(|(source, text)| (*source, text));
    let mut settings = settings.chain(flags.map(|(_, text)| ("a node's flags", text)));
    let found = settings.find_map(|(source, text)| {
        let cidrs = configured(text).filter(|cidrs| outside(cidrs).is_none())?;
        Some((cidrs, format!("from {source}")))
    });
    let (cidrs, reason) = match found {
        Some(found) => found,
        None if of_nodes.is_empty() => {
            let mut addresses = survey.nodes.iter().flat_map(internal_addresses);
            ensure!(
                addresses.any(|address| address.is_ipv4()),
                "no node has an IPv4 address or a pod CIDR: name one with --pod-cidr"
            );
            let reason = "Kubernetes gives the nodes no pod CIDRs";
            return own_range(survey, id, &[], reason, plan);
        }
        None => {
            let families = [true, false]
                .into_iter()
                .filter_map(|v4| widened(&of_nodes, v4));
            let reason = "inferred from the nodes' pod CIDRs; if the cluster's is larger, name it with --pod-cidr";
            (families.collect(), reason.to_owned())
        }
    };
    let texts: Vec<String> = cidrs.iter().map(ToString::to_string).collect();
    plan.choose(POD_CIDR, texts.join(","), &reason);
    Ok(())
}

/// The smallest CIDR of a family that covers the nodes' and has room for more.
fn widened(of_nodes: &[IpNetwork], v4: bool) -> Option<IpNetwork> {
    let of_family = || of_nodes.iter().filter(move |cidr| cidr.is_ipv4() == v4);
    let first = of_family().next()?;
    (0..=first.prefix().saturating_sub(NODE_BITS))
        .rev()
        .find_map(|bits| {
            let wide =
                IpNetwork::new(IpNetwork::new(first.ip(), bits).ok()?.network(), bits).ok()?;
            of_family().all(|cidr| covers(wide, *cidr)).then_some(wide)
        })
}

/// Chooses the pod CIDR where Kubernetes dictates none. The range must avoid the pod `networks`.
fn own_range(
    survey: &Survey,
    id: u64,
    networks: &[IpNetwork],
    reason: &str,
    plan: &mut Plan,
) -> Result<()> {
    let is_free = |text: &&str| {
        parse_cidrs(text).is_some_and(|all| !all.iter().any(|cidr| overlaps(*cidr, networks)))
    };
    // The server would refuse to start on the kept data with another range.
    match survey.earlier_pod_cidr.as_deref().filter(is_free) {
        Some(earlier) => plan.choose(POD_CIDR, earlier, KEPT),
        None => plan.choose(POD_CIDR, unused(survey, id, networks)?.to_string(), reason),
    };
    Ok(())
}

/// A part of 10.0.0.0/8 without nodes, Services and pod `networks`. It depends on the id, so that clusters differ.
fn unused(survey: &Survey, id: u64, networks: &[IpNetwork]) -> Result<IpNetwork> {
    let nodes = survey.nodes.iter().flat_map(internal_addresses);
    let mut taken = Vec::from_iter(nodes.map(IpNetwork::from));
    taken.extend(networks);
    // kubeadm's Services have a /12.
    taken.extend(
        survey
            .api_service
            .and_then(|address| IpNetwork::new(address, 12).ok()),
    );
    let candidates = (0..=u8::MAX)
        .cycle()
        .skip(usize::try_from(id % 256)?)
        .take(256);
    // Each node takes a /24, and the cluster may double.
    let node_bits = (2 * survey.nodes.len())
        .next_power_of_two()
        .ilog2()
        .clamp(8, 14);
    let bits = 24 - u8::try_from(node_bits)?;
    let aligned = |second: u8| Ipv4Addr::new(10, second & (u8::MAX << (16 - bits)), 0, 0);
    let mut candidates =
        candidates.filter_map(|second| IpNetwork::new(aligned(second).into(), bits).ok());
    let free = candidates.find(|cidr| !overlaps(*cidr, &taken));
    free.with_context(|| {
        format!("no /{bits} of 10.0.0.0/8 is free: name an unused range with --pod-cidr")
    })
}

fn has_version(survey: &Survey, word: &str) -> bool {
    let mut infos = survey
        .nodes
        .iter()
        .filter_map(|node| node.status.as_ref()?.node_info.as_ref());
    infos.any(|info| info.kubelet_version.contains(word))
}

fn has_label(survey: &Survey, key: &str) -> bool {
    let mut nodes = survey.nodes.iter();
    nodes.any(|node| node.labels().contains_key(key))
}

fn is_gke(survey: &Survey) -> bool {
    has_version(survey, "-gke.")
}

fn is_openshift(survey: &Survey) -> bool {
    has_label(survey, "node.openshift.io/os_id")
}

/// k3s runs Flannel in its own process, unless its server is told otherwise.
fn has_flannel_of_k3s(survey: &Survey) -> bool {
    let annotations = || survey.nodes.iter().flat_map(|node| node.annotations());
    let is_off = |flags: &str| flags.replace("\",\"", "=").contains("flannel-backend=none");
    has_version(survey, "+k3s")
        && annotations().any(|(key, _)| key.starts_with("flannel."))
        && !annotations().any(|(key, flags)| key == "k3s.io/node-args" && is_off(flags))
}

pub(super) fn conditions(node: &Node) -> impl Iterator<Item = &NodeCondition> {
    node.status
        .iter()
        .flat_map(|status| &status.conditions)
        .flatten()
}

pub(super) fn taints(node: &Node) -> impl Iterator<Item = &Taint> {
    node.spec.iter().flat_map(|spec| &spec.taints).flatten()
}

/// Whether the chart's defaults let the agent run there.
pub(super) fn takes_agent(node: &Node) -> bool {
    let label = |key: &str| node.labels().get(key).map(String::as_str);
    label("kubernetes.io/os").is_none_or(|os| os == "linux")
        && VIRTUAL_NODES
            .iter()
            .all(|(key, value)| label(key) != Some(*value))
}

/// Whether the chart's defaults let the server run there.
fn can_serve(node: &Node) -> bool {
    let tolerated = [
        "CriticalAddonsOnly",
        CILIUM_TAINT,
        "/control-plane",
        "/etcd",
        "/master",
        "/network-unavailable",
        "/not-ready",
        "/uninitialized",
    ];
    takes_agent(node)
        && taints(node).all(|taint| tolerated.iter().any(|key| taint.key.ends_with(key)))
}

/// Chooses the CNI directories of distributions that have their own.
fn directories(survey: &Survey, plan: &mut Plan) {
    let (name, plugins, configuration) = if is_gke(survey) {
        ("GKE", "/home/kubernetes/bin", "/etc/cni/net.d")
    } else if is_openshift(survey) {
        ("OpenShift", "/var/lib/cni/bin", "/var/run/multus/cni/net.d")
    } else if has_label(survey, "microk8s.io/cluster") {
        (
            "MicroK8s",
            "/var/snap/microk8s/current/opt/cni/bin",
            "/var/snap/microk8s/current/args/cni-network",
        )
    } else if has_flannel_of_k3s(survey) {
        (
            "k3s with Flannel",
            "/var/lib/rancher/k3s/data/cni",
            "/var/lib/rancher/k3s/agent/etc/cni/net.d",
        )
    } else {
        ("most distributions", "/opt/cni/bin", "/etc/cni/net.d")
    };
    plan.choose("cni.binPath", plugins, &format!("as in {name}"));
    plan.choose("cni.confPath", configuration, &format!("as in {name}"));
}

#[cfg(test)]
mod tests;
