//! Load balancing as a feature of the agent.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use clustermesh_api::limits::MAX_SERVICES_NAMED;
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::features::{
    BACKEND_EJECTED, BACKEND_REFUSES, SERVICE_REFUSES,
};
use clustermesh_conditions::catalogue::in_force::SETTING_IGNORED;
use clustermesh_ebpf::abi::{CONFIG_BALANCE, CONFIG_DSR};
use clustermesh_node_core::endpoints::cni::{CniError, code};
use clustermesh_node_core::lb::outliers::SUSPECTS_MAX;
use clustermesh_process::Drain;
use clustermesh_process::step::{Purpose, Step};
use tokio::sync::{broadcast, watch};

use super::config::LoadBalancer;
use super::{
    LbFeature, LbMetrics, departures, dsr, ejection, external, outliers, remapped, resets,
    service_health, survey, udp_sockets, unanswered,
};
use crate::base::config::Config;
use crate::base::config::section::SectionReader;
use crate::contract::feature::{Admission, Feature};
use crate::contract::findings::{Findings, ServiceFindings};
use crate::contract::inputs::Topic;
use crate::contract::lifecycle::{Lifecycle, Setup, Uninstall};
use crate::endpoints::sidecar_faults;
use crate::health::HealthFeature;
use crate::kernel::sockets::Visitor;

/// Number of refusing backends, and of ejected ones, that the status names.
const REFUSING_NAMED_MAX: usize = 10;

#[tonic::async_trait(?Send)]
impl Lifecycle for LbFeature {
    const SECTION: Option<SectionReader> = Some(SectionReader::of::<LoadBalancer>());

    fn paths(config: &Config) -> Vec<PathBuf> {
        vec![config.state_dir.join(departures::FINISHED_FILE)]
    }

    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        let node = setup.node.clone();
        let replaces_kube_proxy = node.config.kube_proxy_replacement;
        node.settings
            .set_flag(CONFIG_BALANCE, replaces_kube_proxy)?;
        node.settings
            .set_flag(CONFIG_DSR, dsr::is_enabled(&node.config))?;
        Ok(Self {
            liveness: node.features.get::<HealthFeature>()?.liveness.clone(),
            is_filled: watch::Sender::new(!replaces_kube_proxy),
            without_xdp: watch::Sender::default(),
            findings: Findings::new(&node.inputs),
            ignored_settings: ServiceFindings::new(&node.inputs),
            refusals: broadcast::Sender::new(SUSPECTS_MAX),
            metrics: LbMetrics::register(setup.registry),
            node,
        })
    }

    async fn uninstall(_: &Uninstall<'_>) -> anyhow::Result<()> {
        Ok(crate::netlink::delete_table(udp_sockets::TABLE).await?)
    }
}

#[tonic::async_trait]
impl Feature for LbFeature {
    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()> {
        drain.spawn("lb-outliers", outliers::run(self.clone(), drain.clone()));
        drain.spawn("lb-ejection", ejection::run(self.clone(), drain.clone()));
        drain.spawn(
            "lb-unanswered",
            unanswered::run(self.clone(), drain.clone()),
        );
        drain.spawn(
            "lb-service-health",
            service_health::run(self.clone(), drain.clone()),
        );
        match Visitor::start() {
            Ok(visitor) => {
                let task = resets::run(self.clone(), visitor.clone(), drain.clone());
                drain.spawn("lb-resets", task);
                let task = remapped::run(self.clone(), visitor.clone(), drain.clone());
                drain.spawn("lb-remapped", task);
                let task = departures::run(self.clone(), visitor.clone(), drain.clone());
                drain.spawn("lb-departures", task);
                let task = survey::run(self.clone(), visitor.clone(), drain.clone());
                drain.spawn("lb-survey", task);
                let task = udp_sockets::run(self.clone(), visitor, drain.clone());
                drain.spawn("lb-udp-sockets", task);
            }
            Err(error) => {
                static INSPECT: Step = Step::new(
                    Purpose::KernelFeature,
                    "cannot inspect sockets; connected UDP sockets keep backends that are gone, and no TCP connection is reset",
                );
                INSPECT.fail(error);
            }
        }
        if self.node.config.kube_proxy_replacement {
            if super::has_health_port(&self.node.config) {
                let task = external::answer_probes(self.clone(), drain.clone());
                drain.spawn("lb-node-health", task);
            }
            let topics = &[Topic::Services, Topic::Maps];
            let input = self.node.inputs.track("lb", topics);
            drain.spawn("lb", external::run(self, input, drain.clone()));
        } else {
            drain.spawn_finite("lb", external::clear(self));
        }
        Ok(())
    }

    /// Without the entries of NodePorts, the new programs would let the host reset their connections.
    async fn wait_filled(&self) {
        let _ = self.is_filled.subscribe().wait_for(|is| *is).await;
    }

    async fn admit<'a>(&'a self, pod: &mut Admission<'a>) -> Result<(), CniError> {
        if pod.host_ports.is_empty() || self.node.config.kube_proxy_replacement {
            return Ok(());
        }
        Err(CniError::new(
            code::INVALID_CONFIG,
            "this agent opens no ports of the host",
            "set kube_proxy_replacement, or give the capability portMappings to the plugin portmap instead",
        ))
    }

    fn conditions(&self, found: &mut Vec<Condition>) {
        self.findings.add_to(found);
        let sidecars = sidecar_faults(&self.node.pods.borrow());
        let ignored = sidecars.into_iter().chain(self.ignored_dsr_settings());
        found.extend(ignored.map(|cause| SETTING_IGNORED.raise("", cause)));
        self.ignored_settings.add_to(found, || {
            let mut ignored = self.ignored_dsr_annotations();
            ignored.extend(self.ignored_failover_settings());
            ignored.extend(self.ignored_outlier_detection());
            ignored
        });
        let model = self.node.reconciler.snapshot();
        let refusing = model.iter().flat_map(|model| model.refusing());
        for backend in refusing.take(REFUSING_NAMED_MAX) {
            let cause = "it refuses connections although it is reported as ready; new ones go to other backends";
            found.push(BACKEND_REFUSES.raise(format!("backend {backend}"), cause));
        }
        let services = model.iter().flat_map(|model| model.refusing_services());
        for (service, (port, target_port)) in services.take(MAX_SERVICES_NAMED) {
            let cause = format!(
                "calls to port {port} fail: all backends refuse connections at port {target_port}, although they are reported as ready"
            );
            found.push(SERVICE_REFUSES.raise(format!("service {service}"), cause));
        }
        let ejected = model
            .iter()
            .flat_map(|model| model.ejected().values().flatten());
        for backend in BTreeSet::from_iter(ejected)
            .into_iter()
            .take(REFUSING_NAMED_MAX)
        {
            let cause = "it is ejected, because its handshakes fail or are slow; new connections go to other backends";
            found.push(BACKEND_EJECTED.raise(format!("backend {backend}"), cause));
        }
    }
}

impl LbFeature {
    fn ignored_outlier_detection(&self) -> Vec<Condition> {
        let model = self.node.reconciler.snapshot();
        let services = model.iter().flat_map(|model| model.unwatched_services());
        let found = services.take(MAX_SERVICES_NAMED).map(|(name, reason)| {
            let cause = format!("failover.outlierDetection ejects no backend: {reason}");
            SETTING_IGNORED
                .raise(format!("service {name}"), cause)
                .with_remedy("rely on the Service's health checks there, or remove the setting")
        });
        found.collect()
    }

    fn ignored_failover_settings(&self) -> Option<Condition> {
        if self.node.config.node_probe_interval_ms != 0 {
            return None;
        }
        let model = self.node.reconciler.snapshot()?;
        let (name, _) = model.declared_services().find(|(_, service)| {
            let failover = service.failover;
            (failover.has_reset_setting() && failover.reset_delay_seconds().is_some())
                || service.clusters.nearest
        })?;
        let cause = format!(
            "the failover settings of service {name} need probes of nodes; set node_probe_interval_ms above 0"
        );
        Some(SETTING_IGNORED.raise("", cause))
    }
}
