//! An egress `ipBlock` with the prefix /0 means the internet, as do its two halves, and opens no node.
//!
//! Cilium matches only external addresses with such a block, and other plugins match everybody. Authors for the latter rely on two
//! more things, which therefore stay open. One is the pods of their cluster. The other is the API server, if they name its own port.

use std::collections::BTreeSet;

use clustermesh_api::manifest::PolicyType;
use clustermesh_ebpf_abi::{POLICY_PORT_BITS, all_of_cluster};
use ipnetwork::IpNetwork;

use super::peer_pods::covers;
use super::{PortPrefix, Rule};
use crate::policy::{PolicyNode, PolicyRecords, Subject};

/// A rule with this port means web servers, also where the API server has it.
const HTTPS_PORT: u16 = 443;

impl PolicyRecords {
    /// Takes such blocks out of a rule for pods of the identity `own`. Returns the rules that replace them.
    pub(super) fn split_internet(&self, rule: &mut Rule, own: u32) -> Vec<Rule> {
        let applies = rule.direction == PolicyType::Egress;
        let mut internet = rule.without_peers();
        internet.is_for_outside = true;
        let blocks = rule
            .blocks
            .extract_if(.., |(whole, _)| applies && whole.prefix() <= 1);
        internet.blocks = blocks.collect();
        if internet.blocks.is_empty() {
            return Vec::new();
        }
        let mut rules = vec![self.for_own_pods(&internet, own)];
        for known in self.ports.iter().filter(|known| known.is_api_server) {
            for backend in known.backends.iter().filter(|of| of.port() != HTTPS_PORT) {
                let port = PortPrefix {
                    prefix_len_bits: POLICY_PORT_BITS,
                    protocol: known.protocol,
                    port: backend.port(),
                };
                if rule.ports.contains(&port) && internet.ranges_with(backend.ip()).next().is_some()
                {
                    rules.push(
                        rule.for_addresses([backend.ip()])
                            .at_port(port.protocol, port.port),
                    );
                }
            }
        }
        rules.push(internet);
        rules
    }

    /// The rule for this cluster's pods in the blocks of `internet`.
    fn for_own_pods(&self, internet: &Rule, own: u32) -> Rule {
        let mut rule = internet.without_peers();
        let is_whole = |pods: &IpNetwork| {
            let touches = |hole: &IpNetwork| covers(hole, pods) || covers(pods, hole);
            let mut blocks = internet.blocks.iter();
            blocks.any(|(whole, holes)| covers(whole, pods) && !holes.iter().any(touches))
        };
        let ranges = self.nodes.pod_ranges(false).widened(is_whole);
        if !ranges.is_empty() && ranges.iter().all(is_whole) {
            // This needs no exception for each node's addresses in its pod CIDR.
            let cluster = self.subjects.get(&own).map(Subject::cluster);
            let local = self
                .subjects
                .iter()
                .filter(|(_, of)| Some(of.cluster()) == cluster);
            rule.others.extend(BTreeSet::from_iter(
                local.map(|(identity, _)| all_of_cluster(*identity)),
            ));
            return rule;
        }
        for pods in self.aggregated_pod_ranges(false) {
            let around = internet
                .blocks
                .iter()
                .filter(|(whole, _)| covers(whole, &pods));
            rule.blocks
                .extend(around.map(|(_, holes)| (pods, holes.clone())));
        }
        let nodes = self.nodes.iter().filter(|node| node.workload().is_none());
        let addresses = nodes.flat_map(PolicyNode::own_addresses);
        let within = addresses.filter(|of| rule.ranges_with(of.ip).next().is_some());
        rule.excepted_hosts = within.map(|of| (of.ip, of.identity)).collect();
        rule
    }
}
