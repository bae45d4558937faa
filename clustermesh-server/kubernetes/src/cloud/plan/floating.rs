//! Decides the moves of floating addresses.

use std::collections::BTreeMap;
use std::net::IpAddr;

use clustermesh_api::manifest::{CloudNodeSpec, CloudPhase};

use super::{Action, Plan, Planner};
use crate::cloud::world::World;

impl Planner {
    pub(super) fn want_floating(&self, world: &World, plan: &mut Plan) {
        let ready = || {
            world.records.iter().filter(|(name, record)| {
                let (spec, node) = (&record.object.spec, world.node(name));
                spec.phase == CloudPhase::Ready
                    && node.is_some_and(|node| node.provider_id == spec.provider_id)
            })
        };
        let mut holders: BTreeMap<IpAddr, Vec<String>> = BTreeMap::new();
        let mut machines = BTreeMap::new();
        for (name, record) in ready() {
            let spec = &record.object.spec;
            machines.insert(name, spec);
            // A new leader must not wait for the listings of all machines before a failover.
            let prefixes = match self.listings.get(&spec.provider_id) {
                Some(listing) => Vec::from_iter(listing.machine.prefixes()),
                None => spec.prefixes().collect(),
            };
            for prefix in prefixes
                .into_iter()
                .filter(|prefix| self.is_floating(prefix.network()))
            {
                holders
                    .entry(prefix.network())
                    .or_default()
                    .push(spec.provider_id.clone());
            }
        }
        // A primary ENI takes few addresses, so they are spread among the nodes that may hold them.
        let mut load: BTreeMap<String, usize> = BTreeMap::new();
        for machine in holders.values().flatten() {
            *load.entry(machine.clone()).or_default() += 1;
        }
        for (ip, nodes) in &world.floating {
            let holders = holders.remove(ip).unwrap_or_default();
            let ready = |name| Some((name, *machines.get(name)?));
            let refused_ms = |spec: &CloudNodeSpec| {
                let key = (*ip, spec.provider_id.clone());
                self.refusals.get(&key).copied()
            };
            let mut wanted = Vec::from_iter(nodes.iter().filter_map(ready));
            if wanted.iter().all(|(_, spec)| refused_ms(spec).is_some()) {
                let substitutes = world.substitutes.get(ip).into_iter().flatten();
                wanted.extend(substitutes.filter_map(ready));
            }
            let has_it = |spec: &CloudNodeSpec| {
                holders.contains(&spec.provider_id)
                    || spec.interfaces.iter().any(|of| of.address == *ip)
            };
            // A holder keeps the address for as long as it should, whatever other nodes say.
            if wanted.iter().any(|(_, spec)| has_it(spec)) {
                continue;
            }
            // After a refusal the others have their turn, also if this one has the fewest addresses.
            let best = wanted.into_iter().min_by_key(|(name, spec)| {
                let is_connected = world.members.get(*name).is_some_and(|of| of.is_connected);
                (
                    refused_ms(spec),
                    !is_connected,
                    load.get(&spec.provider_id).copied(),
                )
            });
            match best {
                Some((name, spec)) if self.is_floating(*ip) => {
                    *load.entry(spec.provider_id.clone()).or_default() += 1;
                    plan.call(name, &spec.provider_id, Action::Move(*ip, holders));
                }
                Some((name, _)) => {
                    let message = format!(
                        "the controller does not assign {ip} to this node; add it to cloud.floatingCIDRs"
                    );
                    plan.complain(name, "CloudAddressUnmanaged", message);
                }
                None => {}
            }
        }
    }
}
