//! Derives this node's tasks as a gateway from the records.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use clustermesh_api::manifest::{EgressGatewayPolicySpec, PlannedGateway};
use clustermesh_ebpf::abi::{EGRESS_ADDRESS_MASK, EGRESS_ADDRESS_SHIFT, EGRESS_SERVED};
use clustermesh_egress_gw::{Duty, Needs};
use clustermesh_node_core::Snapshot;
use clustermesh_node_core::egress::Place;
use clustermesh_process::step::{Purpose, Step};
use ipnetwork::IpNetwork;

use super::{EgressFeature, Inner};

static NUMBERING: Step = Step::new(
    Purpose::Limit,
    "this gateway has used up its 255 numbers for sets of addresses",
);

/// Network devices that policies name here, with their addresses; `None` = not looked up yet.
pub(super) type Devices = BTreeMap<String, Option<Vec<IpAddr>>>;

impl Inner {
    /// Returns the node's tasks as a gateway, derived from the kernel's entries.
    fn served(&self) -> Duty {
        let entries = self.entries.values();
        let served: BTreeSet<u32> = entries
            .filter(|value| value.flags & EGRESS_SERVED != 0)
            .map(|value| (value.flags & EGRESS_ADDRESS_MASK) >> EGRESS_ADDRESS_SHIFT)
            .collect();
        let numbers = self.numbers.iter();
        Duty {
            is_gateway: !served.is_empty(),
            addresses: numbers
                .filter(|(_, number)| served.contains(&u32::from(**number)))
                .map(|(addresses, number)| (addresses.clone(), *number))
                .collect(),
            ..Duty::default()
        }
    }

    /// Returns the number of a set of addresses; `None` = all are used up.
    fn number(&mut self, addresses: &[IpAddr]) -> Option<u8> {
        if let Some(held) = self.numbers.get(addresses) {
            return Some(*held);
        }
        let is_free = |number: &u8| !self.numbers.values().any(|held| held == number);
        let number = (1..=u8::MAX).find(is_free)?;
        self.numbers.insert(addresses.to_vec(), number);
        Some(number)
    }

    /// Returns the addresses of the network devices that have been looked up.
    pub(super) fn known_devices(&self) -> BTreeMap<String, Vec<IpAddr>> {
        let devices = self.devices.iter();
        let known = devices.filter_map(|(name, found)| Some((name.clone(), found.clone()?)));
        known.collect()
    }
}

impl EgressFeature {
    /// Publishes the node's tasks as a gateway. With `keeps_all`, old entries stay in force, so the addresses that they
    /// use here stay, too.
    pub(super) fn assign(&self, inner: &mut Inner, model: &Snapshot, keeps_all: bool) {
        // The programs of an earlier layout still serve, by entries that are not known here. They need table and addresses.
        if keeps_all && *self.node.signals.is_taking_over.borrow() {
            return;
        }
        let policies = model.egress_policies().iter();
        let gateways = policies.flat_map(|(name, policy)| {
            let gateways = policy.status.gateways.iter();
            gateways.map(move |gateway| (name, &policy.object.spec, gateway))
        });
        let gateways = gateways
            .filter(|(name, _, gateway)| model.see_gateway(name, gateway).place == Place::Here);
        let gateways: Vec<_> = gateways.collect();
        let mut duty = if keeps_all {
            let held = self.duty.borrow().clone().unwrap_or_default();
            Duty {
                own: held.own,
                policies: held.policies,
                ..inner.served()
            }
        } else {
            inner.sharable.clear();
            let is_named = |device: &String| {
                let mut named = gateways.iter().map(|(_, _, gateway)| &gateway.interface);
                named.any(|named| named.as_ref() == Some(device))
            };
            inner.devices.retain(|device, _| is_named(device));
            Duty::default()
        };
        // Some are of policies that the store lacks.
        let sharable = &inner.sharable;
        if inner.is_fenced {
            let is_own =
                |addresses: &Vec<IpAddr>| !addresses.iter().any(|ip| sharable.contains(ip));
            duty.addresses.retain(|addresses, _| is_own(addresses));
            duty.policies.retain(|_, needs| is_own(&needs.addresses));
        } else {
            let held = duty.addresses.keys().flatten();
            let shared = held.filter(|ip| sharable.contains(*ip));
            duty.shared.extend(shared);
        }
        let mut unserved = None;
        for (name, spec, gateway) in gateways {
            duty.is_gateway = true;
            if !spec.addresses.is_empty() {
                inner.sharable.extend(&gateway.addresses);
                if inner.is_fenced {
                    continue;
                }
                duty.shared.extend(&gateway.addresses);
            }
            let (addresses, refusal) = match sources(&mut inner.devices, spec, gateway) {
                Some(Ok(addresses)) => (addresses, None),
                Some(Err(refusal)) => (Vec::new(), Some(refusal)),
                None => continue,
            };
            if gateway.interface.is_some() {
                duty.own.extend(&addresses);
            }
            let needs = Needs {
                addresses: addresses.clone(),
                outside: outside(spec),
                checks: spec.checks.clone(),
                refusal,
            };
            duty.policies.insert(name.to_string(), needs);
            if addresses.is_empty() || duty.addresses.contains_key(&addresses) {
                continue;
            }
            match inner.number(&addresses) {
                Some(number) => {
                    duty.addresses.insert(addresses, number);
                }
                None => {
                    unserved = Some(format!(
                        "{name} is not served; run `clustermesh-node cleanup` and start the agent again"
                    ))
                }
            }
        }
        NUMBERING.set(unserved);
        self.duty
            .send_if_modified(|held| held.replace(duty) != *held);
    }
}

/// Returns the addresses under which a policy's packets leave here; empty = those of the device by which they do. `None`: they are
/// looked up first. The error says why there are none.
fn sources(
    devices: &mut Devices,
    spec: &EgressGatewayPolicySpec,
    gateway: &PlannedGateway,
) -> Option<Result<Vec<IpAddr>, String>> {
    let Some(device) = &gateway.interface else {
        return Some(Ok(gateway.addresses.clone()));
    };
    let found = devices.entry(device.clone()).or_default().as_ref()?;
    let has_address = |range: &&IpNetwork| found.iter().any(|ip| ip.is_ipv4() == range.is_ipv4());
    let mut ranges = spec.destination_cidrs.iter();
    Some(match ranges.find(|range| !has_address(range)) {
        Some(range) => {
            let family = if range.is_ipv4() { "IPv4" } else { "IPv6" };
            Err(format!(
                "it has no device {device} with an {family} address"
            ))
        }
        None => Ok(found.clone()),
    })
}

/// Returns one address of each outside network of a policy, to look up the route to it.
pub(super) fn outside(spec: &EgressGatewayPolicySpec) -> Vec<IpAddr> {
    // The first address of a network may stand for all of its hosts. No route, not even the default one, leads to
    // 0.0.0.0/8 or ::/8.
    let host = |range: &IpNetwork| match range {
        IpNetwork::V4(range) => {
            let first = range.network().to_bits() | u32::from(range.prefix() < 31);
            let least = if range.prefix() < 8 { (1 << 24) | 1 } else { 0 };
            IpAddr::V4(first.max(least).into())
        }
        IpNetwork::V6(range) => {
            let first = range.network().to_bits() | u128::from(range.prefix() < 127);
            let least = if range.prefix() < 8 {
                (1 << 125) | 1
            } else {
                0
            };
            IpAddr::V6(first.max(least).into())
        }
    };
    spec.destination_cidrs.iter().map(host).collect()
}
