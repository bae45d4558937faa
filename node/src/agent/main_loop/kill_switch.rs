//! Keeps the kill switch ahead of the routes that it guards.

use clustermesh_conditions::catalogue::wireguard::KILL_SWITCH_MISSING;
use clustermesh_nftables::Ip;
use clustermesh_node_core::Snapshot;
use clustermesh_node_core::encryption::kill_switch::{Carrier, Rules};
use tracing::debug;

use super::MainLoop;
use crate::kernel::host::{self, HOST_DEVICE};
use crate::nat64;

impl MainLoop {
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
        let rules = Rules {
            only_from: now.is_connector().then(|| routers.clone()),
            versions: routers.into_iter().map(Ip::of).collect(),
            services: facts.service_cidrs.clone(),
            translated: translated.into_iter().map(|(range, _)| range).collect(),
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
