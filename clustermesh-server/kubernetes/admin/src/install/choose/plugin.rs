//! Decides about the cluster's CNI plugin, and refuses what `setup` would refuse on each node. Pure.

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::{Context as _, Result, bail, ensure};
use clustermesh_cni_core::ipam::Ipam;
use ipnetwork::IpNetwork;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::ResourceExt as _;
use serde_json::Value;

use super::{
    Plan, Survey, conditions, has_cloud_addresses, has_flannel_of_k3s, has_version, parse_cidrs,
    taints, takes_agent,
};
use crate::cluster::{GUEST_MODE, internal_addresses, pod_cidrs};
use crate::install::{GUIDE, first_names};

const CHAINING: &str = "cni.chaining";
const NETWORKS: &str = "cluster.podNetworks";
/// DaemonSets of Calico, and of Canal, which is Calico with Flannel's routes.
pub(in crate::install) const CALICO: [&str; 3] = ["calico-node", "canal", "rke2-canal"];
/// The DaemonSet that gives out Azure CNI's addresses.
pub(in crate::install) const AZURE: &str = "azure-cns";
/// Beginnings of the names of DaemonSets whose plugins use the Nodes' pod CIDRs.
const PLAIN: [&str; 3] = ["kube-flannel", "flannel", "kindnet"];
/// DaemonSets of plugins that may fit. Only their nodes can tell.
const UNTESTED: [&str; 2] = ["kube-router", "weave-net"];
const MULTUS: [&str; 3] = ["kube-multus-ds", "multus", "rke2-multus"];
/// DaemonSets of plugins that forward pods' packets themselves.
const WITHOUT_HOOK: [(&str, &str); 6] = [
    ("anetd", "GKE Dataplane V2"),
    ("antrea-agent", "Antrea"),
    ("cilium", "Cilium"),
    ("kube-ovn-cni", "Kube-OVN"),
    ("ovnkube-node", "OVN-Kubernetes"),
    ("sdn", "OpenShift SDN"),
];
/// The label of nodes whose plugin is part of the machine. It has no DaemonSet, and AWS supports no other plugin there.
const AUTO_MODE: (&str, &str) = ("eks.amazonaws.com/compute-type", "auto");
/// Beginnings of the provider IDs that distributions set on any machine.
const NO_PROVIDERS: [&str; 3] = ["k3s:", "kind:", "rke2:"];
/// Words in a Node's annotations, conditions and taints that a CNI plugin leaves.
const TRACES: [&str; 5] = ["calico", "cilium", "flannel", "weave", OUR_TRACE];
const OUR_TRACE: &str = "clustermesh";
/// No CIDR block of a VPC has a shorter prefix.
const VPC_BITS: u8 = 16;
/// The server takes 64 ranges, and one is the pod CIDR.
const NETWORKS_MAX: usize = 63;

/// The source of a plugin's pod addresses.
enum Source {
    PodCidrs,
    /// These networks, and how they were found. There are none if the cluster's API cannot tell.
    Networks(BTreeSet<IpNetwork>, &'static str),
    Unknown,
}

/// Chooses the mode. Returns the pod networks.
pub(super) fn choose(survey: &Survey, plan: &mut Plan) -> Result<Vec<IpNetwork>> {
    let asked = plan.given(CHAINING).and_then(Value::as_bool);
    if asked == Some(false) {
        return without_chaining(plan);
    }
    ensure!(
        asked.is_some() || !survey.nodes.is_empty(),
        "it has no nodes, so this command cannot tell its CNI plugin. Add a node, and run the command again; EKS Auto Mode adds one for \
         any pod. Or add --set connector.enabled=true, which keeps every plugin: docs/guides/connectors.md"
    );
    let found = detect(survey);
    if let Some(obstacle) = obstacle(survey, found.is_some() || asked.is_some()) {
        // The selected nodes may have another plugin.
        ensure!(
            asked.is_some() && plan.given("node.nodeSelector").is_some(),
            obstacle
        );
        plan.notes.push(format!(
            "node.nodeSelector must leave out the nodes where {obstacle}"
        ));
    }
    let (name, source) = match found {
        Some(found) => found,
        None if asked.is_some() || earlier_mode(survey) == Some("chaining") => {
            ("the present plugin", Source::Unknown)
        }
        None => {
            check_no_plugin(survey, plan)?;
            return without_chaining(plan);
        }
    };
    ensure!(
        !has_cloud_addresses(&plan.given),
        "cloud.provider does not work behind {name}. Leave it out to keep that plugin; docs/guides/cloud-addresses.md has its prerequisites"
    );
    let reason =
        format!("{name} stays the CNI plugin, and existing NetworkPolicies take effect: {GUIDE}");
    plan.choose(CHAINING, true, &reason);
    if let Some(set) = survey.daemon_set(&CALICO) {
        let reason = format!("the DaemonSet {} runs", set.name_any());
        let is_on = plan.choose("cni.calico", true, &reason) == true;
        ensure!(
            is_on,
            "cni.calico is false, but {reason}. Leave the value out"
        );
    }
    let networks = networks(survey, name, source, plan)?;
    check_addresses(survey, &networks, plan)?;
    describe(survey, name, &networks, plan);
    Ok(networks)
}

fn without_chaining(plan: &mut Plan) -> Result<Vec<IpNetwork>> {
    ensure!(
        plan.given(NETWORKS).is_none_or(|given| given == ""),
        "{NETWORKS} needs {CHAINING}=true"
    );
    plan.notes
        .push("mode: Clustermesh becomes the cluster's CNI plugin".to_owned());
    Ok(Vec::new())
}

/// Whether a container of the DaemonSet has this variable set to `true`.
fn is_enabled(set: &DaemonSet, name: &str) -> bool {
    let pods = set.spec.iter().flat_map(|spec| &spec.template.spec);
    let containers = pods.flat_map(|pod| &pod.containers);
    containers.flat_map(|one| &one.env).flatten().any(|one| {
        one.name == name
            && one
                .value
                .as_ref()
                .is_some_and(|value| value.eq_ignore_ascii_case("true"))
    })
}

/// The sign and the name of a plugin behind which no agent can run.
pub(super) fn without_hook(survey: &Survey) -> Option<(String, &'static str)> {
    let (key, value) = AUTO_MODE;
    let is_auto = |node: &&Node| node.labels().get(key).is_some_and(|found| found == value);
    if let Some(node) = survey.nodes.iter().find(is_auto) {
        return Some((format!("Node {}", node.name_any()), "EKS Auto Mode"));
    }
    let runs = |set: &str| survey.daemon_set(&[set]);
    let has_ebpf = |set: &DaemonSet| {
        let mut configurations = survey.felix_configurations.iter();
        is_enabled(set, "FELIX_BPFENABLED")
            || configurations.any(|of| of["spec"]["bpfEnabled"] == true)
    };
    let known = WITHOUT_HOOK
        .into_iter()
        .find(|&(set, _)| runs(set).is_some());
    let calico = CALICO
        .into_iter()
        .find(|&set| runs(set).is_some_and(has_ebpf));
    let (set, name) = known.or(calico.map(|set| (set, "Calico's eBPF dataplane")))?;
    Some((format!("DaemonSet {set}"), name))
}

/// Why chaining cannot work. Multus is no obstacle unless it `has_plugin`, because it can call ours.
fn obstacle(survey: &Survey, has_plugin: bool) -> Option<String> {
    let runs = |set: &str| survey.daemon_set(&[set]);
    let has_aws = |name| runs("aws-node").is_some_and(|set| is_enabled(set, name));
    Some(if let Some((sign, name)) = without_hook(survey) {
        format!(
            "{name} ({sign}) leaves no hook for agents, so they cannot run behind it. Leave {CHAINING} and connector.enabled out to get connectors: docs/guides/connectors.md"
        )
    } else if has_aws("ENABLE_IPv6") || has_aws("ENABLE_V6_EGRESS") {
        format!(
            "aws-vpc-cni has ENABLE_IPv6 or ENABLE_V6_EGRESS. Chaining behind it needs pods with IPv4 only: {GUIDE}"
        )
    } else {
        let set = survey
            .daemon_set(&MULTUS)
            .filter(|_| has_plugin)?
            .name_any();
        format!(
            "Multus (DaemonSet {set}) can give pods further interfaces, which would bypass policies. Chaining does not work behind it: {GUIDE}"
        )
    })
}

/// Returns the plugin that attaches pods. Beside a provider's plugin, Calico only enforces policies.
fn detect(survey: &Survey) -> Option<(&'static str, Source)> {
    if let Some(set) = survey.daemon_set(&["aws-node"]) {
        return Some(("aws-vpc-cni", of_vpc(survey, set)));
    }
    if survey.daemon_set(&[AZURE]).is_some() {
        let all = survey.node_network_configs.iter();
        let containers = all.filter_map(|of| of["status"]["networkContainers"].as_array());
        let found = containers
            .flatten()
            .filter_map(|of| cidr(&of["subnetAddressSpace"]));
        return Some((
            "Azure CNI",
            Source::Networks(found.collect(), "from the NodeNetworkConfigs"),
        ));
    }
    if let Some(set) = survey.daemon_set(&CALICO) {
        return Some(if set.name_any().ends_with("canal") {
            ("Canal", Source::PodCidrs)
        } else if is_enabled(set, "USE_POD_CIDR") {
            ("Calico", Source::PodCidrs)
        } else {
            ("Calico", of_pools(survey))
        });
    }
    let mut names = survey.daemon_sets.iter().map(|set| set.name_any());
    match names.find(|name| PLAIN.iter().any(|known| name.starts_with(known))) {
        Some(name) if name.starts_with("kindnet") => Some(("kindnet", Source::PodCidrs)),
        Some(_) => Some(("Flannel", Source::PodCidrs)),
        // Without Dataplane V2 and Calico, GKE configures `ptp` with `host-local`. Not every cluster has a DaemonSet for that.
        None if has_version(survey, "-gke.") => Some(("GKE's ptp", Source::PodCidrs)),
        None => has_flannel_of_k3s(survey).then_some(("the Flannel of k3s", Source::PodCidrs)),
    }
}

pub(super) fn cidr(text: &Value) -> Option<IpNetwork> {
    text.as_str()?.parse().ok()
}

pub(super) fn addresses(pod: &Pod) -> Vec<IpAddr> {
    let all = pod.status.iter().flat_map(|of| &of.pod_ips).flatten();
    all.filter_map(|of| of.ip.parse().ok()).collect()
}

/// Kubernetes does not know a VPC's subnets. But the /16 of an address covers its whole CIDR block.
fn of_vpc(survey: &Survey, set: &DaemonSet) -> Source {
    let mut used: Vec<IpAddr> = survey.pods.iter().flat_map(addresses).collect();
    if !is_enabled(set, "AWS_VPC_K8S_CNI_CUSTOM_NETWORK_CFG") {
        let nodes = survey.nodes.iter().filter(|node| takes_agent(node));
        used.extend(nodes.flat_map(internal_addresses));
    }
    let block = |ip| IpNetwork::new(IpNetwork::new(ip, VPC_BITS).ok()?.network(), VPC_BITS).ok();
    let blocks = used.into_iter().filter(IpAddr::is_ipv4).filter_map(block);
    Source::Networks(
        blocks.collect(),
        "covers the VPC's CIDR blocks that are in use; name narrower subnets if a peer overlaps",
    )
}

fn of_pools(survey: &Survey) -> Source {
    let used: Vec<IpAddr> = survey.pods.iter().flat_map(addresses).collect();
    let of_pods = |pool: &Value| {
        let (spec, range) = (&pool["spec"], cidr(&pool["spec"]["cidr"])?);
        let uses = spec["allowedUses"].as_array().filter(|all| !all.is_empty());
        // A disabled pool keeps its pods. Without any, it only exempts a foreign range from NAT.
        let is_open =
            spec["disabled"] != true && uses.is_none_or(|all| all.contains(&"Workload".into()));
        (is_open || used.iter().any(|ip| range.contains(*ip))).then_some(range)
    };
    let pools: BTreeSet<_> = survey.ip_pools.iter().filter_map(of_pods).collect();
    let nodes: Vec<&Node> = survey.nodes.iter().collect();
    match judge(survey, &nodes, &[]) {
        // Providers run Calico with `host-local`.
        (1.., misfits) if pools.is_empty() && misfits.is_empty() => Source::PodCidrs,
        _ => Source::Networks(pools, "from Calico's IPPools"),
    }
}

fn networks(
    survey: &Survey,
    name: &str,
    source: Source,
    plan: &mut Plan,
) -> Result<Vec<IpNetwork>> {
    let given = match plan.given(NETWORKS).and_then(Value::as_str) {
        None => None,
        Some("") => Some(Vec::new()),
        Some(text) => Some(parse_cidrs(text).with_context(|| {
            format!("{NETWORKS} is {text}; expected CIDRs such as 10.1.0.0/16")
        })?),
    };
    let (mut found, reason) = match (source, given.as_deref()) {
        (Source::PodCidrs, Some([_, ..])) => {
            bail!("{name} gives pods addresses of the Nodes' pod CIDRs. Leave {NETWORKS} out")
        }
        (Source::Networks(found, reason), _) => (found, reason),
        _ => return Ok(given.unwrap_or_default()),
    };
    // Calico's plugin ignores IPv6 pools unless it is told otherwise.
    if !survey.pods.is_empty()
        && survey
            .pods
            .iter()
            .flat_map(addresses)
            .all(|ip| ip.is_ipv4())
    {
        found.retain(IpNetwork::is_ipv4);
    }
    if let Some(range) = found.iter().find(|range| range.is_ipv6()) {
        bail!(
            "{name} gives pods addresses of {range}. Chaining behind it needs pods with IPv4 only: {GUIDE}"
        );
    }
    let networks = given.unwrap_or_else(|| Vec::from_iter(found));
    ensure!(
        !networks.is_empty(),
        "the cluster's API does not tell from which subnets {name} gives pods their addresses. Name them with --set {NETWORKS}=CIDR"
    );
    ensure!(
        networks.len() <= NETWORKS_MAX,
        "pods have addresses of more than {NETWORKS_MAX} networks. Name wider ones with --set {NETWORKS}=CIDR"
    );
    let texts: Vec<String> = networks.iter().map(ToString::to_string).collect();
    plan.choose(NETWORKS, texts.join(","), reason);
    Ok(networks)
}

/// Counts the pods of these nodes that an agent can adopt. Also returns the others, each with the reason.
fn judge(survey: &Survey, nodes: &[&Node], networks: &[IpNetwork]) -> (usize, Vec<String>) {
    let (mut fitting, mut misfits) = (0, Vec::new());
    for pod in &survey.pods {
        let host = pod.spec.as_ref().and_then(|spec| spec.node_name.as_ref());
        let Some(node) = nodes
            .iter()
            .find(|node| node.metadata.name.as_ref() == host)
        else {
            continue;
        };
        let cidrs = parse_cidrs(&pod_cidrs(node).join(",")).unwrap_or_default();
        let of_family = |v4| cidrs.iter().copied().find(|cidr| cidr.is_ipv4() == v4);
        let mut ipam = Ipam::default();
        ipam.set_ranges(of_family(true), of_family(false));
        ipam.pod_networks = networks.to_vec();
        match ipam.check_foreign(&addresses(pod)) {
            Ok(()) => fitting += 1,
            Err(reason) => misfits.push(format!(
                "{}/{} ({reason})",
                pod.namespace().unwrap_or_default(),
                pod.name_any()
            )),
        }
    }
    (fitting, misfits)
}

fn check_addresses(survey: &Survey, networks: &[IpNetwork], plan: &mut Plan) -> Result<()> {
    let selector = plan.given("node.nodeSelector").and_then(Value::as_object);
    let is_selected = |node: &&Node| {
        let mut wanted = selector.into_iter().flatten();
        takes_agent(node)
            && wanted
                .all(|(key, value)| node.labels().get(key).map(String::as_str) == value.as_str())
    };
    let nodes: Vec<&Node> = survey.nodes.iter().filter(is_selected).collect();
    if networks.is_empty()
        && let Some(node) = nodes.iter().find(|node| pod_cidrs(node).is_empty())
    {
        bail!(
            "chaining needs each Node's spec.podCIDR, and {} has none. If pods get addresses of subnets, name those with --set {NETWORKS}=CIDR",
            node.name_any()
        );
    }
    let (fitting, misfits) = judge(survey, &nodes, networks);
    if let Some(first) = misfits.first() {
        ensure!(
            fitting > 0,
            "no running pod could join the mesh, such as {first}. Name the IPv4 subnets of all pods with --set {NETWORKS}=CIDR"
        );
        plan.notes.push(format!(
            "these pods cannot join the mesh with their present addresses: {}",
            first_names(&misfits)
        ));
    }
    Ok(())
}

/// Says what the mode lacks.
fn describe(survey: &Survey, name: &str, networks: &[IpNetwork], plan: &mut Plan) {
    plan.notes.push(format!(
        "mode: chained behind {name}. Running pods join without a restart; `clustermesh-node status` names those that cannot. This mode \
         lacks encryption within the cluster, the kube-proxy replacement, the host firewall, NAT64, SRv6 and egress gateways on its nodes"
    ));
    if !networks.is_empty() {
        plan.notes.push(format!(
            "a new pod outside {NETWORKS} cannot start, so extend the value before you add a subnet or pool"
        ));
    }
    let others = survey.nodes.iter().filter(|node| !takes_agent(node));
    let others: Vec<String> = others.map(|node| node.name_any()).collect();
    if !others.is_empty() {
        plan.notes.push(format!(
            "pods of Fargate, virtual and Windows nodes stay outside the mesh: {}. With connector.enabled=true they can use imports \
             and back exports: docs/guides/connectors.md",
            first_names(&others)
        ));
    }
}

/// Refuses a cluster with a living plugin, and reports a removed one.
fn check_no_plugin(survey: &Survey, plan: &mut Plan) -> Result<()> {
    let remedy = format!(
        "Keep it with --set connector.enabled=true (docs/guides/connectors.md), or try agents behind it with --set {CHAINING}=true \
         ({GUIDE}). If you have removed it, see docs/install/kubernetes.md#a-former-cni-plugin"
    );
    if let Some(set) = survey.daemon_set(&UNTESTED) {
        bail!(
            "it runs the DaemonSet {}, a CNI plugin behind which Clustermesh is not tested. {remedy}",
            set.name_any()
        );
    }
    let is_trace = |word: &&str| {
        (*word != OUR_TRACE || earlier_mode(survey).is_none())
            && survey.nodes.iter().any(|node| has_trace(node, word))
    };
    let former = TRACES.into_iter().find(is_trace);
    let has_configuration = survey.nodes.iter().any(is_ready);
    ensure!(
        former.is_some() || !has_configuration || survey.pods.is_empty(),
        "its pods have a network by a CNI plugin that this command does not know. {remedy}"
    );
    // A provider's plugin may be part of the machine, and then runs without any pod.
    let is_ours = is_trace(&OUR_TRACE);
    let mut rented = survey.nodes.iter().filter(|node| has_provider(node));
    if let Some(node) = rented.find(|node| !is_ours && is_ready(node)) {
        bail!(
            "its Node {} is ready, so it has a CNI plugin, which may be the provider's. {remedy}",
            node.name_any()
        );
    }
    if former.map_or(has_configuration, |name| name != OUR_TRACE) {
        plan.notes.push(format!(
            "{} has left traces on the nodes. Agents put its CNI configuration aside, and the controller clears NetworkUnavailable. \
             Restart older pods; a reboot of their nodes also removes that plugin's devices and rules",
            former.unwrap_or("a former CNI plugin")
        ));
    }
    Ok(())
}

/// The mode in which an earlier installation has kept the CNI plugin that the nodes still have.
fn earlier_mode(survey: &Survey) -> Option<&str> {
    let mut ready = survey.nodes.iter().filter(|node| is_ready(node));
    ready.find_map(|node| node.annotations().get(GUEST_MODE).map(String::as_str))
}

fn has_provider(node: &Node) -> bool {
    let id = node
        .spec
        .as_ref()
        .and_then(|spec| spec.provider_id.as_ref());
    id.is_some_and(|id| !id.is_empty() && !NO_PROVIDERS.iter().any(|own| id.starts_with(own)))
}

/// A node without a CNI configuration is not ready.
fn is_ready(node: &Node) -> bool {
    conditions(node).any(|one| one.type_ == "Ready" && one.status == "True")
}

fn has_trace(node: &Node, word: &str) -> bool {
    let reasons = conditions(node).filter_map(|one| one.reason.as_ref());
    let texts = node.annotations().keys().chain(reasons);
    texts
        .chain(taints(node).map(|taint| &taint.key))
        .any(|text| text.to_lowercase().contains(word))
}

#[cfg(test)]
mod tests;
