//! The XDP program of direct server return, and warnings about settings that have no effect.

use anyhow::Context as _;
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::in_force::SETTING_IGNORED;
use clustermesh_ebpf::Datapath;
use clustermesh_node_core::records::FORWARDING_MODE_ANNOTATION;
use tracing::info;

use super::LbFeature;
use super::config::{Acceleration, LoadBalancer};
use crate::base::config::Config;

/// Number of Services with an ignored annotation that the status names.
const IGNORED_NAMED_MAX: usize = 10;

/// Whether this node may dispatch packets. Other nodes take none from a VM.
pub(crate) fn is_enabled(config: &Config) -> bool {
    config.kube_proxy_replacement
        && config.machine.is_none()
        && config.section::<LoadBalancer>().forwarding().allows_dsr()
}

impl LbFeature {
    /// Attaches the XDP program to the underlay's devices, or detaches it, as the settings say.
    ///
    /// # Errors
    /// The kernel refuses the program. A device without XDP is no error.
    pub fn accelerate(&self, datapath: &mut Datapath, underlay: &[u32]) -> anyhow::Result<()> {
        let config = &self.node.config;
        let is_wanted = is_enabled(config)
            && config.section::<LoadBalancer>().acceleration != Acceleration::Disabled;
        let refused = datapath
            .set_xdp(if is_wanted { underlay } else { &[] })
            .context("attach the XDP program")?;
        let reasons: Vec<_> = refused
            .iter()
            .map(|error| format!("{error}; tc forwards its packets"))
            .collect();
        let before = self.without_xdp.send_replace(reasons.clone());
        for reason in reasons.iter().filter(|reason| !before.contains(reason)) {
            info!("{reason}");
        }
        Ok(())
    }

    pub(super) fn ignored_dsr_settings(&self) -> Vec<String> {
        let (config, mut causes) = (&self.node.config, Vec::new());
        if config.machine.is_some() {
            return causes;
        }
        let settings = config.section::<LoadBalancer>();
        let forwarding = settings.forwarding();
        if settings.acceleration == Acceleration::Native {
            causes.extend(self.without_xdp.borrow().iter().cloned());
        }
        if settings.acceleration != Acceleration::Disabled && !forwarding.allows_dsr() {
            causes.push("load_balancer.acceleration has no effect with SNAT: set load_balancer.mode to dsr or hybrid".to_owned());
        }
        if forwarding.allows_dsr() && !config.kube_proxy_replacement {
            causes.push("direct server return is off: set kube_proxy_replacement".to_owned());
        }
        causes
    }

    pub(super) fn ignored_dsr_annotations(&self) -> Vec<Condition> {
        let config = &self.node.config;
        let forwarding = config.section::<LoadBalancer>().forwarding();
        let model = self
            .node
            .reconciler
            .snapshot()
            .filter(|_| config.machine.is_none());
        let services = model.iter().flat_map(|model| model.declared_services());
        let ignored = services.filter_map(|(name, service)| {
            let remedy = forwarding.mode_of(service).err()?;
            let cause = format!("{FORWARDING_MODE_ANNOTATION} is ignored; {remedy}");
            Some(SETTING_IGNORED.raise(format!("service {name}"), cause))
        });
        ignored.take(IGNORED_NAMED_MAX).collect()
    }
}
