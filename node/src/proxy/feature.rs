//! The proxy as a feature of the agent.

use std::path::PathBuf;
use std::sync::{Arc, PoisonError};

use anyhow::Context as _;
use clustermesh_api::exclusions::{self, Part};
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::features::PROXY_WITHOUT_FAILOVER;
use clustermesh_conditions::catalogue::in_force::{PROXY_FAILS, SETTING_IGNORED};
use clustermesh_process::Drain;
use clustermesh_proxy_core::feed::{DIRECTORY_NAME, Event, Item, SOCKET_NAME, Telemetry};
use clustermesh_rpc::v1::denial::Reason;
use tracing::warn;

use super::config::Proxy;
use super::requests::verdict;
use super::{ProxyFeature, ProxyMetrics, Source, Sources, health, liveness, rules};
use crate::base::config::Config;
use crate::base::config::section::SectionReader;
use crate::base::metrics::label;
use crate::base::root_socket::listen_for_root;
use crate::contract::feature::Feature;
use crate::contract::findings::Findings;
use crate::contract::inputs::Topic;
use crate::contract::lifecycle::{Lifecycle, Setup};
use crate::flows::FlowsFeature;

/// The fault of a proxy whose queue to the agent is full.
const EVENT_LOST: &str = "event_lost";
const ENABLE: &str =
    "set the Helm value proxy.enabled=true, or run `systemctl enable --now clustermesh-proxy`";
/// Causes, each with its remedy.
const MISSING: [&str; 2] = [
    "L7 rules, mTLS, routes or gateways need this node's proxy, and none accepts connections: their connections are dropped",
    ENABLE,
];
const MISSING_ON_MACHINE: [&str; 2] = [
    "L7 rules, mTLS or gateways need this machine's proxy, and none accepts connections: their connections are dropped",
    "install clustermesh-proxy with its unit, and run `systemctl enable --now clustermesh-proxy`",
];
const HANGS: [&str; 2] = [
    "the proxy hangs: connections under L7 rules or mTLS, and those of routes and gateways, get no answer",
    "delete this node's pod of clustermesh-proxy, or run `systemctl kill --signal=KILL clustermesh-proxy`",
];
const NOT_AUDITED: [&str; 2] = [
    "policies in audit mode have L7 rules, and no proxy is connected: flows do not show which requests they would refuse",
    ENABLE,
];
const REDUCED: [&str; 2] = [
    "L7 rules select this machine, and its proxy needs eBPF programs, which reduced mode lacks",
    "give the agent CAP_SYS_ADMIN, and join again",
];
const NO_FLOWS: &str = "proxy.traces_otlp and proxy.flow_headers have no effect, because this node records no flows. \
     Set hubble.enabled = true";

#[tonic::async_trait(?Send)]
impl Lifecycle for ProxyFeature {
    const SECTION: Option<SectionReader> = Some(SectionReader::of::<Proxy>());

    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        let has_flows = setup.node.features.get::<FlowsFeature>()?.outside.is_some();
        let telemetry = setup.node.config.section::<Proxy>().telemetry();
        let is_wanted = has_flows && telemetry != Telemetry::default();
        let sources = Arc::new(Sources {
            telemetry: is_wanted.then_some(Item::Telemetry(telemetry)),
            ..Sources::default()
        });
        Ok(Self {
            node: setup.node.clone(),
            endpoints: Arc::clone(setup.endpoints),
            prober: Arc::clone(setup.prober),
            hangs: Default::default(),
            findings: Findings::new(&setup.node.inputs),
            metrics: ProxyMetrics::register(setup.registry),
            rules: Source::new(&sources, "policy"),
            health: Source::new(&sources, "health"),
            policy: setup.node.features.get()?,
            lb: setup.node.features.get()?,
            without_failover: Default::default(),
            sources,
            subscribers: Default::default(),
            request_subscribers: Default::default(),
            fault: Default::default(),
        })
    }

    fn paths(config: &Config) -> Vec<PathBuf> {
        [SOCKET_NAME, DIRECTORY_NAME]
            .map(|name| config.run_dir.join(name))
            .into()
    }
}

impl Feature for ProxyFeature {
    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()> {
        let listener = listen_for_root(
            "the proxy's socket",
            &self.node.config.run_dir.join(SOCKET_NAME),
        )?;
        let (feature, flows) = (Arc::clone(&self), self.node.features.get::<FlowsFeature>()?);
        let collector = self.node.config.section::<Proxy>().traces_otlp.clone();
        if !collector.is_empty() {
            let started = flows.export_spans(&collector, drain);
            started.context("proxy.traces_otlp")?;
        }
        let on_event = move |event| feature.take(&flows, event);
        drain.spawn(
            "proxy-feed",
            self.sources.feed.clone().serve(listener, on_event),
        );
        let input = self.node.inputs.track("proxy", &[Topic::Policies]);
        drain.spawn("proxy-health", health::run(Arc::clone(&self)));
        drain.spawn("proxy-liveness", liveness::run(Arc::clone(&self)));
        drain.spawn("proxy-rules", rules::run(self, input, drain.clone()));
        Ok(())
    }

    fn conditions(&self, found: &mut Vec<Condition>) {
        self.findings.add_to(found);
        found.extend(self.problem());
        let why = self.without_failover.borrow().clone();
        let cause =
            why.map(|why| format!("connections under L7 rules or mTLS do not fail over: {why}"));
        found.extend(cause.map(|cause| PROXY_WITHOUT_FAILOVER.raise("", cause)));
        let asked = self.node.config.section::<Proxy>().telemetry();
        if self.sources.telemetry.is_none() && asked != Telemetry::default() {
            found.push(SETTING_IGNORED.raise("", NO_FLOWS));
        }
    }
}

impl ProxyFeature {
    /// Why connections that need the proxy are dropped.
    pub(super) fn problem(&self) -> Option<Condition> {
        let raise = |[cause, remedy]: [&str; 2]| PROXY_FAILS.raise("", cause).with_remedy(remedy);
        let is_audited = |item: &Item| matches!(item, Item::Audit(_));
        let has_rules = || self.has_entry(|item| matches!(item, Item::Policy(_)));
        let is_serving = *self.serving().borrow();
        if *self.hangs.borrow() {
            Some(raise(HANGS))
        } else if !self.has_entry(|item| !matches!(item, Item::Audit(_) | Item::Telemetry(_))) {
            (!is_serving && self.has_entry(is_audited)).then(|| raise(NOT_AUDITED))
        } else if self.node.signals.reduced.borrow().is_some() && has_rules() {
            Some(raise(REDUCED))
        } else if self.node.excludes_proxy() && has_rules() {
            exclusions::message([Part::ChainingWithoutProxy, Part::L7Rules])
                .map(|cause| PROXY_FAILS.raise("", cause))
        } else if is_serving {
            let fault = self.fault.lock().unwrap_or_else(PoisonError::into_inner);
            let fault = fault.as_ref()?;
            Some(PROXY_FAILS.raise(
                "",
                format!("the proxy drops connections under L7 rules: {fault}"),
            ))
        } else if self.node.config.machine.is_some() {
            Some(raise(MISSING_ON_MACHINE))
        } else {
            Some(raise(MISSING))
        }
    }

    pub(super) fn has_entry(&self, is_meant: impl Fn(&Item) -> bool) -> bool {
        let all = self.sources.entries.borrow();
        let mut entries = all.values().flatten().flat_map(|of| of.values());
        entries.any(|entry| is_meant(&entry.value))
    }

    fn take(&self, flows: &FlowsFeature, event: Event) {
        let subscribers = self
            .subscribers
            .read()
            .unwrap_or_else(PoisonError::into_inner);
        subscribers.iter().for_each(|subscriber| subscriber(&event));
        match event {
            Event::Request(exchange) => self.take_requests(flows, |take| take(*exchange)),
            Event::Requests(batch) => {
                if let Err(error) = self.take_requests(flows, |take| batch.unpack(take)) {
                    warn!(%error, "some requests of the proxy have no flows and no metrics; this is a bug, please report it");
                }
            }
            Event::ServerName(refused) => {
                if !refused.audited {
                    self.policy.note_refusal(
                        Reason::ServerName,
                        refused.source,
                        refused.identity,
                        refused.destination,
                        refused.is_egress,
                    );
                }
                flows.record_server_name(*refused);
            }
            Event::Denied(denied) => flows.record_denied(denied),
            Event::Mtls(report) => flows.record_mtls(&report),
            Event::Kafka(exchange) => {
                let kind = label("verdict", verdict(exchange.denied));
                self.metrics.kafka_requests.get_or_create(&kind).inc();
                if exchange.denied {
                    self.policy.note_refusal(
                        Reason::Kafka,
                        exchange.source,
                        exchange.source_identity,
                        exchange.destination,
                        exchange.is_egress,
                    );
                }
                flows.record_kafka(*exchange);
            }
            Event::Faults { reason, count } => {
                if reason == EVENT_LOST {
                    flows.record_lost(count);
                }
                self.metrics
                    .faults
                    .get_or_create(&label("reason", &reason))
                    .inc_by(count);
            }
            Event::GatewayWarnings(_) => {}
            Event::Refused {
                backend,
                is_verified,
            } => self.lb.note_refusal(backend, is_verified),
            Event::Enforcing {
                fault,
                without_failover,
            } => {
                self.without_failover.send_replace(without_failover);
                *self.fault.lock().unwrap_or_else(PoisonError::into_inner) = fault;
            }
        }
    }
}
