//! Network policies as a feature of the agent.

use std::path::PathBuf;
use std::sync::Arc;

use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::agent::KERNEL_WRITE_FAILS;
use clustermesh_conditions::catalogue::in_force::{
    NOT_ENFORCED, POLICY_NOT_IN_STORE, POLICY_TOO_LARGE, TOO_MANY_ADDRESSES,
};
use clustermesh_node_core::Snapshot;
use clustermesh_node_core::endpoints::cni::{CniError, code};
use clustermesh_node_core::policy::Subject;
use clustermesh_process::Drain;
use clustermesh_rpc::v1::{Hello, PolicyReport, ReportApplied};

use super::host::Scope;
use super::{PolicyFeature, PolicyMetrics, addresses, conntrack, denials, host, revoked, state};
use crate::base::config::Config;
use crate::contract::feature::{Admission, Feature, Ports, Round, Stage};
use crate::contract::inputs::Topic;
use crate::contract::lifecycle::{Lifecycle, Setup, Uninstall};
use crate::netlink;

/// Fault of a machine in reduced mode that network policies select.
const SELECTED: &str = "network policies select this machine, and its kernel refuses the eBPF programs that enforce them: it \
     exchanges nothing with pods. Give the agent CAP_SYS_ADMIN, or let the machine's own firewall filter connections and \
     set policy_mode = \"audit\" in the agent's configuration";
/// Fault of a host policy that would restrict a chained node.
const BEHIND_PLUGIN: &str = "it restricts this node, whose traffic within the cluster belongs to another CNI plugin. Use that plugin's \
     host policies, and keep only allow rules with enableDefaultDeny: false";
/// The same for a connector.
const IN_CONNECTOR: &str = "it selects this connector, which is a pod and no host. Narrow its nodeSelector, and restrict the pod by a NetworkPolicy";
/// The object of a condition that concerns all network policies of this node.
const ALL_POLICIES: &str = "network policies";
/// A server of 0.3.0 refuses the objects of each name that a connected agent does not report.
const CAPABILITIES: [&str; 23] = [
    "announcement-fields",
    "bgp-options",
    "connection-drains",
    "drills",
    "gateway-settings",
    "host-policy-egress",
    "host-policy-ingress",
    "load-balancer-pools",
    "mtls",
    "policy-api-server-denials",
    "policy-default-local-cluster",
    "policy-node-labels",
    "policy-own-node-denials",
    "policy-reserved-peers",
    "policy-tiers",
    "service-active-cluster",
    "service-min-ready",
    "service-pods-only",
    "service-reset-delay",
    "service-routes",
    "service-same-node",
    "service-source-ranges",
    "tracing-policies",
];

impl PolicyFeature {
    /// The policies that this node does not enforce as the store has them.
    pub(super) fn unenforced(&self) -> Vec<Condition> {
        let (config, mut found) = (&self.node.config, Vec::new());
        let mut unenforced =
            |object: String, detail: &str| found.push(NOT_ENFORCED.raise(object, detail));
        let is_reduced = self.node.signals.reduced.borrow().is_some();
        if is_reduced && self.selects_any() == Some(true) {
            unenforced(ALL_POLICIES.to_owned(), SELECTED);
        }
        if let Some(now) = self
            .node
            .reconciler
            .snapshot()
            .filter(|now| !now.policies().is_empty())
        {
            let obstacle = (config.chaining.enabled.then_some(BEHIND_PLUGIN))
                .or_else(|| now.is_connector().then_some(IN_CONNECTOR));
            if let Some(obstacle) = obstacle {
                for policy in now
                    .policies()
                    .restricting_node(&config.cluster, &config.node)
                {
                    unenforced(policy.to_string(), obstacle);
                }
            }
            let lacking = super::lack_of_hosts(&self.lock().lacking_hosts);
            for fault in lacking.into_iter().chain(self.address_fault()) {
                unenforced(ALL_POLICIES.to_owned(), &fault);
            }
        } else if let Some(cause) = self.address_fault() {
            found.push(TOO_MANY_ADDRESSES.raise("", cause));
        }
        let inner = self.lock();
        for policy in &inner.retained {
            let detail = "the new store lacks it, and it ends after ten minutes; apply it again";
            found.push(POLICY_NOT_IN_STORE.raise(policy, detail));
        }
        for of in &inner.too_large {
            found
                .push(POLICY_TOO_LARGE.raise(format!("identity {}", of.identity), super::text(of)));
        }
        if inner.has_missed {
            let cause = "cannot write all network policies; the agent's log has the error";
            found.push(KERNEL_WRITE_FAILS.raise("", cause));
        }
        found
    }
}

#[tonic::async_trait(?Send)]
impl Lifecycle for PolicyFeature {
    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        let feature = Self::take_over(setup.node.clone(), PolicyMetrics::register(setup.registry))?;
        if feature.node.config.host_firewall == Some(false) {
            tracing::warn!(
                "host_firewall = false has no effect: the node enforces each host policy that selects it"
            );
        }
        if feature.node.config.machine.is_none() {
            feature.list_addresses().await;
        }
        Ok(feature)
    }

    async fn uninstall(_: &Uninstall<'_>) -> anyhow::Result<()> {
        netlink::delete_table(addresses::TABLE).await?;
        netlink::delete_table(host::FORWARD_TABLE).await?;
        Ok(netlink::delete_table(host::TABLE).await?)
    }

    fn paths(config: &Config) -> Vec<PathBuf> {
        state::FILES.map(|name| config.state_dir.join(name)).into()
    }
}

#[tonic::async_trait]
impl Feature for PolicyFeature {
    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()> {
        self.start_compiler()?;
        let node = self.node.clone();
        let mut ports = Ports {
            udp: vec![node.config.tunnel_port],
            ..Ports::default()
        };
        for feature in node.features.all() {
            feature.ports(&mut ports);
        }
        let topics = &[
            Topic::Policies,
            Topic::Maps,
            Topic::Services,
            Topic::Announced,
            Topic::Egress,
            Topic::Routes,
        ];
        let policy = Arc::clone(&self);
        if node.config.machine.is_some() {
            let input = node
                .inputs
                .track("machine-policy", &[Topic::Policies, Topic::Maps]);
            let task = addresses::filter(policy, input, ports.clone(), drain.clone());
            drain.spawn("machine-policy", task);
        } else {
            drain.spawn("node-addresses", addresses::report(policy, drain.clone()));
        }
        for (name, scope) in [
            ("host-policy", Scope::OwnNode),
            ("host-policy-forward", Scope::OtherNodes),
        ] {
            let input = node.inputs.track(name, topics);
            let task = host::run(
                node.clone(),
                self.findings.clone(),
                scope,
                input,
                ports.clone(),
                drain.clone(),
            );
            drain.spawn(name, task);
        }
        drain.spawn(
            "policy-denials",
            denials::run(Arc::clone(&self), drain.clone()),
        );
        drain.spawn(
            "policy-resets",
            revoked::run(Arc::clone(&self), drain.clone()),
        );
        drain.spawn("conntrack-gc", conntrack::run(self, drain.clone()));
        Ok(())
    }

    fn reconcile(&self, round: &mut Round<'_>) -> bool {
        if round.stage == Stage::Prepare {
            self.observe_inputs(round);
        }
        true
    }

    fn published(&self, snapshot: &Snapshot) {
        if super::worker::lags(snapshot) {
            self.worker.wake();
        }
    }

    /// The pod's policies apply from its first packet on.
    async fn admit<'a>(&'a self, pod: &mut Admission<'a>) -> Result<(), CniError> {
        pod.held.push(Box::new(self.hold(pod.identity)));
        let subject = Subject::new(&pod.workload.namespace, pod.labels.clone());
        let enforced = self.wait_enforced(pod.identity, &subject).await;
        enforced.map_err(|error| {
            CniError::new(
                code::TRY_AGAIN_LATER,
                "the pod's network policies cannot be put in force",
                error.to_string(),
            )
        })
    }

    fn hello(&self, hello: &mut Hello) {
        self.report_addresses(hello);
        hello.host_firewall = !self.node.config.chaining.enabled && !self.is_audit();
    }

    fn report(&self, report: &mut ReportApplied) {
        let config = &self.node.config;
        report.policies = Some(PolicyReport {
            for_node: config.policies_for_node,
            to_node: config.egress_policies_for_node,
            on_trial: self.is_audit(),
            capabilities: CAPABILITIES.map(str::to_owned).into(),
            host_firewall: !config.chaining.enabled,
            denials: self.denials.lock().clone(),
            ..PolicyReport::default()
        });
    }

    fn conditions(&self, found: &mut Vec<Condition>) {
        self.findings.add_to(found);
        found.extend(self.unenforced());
    }
}
