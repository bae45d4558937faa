//! Keeps the kill switch ahead of the routes that it guards.

use std::collections::BTreeSet;

use clustermesh_conditions::catalogue::wireguard::KILL_SWITCH_MISSING;
use clustermesh_nftables::Ip;
use clustermesh_node_core::Snapshot;
use clustermesh_node_core::encryption::kill_switch::{Carrier, Rules};
use clustermesh_node_core::kernel::tables;
use ipnetwork::IpNetwork;
use tracing::debug;

use super::MainLoop;
use crate::kernel::host::{self, HOST_DEVICE};
use crate::nat64;

impl MainLoop {
    /// Stores the destinations that must not be sent clear text after a boot, when there may be neither a server nor cached records.
    ///
    /// A connector's namespace does not outlive its pod.
    pub(super) fn store_kill_switch(&mut self, now: Option<&Snapshot>) {
        let (Some(now), Some(facts)) = (now.filter(|now| !now.is_connector()), &self.facts) else {
            return;
        };
        let (mut guarded, encrypts) = (BTreeSet::new(), self.node.config.encryption.is_on());
        if encrypts {
            guarded = now.encrypted_pod_cidrs();
        }
        if !guarded.is_empty() && self.is_vm() {
            // The boot may depend on other hosts in the ranges of pods and VIPs, so only the addresses in use count.
            let frontends = now
                .wanted()
                .frontends
                .keys()
                .map(|key| tables::ip(&key.address));
            let vips =
                frontends.filter(|ip| facts.service_cidrs.iter().any(|range| range.contains(*ip)));
            guarded.extend(vips.map(IpNetwork::from));
        }
        let is_complete = !encrypts || (now.is_listed() && now.is_trusted());
        self.kill_switch
            .store(&self.node.files, guarded, is_complete);
    }

    /// Guards the destinations of a snapshot. A failure is only a warning, because without their routes all packets would leak.
    pub(super) async fn arm_kill_switch(&mut self, now: Option<&Snapshot>) {
        if !self.node.config.encryption.is_on() {
            if let Err(error) = self.kill_switch.remove().await {
                debug!(%error, "cannot look for the kill switch of an earlier run");
            }
            return;
        }
        let (Some(now), Some(facts)) = (now.filter(|now| now.is_listed()), &self.facts) else {
            return;
        };
        let (carrier, translated) = if self.is_reduced() {
            let (port, endpoints) = (self.node.config.tunnel_port, now.encrypted_endpoints());
            (Carrier::Routes { port, endpoints }, Vec::new())
        } else {
            let routes = nat64::routes(&self.node, &self.underlay, facts.pod_cidr_v6.is_some());
            (Carrier::Programs(HOST_DEVICE), routes)
        };
        let routers = host::ipam_of(facts).routers();
        // Without its local routes, a host would forward what it has just decrypted for these addresses.
        let own = [routers.clone(), host::health_addresses(facts)].concat();
        let mut confined = Vec::from_iter(own.into_iter().map(IpNetwork::from));
        // NAT64 shows pods to the other IP version by these ranges.
        confined.extend(translated.into_iter().map(|(range, _)| range));
        let rules = Rules {
            only_from: now.is_connector().then(|| routers.clone()),
            versions: routers.into_iter().map(Ip::of).collect(),
            services: facts.service_cidrs.clone(),
            confined,
            ranges: now.encrypted_pod_ranges(),
            has_stale_addresses: false,
            carrier,
        };
        let failure = self.kill_switch.follow(rules, now).await.err();
        let warning = failure.map(|error| {
            format!(
                "this host's packets to pods leave unencrypted if another program changes its routes: {error}. The kernel needs \
                 nftables; retrying"
            )
        });
        self.node.findings.set(&KILL_SWITCH_MISSING, warning);
    }
}
