//! Attaches the programs that only some nodes need: those that encrypt, replace kube-proxy, or are egress gateways.

use anyhow::Context as _;
use clustermesh_ebpf::Devices;

use super::MainLoop;
use crate::kernel::host;
use crate::lb::LbFeature;
use crate::nat64::Nat64Feature;
use crate::netlink;

impl MainLoop {
    fn is_guarded(&self) -> bool {
        self.handles.encryption.guards_uplinks()
    }

    /// Whether every uplink needs `to_network`. The host's replies to a Service's clients may leave by any of them.
    fn needs_all_uplinks(&self) -> bool {
        self.is_guarded() || self.node.config.kube_proxy_replacement
    }

    fn is_gateway(&self) -> bool {
        *self.handles.egress.is_fast_gateway.borrow()
    }

    /// Whether egress replies or the clients of Services may come by other devices than the underlay's.
    fn has_ways_in(&self) -> bool {
        self.is_gateway() || self.node.config.kube_proxy_replacement
    }

    /// Looks for devices that lead off the machine, and gives them their programs.
    pub(super) async fn guard_ways_out(&mut self) -> anyhow::Result<()> {
        if !self.needs_all_uplinks() && !self.is_gateway() && !self.has_gateway_programs {
            return Ok(());
        }
        let is_chained = self.node.config.chaining.enabled;
        self.ways_out = host::ways_out(&self.handles.netlink, self.pair, is_chained).await?;
        if self.has_ways_in() {
            self.addressed = netlink::addressed(&self.handles.netlink).await?;
        }
        // Needed even without a new device: another program may have detached ours.
        if self.facts.is_some()
            && !self.layout_changed
            && let Err(error) = self.attach_to_devices()
        {
            if !self.is_guarded() {
                return Err(error);
            }
            // The next check tries again.
            let reasons = vec![format!("{error:#}")];
            let unguarded = &self.handles.encryption.signals.unguarded;
            unguarded.send_replace(reasons);
        }
        Ok(())
    }

    /// Sets the NAT64 translator up, repairs it, or removes it, as the settings say.
    pub(super) async fn ensure_translator(&self) -> anyhow::Result<()> {
        let (handles, net_ifindex) = (&self.handles, self.pair.net_ifindex);
        let nat64 = self.node.features.get::<Nat64Feature>()?;
        nat64
            .ensure(
                &handles.netlink,
                &handles.datapath,
                net_ifindex,
                &self.underlay,
            )
            .await
    }

    pub(super) fn attach_to_devices(&mut self) -> anyhow::Result<()> {
        let mut wireguard = self.handles.encryption.ifindexes();
        // A device that has ended is the encryption's fault to report. It leaves no uplink unguarded.
        wireguard.retain(|index| netlink::interface_name(*index).is_some());
        let (is_guarded, is_gateway) = (self.is_guarded(), self.is_gateway());
        let underlay = &self.underlay.devices;
        let (translates, mut ways_in) = (self.has_ways_in(), Vec::new());
        if translates {
            // A card without an address belongs to a bond or a bridge, which sees its packets.
            let is_way_in =
                |index: &&u32| self.addressed.contains(index) && !underlay.contains(index);
            ways_in.extend(self.ways_out.iter().filter(is_way_in));
        }
        let mut ways_out = Vec::new();
        let needs_all = self.needs_all_uplinks();
        if needs_all || is_gateway {
            let others = if needs_all { &self.ways_out } else { &ways_in };
            ways_out.extend(underlay.iter().chain(others));
            ways_out.sort_unstable();
            ways_out.dedup();
        }
        let devices = Devices {
            wireguard: &wireguard,
            ways_out: &ways_out,
            ways_in: &ways_in,
            to_pods: Some(self.pair.host_ifindex),
            from_pods: translates.then_some(self.pair.host_ifindex),
        };
        let refused = self
            .lock_datapath()
            .set_devices(&devices)
            .context("attach the eBPF programs to network devices")?;
        let lb = self.node.features.get::<LbFeature>()?;
        lb.accelerate(&mut self.lock_datapath(), underlay)?;
        self.has_gateway_programs = is_gateway;
        // Answers may come by any device. If one of them takes no program, netfilter does the SNAT.
        let mut served = Vec::new();
        if is_gateway && refused.is_empty() {
            served.extend(underlay.iter().chain(&ways_in));
        }
        self.handles.egress.gateway_devices.send_replace(served);
        if is_guarded {
            let mut reasons: Vec<String> = refused.iter().map(ToString::to_string).collect();
            let overtaken = self.lock_datapath().overtaken()?;
            let foreign = host::programs_before_ours(&overtaken);
            reasons.extend(
                foreign
                    .iter()
                    .map(|found| format!("{}; {}", found.cause, found.remedy)),
            );
            let unguarded = &self.handles.encryption.signals.unguarded;
            unguarded.send_replace(reasons);
        }
        Ok(())
    }
}
