//! Finds the [excluded pairs](clustermesh_api::exclusions) among this node's features.

use std::sync::Arc;

use anyhow::bail;
use clustermesh_api::exclusions::{Part, among};
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::in_force::EXCLUDED_FEATURES;
use clustermesh_process::Drain;

use crate::base::config::{Config, Masquerade, Routing};
use crate::contract::feature::Feature;
use crate::contract::lifecycle::{Lifecycle, Setup};
use crate::contract::node::Node;
use crate::lb::dsr;
use crate::nat64::Nat64;
use crate::policy::PolicyFeature;

fn is_configured(config: &Config, part: Part) -> bool {
    match part {
        Part::Chaining => config.chaining.enabled,
        Part::CloudAddresses => config.cloud_addresses,
        Part::Encapsulation => config.routing != Routing::Direct,
        Part::NativeRouting => config.routing == Routing::Direct,
        Part::Srv6 => config.routing == Routing::Srv6,
        Part::LocalEncryption => config.encryption.for_model().covers(&config.cluster, true),
        Part::Masquerading => {
            config.masquerade == Masquerade::On || !config.masquerade_except.is_empty()
        }
        Part::KubeProxyReplacement => config.kube_proxy_replacement,
        Part::Dsr => dsr::is_enabled(config),
        Part::Nat64 => Nat64::prefix(config).is_some(),
        Part::Vm => config.machine.is_some(),
        // The records decide.
        Part::ChainingWithoutProxy
        | Part::HostFirewall
        | Part::L7Rules
        | Part::DnsRules
        | Part::Mtls
        | Part::ServiceRoutes
        | Part::Ingress
        | Part::EgressGateway
        | Part::Overlap => false,
    }
}

/// Refuses a configuration that the agent could not enforce.
pub(crate) fn check(config: Config) -> anyhow::Result<Config> {
    if let Some(exclusion) = among(|part| is_configured(&config, part)).find(|of| of.is_refused) {
        bail!("{exclusion}");
    }
    Ok(config)
}

/// Warns of the others.
pub struct ExclusionsFeature {
    node: Node,
    policy: Arc<PolicyFeature>,
}

#[tonic::async_trait(?Send)]
impl Lifecycle for ExclusionsFeature {
    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        Ok(Self {
            node: setup.node.clone(),
            policy: setup.node.features.get()?,
        })
    }
}

impl ExclusionsFeature {
    fn causes(&self) -> Vec<String> {
        let (config, records) = (&self.node.config, &self.node.reconciler);
        let is_used = |part| match part {
            Part::L7Rules => self.policy.http_grants().is_some_and(|all| !all.is_empty()),
            Part::ChainingWithoutProxy => self.node.excludes_proxy(),
            Part::DnsRules => self.policy.has_dns_rules(),
            Part::Mtls => self.policy.uses_mtls(),
            _ => {
                is_configured(config, part)
                    || records.read(|snapshot| snapshot.uses(part)) == Some(true)
            }
        };
        let mut causes = Vec::from_iter(among(is_used).map(ToString::to_string));
        let has_host_policy = is_used(Part::HostFirewall) && !config.chaining.enabled;
        if has_host_policy && config.kube_proxy_replacement {
            let lost = records.read(|snapshot| snapshot.denials_lost_by_snat());
            causes.extend(lost.unwrap_or_default());
        }
        if has_host_policy {
            causes.extend(
                records
                    .read(|snapshot| snapshot.closed_listeners(config.kube_proxy_replacement))
                    .unwrap_or_default(),
            );
        }
        causes
    }
}

impl Feature for ExclusionsFeature {
    fn start(self: Arc<Self>, _: &Drain) -> anyhow::Result<()> {
        Ok(())
    }

    fn conditions(&self, found: &mut Vec<Condition>) {
        found.extend(
            self.causes()
                .into_iter()
                .map(|cause| EXCLUDED_FEATURES.raise("", cause)),
        );
    }
}
