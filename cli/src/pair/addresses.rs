//! Tells the user of `connect` under which addresses each cluster sees the other's pods.

use std::collections::BTreeMap;

use clap::ValueEnum;
use clustermesh_kubernetes_admin::connect::{Connected, PodAddresses, PodRanges};
use clustermesh_rpc::v1::PeerStatus;
use ipnetwork::IpNetwork;
use serde_json::{Value, json};

use crate::output;

const NEEDS_NAMES: &str = "with mapped addresses, applications that announce their own address must announce a name: Redis Sentinel, NATS, Kafka, etcd. \
    Redis Cluster needs real addresses. Allow lists such as pg_hba.conf see the mapped range. See docs/guides/cluster-mesh.md";

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Kind {
    /// Accept the ranges that collide with none of the cluster's, and map the others
    Real,
    /// Map all ranges, so that they hide no host of your network
    Mapped,
}

impl From<Kind> for PodAddresses {
    fn from(kind: Kind) -> Self {
        match kind {
            Kind::Real => Self::Real,
            Kind::Mapped => Self::Mapped,
        }
    }
}

pub(super) fn show_plan(connected: &Connected) {
    let [one, other] = &connected.clusters;
    let mut may_map = false;
    for ((cluster, peer), ranges) in [(one, other), (other, one)]
        .into_iter()
        .zip(&connected.pod_ranges)
    {
        for range in &ranges.accepted {
            output::note(&format!(
                "{cluster} accepts the pod CIDR {range} of {peer}. It hides other hosts in that range; --pod-addresses mapped avoids that"
            ));
        }
        for range in &ranges.mapped {
            output::note(&format!("{cluster} maps the pod CIDR {range} of {peer}"));
            may_map = true;
        }
        if connected.allow_overlap && *ranges == PodRanges::default() {
            output::note(&format!(
                "{cluster} has accepted no IPv4 pod CIDR of {peer}, and may map them; --pod-addresses real accepts the free ones"
            ));
            may_map = true;
        }
    }
    if may_map {
        output::note(NEEDS_NAMES);
    }
}

fn is_accepted(ranges: &PodRanges, real: &str) -> bool {
    real.parse::<IpNetwork>().is_ok_and(|real| {
        ranges
            .accepted
            .iter()
            .any(|range| range.contains(real.ip()))
    })
}

/// A connected peer is synced even before the server has read a change.
pub(super) fn are_applied(ranges: &PodRanges, peer: &PeerStatus) -> bool {
    let untaken = peer
        .mapped_pod_cidrs
        .keys()
        .filter(|real| !peer.taken_pod_cidrs.contains(real));
    let (outdated, mapped): (Vec<_>, Vec<_>) = untaken.partition(|real| is_accepted(ranges, real));
    outdated.is_empty() && mapped.len() >= ranges.mapped.len()
}

/// Shows the server's choice.
pub(super) fn show_mapped(
    cluster: &str,
    peer: &str,
    ranges: &PodRanges,
    mapped: &BTreeMap<String, String>,
) {
    for (real, here) in mapped {
        let mut text = format!("{cluster} sees {real} of {peer} as {here}");
        if is_accepted(ranges, real) {
            text = format!("warning: {text}, because that range was in use; {NEEDS_NAMES}");
        }
        output::note(&text);
    }
}

/// By the name of the cluster that sees the ranges.
pub(super) fn to_json(connected: &Connected) -> Value {
    let sides = connected.clusters.iter().zip(&connected.pod_ranges);
    sides
        .map(|(cluster, ranges)| {
            (
                cluster.clone(),
                json!({"accepted": ranges.accepted, "mapped": ranges.mapped}),
            )
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_is_awaited_but_a_collision_is_not() {
        let range: IpNetwork = "10.2.0.0/16".parse().unwrap();
        let real = PodRanges {
            accepted: vec![range],
            mapped: Vec::new(),
        };
        let mapped = PodRanges {
            accepted: Vec::new(),
            mapped: vec![range],
        };
        let applied = |peer: &PeerStatus| {
            [&real, &mapped, &PodRanges::default()].map(|ranges| are_applied(ranges, peer))
        };
        let mut peer = PeerStatus::default();
        assert_eq!(applied(&peer), [true, false, true]);
        peer.mapped_pod_cidrs
            .insert(range.to_string(), "244.0.0.0/16".to_owned());
        assert_eq!(applied(&peer), [false, true, true]);
        peer.taken_pod_cidrs.push(range.to_string());
        assert_eq!(applied(&peer), [true, false, true]);
    }
}
