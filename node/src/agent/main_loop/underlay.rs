//! Follows the underlay when its devices are recreated or renamed, or its addresses move or change.

use std::time::{Duration, Instant};

use clustermesh_conditions::catalogue::agent::{UNDERLAY_DIFFERS, UNDERLAY_UNUSABLE};
use clustermesh_ebpf::abi::{NODE_DIRECT, NODE_ENCRYPTED, NODE_PRESENT, is_v4_mapped};
use clustermesh_node_core::Observation;
use clustermesh_node_core::kernel::tables::ip;
use tracing::info;

use super::MainLoop;

/// The agent follows a change of addresses once it has lasted this long, because all other nodes must learn of it.
/// It follows other changes at once.
const ADDRESSES_SETTLE: Duration = Duration::from_secs(2);

impl MainLoop {
    /// Checks the underlay and follows a change. An unusable underlay is checked again.
    pub(super) async fn check_underlay(&mut self) {
        let (netlink, config) = (&self.handles.netlink, &self.node.config);
        let (found, fault) = match self.underlay.find_again(netlink, config).await {
            Ok(found) => found,
            Err(error) => return self.underlay_fault(&error),
        };
        let warning = fault.map(|fault| {
            format!(
                "the agent uses {} as underlay, by this node's addresses, but would not after a restart: {fault:#}",
                found.device_names().join(", ")
            )
        });
        self.node.findings.set(&UNDERLAY_DIFFERS, warning);
        if found == self.underlay && !self.is_underlay_mixed {
            self.underlay_next = None;
            self.set_underlay_works(true);
            self.node.findings.set(&UNDERLAY_UNUSABLE, None);
            return;
        }
        if !found.has_addresses_of(&self.underlay) {
            let due = match &self.underlay_next {
                Some((next, due)) if *next == found => *due,
                _ => Instant::now() + ADDRESSES_SETTLE,
            };
            if Instant::now() < due {
                if self.underlay.is_lost_in(&found) {
                    self.set_underlay_works(false);
                }
                self.underlay_next = Some((found, due));
                return;
            }
        }
        let before = std::mem::replace(&mut self.underlay, found);
        let followed = self.follow_underlay().await;
        self.is_underlay_mixed = followed.is_err();
        if let Err(error) = followed {
            self.underlay = before;
            return self.underlay_fault(&error);
        }
        self.underlay_next = None;
        self.set_underlay_works(true);
        self.node.findings.set(&UNDERLAY_UNUSABLE, None);
        self.node.metrics.underlay_changes.inc();
        info!(
            now = ?self.underlay,
            ?before,
            "the underlay has changed; traffic now uses its new devices and addresses"
        );
    }

    fn set_underlay_works(&mut self, works: bool) {
        self.underlay_token = (!works).then(|| self.startup.token("a usable underlay device"));
    }

    fn underlay_fault(&mut self, error: &anyhow::Error) {
        self.underlay_next = None;
        self.set_underlay_works(false);
        self.node.findings.set(&UNDERLAY_DIFFERS, None);
        let cause = format!("the underlay is unusable: {error:#}");
        self.node.findings.set(&UNDERLAY_UNUSABLE, Some(cause));
    }

    /// Moves everything that depends on the underlay to its new state. Programs come first, so that packets to the new
    /// address are accepted. Routes and paths follow. The session comes last, because it tells other nodes.
    async fn follow_underlay(&mut self) -> anyhow::Result<()> {
        self.update_programs().await?;
        self.routes_written.clear();
        self.ensure_routes().await?;
        tokio::task::block_in_place(|| self.reroute_nodes())?;
        let now = &self.underlay;
        let before = self.node.signals.underlay.send_replace(now.clone());
        let is_gone = |held| !now.addresses.contains(held);
        if before.device_address != now.device_address || before.addresses.iter().any(is_gone) {
            // Connections from an address that is gone get no more answers.
            self.handles.client.hang_up();
        }
        if let Some(facts) = &self.facts {
            self.handles.encryption.write_prefixes(facts)?;
        }
        Ok(())
    }

    /// Writes the present devices into the node map, which names one for each node.
    pub(super) fn reroute_nodes(&self) -> anyhow::Result<()> {
        let (underlay, reconciler) = (&self.underlay, &self.node.reconciler);
        reconciler.observe(Observation::Underlay(
            underlay.addresses.clone(),
            [underlay.path_v4, underlay.path_v6],
        ));
        if reconciler.snapshot().is_some_and(|of| !of.is_listed())
            && self.reroute_unlisted_nodes()?
        {
            reconciler.reread_maps();
        }
        Ok(())
    }

    /// Changes the devices in the node map itself, and returns whether any was another one. The model writes nothing
    /// before a complete listing, which takes as long as the server is down.
    pub(super) fn reroute_unlisted_nodes(&self) -> anyhow::Result<bool> {
        let mut nodes = self.node.maps.nodes.entries()?;
        nodes.retain_mut(|(_, node)| {
            let path = match is_v4_mapped(&node.endpoint) {
                true => self.underlay.path_v4,
                false => self.underlay.path_v6,
            };
            // Encrypted nodes are reached by a WireGuard device.
            let is_on_underlay = node.flags & (NODE_PRESENT | NODE_ENCRYPTED) == NODE_PRESENT;
            path.filter(|_| is_on_underlay).is_some_and(|path| {
                let vpn = self
                    .vpn
                    .routes
                    .get(&ip(&node.endpoint))
                    .filter(|_| node.flags & NODE_DIRECT == 0);
                let device = vpn.map_or(path.egress_ifindex, |of| of.ifindex);
                std::mem::replace(&mut node.egress_ifindex, device) != device
            })
        });
        self.node.maps.nodes.upsert(&nodes)?;
        Ok(!nodes.is_empty())
    }
}
