//! Rules of both directions in one form.

use super::authentication::is_required;
use super::peers::with_length;
use super::{
    CiliumCidr, CiliumEgress, CiliumEntity, CiliumIcmp, CiliumIcmps, CiliumIngress, CiliumName,
    CiliumPort, CiliumPortRule, CiliumProtocol, CiliumRule, CiliumService,
};
use crate::manifest::{IpBlock, LabelSelector, PolicyPort, PolicyProtocol, PolicyType};
use serde_json::Value;

/// One rule in a form that is the same for both directions, whose fields have different names.
#[derive(Clone, Debug)]
pub struct CiliumSide<'a> {
    /// Its place in the policy, such as `egressDeny[0]`.
    pub place: String,
    /// To or from the pods.
    pub direction: PolicyType,
    /// It drops the traffic that it matches.
    pub is_deny: bool,
    /// Pods on the other side.
    pub endpoints: Option<&'a [LabelSelector]>,
    /// Names of groups on the other side.
    pub entities: Option<&'a [CiliumEntity]>,
    /// Addresses outside the mesh.
    pub cidr: Option<&'a [String]>,
    /// Addresses outside the mesh, as ranges with exceptions.
    pub cidr_set: Option<&'a [CiliumCidr]>,
    /// Names whose addresses are outside the mesh.
    pub names: Option<&'a [CiliumName]>,
    /// Services.
    pub services: Option<&'a [CiliumService]>,
    /// Nodes, by their labels.
    pub nodes: Option<&'a [LabelSelector]>,
    /// Ports; empty = all.
    pub ports: &'a [CiliumPortRule],
    /// Lists of names in `rules.dns` are enforced: it allows egress of pods.
    pub checks_dns: bool,
    /// The entity `ingress` is enforced: it is about pods.
    pub knows_gateways: bool,
    /// The node's proxy gets the ports whose HTTP rules allow every request. Otherwise they are plain ports.
    pub has_proxy: bool,
    /// It allows only TCP with mTLS.
    pub requires_mtls: bool,
    /// Kinds of ICMP messages in place of ports.
    pub icmps: Option<&'a [CiliumIcmps]>,
    /// Fields that select others on the other side and are not enforced.
    pub other_peers: Vec<&'static str>,
    /// Fields that narrow the whole rule, and are not enforced.
    pub conditions: Vec<&'static str>,
}

impl CiliumSide<'_> {
    /// Whether the rule limits the other side. If not, everybody is meant.
    #[must_use]
    pub fn names_peers(&self) -> bool {
        self.endpoints.is_some()
            || self.entities.is_some()
            || self.cidr.is_some()
            || self.cidr_set.is_some()
            || self.names.is_some()
            || self.services.is_some()
            || self.nodes.is_some()
            || !self.other_peers.is_empty()
    }

    /// Whether it names the entity `kube-apiserver`.
    #[must_use]
    pub fn names_api_server(&self) -> bool {
        let entities = self.entities.unwrap_or_default();
        entities.contains(&CiliumEntity::KubeApiserver)
    }

    /// Whether its peers may include a pod's own node.
    #[must_use]
    pub fn includes_own_node(&self) -> bool {
        use CiliumEntity::{All, Cluster, ClusterMesh, Host};
        let has_traffic = !self.ports.is_empty() || self.icmps.is_some();
        let mut entities = self.entities.into_iter().flatten();
        (has_traffic && !self.names_peers())
            || self.nodes.is_some()
            || entities.any(|entity| matches!(entity, All | Cluster | ClusterMesh | Host))
    }

    /// Protocols and types of its ICMP messages; `None` if the rule is not about ICMP, or cannot be enforced.
    #[must_use]
    pub fn icmp_types(&self) -> Option<Vec<(u8, u8)>> {
        let icmps = self.icmps.filter(|_| self.conditions.is_empty())?;
        let fields = icmps.iter().flat_map(|icmps| &icmps.fields);
        Some(fields.filter_map(CiliumIcmp::numbers).collect())
    }

    /// Its ports that can be enforced; empty = all. `None`: the rule has none that can be enforced, or is empty.
    #[must_use]
    pub fn enforced_ports(&self) -> Option<Vec<PolicyPort>> {
        let mut ports = self.ports_of_any_protocol()?;
        if !self.requires_mtls {
            return Some(ports);
        }
        if ports.is_empty() {
            ports.push(PolicyPort {
                protocol: PolicyProtocol::Tcp,
                port: None,
                end_port: None,
            });
        }
        ports.retain(|port| port.protocol == PolicyProtocol::Tcp);
        (!ports.is_empty()).then_some(ports)
    }

    fn ports_of_any_protocol(&self) -> Option<Vec<PolicyPort>> {
        let is_empty = self.ports.is_empty() && !self.names_peers();
        if !self.conditions.is_empty() || self.icmps.is_some() || is_empty {
            return None;
        }
        let mut ports = Vec::new();
        for rule in self.enforced_rules() {
            let is_http = rule.http().is_some();
            let is_all = |port: &CiliumPort| port.is_any() && port.protocol == CiliumProtocol::Any;
            if rule.rules.is_none() && rule.ports.iter().any(is_all) {
                return Some(Vec::new());
            }
            let own = rule.ports.iter().flat_map(CiliumPort::ports);
            ports.extend(own.filter(|port| !is_http || port.protocol == PolicyProtocol::Tcp));
        }
        (self.ports.is_empty() || !ports.is_empty()).then_some(ports)
    }

    /// Numbers of the IP protocols without ports that it names and that can be enforced.
    #[must_use]
    pub fn portless_protocols(&self) -> Vec<u8> {
        let is_enforced = self.conditions.is_empty() && !self.requires_mtls;
        let rules = self.enforced_rules().filter(|_| is_enforced);
        let ports = rules.flat_map(|rule| &rule.ports);
        ports.filter_map(|port| port.protocol.portless()).collect()
    }

    fn enforced_rules(&self) -> impl Iterator<Item = &CiliumPortRule> {
        let rules = self.ports.iter();
        rules.filter(|rule| self.dropped_of(rule).is_none())
    }

    /// The first field of one of its port rules that is not enforced.
    fn dropped_of(&self, rule: &CiliumPortRule) -> Option<&'static str> {
        let is_plain = || !self.is_deny && !self.has_proxy && rule.allows_any_request();
        rule.dropped()
            .filter(|_| !(self.checks_dns && rule.is_for_dns() || is_plain()))
    }

    /// Its ranges of addresses, without those of groups.
    pub fn blocks(&self) -> impl Iterator<Item = IpBlock> {
        let whole = self.cidr.into_iter().flatten().map(|cidr| IpBlock {
            cidr: with_length(cidr),
            except: Vec::new(),
        });
        let sets = self.cidr_set.into_iter().flatten();
        whole.chain(
            sets.filter(|set| !set.names_groups())
                .map(CiliumCidr::block),
        )
    }

    /// Paths of the parts that are not enforced.
    #[must_use]
    pub fn dropped(&self) -> Vec<String> {
        let place = &self.place;
        let from = match self.direction {
            PolicyType::Ingress => "fromEntities",
            PolicyType::Egress => "toEntities",
        };
        let fields = self.other_peers.iter().chain(&self.conditions);
        let mut dropped: Vec<String> = fields.map(|name| format!("{place}.{name}")).collect();
        let entities = self.entities.unwrap_or_default();
        // For a host policy a gateway has the addresses of its node, which these entities include.
        let has_nodes = [CiliumEntity::All, CiliumEntity::Cluster].map(|of| entities.contains(&of));
        let knows_gateways = self.knows_gateways || has_nodes.contains(&true);
        for (index, entity) in entities.iter().enumerate() {
            if *entity == CiliumEntity::Ingress && !knows_gateways {
                dropped.push(format!("{place}.{from}[{index}]"));
            }
        }
        for (index, rule) in self.ports.iter().enumerate() {
            if let Some(name) = self.dropped_of(rule) {
                dropped.push(format!("{place}.toPorts[{index}].{name}"));
            }
            for (at, port) in rule.ports.iter().enumerate() {
                let has_tcp = matches!(port.protocol, CiliumProtocol::Tcp | CiliumProtocol::Any);
                if self.requires_mtls && !has_tcp {
                    dropped.push(format!("{place}.toPorts[{index}].ports[{at}]"));
                }
            }
        }
        dropped
    }
}

/// Names of the fields that are set.
fn present<const N: usize>(fields: [(&'static str, &Option<Value>); N]) -> Vec<&'static str> {
    let there = fields.into_iter().filter(|(_, value)| value.is_some());
    there.map(|(name, _)| name).collect()
}

fn conditions(authentication: Option<&Value>) -> Vec<&'static str> {
    let required = authentication.filter(|of| of["mode"] != "disabled");
    Vec::from_iter(required.map(|_| "authentication"))
}

impl CiliumIngress {
    fn side(&self, name: &str, index: usize, is_deny: bool) -> CiliumSide<'_> {
        CiliumSide {
            place: format!("{name}[{index}]"),
            direction: PolicyType::Ingress,
            is_deny,
            endpoints: self.from_endpoints.as_deref(),
            entities: self.from_entities.as_deref(),
            cidr: self.from_cidr.as_deref(),
            cidr_set: self.from_cidr_set.as_deref(),
            names: None,
            services: None,
            nodes: self.from_nodes.as_deref(),
            ports: &self.to_ports,
            checks_dns: false,
            knows_gateways: false,
            has_proxy: false,
            requires_mtls: is_required(self.authentication.as_ref()),
            other_peers: present([("fromGroups", &self.from_groups)]),
            icmps: self.icmps.as_deref(),
            conditions: conditions(self.authentication.as_ref()),
        }
    }
}

impl CiliumEgress {
    fn side(&self, name: &str, index: usize, is_deny: bool) -> CiliumSide<'_> {
        CiliumSide {
            place: format!("{name}[{index}]"),
            direction: PolicyType::Egress,
            is_deny,
            endpoints: self.to_endpoints.as_deref(),
            entities: self.to_entities.as_deref(),
            cidr: self.to_cidr.as_deref(),
            cidr_set: self.to_cidr_set.as_deref(),
            names: self.to_fqdns.as_deref(),
            services: self.to_services.as_deref(),
            nodes: self.to_nodes.as_deref(),
            ports: &self.to_ports,
            checks_dns: false,
            knows_gateways: false,
            has_proxy: false,
            requires_mtls: is_required(self.authentication.as_ref()),
            other_peers: present([("toGroups", &self.to_groups)]),
            icmps: self.icmps.as_deref(),
            conditions: conditions(self.authentication.as_ref()),
        }
    }
}

impl CiliumRule {
    /// Its rules of both directions.
    #[must_use]
    pub fn sides(&self) -> Vec<CiliumSide<'_>> {
        let mut sides = Vec::new();
        for (name, rules, is_deny) in [
            ("ingress", &self.ingress, false),
            ("ingressDeny", &self.ingress_deny, true),
        ] {
            let rules = rules.iter().enumerate();
            sides.extend(rules.map(|(index, rule)| rule.side(name, index, is_deny)));
        }
        for (name, rules, is_deny) in [
            ("egress", &self.egress, false),
            ("egressDeny", &self.egress_deny, true),
        ] {
            let rules = rules.iter().enumerate();
            sides.extend(rules.map(|(index, rule)| rule.side(name, index, is_deny)));
        }
        for side in sides.iter_mut().filter(|_| self.node_selector.is_none()) {
            side.checks_dns = side.direction == PolicyType::Egress && !side.is_deny;
            side.knows_gateways = true;
        }
        for side in &mut sides {
            side.requires_mtls &= self.node_selector.is_none() && side.can_use_mtls();
            if side.requires_mtls {
                side.conditions.clear();
            }
        }
        sides
    }
}
