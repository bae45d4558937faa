//! Reconciles the egress map with the records and the gateways that answer.

use std::collections::BTreeSet;

use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::features::{EGRESS_AMBIGUOUS, EGRESS_WITHOUT_GATEWAY};
use clustermesh_conditions::catalogue::in_force::EGRESS_POLICY_TOO_LARGE;
use clustermesh_ebpf::Error;
use clustermesh_ebpf::abi::CONFIG_EGRESS;
use clustermesh_node_core::Snapshot;
use clustermesh_node_core::egress::{
    Compiled, EGRESS_ENTRIES_WANTED_MAX, Place, Rank, Records, applies, compile, group,
};
use clustermesh_node_core::kernel::plan::changes;
use ipnetwork::IpNetwork;
use tracing::error;

use super::{EgressFeature, Inner, SWEEPS};
use crate::base::metrics::label;
use crate::contract::inputs::Topic;
use crate::contract::node::Node;
use crate::kernel::maps::write;

impl EgressFeature {
    /// Returns false if something must be tried again.
    pub(super) fn reconcile_map(&self, model: &Snapshot, changed: &mut Vec<Topic>) -> bool {
        let mut inner = self.lock();
        let has_changed = changed.contains(&Topic::EgressRecords);
        let mut sights = Vec::new();
        let mut left = BTreeSet::new();
        for (name, policy) in model.egress_policies() {
            let group = group(&policy.status.gateways);
            for gateway in &policy.status.gateways {
                let sight = model.see_gateway(name, gateway);
                if let Place::Node(index) = sight.place
                    && sight.rank >= Rank::Unable
                {
                    left.insert((index, group));
                }
                sights.push(sight);
            }
        }
        let (node, inside) = (model.own_node(), self.inside(model));
        // A new store may lack policies that nobody has deleted.
        let keeps_all = model.is_distrusted();
        let is_due = has_changed || inner.is_due || inner.keeps_all != keeps_all;
        if !is_due && inner.sights == sights && inner.node == node && inner.inside == inside {
            return true;
        }
        self.assign(&mut inner, model, keeps_all);
        inner.service.devices = inner.known_devices();
        let records = Records {
            policies: model.egress_policies(),
            subjects: &model.policies().subjects,
            node: node.as_ref(),
            inside: &inside,
            service: &inner.service,
        };
        let see = |name: &_, gateway: &_| model.see_gateway(name, gateway);
        let mut compiled = compile(&records, see, EGRESS_ENTRIES_WANTED_MAX);
        if keeps_all {
            for (key, value) in &inner.entries {
                if !model
                    .retained()
                    .is_relabelled(model.policies(), key.identity)
                {
                    compiled.entries.entry(*key).or_insert(*value);
                }
            }
        }
        self.find_conditions(&mut inner, model, &compiled);
        let written = self.write(&mut inner, compiled);
        inner.has_missed = written.is_err();
        inner.is_due = written.is_err();
        (inner.sights, inner.node) = (sights, node);
        (inner.inside, inner.keeps_all) = (inside, keeps_all);
        if inner.left != left {
            (inner.left, inner.sweeps) = (left, SWEEPS);
        }
        match written {
            Ok(()) => {
                changed.push(Topic::Egress);
                self.store(&mut inner);
                true
            }
            Err(cause) => {
                error!(
                    error = %cause,
                    "cannot write all egress policies to the kernel; some are missing or outdated; retrying"
                );
                let failures = &self.node.metrics.map_failures;
                failures.get_or_create(&label("map", "egress")).inc();
                // It is unknown which entries the kernel accepted.
                match self.node.maps.egress.entries() {
                    Ok(entries) => inner.entries = entries.into_iter().collect(),
                    Err(cause) => {
                        error!(error = %cause, "cannot read the egress map after a failed write; retrying")
                    }
                }
                false
            }
        }
    }

    /// Returns the networks that belong to the mesh according to the server, this machine's addresses and the API server's.
    fn inside(&self, model: &Snapshot) -> Vec<IpNetwork> {
        let signals = &self.node.signals;
        let mut own = signals.underlay.borrow().addresses.clone();
        own.extend(model.api_servers_beside_kube_proxy());
        if !model.egress_policies().is_empty() {
            own.extend(model.policies().beside_egress_gateways());
        }
        let mut inside: Vec<IpNetwork> = own.into_iter().map(IpNetwork::from).collect();
        if let Some(facts) = &*signals.facts.borrow() {
            inside.extend(&facts.service_cidrs);
            inside.extend(&facts.cluster_pod_cidrs);
        }
        inside
    }

    /// Adds new entries before it deletes old ones, because a longer prefix may replace a shorter one.
    fn write(&self, inner: &mut Inner, compiled: Compiled) -> Result<(), Error> {
        let Node { maps, settings, .. } = &self.node;
        let wanted = compiled.entries;
        let [new, old] = changes(&wanted, &inner.entries);
        write(&maps.egress, &new)?;
        settings.set_flag(CONFIG_EGRESS, !wanted.is_empty())?;
        write(&maps.egress, &old)?;
        inner.selected = wanted.keys().map(|key| key.identity).collect();
        inner.entries = wanted;
        Ok(())
    }

    fn find_conditions(&self, inner: &mut Inner, model: &Snapshot, compiled: &Compiled) {
        let metrics = &self.metrics;
        self.node.metrics.set_map_usage(&[(
            "egress",
            compiled.entries.len(),
            EGRESS_ENTRIES_WANTED_MAX,
        )]);
        let mut found = Vec::new();
        for identity in &compiled.too_large {
            let cause = "its egress policies do not fit, so its pods reach no outside network; name fewer destinations";
            found.push(EGRESS_POLICY_TOO_LARGE.raise(format!("identity {identity}"), cause));
        }
        for identity in &compiled.unclear {
            let cause = "egress policies give its pods on different nodes different addresses on this gateway, which \
                         cannot tell them apart and takes none of their packets from other nodes";
            found.push(EGRESS_AMBIGUOUS.raise(format!("identity {identity}"), cause));
        }
        let policies = model.egress_policies().iter();
        let closed: BTreeSet<String> = policies
            .filter(|(name, policy)| {
                let mut gateways = policy.status.gateways.iter();
                !gateways.any(|gateway| model.see_gateway(name, gateway).is_open())
            })
            .map(|(name, _)| name.to_string())
            .collect();
        self.findings.replace("map", found);
        let count = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        metrics.too_large.set(count(compiled.too_large.len()));
        metrics.policies_without_gateway.set(count(closed.len()));
        if std::mem::replace(&mut inner.closed, closed) != inner.closed {
            self.node.inputs.report_again();
        }
    }

    /// Adds the policies without a gateway that select a pod of this node. The others cost it no packet.
    pub(super) fn find_closed_policies(&self, found: &mut Vec<Condition>) {
        let closed = self.lock().closed.clone();
        let Some(model) = self
            .node
            .reconciler
            .snapshot()
            .filter(|_| !closed.is_empty())
        else {
            return;
        };
        let (pods, node) = (self.node.pods.borrow().clone(), model.own_node());
        let subjects = &model.policies().subjects;
        for (name, policy) in model.egress_policies() {
            let mut own = pods
                .iter()
                .filter_map(|pod| Some((pod.identity, subjects.get(&pod.identity)?)));
            if closed.contains(&name.to_string())
                && own.any(|pod| applies(name, policy, pod, node.as_ref()))
            {
                let cause =
                    "none of its gateways answers, so its pods do not reach the destinations";
                found.push(EGRESS_WITHOUT_GATEWAY.raise(format!("egress policy {name}"), cause));
            }
        }
    }
}
