//! The gauge of conditions, and the released gauges of single faults. A new kind of condition needs no gauge of its own.

use clustermesh_conditions::catalogue::{agent, features, in_force, wireguard};
use clustermesh_conditions::released::fill::Collected;
use clustermesh_conditions::released::{ENCRYPTION_WARNINGS, HOST_WARNINGS, is_among};
use clustermesh_conditions::{Gauges as ConditionGauges, Kind};
use prometheus_client::metrics::gauge::Gauge;

use crate::base::metrics::{Gauges, label, metrics};

metrics! {
    /// Metrics of conditions.
    pub struct ConditionMetrics in "clustermesh_node" {
        /// Conditions of this node that have outlasted their grace period, by `code` and `severity`; `clustermesh-node status` names them
        conditions: ConditionGauges,
        /// Objects that are refused, retained or not enforced now, by `reason`; `clustermesh status` names them
        problems: Gauges,
        /// Conditions of the host's network in `clustermesh-node status`
        warnings: Gauge,
        /// Pods of the first CNI plugin that are not adopted, and faults of its configuration; see `clustermesh-node status`
        chaining_faults: Gauge,
        /// Warnings in `clustermesh encryption status`
        encryption_warnings: Gauge,
        /// Faults that keep routes between Services from applying on this node; see `clustermesh-node status`
        service_route_faults: Gauge,
        /// Ports that the connector cannot open; see the log
        connector_faults: Gauge,
        /// 1 while the underlay's devices or addresses cannot be used as they are; see the log
        underlay_unusable: Gauge,
        /// 1 while the records cannot be cached on disk, so that a reboot needs the server
        record_cache_fault: Gauge,
        /// 1 while the WireGuard devices are not as the records want them; see the log
        encryption_fault: Gauge,
        /// 1 while this node cannot hold the addresses of Services that it should; see the log
        l2_fault: Gauge,
        /// 1 while this node cannot use its whole pod CIDR, or the controller reports a problem; see `clustermesh-node status`
        cloud_fault: Gauge,
        /// 1 while the node's resolver cannot listen; see the log
        dns_fault: Gauge,
        /// 1 while masquerade rules cannot be installed and pods may not reach outside networks; see the log
        masquerade_fault: Gauge,
        /// 1 while pods are not traced, or lack TracingPolicies that select them; see `clustermesh status`
        runtime_fault: Gauge,
        /// 1 while this node needs its proxy, and that does not work; see `clustermesh-node status`
        proxy_missing: Gauge,
        /// 1 while this machine cannot send the connections of its own programs to their egress gateways
        own_fault as "egress_own_fault": Gauge,
        /// 1 while this node fails to do the work of an egress gateway that policies give it; see the log
        gateway_fault as "egress_gateway_fault": Gauge,
    }
}

impl ConditionMetrics {
    /// Sets all but `conditions`, which the registry sets.
    pub(super) fn set_released(&self, collected: &Collected) {
        let count = |kinds: &[Kind]| {
            let found = collected.found.iter().filter(|held| is_among(kinds, held));
            i64::try_from(found.count()).unwrap_or(i64::MAX)
        };
        self.warnings.set(count(HOST_WARNINGS));
        self.encryption_warnings.set(count(ENCRYPTION_WARNINGS));
        self.chaining_faults.set(count(&[
            agent::CHAINING_INCOMPLETE,
            agent::CHAINING_UNPROVEN,
        ]));
        self.service_route_faults
            .set(count(&[features::ROUTE_NOT_APPLIED]));
        self.connector_faults
            .set(count(&[features::CONNECTOR_PORT_CLOSED]));
        for (gauge, kind) in [
            (&self.underlay_unusable, agent::UNDERLAY_UNUSABLE),
            (&self.record_cache_fault, agent::RECORD_CACHE_FAILS),
            (&self.encryption_fault, wireguard::WIREGUARD_FAILS),
            (&self.l2_fault, features::L2_FAILS),
            (&self.cloud_fault, features::CLOUD_ADDRESSES_MISSING),
            (&self.dns_fault, features::DNS_NOT_LISTENING),
            (&self.masquerade_fault, features::MASQUERADE_FAILS),
            (&self.runtime_fault, in_force::TRACING_FAILS),
            (&self.proxy_missing, in_force::PROXY_FAILS),
            (&self.own_fault, features::VM_EGRESS_FAILS),
            (&self.gateway_fault, features::EGRESS_GATEWAY_FAILS),
        ] {
            gauge.set(count(&[kind]).min(1));
        }
        self.problems.clear();
        for (reason, count) in collected.problem_counts() {
            self.problems
                .get_or_create(&label("reason", &reason))
                .set(count.cast_signed());
        }
    }
}
