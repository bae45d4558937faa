//! The facts that the planner reads, from Kubernetes and from the store.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use clustermesh_api::manifest::{
    LabelSelector, LoadBalancerPoolManifest, StoredCloudNode, StoredEgressGatewayPolicy,
    StoredLoadBalancerIp,
};
use clustermesh_rpc::v1::{MeshStatusResponse, NodeStatus, node_status};
use ipnetwork::IpNetwork;

/// A Node with this label and value gives all its addresses back to the cloud, also while its pods run.
pub const RELEASE_LABEL: (&str, &str) = ("clustermesh.io/cloud-addresses", "release");

/// Everything but the cloud. Its maps are by node name.
#[derive(Clone, Debug, Default)]
pub struct World {
    /// All Nodes of Kubernetes that can run the agent.
    pub nodes: BTreeMap<String, KubeNode>,
    /// The nodes that the server has on record.
    pub members: BTreeMap<String, Member>,
    /// The CloudNodes.
    pub records: BTreeMap<String, StoredCloudNode>,
    /// Those that do not decode, such as a newer release's.
    pub unreadable: BTreeSet<String>,
    /// Each egress and LoadBalancer address, with the nodes that should hold it. There may be none. There are several during a split,
    /// and if the winner is in another subnet than the address.
    pub floating: BTreeMap<IpAddr, BTreeSet<String>>,
    /// AWS: the live nodes of each LoadBalancer address's subnet that serve it. They get it if the cloud refuses those of `floating`.
    pub substitutes: BTreeMap<IpAddr, BTreeSet<String>>,
}

/// A Node of Kubernetes. Its kubelet writes most of this, so it proves nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KubeNode {
    /// For events.
    pub uid: Option<String>,
    /// Empty until the cloud controller manager has seen the Node.
    pub provider_id: String,
    /// A machine that the cloud creates again may keep its providerID, but has lost its addresses.
    pub boot_id: String,
    /// Its InternalIPs.
    pub addresses: Vec<IpAddr>,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
}

/// A node as the server knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// It has a session.
    pub is_connected: bool,
    /// The address from which the server has seen it connect, if it has cloud addresses.
    pub proven: Option<IpAddr>,
    /// The pod CIDR that its agent has got.
    pub pod_cidr: Option<IpNetwork>,
}

impl KubeNode {
    /// Whether it lacks [`RELEASE_LABEL`].
    #[must_use]
    pub fn wants_addresses(&self) -> bool {
        let (key, value) = RELEASE_LABEL;
        self.labels.get(key).is_none_or(|its| its != value)
    }
}

impl World {
    /// The Node of that name, if it wants addresses.
    #[must_use]
    pub fn node(&self, name: &str) -> Option<&KubeNode> {
        self.nodes.get(name).filter(|node| node.wants_addresses())
    }

    /// The providerIDs of the Nodes that want addresses.
    pub(super) fn machines(&self) -> impl Iterator<Item = &String> {
        let nodes = self.nodes.values().filter(|node| node.wants_addresses());
        nodes.map(|node| &node.provider_id)
    }

    /// Takes the server's nodes, and finds the holders of floating addresses.
    pub fn see(
        &mut self,
        status: &MeshStatusResponse,
        policies: &[StoredEgressGatewayPolicy],
        (pools, claims): (&[LoadBalancerPoolManifest], &[StoredLoadBalancerIp]),
    ) {
        let members = status
            .nodes
            .iter()
            .map(|node| (node.node.clone(), member(node)));
        self.members = members.collect();
        self.floating.clear();
        self.substitutes.clear();
        // The server chooses gateways.
        for gateway in policies.iter().flat_map(|policy| &policy.status.gateways) {
            for ip in gateway
                .addresses
                .iter()
                .filter(|_| gateway.cluster == status.cluster)
            {
                self.floating
                    .entry(*ip)
                    .or_default()
                    .insert(gateway.node.clone());
            }
        }
        // Nodes elect the holders of LoadBalancer addresses. A node's word counts only for those that it may hold.
        let (live, winners) = winners(status);
        let mut users: BTreeMap<IpAddr, Vec<_>> = BTreeMap::new();
        for claim in claims {
            for (ip, pool) in &claim.status.addresses {
                let pool = pools.iter().find(|of| of.metadata.name == *pool);
                users
                    .entry(*ip)
                    .or_default()
                    .extend(pool.map(|pool| (pool, claim)));
            }
        }
        let subnets = subnets(&self.records);
        for (ip, users) in users {
            let may_hold =
                |name: &str, pool: &LoadBalancerPoolManifest, claim: &StoredLoadBalancerIp| {
                    let node = self.nodes.get(name);
                    node.is_some_and(|node| is_eligible((name, node), pool, claim))
                };
            let mut holders = winners.get(&ip).cloned().unwrap_or_default();
            holders.retain(|name| {
                users
                    .iter()
                    .any(|(pool, claim)| may_hold(name, pool, claim))
            });
            // The election knows no subnets. Every eligible node serves the address, so one that the cloud accepts takes the
            // winner's place. Without such a node, the cloud's refusal becomes an event on the winner.
            if let Some((_, near)) = subnets.range(..=ip).next_back()
                && !holders.is_empty()
            {
                let serves = |name: &&str| {
                    live.contains(*name)
                        && users.iter().all(|(pool, claim)| {
                            let spec = &claim.object.spec;
                            let knows_backends =
                                spec.external_traffic_policy.is_cluster() || spec.nodes.is_some();
                            knows_backends && may_hold(name, pool, claim)
                        })
                };
                let substitutes = Vec::from_iter(near.iter().copied().filter(serves));
                let names = substitutes.iter().map(|name| (*name).to_owned());
                self.substitutes.insert(ip, names.collect());
                let mut accepted = holders.clone();
                accepted.retain(|name| near.contains(*name));
                if accepted.is_empty() {
                    accepted = substitutes;
                }
                if !accepted.is_empty() {
                    holders = accepted;
                }
            }
            let holders = holders.into_iter().map(str::to_owned);
            self.floating.entry(ip).or_default().extend(holders);
        }
    }
}

/// The nodes by the router of their primary ENI, where floating addresses must lie in its subnet: on AWS with `interfaces`. Only
/// there does a CloudNode have both a router and pod subnets. The router has a subnet's second address, and subnets do not overlap. So
/// only the last router before an address can be that of its subnet.
fn subnets(records: &BTreeMap<String, StoredCloudNode>) -> BTreeMap<IpAddr, BTreeSet<&str>> {
    let mut subnets: BTreeMap<IpAddr, BTreeSet<&str>> = BTreeMap::new();
    for (name, record) in records {
        let spec = &record.object.spec;
        if let Some(router) = spec.interfaces.first().and_then(|primary| primary.gateway)
            && !spec.subnets.is_empty()
        {
            subnets.entry(router).or_default().insert(name);
        }
    }
    subnets
}

fn member(node: &NodeStatus) -> Member {
    let mut addresses = node
        .underlay_addresses
        .iter()
        .filter_map(|text| text.parse().ok());
    Member {
        is_connected: node.state() == node_status::State::Connected,
        proven: addresses
            .find(IpAddr::is_ipv4)
            .filter(|_| node.cloud_addresses),
        pod_cidr: node.pod_cidrs.first().and_then(|text| text.parse().ok()),
    }
}

/// The live nodes, and those of them that say they have won each address. The last report of a lost node lasts as long as its
/// session, so a node does not count while at least half of the others get no answer from it. Without a session one is enough.
fn winners(status: &MeshStatusResponse) -> (BTreeSet<&str>, BTreeMap<IpAddr, Vec<&str>>) {
    let reports = status
        .nodes
        .iter()
        .filter_map(|node| node.reachability.as_ref());
    let mut votes: BTreeMap<&str, usize> = BTreeMap::new();
    for report in reports.clone() {
        let own = report.dead.iter().filter(|of| of.cluster == status.cluster);
        for name in BTreeSet::from_iter(own.flat_map(|of| &of.nodes)) {
            *votes.entry(name).or_default() += 1;
        }
    }
    let voters = reports.count();
    let is_dead = |node: &NodeStatus| {
        let has_session = node.state() == node_status::State::Connected;
        let votes = votes.get(node.node.as_str());
        votes.is_some_and(|votes| 2 * votes >= voters || !has_session)
    };
    let mut live = BTreeSet::new();
    let mut winners: BTreeMap<IpAddr, Vec<&str>> = BTreeMap::new();
    for node in status.nodes.iter().filter(|node| !is_dead(node)) {
        live.insert(node.node.as_str());
        for ip in node
            .won_addresses
            .iter()
            .filter_map(|text| text.parse().ok())
        {
            winners.entry(ip).or_default().push(&node.node);
        }
    }
    (live, winners)
}

/// Judges by the Node's labels in Kubernetes, not by those that its agent names.
fn is_eligible(
    (name, node): (&str, &KubeNode),
    pool: &LoadBalancerPoolManifest,
    claim: &StoredLoadBalancerIp,
) -> bool {
    let (pool, claim) = (&pool.spec, &claim.object.spec);
    let selects = |selector: &Option<LabelSelector>| {
        let label = |key: &str| node.labels.get(key).map(String::as_str);
        selector
            .as_ref()
            .is_none_or(|selector| selector.matches(label))
    };
    let is_announcer = pool.l2_announcements.iter().any(|one| {
        let service = one.service_selector.as_ref();
        selects(&one.node_selector) && service.is_none_or(|selector| claim.is_selected_by(selector))
    });
    let has_backend = claim
        .nodes
        .as_ref()
        .is_none_or(|nodes| nodes.contains(name));
    pool.is_l2()
        && selects(&pool.node_selector)
        && (is_announcer || pool.l2_announcements.is_empty())
        && (has_backend || claim.external_traffic_policy.is_cluster())
}
